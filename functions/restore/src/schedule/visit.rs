//! The schedule's work on one cluster: its daily run, or a review of its check.

use etcd_backup_backups::state_store;
use etcd_backup_core::cluster::{Cluster, Volume};
use etcd_backup_core::error::ErrorKind;
use etcd_backup_core::ids::{ClusterName, MAIN};
use etcd_backup_core::restore::{Action, Check, DailyRun, Event, Problem, Record, WEEK};
use etcd_backup_records::Remembered;
use jiff::{SignedDuration, Timestamp};
use tokio::time::timeout;

use super::found::{Found, unknown_restore_started_at};
use crate::context::Context;
use crate::locks::{KnownLocks, Locked};
use crate::watch::REPEATED_AFTER;
use crate::{apply, clean_up, keysets, locks, plan, watch};

/// The daily check opens its backup again if that is older than this, because its KMS key may be gone.
const TRUSTED_FOR: SignedDuration = SignedDuration::from_hours(2);
/// If AWS fails temporarily, a lock is tried again after the first time, and is a finding after the second.
const LOCK_REPEATED_AFTER: SignedDuration = SignedDuration::from_mins(10);
const LOCK_AWAITED: SignedDuration = SignedDuration::from_hours(2);
/// If the evidence hasn't come within this time, only the daily runs go on looking for it.
const EVIDENCE_AWAITED: SignedDuration = SignedDuration::from_hours(24);
/// A larger database isn't held for the drill, because the lock couldn't free that room.
const HELD_BYTES_MAX: u64 = 1 << 30;

/// A cluster, as it was when the invocation began.
#[derive(Clone, Copy)]
pub struct Visit<'a> {
    pub context: Context<'a>,
    pub cluster: &'a ClusterName,
    pub remembered: &'a Remembered,
    pub found: &'a Found,
}

/// Whether a daily run goes on as a drill.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Drill {
    NotDue,
    Now,
    /// Other clusters wait for their check, which matters more. Another run makes the drill.
    Later,
}

pub fn log_failure(result: Result<(), Problem>) {
    if let Err(problem) = result {
        tracing::warn!("{problem:?}");
    }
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
pub async fn review_check(visit: Visit<'_>, locks: &mut KnownLocks) -> Result<(), Problem> {
    let Visit { context, cluster, remembered, found } = visit;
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
        lock(visit, &mut run, check, locks).await;
    }
    let mut needs_check = false;
    if needs_read {
        let watched = Box::pin(watch::read(context, cluster, check)).await;
        log_failure(watched.map(|watched| {
            (needs_check, run.next_read_at) = (watched.needs_check, Some(watched.next_read_at.max(now)));
        }));
    }
    if !needs_check {
        clean_up(visit, &mut run, locks).await;
    }
    if record.latest() != Some(&run) {
        context.save_with_retry(&Record { entries: vec![run], ..record }).await?;
    }
    if !needs_check && let Some(check) = check {
        let store = state_store::read(context.aws, context.settings, cluster).await;
        keysets::note(context, cluster, &remembered.keysets(&Cluster::find(cluster, &found.volumes, [])), &store.keys)
            .await;
        let created_at = store.backup_store(&MAIN.into()).and_then(|main| main.created_at);
        let began_anew_at = created_at.max(unknown_restore_started_at(cluster, remembered, found));
        needs_check = lacks_evidence(check, &found.volumes, began_anew_at, now) || is_solved(context, check).await;
    }
    if needs_check {
        plan::check_by_schedule(context, cluster, check, Timestamp::MIN).await?;
    }
    Ok(())
}

/// Makes a daily run, unless another invocation has changed its record since it had the version `expected`.
pub async fn daily_run(visit: Visit<'_>, expected: &str, drill: Drill, locks: &mut KnownLocks) -> Result<(), Problem> {
    let Visit { context, cluster, remembered, found } = visit;
    let with_drill = drill == Drill::Now;
    let mut record = context.records.daily_run(cluster).await?;
    let (last, began_at) = (record.entries.pop().unwrap_or_default(), Timestamp::now());
    // If the run ends before its lock, a review takes that.
    let lock_again_at = Some(began_at + LOCK_REPEATED_AFTER);
    let mut run =
        DailyRun { began_at, has_no_backup: false, lock_failure: None, lock_again_at, next_read_at: None, ..last };
    run.awaits_clean_up = context.settings.deletes_root_snapshots;
    run.awaits_drill = false;
    found.note(&mut run, began_at);
    // If this invocation crashes, the lease runs out. The audit reports that, and the run isn't repeated that day.
    record.entries = vec![run.clone()];
    record.leased_until = Some(context.deadline);
    if record.version != expected || !context.records.save(&mut record).await? {
        // Another invocation was faster.
        return Ok(());
    }

    let trusted_since = if with_drill { Timestamp::MAX } else { began_at - TRUSTED_FOR };
    let (check, mut backup) =
        plan::check_by_schedule(context, cluster, remembered.check.as_ref(), trusted_since).await?;
    run.has_no_backup = check.outcome.as_ref().is_err_and(|problem| problem.kind() == ErrorKind::NoBackup);
    run.awaits_drill = drill == Drill::Later && check.outcome.is_ok();
    // The lock reads another backup, which needs room on the disk. A drill can open this one again.
    backup.take_if(|backup| !with_drill || backup.metadata.size_bytes > HELD_BYTES_MAX);
    lock(visit, &mut run, Some(&check), locks).await;
    clean_up(visit, &mut run, locks).await;
    log_failure(context.save_with_retry(&Record { entries: vec![run], leased_until: None, ..record }).await.map(drop));

    if with_drill && let Ok(plan) = check.outcome {
        apply::drill(context, plan, backup).await?;
    }
    Ok(())
}

/// Cleans up, unless that is done for today or the cluster doesn't run, and notes the outcome in the daily run.
async fn clean_up(visit: Visit<'_>, run: &mut DailyRun, locks: &mut KnownLocks) {
    let Visit { context, cluster, found, .. } = visit;
    if !(run.awaits_clean_up && context.settings.deletes_root_snapshots && found.is_running()) || found.is_off {
        return;
    }
    let mut deleted = 0;
    let work = Box::pin(clean_up::root_snapshots(context, cluster, locks, &mut deleted));
    // Other clusters wait. A later review goes on with the rest.
    let outcome = timeout(context.time_left() / 5, work).await;
    run.awaits_clean_up = outcome.as_ref().map_or(true, |done| done.as_ref().is_err_and(clean_up::Stop::is_transient));
    run.clean_up_failure = outcome.ok().and_then(Result::err).map(|stop| stop.text(cluster, context.shell));
    let now = Timestamp::now();
    run.deleted_snapshots.retain(|(at, _)| now < *at + WEEK);
    run.deleted_snapshots.extend((deleted > 0).then_some((now, deleted)));
}

/// Locks a snapshot, and notes the outcome in the daily run.
async fn lock(visit: Visit<'_>, run: &mut DailyRun, check: Option<&Check>, known: &mut KnownLocks) {
    let Visit { context, cluster, .. } = visit;
    let refusal = check.and_then(|check| check.outcome.as_ref().err()).map(Problem::kind);
    let text = |problem: Problem| problem.text(&Event::new(Action::Check, cluster), context.shell).into();
    (run.lock_failure, run.lock_again_at) = (None, None);
    // The rest of the time is for a drill.
    let locked =
        timeout(context.time_left() / 2, Box::pin(locks::lock(context, cluster, run.long_lock.as_ref(), None, known)))
            .await;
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
