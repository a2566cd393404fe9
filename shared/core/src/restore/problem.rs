//! Problems: why a plan is refused, or why a restore has stopped.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::obstacle::{Duplicate, Obstacle};
use super::warning::other_key;
use crate::advice::{Advice, advice};
use crate::backup::{BackupError, NoBackup, Unusable};
use crate::cluster::{Attachment, keep_volume};
use crate::error::{AwsError, Error, ErrorKind};
use crate::event::{Action, Event};
use crate::format::{Truncated, list, sanitize};
use crate::ids::{InstanceId, MemberKey, RestoreId, VolumeId};
use crate::record::ENTRIES_MAX;
use crate::shell::{Shell, ShellCommand};
use crate::state_store::{Deletion, Files, StateStoreError, in_other_region};

/// Something that a person must solve. [`Problem::text`] says what each one means.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Problem {
    Aws(AwsError),
    /// A record can't be read, or the file for records can't be used.
    Records(Error),
    Backup(BackupError),
    StateStore(StateStoreError),
    Deleted(Box<Deletion>),
    TooFewCopies(Vec<MemberKey>),
    EtcdVersionUnknown,
    NewerEtcd {
        of_file: String,
        of_cluster: String,
    },
    // The members
    MembersUnknown,
    PlanTooLarge,
    ZonesUnknown(BTreeSet<SmolStr>),
    UnknownMember(String, BTreeSet<SmolStr>),
    NoNodeInZone {
        member: SmolStr,
        zone: String,
        zones: Vec<String>,
    },
    Duplicates(Truncated<Duplicate, 20>),
    VolumeWouldBeDeleted(VolumeId, Attachment),
    AttachedElsewhere(VolumeId, InstanceId),
    ControlPlane(Truncated<Obstacle, 20>),
    // Events that don't fit
    PlanOutdated(Box<Event>, RestoreId, Outdated),
    Asleep,
    RestoreNotFound(RestoreId),
    IsDrill(RestoreId),
    NeverRestored,
    NothingToCancel,
    TooLateToCancel {
        id: RestoreId,
        is_paused: bool,
    },
    NothingToBackUp,
    /// `accept` has refused.
    NotAccepted(Error),
    NothingToLock(Unusable),
    // During a restore
    BackupChanged(Unusable),
    DataRefused(String),
    WriteRefused(AwsError),
    CreationRefused(AwsError),
    VolumesFailed(BTreeSet<MemberKey>, BTreeSet<String>),
    ReadBackDiffers(MemberKey),
}

/// Why a plan can't be applied any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
pub enum Outdated {
    #[strum(to_string = "is more than an hour old")]
    Expired,
    #[strum(to_string = "was made before another restore")]
    OtherRestore,
    #[strum(to_string = "was made when the members had other volumes")]
    OtherVolumes,
    #[strum(to_string = "has a backup that no longer exists, can't be read, or has changed")]
    OtherData,
    #[strum(to_string = "is for a file that has changed since")]
    FileChanged,
}

impl From<AwsError> for Problem {
    fn from(error: AwsError) -> Self {
        Self::Aws(error)
    }
}

impl From<BackupError> for Problem {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::Aws(error) => Self::Aws(error),
            error => Self::Backup(error),
        }
    }
}

impl From<StateStoreError> for Problem {
    fn from(error: StateStoreError) -> Self {
        Self::StateStore(error)
    }
}

impl Problem {
    pub fn aws_error(&self) -> Option<&AwsError> {
        match self {
            Self::Aws(error) | Self::WriteRefused(error) | Self::CreationRefused(error) => Some(error),
            _ => None,
        }
    }

    /// The error of AWS, if the same may succeed later.
    pub fn outage(&self) -> Option<&AwsError> {
        self.aws_error().filter(|error| error.is_transient)
    }

    /// See [`NoBackup::is_protokube`].
    pub fn is_protokube(&self) -> bool {
        matches!(self, Self::Backup(BackupError::NoBackup(why)) if why.is_protokube)
    }

