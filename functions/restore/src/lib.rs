//! `restore` brings the etcd of a kops cluster back from a backup.
//!
//! `plan` makes a plan: it reads a backup and the cluster, and decides what to do. It changes nothing. The outcome of a
//! plan without options is the cluster's check, which the audit reports.
//! `apply` turns a plan into a restore, and takes its steps until it has ended.
//!
//! `schedule` runs every minute. It resumes restores that nobody works on, and checks each cluster once a day. Between
//! two checks, `watch` reads the newest backup every hour.

mod accept;
mod apply;
mod backups;
mod clean_up;
mod context;
mod drift;
#[cfg(test)]
mod example;
mod inventory;
mod keysets;
mod locks;
mod obstacles;
mod others;
mod plan;
mod report;
mod schedule;
mod stale;
mod tags;
mod watch;

use etcd_backup_aws::function::{Invocation, NONDESTRUCTIVE, is_from_aws};
use etcd_backup_aws::{Aws, control_plane, dlm, ec2};
use etcd_backup_core::backup::{Accepted, check_not_future};
use etcd_backup_core::bail;
use etcd_backup_core::cluster::Cluster;
use etcd_backup_core::dlm::pairs;
use etcd_backup_core::error::Error;
use etcd_backup_core::event::{Action, Event};
use etcd_backup_core::ids::{ClusterName, RestoreId};
use etcd_backup_core::record::Record;
use etcd_backup_core::response::{
    Acceptance, BackupList, CheckStatus, ClusterList, ListedBackup, Status, TakenSnapshot,
};
use etcd_backup_core::restore::{Hold, Keysets, Outdated, Problem, Restore, Warning};
use etcd_backup_core::settings::Settings;
use etcd_backup_core::state::{ClusterState, Uncertainty};
use etcd_backup_records::Records;
use futures::future::try_join;
use jiff::{SignedDuration, Timestamp};
use serde::Serialize;
use serde_json::{Value, json};

use crate::context::Context;
use crate::report::Report;

/// An event within this time after a restore may be a repetition of the one that began it.
const REPEATED_WITHIN: SignedDuration = SignedDuration::from_hours(1);

/// The response of an invocation.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub enum Response {
    /// About a plan, a restore or a drill.
    Status(Box<Status>),
    /// The response of `check`.
    Check(CheckStatus),
    /// The response of `list`.
    List(BackupList<ListedBackup>),
    /// The response of `list` without a cluster.
    Clusters(ClusterList),
    /// The response of `backup`.
    Taken(BackupList<TakenSnapshot>),
    /// The response of `accept`.
    Accept(Box<Acceptance>),
    /// For the schedule.
    Nothing {},
}

/// Whether an event could begin, resume or cancel a restore, or change which data a restore takes.
///
/// The schedule resumes restores, and anybody can imitate its event.
pub fn is_destructive(event: &Value) -> bool {
    is_from_aws(event)
        || Event::read(event).is_ok_and(|event| match event.action {
            Action::Restore | Action::Cancel => true,
            Action::Accept => !event.dry_run,
            Action::List | Action::Plan | Action::Check | Action::Status | Action::Drill | Action::Backup => false,
        })
}

