//! The schedule's work on one cluster: the jobs that are due, and the review of its check.

use etcd_backup_backups::state_store;
use etcd_backup_core::cluster::Cluster;
use etcd_backup_core::ids::MAIN;
use etcd_backup_core::restore::{Check, DailyRun, Job, Problem, Record};
use etcd_backup_records::{Remembered, daily_run_key};
use jiff::{SignedDuration, Timestamp};

use super::found::{Found, unknown_restore_started_at};
use super::jobs::{self, Visit, within_limit};
use super::{command, due, log_failure, resume};
use crate::context::Context;
use crate::{keysets, others, plan};

/// If the evidence hasn't come within this time, only the daily runs go on looking for it.
const EVIDENCE_AWAITED: SignedDuration = SignedDuration::from_hours(24);
/// With less time than this, a visit leaves its further jobs to the next invocation.
const JOB_SECONDS_MIN: u64 = 3 * 60;

impl Visit<'_> {
    /// Announces a restore that the stack doesn't know, and runs the jobs. After an error, the visit stays due.
    pub async fn make(&mut self) -> Result<(), Problem> {
        let volumes = self.found.map_or(&[][..], |found| &found.volumes);
        let announced = others::announce(self.context, self.cluster, volumes).await;
        self.run_jobs().await.and(announced)
    }

    /// Runs the jobs that are due, except the drill.
    async fn run_jobs(&mut self) -> Result<(), Problem> {
        let (context, cluster, now) = (self.context, self.cluster, Timestamp::now());
        if self.found.is_none() && due::expire_at(&self.remembered).is_some_and(|at| at < now) {
            context.records.delete(cluster).await?;
            tracing::info!("records of a deleted cluster expired");
            self.remembered = Remembered::default();
            return Ok(());
        }
        let mut run = due::with_work(&self.remembered, self.found, context.settings, now);
        if self.is_busy() || self.next_job(&run, &[]).is_none() && !self.needs_review(&run).await {
            return Ok(());
        }
        if let Some(found) = self.found {
            found.note(&mut run, now);
            if found.seems_down(&run.listed_members) && run.jobs[Job::Read].failing_since.is_none() {
                run.jobs[Job::Read].wanted_at = Some(now);
            }
        }
        let (mut tried, mut is_reviewed) = (Vec::new(), false);
        loop {
            // A read may ask for a check, which then runs although that of the daily run is done.
            let job = self.next_job(&run, &tried).filter(|_| tried.is_empty() || self.has_time());
            // If the record can't be saved, another invocation was faster.
            if !self.save(&mut run, job).await? {
                return Ok(());
            }
            if let Some(job) = job {
                tried.push(job);
                jobs::attempt(job, self, &mut run).await;
            } else if is_reviewed {
                return Ok(());
            } else {
                is_reviewed = true;
                self.review(&mut run, tried.contains(&Job::Check)).await;
            }
        }
    }

    /// Resumes the cluster's drill, or begins one if that is due.
    pub async fn drill(&mut self) -> Result<(), Problem> {
        let (context, now) = (self.context, Timestamp::now());
        let (mut run, checked) = (self.remembered.daily_run.latest().cloned().unwrap_or_default(), self.checked.take());
        if self.remembered.drills.needs_work(now) {
            resume(context, &self.remembered.drills).await;
        } else if !self.is_busy() && self.is_due(Job::Drill, &run) && self.save(&mut run, Some(Job::Drill)).await? {
            let begun = jobs::begin_drill(self, &mut run, checked).await;
            // The other jobs don't wait for the drill.
            log_failure(self.save(&mut run, None).await.map(drop));
            if let Some(drill) = begun {
                drill.follow(context).await?;
            }
        } else {
            return Ok(());
        }
        self.remembered = context.records.of_cluster(self.cluster).await?;
        Ok(())
    }

    fn is_busy(&self) -> bool {
        due::is_restoring(&self.remembered) || self.remembered.daily_run.is_leased(Timestamp::now())
    }

    fn has_time(&self) -> bool {
        self.context.time_left().as_secs() >= JOB_SECONDS_MIN
    }

    fn is_due(&self, job: Job, run: &DailyRun) -> bool {
        let due_at = due::job_due_at(job, run, &self.remembered, self.found, self.context.settings);
        due_at.is_some_and(|at| at <= Timestamp::now())
    }

    /// A job that has failed waits for the next visit, however long the others take.
    fn next_job(&self, run: &DailyRun, tried: &[Job]) -> Option<Job> {
        let may_run =
            |job: &Job| *job != Job::Drill && !(tried.contains(job) && run.jobs[*job].failing_since.is_some());
        Job::ALL.into_iter().filter(may_run).find(|job| self.is_due(*job, run))
    }

    /// Saves the run, with the beginning of its next attempt. If the invocation dies, the lease runs out.
    async fn save(&mut self, run: &mut DailyRun, next: Option<Job>) -> Result<bool, Problem> {
        if let Some(job) = next {
            run.jobs[job].begin(Timestamp::now());
        }
        let record = Record {
            key: daily_run_key(self.cluster),
            version: self.remembered.daily_run.version.clone(),
            leased_until: next.map(|_| self.context.deadline),
            entries: vec![run.clone()],
        };
        if record == self.remembered.daily_run {
            return Ok(true);
        }
        let save = || async {
            let mut record = record.clone();
            self.context.records.save(&mut record).await.map(|is_saved| is_saved.then_some(record))
        };
        // Only the outcome of an attempt is worth waiting for.
        let is_leased = self.remembered.daily_run.is_leased(Timestamp::now());
        let saved = if is_leased { self.context.with_retry(save).await? } else { save().await? };
        self.remembered = match saved {
            Some(daily_run) => Remembered { daily_run, ..std::mem::take(&mut self.remembered) },
            None => {
                self.remembered = self.context.records.of_cluster(self.cluster).await?;
                return Ok(false);
            }
        };
        Ok(true)
    }

    async fn needs_review(&self, run: &DailyRun) -> bool {
        let (Some(found), now) = (self.found, Timestamp::now()) else {
            return self.remembered.daily_run.latest().is_some_and(|stored| stored != run);
        };
        if due::review_at(&self.remembered, found) <= now {
            return true;
        } else if !due::awaits_backup(self.cluster, &self.remembered, found, now) {
            return false;
        }
        let store = state_store::read(self.context.aws, self.context.settings, self.cluster).await;
        let newest = store.backup_store(&MAIN.into()).and_then(|main| main.newest_backup(now));
        newest.is_some_and(|last| last.at > run.reviewed_at)
    }

    /// The review follows the state store, and asks for a check if the last one may no longer be true.
    async fn review(&self, run: &mut DailyRun, is_checked: bool) {
        let Self { context, cluster, ref remembered, .. } = *self;
        let (Some(found), Some(check)) = (self.found.filter(|found| !found.is_off), &remembered.check) else {
            return;
        };
        let is_refused_for_files = matches!(check.outcome, Err(Problem::StateStore(_)));
        if is_checked && !is_refused_for_files && run.command.is_none() {
            return;
        }
        let review = async {
            let store = state_store::read(context.aws, context.settings, cluster).await;
            let (etcd, main) = (Cluster::find(cluster, &found.volumes, []), store.backup_store(&MAIN.into()));
            if let Some(main) = main {
                let followed = command::follow(context, cluster, remembered.command(&etcd), main.has_command());
                log_failure(followed.await.map(|command| run.command = command));
            }
            if is_checked {
                return;
            }
            keysets::note(context, cluster, &remembered.keysets(&etcd), &store).await;
            let created_at = main.and_then(|main| main.created_at).max(etcd.created_blank_at());
            let began_anew_at = created_at.max(unknown_restore_started_at(cluster, remembered, found));
            if lacks_evidence(check, found, began_anew_at, Timestamp::now()) || is_solved(context, check).await {
                run.jobs[Job::Check].wanted_at.get_or_insert(Timestamp::now());
            }
        };
        within_limit(context, Job::Read, Box::pin(review)).await;
    }
}

