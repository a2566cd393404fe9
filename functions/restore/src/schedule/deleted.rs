//! Gives the long lock to a cluster that EC2 no longer has, unless a person has accepted its deletion.

use etcd_backup_core::error::ErrorKind;
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::restore::{Action, DailyRun, Event, Problem, Record};
use etcd_backup_records::Remembered;
use jiff::{SignedDuration, Timestamp};

use crate::context::Context;
use crate::locks::{self, DELETION_LOCKED_AFTER, DELETION_LOCKED_UNTIL, KnownLocks, Locked};

const REPEATED_AFTER: SignedDuration = SignedDuration::from_hours(1);

/// The last daily run of a cluster whose lock is due.
fn due_run(remembered: &Remembered, now: Timestamp) -> Option<&DailyRun> {
    remembered.daily_run.latest().filter(|run| {
        !run.is_off
            && !run.is_deletion_handled
            && remembered.deleted_at() < Some(run.reviewed_at)
            && now >= run.reviewed_at + DELETION_LOCKED_AFTER
            && run.lock_again_at.is_none_or(|at| at <= now)
    })
}

pub async fn lock_if_due(
    context: Context<'_>,
    cluster: &ClusterName,
    remembered: &Remembered,
    known: &mut KnownLocks,
) -> Result<(), Problem> {
    let now = Timestamp::now();
    let Some(last) = due_run(remembered, now) else { return Ok(()) };
    let mut run = DailyRun { lock_again_at: Some(now + REPEATED_AFTER), ..last.clone() };
    let mut record = Record { entries: vec![run.clone()], ..remembered.daily_run.clone() };
    // If the record can't be saved, another invocation was faster.
    if !context.records.save(&mut record).await? {
        return Ok(());
    }
    run.lock_failure = None;
    match Box::pin(locks::lock(context, cluster, last.long_lock.as_ref(), Some(last.reviewed_at), known)).await {
        Ok(Locked::TooEarly(due_at)) => run.lock_again_at = Some(due_at),
        Ok(Locked::Long(lock)) => (run.long_lock, run.is_deletion_handled) = (Some(lock), true),
        Err(problem) if problem.kind() != ErrorKind::ClusterNotFound => {
            run.lock_failure =
                Some(problem.text(&Event::new(Action::Check, cluster), context.shell).beginning().into());
            run.is_deletion_handled = now > last.reviewed_at + DELETION_LOCKED_UNTIL;
        }
        Ok(Locked::Done) | Err(_) => run.is_deletion_handled = true,
    }
    context.save_with_retry(&Record { entries: vec![run], ..record }).await.map(drop)
}
