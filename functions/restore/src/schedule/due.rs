//! Which work of the schedule is due for a cluster. `found` is `None` for one that EC2 no longer has.

use etcd_backup_core::dlm::SnapshotSchedule;
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::restore::{Attempts, Check, DailyRun, Job, Problem, Restore, Stage};
use etcd_backup_core::runs::STARTED_WITHIN;
use etcd_backup_core::settings::Settings;
use etcd_backup_records::Remembered;
use itertools::chain;
use jiff::{SignedDuration, Timestamp};

use super::found::{Found, unknown_restore_started_at};
use crate::locks::DELETION_LOCKED_AFTER;

/// If the daily runs of hundreds of clusters were due at once, the last ones would miss their reviews meanwhile.
const RUNS_PER_MINUTE: usize = 10;
/// This is a little less than the time between two audits, so that the second one of them has a newer check.
pub const REVIEWED_EVERY: SignedDuration = SignedDuration::from_mins(13);
/// For this time after a restore, each run of the schedule looks for its first backup.
const FIRST_BACKUP_WITHIN: SignedDuration = SignedDuration::from_mins(30);
/// The records of a cluster stay for this time after it is gone, like its long lock. Each scan reads all records, so
/// those of short-lived clusters would cost more and more.
const RECORDS_KEPT: SignedDuration = SignedDuration::from_hours(90 * 24);

pub struct Due {
    pub visit_at: Option<Timestamp>,
    pub drill_at: Option<Timestamp>,
}

/// When a cluster next needs a visit, and work on a drill.
pub fn next(
    cluster: &ClusterName,
    remembered: &Remembered,
    found: Option<&Found>,
    settings: &Settings,
    now: Timestamp,
) -> Due {
    let run = with_work(remembered, found, settings, now);
    let due_at = |job| job_due_at(job, &run, remembered, found, settings);
    let other = match found {
        Some(found) if awaits_backup(cluster, remembered, found, now) => Some(now),
        Some(found) => Some(review_at(remembered, found).min(run_at(remembered, found, settings))),
        // Otherwise the audit would wait for work that was dropped.
        None if remembered.daily_run.latest().is_some_and(|stored| *stored != run) => Some(now),
        None => expire_at(remembered),
    };
    let jobs = Job::ALL.into_iter().filter(|job| *job != Job::Drill).filter_map(due_at);
    let when_free = |at: Option<Timestamp>| {
        at.filter(|_| !is_restoring(remembered))
            .map(|at| remembered.daily_run.leased_until.map_or(at, |end| at.max(end)))
    };
    Due {
        visit_at: when_free(jobs.chain(other).min()),
        // A drill that has begun comes before all others.
        drill_at: remembered.drills.needs_work(now).then_some(Timestamp::UNIX_EPOCH).or(when_free(due_at(Job::Drill))),
    }
}

/// Whether a restore, a drill or a message may need work in any minute.
pub fn needs_watching(remembered: &Remembered) -> bool {
    remembered.restores.unfinished().is_some()
        || remembered.drills.unfinished().is_some()
        || !remembered.unsent.is_empty()
}

pub fn is_restoring(remembered: &Remembered) -> bool {
    remembered.restores.latest().is_some_and(Restore::is_running)
}

/// The daily run, with the work that its jobs have by now.
pub fn with_work(remembered: &Remembered, found: Option<&Found>, settings: &Settings, now: Timestamp) -> DailyRun {
    let mut run = remembered.daily_run.latest().cloned().unwrap_or_default();
    let Some(found) = found else {
        let lock_at = run.reviewed_at + DELETION_LOCKED_AFTER;
        let is_unaccepted = remembered.daily_run.latest().is_some() && remembered.deleted_at() < Some(run.reviewed_at);
        for job in Job::ALL {
            let attempts = &mut run.jobs[job];
            if job != Job::Lock || run.is_off || !is_unaccepted {
                attempts.drop_work();
            } else if attempts.attempted_at < Some(lock_at) {
                attempts.drop_work();
                attempts.wanted_at = Some(lock_at);
            }
        }
        return run;
    };
    if run_at(remembered, found, settings) <= now {
        run.began_at = now;
        let has_drill = !found.is_off && is_drill_due(remembered, settings, now);
        let has_clean_up = !found.is_off && settings.deletes_root_snapshots;
        for (job, has_work) in
            [(Job::Check, true), (Job::Lock, true), (Job::CleanUp, has_clean_up), (Job::Drill, has_drill)]
        {
            if has_work { run.jobs[job].wanted_at = Some(now) } else { run.jobs[job].drop_work() }
        }
    }
    if !settings.deletes_root_snapshots {
        run.jobs[Job::CleanUp] = Attempts::default();
    }
    // A check that has read the backups shows that they can be read again, whoever has asked for it.
    if let Some(check) = remembered.check.as_ref().filter(|check| check.is_restorable().is_some()) {
        for job in Job::ALL.into_iter().filter(|job| *job != Job::Drill) {
            run.jobs[job].end_pause(check.began_at);
        }
    }
    if is_read_hourly(found, remembered.check.as_ref()) {
        run.jobs[Job::Read].wanted_at.get_or_insert(now);
    } else {
        run.jobs[Job::Read].drop_work();
    }
    run
}

