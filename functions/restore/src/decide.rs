//! Decides what an event to plan or to restore means, given the earlier ones.

use etcd_backup_core::bail;
use etcd_backup_core::error::{Error, ErrorKind};
use etcd_backup_core::restore_event::{Action, Event};
use etcd_backup_core::restore_record::{Record, Restore, Stage};
use jiff::{SignedDuration, Timestamp};

/// The AWS CLI and Lambda may repeat an invocation. Within this time after a restore, the same event counts as a retry.
const RETRIED_WITHIN: SignedDuration = SignedDuration::from_hours(1);
/// After this time, a plan can no longer be carried out.
const PLAN_EXPIRES_AFTER: SignedDuration = SignedDuration::from_hours(24);

/// What an invocation does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision<'a> {
    /// Return the state of this restore.
    Answer(&'a Restore),
    /// Continue this restore or plan, which is the latest, unless another invocation works on it.
    Continue(&'a Restore),
    /// Begin this restore or plan.
    Start(Box<Restore>),
}

/// Decides what an event to restore means.
///
/// # Errors
///
/// If another restore is unfinished, or if the event names a plan that can't be carried out.
pub fn restore<'a>(
    event: &Event,
    restores: &'a Record,
    plan: &'a Record,
    now: Timestamp,
) -> Result<Decision<'a>, Error> {
    let latest = restores.latest();
    let unfinished = latest.filter(|latest| latest.is_unfinished());
    let is_same = |restore: &&Restore| match &event.restore_id {
        Some(id) => restore.id == *id,
        None => restore.event == *event,
    };
    if let Some(same) = unfinished.filter(is_same) {
        return Ok(Decision::Continue(same));
    }
    let Some(id) = &event.restore_id else {
        if let Some(unfinished) = unfinished {
            bail!(
                RestoreInProgress,
                "The restore {} is unfinished. To see how far it is:\n{}\nTo replace it, make a new plan and carry it out:\n{}",
                unfinished.id,
                unfinished.command(Action::Status),
                event.as_plan().command()
            );
        }
        let is_retry = |restore: &&Restore| {
            let finished_at = restore.finished_at();
            finished_at.is_some_and(|at| now.duration_since(at) <= RETRIED_WITHIN)
        };
        let mut newest_first = restores.restores.iter().rev();
        return Ok(
            match newest_first.find(|restore| is_same(restore) && is_retry(restore)) {
                Some(same) => Decision::Answer(same),
                None => Decision::Start(Restore::new(event.clone(), now).into()),
            },
        );
    };
    if let Some(known) = restores.find(id) {
        return Ok(Decision::Answer(known));
    }
    let planned = plan.find(id).ok_or_else(|| restores.not_found(id))?;
    let restore = carry_out(planned, restores, now)?;
    Ok(Decision::Start(restore.into()))
}

/// Decides what an event to plan means.
pub fn plan<'a>(event: &Event, plan: &'a Record, now: Timestamp) -> Decision<'a> {
    let event = Event {
        action: Action::Restore,
        ..event.clone()
    };
    match plan.latest() {
        Some(same) if same.is_unfinished() && same.event == event => Decision::Continue(same),
        _ => Decision::Start(Restore::new(event, now).into()),
    }
}

/// Finds the restore or plan that an event asks about: the named one, or an unfinished restore, or the latest.
pub fn status<'a>(
    event: &Event,
    restores: &'a Record,
    plans: &'a Record,
) -> Result<(&'a Record, &'a Restore), Error> {
    let mut records = [restores, plans].into_iter();
    if let Some(id) = &event.restore_id {
        let found = records.find_map(|record| Some((record, record.find(id)?)));
        return found.ok_or_else(|| restores.not_found(id));
    }
    if let Some(unfinished) = restores.latest().filter(|last| last.is_unfinished()) {
        return Ok((restores, unfinished));
    }
    let latest = records.filter_map(|record| Some((record, record.latest()?)));
    match latest.max_by_key(|(_, last)| last.stage_began_at) {
        Some(latest) => Ok(latest),
        None => bail!(RestoreNotFound, "{} was never restored.", event.cluster),
    }
}

/// Turns a plan into a restore of the same backup. Everything else is planned again, because the cluster may have changed.
pub fn carry_out(planned: &Restore, restores: &Record, now: Timestamp) -> Result<Restore, Error> {
    if let Some(problem) = &planned.problem {
        return Err(problem.clone());
    }
    if planned.is_unfinished() {
        bail!(
            RestoreInProgress,
            "The plan {} isn't ready yet. To see how far it is:\n{}",
            planned.id,
            planned.command(Action::Status)
        );
    }
    if planned.stage == Stage::Replaced {
        return Err(plan_outdated(
            planned,
            "was replaced by another one before it was ready",
        ));
    }
    if now.duration_since(planned.started_at) > PLAN_EXPIRES_AFTER {
        return Err(plan_outdated(planned, "is more than a day old"));
    }
    if restores.latest().map(|latest| latest.started_at) > Some(planned.started_at) {
        return Err(plan_outdated(planned, "was made before another restore"));
    }
    Ok(Restore {
        id: planned.id.clone(),
        backup: planned.backup.clone(),
        copies: planned.copies.clone(),
        ..Restore::new(planned.event.clone(), now)
    })
}

/// The error if a plan can't be carried out any more.
pub fn plan_outdated(planned: &Restore, problem: &str) -> Error {
    let (id, plan) = (&planned.id, planned.event.as_plan().command());
    let message = format!("The plan {id} {problem}. To make a new one:\n{plan}");
    Error::new(ErrorKind::PlanOutdated, message)
}
