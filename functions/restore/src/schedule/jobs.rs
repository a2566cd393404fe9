//! One attempt of each job, within its time limit.

use std::pin::pin;
use std::time::Duration;

use etcd_backup_backups::OpenBackup;
use etcd_backup_core::error::ErrorKind;
use etcd_backup_core::event::{Action, Event};
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::restore::{Plan, Problem};
use etcd_backup_core::schedule::{DailyRun, Job, Outcome, WEEK};
use jiff::{SignedDuration, Timestamp};
use tokio::time::timeout;

use super::next::{Ended, REVIEWED_EVERY, ScheduledCluster};
use super::review;
use crate::context::Context;
use crate::locks::{self, DELETION_LOCKED_UNTIL, KnownLocks, Locked};
use crate::{apply, clean_up, plan, watch};

/// The daily check opens its backup again if that is older than this, because its KMS key may be gone.
const TRUSTED_FOR: SignedDuration = SignedDuration::from_hours(2);
/// A check repeats calls that fail for this time, so that it can record its outcome within its limit.
const CHECK_RETRIED_FOR: SignedDuration = SignedDuration::from_mins(5);
/// A larger database isn't held for the drill, because the lock couldn't free that room.
const HELD_BYTES_MAX: u64 = 1 << 30;
/// How often a job's progress is looked at.
const LOOK_EVERY: Duration = Duration::from_secs(30);

/// Makes the attempts of an invocation, and keeps what one job can pass to another.
pub struct JobRunner<'a> {
    context: Context<'a>,
    locks: KnownLocks,
    /// Whether no other cluster waits, so that a drill can follow its check at once.
    is_last_cluster: bool,
    /// What a check has found, for the drill that follows it.
    plan: Option<Plan>,
    backup: Option<OpenBackup>,
}

impl<'a> JobRunner<'a> {
    pub fn new(context: Context<'a>) -> Self {
        Self { context, locks: KnownLocks::default(), is_last_cluster: false, plan: None, backup: None }
    }

    /// The data of a check is only kept for its own drill, because the disk may have room for no other.
    pub fn begin_cluster(&mut self, name: &ClusterName, is_last: bool) {
        self.is_last_cluster = is_last;
        if self.plan.as_ref().is_none_or(|plan| plan.cluster() != name) {
            (self.plan, self.backup) = (None, None);
        }
    }

    pub fn has_plan_for_drill(&self) -> bool {
        self.plan.is_some()
    }

    /// The data for the drill that has just begun.
    pub fn take_backup(&mut self) -> Option<OpenBackup> {
        let has_begun = self.plan.take().is_none();
        self.backup.take().filter(|_| has_begun)
    }

    /// Notes in the run what the job has learned, but not its outcome.
    pub async fn attempt(&mut self, job: Job, cluster: &mut ScheduledCluster, run: &mut DailyRun) -> Ended {
        let (context, mut deleted, mut needs_check) = (self.context, 0, false);
        let work = async {
            match job {
                Job::Check => self.check(cluster, run).await,
                Job::Lock => self.lock(cluster, run).await,
                Job::CleanUp => Ok(self.delete_root_snapshots(&cluster.name, &mut deleted).await),
                Job::Read => read(context, cluster, run, &mut needs_check).await,
                Job::Review => {
                    needs_check = review::run(context, cluster, run).await;
                    Ok(Outcome::Done)
                }
                Job::Drill => self.begin_drill(cluster).await,
            }
        };
        let outcome = match within_limit(context, job, Box::pin(work)).await {
            Some(Ok(outcome)) => outcome,
            Some(Err(problem)) => {
                Outcome::Failed { why: self.text(&cluster.name, &problem), is_temporary: problem.outage().is_some() }
            }
            None => Outcome::Failed { why: "the function restore has run out of time.".to_owned(), is_temporary: true },
        };
        if let Outcome::Failed { why, .. } = &outcome {
            tracing::warn!(?job, why, "job failed");
        }
        let now = Timestamp::now();
        run.deleted_snapshots.retain(|(at, _)| now < *at + WEEK);
        run.deleted_snapshots.extend((deleted > 0).then_some((now, deleted)));
        Ended { outcome, needs_check }
    }

    fn text(&self, cluster: &ClusterName, problem: &Problem) -> String {
        problem.text(&Event::new(Action::Check, cluster), self.context.shell).into()
    }

    /// A refusal is an outcome of a check, so it has finished.
    async fn check(&mut self, cluster: &mut ScheduledCluster, run: &DailyRun) -> Result<Outcome, Problem> {
        let (is_daily, now) = (run.jobs[Job::Check].succeeded_at < Some(run.began_at), Timestamp::now());
        let is_for_drill = self.is_last_cluster && run.jobs.due_at(Job::Drill).is_some_and(|at| at <= now);
        let trusted_since = match (is_for_drill, is_daily) {
            (true, _) => Timestamp::MAX,
            (false, true) => now - TRUSTED_FOR,
            (false, false) => Timestamp::MIN,
        };
        self.make_plan(cluster, trusted_since).await?;
        self.plan.take_if(|_| !is_for_drill);
        self.backup.take_if(|backup| !is_for_drill || backup.metadata.size_bytes > HELD_BYTES_MAX);
        Ok(Outcome::Done)
    }

