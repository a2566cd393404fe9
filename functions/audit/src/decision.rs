//! Decides all that an audit answers, sends and stores, in two pure steps.
//!
//! [`Decision::new`] has the response, the messages and the notes. The other methods take the [`Outcomes`] of publishing
//! and saving those, and give the late messages, the journal's entries and the metrics.

use std::collections::{BTreeMap, BTreeSet};

use etcd_backup_aws::function::{Invocation, is_from_aws};
use etcd_backup_aws::sns::Alert;
use etcd_backup_core::backup::{self, BackupError, Selector};
use etcd_backup_core::error::{AwsError, Error};
use etcd_backup_core::format::Truncated;
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::record::Record;
use etcd_backup_core::settings::Settings;
use etcd_backup_core::shell::ShellCommand;
use etcd_backup_records::RecordsError;
use itertools::Itertools;
use jiff::Timestamp;
use jiff::civil::Date;

use crate::account::Account;
use crate::facts::Facts;
use crate::memory::Notes;
use crate::memory::history::Incident;
use crate::memory::journal::{Entry, Page};
use crate::model::Subject;
use crate::model::finding::Finding;
use crate::model::key::FindingKey;
use crate::model::kind::Severity;
use crate::model::request::{Mode, Request};
use crate::output::journal::{self, Incidents};
use crate::output::report::Report;
use crate::output::response::Audit;
use crate::output::unchecked::{self, Note};
use crate::output::{messages, metrics, text, weekly};
use crate::rules::news::News;
use crate::rules::reminders::Reminders;
use crate::rules::{self, Results};
use crate::track::Context;

pub struct Decision<'a> {
    pub context: Context<'a>,
    pub results: Results,
    request: &'a Request,
    pub invocation: &'a Invocation,
    audit: Audit,
    /// They are published in this order, up to the first one that fails.
    pub messages: Vec<Alert>,
    /// The new symptoms in some of the messages, by the number of the message.
    told: BTreeMap<usize, Vec<Finding>>,
    /// They are only saved if all messages were published. So a message may come twice, but is never lost.
    pub notes: BTreeMap<Subject, Notes>,
    /// The findings that wait for a second audit.
    unconfirmed: BTreeMap<Subject, BTreeSet<FindingKey>>,
    incidents: BTreeMap<Subject, Incidents>,
}

/// What has become of a decision's messages and records.
#[derive(Default)]
pub struct Outcomes {
    /// How many of the messages SNS has taken.
    pub published: usize,
    /// Why it hasn't taken the next one.
    pub failure: Option<AwsError>,
    /// The notes that could not be saved.
    pub unsaved: BTreeMap<Subject, RecordsError>,
    /// The weekly report, if it is due. It is an error if the journal can't be read.
    pub report: Option<Result<Report, String>>,
    /// Why the journal was not written.
    pub journal_failure: Option<String>,
}

impl<'a> Decision<'a> {
    /// # Errors
    ///
    /// If the request names an unknown cluster, or needs EC2's lists and they could not be read.
    pub fn new(
        account: &'a Account,
        settings: &'a Settings,
        request: &'a Request,
        invocation: &'a Invocation,
    ) -> Result<Self, Error> {
        let context = Context::new(Facts::new(settings, &request.shell, request.now, account));
        let results = rules::run(&context);
        match account.ec2_failure() {
            None => request.clusters.iter().try_for_each(|name| check_name(&context, name))?,
            // A pipeline must not pass, and the calendar would be empty.
            Some(error) if request.widget.is_some() || request.mode != Mode::Changes && !results.has_any_critical() => {
                return Err(error.clone().into());
            }
            Some(_) => {}
        }
        let mut decision = Self {
            audit: Audit::new(&context, &results),
            context,
            results,
            request,
            invocation,
            messages: Vec::new(),
            told: BTreeMap::new(),
            notes: BTreeMap::new(),
            unconfirmed: BTreeMap::new(),
            incidents: BTreeMap::new(),
        };
        match decision.mode() {
            Mode::Nothing => {}
            Mode::All => decision.tell_all(),
            Mode::Changes => decision.tell_changes(),
        }
        Ok(decision)
    }

