//! `restore` brings the etcd of a kops cluster back from a backup.
//!
//! [`plan`] makes a plan: it reads a backup and the cluster, and decides what to do. It changes nothing.
//! [`carry_out`] turns a plan into a restore, and takes its steps until it has ended.
//!
//! [`schedule`] runs every minute. It goes on with restores that nobody works on, and checks each cluster once a day.

mod backups;
mod carry_out;
#[cfg(test)]
mod example;
mod inventory;
mod obstacles;
mod plan;
mod schedule;
mod tags;

use std::time::Duration;

use backon::{ConstantBuilder, Retryable};
use etcd_backup_aws::Aws;
use etcd_backup_aws::function::{Invocation, is_from_aws};
use etcd_backup_backups::records::Records;
use etcd_backup_core::answer::{BackupList, ListedBackup, Status, TakenSnapshot};
use etcd_backup_core::bail;
use etcd_backup_core::command::Commands;
use etcd_backup_core::error::Error;
use etcd_backup_core::event::{Action, Event};
use etcd_backup_core::ids::{ClusterName, RestoreId};
use etcd_backup_core::problem::{Outdated, Problem};
use etcd_backup_core::record::Record;
use etcd_backup_core::report::Report;
use etcd_backup_core::restore::{Reason, Restore, Stage};
use etcd_backup_core::settings::Settings;
use jiff::{SignedDuration, Timestamp};
use serde::Serialize;

/// The time that an invocation keeps in reserve for its last write.
const RESERVE: SignedDuration = SignedDuration::from_secs(10);
/// Temporary failures of AWS are repeated for at least 5 minutes.
const PATIENCE: ConstantBuilder = ConstantBuilder::new()
    .with_delay(Duration::from_secs(10))
    .with_max_times(30);

/// The answer of an invocation.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub enum Answer {
    /// About a plan, a restore or a drill.
    Status(Box<Status>),
    /// The answer of `list`.
    List(BackupList<ListedBackup>),
    /// The answer of `backup`.
    Taken(BackupList<TakenSnapshot>),
    /// For the schedule.
    Nothing {},
}

/// What all parts of an invocation need.
#[derive(Clone, Copy)]
struct Context<'a> {
    aws: &'a Aws,
    settings: &'a Settings,
    records: Records<'a>,
    commands: &'a Commands,
    /// When the invocation must be over.
    deadline: Timestamp,
}

impl<'a> Context<'a> {
    fn new(aws: &'a Aws, settings: &'a Settings, invocation: &'a Invocation) -> Self {
        Self {
            aws,
            settings,
            records: Records::new(aws, settings),
            commands: &invocation.commands,
            deadline: invocation.deadline - RESERVE,
        }
    }

    fn time_left(self) -> Duration {
        Duration::try_from(self.deadline.duration_since(Timestamp::now())).unwrap_or_default()
    }

    fn report(self, action: Action) -> Report<'a> {
        let (commands, now) = (self.commands, Timestamp::now());
        Report {
            action,
            commands,
            has_schedule: !self.settings.is_local(),
            now,
        }
    }

    /// Repeats work while AWS fails temporarily, for longer than the SDK does.
    async fn patiently<T, Work: Future<Output = Result<T, Problem>>>(
        self,
        work: impl FnMut() -> Work,
    ) -> Result<T, Problem> {
        let may_repeat = |problem: &Problem| {
            problem.outage().is_some() && self.time_left() > Duration::from_secs(60)
        };
        work.retry(PATIENCE).when(may_repeat).await
    }
}

/// Handles one invocation.
///
/// # Errors
///
/// If the event is refused. If a restore has begun, its problem is in the answer instead.
pub async fn handle(aws: Aws, settings: Settings, invocation: Invocation) -> Result<Answer, Error> {
    if settings.records.is_none() {
        bail!(
            InvalidSetting,
            "RESTORES_TABLE=\"\": expected the name of the DynamoDB table for the records of restores"
        );
    }
    let context = Context::new(&aws, &settings, &invocation);
    if is_from_aws(&invocation.event) {
        schedule::run(context).await?;
        return Ok(Answer::Nothing {});
    }
    let event = Event::read(&invocation.event)?;
    let status = |status| Answer::Status(Box::new(status));
    let answer = match (event.action, &event.restore_id) {
        (Action::List, _) => backups::list(context, &event.cluster)
            .await
            .map(Answer::List),
        (Action::Backup, _) => backups::take(context, &event.cluster)
            .await
            .map(Answer::Taken),
        (Action::Plan, _) => only_plan(context, &event).await.map(status),
        (Action::Restore, None) => restore_if_lost(context, &event).await.map(status),
        (Action::Restore, Some(id)) => restore_by_id(context, &event, id).await.map(status),
        (Action::Status, _) => show(context, &event).await.map(status),
        (Action::Cancel, _) => cancel(context, &event).await.map(status),
        (Action::Drill, _) => drill(context, &event).await.map(status),
    };
    answer.map_err(|problem| problem.error(&event, context.commands))
}

/// Makes the daily check of these clusters now, or of all if none is named. Without a stack, no schedule does that.
///
/// # Errors
///
/// If the clusters can't be listed, or the outcome can't be recorded. A problem of a cluster is such an outcome.
pub async fn check_now(
    aws: &Aws,
    settings: &Settings,
    invocation: &Invocation,
    mut clusters: Vec<ClusterName>,
) -> Result<(), Error> {
    let context = Context::new(aws, settings, invocation);
    if clusters.is_empty() {
        clusters.extend(schedule::find_clusters(context).await?.into_keys());
    }
    for cluster in &clusters {
        let checks = context.records.checks(cluster).await?;
        let checked = schedule::check(context, checks, false).await;
        checked.map_err(|problem| {
            problem.error(&Event::new(Action::Plan, cluster), context.commands)
        })?;
    }
    Ok(())
}