    /// Checks the cluster, and keeps the plan unless it is refused. Fails if the check shows nothing.
    async fn make_plan(&mut self, cluster: &mut ScheduledCluster, trusted_since: Timestamp) -> Result<(), Problem> {
        (self.plan, self.backup) = (None, None);
        let context =
            Context { deadline: self.context.deadline.min(Timestamp::now() + CHECK_RETRIED_FOR), ..self.context };
        let last = &mut cluster.records.check;
        let (check, backup) = plan::check_by_schedule(context, &cluster.name, last.as_ref(), trusted_since).await?;
        match &last.insert(check).outcome {
            Err(problem) if problem.outage().is_some() => return Err(problem.clone()),
            outcome => (self.plan, self.backup) = (outcome.as_ref().ok().cloned(), backup),
        }
        Ok(())
    }

    /// The job ends when the drill has begun, so that no other job waits for the drill.
    async fn begin_drill(&mut self, cluster: &mut ScheduledCluster) -> Result<Outcome, Problem> {
        if self.plan.is_none() {
            self.make_plan(cluster, Timestamp::MAX).await?;
        }
        if let Some(plan) = self.plan.take() {
            (cluster.records.drills, self.backup) = apply::begin_drill(self.context, plan, self.backup.take()).await?;
        }
        Ok(Outcome::Done)
    }

    async fn lock(&mut self, cluster: &ScheduledCluster, run: &mut DailyRun) -> Result<Outcome, Problem> {
        let gone_since = cluster.in_ec2.is_none().then_some(run.reviewed_at);
        let refusal = cluster.records.check.as_ref().and_then(|check| check.outcome.as_ref().err());
        match locks::lock(self.context, &cluster.name, run.long_lock.as_ref(), gone_since, &mut self.locks).await {
            Ok(Locked::Done) => {}
            Ok(Locked::Long(lock)) => run.long_lock = Some(lock),
            Ok(Locked::TooEarly(due_at)) => return Ok(Outcome::Until(due_at)),
            Err(problem) if gone_since.is_some() && problem.kind() == ErrorKind::ClusterNotFound => {}
            Err(problem) if gone_since.is_some_and(|at| Timestamp::now() > at + DELETION_LOCKED_UNTIL) => {
                return Ok(Outcome::Refused(self.text(&cluster.name, &problem)));
            }
            Err(problem) if problem.outage().is_some() || gone_since.is_some() => return Err(problem),
            // The check has the same problem, and reports it.
            Err(problem) if refusal.map(Problem::kind) == Some(problem.kind()) => {}
            Err(problem) => return Err(problem),
        }
        Ok(Outcome::Done)
    }

    /// A lasting obstacle ends the day's clean-up, because each attempt may read the newest snapshots, which costs money.
    async fn delete_root_snapshots(&mut self, cluster: &ClusterName, deleted: &mut usize) -> Outcome {
        let Err(stop) = clean_up::root_snapshots(self.context, cluster, &mut self.locks, deleted).await else {
            return Outcome::Done;
        };
        let why = stop.text(cluster, self.context.shell);
        if stop.is_transient() { Outcome::Failed { why, is_temporary: true } } else { Outcome::Refused(why) }
    }
}

async fn read(
    context: Context<'_>,
    cluster: &ScheduledCluster,
    run: &mut DailyRun,
    needs_check: &mut bool,
) -> Result<Outcome, Problem> {
    let is_urgent = cluster.in_ec2.as_ref().is_some_and(|in_ec2| in_ec2.seems_down(&run.listed_members));
    let watched = watch::read(context, &cluster.name, cluster.records.check.as_ref(), is_urgent).await?;
    let now = Timestamp::now();
    if let Some(members) = watched.members {
        run.listed_members = members;
    }
    *needs_check = watched.needs_check;
    // If the next backup is late, each review looks for it.
    Ok(Outcome::Until(watched.again_at.filter(|at| *at > now).unwrap_or(now + REVIEWED_EVERY)))
}

/// For how long a job may transfer no byte of a backup. Each limit has room for both sources to give no answer.
fn limit(job: Job) -> SignedDuration {
    SignedDuration::from_mins(match job {
        Job::Check | Job::Drill => 8,
        Job::Lock | Job::Read | Job::Review => 5,
        Job::CleanUp => 4,
    })
}

/// Does work until it has transferred nothing for the job's limit, or the invocation must end.
async fn within_limit<T>(context: Context<'_>, job: Job, work: impl Future<Output = T>) -> Option<T> {
    let mut work = pin!(work);
    let (mut bytes, mut progressed_at) = (context.aws.transferred_bytes(), Timestamp::now());
    while Timestamp::now() < context.deadline.min(progressed_at + limit(job)) {
        if let Ok(done) = timeout(LOOK_EVERY.min(context.time_left()), &mut work).await {
            return Some(done);
        }
        if context.aws.transferred_bytes() != bytes {
            (bytes, progressed_at) = (context.aws.transferred_bytes(), Timestamp::now());
        }
    }
    None
}
