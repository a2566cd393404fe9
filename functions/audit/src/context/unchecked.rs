//! What the audit has not looked at, and other notes that are no findings.

use etcd_backup_core::cluster::tags::OFF;
use etcd_backup_core::error::AwsError;
use etcd_backup_core::format::{short_list, utc};
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::state_store::{self, StateStoreWarning};
use jiff::Timestamp;

use super::Context;
use super::verdict::Gap;

/// How many clusters a sentence names.
const NAMED_MAX: usize = 10;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unchecked {
    /// What a plan doesn't look at either, because of the settings.
    Everywhere(state_store::Unchecked),
    /// The state store of the person who has run the command, with the offer to search it.
    CallersStateStore(String),
    Off(ClusterName),
    DeletedLongAgo(ClusterName),
    Locks(AwsError),
    Record(ClusterName),
    Policy(AwsError),
    StateStore(ClusterName, AwsError),
    PartOfStateStore(ClusterName, StateStoreWarning),
    Versioning(String, AwsError),
    /// The control-plane nodes of a cluster, and its volumes without tags.
    Leftovers(ClusterName, AwsError),
    /// Whether etcd can run.
    State(ClusterName),
    /// The backups since the cluster got blank volumes.
    BackupsSince(ClusterName, Timestamp),
    /// The newest backup of each of these clusters.
    NewestBackups(Vec<ClusterName>),
    /// Whether these clusters can be restored.
    Restore(Vec<ClusterName>, Gap),
    /// Nobody is subscribed to this topic.
    NoSubscriber(String),
    SubscriptionUnconfirmed,
}

impl Unchecked {
    /// Whether it may hide a critical finding, although nobody has chosen that. The audit then doesn't say "OK".
    pub fn leaves_doubt(&self) -> bool {
        use Unchecked::*;
        match self {
            Policy(_) | StateStore(..) | PartOfStateStore(..) | Leftovers(..) | State(_) | BackupsSince(..)
            | Restore(..) | CallersStateStore(_) | DeletedLongAgo(_) => true,
            Everywhere(_)
            | Off(_)
            | NewestBackups(_)
            | Locks(_)
            | Record(_)
            | Versioning(..)
            | NoSubscriber(_)
            | SubscriptionUnconfirmed => false,
        }
    }

    pub fn text(&self, context: &Context) -> String {
        match self {
            Self::Everywhere(what) => what.text(context.settings.is_local()),
            Self::Off(name) => format!("{name} is not audited, because its volumes have the tag {OFF}=off."),
            Self::CallersStateStore(offer) => offer.clone(),
            Self::DeletedLongAgo(name) => format!(
                "{name} is not audited, because it was deleted, and its last backup is over 4 days old. To see how to \
                 bring it back:\n{}",
                context.shell.plan(name)
            ),
            Self::Locks(error) => format!("The locks of the snapshots were not checked, because {error}"),
            Self::Record(name) => format!("A record of {name} can't be read, so findings may ignore its restores."),
            Self::Policy(error) => format!("The DLM policy was not checked, because {error}"),
            Self::StateStore(name, error) => {
                format!("{name}, state store: not checked, because {error}")
            }
            Self::PartOfStateStore(name, warning) => {
                format!("{name}, state store: a part was not checked. {}", warning.text(context.shell))
            }
            Self::Versioning(bucket, error) => {
                format!("The versioning of the bucket {bucket} was not checked, because {error}")
            }
            Self::Leftovers(name, error) => {
                format!("{name}, control-plane nodes and untagged volumes: not checked, because {error}")
            }
            Self::State(name) => format!("{name}: {}", context.clusters[name].state().text()),
            Self::BackupsSince(name, since) => format!(
                "The backups of {name} since {} don't count, because its volumes were blank then, and no check has \
                 found data in these backups.",
                utc(*since)
            ),
            Self::NewestBackups(names) => {
                format!("The newest backup of {} was not read. A plan reads it.", short_list(names, NAMED_MAX))
            }
            Self::Restore(names, gap) => {
                format!("It is unknown whether {} can be restored, because {gap}.", short_list(names, NAMED_MAX))
            }
            Self::NoSubscriber(topic) => format!(
                "Nobody gets the alerts, because nobody is subscribed to their topic. Subscribe, and confirm the \
                 e-mail:\n{}",
                context
                    .shell
                    .aws("sns subscribe")
                    .option("--topic-arn", topic)
                    .words(r#"--protocol email --notification-endpoint "$YOUR_ADDRESS""#)
            ),
            Self::SubscriptionUnconfirmed => {
                "The subscription to the alerts isn't confirmed yet. Follow the link in the e-mail from AWS.".to_owned()
            }
        }
    }
}
