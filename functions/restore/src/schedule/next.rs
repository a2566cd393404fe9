//! Decides what the schedule does next for a cluster. No other file says which work is wanted.

use etcd_backup_core::dlm::SnapshotSchedule;
use etcd_backup_core::dlm::runs::STARTED_WITHIN;
use etcd_backup_core::error::ErrorKind;
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::restore::{Check, Problem, Restore, Stage};
use etcd_backup_core::schedule::{Attempts, DailyRun, Job, Outcome};
use etcd_backup_core::settings::Settings;
use etcd_backup_records::Remembered;
use itertools::chain;
use jiff::{SignedDuration, Timestamp};

use super::ec2::{ClusterInEc2, unknown_restore_started_at};
use crate::locks::DELETION_LOCKED_AFTER;

/// If the daily runs of hundreds of clusters were due at once, the last ones would miss their reviews meanwhile.
const RUNS_PER_MINUTE: usize = 10;
/// This is a little less than the time between two audits, so that the second one of them has a newer check.
pub const REVIEWED_EVERY: SignedDuration = SignedDuration::from_mins(13);
/// For this time after a restore, each run of the schedule looks for its first backup.
const FIRST_BACKUP_WITHIN: SignedDuration = SignedDuration::from_mins(30);
/// The records of a cluster stay for this time after it is gone, like its long lock. Each minute reads all records, so
/// those of short-lived clusters would cost more and more.
const RECORDS_KEPT: SignedDuration = SignedDuration::from_hours(90 * 24);

/// What an invocation knows of a cluster.
pub struct ScheduledCluster {
    pub name: ClusterName,
    /// They follow the invocation's own writes.
    pub records: Remembered,
    /// `None` if EC2 no longer has the cluster.
    pub in_ec2: Option<ClusterInEc2>,
    /// The work that this invocation has done.
    pub done: Vec<Work>,
    /// What [`Work::LookForBackup`] has found.
    pub newest_backup_at: Option<Timestamp>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    Attempt(Job),
    /// Work on the drill that has begun.
    FollowDrill,
    /// List kops's backups. See [`awaits_backup`].
    LookForBackup,
    /// Save that a cluster which is gone has less work, because the audit would wait for it.
    DropJobs,
    DeleteRecords,
}

pub struct Due {
    pub work: Work,
    /// Since when the cluster has waited.
    pub since: Timestamp,
    /// The daily run to save before the work.
    pub run: DailyRun,
}

/// The end of an attempt.
pub struct Ended {
    pub outcome: Outcome,
    /// Whether it has seen something that may change the outcome of the cluster's check.
    pub needs_check: bool,
}

impl ScheduledCluster {
    pub fn new(name: ClusterName, records: Remembered, in_ec2: Option<ClusterInEc2>) -> Self {
        Self { name, records, in_ec2, done: Vec::new(), newest_backup_at: None }
    }

    pub fn has_attempted(&self, job: Job) -> bool {
        self.done.contains(&Work::Attempt(job))
    }

    fn has_begun_jobs(&self) -> bool {
        self.done.iter().any(|work| matches!(work, Work::Attempt(job) if *job != Job::Drill))
    }
}

impl Work {
    pub fn is_of_drill(self) -> bool {
        matches!(self, Self::Attempt(Job::Drill) | Self::FollowDrill)
    }
}

/// The next work for a cluster. `None` if nothing is due.
pub fn next(cluster: &ScheduledCluster, settings: &Settings, now: Timestamp) -> Option<Due> {
    let look = Look { cluster, settings, now, run: with_work(cluster, settings, now) };
    let mut due = (look.delete_records())
        .or_else(|| look.attempt_job())
        .or_else(|| look.look_for_backup())
        .or_else(|| look.drop_jobs())
        .or_else(|| look.follow_drill())
        .or_else(|| look.attempt_drill())?;
    if let Work::Attempt(job) = due.work {
        due.run.jobs[job].begin(now);
    }
    Some(due)
}

/// A cluster at one moment. Each step returns `None` unless its work is due.
struct Look<'a> {
    cluster: &'a ScheduledCluster,
    settings: &'a Settings,
    now: Timestamp,
    run: DailyRun,
}

