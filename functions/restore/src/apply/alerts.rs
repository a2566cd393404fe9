//! The messages about a restore to the alert topic. None of them holds the restore up.

use etcd_backup_aws::sns::{Alert, Matter, MessageType, Urgency};
use etcd_backup_core::event::Action;
use etcd_backup_core::ids::RestoreId;
use etcd_backup_core::record::Record;
use etcd_backup_core::response::Status;
use etcd_backup_core::restore::{Restore, Stage};
use etcd_backup_core::shell::Shell;
use etcd_backup_core::state::ClusterState;
use etcd_backup_records::Outbox;

use crate::context::Context;
use crate::report::Report;

/// Tells people that the latest restore has begun, while they can still cancel it, and which one it has replaced.
pub async fn announce_start(context: Context<'_>, record: &Record<Restore>, replaced: Option<RestoreId>) {
    if let Some(replaced) = replaced.and_then(|id| record.find(&id)) {
        publish(
            context,
            status_for_alert(context, record, replaced, None),
            Urgency::Info,
            "was replaced by another one",
        )
        .await;
    }
    if let Some(restore) = record.latest() {
        publish(context, status_for_alert(context, record, restore, None), Urgency::Info, "has begun").await;
    }
}

/// Sends the status of the latest restore to the alert topic. Whoever began it may no longer look.
pub async fn announce(context: Context<'_>, record: &Record<Restore>) {
    let Some(restore) = record.latest() else {
        return;
    };
    let (state, _) = context.current_state(restore.plan.cluster()).await;
    let status = status_for_alert(context, record, restore, Some(&state));
    if restore.is_drill {
        // The audit reports a failed drill. This line is the evidence for auditors.
        let cluster = &status.cluster;
        let drill = &status.restore_id;
        let backup = &status.backup.id;
        let passed = status.stage == Stage::Done;
        let problem = status.problem.map(String::from);
        return tracing::info!(%cluster, %drill, %backup, passed, seconds = status.seconds, problem, "drill ended");
    }
    let (severity, what) = match (restore.stage, restore.healthy) {
        (Stage::Replaced, _) => (Urgency::Info, "was replaced by another one"),
        (Stage::Done, Some(false)) => (Urgency::Warning, "is done, but etcd may not be healthy"),
        (Stage::Done, _) => (Urgency::Info, "is done"),
        (Stage::Cancelled, _) => (Urgency::Info, "was cancelled"),
        _ if restore.is_running() => (Urgency::Warning, "takes unusually long"),
        _ => (Urgency::Warning, "has a problem"),
    };
    publish(context, status, severity, what).await;
}

fn status_for_alert(
    context: Context<'_>,
    record: &Record<Restore>,
    restore: &Restore,
    state: Option<&ClusterState>,
) -> Status {
    // Those who read an alert don't have the profile of the person who began the restore, and may lack the command.
    let shell = &Shell { has_events: true, ..Shell::new(context.shell.region.clone()) };
    Report { shell, ..context.report(Action::Status) }.of_restore(record, restore, state)
}

async fn publish(context: Context<'_>, status: Status, severity: Urgency, what: &str) {
    let matter = Matter { severity, ..Matter::of_cluster(MessageType::Restore, &status.cluster) };
    let alert = Alert::new(matter, format!("The restore of {} {what}", status.cluster), status.text);
    if let Err(error) = Outbox::of_restores(context.aws, context.settings, &status.cluster).send(&alert).await {
        tracing::warn!("{error}");
    }
}
