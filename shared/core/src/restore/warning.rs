//! Warnings: what people should know about a plan or a restore, although it can continue.

use std::collections::BTreeSet;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::step::{Leftovers, Stage};
use crate::advice::{Advice, advice};
use crate::backup::{BackupWarning, NoReplay, Unusable};
use crate::cluster::is_optional;
use crate::cluster::tags::cluster_tag_specification;
use crate::error::AwsError;
use crate::event::Event;
use crate::format::{Truncated, list, reported, sanitize, to_the_second, utc};
use crate::ids::{BackupId, EtcdClusterName, MemberKey, RestoreId, VolumeId};
use crate::shell::{Shell, ShellCommand};
use crate::state_store::{MissingKeysets, StateStoreWarning};

/// Something that people should know. [`Warning::text`] says what each one means.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Warning {
    Backup(BackupWarning),
    StateStore(StateStoreWarning),
    /// The versions in the backup are older than those in kops's spec. The text says which.
    OlderThanSpec(String),
    NewerThanSpec(String),
    Discarded(Box<Event>),
    /// A backup from this time has no `kube-system`: see [`Backups::loss`](crate::backup::Backups::loss).
    Emptied(Timestamp),
    // A cluster that was deleted and created again
    NoEncryptionConfig(Vec<String>),
    OldEncryptionKey(Vec<String>),
    NewKeys,
    OlderCopies,
    // Copies of volumes
    Copies,
    CopiesNotGood(Unusable),
    NoCopy(Vec<MemberKey>),
    // The members
    NoNode(Vec<MemberKey>),
    MoreNodes(Vec<SmolStr>),
    NoCapacity(String),
    UnknownEtcdCluster(EtcdClusterName),
    EncryptionDiffers(Vec<MemberKey>),
    KeyUnusable(String, AwsError),
    ImageUnchecked(AwsError),
    DlmUnread(AwsError),
    /// An unfinished restore that only the tags of its volumes show.
    TakesOver(RestoreId),
    /// An unfinished restore that has a record.
    Unfinished {
        id: RestoreId,
        started_by: Option<String>,
        backup: BackupId,
        backup_at: Timestamp,
    },
    /// When the cluster's volumes were created, and by which restore, if that is the record's latest.
    AlreadyRestored(Timestamp, Option<RestoreId>),
    /// When a restore of the same backup began.
    SameBackup(Timestamp),
    AcceptedUnreadable,
    /// A volume of `main` that only its snapshots show.
    Untagged(VolumeId),
    KeysetsMissing(MissingKeysets),
    /// The keys of undeclared tags that are left out, or that are only kept because EC2 demands one.
    TagsDropped(Truncated<String, 10>),
    TagsDemanded(Truncated<String, 10>),
    // During a restore
    NoRollback(VolumeId, AwsError),
    NotAttached(MemberKey, String),
    NoBackupByKops(BTreeSet<EtcdClusterName>),
    OtherData,
    NotDeleted(Leftovers, Option<AwsError>),
}

impl Warning {
    /// The restore that the plan would replace, if the warning is about one.
    pub fn unfinished_restore(&self) -> Option<&RestoreId> {
        match self {
            Self::TakesOver(id) | Self::Unfinished { id, .. } => Some(id),
            _ => None,
        }
    }

    /// What is still true of this warning of a plan when its restore has reached this stage.
    ///
    /// A drill keeps the warnings about its backup, because it doesn't change the cluster. But it never takes over an
    /// unfinished restore, and if it has passed, the KMS key works.
    pub fn in_stage(&self, stage: Stage, is_drill: bool) -> Option<Self> {
        let is_restored = stage == Stage::Done && !is_drill;
        let is_outdated = match self {
            Self::Backup(BackupWarning::NoReplay(at, why)) if is_restored && why.may_end() => {
                return Some(Self::Backup(BackupWarning::NoReplay(*at, NoReplay::NotAwaited)));
            }
            Self::TakesOver(_) | Self::Unfinished { .. } => stage >= Stage::Done,
            Self::Backup(BackupWarning::OtherCluster { .. }) | Self::AcceptedUnreadable | Self::Emptied(_) => {
                is_restored
            }
            Self::KeyUnusable(..) => stage == Stage::Done,
            Self::AlreadyRestored(..) | Self::SameBackup(_) => true,
            _ => false,
        };
        (!is_outdated).then(|| self.clone())
    }