    /// The problem as the error of an invocation.
    pub fn error(&self, event: &Event, shell: &Shell) -> Error {
        let aws_code = self.aws_error().and_then(|error| error.code.clone());
        let mut message = self.text(event, shell);
        if matches!(event.action, Action::Plan | Action::List | Action::Drill) {
            message = message.then(shell.offer_local(|shell| event.command(shell)));
        }
        Error { kind: self.kind(), message: message.topic(self.topic()), aws_code }
    }

    /// The topic of `etcd-backup explain` that has more about it.
    pub fn topic(&self) -> &'static str {
        match self {
            Self::Deleted(deletion) if deletion.other_region().is_none() => "deleted-cluster",
            Self::StateStore(StateStoreError::NoPrivateKeys(_)) => "deleted-cluster",
            _ => self.kind().into(),
        }
    }

    pub fn kind(&self) -> ErrorKind {
        use Problem::*;
        match self {
            Aws(_) | WriteRefused(_) | CreationRefused(_) => ErrorKind::AwsError,
            PlanTooLarge => ErrorKind::PlanTooLarge,
            Records(error) | NotAccepted(error) => error.kind,
            Backup(error) => error.kind(),
            StateStore(_) => ErrorKind::StateStoreUnsafe,
            TooFewCopies(_) | MembersUnknown | NothingToLock(_) => ErrorKind::NoBackup,
            EtcdVersionUnknown => ErrorKind::InvalidSetting,
            UnknownMember(..) | NoNodeInZone { .. } | NewerEtcd { .. } | NothingToBackUp => ErrorKind::InvalidEvent,
            Deleted(deletion) if deletion.other_region().is_some() => ErrorKind::ClusterNotFound,
            Deleted(deletion) if matches!(deletion.files, Files::Lost(_)) => ErrorKind::StateStoreUnsafe,
            Deleted(_) | ZonesUnknown(_) => ErrorKind::ZoneUnknown,
            Duplicates(_) => ErrorKind::MemberDuplicated,
            VolumeWouldBeDeleted(..) => ErrorKind::VolumeWouldBeDeleted,
            AttachedElsewhere(..) | ControlPlane(_) => ErrorKind::ControlPlaneNotReplaceable,
            PlanOutdated(..) | Asleep | BackupChanged(_) => ErrorKind::PlanOutdated,
            RestoreNotFound(_) | IsDrill(_) | NeverRestored | NothingToCancel => ErrorKind::RestoreNotFound,
            TooLateToCancel { .. } => ErrorKind::RestoreInProgress,
            VolumesFailed(..) | ReadBackDiffers(_) | DataRefused(_) => ErrorKind::VolumeFailed,
        }
    }

    /// Like [`Self::text`], for a problem that somebody may have solved since it was stored.
    ///
    /// The command for a duplicate would then untag a healthy volume, and terminate its node.
    pub fn stored_text(&self, event: &Event, shell: &Shell) -> Advice {
        let Self::Duplicates(duplicates) = self else {
            return self.text(event, shell);
        };
        advice!(
            "Control-plane nodes would have found volumes that the restore didn't know: {}. A new plan shows whether \
             that is still so, and what to do.",
            list(duplicates.items.iter().map(|(Duplicate::Second { id, .. } | Duplicate::Mistagged(id, _))| id))
        )
    }

    /// What is wrong, and the next step. `event` has the options of the plan.
    ///
    /// A command that this offers never begins a restore.
    pub fn text(&self, event: &Event, shell: &Shell) -> Advice {
        let (asked, event) = (event, &event.as_plan());
        let cluster = &event.cluster;
        match self {
            Self::WriteRefused(error) | Self::CreationRefused(error) if names_key(error) => {
                advice!("{error}").then(other_key(event, shell))
            }
            Self::Aws(error) | Self::WriteRefused(error) | Self::CreationRefused(error) => error.text().into(),
            Self::Records(error) | Self::NotAccepted(error) => error.message.clone(),
            Self::Backup(error @ BackupError::NoBackup(why)) if why.has_unreadable => {
                error.text(&event.request(shell)).then(offer_copy(why, event, shell))
            }
            Self::Backup(error) => error.text(&event.request(shell)),
            Self::StateStore(error) => error.text(cluster, shell),
            Self::Deleted(deletion) => match deletion.other_region() {
                Some(region) => {
                    let again = if asked.action == Action::Restore { event } else { asked };
                    in_other_region(cluster, region, shell, |there| again.command(there))
                }
                None => advice!("{cluster} can't be restored yet. {}", deletion.text())
                    .then(deletion.next_step(cluster, shell)),
            },
            Self::TooFewCopies(keys) => advice!(
                "There is no snapshot of {}{}, so etcd can't start from copies. To see the backups:",
                list(keys),
                if event.at.is_some() { " from before that time" } else { "" }
            )
            .command(shell.etcd_backup("list", cluster)),
            Self::NothingToLock(snapshots) => advice!("The latest daily run has left no good snapshot:\n{snapshots}"),
            Self::EtcdVersionUnknown => {
                "It is unknown which version of etcd the control-plane nodes run. Name kops's state store with \
                 --state, and try again."
                    .into()
            }
            Self::NewerEtcd { of_file, of_cluster } => advice!(
                "The file is from etcd {of_file}, but {cluster} runs etcd {of_cluster}. Upgrade the cluster to etcd \
                 {of_file} with kops, and try again."
            ),
            Self::MembersUnknown => {
                advice!("It is unknown which etcd members {cluster} has. Create blank volumes, and try again:")
                    .command(ShellCommand::kops_update(cluster))
            }
            Self::PlanTooLarge => advice!(
                "{cluster} has so many etcd volumes, or they have so many long tags, that a restore can't be recorded. \
                 Remove the long tags that you don't need from the volumes, or from the snapshots of lost ones."
            ),
            Self::ZonesUnknown(members) => advice!(
                "No autoscaling group launches control-plane nodes, so it is unknown in which availability zones the \
                 members {} run. Create the groups with kops, and try again.",
                list(members)
            ),
            Self::UnknownMember(name, members) => {
                advice!("zones: there is no member {}, only {}", sanitize(name), list(members))
            }
            Self::NoNodeInZone { member, zone, zones } => advice!(
                "zones: the volumes of {member} can't be in {}, because no autoscaling group launches another \
                 control-plane node there, only in {}",
                sanitize(zone),
                list(zones)
            ),
            Self::Duplicates(duplicates) => advice!(
                "Control-plane nodes of {cluster} would find volumes that this restore doesn't know. If you don't need \
                 the data on a volume, run its command, and then try again."
            )
            .then(duplicates.lines(|duplicate| duplicate.text(shell))),
            Self::VolumeWouldBeDeleted(id, attachment) => advice!(
                "EC2 would delete the etcd volume {id} when the instance {} is terminated. Change that first:",
                attachment.instance
            )
            .command(keep_volume(shell, attachment)),
            Self::AttachedElsewhere(id, instance) => advice!(
                "The etcd volume {id} is attached to {instance}, which is not one of the cluster's control-plane \
                 nodes. Detach it first:"
            )
            .command(shell.detach(id, instance)),
            Self::ControlPlane(obstacles) => obstacles.lines(|obstacle| obstacle.text(shell)),
            Self::PlanOutdated(event, id, why @ Outdated::OtherData) => {
                advice!("The plan {id} {why}.").and(offer_other_backup(event, shell))
            }
            Self::PlanOutdated(event, id, why) => {
                advice!("The plan {id} {why}. To make a new one:").command(event.command(shell))
            }
            Self::Asleep => advice!(
                "The plan is outdated, because the work on it stood still for over an hour. No restore has begun. To \
                 make a new plan:"
            )
            .command(event.command(shell)),
            Self::RestoreNotFound(id) => advice!(
                "{cluster} has no restore or plan {id} here. One with --local or --file is only found with --local, on \
                 its computer. Only the last {ENTRIES_MAX} restores and plans are kept. To see the latest restore:"
            )
            .command(shell.etcd_backup("status", cluster)),
            Self::IsDrill(id) => advice!("{id} is a drill, which restores nothing. To see what a restore would do:")
                .command(shell.plan(cluster)),
            Self::NeverRestored => advice!(
                "{cluster} was never restored, as far as this record shows. To see in which state the cluster is:"
            )
            .command(shell.audit(Some(cluster))),
            Self::NothingToCancel => advice!(
                "There is nothing to cancel, because no such restore of {cluster} is unfinished. If you know of a \
                 restore, check the cluster's name."
            ),
            Self::TooLateToCancel { id, is_paused } => advice!(
                "The restore {id} can't be cancelled any more, because it has begun to replace the control-plane \
                 nodes."
            )
            .and(if *is_paused {
                advice!("It is paused. Resume it:").command(shell.resume(cluster, id))
            } else {
                advice!("Let it finish. To see how far it is:").command(shell.etcd_backup("status", cluster))
            }),
            Self::NothingToBackUp => advice!(
                "{cluster} has no etcd volumes any more, so there is nothing to back up. To see what a restore of its \
                 newest backup would do:"
            )
            .command(shell.plan(cluster)),
            Self::BackupChanged(unusable) => {
                advice!("The backup can't be read any more, or has changed since the plan was made. {unusable}")
                    .then(offer_other_backup(event, shell))
            }
            Self::DataRefused(reason) => advice!("The data can't be put on a new volume: {}", sanitize(reason)),
            Self::VolumesFailed(keys, kms_keys) if kms_keys.is_empty() => advice!(
                "The new volumes of {} or their snapshots have failed or no longer exist. The next attempt creates \
                 new ones.",
                list(keys)
            ),
            Self::VolumesFailed(keys, kms_keys) => advice!(
                "The new volumes of {} or their snapshots have failed or no longer exist. Check that their KMS key {} \
                 is enabled, and that its policy and the stack's parameter KmsKeyArns allow to use it.",
                list(keys),
                list(kms_keys.iter().map(|arn| sanitize(arn)))
            ),
            Self::ReadBackDiffers(key) => advice!(
                "The snapshot for {key} was read back, and differs from what was written. It isn't used. The next \
                 attempt writes it again."
            ),
        }
    }
}

