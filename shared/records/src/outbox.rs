//! Keeps the messages that SNS hasn't taken, and sends them later, in their order. One may come twice.

use std::time::Duration;

use etcd_backup_aws::Aws;
use etcd_backup_aws::sns::{self, Alert, Matter};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::format::utc;
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::record::Record;
use etcd_backup_core::settings::Settings;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::{OUTBOX, Records, RecordsError};

/// A restore waits no longer for SNS.
const PUBLISHED_WITHIN: Duration = Duration::from_secs(5);

/// A message that waits.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Unsent {
    pub at: Timestamp,
    subject: String,
    text: String,
    #[serde(default)]
    matter: Matter,
    /// Why it, or the one before it, wasn't sent.
    pub error: AwsError,
}

pub struct Outbox<'a> {
    aws: &'a Aws,
    settings: &'a Settings,
    key: String,
}

impl<'a> Outbox<'a> {
    pub fn of_restores(aws: &'a Aws, settings: &'a Settings, cluster: &ClusterName) -> Self {
        Self { aws, settings, key: format!("{cluster}{OUTBOX}") }
    }

    pub fn of_converge(aws: &'a Aws, settings: &'a Settings) -> Self {
        Self { aws, settings, key: format!("{}{OUTBOX}", crate::CONVERGE) }
    }

    /// Sends the messages that wait, and then this one. Without a topic, it does nothing.
    ///
    /// # Errors
    ///
    /// If SNS hasn't taken it. It then waits, unless the record can't be saved either.
    pub async fn send(&self, alert: &Alert) -> Result<(), AwsError> {
        let Some(topic) = &self.settings.alert_topic_arn else { return Ok(()) };
        // A record that can't be read must not stop the message.
        let waiting = self.records().read(&self.key).await.unwrap_or_default();
        let sent = async {
            self.send_waiting(topic, waiting).await?;
            self.publish(topic, alert).await
        };
        let Err(error) = sent.await else { return Ok(()) };
        let (subject, text) = (alert.subject.clone(), alert.plain_text());
        let unsent = Unsent { at: Timestamp::now(), subject, text, matter: alert.matter.clone(), error: error.clone() };
        // The caller learns of the first failure, which is the one to solve.
        drop(self.records().update(&self.key, |record| record.add(unsent.clone())).await);
        Err(error)
    }

    /// Sends the messages that wait.
    pub async fn flush(&self) -> Result<(), RecordsError> {
        let Some(topic) = &self.settings.alert_topic_arn else { return Ok(()) };
        Ok(self.send_waiting(topic, self.records().read(&self.key).await?).await?)
    }

    async fn send_waiting(&self, topic: &str, waiting: Record<Unsent>) -> Result<(), AwsError> {
        for unsent in waiting.entries {
            let text =
                format!("This message is from {}. It could not be sent then.\n\n{}", utc(unsent.at), unsent.text);
            self.publish(topic, &Alert::new(unsent.matter.clone(), unsent.subject.clone(), text)).await?;
            let remove = |record: &mut Record<Unsent>| record.entries.retain(|other| *other != unsent);
            // If this fails, the message comes again.
            drop(self.records().update(&self.key, remove).await);
            sleep(sns::PAUSE).await;
        }
        Ok(())
    }

    async fn publish(&self, topic: &str, alert: &Alert) -> Result<(), AwsError> {
        let answer = timeout(PUBLISHED_WITHIN, sns::publish(self.aws, topic, alert)).await;
        answer.unwrap_or_else(|_| Err(AwsError::transient("sns:Publish", "there was no answer in time")))
    }

    fn records(&self) -> Records<'a> {
        Records::new(self.aws, self.settings)
    }
}