    /// The warning for people. `event` has the options of the plan.
    pub fn text(&self, event: &Event, shell: &Shell) -> Advice {
        let cluster = &event.cluster;
        let take_snapshot = |volume: &VolumeId| {
            let create = shell.aws("ec2 create-snapshot").option("--volume-id", volume);
            create.option("--tag-specifications", cluster_tag_specification(cluster))
        };
        let tag_keys = |keys: &Truncated<String, 10>| keys.lines(|key| sanitize(key)).to_string().replace('\n', ", ");
        match self {
            Self::Backup(warning) => warning.text(&event.request(shell)),
            Self::StateStore(warning) => warning.text(shell),
            Self::OlderThanSpec(differences) => advice!(
                "The cluster was upgraded since the backup: {differences}. The new control-plane nodes start the \
                 newer version. To undo the upgrade instead, set the old version in kops before you restore, without a \
                 rolling update. A later downgrade sets etcd's revision back."
            )
            .topic("failed-upgrade"),
            Self::NewerThanSpec(differences) => advice!(
                "The backup is from a newer version than the control-plane nodes will start: {differences}. To undo an \
                 upgrade, choose a backup from before it:"
            )
            .command(shell.etcd_backup("list", cluster))
            .topic("failed-upgrade"),
            Self::Discarded(earlier) => advice!(
                "The last restore has discarded this data, and there is no good backup since. To restore the same data \
                 as then:"
            )
            .command(earlier.command(shell)),
            Self::Emptied(at) => advice!(
                "etcd may have lost its data: its backup from {} has no namespace kube-system. The plan has the last \
                 good backup from before that.",
                utc(*at)
            ),
            Self::NoEncryptionConfig(names) => advice!(
                "The backup has objects that are encrypted with the key {}, but kops's spec has no encryptionConfig. \
                 Before you restore, give kops the old encryptionConfig, or the API server never gets ready.",
                list(names)
            )
            .topic("deleted-cluster"),
            Self::OldEncryptionKey(names) => advice!(
                "The backup's Secrets need the old encryption key {}. A new key with the same name can't decrypt \
                 them. Before you restore, check that the API server has the old key, or it never gets ready.",
                list(names)
            )
            .topic("kms"),
            Self::NewKeys => advice!(
                "The cluster's volumes and all its private keys are newer than the backup. Unless you have imported \
                 the old keys, the cluster has a new CA. With a new CA, renew all credentials after the restore."
            )
            .topic("deleted-cluster"),
            Self::OlderCopies => advice!(
                "There are copies of snapshots from before this cluster's own, and a plan only takes a copy that you \
                 name with --backup. If the cluster was created again, its old data is in those copies. To see them:"
            )
            .command(shell.etcd_backup("list", cluster)),
            Self::Copies => "The volumes are copied as they are, and their data isn't checked. A member whose copy is \
                 older than the others may never become healthy. Afterwards, every node must be replaced, because the \
                 old nodes would ignore changes in the cluster."
                .into(),
            Self::CopiesNotGood(unusable) => {
                advice!("These snapshots aren't good. To copy older ones, name an earlier time:\n{unusable}")
            }
            Self::NoCopy(keys) => advice!("There is no snapshot of {}, so etcd starts without them.", list(keys)),
            Self::NoNode(keys) => advice!(
                "No autoscaling group launches a control-plane node for {}, so etcd starts without them.",
                list(keys)
            ),
            Self::MoreNodes(names) => advice!(
                "Only the etcd members {} are known, but there are more control-plane nodes. To add members after the \
                 restore:",
                list(names)
            )
            .command(ShellCommand::kops_update(cluster)),
            Self::NoCapacity(group) => advice!(
                "The autoscaling group {} has a desired capacity of 0, so it launches no control-plane node. Raise it:",
                sanitize(group)
            )
            .command(
                shell
                    .aws("autoscaling update-auto-scaling-group")
                    .option("--auto-scaling-group-name", group)
                    .words("--min-size 1 --max-size 1 --desired-capacity 1"),
            ),
            Self::UnknownEtcdCluster(name) => {
                advice!("The etcd cluster {name} keeps its volumes, because it is unknown how kops sets it up.")
            }
            Self::EncryptionDiffers(keys) => advice!(
                "The new volumes of {} aren't encrypted as kops's spec says, so kops update cluster would fail, and \
                 Terraform would destroy them. After the restore, first correct encryptedVolume and kmsKeyId of these \
                 etcd members in the spec.",
                list(keys)
            )
            .topic("kms"),
            Self::KeyUnusable(_, error) if error.is_about_key() => {
                advice!("This restore will fail, because the new volumes get a KMS key that doesn't work: {error}")
                    .then(other_key(event, shell))
                    .topic("kms")
            }
            Self::KeyUnusable(key, error) => advice!(
                "This restore will probably fail, because the new volumes get the KMS key {}: {error}\nAllow the use \
                 of the key. With a stack, name it in the parameter KmsKeyArns.",
                sanitize(key)
            )
            .topic("kms"),
            Self::ImageUnchecked(error) => {
                advice!(
                    "It is unknown whether the image (AMI) of the control-plane nodes still exists, because {error}"
                )
            }
            Self::DlmUnread(error) => advice!(
                "The DLM policies can't be read, because {error}\nSo the new volumes may get a tag that stops DLM, or \
                 lack one that it looks for. Check that after the restore:"
            )
            .command(shell.audit(Some(cluster))),
            Self::TakesOver(id) => {
                advice!("The restore {id} is unfinished. This plan replaces it, and takes over its volumes.")
            }
            Self::Unfinished { id, started_by, backup, backup_at } => advice!(
                "The restore {id} is unfinished. It was begun by {}, with the backup {} from {}. This plan replaces \
                 it, and takes over its volumes.",
                started_by.as_deref().map_or("an unknown caller".to_owned(), reported),
                sanitize(&backup.to_string()),
                to_the_second(*backup_at)
            ),
            Self::AlreadyRestored(at, id) => advice!(
                "The cluster was already restored, at {}. If it has the data that you want, don't restore again.",
                utc(*at)
            )
            .then(id.as_ref().map(|id| {
                advice!("That was the restore {id}. To see its last steps:")
                    .command(shell.etcd_backup("status", cluster))
            })),
            Self::SameBackup(at) => advice!(
                "This backup was already restored, at {}. To restore it again discards all changes since then.",
                utc(*at)
            ),
            Self::Untagged(volume) => advice!(
                "The volume {volume} of main has lost its tags, but still exists, and may have newer data. To use that \
                 data, take a snapshot, and restore that:"
            )
            .command(take_snapshot(volume)),
            Self::TagsDropped(keys) => advice!(
                "The new volumes don't get these tags of the old ones, because one may be a mark for deletion: {}. The \
                 last steps of the restore show how to add them.",
                tag_keys(keys)
            ),
            Self::KeysetsMissing(missing) => missing.text().topic("state_store_unsafe"),
            Self::TagsDemanded(keys) => advice!(
                "EC2 refuses new volumes or snapshots without further tags of the old volumes, so they get all of \
                 these: {}. If a tag is a mark for deletion, remove it from the new volumes and snapshots right \
                 after the restore.",
                tag_keys(keys)
            ),
            Self::AcceptedUnreadable => advice!(
                "Check the contents. The record of the data that {cluster} should have can't be read, so this backup \
                 may be of an etcd that was emptied. To see the other backups:"
            )
            .command(shell.etcd_backup("list", cluster)),
            Self::NoRollback(volume, error) => advice!(
                "There is no snapshot of the old volume {volume}, because {error}\nTo go back to its data, take a \
                 snapshot, and restore that snapshot:"
            )
            .command(take_snapshot(volume)),
            Self::NotAttached(key, zone) => advice!(
                "No control-plane node has attached the volume of {key} in {zone}. If no node runs there, find out \
                 why its autoscaling group doesn't launch one:"
            )
            .command(shell.scaling_activities())
            .then("If a node runs, nodeup may have failed to set it up. Read the log on that node:")
            .command(ShellCommand::new("journalctl -u kops-configuration"))
            .then(is_optional(&key.etcd_cluster).then(|| {
                format!("If the cluster has no etcd cluster {}, delete that volume instead.", key.etcd_cluster)
            })),
            Self::NoBackupByKops(names) => advice!(
                "It could not be confirmed that etcd is healthy, because kops has made no backup of {} in 10 minutes. \
                 Read /var/log/etcd.log on a control-plane node.",
                list(names)
            )
            .topic("lost-cluster"),
            Self::OtherData => advice!(
                "etcd doesn't have the restored data: kops's new backup of main doesn't have the new revision. Check \
                 whether a file in the state store has made etcd-manager empty or overwrite etcd:"
            )
            .command(shell.audit(Some(cluster)))
            .topic("state_store_unsafe"),
            Self::NotDeleted(Leftovers { volumes, snapshots }, error) => {
                let volumes = volumes.iter().map(|id| shell.aws("ec2 delete-volume").option("--volume-id", id));
                let snapshots = snapshots.iter().map(|id| shell.aws("ec2 delete-snapshot").option("--snapshot-id", id));
                advice!(
                    "Not everything that was created could be deleted{}\nIt costs money, and has the cluster's \
                     Secrets. Delete it:",
                    error.as_ref().map_or(".".to_owned(), |error| format!(", because {error}"))
                )
                .commands(volumes.chain(snapshots))
            }
        }
    }
}

/// Offers the same plan with another KMS key.
pub(super) fn other_key(event: &Event, shell: &Shell) -> Advice {
    let with_key = Event { kms_key_id: Some("alias/aws/ebs".to_owned()), ..event.clone() };
    advice!("To use another key instead:").command(with_key.command(shell))
}
