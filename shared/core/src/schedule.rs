//! What the schedule remembers of its work on a cluster.

mod jobs;

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

pub use self::jobs::{Attempts, Failure, Job, Jobs, Outcome};
use crate::backup::{Backup, BackupMetadata};
use crate::ids::SnapshotId;

/// For this time, the records keep what the audit has yet to write to its journal.
pub const WEEK: SignedDuration = SignedDuration::from_hours(7 * 24);

/// The schedule's work on a cluster. A daily run gives work to the check, the lock, the clean-up, and sometimes a drill.
///
/// It is recorded apart from the check. Otherwise a person's plan would cancel that day's lock and drill.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DailyRun {
    pub began_at: Timestamp,
    /// When the schedule has last seen the cluster in EC2, and has decided whether to repeat its check.
    pub reviewed_at: Timestamp,
    /// When the schedule has last seen the control plane scaled to zero. EC2 keeps no trace of that after a scale-up.
    pub stopped_at: Option<Timestamp>,
    /// Whether the cluster's volumes had the tag `etcd-backup=off`. The tag is lost when the volumes are deleted.
    pub is_off: bool,
    /// The latest long lock, of this run or an earlier one. Only EC2 knows whether the lock still exists.
    pub long_lock: Option<LongLock>,
    /// How many snapshots of root volumes were deleted when, for the audit's journal.
    #[serde(default)]
    pub deleted_snapshots: Vec<(Timestamp, usize)>,
    #[serde(default)]
    pub jobs: Jobs,
    /// The members of `main` by etcd's own list, in the backup of the last hourly read.
    #[serde(default)]
    pub listed_members: Vec<String>,
    #[serde(default)]
    pub command: Option<Command>,
}

/// A command to restore a backup of `main` that has waited in the state store.
///
/// It is remembered until a backup shows that it wasn't applied, because the file is deleted either way.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// When the schedule has last seen it, and when it has first seen it gone.
    pub seen_at: Timestamp,
    pub gone_at: Option<Timestamp>,
    /// If etcd was set back, the last backup from before.
    pub set_back_after: Option<Backup>,
}

/// A lock of 90 days on the last good snapshot before a loss.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LongLock {
    pub snapshot: SnapshotId,
    /// When the snapshot was locked.
    pub at: Timestamp,
}

impl LongLock {
    /// Whether this lock was for the loss that followed a backup.
    ///
    /// If the backup has data from after the lock, etcd has worked again since, and the present loss is a second one.
    pub fn is_for_loss_after(&self, backup: &Backup, metadata: &BackupMetadata) -> bool {
        metadata.state_at(backup.at) <= self.at
    }
}
