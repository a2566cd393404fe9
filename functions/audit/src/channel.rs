//! Whether the alerts reach anybody. A dead channel would otherwise look like health.
//!
//! A topic that existed before the stack may only allow `Publish`, so a failed one is recorded as evidence.

use etcd_backup_aws::sns::{Alert, Subscribers};
use etcd_backup_aws::{Aws, sns};
use etcd_backup_core::advice::{Advice, advice};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::format::utc;
use etcd_backup_core::restore::Record;
use etcd_backup_core::settings::Settings;
use etcd_backup_records::{CHANNEL, Records};
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use crate::context::Context;
use crate::finding::{Finding, Kind};

/// After a deployment, people have this time to confirm the subscription.
const CONFIRMED_WITHIN: SignedDuration = SignedDuration::from_hours(24);
/// The schedule of `restore` tries a message again every minute.
const RESENT_WITHIN: SignedDuration = SignedDuration::from_mins(10);
const HOW_TO_CONFIRM: &str = "Copy the link in the e-mail from AWS, don't click it, and paste it into \"Confirm \
    subscription\" in the SNS console.";

#[derive(Debug, Default)]
pub struct Channel {
    /// `None` if that is unknown.
    pub subscribers: Option<Subscribers>,
    failures: Record<Failure>,
    /// Why it is unknown whether the alerts arrive.
    pub read_failure: Option<String>,
    /// Whether this audit sends no message. One that does can't tell people that messages fail.
    pub only_looks: bool,
}

/// The audit's last message that SNS hasn't taken, unless it has taken a later one.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Failure {
    at: Timestamp,
    error: AwsError,
}

impl Channel {
    pub async fn read(aws: &Aws, settings: &Settings) -> Self {
        let Some(topic) = &settings.alert_topic_arn else { return Self::default() };
        let (subscribers, failures) =
            tokio::join!(sns::subscribers(aws, topic), Records::new(aws, settings).read(CHANNEL));
        let of_topic = subscribers.as_ref().err().filter(|_| settings.has_own_topic).map(ToString::to_string);
        let read_failure = of_topic.or(failures.as_ref().err().map(ToString::to_string));
        let subscribers = subscribers.ok().filter(|found| settings.has_own_topic || *found == Subscribers::NoTopic);
        Self { subscribers, failures: failures.unwrap_or_default(), read_failure, only_looks: false }
    }

    /// A message that ends a recorded failure, for an audit that has nothing else to say.
    pub fn probe(&self, subject: String) -> Option<Alert> {
        let Failure { at, error } = self.failures.latest()?;
        let text = format!("This message shows that alerts arrive again. One from {} has failed: {error}", utc(*at));
        Some(Alert { subject, text, next_steps: Vec::new() })
    }

    /// Records whether SNS has taken the messages of this audit.
    pub async fn note(&self, records: Records<'_>, error: Option<&AwsError>, now: Timestamp) {
        let entries = Vec::from_iter(error.map(|error| Failure { at: now, error: error.clone() }));
        if !(entries.is_empty() && self.failures.entries.is_empty()) {
            let mut record = Record { key: CHANNEL.to_owned(), entries, ..self.failures.clone() };
            // The next audit tries again.
            drop(records.save(&mut record).await);
        }
    }
}

pub fn subscriber_missing(context: &Context) -> Option<Finding> {
    let (account, topic) = (context.account, context.settings.alert_topic_arn.as_ref()?);
    let critical = |message: String, step: Advice| Some(Finding::critical(Kind::SubscriberMissing, message, step));
    let (message, next_step) = match account.channel.subscribers {
        Some(Subscribers::NoTopic) => {
            let create = context.shell.aws("sns create-topic").option("--name", topic.rsplit(':').next()?);
            let next_step = if context.settings.has_own_topic {
                advice!("Create it again, and subscribe to it. converge subscribes AlertEmail:").command(create)
            } else {
                "Create it again, or change the stack's parameter AlertTopicArn.".into()
            };
            return critical(format!("Nobody gets the alerts, because their topic {topic} doesn't exist."), next_step);
        }
        Some(Subscribers::Nobody) => {
            let subscribe = context.shell.aws("sns subscribe").option("--topic-arn", topic);
            let subscribe = subscribe.words(r#"--protocol email --notification-endpoint "$YOUR_ADDRESS""#);
            let next_step = advice!("Subscribe:").command(subscribe).then(HOW_TO_CONFIRM);
            ("Nobody gets the alerts, because nobody is subscribed to their topic.", next_step)
        }
        Some(Subscribers::Unconfirmed) => {
            ("The subscription to the alerts isn't confirmed yet.", HOW_TO_CONFIRM.into())
        }
        Some(Subscribers::Confirmed) | None => {
            let unsent = account.records.values().flat_map(|records| &records.unsent);
            let of_restores = unsent.filter(|one| context.now > one.at + RESENT_WITHIN).map(|one| (one.at, &one.error));
            let of_audit = account.channel.failures.latest().map(|failure| (failure.at, &failure.error));
            let (at, error) = of_audit.into_iter().chain(of_restores).next().filter(|_| account.channel.only_looks)?;
            let next_step =
                "When that is solved, the stack sends a message within 15 minutes, which ends this finding.";
            return critical(
                format!("Alerts don't arrive. One from {} has failed: {error}", utc(at)),
                next_step.into(),
            );
        }
    };
    let is_new = account.memory.of(&None).own_topic_since.is_none_or(|at| context.now < at + CONFIRMED_WITHIN);
    Some(if is_new { Finding::warning } else { Finding::critical }(Kind::SubscriberMissing, message, next_step))
}
