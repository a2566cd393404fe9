//! Which work of the schedule is due for a cluster.

use etcd_backup_backups::state_store;
use etcd_backup_core::cluster::Volume;
use etcd_backup_core::dlm::SnapshotSchedule;
use etcd_backup_core::ids::{ClusterName, MAIN};
use etcd_backup_core::restore::{Check, Restore, Stage};
use etcd_backup_core::runs::STARTED_WITHIN;
use etcd_backup_core::settings::Settings;
use etcd_backup_records::Remembered;
use itertools::chain;
use jiff::{SignedDuration, Timestamp};

use super::found::{Found, unknown_restore_started_at};
use crate::context::Context;
use crate::watch::REPEATED_AFTER;

/// If the daily runs of hundreds of clusters were due at once, the last ones would miss their reviews meanwhile.
const RUNS_PER_MINUTE: usize = 10;
/// This is a little less than the time between two audits, so that the second one of them has a newer check.
const REVIEWED_EVERY: SignedDuration = SignedDuration::from_mins(13);
/// For this time after a restore, each run of the schedule looks for its first backup.
const FIRST_BACKUP_WITHIN: SignedDuration = SignedDuration::from_mins(30);
/// The records of a cluster stay for this time after it is gone, like its long lock. Each run scans all records, so
/// those of short-lived clusters would cost more and more.
const RECORDS_KEPT: SignedDuration = SignedDuration::from_hours(90 * 24);

/// A run is due once a day after DLM's snapshots, and as soon as `main` has new volumes or a person has accepted its data.
///
/// `position` is that of the cluster among all.
pub fn is_run_due(
    position: usize,
    remembered: &Remembered,
    volumes: &[Volume],
    with_drill: bool,
    settings: &Settings,
    now: Timestamp,
) -> bool {
    if is_busy(remembered, now) {
        return false;
    }
    let Some(last) = remembered.daily_run.latest() else {
        return true;
    };
    let once_a_day = SnapshotSchedule { interval_hours: 24, ..settings.daily };
    let delay = STARTED_WITHIN + SignedDuration::from_mins((position / RUNS_PER_MINUTE) as i64);
    let due_at = once_a_day.latest_run(now - delay) + STARTED_WITHIN;
    let awaits_backup = with_drill && remembered.drills.latest().is_none() && last.has_no_backup;
    last.began_at < due_at
        || Some(last.began_at) < remembered.accepted.as_ref().and_then(|accepted| accepted.by_person_at)
        || volumes.iter().any(|volume| last.began_at < volume.created)
        || awaits_backup && now >= last.began_at + REPEATED_AFTER
}

pub fn is_busy(remembered: &Remembered, now: Timestamp) -> bool {
    remembered.restores.latest().is_some_and(Restore::is_running) || remembered.daily_run.is_leased(now)
}

/// A check is reviewed after [`REVIEWED_EVERY`], and at once after one of these:
///
/// - the time of the hourly read, or at which its lock is tried again
/// - a new tag `etcd-backup=off`, because the cluster may be deleted a minute later
/// - kops's first backup after a restore that the stack doesn't know, because it may end an incident
pub async fn is_review_due(
    context: Context<'_>,
    cluster: &ClusterName,
    remembered: &Remembered,
    found: &Found,
    now: Timestamp,
) -> bool {
    let Some(run) = remembered.daily_run.latest().filter(|_| !is_busy(remembered, now)) else {
        return false;
    };
    if now >= run.reviewed_at + REVIEWED_EVERY
        || found.is_off && !run.is_off
        || run.lock_again_at.is_some_and(|at| at <= now)
        || run.next_read_at.is_some_and(|at| run.reviewed_at < at && at <= now)
    {
        return true;
    }
    let started_at =
        unknown_restore_started_at(cluster, remembered, found).filter(|at| now < *at + FIRST_BACKUP_WITHIN);
    let is_awaited = |check: &Check| started_at.is_some_and(|at| !check.covers(at));
    if !remembered.check.as_ref().is_some_and(is_awaited) {
        return false;
    }
    let store = state_store::read(context.aws, context.settings, cluster).await;
    store
        .backup_store(&MAIN.into())
        .and_then(|main| main.newest_backup(now))
        .is_some_and(|last| last.at > run.reviewed_at)
}

/// The first run of a cluster has a drill, then one in each interval, and the run after a failed one.
///
/// None is due while the last one has left volumes or snapshots behind, which would pile up. A drill with options
/// doesn't count.
pub fn is_drill_due(remembered: &Remembered, settings: &Settings, now: Timestamp) -> bool {
    // The daily runs aren't exactly a day apart.
    let interval = SignedDuration::from_hours(i64::from(settings.drill_interval_days) * 24 - 1);
    let allows_next =
        |drill: &Restore| !drill.has_leftovers() && (drill.stage != Stage::Done || now >= drill.started_at + interval);
    settings.drill_interval_days > 0
        && remembered.restores.unfinished().is_none()
        && remembered.drills.unfinished().is_none()
        && remembered.drills.entries.iter().rfind(|drill| drill.is_conclusive()).is_none_or(allows_next)
}

/// Whether nothing has happened to a cluster that EC2 doesn't have for [`RECORDS_KEPT`].
pub fn are_expired(remembered: &Remembered, now: Timestamp) -> bool {
    let restores = chain!(remembered.restores.latest(), remembered.drills.latest());
    let mut times = chain!(
        remembered.daily_run.latest().map(|run| run.reviewed_at),
        remembered.check.as_ref().map(|check| check.began_at),
        remembered.deleted_at(),
        restores.map(|restore| restore.progressed_at),
    );
    !remembered.are_restores_unreadable && times.all(|at| at + RECORDS_KEPT < now)
}
