//! What the function does every minute: it resumes restores that nobody works on, or else runs the clusters' jobs.
//!
//! One invocation never does both, because a check that crashes the process must not stop a restore.
//!
//! Each invocation reads all records. [`next()`] says what a cluster needs, and this file carries that out. Invocations
//! overlap if there is much to do, and the lease on a cluster's daily run gives each job to one of them.

mod command;
mod ec2;
mod jobs;
mod next;
mod review;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use etcd_backup_aws::log;
use etcd_backup_backups::{OpenBackup, state_store};
use etcd_backup_core::error::Error;
use etcd_backup_core::ids::{ClusterName, MAIN};
use etcd_backup_core::record::Record;
use etcd_backup_core::restore::{Problem, Restore};
use etcd_backup_core::schedule::{DailyRun, Job};
use etcd_backup_records::{Outbox, Remembered, daily_run_key};
use futures::{FutureExt, StreamExt, stream};
use itertools::{Itertools, chain};
use jiff::{SignedDuration, Timestamp};
use tracing::Instrument;

pub use self::ec2::find_clusters;
use self::jobs::JobRunner;
use self::next::{Due, ScheduledCluster, Work, after_attempt, next};
use crate::context::Context;
use crate::{apply, others};

/// With less time than this, an invocation leaves a further cluster to the next one.
const CLUSTER_SECONDS_MIN: u64 = 10 * 60;
/// With less time than this, it leaves a cluster's further jobs to the next one.
const JOB_SECONDS_MIN: u64 = 3 * 60;
/// After this time, a later invocation may have done the work that the records ask for.
const RECORDS_TRUSTED_FOR: SignedDuration = SignedDuration::from_mins(1);
/// Lambda has 1,024 file descriptors. The invocation of the next minute takes the restores that wait here.
const RESTORES_AT_ONCE: usize = 16;

/// Handles an invocation by the schedule.
pub async fn run(context: Context<'_>) -> Result<(), Error> {
    let read_at = Timestamp::now();
    let mut records = context.records.all_for_schedule().await?;
    for (cluster, _) in records.iter().filter(|(_, records)| !records.unsent.is_empty()) {
        if let Err(error) = Outbox::of_restores(context.aws, context.settings, cluster).flush().await {
            tracing::warn!("{error}");
            break;
        }
    }
    let restores = records.values().map(|it| &it.restores).filter(|it| it.needs_work(Timestamp::now())).collect_vec();
    if !restores.is_empty() {
        stream::iter(restores).for_each_concurrent(RESTORES_AT_ONCE, |record| resume(context, record, None)).await;
        return Ok(());
    }
    let mut in_ec2 = find_clusters(context).await?;
    for (name, cluster) in &in_ec2 {
        others::announce(context, name, &cluster.volumes)
            .map(log_failure)
            .instrument(log::about(Some(name), None))
            .await;
    }
    let mut clusters = BTreeMap::new();
    for name in chain!(records.keys(), in_ec2.keys()).unique().cloned().collect_vec() {
        let (records, in_ec2) = (records.remove(&name).unwrap_or_default(), in_ec2.remove(&name));
        clusters.insert(name.clone(), (ScheduledCluster::new(name, records, in_ec2), read_at));
    }
    run_jobs(context, clusters).await;
    Ok(())
}

/// Works on one cluster after the other, because each backup needs room on the disk. All drills come last.
///
/// Each cluster comes with the time at which its records were read.
async fn run_jobs(context: Context<'_>, mut clusters: BTreeMap<ClusterName, (ScheduledCluster, Timestamp)>) {
    let (mut jobs, mut is_first) = (JobRunner::new(context), true);
    for is_of_drills in [false, true] {
        let mut queue = Vec::new();
        for (cluster, read_at) in clusters.values_mut() {
            let due = next(cluster, context.settings, Timestamp::now());
            queue.extend(
                due.filter(|due| due.work.is_of_drill() == is_of_drills).map(|due| (due.since, cluster, read_at)),
            );
        }
        queue.sort_by_key(|(since, ..)| *since);
        let count = queue.len();
        for (number, (_, cluster, read_at)) in (1..).zip(queue) {
            jobs.begin_cluster(&cluster.name, number == count);
            if !(is_first || has_time(context, CLUSTER_SECONDS_MIN) || jobs.has_plan_for_drill()) {
                continue;
            }
            is_first = false;
            let span = log::about(Some(&cluster.name), None);
            let work = async {
                if Timestamp::now() > *read_at + RECORDS_TRUSTED_FOR {
                    (*read_at, cluster.records) = (Timestamp::now(), context.records.of_cluster(&cluster.name).await?);
                }
                work_on(context, cluster, &mut jobs, is_of_drills).await
            };
            Box::pin(work).map(log_failure).instrument(span).await;
        }
    }
}

