//! The reasons why a plan isn't applied unread: by the event without an action, or by `--yes` without `--id`.
//!
//! None of them stops a person who answers the question, or who names the plan by its id.

use serde::{Deserialize, Serialize};

use crate::ids::{SnapshotId, VolumeId};

/// Why a plan must be read. The text follows "because".
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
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
}

impl Hold {
    /// Whether it only says that the cluster isn't lost. That stops the event, but `--yes` restores any cluster.
    pub fn only_stops_event(&self) -> bool {
        matches!(self, Self::Volume(_) | Self::OtherVolume)
    }
}