/// Handles one invocation.
///
/// # Errors
///
/// If the event is refused. If a restore has begun, its problem is in the response instead.
pub async fn handle(aws: Aws, settings: Settings, invocation: Invocation) -> Result<Response, Error> {
    if invocation.is_nondestructive && is_destructive(&invocation.event) {
        bail!(
            InvalidEvent,
            "The alias {NONDESTRUCTIVE} doesn't begin, resume or cancel a restore, and accepts no change. Send this \
             event to the function without the alias."
        );
    }
    let context = Context::new(&aws, &settings, &invocation);
    if is_from_aws(&invocation.event) {
        schedule::run(context).await?;
        return Ok(Response::Nothing {});
    }
    if invocation.event == json!({"action": Action::List}) {
        return Ok(Response::Clusters(backups::list_clusters(context).await?));
    }
    let event = Event::read(&invocation.event)?;
    // This isn't in `Event::read`, because `is_destructive` must not depend on the clock.
    if let Some(Err(why)) = event.at.map(|at| check_not_future(at, Timestamp::now())) {
        bail!(InvalidEvent, "at: {why}");
    }
    if event.file.is_some() && !settings.is_local() {
        bail!(InvalidEvent, "file: the function reads no files. Run etcd-backup restore --file where the file is");
    }
    let settings = with_target_tags_of_policy(&aws, &settings, event.action).await;
    let context = Context { settings: &settings, ..context };
    if is_destructive(&invocation.event) {
        let action: &str = event.action.into();
        tracing::info!(action, reported_caller = context.caller_arn, "change requested");
    }
    let mut response = respond(context, &event).await.map_err(|problem| problem.error(&event, context.shell));
    // Say if the stack doesn't know the person's state store. A plan says that in its field `unchecked`.
    if let Ok(Response::List(list)) = &mut response {
        list.text.extend(context.shell.offer_local(|shell| event.command(shell)).map(|offer| format!("\n{offer}")));
    }
    response
}

/// Without a stack, takes the target tags from the DLM policy, because the command only knows the defaults.
///
/// With wrong ones, DLM would take snapshots of replaced volumes and of a drill's, and miss a lost member's new one.
/// If DLM can't be read, the plan has a warning. That must not stop a restore.
async fn with_target_tags_of_policy(aws: &Aws, settings: &Settings, action: Action) -> Settings {
    let mut settings = settings.clone();
    if settings.is_local()
        && matches!(action, Action::Plan | Action::Check | Action::Restore | Action::Drill | Action::Accept)
        && let Ok(policies) = dlm::policies(aws).await
        && let Some(policy) = policies.ours.first()
    {
        // Nobody may write or remove the tags of AWS.
        let tags = pairs(policy.details.target_tags()).into_iter().filter(|(key, _)| !key.starts_with("aws:"));
        settings.target_tags = tags.collect();
    }
    settings
}

async fn respond(context: Context<'_>, event: &Event) -> Result<Response, Problem> {
    let cluster = &event.cluster;
    let status = match (event.action, &event.restore_id) {
        (Action::List, _) => return Ok(Response::List(backups::list(context, event).await?)),
        (Action::Backup, _) => return Ok(Response::Taken(backups::take(context, cluster).await?)),
        (Action::Check, _) => return Ok(Response::Check(check(context, event).await?)),
        (Action::Accept, _) => return Ok(Response::Accept(accept::run(context, event).await?.into())),
        (Action::Plan, _) => only_plan(context, event).await,
        (Action::Restore, None) => restore_if_lost(context, event).await,
        (Action::Restore, Some(id)) => restore_by_id(context, event, id).await,
        (Action::Status, _) => show(context, event).await,
        (Action::Cancel, _) => cancel(context, event).await,
        (Action::Drill, _) => drill(context, event).await,
    };
    Ok(Response::Status(Box::new(status?)))
}

/// Notes that nobody works on the restore of a cluster any more, because the command was interrupted.
///
/// # Errors
///
/// If the record can't be read or saved.
pub async fn pause(aws: &Aws, settings: &Settings, cluster: &ClusterName) -> Result<(), Error> {
    let records = Records::new(aws, settings);
    let mut restores = records.restores(cluster).await?;
    if restores.unfinished().is_some() {
        restores.leased_until = Some(Timestamp::now());
        records.save(&mut restores).await?;
    }
    Ok(())
}

/// Copies a stack's accepted cluster to the records of the command.
///
/// # Errors
///
/// If the record can't be read or saved.
pub async fn copy_accepted(
    aws: &Aws,
    settings: &Settings,
    cluster: &ClusterName,
    of_stack: &Accepted,
) -> Result<(), Error> {
    Ok(Records::new(aws, settings).set_accepted(cluster, of_stack).await?)
}

