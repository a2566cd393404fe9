//! What the schedule remembers of its daily work on a cluster.

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use crate::backup::{Backup, BackupMetadata};
use crate::ids::SnapshotId;

/// The time that the weekly report is about.
pub const WEEK: SignedDuration = SignedDuration::from_hours(7 * 24);

/// The schedule's work on a cluster: a check, a lock, a clean-up, and sometimes a drill.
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
    /// Whether the run's check has found no backup.
    pub has_no_backup: bool,
    /// The latest long lock, of this run or an earlier one. Only EC2 knows whether the lock still exists.
    pub long_lock: Option<LongLock>,
    /// Why the run could not lock a snapshot.
    pub lock_failure: Option<String>,
    /// When to try the lock again, because DLM's run was still under way, or AWS has failed temporarily.
    #[serde(default)]
    pub lock_again_at: Option<Timestamp>,
    /// When the newest backup must be read next. `None` while the cluster doesn't run.
    #[serde(default)]
    pub next_read_at: Option<Timestamp>,
    /// Whether the snapshots of root volumes still have to be cleaned up: the cluster is parked, or AWS has failed.
    #[serde(default)]
    pub awaits_clean_up: bool,
    /// Whether the run's drill waits until the other clusters have their checks.
    #[serde(default)]
    pub awaits_drill: bool,
    /// Why the last clean-up has left some.
    #[serde(default)]
    pub clean_up_failure: Option<String>,
    /// How many of those were deleted when, for the weekly report.
    #[serde(default)]
    pub deleted_snapshots: Vec<(Timestamp, usize)>,
    /// Whether EC2 no longer has the cluster, and it has got its long lock, or gets none.
    #[serde(default)]
    pub is_deletion_handled: bool,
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
