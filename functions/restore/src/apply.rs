//! Applies a plan.
//!
//! This file begins and cancels restores. [`work`] then repeats three things until the restore has ended: it reads the
//! state in AWS, lets [`step::next`] decide the next step, and takes that with [`act`]. It saves the record before each
//! step, and each step is idempotent. So any other invocation can resume.

mod act;
mod alerts;
mod step;
#[cfg(test)]
mod tests;
mod worker;
mod write;

use std::time::Duration;

use etcd_backup_aws::ec2;
use etcd_backup_backups::{Catalog, OpenBackup, state_store};
use etcd_backup_core::cluster::{Snapshot, Volume, by_member};
use etcd_backup_core::event::Action;
use etcd_backup_core::ids::RestoreId;
use etcd_backup_core::record::Record;
use etcd_backup_core::restore::{CancelReason, Outdated, Plan, Problem, Restore, reported_drills};
use jiff::{SignedDuration, Timestamp};
use tokio::time::sleep;

pub use self::worker::{leftovers, work};
use crate::context::{Context, PLAN_VALID_FOR, unless_asleep};
use crate::inventory::Inventory;
use crate::obstacles;
use crate::tags::Origin;

/// How often an invocation looks whether another one still works on its restore.
const LOOK_EVERY: Duration = Duration::from_secs(5);

/// Begins the restore of a plan, and works on it. `backup` is its data, if the plan has just been made.
///
/// # Errors
///
/// If the plan is outdated, or if something prevents the restore by now. Then nothing has begun.
pub async fn start(
    context: Context<'_>,
    plan: &Plan,
    mut backup: Option<OpenBackup>,
) -> Result<Record<Restore>, Problem> {
    let asked_at = Timestamp::now();
    let restores = || async {
        let restores = context.records.restores(plan.cluster()).await?;
        check_current(plan, &restores, asked_at).map(|()| restores)
    };
    let (key, inventory, checked_at) = unless_asleep(async {
        let key = context.with_retry(restores).await?.key;
        if backup.is_none() {
            backup = context.with_retry(|| Box::pin(check_backup(context, plan))).await?;
        }
        let inventory = context.with_retry(|| check_cluster(context, plan)).await?;
        Ok((key, inventory, Timestamp::now()))
    })
    .await?;
    let begin = || async {
        loop {
            let mut restores = restores().await?;
            let now = Timestamp::now();
            if restores.find(&plan.id).is_some() {
                return Ok::<_, Problem>(());
            }
            let mut restore = after_other_restores(plan, &inventory, now);
            restore.started_by = context.caller_arn.map(str::to_owned);
            // If the computer sleeps from here on, the restore ends because it makes no progress.
            restore.progressed_at = checked_at;
            let replaced = restores.unfinished().map(Restore::id).cloned();
            restores.begin(restore, now);
            if context.records.save(&mut restores).await? {
                alerts::announce_start(context, &restores, replaced).await;
                return Ok(());
            }
        }
    };
    context.with_retry(begin).await?;
    follow(context, &key, &plan.id, backup).await
}

/// A new restore that takes over the volumes of unfinished ones, and counts as later even if their clocks were ahead.
fn after_other_restores(plan: &Plan, inventory: &Inventory, now: Timestamp) -> Restore {
    let mut restore = Restore::new(plan.clone(), now);
    for volume in &inventory.volumes {
        if let Some(other) = Origin::of(&volume.tags) {
            let later = other.started_at.checked_add(SignedDuration::from_secs(1));
            restore.started_at = restore.started_at.max(later.unwrap_or(now));
            restore.taken_over.insert(volume.id.clone(), other.member);
        }
    }
    restore
}

/// Checks that a plan isn't too old, and that no other restore has begun or was done since it began to look at the
/// cluster.
pub fn check_current(plan: &Plan, restores: &Record<Restore>, now: Timestamp) -> Result<(), Problem> {
    let came_between = |other: &Restore| other.started_at.max(other.done_at().unwrap_or_default()) > plan.began_at;
    if restores.find(&plan.id).is_some() {
        Ok(())
    } else if restores.entries.iter().any(came_between) {
        Err(outdated(plan, Outdated::OtherRestore))
    } else if now > plan.made_at + PLAN_VALID_FOR {
        Err(outdated(plan, Outdated::Expired))
    } else {
        Ok(())
    }
}

/// Checks that the state store is still safe, and that the backup still has the same data. Returns that data.
async fn check_backup(context: Context<'_>, plan: &Plan) -> Result<Option<OpenBackup>, Problem> {
    let Context { aws, settings, .. } = context;
    let mut catalog = Catalog::new(aws, settings, plan.cluster()).await?;
    let is_restored = |name: &_| plan.etcd_clusters().contains(name);
    state_store::of_nodes(aws, catalog.state_store.clone()).await.check(is_restored, Timestamp::now())?;
    if plan.data.is_some() {
        return match write::open_backup(&mut catalog, plan).await {
            Err(Problem::BackupChanged(_)) => Err(outdated(plan, Outdated::OtherData)),
            backup => backup.map(Some),
        };
    }
    let copied = Vec::from_iter(plan.new_volumes().filter_map(|(_, new)| new.copy_of.clone()));
    let found = ec2::snapshots_by_id(aws, &copied).await?;
    if found.into_iter().filter(Snapshot::is_usable).count() < copied.len() {
        return Err(outdated(plan, Outdated::OtherData));
    }
    Ok(None)
}

