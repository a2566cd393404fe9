//! What the function does every minute: it resumes restores that nobody works on, or else visits the clusters.
//!
//! One invocation never does both, because a check that crashes the process must not stop a restore.
//!
//! A daily run checks a cluster, locks a snapshot, deletes expired root snapshots, and sometimes goes on as a drill.
//! Between two runs, a review makes the hourly read, and repeats the check if it may no longer be true. Invocations
//! overlap if there is much to do, and the record of the daily run gives each visit to one of them.

mod deleted;
mod due;
mod found;
mod visit;

use etcd_backup_aws::log;
use etcd_backup_core::error::Error;
use etcd_backup_core::restore::{Problem, Record, Restore};
use etcd_backup_records::{Outbox, Remembered};
use futures::{FutureExt, StreamExt, stream};
use jiff::Timestamp;
use tracing::Instrument;

use self::due::{are_expired, is_busy, is_drill_due, is_review_due, is_run_due};
pub use self::found::find_clusters;
use self::visit::{Drill, Visit, daily_run, log_failure, review_check};
use crate::context::Context;
use crate::locks::KnownLocks;
use crate::{apply, others};

/// With less time than this, an invocation leaves a visit to the next one.
const RUN_SECONDS_MIN: u64 = 10 * 60;
/// Lambda has 1,024 file descriptors. The invocation of the next minute takes the restores that wait here.
const RESTORES_AT_ONCE: usize = 16;

/// Handles an invocation by the schedule.
pub async fn run(context: Context<'_>) -> Result<(), Error> {
    let all = context.records.all().await?;
    for (cluster, _) in all.iter().filter(|(_, remembered)| !remembered.unsent.is_empty()) {
        if let Err(error) = Outbox::of_restores(context.aws, context.settings, cluster).flush().await {
            tracing::warn!("{error}");
            break;
        }
    }
    let now = Timestamp::now();
    let restores = Vec::from_iter(all.values().map(|records| &records.restores).filter(|it| it.needs_work(now)));
    if !restores.is_empty() {
        stream::iter(restores).for_each_concurrent(RESTORES_AT_ONCE, |record| resume(context, record)).await;
        return Ok(());
    }
    let drill = all.values().map(|records| &records.drills).find(|drills| drills.needs_work(now));
    if let Some(record) = drill {
        resume(context, record).await;
    }
    let (existing, nothing) = (find_clusters(context).await?, Remembered::default());
    let visits = existing.iter().map(|(cluster, found)| Visit {
        context,
        cluster,
        remembered: all.get(cluster).unwrap_or(&nothing),
        found,
    });
    visit_all(visits.collect(), drill.is_some(), now).await;
    let locks = &mut KnownLocks::default();
    let gone = all.iter().filter(|(cluster, _)| !existing.contains_key(cluster));
    for (cluster, remembered) in gone.take_while(|_| has_time(context)) {
        if are_expired(remembered, now) {
            context.records.delete(cluster).await?;
            tracing::info!(%cluster, "records of a deleted cluster expired");
        } else {
            let lock = deleted::lock_if_due(context, cluster, remembered, locks);
            lock.map(log_failure).instrument(log::about(Some(cluster), None)).await;
        }
    }
    Ok(())
}

/// Makes the visits that are due, and then the drills. They take turns, because each backup needs room on the disk.
///
/// The cluster that has waited longest comes first. An invocation that has done nothing yet always makes one visit.
async fn visit_all(all: Vec<Visit<'_>>, mut has_worked: bool, now: Timestamp) {
    let (mut due, mut drills) = (Vec::new(), Vec::new());
    for (position, visit @ Visit { context, cluster, remembered, found }) in all.into_iter().enumerate() {
        others::announce(context, cluster, &found.volumes).map(log_failure).await;
        let with_drill = !found.is_off && is_drill_due(remembered, context.settings, now);
        let is_run = is_run_due(position, remembered, &found.volumes, with_drill, context.settings, now);
        if is_run || is_review_due(context, cluster, remembered, found, now).await {
            due.push((visit, is_run, with_drill));
        }
        let awaits_drill = remembered.daily_run.latest().is_some_and(|run| run.awaits_drill);
        drills.extend((with_drill && (is_run || awaits_drill && !is_busy(remembered, now))).then_some(visit));
    }
    due.sort_by_key(|(visit, ..)| visit.remembered.daily_run.latest().map(|run| run.reviewed_at));

    let (locks, count) = (&mut KnownLocks::default(), due.len());
    for (number, (visit, is_run, with_drill)) in (1..).zip(due) {
        if has_worked && !has_time(visit.context) {
            return;
        }
        let drill = match with_drill {
            false => Drill::NotDue,
            true if number == count => Drill::Now,
            true => Drill::Later,
        };
        let version = &visit.remembered.daily_run.version;
        let work = async {
            if is_run { daily_run(visit, version, drill, locks).await } else { review_check(visit, locks).await }
        };
        Box::pin(work).map(log_failure).instrument(log::about(Some(visit.cluster), None)).await;
        has_worked = true;
    }
    for visit in drills {
        if has_worked && !has_time(visit.context) {
            return;
        }
        Box::pin(awaited_drill(visit, locks)).map(log_failure).instrument(log::about(Some(visit.cluster), None)).await;
        has_worked = true;
    }
}

/// Repeats the daily run with its drill, unless that has begun meanwhile.
async fn awaited_drill(visit: Visit<'_>, locks: &mut KnownLocks) -> Result<(), Problem> {
    let record = visit.context.records.daily_run(visit.cluster).await?;
    if record.latest().is_some_and(|run| run.awaits_drill) && !record.is_leased(Timestamp::now()) {
        daily_run(visit, &record.version, Drill::Now, locks).await?;
    }
    Ok(())
}

fn has_time(context: Context<'_>) -> bool {
    context.time_left().as_secs() >= RUN_SECONDS_MIN
}

async fn resume(context: Context<'_>, record: &Record<Restore>) {
    let span = log::about(Some(&record.cluster()), record.latest().map(Restore::id));
    apply::work(context, record.clone(), None).map(log_failure).instrument(span).await;
}
