//! Sends the alert. [`changes`] decides what is news.
//!
//! The message is published before the record is saved. So it may come twice, but is never lost.

mod changes;

use std::collections::BTreeSet;

use etcd_backup_aws::function::Invocation;
use etcd_backup_aws::{Aws, sns};
use etcd_backup_core::error::Error;
use etcd_backup_core::restore::Record;
use etcd_backup_records::{ALERTS, Records, RecordsError};
use serde::Deserialize;
use serde_json::Value;

use self::changes::{Changes, History};
use crate::checks::{self, Results};
use crate::context::Context;
use crate::finding::{FindingKey, Severity};
use crate::response::Audit;
use crate::{evidence, text};

/// What an audit sends. It is the field `alert` of an event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "Value")]
pub enum Mode {
    Nothing,
    /// All findings, because a person has asked. The record isn't touched.
    #[default]
    All,
    /// All findings, which then count as sent.
    Daily,
    /// The findings that are new or resolved.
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

pub struct Sender<'a> {
    pub aws: &'a Aws,
    pub context: &'a Context<'a>,
    pub results: &'a Results,
    pub invocation: &'a Invocation,
}

impl Sender<'_> {
    /// Returns the number of critical findings that a schedule has sent for the first time.
    ///
    /// # Errors
    ///
    /// If the message can't be published. The next audit then sends it.
    pub async fn send(&self, mode: Mode, audit: &mut Audit) -> Result<usize, Error> {
        let found = BTreeSet::from_iter(self.results.symptoms.iter().map(FindingKey::of));
        let newly_sent = match mode {
            Mode::Nothing => return Ok(0),
            Mode::All => return self.publish(audit, &found, &BTreeSet::new()).await.map(|()| 0),
            Mode::Daily => self.send_daily(audit, found).await?,
            Mode::Changes => self.send_changes(audit, found).await?,
        };
        Ok(newly_sent.iter().filter(|key| key.severity == Severity::Critical).count())
    }

    async fn send_daily(&self, audit: &mut Audit, found: BTreeSet<FindingKey>) -> Result<BTreeSet<FindingKey>, Error> {
        if found.is_empty() {
            return Ok(found);
        }
        self.publish(audit, &found, &BTreeSet::new()).await?;
        let before = self.history().await.unwrap_or_default();
        if let Err(error) = self.save(|history| history.add_daily(&found)).await {
            note(audit, &error);
        }
        Ok(&found - &before.sent)
    }

    /// If the record can't be read or saved, no later audit could confirm a finding. It is then sent at once.
    async fn send_changes(
        &self,
        audit: &mut Audit,
        found: BTreeSet<FindingKey>,
    ) -> Result<BTreeSet<FindingKey>, Error> {
        let before = self.history().await.unwrap_or_else(|error| {
            note(audit, &error);
            History { seen: found.clone(), sent: BTreeSet::new() }
        });
        let changes = Changes::decide(&before, &found, |key| evidence::judge(self.context, self.results, key));
        self.publish(audit, &changes.new, &changes.resolved).await?;
        let Err(error) = self.save(|history| changes.apply(history)).await else {
            return Ok(changes.new);
        };
        note(audit, &error);
        let unsent = &found - &before.sent;
        self.publish(audit, &(&unsent - &changes.new), &BTreeSet::new()).await?;
        Ok(unsent)
    }

    /// Publishes one message, unless there is nothing to tell.
    async fn publish(
        &self,
        audit: &mut Audit,
        told: &BTreeSet<FindingKey>,
        resolved: &BTreeSet<FindingKey>,
    ) -> Result<(), Error> {
        if let Some(topic_arn) = &self.context.settings.alert_topic_arn
            && !(told.is_empty() && resolved.is_empty())
        {
            let mut symptoms = self.results.symptoms.clone();
            symptoms.retain(|symptom| told.contains(&FindingKey::of(symptom)));
            let findings = checks::joined(&symptoms, &self.results.verdicts);
            sns::publish(self.aws, topic_arn, &text::alert(audit, &findings, resolved, self.invocation)).await?;
            audit.alerted = true;
        }
        Ok(())
    }

    async fn history(&self) -> Result<History, RecordsError> {
        let mut record = Records::new(self.aws, self.context.settings).read(ALERTS).await?;
        Ok(record.entries.pop().unwrap_or_default())
    }

    /// Changes the record as it is now, because another audit may have saved it meanwhile.
    async fn save(&self, change: impl Fn(&mut History)) -> Result<(), RecordsError> {
        let change = |record: &mut Record<History>| {
            let mut history = record.entries.pop().unwrap_or_default();
            change(&mut history);
            record.entries = vec![history];
        };
        Records::new(self.aws, self.context.settings).update(ALERTS, change).await
    }
}

/// Says in the response, and in later messages, that the record has failed.
fn note(audit: &mut Audit, error: &RecordsError) {
    let note = format!("Alerts may be repeated, because their record can't be used: {error}");
    audit.text += &format!("\n\n{note}");
    audit.unchecked.insert(0, note);
}