/// Checks that the members still have the same volumes, and that the control-plane nodes can be replaced.
async fn check_cluster(context: Context<'_>, plan: &Plan) -> Result<Inventory, Problem> {
    let inventory = Inventory::read(context.aws, plan.cluster()).await?;
    check_volumes(plan, &inventory)?;
    obstacles::check_control_plane(context, plan, &inventory, |id| plan.has_volume(id)).await?;
    Ok(inventory)
}

/// Checks that the members have the volumes that the plan knows. An unfinished restore may have added its own since.
pub fn check_volumes(plan: &Plan, inventory: &Inventory) -> Result<(), Problem> {
    let mut volumes = by_member(plan.cluster(), &inventory.volumes);
    volumes.retain(|key, _| plan.members.contains_key(key));
    let is_known = |volume: &Volume| plan.has_volume(&volume.id) || Origin::of(&volume.tags).is_some();
    if volumes.into_values().flatten().all(is_known) && plan.old_volumes().all(|id| inventory.volume(id).is_some()) {
        Ok(())
    } else {
        Err(outdated(plan, Outdated::OtherVolumes))
    }
}

fn outdated(plan: &Plan, why: Outdated) -> Problem {
    Problem::PlanOutdated(plan.event.clone().into(), plan.id.clone(), why)
}

/// Begins a drill, unless another one has begun meanwhile. Returns the drills, and the data if the latest one can use it.
pub async fn begin_drill(
    context: Context<'_>,
    plan: Plan,
    backup: Option<OpenBackup>,
) -> Result<(Record<Restore>, Option<OpenBackup>), Problem> {
    loop {
        let mut drills = context.records.drills(plan.cluster()).await?;
        if let Some(is_own) = drills.unfinished().map(|drill| *drill.id() == plan.id) {
            return Ok((drills, backup.filter(|_| is_own)));
        }
        let mut drill = Restore::new(plan.clone(), Timestamp::now());
        drill.is_drill = true;
        drills.entries = reported_drills(drills.entries, drill.started_at);
        drills.add(drill);
        context.records.save(&mut drills).await?;
    }
}

/// Resumes a restore of a record, also after a problem. Does nothing if it is over, or if somebody else is at work.
pub async fn resume(
    context: Context<'_>,
    mut record: Record<Restore>,
    id: &RestoreId,
) -> Result<Record<Restore>, Problem> {
    if record.unfinished().map(Restore::id) != Some(id) || record.is_leased(Timestamp::now()) {
        return Ok(record);
    }
    // The data may be written already. But somebody who has replaced the file doesn't want its old data.
    if let Some(restore) = record.entries.last_mut().filter(|restore| restore.plan.event.file.is_some())
        && !(restore.has_touched_cluster || restore.cancelled.is_some() || restore.is_idle(Timestamp::now()))
        && let Err(changed @ Problem::PlanOutdated(..)) = Box::pin(check_backup(context, &restore.plan)).await
    {
        restore.problem = Some(changed);
        context.save_with_retry(&record).await?;
        return Ok(record);
    }
    let key = record.key.clone();
    work(context, record, None).await?;
    follow(context, &key, id, None).await
}

/// Cancels the unfinished restore of a record. Deletes what it has created, unless it has touched the cluster.
///
/// # Errors
///
/// If it has touched the cluster, has no problem and isn't idle. Also if it has ended meanwhile.
pub async fn cancel(
    context: Context<'_>,
    mut record: Record<Restore>,
    id: &RestoreId,
) -> Result<Record<Restore>, Problem> {
    loop {
        let now = Timestamp::now();
        let is_idle = record.is_idle(now);
        let is_paused = record.latest().is_some_and(|latest| context.report(Action::Cancel).is_paused(&record, latest));
        let restore = record
            .entries
            .last_mut()
            .filter(|latest| latest.id() == id && latest.is_unfinished())
            .ok_or(Problem::NothingToCancel)?;
        if restore.has_touched_cluster && restore.problem.is_none() && !is_idle {
            return Err(Problem::TooLateToCancel { id: id.clone(), is_paused });
        }
        restore.problem = None;
        if restore.cancelled.is_none() {
            restore.cancelled_by = context.caller_arn.map(str::to_owned);
        }
        restore.cancel(CancelReason::Asked, now);
        if context.records.save(&mut record).await? {
            break;
        }
        record = context.records.read(&record.key).await?;
    }
    if record.unfinished().is_none() {
        alerts::announce(context, &record).await;
    }
    follow(context, &record.key, id, None).await
}

/// Ends the unfinished restore of a record if it has made no progress for two hours.
pub async fn end_if_idle(context: Context<'_>, record: Record<Restore>) -> Result<Record<Restore>, Problem> {
    match record.unfinished() {
        Some(idle) if record.is_idle(Timestamp::now()) => resume(context, record.clone(), idle.id()).await,
        _ => Ok(record),
    }
}

/// Works on a restore whenever nobody else does, until it is over or has a problem, or until the time is up.
pub async fn follow(
    context: Context<'_>,
    key: &str,
    id: &RestoreId,
    mut backup: Option<OpenBackup>,
) -> Result<Record<Restore>, Problem> {
    loop {
        let record: Record<Restore> = context.with_retry(|| context.records.read(key)).await?;
        if !record.find(id).is_some_and(Restore::is_running) || context.time_left() < LOOK_EVERY {
            return Ok(record);
        }
        if record.is_leased(Timestamp::now()) {
            sleep(LOOK_EVERY).await;
        } else {
            work(context, record, backup.take()).await?;
        }
    }
}