    /// What this audit sends.
    pub fn mode(&self) -> Mode {
        if self.request.is_present && self.request.widget.is_none() { self.request.mode } else { Mode::Nothing }
    }

    /// The symptoms in the list of all findings.
    fn listed(&self) -> Vec<Finding> {
        let reminders = Reminders { context: &self.context, event: &self.invocation.event };
        self.results.symptoms.iter().filter(|finding| reminders.is_listed(finding)).cloned().collect()
    }

    fn tell_all(&mut self) {
        let (symptoms, reminders) =
            (self.listed(), Reminders { context: &self.context, event: &self.invocation.event });
        // A call that fails temporarily is no finding. If it went on failing, nobody would ever hear of it.
        let has_failed_call = unchecked::has_failed_call(&self.context);
        for own in messages::by_message(symptoms).into_iter().pad_using(1, |_| Vec::new()) {
            if !own.iter().all(|one| reminders.was_just_sent(one)) || has_failed_call {
                let is_reminder = text::worst(&own).all(|finding| reminders.was_sent(finding));
                let findings = rules::joined(&own, &self.results.verdicts);
                self.messages.push(messages::alert(&self.audit, &findings, is_reminder, self.invocation));
            }
        }
    }

    /// If the notes can't be read, no later audit could confirm a finding. It is then sent at once.
    fn tell_changes(&mut self) {
        if let Some(error) = &self.context.account.memory_failure {
            self.note_repetition(error);
            return self.tell_symptoms(self.symptoms_with(|_, _| true));
        }
        let News { notes, new, unconfirmed, ended } = News::new(&self.context, &self.results);
        for (subject, notes) in &notes {
            let (past, open) = (notes.past_incidents.clone(), notes.history.incident.clone());
            let is_sent = open.as_ref().is_some_and(|it| it.since < self.context.now || new[subject].is_empty());
            self.incidents.insert(subject.clone(), Incidents { past, open, is_sent });
        }
        self.tell_symptoms(self.symptoms_with(|subject, key| new[subject].contains(key)));
        self.messages.extend(messages::last_alerts(&self.context, &self.audit, &ended, self.invocation));
        self.messages.extend(messages::lower_retention(&self.context, self.invocation));
        (self.notes, self.unconfirmed) = (notes, unconfirmed);
    }

    /// The symptoms that have such a key. One with several keys is only as severe as these.
    fn symptoms_with(&self, is_new: impl Fn(&Subject, &FindingKey) -> bool) -> Vec<Finding> {
        let symptoms = self.results.symptoms.iter().filter_map(|symptom| {
            let new = symptom.keys().into_iter().filter(|key| is_new(&symptom.cluster, key));
            Some(Finding { severity: new.map(|key| key.severity).max()?, ..symptom.clone() })
        });
        symptoms.collect()
    }

    /// Adds the messages with these symptoms.
    fn tell_symptoms(&mut self, symptoms: Vec<Finding>) {
        for own in messages::by_message(symptoms) {
            let findings = rules::joined(&own, &self.results.verdicts);
            self.told.insert(self.messages.len(), own);
            self.messages.push(messages::alert(&self.audit, &findings, false, self.invocation));
        }
    }

    fn note_repetition(&mut self, error: &RecordsError) {
        let text = format!("Alerts may be repeated, because their record can't be used: {error}");
        self.audit.unchecked.insert(0, Note::new([], text));
    }

    /// Whether this is the audit that sends the weekly report, on the days on which that is due.
    pub fn may_send_report(&self) -> bool {
        self.mode() == Mode::All && self.context.settings.sends_weekly_report && is_from_aws(&self.invocation.event)
    }

    /// `sent` is the record of the last report. Without it, the report comes with each daily audit on Monday.
    pub fn is_report_due(&self, sent: Option<&Record<Timestamp>>) -> bool {
        let is_first = sent.is_some_and(|record| record.version.is_empty());
        let first_audit_at = self.context.account.memory.of(&None).first_audit_at.filter(|_| is_first);
        let last = sent.and_then(Record::latest).copied();
        [last, last.or(first_audit_at)].into_iter().any(|since| weekly::is_due(since, self.context.now))
    }