/// Carries out what is due for a cluster: either its drill, or all other work.
async fn work_on(
    context: Context<'_>,
    cluster: &mut ScheduledCluster,
    jobs: &mut JobRunner<'_>,
    is_of_drills: bool,
) -> Result<(), Problem> {
    let (mut is_first, mut has_lease) = (true, false);
    loop {
        let may_begin = is_first || has_time(context, JOB_SECONDS_MIN);
        let due = next(cluster, context.settings, Timestamp::now());
        let due = due.filter(|due| may_begin && due.work.is_of_drill() == is_of_drills);
        let (work, run) = due.map(|Due { work, run, .. }| (work, run)).unzip();
        let needs_lease = matches!(work, Some(Work::Attempt(_)));
        if (needs_lease || has_lease || work == Some(Work::DropJobs))
            && !save(context, cluster, run, needs_lease, has_lease).await?
        {
            // Another invocation was faster.
            return Ok(());
        }
        (is_first, has_lease) = (false, needs_lease);
        let Some(work) = work else { return Ok(()) };
        cluster.done.push(work);
        match work {
            Work::Attempt(job) => attempt(job, cluster, jobs).await,
            Work::FollowDrill => resume(context, &cluster.records.drills, jobs.take_backup()).await,
            Work::LookForBackup => {
                let store = state_store::list(context.aws, context.settings, &cluster.name).await;
                let newest = store.backup_store(&MAIN.into()).and_then(|main| main.newest_backup(Timestamp::now()));
                cluster.newest_backup_at = newest.map(|backup| backup.at);
            }
            Work::DropJobs => {}
            Work::DeleteRecords => {
                context.records.delete(&cluster.name).await?;
                tracing::info!("records of a deleted cluster expired");
                cluster.records = Remembered::default();
            }
        }
    }
}

/// Makes the attempt that the saved run has begun. Its end is only noted here, and saved with the next step.
async fn attempt(job: Job, cluster: &mut ScheduledCluster, jobs: &mut JobRunner<'_>) {
    let mut run = cluster.records.daily_run.latest().cloned().unwrap_or_default();
    let ended = jobs.attempt(job, cluster, &mut run).await;
    after_attempt(job, ended, &cluster.records, &mut run, Timestamp::now());
    (cluster.records.daily_run.entries, cluster.records.daily_run.leased_until) = (vec![run], None);
}

/// Saves a new daily run, or else the present one. Returns `false` if somebody else has written the record.
///
/// If the invocation dies, its lease runs out.
async fn save(
    context: Context<'_>,
    cluster: &mut ScheduledCluster,
    run: Option<DailyRun>,
    takes_lease: bool,
    has_outcome: bool,
) -> Result<bool, Problem> {
    let stored = &mut cluster.records.daily_run;
    let record = Record {
        key: daily_run_key(&cluster.name),
        version: stored.version.clone(),
        leased_until: takes_lease.then_some(context.deadline),
        entries: Vec::from_iter(run.or(stored.latest().cloned())),
    };
    let save = || async {
        let mut record = record.clone();
        context.records.save(&mut record).await.map(|is_saved| is_saved.then_some(record))
    };
    // Only the outcome of an attempt is worth waiting for.
    let saved = if has_outcome { context.with_retry(save).await? } else { save().await? };
    Ok(saved.map(|saved| *stored = saved).is_some())
}

fn has_time(context: Context<'_>, seconds: u64) -> bool {
    context.time_left().as_secs() >= seconds
}

async fn resume(context: Context<'_>, record: &Record<Restore>, backup: Option<OpenBackup>) {
    let span = log::about(Some(&record.cluster()), record.latest().map(Restore::id));
    apply::work(context, record.clone(), backup).map(log_failure).instrument(span).await;
}

fn log_failure(result: Result<(), Problem>) {
    if let Err(problem) = result {
        tracing::warn!("{problem:?}");
    }
}