async fn only_plan(context: Context<'_>, event: &Event) -> Result<Status, Problem> {
    let (plan, _) = plan::make_and_keep(context, event).await?;
    Ok(context.report(Action::Plan).of_plan(&plan, None))
}

/// Handles an event without an action. It only restores a cluster that has nothing to lose.
async fn restore_if_lost(context: Context<'_>, event: &Event) -> Result<Status, Problem> {
    let restores = || async { Ok(context.records.restores(&event.cluster).await?) };
    let record = carry_out::end_if_idle(context, context.patiently(restores).await?).await?;
    if let Some(unfinished) = record.unfinished() {
        return status_in(context, event, &record, unfinished.id());
    }
    let (plan, backup) = plan::make_and_keep(context, event).await?;
    if plan.remains.is_some() {
        return Ok(context.report(Action::Restore).of_plan(&plan, None));
    }
    match carry_out::start(context, &plan, backup).await {
        // The same event was sent twice, and the other invocation was faster.
        Err(Problem::PlanOutdated(.., Outdated::OtherRestore)) => {
            let record = restores().await?;
            status_in(
                context,
                event,
                &record,
                record.latest().map_or(&plan.id, Restore::id),
            )
        }
        record => status_in(context, event, &record?, &plan.id),
    }
}

/// Carries out a plan, or goes on with its restore.
async fn restore_by_id(
    context: Context<'_>,
    event: &Event,
    id: &RestoreId,
) -> Result<Status, Problem> {
    let Context { records, .. } = context;
    let both = || async {
        Ok(tokio::try_join!(
            records.restores(&event.cluster),
            records.plans(&event.cluster)
        )?)
    };
    let (restores, plans) = context.patiently(both).await?;
    let record = if restores.find(id).is_some() {
        carry_out::go_on(context, restores, id).await?
    } else {
        let plan = plans.entries.iter().find(|plan| plan.id == *id);
        if plan.is_some() {
            // A forgotten restore deletes what it has created. If it were only replaced, that would stay.
            carry_out::end_if_idle(context, restores).await?;
        }
        carry_out::start(
            context,
            plan.ok_or(Problem::RestoreNotFound(id.clone()))?,
            None,
        )
        .await?
    };
    status_in(context, event, &record, id)
}

async fn cancel(context: Context<'_>, event: &Event) -> Result<Status, Problem> {
    let mut record = context.records.restores(&event.cluster).await?;
    if event
        .restore_id
        .as_ref()
        .is_some_and(|id| record.find(id).is_none())
    {
        record = context.records.drills(&event.cluster).await?;
    }
    let unfinished = record.unfinished().map(Restore::id);
    let id = unfinished.filter(|id| event.restore_id.as_ref().is_none_or(|named| named == *id));
    let id = id.ok_or(Problem::NothingToCancel)?.clone();
    status_in(
        context,
        event,
        &carry_out::cancel(context, record, &id).await?,
        &id,
    )
}

/// Makes a drill, or goes on with an unfinished one.
async fn drill(context: Context<'_>, event: &Event) -> Result<Status, Problem> {
    let drills =
        carry_out::end_if_idle(context, context.records.drills(&event.cluster).await?).await?;
    let drills = match drills.unfinished() {
        Some(unfinished) => carry_out::follow(context, &drills.key, unfinished.id(), None).await?,
        None => {
            let (plan, backup) = plan::make(context, event).await?;
            carry_out::drill(context, plan, backup).await?
        }
    };
    let id = drills.latest().ok_or(Problem::NeverRestored)?.id();
    status_in(context, event, &drills, id)
}

/// Answers about the named plan, restore or drill. Without an id: about an unfinished restore, or else the latest of the first two.
async fn show(context: Context<'_>, event: &Event) -> Result<Status, Problem> {
    let (records, cluster, now) = (context.records, &event.cluster, Timestamp::now());
    let (restores, plans) = tokio::try_join!(records.restores(cluster), records.plans(cluster))?;
    let (restore, plan) = (restores.latest(), plans.latest());
    let is_shown = |restore: &&Restore| {
        restore.is_unfinished() || plan.is_none_or(|plan| plan.made_at <= restore.stage_began_at)
    };
    let latest = restore
        .filter(is_shown)
        .map(Restore::id)
        .or(plan.map(|plan| &plan.id));
    let id = event
        .restore_id
        .as_ref()
        .or(latest)
        .ok_or(Problem::NeverRestored)?;
    if restores.find(id).is_some() {
        return status_in(context, event, &restores, id);
    }
    match plans.entries.iter().find(|plan| plan.id == *id) {
        Some(plan) => {
            let outdated = carry_out::check_current(plan, &restores, now).err();
            Ok(context
                .report(event.action)
                .of_plan(plan, outdated.as_ref()))
        }
        None => status_in(context, event, &records.drills(cluster).await?, id),
    }
}

/// The answer about a restore or a drill. One that is idle is shown as cancelled, because it will never go on.
fn status_in(
    context: Context<'_>,
    event: &Event,
    record: &Record<Restore>,
    id: &RestoreId,
) -> Result<Status, Problem> {
    let (report, mut record) = (context.report(event.action), record.clone());
    if record.is_idle(report.now)
        && let Some(idle) = record.entries.last_mut()
    {
        idle.cancel(Reason::Idle, report.now);
        idle.begin_stage(Stage::Cancelled, report.now);
    }
    let restore = record
        .find(id)
        .ok_or(Problem::RestoreNotFound(id.clone()))?;
    Ok(report.of_restore(&record, restore))
}