    /// Adds the messages that follow when all others have been published, and the notes have been saved.
    pub fn add_late_messages(&mut self, outcomes: &mut Outcomes) {
        // No later audit could confirm the findings whose notes weren't saved.
        if let Some(error) = outcomes.unsaved.values().next() {
            self.note_repetition(error);
            let is_unsaved = |subject: &_, key: &_| {
                outcomes.unsaved.contains_key(subject) && self.unconfirmed[subject].contains(key)
            };
            self.tell_symptoms(self.symptoms_with(is_unsaved));
        }
        if let Some(report) = outcomes.report.take() {
            let is_confirmed =
                !self.results.has_any_critical() || self.listed().iter().any(|one| one.severity == Severity::Critical);
            self.messages.push(weekly::message(&self.audit, report, is_confirmed, self.invocation));
        }
        if self.messages.is_empty() {
            self.messages.extend(self.context.account.channel.probe(self.invocation.subject("Alerts arrive again")));
        }
    }

    /// The entries that differ from those in the stored pages. The journal also has the alerts that SNS hasn't taken.
    pub fn journal(&self, outcomes: &Outcomes, stored: &BTreeMap<Date, Page>) -> Vec<(Date, Subject, Entry)> {
        let mut incidents = self.incidents.clone();
        for (number, symptoms) in &self.told {
            for symptom in symptoms.iter().filter(|symptom| symptom.severity == Severity::Critical) {
                let own = incidents.entry(symptom.cluster.clone()).or_default();
                own.open.get_or_insert(Incident::new(self.context.now)).add(&symptom.key());
                own.is_sent |= *number < outcomes.published;
            }
        }
        let is_saved = outcomes.failure.is_none() && !outcomes.unsaved.contains_key(&None);
        journal::changes(&self.context, &self.results, &incidents, stored, is_saved)
    }

    /// The response, and the lines with the metrics of this time.
    ///
    /// # Errors
    ///
    /// If a message could not be published. The next audit then sends it.
    pub fn finish(mut self, outcomes: Outcomes, at: Timestamp) -> Result<(Audit, Vec<String>), Error> {
        if let Some(error) = outcomes.failure {
            return Err(error.into());
        }
        let Facts { account, settings, .. } = *self.context;
        self.audit.alerted = outcomes.published > 0 && settings.alert_topic_arn.is_some();
        if let Some(why) = outcomes.journal_failure {
            self.audit.unchecked.push(Note::new([], format!("The journal was not written, because {why}")));
        }
        let told = self.told.values().flat_map(|symptoms| rules::joined(symptoms, &self.results.verdicts));
        let critical = told.filter(|finding| finding.severity == Severity::Critical).collect_vec();
        // Without metrics, the alarm NoAudit rings. So it also tells of alerts that keep failing, and of an audit that
        // is blind, or that can't remember for how long it has been.
        let is_remembered = account.memory_failure.is_none() && outcomes.unsaved.is_empty();
        let has_worked = account.ec2_failure().is_none() && is_remembered || !critical.is_empty();
        let lines = if has_worked && self.request.is_present && !settings.is_local() {
            let newly_sent = (self.mode() == Mode::Changes).then_some(&critical[..]);
            metrics::lines(&self.audit, self.request.clusters.is_empty(), newly_sent, at)
        } else {
            Vec::new()
        };
        Ok((text::with_screen(self.audit, &self.context, &self.invocation.account), lines))
    }
}

/// Fails if there is no trace of a cluster that the event names, or if it is in another Region.
fn check_name(context: &Context, name: &ClusterName) -> Result<(), Error> {
    let Some(cluster) = context.clusters.get(name).or(context.deleted.get(name)) else {
        return Ok(());
    };
    let has_no_trace = !cluster.exists && cluster.etcd.snapshots.is_empty() && cluster.backups.is_empty();
    if !has_no_trace && cluster.deletion().is_none_or(|deletion| deletion.other_region().is_none()) {
        return Ok(());
    }
    let others = Truncated::from_iter(context.account.with_control_plane.keys().cloned());
    let command = ShellCommand::new("etcd-backup audit").arg(name);
    let request =
        backup::Request { cluster: name, selector: Selector::Latest, command, event: None, shell: context.shell };
    Err(BackupError::not_found(&cluster.state_store, others).error(&request))
}
