//! What the function does every minute: it resumes restores that nobody works on, or else makes the daily runs that are
//! due. A daily run checks a cluster, locks a snapshot, deletes expired root snapshots, and sometimes goes on as a
//! drill. Between two runs, a check is
//! repeated if the hourly read asks for it, when its problem is solved, or while it lacks the evidence that new volumes
//! or a new etcd have the data. It also deletes the records of clusters that are long gone.
//!
//! One invocation never does both, because a check that crashes the process must not stop a restore.

use std::collections::BTreeMap;

use etcd_backup_aws::{control_plane, ec2, log};
use etcd_backup_backups::{KEPT_BYTES_MAX, state_store};
use etcd_backup_core::cluster::tags::{ETCD, owner};
use etcd_backup_core::cluster::{Cluster, Volume};
use etcd_backup_core::dlm::SnapshotSchedule;
use etcd_backup_core::error::{AwsError, Error, ErrorKind};
use etcd_backup_core::ids::{ClusterName, MAIN};
use etcd_backup_core::restore::{Action, Check, DailyRun, Event, Problem, Record, Restore, Stage, WEEK};
use etcd_backup_core::runs::STARTED_WITHIN;
use etcd_backup_core::settings::Settings;
use etcd_backup_records::{Outbox, Remembered};
use futures::FutureExt;
use futures::future::join_all;
use itertools::chain;
use jiff::{SignedDuration, Timestamp};
use tokio::time::timeout;
use tracing::Instrument;

use crate::context::Context;
use crate::locks::Locked;
use crate::watch::REPEATED_AFTER;
use crate::{apply, clean_up, locks, others, plan, watch};

/// With less time than this, an invocation leaves a daily run to the next one.
const RUN_SECONDS_MIN: u64 = 10 * 60;
/// The daily check opens its backup again if that is older than this, because its KMS key may be gone.
const TRUSTED_FOR: SignedDuration = SignedDuration::from_hours(2);
/// If AWS fails temporarily, a lock is tried again after the first time, and is a finding after the second.
const LOCK_REPEATED_AFTER: SignedDuration = SignedDuration::from_mins(10);
const LOCK_AWAITED: SignedDuration = SignedDuration::from_hours(2);
/// This is a little less than the time between two audits, so that the second one of them has a newer check.
const REVIEWED_EVERY: SignedDuration = SignedDuration::from_mins(13);
/// For this time after a restore, each run of the schedule looks for its first backup.
const FIRST_BACKUP_WITHIN: SignedDuration = SignedDuration::from_mins(30);
/// If the evidence hasn't come within this time, only the daily runs go on looking for it.
const EVIDENCE_AWAITED: SignedDuration = SignedDuration::from_hours(24);
/// The records of a cluster stay for this time after it is gone, like its long lock. Each run scans all records, so
/// those of short-lived clusters would cost more and more.
const RECORDS_KEPT: SignedDuration = SignedDuration::from_hours(90 * 24);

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
    let work = |record: &Record<Restore>| record.needs_work(now).then(|| resume(context, record.clone()));
    let workers = Vec::from_iter(all.values().filter_map(|records| work(&records.restores)));
    if !workers.is_empty() {
        join_all(workers).await;
        return Ok(());
    }
    let drill = all.values().find_map(|records| work(&records.drills));
    let mut is_first_work = drill.is_none();
    if let Some(worker) = drill {
        worker.await;
    }
    // One after the other, because each backup takes room on the disk.
    let nothing = Remembered::default();
    let existing = find_clusters(context).await?;
    for (cluster, found) in &existing {
        others::announce(context, cluster, &found.volumes).map(log_failure).await;
        let remembered = all.get(cluster).unwrap_or(&nothing);
        let has_time = is_first_work || context.time_left().as_secs() >= RUN_SECONDS_MIN;
        let with_drill = !found.is_off && is_drill_due(remembered, context.settings, now);
        let span = log::about(Some(cluster), None);
        if has_time && is_run_due(remembered, &found.volumes, with_drill, context.settings, now) {
            Box::pin(daily_run(context, cluster, remembered, found, with_drill))
                .map(log_failure)
                .instrument(span)
                .await;
            is_first_work = false;
        } else if has_time && is_review_due(context, cluster, remembered, found, now).await {
            Box::pin(review_check(context, cluster, remembered, found)).map(log_failure).instrument(span).await;
            is_first_work = false;
        }
    }
    for (cluster, remembered) in all.iter().filter(|(cluster, _)| !existing.contains_key(cluster)) {
        if are_expired(remembered, now) && context.time_left().as_secs() >= RUN_SECONDS_MIN {
            context.records.delete(cluster).await?;
            tracing::info!(%cluster, "records of a deleted cluster expired");
        }
    }
    Ok(())
}

