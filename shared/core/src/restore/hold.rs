//! The reasons why a plan isn't applied unread: by the event without an action, or by `--yes` without `--id`.
//!
//! None of them stops a person who answers the question, or who names the plan by its id.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::format::utc;
use crate::ids::{SnapshotId, VolumeId};

/// Why a plan must be read. The text follows "because".
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error, strum::IntoStaticStr)]
#[serde(rename = "SurvivingData")]
pub enum Hold {
    /// A volume with the etcd tag or the `Name` of a member of `main`, unless it is only staged.
    #[error("the cluster still has the volume {0} of main")]
    Volume(VolumeId),
    /// Another volume, which [`Plan::state`](super::Plan::state) describes.
    #[error("the cluster doesn't count as lost")]
    OtherVolume,
    /// A snapshot that is no older than the backup, and couldn't be read: it is pending, or began after the plan did.
    #[error("the newer snapshot {0} wasn't completed when the plan began")]
    PendingSnapshot(SnapshotId),
    /// Backups that couldn't be listed, or a newer one that couldn't be read. A warning of the plan says why.
    #[error("not all backups could be read")]
    UnreadBackups,
    #[error("the record of the data that the cluster should have can't be read")]
    AcceptedUnreadable,
    #[error("the cluster runs on volumes that were restored in the last 24 hours")]
    AlreadyRestored,
    #[error("this backup was already restored, and the cluster is in use")]
    SameBackup,
    #[error("the last restore has discarded this data")]
    Discarded,
    #[error("the backup may be of another Kubernetes cluster")]
    Doubtful,
    /// The time of the chosen data, and that of the newest damaged backup.
    #[error(
        "the newer backups are damaged, so it would lose the changes from {} until at least {}",
        utc(*.0),
        utc(*.1)
    )]
    Damaged(Timestamp, Timestamp),
    #[error("the volume {0} of main still exists, although it has lost its tags")]
    Untagged(VolumeId),
    #[error("the state store lacks a keyset of the cluster, so new control-plane nodes may not work")]
    KeysetsMissing,
    #[error("this computer's clock is behind that of AWS, so the plan ignores the newest backups")]
    ClockBehind,
    #[error("etcd may have been emptied before this backup, and the older ones can't be read")]
    MayBeEmptied,
    /// A volume of `main` on which etcd has stopped. No snapshot from after etcd stopped was read.
    #[error("the volume {0} of main may have newer data than any backup")]
    Survivor(VolumeId),
    #[error("no completed snapshot has etcd's log of that time yet")]
    LogNotTaken,
    #[error("the cluster's old data may be in a copy of a snapshot")]
    OlderCopies,
    #[error("the data is faulty or damaged, so the API server may not work")]
    Faulty,
    #[error("the backup is from a newer version than the control-plane nodes will start")]
    NewerVersion,
    #[error("the API server may lack a key that the backup is encrypted with")]
    EncryptionKey,
    #[error("the autoscaling groups launch too few control-plane nodes for a quorum")]
    NoCapacity,
    #[error("the volumes still have the data from before etcd was emptied, and no snapshot has it yet")]
    TrashcanNotTaken,
}

impl Hold {
    /// Whether it only says that the cluster isn't lost. That stops the event, but `--yes` restores any cluster.
    pub fn only_stops_event(&self) -> bool {
        matches!(self, Self::Volume(_) | Self::OtherVolume)
    }
}
