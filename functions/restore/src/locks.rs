//! Locks a good snapshot in each daily run. [`decide`] says which one, and for how long.

mod decide;
mod known;
mod runs;

use etcd_backup_aws::{Aws, dlm, locks};
use etcd_backup_backups::Catalog;
use etcd_backup_core::backup::Backups;
use etcd_backup_core::cluster::Cluster;
use etcd_backup_core::dlm::SCHEDULE_NAME;
use etcd_backup_core::error::AwsError;
use etcd_backup_core::ids::{ClusterName, SnapshotId};
use etcd_backup_core::lock::{LONG_LOCK_DAYS, LockMode};
use etcd_backup_core::restore::Problem;
use etcd_backup_core::schedule::LongLock;
use jiff::{SignedDuration, Timestamp};

use self::decide::{LockStep, Lockable};
pub use self::known::KnownLocks;
use self::runs::OwnRuns;
use crate::context::Context;

/// A person has this long to accept a deletion, so that a cluster that is meant to go gets no lock of 90 days.
pub const DELETION_LOCKED_AFTER: SignedDuration = SignedDuration::from_hours(3 * 24);
/// Without this limit, an update of the stack would lock clusters that are long gone.
pub const DELETION_LOCKED_UNTIL: SignedDuration = SignedDuration::from_hours(7 * 24);

/// What an attempt to lock a snapshot has led to.
pub enum Locked {
    /// A snapshot has got the daily lock, or none needs one.
    Done,
    /// The last good snapshot before a loss has this lock.
    Long(LongLock),
    /// DLM's run has left no snapshot so far, or a deletion may still be accepted, until this time.
    TooEarly(Timestamp),
}

/// Locks the snapshot that is due, if any. `gone_since` is when the schedule last saw a cluster that EC2 no longer has.
pub async fn lock(
    context: Context<'_>,
    cluster: &ClusterName,
    last_long_lock: Option<&LongLock>,
    gone_since: Option<Timestamp>,
    known: &mut KnownLocks,
) -> Result<Locked, Problem> {
    let Some(mode) = context.settings.snapshot_lock else {
        return Ok(Locked::Done);
    };
    let aws = context.aws;
    let policies = dlm::policies(aws).await?;
    // Nobody has agreed to locks before converge manages the policy.
    let Some(policy) = policies.ours.first().filter(|policy| policy.is_adopted()) else {
        return Ok(Locked::Done);
    };
    let mut catalog = Catalog::new(aws, context.settings, cluster).await?;
    if let Some(error) = catalog.records_failure.take() {
        return Err(error.into());
    }
    if catalog.snapshots.is_empty() || Cluster::find(cluster, &catalog.volumes, &catalog.snapshots).is_off() {
        return Ok(Locked::Done);
    }
    let now = Timestamp::now();
    if let Some(seen_at) = gone_since
        && let Some(locked) = outside_time_after_deletion(&catalog.backups, seen_at, now)
    {
        return Ok(locked);
    }
    let volumes = Vec::from_iter(Cluster::find(cluster, &catalog.volumes, []).volumes_of_main());
    let runs = OwnRuns::new(policy, &context.settings.daily, &catalog.snapshots, &volumes, now);
    let without_loss = runs.awaited_until.filter(|_| gone_since.is_none()).map_or(Locked::Done, Locked::TooEarly);
    loop {
        let lockable = Lockable {
            backups: &catalog.backups.without_history(),
            daily: &runs.daily,
            retention: policy.retention(SCHEDULE_NAME),
            snapshot_due_since: gone_since.map(|_| now).or(runs.due_run),
            locks: known.all(aws).await?,
            last_long_lock,
            mode,
            now: Timestamp::now(),
        };
        let long_lock = |snapshot| Locked::Long(LongLock { snapshot, at: Timestamp::now() });
        let (step, has_lock_for_outage) = (lockable.next_step(), lockable.has_lock_for_outage(runs.last_snapshot_at));
        // A person may have locked the snapshot since the listing, and our lock could shorten theirs.
        if let LockStep::DailyLock { snapshot, .. } | LockStep::LongLock { snapshot, .. } = &step
            && known.refresh(aws, snapshot).await?
        {
            continue;
        }
        let step = match step {
            // The outage of DLM has its lock, and the snapshots by hand since then are no further loss.
            LockStep::LongLock { .. } if has_lock_for_outage && gone_since.is_none() => {
                if catalog.health().await?.lacks_data() { step } else { LockStep::Nothing }
            }
            step => step,
        };
        match step {
            LockStep::Read(backup) => {
                catalog.metadata(&backup).await?;
            }
            LockStep::DailyLock { snapshot, days } => {
                set_lock(aws, &snapshot, mode, days, known).await?;
                return Ok(without_loss);
            }
            LockStep::LongLock { snapshot, mode } => {
                set_lock(aws, &snapshot, mode, LONG_LOCK_DAYS, known).await?;
                return Ok(long_lock(snapshot));
            }
            LockStep::AlreadyLongLocked(snapshot) => return Ok(long_lock(snapshot)),
            LockStep::NoneGood(snapshots) => return Err(Problem::NothingToLock(snapshots)),
            LockStep::Nothing => return Ok(without_loss),
        }
    }
}

/// The outcome for a cluster that was last seen at this time, if it is too early or too late for its long lock.
fn outside_time_after_deletion(backups: &Backups, seen_at: Timestamp, now: Timestamp) -> Option<Locked> {
    // The schedule may have been disabled while the cluster still ran.
    let last = backups.all.iter().find(|backup| !backup.is_from_future(now));
    let deleted_at = last.map_or(seen_at, |last| last.at.max(seen_at));
    if now < deleted_at + DELETION_LOCKED_AFTER {
        Some(Locked::TooEarly(deleted_at + DELETION_LOCKED_AFTER))
    } else {
        (now > deleted_at + DELETION_LOCKED_UNTIL).then_some(Locked::Done)
    }
}

async fn set_lock(
    aws: &Aws,
    snapshot: &SnapshotId,
    mode: LockMode,
    days: i32,
    known: &mut KnownLocks,
) -> Result<(), AwsError> {
    let answer = locks::lock(aws, snapshot, mode, days).await;
    // If an answer was lost, the SDK has repeated the call. A lock in the mode `compliance` may refuse that.
    if !known.refresh(aws, snapshot).await.unwrap_or(false) {
        answer?;
    }
    tracing::info!(%snapshot, %mode, days, "snapshot locked");
    Ok(())
}