/// Copies a stack's keysets to the records of the command, unless those have changed later.
///
/// # Errors
///
/// If the record can't be read or saved.
pub async fn copy_keysets(
    aws: &Aws,
    settings: &Settings,
    cluster: &ClusterName,
    of_stack: &Keysets,
) -> Result<(), Error> {
    let later = |own: Keysets| if own.noted_at > of_stack.noted_at { own } else { of_stack.clone() };
    Ok(Records::new(aws, settings).change_keysets(cluster, later).await?)
}

async fn check(context: Context<'_>, event: &Event) -> Result<CheckStatus, Problem> {
    let (check, _) = plan::check(context, event).await?;
    Ok(context.report(Action::Check).of_check(&check))
}

async fn only_plan(context: Context<'_>, event: &Event) -> Result<Status, Problem> {
    let (plan, _) = plan::make_and_keep(context, event).await?;
    let mut status = context.report(Action::Plan).of_plan(&plan, &plan.state, None);
    if plan.warnings.iter().any(|warning| matches!(warning, Warning::TakesOver(_))) {
        let volumes = context.with_retry(|| control_plane::volumes(context.aws, &event.cluster)).await?;
        status.other_restores = others::at_work(&volumes, &context.records.restores(&event.cluster).await?);
    }
    Ok(status)
}

/// Handles an event without an action. It only restores a cluster that has nothing to lose.
async fn restore_if_lost(context: Context<'_>, event: &Event) -> Result<Status, Problem> {
    let restores = || context.records.restores(&event.cluster);
    let record = apply::end_if_idle(context, context.with_retry(restores).await?).await?;
    if let Some(unfinished) = record.unfinished() {
        return status_in(context, event, &record, unfinished.id()).await;
    }
    let planned = plan::make_and_keep(context, event).await;
    if !event.copy && planned.as_ref().is_err_and(Problem::is_protokube) {
        let snapshots = context.with_retry(|| ec2::cluster_snapshots(context.aws, &event.cluster)).await?;
        if plan::may_copy_unasked(&Cluster::find(&event.cluster, &[], &snapshots), &record) {
            // This reads the record again, because the same event may have begun a restore during the refused plan.
            return Box::pin(restore_if_lost(context, &Event { copy: true, ..event.clone() })).await;
        }
    }
    let (plan, backup) = planned?;
    if let Some(hold) = &plan.hold {
        let may_be_repeated = hold.only_stops_event() || *hold == Hold::AlreadyRestored;
        let report = context.report(Action::Restore);
        return Ok(match record.latest() {
            Some(last) if may_be_repeated && last.done_at() > Some(report.now - REPEATED_WITHIN) => {
                report.of_plan_after(last, plan)
            }
            _ => report.of_plan(&plan, &plan.state, None),
        });
    }
    match apply::start(context, &plan, backup).await {
        // The same event was sent twice, and the other invocation was faster.
        Err(Problem::PlanOutdated(.., Outdated::OtherRestore)) => {
            let record = restores().await?;
            let id = record.latest().map_or(&plan.id, Restore::id);
            status_in(context, event, &record, id).await
        }
        record => status_in(context, event, &record?, &plan.id).await,
    }
}

/// Applies a plan, or resumes its restore.
async fn restore_by_id(context: Context<'_>, event: &Event, id: &RestoreId) -> Result<Status, Problem> {
    let records = context.records;
    let cluster = &event.cluster;
    let both = || try_join(records.restores(cluster), records.plans(cluster));
    let (restores, plans) = context.with_retry(both).await?;
    let record = if restores.find(id).is_some() {
        apply::resume(context, restores, id).await?
    } else if let Some(plan) = plans.find(id) {
        // A forgotten restore deletes what it has created. If it were only replaced, that would stay.
        apply::end_if_idle(context, restores).await?;
        apply::start(context, plan, None).await?
    } else if records.drills(cluster).await?.find(id).is_some() {
        return Err(Problem::IsDrill(id.clone()));
    } else {
        return Err(Problem::RestoreNotFound(id.clone()));
    };
    status_in(context, event, &record, id).await
}

