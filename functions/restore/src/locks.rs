//! Locks a good snapshot in each daily run. [`decide`] says which one, and for how long.

mod decide;
mod known;

use etcd_backup_aws::{Aws, dlm, locks};
use etcd_backup_backups::Catalog;
use etcd_backup_core::cluster::SnapshotState::Completed;
use etcd_backup_core::cluster::tags::DLM_POLICY;
use etcd_backup_core::cluster::{Cluster, Snapshot};
use etcd_backup_core::dlm::{SCHEDULE_NAME, is_our_schedule};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::ids::{BackupId, ClusterName, SnapshotId};
use etcd_backup_core::lock::{LONG_LOCK_DAYS, LockMode};
use etcd_backup_core::restore::{LongLock, Problem};
use etcd_backup_core::runs::{DUE_AFTER, STARTED_WITHIN};
use jiff::{SignedDuration, Timestamp};

use self::decide::{LockStep, Lockable};
pub use self::known::KnownLocks;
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
    // Nobody has agreed to locks before converge manages the policy. Test: `test_when_nothing_is_locked`.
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
    if let Some(seen_at) = gone_since {
        // The schedule may have been disabled while the cluster still ran.
        let last = catalog.backups.all.iter().find(|backup| !backup.is_from_future(now));
        let deleted_at = last.map_or(seen_at, |last| last.at.max(seen_at));
        if now < deleted_at + DELETION_LOCKED_AFTER {
            return Ok(Locked::TooEarly(deleted_at + DELETION_LOCKED_AFTER));
        } else if now > deleted_at + DELETION_LOCKED_UNTIL {
            return Ok(Locked::Done);
        }
    }
    // DLM never deletes a snapshot that is locked when its retention ends. So a schedule with a shorter retention than
    // the daily one doesn't count. Test: `test_a_snapshot_that_dlm_deletes_sooner_is_not_locked`.
    let stays = |one: &&Snapshot| one.schedule().is_some_and(|name| policy.keeps_as_long(name, SCHEDULE_NAME));
    let timetable = policy.timetable(&context.settings.daily);
    let schedule = timetable.map_or(context.settings.daily, |timetable| timetable.schedule);
    let ours = catalog.snapshots.iter().filter(|one| one.tags.get(DLM_POLICY) == Some(&policy.id));
    let of_schedule = Vec::from_iter(ours.filter(|one| schedule.has_taken(one)).filter(stays));
    let daily = of_schedule.iter().map(|one| BackupId::Snapshot(one.id.clone())).collect();
    let timetable = timetable.map(|timetable| timetable.with_snapshots(of_schedule.iter().map(|one| one.started)));

    let latest_run = schedule.latest_run(now - STARTED_WITHIN);
    let has_left_snapshot =
        of_schedule.iter().any(|one| one.started >= latest_run && one.may_be_of_main() && one.state == Completed);
    let is_under_way = !has_left_snapshot && latest_run > schedule.due_run(now);
    let without_loss =
        if is_under_way && gone_since.is_none() { Locked::TooEarly(latest_run + DUE_AFTER) } else { Locked::Done };
    // Until DLM owes a run, the lack of its snapshots is no loss. Test: `test_another_start_time_is_no_loss`.
    let due_run = if has_left_snapshot { Some(latest_run) } else { timetable.and_then(|one| one.due_run(now)) };
    let by_dlm = catalog.snapshots.iter().filter(|one| one.may_be_of_main() && one.is_usable());
    let last_by_dlm =
        by_dlm.clone().filter(|one| one.schedule().is_some_and(is_our_schedule)).map(|one| one.started).max();
    // Our policy owes no run to volumes that are left to another one.
    let newest = by_dlm.filter(|one| one.tags.contains_key(DLM_POLICY)).max_by_key(|one| one.started);
    let volumes = Vec::from_iter(Cluster::find(cluster, &catalog.volumes, []).volumes_of_main());
    let is_untargeted = !volumes.is_empty() && volumes.iter().all(|volume| !policy.targets(&volume.tags));
    let is_left = is_untargeted && newest.is_some_and(|one| one.tags.get(DLM_POLICY) != Some(&policy.id));
    let due_run = due_run.filter(|_| !is_left);
    loop {
        let lockable = Lockable {
            backups: &catalog.backups.without_history(),
            daily: &daily,
            retention: policy.retention(SCHEDULE_NAME),
            snapshot_due_since: gone_since.map(|_| now).or(due_run),
            locks: known.all(aws).await?,
            last_long_lock,
            mode,
            now: Timestamp::now(),
        };
        let long_lock = |snapshot| Locked::Long(LongLock { snapshot, at: Timestamp::now() });
        let (step, has_lock_for_outage) = (lockable.next_step(), lockable.has_lock_for_outage(last_by_dlm));
        // A person may have locked the snapshot since the listing, and our lock could shorten theirs.
        // Test: `test_a_lock_that_a_person_sets_meanwhile_stays`.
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

async fn set_lock(
    aws: &Aws,
    snapshot: &SnapshotId,
    mode: LockMode,
    days: i32,
    known: &mut KnownLocks,
) -> Result<(), AwsError> {
    let answer = locks::lock(aws, snapshot, mode, days).await;
    // If an answer was lost, the SDK has repeated the call. A lock in the mode `compliance` may refuse that.
    // Test: `test_a_lost_answer_is_no_failure`.
    if !known.refresh(aws, snapshot).await.unwrap_or(false) {
        answer?;
    }
    tracing::info!(%snapshot, %mode, days, "snapshot locked");
    Ok(())
}
