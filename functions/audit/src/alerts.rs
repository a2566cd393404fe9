//! Sends the alerts. [`News`] decides what is news.
//!
//! The messages are published before the records are saved. So one may come twice, but is never lost. The journal
//! comes last, so that it stops no alert.

use std::collections::BTreeMap;
use std::time::Duration;

use etcd_backup_aws::function::{Invocation, is_from_aws};
use etcd_backup_aws::sns::Alert;
use etcd_backup_aws::{Aws, sns};
use etcd_backup_core::error::{AwsError, Error};
use etcd_backup_records::{REPORT, Records, RecordsError};
use itertools::Itertools;
use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;
use serde_json::Value;
use tokio::time::timeout;

use crate::facts::Facts;
use crate::memory::history::{AUDITED_EVERY, Incident};
use crate::model::Subject;
use crate::model::cause::Cause;
use crate::model::finding::Finding;
use crate::model::key::FindingKey;
use crate::model::kind::Severity;
use crate::output::journal::{self, Incidents};
use crate::output::response::Audit;
use crate::output::unchecked::{self, Note};
use crate::output::{messages, text, weekly};
use crate::read::journal::Journal;
use crate::reports;
use crate::rules::news::News;
use crate::rules::{self, Results};
use crate::track::Context;
use etcd_backup_core::day::day_of;

/// The audit's metrics, and the weekly report, wait no longer for the journal.
const JOURNAL_AWAITED: Duration = Duration::from_secs(60);
const REMINDED_AFTER: SignedDuration = SignedDuration::from_hours(1);
const NO_ANSWER: &str = "DynamoDB has not answered in time";

/// What an audit sends. It is the field `alert` of an event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "Value")]
pub enum Mode {
    Nothing,
    /// All findings, for the daily list or a person. It has no record, and pages nobody.
    #[default]
    All,
    /// The new findings, and the ends of incidents.
    Changes,
}

impl TryFrom<Value> for Mode {
    type Error = &'static str;

    fn try_from(value: Value) -> Result<Self, Self::Error> {
        match value {
            Value::Bool(false) => Ok(Self::Nothing),
            Value::Bool(true) => Ok(Self::All),
            _ if value == "changes" => Ok(Self::Changes),
            _ => Err(r#"expected true, false or "changes""#),
        }
    }
}

/// What an audit with [`Mode::Changes`] has done.
pub struct Told {
    /// The new critical findings that it has sent.
    pub critical: Vec<Finding>,
    pub is_remembered: bool,
}

pub struct Sender<'a> {
    pub aws: &'a Aws,
    pub context: &'a Context<'a>,
    pub results: &'a Results,
    pub invocation: &'a Invocation,
}