/// Whether nothing has happened to a cluster that EC2 doesn't have for [`RECORDS_KEPT`].
fn are_expired(remembered: &Remembered, now: Timestamp) -> bool {
    let restores = chain!(remembered.restores.latest(), remembered.drills.latest());
    let mut times = chain!(
        remembered.daily_run.latest().map(|run| run.reviewed_at),
        remembered.check.as_ref().map(|check| check.began_at),
        remembered.deleted_at(),
        restores.map(|restore| restore.progressed_at),
    );
    !remembered.are_restores_unreadable && times.all(|at| at + RECORDS_KEPT < now)
}

async fn resume(context: Context<'_>, record: Record<Restore>) {
    let span = log::about(Some(&record.cluster()), record.latest().map(Restore::id));
    apply::work(context, record, None).map(log_failure).instrument(span).await;
}

fn log_failure(result: Result<(), Problem>) {
    if let Err(problem) = result {
        tracing::warn!("{problem:?}");
    }
}

/// What EC2 shows of a cluster.
#[derive(Default)]
pub struct Found {
    /// Those of `main`.
    volumes: Vec<Volume>,
    is_off: bool,
    /// Whether its autoscaling groups want no control-plane node.
    is_stopped: bool,
}

impl Found {
    fn is_running(&self) -> bool {
        !self.is_stopped && self.volumes.iter().any(|volume| volume.attachment.is_some())
    }

    /// Notes in a daily run what the audit can't see later.
    fn note(&self, run: &mut DailyRun, now: Timestamp) {
        run.reviewed_at = now;
        run.is_off = self.is_off || run.is_off && self.volumes.is_empty();
        if self.is_stopped {
            run.stopped_at = Some(now);
        }
    }
}

/// The clusters that exist. A lost one only has autoscaling groups.
pub async fn find_clusters(context: Context<'_>) -> Result<BTreeMap<ClusterName, Found>, AwsError> {
    let etcd_tag = ec2::has_tag_key([format!("{ETCD}{MAIN}").as_str()]);
    let (volumes, with_groups) =
        tokio::try_join!(ec2::volumes(context.aws, etcd_tag), control_plane::clusters(context.aws))?;
    let with_groups =
        with_groups.into_iter().map(|(name, nodes)| (name, Found { is_stopped: nodes == 0, ..Found::default() }));
    let mut clusters = BTreeMap::from_iter(with_groups);
    for volume in volumes {
        if let Some((cluster, _)) = owner(&volume.tags) {
            clusters.entry(cluster).or_default().volumes.push(volume);
        }
    }
    for (name, found) in &mut clusters {
        found.is_off = Cluster::find(name, &found.volumes, []).is_off();
    }
    Ok(clusters)
}

/// A run is due once a day after DLM's snapshots, and as soon as `main` has new volumes or a person has accepted its data.
fn is_run_due(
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
    let due_at = once_a_day.latest_run(now - STARTED_WITHIN) + STARTED_WITHIN;
    let awaits_backup = with_drill && remembered.drills.latest().is_none() && last.has_no_backup;
    last.began_at < due_at
        || Some(last.began_at) < remembered.accepted.as_ref().and_then(|accepted| accepted.by_person_at)
        || volumes.iter().any(|volume| last.began_at < volume.created)
        || awaits_backup && now >= last.began_at + REPEATED_AFTER
}

fn is_busy(remembered: &Remembered, now: Timestamp) -> bool {
    remembered.restores.latest().is_some_and(Restore::is_running) || remembered.daily_run.is_leased(now)
}

