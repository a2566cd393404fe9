//! What the function does every minute: it resumes restores that nobody works on, or else makes the daily runs that are
//! due. A daily run checks a cluster, locks a snapshot, and sometimes goes on as a drill. Between two runs, a check is
//! repeated when its problem may be solved, or while it lacks the evidence that new volumes or a new etcd have the data.
//! It also deletes the records of clusters that are long gone.
//!
//! One invocation never does both, because a check that crashes the process must not stop a restore.

use std::collections::BTreeMap;

use etcd_backup_aws::{control_plane, ec2, log};
use etcd_backup_backups::{Catalog, KEPT_BYTES_MAX, eligible, state_store};
use etcd_backup_core::backup::{BackupError, Doubtful};
use etcd_backup_core::cluster::tags::{ETCD, owner};
use etcd_backup_core::cluster::{Cluster, Volume};
use etcd_backup_core::dlm::SnapshotSchedule;
use etcd_backup_core::error::{AwsError, Error, ErrorKind};
use etcd_backup_core::ids::{ClusterName, MAIN};
use etcd_backup_core::restore::{Action, Check, DailyRun, Event, Problem, Record, Restore, Stage};
use etcd_backup_core::runs::STARTED_WITHIN;
use etcd_backup_core::settings::Settings;
use etcd_backup_records::Remembered;
use futures::FutureExt;
use futures::future::join_all;
use itertools::chain;
use jiff::{SignedDuration, Timestamp};
use tokio::time::timeout;
use tracing::Instrument;

use crate::context::Context;
use crate::locks::Locked;
use crate::{apply, locks, others, plan};

/// With less time than this, an invocation leaves a daily run to the next one.
const RUN_SECONDS_MIN: u64 = 10 * 60;
/// What only a new backup can change is looked at again after this time, because each new backup must be read.
const REPEATED_AFTER: SignedDuration = SignedDuration::from_hours(1);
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
/// - the time at which its lock is tried again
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

/// Whether a check has found a problem that somebody may have solved since.
///
/// The audit sees some causes itself, such as a wrong state store, and reports them in place of the refused check.
/// Once the cause is gone, a stale refusal would send a new alert.
async fn may_be_solved(context: Context<'_>, check: &Check, now: Timestamp) -> Result<bool, Problem> {
    let is_old = now >= check.began_at + REPEATED_AFTER;
    Ok(match &check.outcome {
        Err(Problem::Backup(BackupError::Doubtful(loss))) => {
            is_old && has_loss_changed(context, check, loss, now).await?
        }
        Err(Problem::Backup(_)) => is_old,
        Ok(plan) if check.is_restorable() == Some(true) => {
            is_old && plan.metadata().is_some_and(|metadata| metadata.has_nospace_alarm)
        }
        _ => !plan::still_fails(context, check).await,
    })
}

/// Whether the cluster has other data than in the doubtful backup, or the backup that the alert offers has expired.
///
/// A loss may last for weeks, so this reads at most one backup an hour.
async fn has_loss_changed(
    context: Context<'_>,
    check: &Check,
    loss: &Doubtful,
    now: Timestamp,
) -> Result<bool, Problem> {
    let mut catalog = Catalog::new(context.aws, context.settings, &check.event.cluster).await?;
    let completed = eligible(&catalog.backups, None).filter(|backup| !backup.is_pending);
    if completed.all.is_empty() || loss.earlier.as_ref().is_some_and(|earlier| !completed.all.contains(earlier)) {
        return Ok(true);
    }
    let last_read = completed.all.iter().find(|backup| !completed.is_unread(backup));
    let newest = last_read.filter(|last| now <= last.at + REPEATED_AFTER).unwrap_or(&completed.all[0]);
    let Some(data) = catalog.metadata(newest).await?.cloned() else {
        return Ok(false);
    };
    let is_third_cluster = completed.metadata(&loss.backup).is_some_and(|lost| data.is_other_cluster(lost));
    Ok(is_third_cluster || !catalog.backups.is_doubtful(newest))
}