impl Sender<'_> {
    /// Sends what the mode asks for.
    ///
    /// # Errors
    ///
    /// If a message can't be published. The next audit then sends it.
    pub async fn send(&self, mode: Mode, audit: &mut Audit) -> Result<Option<Told>, Error> {
        let Facts { account, now, .. } = **self.context;
        let mut incidents = BTreeMap::new();
        let mut sent = match mode {
            Mode::Nothing => return Ok(None),
            Mode::Changes => self.send_changes(audit, &mut incidents).await.map(Some),
            Mode::All => self.send_all(audit).await.map(|()| None),
        };
        if sent.is_ok()
            && !audit.alerted
            && let Some(probe) = account.channel.probe(self.invocation.subject("Alerts arrive again"))
        {
            sent = self.publish(probe, audit).await.and(sent);
        }
        account.channel.note(self.records(), sent.as_ref().err(), now).await;
        if mode == Mode::Changes
            && let Err(why) = self.write_journal(&incidents).await
        {
            tracing::warn!("the journal was not written: {why}");
            audit.unchecked.push(Note::new([], format!("The journal was not written, because {why}")));
        }
        Ok(sent?)
    }

    async fn write_journal(&self, incidents: &BTreeMap<Subject, Incidents>) -> Result<(), String> {
        let Some(table) = Journal::new(self.aws, self.context.settings) else { return Ok(()) };
        in_time(async {
            let stored = table.open_pages(day_of(self.context.now)).await?;
            table.save(journal::changes(self.context, self.results, incidents, &stored)).await
        })
        .await
    }

    async fn send_all(&self, audit: &mut Audit) -> Result<(), AwsError> {
        let context = self.context;
        let symptoms = self.results.symptoms.iter().filter(|finding| self.is_listed(finding)).cloned().collect_vec();
        let listed = rules::joined(&symptoms, &self.results.verdicts);
        // A call that fails temporarily is no finding. If it went on failing, nobody would ever hear of it.
        if !symptoms.iter().all(|finding| self.was_just_sent(finding)) || unchecked::has_failed_call(context) {
            let mut worst = text::worst(&symptoms);
            let is_reminder = worst.all(|finding| self.was_sent(finding));
            self.publish(messages::alert(audit, &listed, is_reminder, self.invocation), audit).await?;
        }
        if !context.settings.sends_weekly_report || !is_from_aws(&self.invocation.event) {
            return Ok(());
        }
        // Without its record, the report comes with each daily audit on Monday.
        let read = self.records().read::<Timestamp>(REPORT).await;
        let is_first = read.as_ref().is_ok_and(|record| record.version.is_empty());
        let mut record = read.unwrap_or_default();
        let first_audit_at = context.account.memory.of(&None).first_audit_at.filter(|_| is_first);
        let last = record.latest().copied();
        if [last, last.or(first_audit_at)].into_iter().any(|since| weekly::is_due(since, context.now)) {
            let is_confirmed =
                !self.results.has_any_critical() || listed.iter().any(|one| one.severity == Severity::Critical);
            let days = weekly::days(context.now);
            let report = in_time(reports::read_whole(self.aws, context.settings, days, self.invocation)).await;
            self.publish(weekly::message(audit, report, is_confirmed, self.invocation), audit).await?;
            (record.key, record.entries) = (REPORT.to_owned(), vec![context.now]);
            drop(self.records().save(&mut record).await);
        }
        Ok(())
    }

    fn records(&self) -> Records<'_> {
        Records::new(self.aws, self.context.settings)
    }

    fn was_sent(&self, finding: &Finding) -> bool {
        let history = &self.context.account.memory.of(&finding.cluster).history;
        finding.keys().iter().any(|key| key.severity == finding.severity && history.has_sent(key))
    }

    /// Whether the daily list would repeat an alert of the last hour.
    fn was_just_sent(&self, finding: &Finding) -> bool {
        let (history, now) = (&self.context.account.memory.of(&finding.cluster).history, self.context.now);
        let is_recent =
            |key: &FindingKey| history.sent.iter().any(|sent| sent.key == *key && now <= sent.since + REMINDED_AFTER);
        is_from_aws(&self.invocation.event) && self.was_sent(finding) && finding.keys().iter().any(is_recent)
    }

    /// Whether the list of all findings has one.
    fn is_listed(&self, finding: &Finding) -> bool {
        let (memory, now) = (&self.context.account.memory, self.context.now);
        let history = &memory.of(&finding.cluster).history;
        let have_audits_stopped = memory.of(&None).last_audit_at.is_none_or(|at| now > at + AUDITED_EVERY * 2);
        let is_confirmed = || have_audits_stopped || finding.keys().iter().any(|key| history.is_confirmed(key, now));
        !is_from_aws(&self.invocation.event)
            || match finding.severity {
                // The schedule repeats a check that has crashed before the next audit.
                Severity::Warning if finding.cause == Cause::CheckCrashed => is_confirmed(),
                // Nobody can change the past, so a warning about it is only sent when it is news.
                Severity::Warning => finding.events.is_empty() || !memory.has_ledger(&finding.cluster),
                Severity::Critical => is_confirmed(),
            }
    }

    /// If a record can't be read or saved, no later audit could confirm a finding. It is then sent at once.
    ///
    /// `incidents` is filled for the journal, also if this fails.
    async fn send_changes(
        &self,
        audit: &mut Audit,
        incidents: &mut BTreeMap<Subject, Incidents>,
    ) -> Result<Told, AwsError> {
        let context = self.context;
        if let Some(error) = &context.account.memory_failure {
            note_repetition(error, audit);
            let critical = self.send_findings(|_, _| true, audit, incidents).await?;
            return Ok(Told { critical, is_remembered: false });
        }
        let News { notes, new, unconfirmed, ended } = News::new(context, self.results);
        for (subject, notes) in &notes {
            let (past, open) = (notes.past_incidents.clone(), notes.history.incident.clone());
            let is_sent = open.as_ref().is_some_and(|it| it.since < context.now || new[subject].is_empty());
            incidents.insert(subject.clone(), Incidents { past, open, is_sent });
        }
        let mut critical = self.send_findings(|subject, key| new[subject].contains(key), audit, incidents).await?;
        let notice = messages::lower_retention(context, self.invocation);
        for alert in messages::last_alerts(context, audit, &ended, self.invocation).into_iter().chain(notice) {
            self.publish(alert, audit).await?;
        }
        let failures = BTreeMap::from_iter(context.account.memory.save(self.records(), notes).await);
        if let Some(error) = failures.values().next() {
            let is_unsaved =
                |subject: &_, key: &_| failures.contains_key(subject) && unconfirmed[subject].contains(key);
            note_repetition(error, audit);
            critical.extend(self.send_findings(is_unsaved, audit, incidents).await?);
        }
        Ok(Told { critical, is_remembered: failures.is_empty() })
    }

    /// Sends one message with these findings, if there are any. Returns the critical ones.
    async fn send_findings(
        &self,
        is_sent: impl Fn(&Subject, &FindingKey) -> bool,
        audit: &mut Audit,
        incidents: &mut BTreeMap<Subject, Incidents>,
    ) -> Result<Vec<Finding>, AwsError> {
        let symptoms = self.results.symptoms.iter().filter_map(|symptom| {
            // A finding with several events is only as severe as the new ones.
            let new = symptom.keys().into_iter().filter(|key| is_sent(&symptom.cluster, key));
            Some(Finding { severity: new.map(|key| key.severity).max()?, ..symptom.clone() })
        });
        let symptoms = symptoms.collect_vec();
        let findings = rules::joined(&symptoms, &self.results.verdicts);
        if findings.is_empty() {
            return Ok(findings);
        }
        let sent = self.publish(messages::alert(audit, &findings, false, self.invocation), audit).await;
        for symptom in symptoms.iter().filter(|symptom| symptom.severity == Severity::Critical) {
            let own = incidents.entry(symptom.cluster.clone()).or_default();
            own.open.get_or_insert(Incident::new(self.context.now)).add(&symptom.key());
            own.is_sent |= sent.is_ok();
        }
        sent.map(|()| findings.into_iter().filter(|finding| finding.severity == Severity::Critical).collect())
    }

    async fn publish(&self, alert: Alert, audit: &mut Audit) -> Result<(), AwsError> {
        if let Some(topic_arn) = &self.context.settings.alert_topic_arn {
            sns::publish(self.aws, topic_arn, &alert).await?;
            audit.alerted = true;
        }
        Ok(())
    }
}

fn note_repetition(error: &RecordsError, audit: &mut Audit) {
    let text = format!("Alerts may be repeated, because their record can't be used: {error}");
    audit.unchecked.insert(0, Note::new([], text));
}

async fn in_time<T>(work: impl Future<Output = Result<T, impl ToString>>) -> Result<T, String> {
    let result = timeout(JOURNAL_AWAITED, Box::pin(work)).await.map_err(|_| NO_ANSWER)?;
    result.map_err(|error| error.to_string())
}