/// When a job is due. `None` if it has no work, or if that has to wait for something else.
pub fn job_due_at(
    job: Job,
    run: &DailyRun,
    remembered: &Remembered,
    found: Option<&Found>,
    settings: &Settings,
) -> Option<Timestamp> {
    // The other jobs read the same backups as the check, and would crash or hang with it.
    let checked = found.filter(|found| !found.is_off && run.jobs[Job::Check].wanted_at.is_none());
    let is_possible = match job {
        Job::Check | Job::Lock => true,
        Job::Read => checked.is_some(),
        Job::CleanUp => checked.is_some_and(Found::is_running) && settings.deletes_root_snapshots,
        Job::Drill => {
            let has_passed = remembered.check.as_ref().is_some_and(|check| check.outcome.is_ok());
            checked.is_some() && has_passed && is_drill_due(remembered, settings, run.began_at)
        }
    };
    run.jobs.due_at(job).filter(|_| is_possible)
}

/// A run is due once a day after DLM's snapshots, and as soon as `main` has new volumes or a person has accepted its data.
fn run_at(remembered: &Remembered, found: &Found, settings: &Settings) -> Timestamp {
    let Some(last) = remembered.daily_run.latest() else { return Timestamp::UNIX_EPOCH };
    let once_a_day = SnapshotSchedule { interval_hours: 24, ..settings.daily };
    let delay = STARTED_WITHIN + SignedDuration::from_mins((found.position / RUNS_PER_MINUTE) as i64);
    let daily = once_a_day.latest_run(last.began_at - STARTED_WITHIN) + once_a_day.interval() + delay;
    let accepted_at = remembered.accepted.as_ref().and_then(|accepted| accepted.by_person_at);
    let changes = chain!(accepted_at, found.volumes.iter().map(|volume| volume.created));
    changes.filter(|at| last.began_at < *at).fold(daily, Timestamp::min)
}

/// A new tag `etcd-backup=off` is noted at once, because the cluster may be deleted a minute later.
pub fn review_at(remembered: &Remembered, found: &Found) -> Timestamp {
    let run = remembered.daily_run.latest().filter(|run| run.is_off || !found.is_off);
    run.map_or(Timestamp::UNIX_EPOCH, |run| run.reviewed_at + REVIEWED_EVERY)
}

/// Whether each minute looks for a new backup of kops.
///
/// The first one after a restore that the stack doesn't know may end an incident. And while the quorum seems lost, one
/// may show that members were removed, before the audit's second look confirms an outage.
pub fn awaits_backup(cluster: &ClusterName, remembered: &Remembered, found: &Found, now: Timestamp) -> bool {
    let started_at =
        unknown_restore_started_at(cluster, remembered, found).filter(|at| now < *at + FIRST_BACKUP_WITHIN);
    remembered.check.as_ref().zip(started_at).is_some_and(|(check, at)| !check.covers(at))
        || remembered.daily_run.latest().is_some_and(|run| found.seems_down(&run.listed_members))
}

/// Whether the newest backup is read every hour: while the cluster runs, and while the check has a finding about it.
fn is_read_hourly(found: &Found, check: Option<&Check>) -> bool {
    let has_finding = check.is_none_or(|check| match &check.outcome {
        Ok(plan) => plan.metadata().is_some_and(|metadata| metadata.alarm().is_some()),
        Err(problem) => matches!(problem, Problem::Backup(_)),
    });
    !found.is_off && (found.is_running() || has_finding)
}

/// The first run of a cluster has a drill, then one in each interval, and the run after a failed one.
///
/// None is due while the last one has left volumes or snapshots behind, which would pile up. A drill with options
/// doesn't count.
fn is_drill_due(remembered: &Remembered, settings: &Settings, run_at: Timestamp) -> bool {
    // The daily runs aren't exactly a day apart.
    let interval = SignedDuration::from_hours(i64::from(settings.drill_interval_days) * 24 - 1);
    let allows_next = |drill: &Restore| {
        !drill.has_leftovers() && (drill.stage != Stage::Done || run_at >= drill.started_at + interval)
    };
    settings.drill_interval_days > 0
        && remembered.restores.unfinished().is_none()
        && remembered.drills.unfinished().is_none()
        && remembered.drills.entries.iter().rfind(|drill| drill.is_conclusive()).is_none_or(allows_next)
}

/// When nothing will have happened for [`RECORDS_KEPT`] to a cluster that EC2 doesn't have.
pub fn expire_at(remembered: &Remembered) -> Option<Timestamp> {
    let restores = chain!(remembered.restores.latest(), remembered.drills.latest());
    let times = chain!(
        remembered.daily_run.latest().map(|run| run.reviewed_at),
        remembered.check.as_ref().map(|check| check.began_at),
        remembered.deleted_at(),
        restores.map(|restore| restore.progressed_at),
    );
    (remembered.has_records && !remembered.are_restores_unreadable)
        .then(|| times.max().unwrap_or_default() + RECORDS_KEPT)
}