/// A check is reviewed after [`REVIEWED_EVERY`], and at once after one of these:
///
/// - the time of the hourly read, or at which its lock is tried again
/// - a new tag `etcd-backup=off`, because the cluster may be deleted a minute later
/// - kops's first backup after a restore that the stack doesn't know, because it may end an incident
async fn is_review_due(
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

/// When nodes have attached the volumes of a restore that the stack doesn't know.
///
/// The volumes are some minutes older, and kops goes on backing up the old etcd meanwhile.
fn unknown_restore_started_at(cluster: &ClusterName, remembered: &Remembered, found: &Found) -> Option<Timestamp> {
    let created_at = remembered.unknown_restore_at(&Cluster::find(cluster, &found.volumes, []))?;
    let attached_at = found.volumes.iter().filter_map(|volume| Some(volume.attachment.as_ref()?.since)).min();
    Some(attached_at.unwrap_or(created_at))
}

/// Whether a newer backup may settle what a check could not.
///
/// `began_anew_at` is when etcd-manager has created a new etcd, or somebody has restored data that the stack doesn't know.
fn lacks_evidence(check: &Check, volumes: &[Volume], began_anew_at: Option<Timestamp>, now: Timestamp) -> bool {
    let is_recent = |time: Timestamp| now < time + EVIDENCE_AWAITED;
    let has_unfilled_member = check.outcome.as_ref().is_ok_and(|plan| plan.has_unfilled_member);
    has_unfilled_member && volumes.iter().any(|volume| is_recent(volume.created))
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

/// Whether the newest backup is read every hour: while the cluster runs, and while the check has a finding about it.
fn is_watched(found: &Found, check: Option<&Check>) -> bool {
    let has_finding = check.is_none_or(|check| match &check.outcome {
        Ok(plan) => plan.metadata().is_some_and(|metadata| metadata.has_nospace_alarm),
        Err(problem) => matches!(problem, Problem::Backup(_)),
    });
    !found.is_off && (found.is_running() || has_finding)
}

/// Takes a lock that is still due, reads the newest backup, and repeats the check if it may no longer be true.
async fn review_check(
    context: Context<'_>,
    cluster: &ClusterName,
    remembered: &Remembered,
    found: &Found,
) -> Result<(), Problem> {
    let (mut record, check, now) = (remembered.daily_run.clone(), remembered.check.as_ref(), Timestamp::now());
    let Some(mut run) = record.entries.pop() else { return Ok(()) };
    found.note(&mut run, now);
    run.next_read_at = is_watched(found, check).then(|| run.next_read_at.unwrap_or(now));
    // A daily run that has crashed has left its lease. The same backup would probably crash this invocation too.
    let has_just_crashed = record.leased_until.is_some_and(|until| now < until + REPEATED_AFTER);
    let needs_read = run.next_read_at.is_some_and(|at| at <= now);
    let needs_lock = run.lock_again_at.take_if(|at| *at <= now && !has_just_crashed).is_some();
    record.entries = vec![run.clone()];
    // If the record can't be saved, another invocation was faster.
    if !context.records.save(&mut record).await? || found.is_off || has_just_crashed {
        return Ok(());
    }
    if needs_lock {
        lock(context, cluster, &mut run, check).await;
    }
    let mut needs_check = false;
    if needs_read {
        let watched = Box::pin(watch::read(context, cluster, check)).await;
        log_failure(watched.map(|watched| {
            (needs_check, run.next_read_at) = (watched.needs_check, Some(watched.next_read_at.max(now)));
        }));
    }
    if !needs_check {
        clean_up(context, cluster, &mut run, found).await;
    }
    if record.latest() != Some(&run) {
        context.save_with_retry(&Record { entries: vec![run], ..record }).await?;
    }
    if !needs_check && let Some(check) = check {
        let store = state_store::read(context.aws, context.settings, cluster).await;
        let created_at = store.backup_store(&MAIN.into()).and_then(|main| main.created_at);
        let began_anew_at = created_at.max(unknown_restore_started_at(cluster, remembered, found));
        needs_check = lacks_evidence(check, &found.volumes, began_anew_at, now) || is_solved(context, check).await;
    }
    if needs_check {
        plan::check_by_schedule(context, cluster, check, Timestamp::MIN).await?;
    }
    Ok(())
}

/// The first run of a cluster has a drill, then one in each interval, and the run after a failed one.
///
/// None is due while the last one has left volumes or snapshots behind, which would pile up. A drill with options
/// doesn't count.
fn is_drill_due(remembered: &Remembered, settings: &Settings, now: Timestamp) -> bool {
    // The daily runs aren't exactly a day apart.
    let interval = SignedDuration::from_hours(i64::from(settings.drill_interval_days) * 24 - 1);
    let allows_next =
        |drill: &Restore| !drill.has_leftovers() && (drill.stage != Stage::Done || now >= drill.started_at + interval);
    settings.drill_interval_days > 0
        && remembered.restores.unfinished().is_none()
        && remembered.drills.unfinished().is_none()
        && remembered.drills.entries.iter().rfind(|drill| drill.is_conclusive()).is_none_or(allows_next)
}

async fn daily_run(
    context: Context<'_>,
    cluster: &ClusterName,
    remembered: &Remembered,
    found: &Found,
    with_drill: bool,
) -> Result<(), Problem> {
    let mut record = context.records.daily_run(cluster).await?;
    let (last, began_at) = (record.entries.pop().unwrap_or_default(), Timestamp::now());
    // If the run ends before its lock, a review takes that.
    let lock_again_at = Some(began_at + LOCK_REPEATED_AFTER);
    let mut run =
        DailyRun { began_at, has_no_backup: false, lock_failure: None, lock_again_at, next_read_at: None, ..last };
    run.awaits_clean_up = context.settings.deletes_root_snapshots;
    found.note(&mut run, began_at);
    // If this invocation crashes, the lease runs out. The audit reports that, and the run isn't repeated that day.
    record.entries = vec![run.clone()];
    record.leased_until = Some(context.deadline);
    if record.version != remembered.daily_run.version || !context.records.save(&mut record).await? {
        // Another invocation was faster.
        return Ok(());
    }

    let trusted_since = if with_drill { Timestamp::MAX } else { began_at - TRUSTED_FOR };
    let (check, mut backup) =
        plan::check_by_schedule(context, cluster, remembered.check.as_ref(), trusted_since).await?;
    run.has_no_backup = check.outcome.as_ref().is_err_and(|problem| problem.kind() == ErrorKind::NoBackup);
    // The lock reads another backup, which needs room on the disk. A drill can open this one again.
    backup.take_if(|backup| !with_drill || backup.metadata.size_bytes > KEPT_BYTES_MAX);
    lock(context, cluster, &mut run, Some(&check)).await;
    clean_up(context, cluster, &mut run, found).await;
    log_failure(context.save_with_retry(&Record { entries: vec![run], leased_until: None, ..record }).await.map(drop));

    if with_drill && let Ok(plan) = check.outcome {
        apply::drill(context, plan, backup).await?;
    }
    Ok(())
}

/// Cleans up, unless that is done for today or the cluster doesn't run, and notes the outcome in the daily run.
async fn clean_up(context: Context<'_>, cluster: &ClusterName, run: &mut DailyRun, found: &Found) {
    if !(run.awaits_clean_up && context.settings.deletes_root_snapshots && found.is_running()) || found.is_off {
        return;
    }
    let mut deleted = 0;
    let work = Box::pin(clean_up::root_snapshots(context, cluster, &mut deleted));
    // Other clusters wait. A later review goes on with the rest.
    let outcome = timeout(context.time_left() / 5, work).await;
    run.awaits_clean_up = outcome.as_ref().map_or(true, |done| done.as_ref().is_err_and(|it| it.outage().is_some()));
    let problem = outcome.ok().and_then(Result::err);
    run.clean_up_failure =
        problem.map(|it| it.text(&Event::new(Action::Check, cluster), context.shell).beginning().into());
    let now = Timestamp::now();
    run.deleted_snapshots.retain(|(at, _)| now < *at + WEEK);
    run.deleted_snapshots.extend((deleted > 0).then_some((now, deleted)));
}

/// Locks a snapshot, and notes the outcome in the daily run.
async fn lock(context: Context<'_>, cluster: &ClusterName, run: &mut DailyRun, check: Option<&Check>) {
    let refusal = check.and_then(|check| check.outcome.as_ref().err()).map(Problem::kind);
    let text = |problem: Problem| problem.text(&Event::new(Action::Check, cluster), context.shell).into();
    (run.lock_failure, run.lock_again_at) = (None, None);
    // The rest of the time is for a drill.
    let locked =
        timeout(context.time_left() / 2, Box::pin(locks::lock(context, cluster, run.long_lock.as_ref()))).await;
    let delay = match locked {
        Ok(Ok(Locked::Done)) => return,
        Ok(Ok(Locked::Long(lock))) => return run.long_lock = Some(lock),
        Ok(Ok(Locked::TooEarly(due_at))) => return run.lock_again_at = Some(due_at),
        Ok(Err(problem)) if problem.outage().is_some() => text(problem),
        // The check has the same problem, and reports it.
        Ok(Err(problem)) if refusal == Some(problem.kind()) => return,
        Ok(Err(problem)) => return run.lock_failure = Some(text(problem)),
        Err(_) => "The function had too little time left.".to_owned(),
    };
    let now = Timestamp::now();
    run.lock_again_at = Some(now + LOCK_REPEATED_AFTER);
    run.lock_failure = (now > run.began_at + LOCK_AWAITED).then_some(delay);
}
