//! The rule about alerts that reach nobody.

use etcd_backup_aws::sns::Subscribers;
use etcd_backup_core::advice::{Advice, advice};
use etcd_backup_core::format::utc;
use jiff::SignedDuration;

use crate::model::cause::Cause;
use crate::model::finding::Finding;
use crate::track::Context;

/// After a deployment, people have this time to confirm the subscription.
const CONFIRMED_WITHIN: SignedDuration = SignedDuration::from_hours(24);
/// The schedule of `restore` tries a message again every minute.
const RESENT_WITHIN: SignedDuration = SignedDuration::from_mins(10);
const HOW_TO_CONFIRM: &str = "Copy the link in the e-mail from AWS, don't click it, and paste it into \"Confirm \
    subscription\" in the SNS console.";

pub fn findings(context: &Context) -> Vec<Finding> {
    Vec::from_iter(subscriber_missing(context))
}

fn subscriber_missing(context: &Context) -> Option<Finding> {
    let (account, topic) = (context.account, context.settings.alert_topic_arn.as_ref()?);
    let critical = |message: String, step: Advice| Some(Finding::critical(Cause::NoSubscriber, message, step));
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
    Some(if is_new { Finding::warning } else { Finding::critical }(Cause::NoSubscriber, message, next_step))
}