/// Whether a newer backup may settle what a check could not.
///
/// `began_anew_at` is when etcd-manager has created a new etcd, or somebody has restored data that the stack doesn't know.
fn lacks_evidence(check: &Check, found: &Found, began_anew_at: Option<Timestamp>, now: Timestamp) -> bool {
    let is_recent = |time: Timestamp| now < time + EVIDENCE_AWAITED;
    let has_unfilled_member = check.outcome.as_ref().is_ok_and(|plan| plan.has_unfilled_member);
    has_unfilled_member && found.volumes.iter().any(|volume| is_recent(volume.created))
        || found.other_created_at.is_some_and(|at| is_recent(at) && (has_unfilled_member || check.began_at < at))
        || began_anew_at.is_some_and(|at| is_recent(at) && !check.covers(at))
}

/// Whether a check has failed for another cause than its backups, and that cause is gone.
///
/// The audit sees some causes itself, such as a wrong state store, and reports them in place of the refused check.
/// Once the cause is gone, a stale refusal would send a new alert.
async fn is_solved(context: Context<'_>, check: &Check) -> bool {
    let is_of_backups = matches!(check.outcome, Err(Problem::Backup(_)));
    !is_of_backups && check.is_restorable() != Some(true) && !plan::still_fails(context, check).await
}
