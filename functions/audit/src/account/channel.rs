//! Whether the alerts reach anybody. A dead channel would otherwise look like health.
//!
//! A topic that existed before the stack may only allow `Publish`, so a failed one is recorded as evidence.

use etcd_backup_aws::sns::{Alert, Matter, Subscribers};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::format::utc;
use etcd_backup_core::record::Record;
use etcd_backup_core::settings::Settings;
use etcd_backup_records::{CHANNEL, RecordsError};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

#[derive(Debug, Default)]
pub struct Channel {
    /// `None` if that is unknown.
    pub subscribers: Option<Subscribers>,
    pub failures: Record<Failure>,
    /// Why it is unknown whether the alerts arrive.
    pub read_failure: Option<String>,
    /// Whether this audit sends no message. One that does can't tell people that messages fail.
    pub only_looks: bool,
}

/// The audit's last message that SNS hasn't taken, unless it has taken a later one.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Failure {
    pub at: Timestamp,
    pub error: AwsError,
}

impl Channel {
    pub fn new(
        settings: &Settings,
        subscribers: Result<Subscribers, AwsError>,
        failures: Result<Record<Failure>, RecordsError>,
    ) -> Self {
        let of_topic = subscribers.as_ref().err().filter(|_| settings.has_own_topic).map(ToString::to_string);
        let read_failure = of_topic.or(failures.as_ref().err().map(ToString::to_string));
        let subscribers = subscribers.ok().filter(|found| settings.has_own_topic || *found == Subscribers::NoTopic);
        Self { subscribers, failures: failures.unwrap_or_default(), read_failure, only_looks: false }
    }

    /// A message that ends a recorded failure, for an audit that has nothing else to say.
    pub fn probe(&self, subject: String) -> Option<Alert> {
        let Failure { at, error } = self.failures.latest()?;
        let text = format!("This message shows that alerts arrive again. One from {} has failed: {error}", utc(*at));
        Some(Alert::new(Matter::default(), subject, text))
    }

    /// The record of whether SNS has taken the messages of this audit. `None` if the stored one is still true.
    pub fn record_after(&self, error: Option<&AwsError>, now: Timestamp) -> Option<Record<Failure>> {
        let entries = Vec::from_iter(error.map(|error| Failure { at: now, error: error.clone() }));
        let has_news = !(entries.is_empty() && self.failures.entries.is_empty());
        has_news.then(|| Record { key: CHANNEL.to_owned(), entries, ..self.failures.clone() })
    }
}