impl Look<'_> {
    fn delete_records(&self) -> Option<Due> {
        let is_expired =
            self.cluster.in_ec2.is_none() && expire_at(&self.cluster.records).is_some_and(|at| at < self.now);
        (is_expired && self.may_do(Work::DeleteRecords)).then(|| self.due(Work::DeleteRecords, self.now))
    }

    /// The first of the jobs that are due, apart from the drill.
    fn attempt_job(&self) -> Option<Due> {
        let ScheduledCluster { records, in_ec2, .. } = self.cluster;
        let mut jobs = Job::ALL.into_iter().filter(|job| *job != Job::Drill);
        let since = jobs.clone().filter_map(|job| self.due_at(job, &self.run)).min()?;
        let run = self.run_with_ec2();
        let job = jobs.find(|job| self.due_at(*job, &run).is_some())?;
        let since = in_ec2.as_ref().map_or(since, |in_ec2| since.min(run_at(records, in_ec2, self.settings)));
        Some(Due { work: Work::Attempt(job), since, run })
    }

    fn look_for_backup(&self) -> Option<Due> {
        let ScheduledCluster { name, records, in_ec2, done, .. } = self.cluster;
        let is_due = done.is_empty() && self.is_free() && awaits_backup(name, records, in_ec2.as_ref()?, self.now);
        is_due.then(|| self.due(Work::LookForBackup, self.now))
    }

    fn drop_jobs(&self) -> Option<Due> {
        let has_less_work = self.cluster.in_ec2.is_none() && *self.cluster.records.daily_run.latest()? != self.run;
        (has_less_work && self.may_do(Work::DropJobs)).then(|| self.due(Work::DropJobs, self.now))
    }

    /// A drill that has begun comes before those of all other clusters.
    fn follow_drill(&self) -> Option<Due> {
        let is_due =
            self.cluster.records.drills.needs_work(self.now) && !self.cluster.done.contains(&Work::FollowDrill);
        is_due.then(|| self.due(Work::FollowDrill, Timestamp::MIN))
    }

    fn attempt_drill(&self) -> Option<Due> {
        let since = self.due_at(Job::Drill, &self.run)?;
        (!self.cluster.done.iter().any(|work| work.is_of_drill())).then(|| self.due(Work::Attempt(Job::Drill), since))
    }

    /// Before its first job, an invocation notes what EC2 shows. A cluster that seems down is read at once.
    fn run_with_ec2(&self) -> DailyRun {
        let mut run = self.run.clone();
        if let Some(in_ec2) = self.cluster.in_ec2.as_ref().filter(|_| !self.cluster.has_begun_jobs()) {
            in_ec2.note(&mut run, self.now);
            if in_ec2.seems_down(&run.listed_members) && run.jobs[Job::Read].failing_since.is_none() {
                run.jobs[Job::Read].wanted_at = Some(self.now);
            }
        }
        run
    }

    /// Whether neither a restore nor another invocation works on the cluster.
    fn is_free(&self) -> bool {
        let records = &self.cluster.records;
        !records.restores.latest().is_some_and(Restore::is_running) && !records.daily_run.is_leased(self.now)
    }

    fn may_do(&self, work: Work) -> bool {
        self.is_free() && !self.cluster.done.contains(&work)
    }

    /// Since when a job is due, if it may begin now.
    fn due_at(&self, job: Job, run: &DailyRun) -> Option<Timestamp> {
        job_due_at(job, run, self.cluster, self.settings).filter(|at| self.is_free() && *at <= self.now)
    }

    fn due(&self, work: Work, since: Timestamp) -> Due {
        Due { work, since, run: self.run.clone() }
    }
}

