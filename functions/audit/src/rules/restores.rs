//! The rules about restores and drills.

use etcd_backup_core::advice::advice;
use etcd_backup_core::cluster::tags::RESTORE;
use etcd_backup_core::format::{NO_KOPS, sanitize, utc};
use etcd_backup_core::health::awaits_etcd_tag;
use etcd_backup_core::restore::{Restore, Stage, Warning};
use itertools::chain;

use super::apply::to_clusters;
use crate::facts::cluster::AuditedCluster;
use crate::model::cause::Cause;
use crate::model::finding::Finding;
use crate::track::Context;

pub fn findings(context: &Context) -> Vec<Finding> {
    Vec::from_iter(chain!(
        restore_unfinished(context),
        record_unreadable(context),
        to_clusters(context, between_volumes),
        to_clusters(context, drill_failed)
    ))
}

/// This looks at all records, because nothing else may be left of a cluster during its restore.
fn restore_unfinished(context: &Context) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (name, records) in &context.account.records {
        let cluster = context.clusters.get(name);
        let unfinished = match cluster {
            Some(cluster) => cluster.restores.unfinished(),
            None => records.restores.unfinished().filter(|_| !records.restores.is_idle(context.now)),
        };
        let Some(restore) = unfinished else {
            continue;
        };
        let is_down = cluster.is_some_and(|one| one.health.state().is_down() || one.health.is_between_volumes());
        // Only a stack has a schedule that resumes it.
        let is_at_work =
            restore.is_running() && (!context.settings.is_local() || records.restores.is_leased(context.now));
        if !restore.is_overdue(context.now) && (is_at_work || !is_down) {
            continue;
        }
        let message = format!(
            "The restore {} of {name} began at {} and is unfinished.{}",
            restore.id(),
            utc(restore.started_at),
            cluster.map_or_default(if_down),
        );
        let status = context.shell.etcd_backup("status", name);
        let next_step = advice!("See how to finish the restore. Until then, {NO_KOPS}:").command(status);
        findings.push(Finding::critical(Cause::RestoreUnfinished, message, next_step).of_cluster(name));
    }
    findings
}

/// A record that may have an unfinished restore, and can't be read. Nobody resumes that restore, and no other begins.
fn record_unreadable(context: &Context) -> Vec<Finding> {
    let of_existing = context.account.records.iter().filter(|(name, _)| context.clusters.contains_key(*name));
    let findings = of_existing.filter_map(|(name, records)| {
        let finding = Finding::critical(Cause::RestoresUnreadable, records.blocked_by.clone()?, "");
        Some(finding.of_cluster(name).obstacle_if(true))
    });
    findings.collect()
}

/// A restore that only the volumes show, because it is over, or because its record is somewhere else.
fn between_volumes(context: &Context, cluster: &AuditedCluster) -> Option<Finding> {
    if !cluster.health.is_between_volumes() || cluster.last_restore().is_some_and(Restore::is_unfinished) {
        return None;
    }
    let name = &cluster.name;
    let newest =
        cluster.all_volumes.iter().filter(|volume| awaits_etcd_tag(volume)).max_by_key(|volume| volume.created);
    let id = newest.and_then(|volume| volume.tags.get(RESTORE));
    let restore = id.map_or("A restore".to_owned(), |id| format!("The restore {}", sanitize(id)));
    let worker = if context.settings.is_local() { "this computer" } else { "the stack" };
    let message = format!("{restore} of {name} is unfinished, and {worker} doesn't work on it.{}", if_down(cluster));
    let next_step = advice!(
        "Unless somebody resumes it elsewhere, restore the cluster again. Until that is done, {NO_KOPS}. This shows \
         the plan:"
    )
    .command(context.shell.plan(name));
    Some(Finding::critical(Cause::RestoreUnfinished, message, next_step))
}

/// A further sentence if the cluster is down.
fn if_down(cluster: &AuditedCluster) -> String {
    let state = cluster.health.state();
    if state.is_down() { format!(" {}", state.text()) } else { String::new() }
}

/// Says why the latest drill has failed, unless a restore has written volumes since. Or says what it could not delete.
fn drill_failed(context: &Context, cluster: &AuditedCluster) -> Option<Finding> {
    let drill = cluster.last_drill()?;
    let (name, at, event) = (&cluster.name, utc(drill.started_at), &drill.plan.event);
    let leftovers = drill.warnings.iter().find(|warning| matches!(warning, Warning::NotDeleted(..)));
    let leftovers = leftovers.map(|warning| warning.text(event, context.shell));
    let next_step = advice!("When that is solved, repeat the drill:").command(context.shell.etcd_backup("drill", name));
    // A restore that copies volumes writes none, so it proves less than a drill.
    let written_at = cluster.last_restore().filter(|restore| !restore.plan.event.copy).and_then(Restore::done_at);
    if drill.stage == Stage::Done || written_at >= Some(drill.started_at) {
        let message = advice!("No further drill of {name} begins by itself after that of {at}.").then(leftovers?);
        return Some(Finding::warning(Cause::DrillLeftovers, message, next_step));
    }
    let why = drill.problem.as_ref().map(|problem| problem.text(event, context.shell));
    let message = advice!("{name} can't be restored, because its drill of {at} has failed:")
        .then(why.unwrap_or("It made no progress for two hours.".into()))
        .then(leftovers);
    Some(Finding::critical(Cause::DrillFailed, message, next_step).shown_at(drill.started_at).obstacle_if(true))
}