/// Cancels the named restore or drill, or else the unfinished restore.
async fn cancel(context: Context<'_>, event: &Event) -> Result<Status, Problem> {
    let named = event.restore_id.as_ref();
    let mut record = context.records.restores(&event.cluster).await?;
    if named.is_some_and(|id| record.find(id).is_none()) {
        record = context.records.drills(&event.cluster).await?;
    }
    let id = named.or(record.unfinished().map(Restore::id)).ok_or(Problem::NothingToCancel)?.clone();
    let record = apply::cancel(context, record, &id).await?;
    status_in(context, event, &record, &id).await
}

/// Makes a drill, or resumes an unfinished one.
async fn drill(context: Context<'_>, event: &Event) -> Result<Status, Problem> {
    let drills = context.records.drills(&event.cluster).await?;
    let drills = apply::end_if_idle(context, drills).await?;
    let (drills, backup) = if drills.unfinished().is_some() {
        (drills, None)
    } else {
        let (plan, backup) = plan::make(context, event).await?;
        apply::begin_drill(context, plan, backup).await?
    };
    let id = drills.latest().ok_or(Problem::NeverRestored)?.id();
    let drills = apply::follow(context, &drills.key, id, backup).await?;
    let id = drills.latest().ok_or(Problem::NeverRestored)?.id();
    status_in(context, event, &drills, id).await
}

/// Responds about the named plan, restore or drill, or else about the latest restore.
async fn show(context: Context<'_>, event: &Event) -> Result<Status, Problem> {
    let records = context.records;
    let cluster = &event.cluster;
    let now = Timestamp::now();
    let (restores, plans) = tokio::try_join!(records.restores(cluster), records.plans(cluster))?;
    let id = event.restore_id.as_ref().or(restores.latest().map(Restore::id)).ok_or(Problem::NeverRestored)?;
    if restores.find(id).is_some() {
        status_in(context, event, &restores, id).await
    } else if let Some(plan) = plans.find(id) {
        let (state, inventory) = context.current_state(cluster).await;
        let outdated = apply::check_current(plan, &restores, now).err().or_else(|| match state {
            // The volumes weren't read, or the steps for a deleted cluster come first.
            ClusterState::Unknown(Uncertainty::Aws(_)) | ClusterState::Deleted(_) => None,
            _ => apply::check_volumes(plan, &inventory).err(),
        });
        let status = context.report(Action::Status).of_plan(plan, &state, outdated.as_ref());
        Ok(Status { other_restores: others::at_work(&inventory.volumes, &restores), ..status })
    } else {
        status_in(context, event, &records.drills(cluster).await?, id).await
    }
}

/// The response about a restore or a drill. Unless somebody works on it, this looks at the cluster first.
async fn status_in(
    context: Context<'_>,
    event: &Event,
    record: &Record<Restore>,
    id: &RestoreId,
) -> Result<Status, Problem> {
    let report = context.report(event.action);
    let mut restore = record.find(id).ok_or(Problem::RestoreNotFound(id.clone()))?.clone();
    let is_idle = record.is_idle(report.now) && restore.is_unfinished();
    if restore.is_running() && !is_idle && !report.is_paused(record, &restore) {
        return Ok(report.of_restore(record, &restore, None));
    }
    let (state, inventory) = context.current_state(&event.cluster).await;
    if is_idle {
        restore.foresee_end(&inventory.volumes, &state, report.now);
    }
    let has_skipped_clean_up = restore.cancelled.is_some() && (is_idle || restore.has_touched_cluster);
    if has_skipped_clean_up && !restore.has_leftovers() && !restore.is_in_use(&state) {
        let left = apply::leftovers(context.aws, &restore).await;
        restore.warnings.extend((!left.is_empty()).then_some(Warning::NotDeleted(left, None)));
    }
    let report = Report { is_replaced: others::have_replaced(&restore, &inventory.volumes), ..report };
    Ok(report.of_restore(record, &restore, Some(&state)))
}