/// Notes the end of an attempt, and what follows from it for the other jobs.
pub fn after_attempt(job: Job, ended: Ended, records: &Remembered, run: &mut DailyRun, now: Timestamp) {
    let began_at = run.jobs[job].attempted_at.unwrap_or(now);
    if job == Job::Check && matches!(ended.outcome, Outcome::Done) {
        // Only the drill of a new cluster waits for a check that passes.
        let refusal = records.check.as_ref().and_then(|check| check.outcome.as_ref().err());
        if refusal.is_some_and(|it| it.kind() != ErrorKind::NoBackup || records.drills.latest().is_some()) {
            run.jobs[Job::Drill].drop_work();
        }
        // It has read the newest backups.
        if run.jobs[Job::Read].wanted_at.is_some_and(|at| at <= began_at) {
            run.jobs[Job::Read].end(Outcome::Until(began_at + REVIEWED_EVERY), now);
        }
    }
    if ended.needs_check {
        // A new backup ends the pause of a check that keeps failing. A review would end it again and again.
        let wanted_at = &mut run.jobs[Job::Check].wanted_at;
        *wanted_at = wanted_at.filter(|_| job == Job::Review).or(Some(now));
    }
    run.jobs[job].end(ended.outcome, now);
}

/// The daily run, with the work that its jobs have by now.
fn with_work(cluster: &ScheduledCluster, settings: &Settings, now: Timestamp) -> DailyRun {
    let records = &cluster.records;
    let mut run = records.daily_run.latest().cloned().unwrap_or_default();
    let Some(in_ec2) = &cluster.in_ec2 else {
        return with_last_lock(run, records);
    };
    if run_at(records, in_ec2, settings) <= now {
        run.began_at = now;
        let has_drill = !in_ec2.is_off && is_drill_due(records, settings, now);
        let has_clean_up = !in_ec2.is_off && settings.deletes_root_snapshots;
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
    if let Some(check) = records.check.as_ref().filter(|check| check.is_restorable().is_some()) {
        for job in [Job::Check, Job::Lock, Job::CleanUp, Job::Read] {
            run.jobs[job].end_pause(check.began_at);
        }
    }
    if is_read_hourly(in_ec2, records.check.as_ref()) {
        run.jobs[Job::Read].wanted_at.get_or_insert(now);
    } else {
        run.jobs[Job::Read].drop_work();
    }
    // A review follows the other jobs of each invocation, and each backup that was awaited.
    let is_early = cluster.has_begun_jobs() || cluster.newest_backup_at > Some(run.reviewed_at);
    let review_at = if is_early { now } else { review_at(records, in_ec2) };
    run.jobs[Job::Review].wanted_at = (!cluster.has_attempted(Job::Review)).then_some(review_at);
    run
}

/// A cluster that is gone only gets its long lock, unless a person has accepted the deletion.
fn with_last_lock(mut run: DailyRun, records: &Remembered) -> DailyRun {
    let lock_at = run.reviewed_at + DELETION_LOCKED_AFTER;
    let is_unaccepted = records.daily_run.latest().is_some() && records.deleted_at() < Some(run.reviewed_at);
    for job in Job::ALL {
        let attempts = &mut run.jobs[job];
        if job != Job::Lock || run.is_off || !is_unaccepted {
            attempts.drop_work();
        } else if attempts.attempted_at < Some(lock_at) {
            attempts.drop_work();
            attempts.wanted_at = Some(lock_at);
        }
    }
    run
}

/// When a job is due. `None` if it has no work, or if that has to wait for something else.
fn job_due_at(job: Job, run: &DailyRun, cluster: &ScheduledCluster, settings: &Settings) -> Option<Timestamp> {
    let records = &cluster.records;
    // The other jobs read the same backups as the check, and would crash or hang with it.
    let checked = cluster.in_ec2.as_ref().filter(|it| !it.is_off && run.jobs[Job::Check].wanted_at.is_none());
    let is_possible = match job {
        Job::Check | Job::Lock | Job::Review => true,
        Job::Read => checked.is_some(),
        Job::CleanUp => checked.is_some_and(ClusterInEc2::is_running) && settings.deletes_root_snapshots,
        Job::Drill => {
            let has_passed = records.check.as_ref().is_some_and(|check| check.outcome.is_ok());
            checked.is_some() && has_passed && is_drill_due(records, settings, run.began_at)
        }
    };
    // A job that has failed waits for the next invocation, however long the others take.
    let has_failed = cluster.has_attempted(job) && run.jobs[job].failing_since.is_some();
    run.jobs.due_at(job).filter(|_| is_possible && !has_failed)
}

/// A run is due once a day after DLM's snapshots, and as soon as `main` has new volumes or a person has accepted its data.
fn run_at(records: &Remembered, in_ec2: &ClusterInEc2, settings: &Settings) -> Timestamp {
    let Some(last) = records.daily_run.latest() else { return Timestamp::UNIX_EPOCH };
    let once_a_day = SnapshotSchedule { interval_hours: 24, ..settings.daily };
    let delay = STARTED_WITHIN + SignedDuration::from_mins((in_ec2.position / RUNS_PER_MINUTE) as i64);
    let daily = once_a_day.latest_run(last.began_at - STARTED_WITHIN) + once_a_day.interval() + delay;
    let accepted_at = records.accepted.as_ref().and_then(|accepted| accepted.by_person_at);
    let changes = chain!(accepted_at, in_ec2.volumes.iter().map(|volume| volume.created));
    changes.filter(|at| last.began_at < *at).fold(daily, Timestamp::min)
}

/// A new tag `etcd-backup=off` is noted at once, because the cluster may be deleted a minute later.
fn review_at(records: &Remembered, in_ec2: &ClusterInEc2) -> Timestamp {
    let run = records.daily_run.latest().filter(|run| run.is_off || !in_ec2.is_off);
    run.map_or(Timestamp::UNIX_EPOCH, |run| run.reviewed_at + REVIEWED_EVERY)
}

/// Whether each minute looks for a new backup of kops.
///
/// The first one after a restore that the stack doesn't know may end an incident. And while the quorum seems lost, one
/// may show that members were removed, before the audit's second look confirms an outage.
fn awaits_backup(cluster: &ClusterName, records: &Remembered, in_ec2: &ClusterInEc2, now: Timestamp) -> bool {
    let started_at = unknown_restore_started_at(cluster, records, in_ec2).filter(|at| now < *at + FIRST_BACKUP_WITHIN);
    records.check.as_ref().zip(started_at).is_some_and(|(check, at)| !check.covers(at))
        || records.daily_run.latest().is_some_and(|run| in_ec2.seems_down(&run.listed_members))
}

/// Whether the newest backup is read every hour: while the cluster runs, and while the check has a finding about it.
fn is_read_hourly(in_ec2: &ClusterInEc2, check: Option<&Check>) -> bool {
    let has_finding = check.is_none_or(|check| match &check.outcome {
        Ok(plan) => plan.metadata().is_some_and(|metadata| metadata.alarm().is_some()),
        Err(problem) => matches!(problem, Problem::Backup(_)),
    });
    !in_ec2.is_off && (in_ec2.is_running() || has_finding)
}

/// The first run of a cluster has a drill, then one in each interval, and the run after a failed one.
///
/// None is due while the last one has left volumes or snapshots behind, which would pile up. A drill with options
/// doesn't count.
fn is_drill_due(records: &Remembered, settings: &Settings, run_at: Timestamp) -> bool {
    // The daily runs aren't exactly a day apart.
    let interval = SignedDuration::from_hours(i64::from(settings.drill_interval_days) * 24 - 1);
    let allows_next = |drill: &Restore| {
        !drill.has_leftovers() && (drill.stage != Stage::Done || run_at >= drill.started_at + interval)
    };
    settings.drill_interval_days > 0
        && records.restores.unfinished().is_none()
        && records.drills.unfinished().is_none()
        && records.drills.entries.iter().rfind(|drill| drill.is_conclusive()).is_none_or(allows_next)
}

/// When nothing will have happened for [`RECORDS_KEPT`] to a cluster that EC2 doesn't have.
fn expire_at(records: &Remembered) -> Option<Timestamp> {
    let restores = chain!(records.restores.latest(), records.drills.latest());
    let times = chain!(
        records.daily_run.latest().map(|run| run.reviewed_at),
        records.check.as_ref().map(|check| check.began_at),
        records.deleted_at(),
        restores.map(|restore| restore.progressed_at),
    );
    (records.has_records && !records.are_restores_unreadable).then(|| times.max().unwrap_or_default() + RECORDS_KEPT)
}
