//! The rules about snapshots that nobody deletes.

use std::collections::BTreeSet;

use etcd_backup_core::advice::advice;
use etcd_backup_core::ids::ClusterName;
use itertools::{Itertools, iproduct};

use super::apply::to_clusters;
use crate::facts::cluster::AuditedCluster;
use crate::model::cause::Cause;
use crate::model::finding::{Finding, described};
use crate::model::kind::Kind;
use crate::track::Context;

/// Nine rolling updates of three nodes leave more snapshots than this. They then cost over twice as much as the backups.
const EXPIRED_ORPHANS_MAX: usize = 1_000;

pub fn findings(context: &Context) -> Vec<Finding> {
    to_clusters(context, snapshots_pile_up)
}

/// A volume has more snapshots past a schedule's retention than the settings keep.
///
/// Fewer are no finding, because one stays after each long lock.
fn snapshots_pile_up(context: &Context, cluster: &AuditedCluster) -> Vec<Finding> {
    let account = context.account;
    let Some(policy) = account.adopted_policy().filter(|_| cluster.is_running()) else {
        return Vec::new();
    };
    // While its schedule exists and its volume is targeted, a snapshot is only an orphan if it is past the retention.
    let targeted = cluster.etcd.volumes.values().flatten().filter(|volume| policy.targets(&volume.tags));
    let schedules = context.settings.schedules().filter(|schedule| policy.schedule(schedule).is_some());
    let mut findings = Vec::new();
    for (schedule, volume) in iproduct!(schedules, targeted) {
        let orphans = context.orphans.get(&volume.id).into_iter().flatten().map(|(snapshot, _)| snapshot);
        let overdue = orphans.filter(|one| account.has_taken(one) && one.schedule() == Some(schedule.name));
        let unlocked = overdue.filter(|one| !account.locks.contains_key(&one.id)).collect_vec();
        // After a retention is lowered, a working DLM leaves the snapshots that have the old age limit, or a lock.
        let are_from_before_change =
            unlocked.iter().all(|one| (policy.created..policy.modified).contains(&one.started));
        if unlocked.len() <= schedule.retain_count as usize || are_from_before_change {
            continue;
        }
        let message = format!(
            "DLM hasn't deleted {} snapshots of {} that are past the retention of \"{}\". They cost money.",
            unlocked.len(),
            described(volume),
            schedule.name
        );
        let next_step = advice!("Look in CloudTrail for failed calls of DeleteSnapshot. To see what can be deleted:")
            .command(context.shell.prune(&cluster.name).words("--dry-run"));
        let cause = Cause::Surplus(schedule.kind());
        findings.push(Finding::warning(cause, message, next_step).of_volume(volume));
    }
    findings
}

/// A cluster has many snapshots that only `prune` deletes. `others` are the findings of all other rules.
pub fn orphans_pile_up(context: &Context, others: &[Finding]) -> Vec<Finding> {
    let lost = possibly_lost(others);
    // `prune` refuses a cluster that doesn't run. For a deleted one, it would delete the last backups.
    let running = context.clusters.values().filter(|cluster| cluster.is_running() && !lost.contains(&cluster.name));
    let findings = running.filter_map(|AuditedCluster { name, .. }| {
        let number = context.expired_orphans.get(name).filter(|number| **number > EXPIRED_ORPHANS_MAX)?;
        let message = format!(
            "{name} has {number} snapshots that are past their retention, and that DLM will never delete, for example \
             of replaced nodes. They cost money, and count for the Region's quota."
        );
        let next_step = advice!("To see what can be deleted:").command(context.shell.prune(name).words("--dry-run"));
        Some(Finding::warning(Cause::Orphans, message, next_step).of_cluster(name))
    });
    findings.collect()
}

/// The clusters that may be lost. Their orphaned snapshots are their backups, so they aren't offered for deletion.
pub fn possibly_lost(findings: &[Finding]) -> BTreeSet<&ClusterName> {
    let losses = findings.iter().filter(|found| matches!(found.kind(), Kind::VolumeMissing | Kind::NotRestorable));
    losses.flat_map(Finding::all_clusters).collect()
}