/// Takes a lock that is still due, and repeats the check of a cluster if its problem may be solved or it lacks evidence.
async fn review_check(
    context: Context<'_>,
    cluster: &ClusterName,
    remembered: &Remembered,
    found: &Found,
) -> Result<(), Problem> {
    let (mut record, now) = (remembered.daily_run.clone(), Timestamp::now());
    let Some(run) = record.entries.last_mut() else { return Ok(()) };
    found.note(run, now);
    let needs_lock = run.lock_again_at.take_if(|at| *at <= now).is_some();
    // If the record can't be saved, another invocation was faster.
    if !context.records.save(&mut record).await? || found.is_off {
        return Ok(());
    }
    if needs_lock && let Some(run) = record.entries.last_mut() {
        let refusal = remembered.check.as_ref().and_then(|check| check.outcome.as_ref().err()).map(Problem::kind);
        lock(context, cluster, run, refusal).await;
        context.save_with_retry(&record).await?;
    }
    let store = state_store::read(context.aws, context.settings, cluster).await;
    let created_at = store.backup_store(&MAIN.into()).and_then(|main| main.created_at);
    let restored_at = unknown_restore_started_at(cluster, remembered, found);
    if let Some(check) = &remembered.check
        && (lacks_evidence(check, &found.volumes, created_at.max(restored_at), now)
            || may_be_solved(context, check, now).await?)
    {
        plan::check(context, &Event::new(Action::Check, cluster)).await?;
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
    let mut run = DailyRun { began_at, has_no_backup: false, lock_failure: None, lock_again_at: None, ..last };
    found.note(&mut run, began_at);
    // If this invocation crashes, the lease runs out. The audit reports that, and the run isn't repeated that day.
    record.entries = vec![run.clone()];
    record.leased_until = Some(context.deadline);
    if record.version != remembered.daily_run.version || !context.records.save(&mut record).await? {
        // Another invocation was faster.
        return Ok(());
    }

    let (check, mut backup) = plan::check(context, &Event::new(Action::Check, cluster)).await?;
    let refusal = check.outcome.as_ref().err().map(Problem::kind);
    run.has_no_backup = refusal == Some(ErrorKind::NoBackup);
    // The lock reads another backup, which needs room on the disk. A drill can open this one again.
    backup.take_if(|backup| !with_drill || backup.metadata.size_bytes > KEPT_BYTES_MAX);
    lock(context, cluster, &mut run, refusal).await;
    log_failure(context.save_with_retry(&Record { entries: vec![run], leased_until: None, ..record }).await.map(drop));

    if with_drill && let Ok(plan) = check.outcome {
        apply::drill(context, plan, backup).await?;
    }
    Ok(())
}

/// Locks a snapshot, and notes the outcome in the daily run. `refusal` is why the cluster's check was refused.
async fn lock(context: Context<'_>, cluster: &ClusterName, run: &mut DailyRun, refusal: Option<ErrorKind>) {
    (run.lock_failure, run.lock_again_at) = (None, None);
    // The rest of the time is for a drill.
    match timeout(context.time_left() / 2, Box::pin(locks::lock(context, cluster, run.long_lock.as_ref()))).await {
        Ok(Ok(Locked::Done)) => {}
        Ok(Ok(Locked::Long(lock))) => run.long_lock = Some(lock),
        Ok(Ok(Locked::TooEarly(due_at))) => run.lock_again_at = Some(due_at),
        // The check has the same problem, and reports it.
        Ok(Err(problem)) if refusal == Some(problem.kind()) => {}
        Ok(Err(problem)) => {
            run.lock_failure = Some(problem.text(&Event::new(Action::Check, cluster), context.shell).into());
        }
        Err(_) => run.lock_failure = Some("The function had too little time left.".to_owned()),
    }
}
