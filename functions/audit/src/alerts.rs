//! Sends the alerts. [`News`] decides what is news.
//!
//! The messages are published before the records are saved. So one may come twice, but is never lost.

use std::collections::BTreeMap;

use etcd_backup_aws::function::{Invocation, is_from_aws};
use etcd_backup_aws::sns::Alert;
use etcd_backup_aws::{Aws, sns};
use etcd_backup_core::error::{AwsError, Error};
use etcd_backup_core::restore::Record;
use etcd_backup_records::{REPORT, Records, RecordsError};
use itertools::Itertools;
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::Value;

use crate::facts::Facts;
use crate::memory::history::AUDITED_EVERY;
use crate::model::Subject;
use crate::model::cause::Cause;
use crate::model::cause::FindingKey;
use crate::model::finding::{Finding, Severity};
use crate::output::response::Audit;
use crate::output::text;
use crate::output::unchecked;
use crate::output::weekly;
use crate::rules::news::News;
use crate::rules::{self, Results};
use crate::track::Context;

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
#[derive(Clone, Copy)]
pub struct Told {
    /// The number of new critical findings that it has sent.
    pub critical: usize,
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
        let mut sent = match mode {
            Mode::Nothing => return Ok(None),
            Mode::Changes => self.send_changes(audit).await.map(Some),
            Mode::All => self.send_all(audit).await.map(|()| None),
        };
        if sent.is_ok()
            && !audit.alerted
            && let Some(probe) = account.channel.probe(self.invocation.subject("Alerts arrive again"))
        {
            sent = self.publish(probe, audit).await.and(sent);
        }
        account.channel.note(self.records(), sent.as_ref().err(), now).await;
        Ok(sent?)
    }

    async fn send_all(&self, audit: &mut Audit) -> Result<(), AwsError> {
        let context = self.context;
        let listed = self.results.symptoms.iter().filter(|finding| self.is_listed(finding)).cloned().collect_vec();
        let listed = rules::joined(&listed, &self.results.verdicts);
        // A call that fails temporarily is no finding. If it went on failing, nobody would ever hear of it.
        if !listed.is_empty() || unchecked::has_failed_call(context) {
            self.publish(text::alert(audit, &listed, self.invocation), audit).await?;
        }
        if !context.settings.sends_weekly_report || !is_from_aws(&self.invocation.event) {
            return Ok(());
        }
        // Without its record, the report comes with each daily audit on Monday.
        let mut record: Record<Timestamp> = self.records().read(REPORT).await.unwrap_or_default();
        let (last, first_audit_at) = (record.latest().copied(), context.account.memory.of(&None).first_audit_at);
        if [last, last.or(first_audit_at)].into_iter().any(|since| weekly::is_due(since, context.now)) {
            let is_confirmed =
                !self.results.has_any_critical() || listed.iter().any(|one| one.severity == Severity::Critical);
            self.publish(weekly::report(context, audit, is_confirmed, self.invocation), audit).await?;
            (record.key, record.entries) = (REPORT.to_owned(), vec![context.now]);
            drop(self.records().save(&mut record).await);
        }
        Ok(())
    }

    fn records(&self) -> Records<'_> {
        Records::new(self.aws, self.context.settings)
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
                Severity::Warning if finding.cause == Some(Cause::Crash) => is_confirmed(),
                // Nobody can change the past, so a warning about it is only sent when it is news.
                Severity::Warning => finding.events.is_empty() || !memory.has_ledger(&finding.cluster),
                Severity::Critical => is_confirmed(),
            }
    }

    /// If a record can't be read or saved, no later audit could confirm a finding. It is then sent at once.
    async fn send_changes(&self, audit: &mut Audit) -> Result<Told, AwsError> {
        let context = self.context;
        if let Some(error) = &context.account.memory_failure {
            return Ok(Told {
                critical: self.send_unconfirmed(|_, _| true, error, audit).await?,
                is_remembered: false,
            });
        }
        let News { notes, new, unconfirmed, ended } = News::new(context, self.results);
        let mut critical = self.send_findings(|subject, key| new[subject].contains(key), audit).await?;
        for alert in text::last_alerts(context, audit, &ended, self.invocation) {
            self.publish(alert, audit).await?;
        }
        let failures = BTreeMap::from_iter(context.account.memory.save(self.records(), notes).await);
        if let Some(error) = failures.values().next() {
            let is_unsaved =
                |subject: &_, key: &_| failures.contains_key(subject) && unconfirmed[subject].contains(key);
            critical += self.send_unconfirmed(is_unsaved, error, audit).await?;
        }
        Ok(Told { critical, is_remembered: failures.is_empty() })
    }

    async fn send_unconfirmed(
        &self,
        is_sent: impl Fn(&Subject, &FindingKey) -> bool,
        error: &RecordsError,
        audit: &mut Audit,
    ) -> Result<usize, AwsError> {
        audit.unchecked.insert(0, format!("Alerts may be repeated, because their record can't be used: {error}"));
        self.send_findings(is_sent, audit).await
    }

    /// Sends one message with these findings, if there are any. Returns how many are critical.
    async fn send_findings(
        &self,
        is_sent: impl Fn(&Subject, &FindingKey) -> bool,
        audit: &mut Audit,
    ) -> Result<usize, AwsError> {
        let symptoms = self.results.symptoms.iter().filter_map(|symptom| {
            // A finding with several events is only as severe as the new ones.
            let new = symptom.keys().into_iter().filter(|key| is_sent(&symptom.cluster, key));
            Some(Finding { severity: new.map(|key| key.severity).max()?, ..symptom.clone() })
        });
        let findings = rules::joined(&symptoms.collect_vec(), &self.results.verdicts);
        if !findings.is_empty() {
            self.publish(text::alert(audit, &findings, self.invocation), audit).await?;
        }
        Ok(findings.iter().filter(|finding| finding.severity == Severity::Critical).count())
    }

    async fn publish(&self, alert: Alert, audit: &mut Audit) -> Result<(), AwsError> {
        if let Some(topic_arn) = &self.context.settings.alert_topic_arn {
            sns::publish(self.aws, topic_arn, &alert).await?;
            audit.alerted = true;
        }
        Ok(())
    }
}