/// Offers the same plan without the backup that it has named.
fn offer_other_backup(event: &Event, shell: &Shell) -> Advice {
    let command = Event { backup: None, ..event.clone() }.command(shell);
    advice!("Make a new plan, and check the time of its backup:").command(command)
}

/// Offers the same plan with `copy`.
fn offer_copy(why: &NoBackup, event: &Event, shell: &Shell) -> Advice {
    let copy = Event { copy: true, backup: event.named_restore().and(event.backup.clone()), ..event.clone() };
    // The snapshot of a blank volume counts as damaged until protokube has started etcd on it.
    let may_be_empty = event.wants_newest() && (why.is_protokube || why.unusable.has_damaged());
    let add_time = "If etcd has started on blank volumes, the newest snapshots are empty. Then add --at with a time \
                    before that to the command below.";
    Advice::from(may_be_empty.then_some(add_time))
        .then(
            "If this can't be solved, copy the volumes as they are, unchecked. Afterwards, all nodes must be replaced:",
        )
        .command(copy.command(shell))
}

/// Whether AWS has said that a KMS key or the encryption is why it refuses a new volume or its snapshot.
fn names_key(error: &AwsError) -> bool {
    let words = error.message.to_lowercase();
    error.is_about_key() || words.contains("kms") || words.contains("encrypt")
}
