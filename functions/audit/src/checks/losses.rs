//! The check for lost volumes, and advice on how to replace them.

use std::collections::BTreeSet;

use etcd_backup_core::backup::{Backup, Source};
use etcd_backup_core::format::NO_KOPS;
use etcd_backup_core::ids::{MAIN, MemberKey};
use etcd_backup_core::lock::{LONG_LOCK_DAYS, LockMode};
use etcd_backup_core::shell::ShellCommand;
use etcd_backup_core::state::{ClusterState, Lack};
use itertools::Itertools;
use jiff::Timestamp;

use super::locks::long_lock;
use super::volumes::remove_from_cluster;
use crate::cluster::{ClusterBackups, Loss};
use crate::context::Context;
use crate::finding::{Finding, Kind};
use crate::summary::ClusterSummary;

pub fn volume_missing(context: &Context, cluster: &ClusterBackups) -> Vec<Finding> {
    if let Some(finding) = deleted(context, cluster) {
        return vec![finding];
    }
    let name = &cluster.name;
    let etcd = &cluster.etcd;
    let losses = cluster.losses();
    let emptied = emptied(context, cluster);
    if !cluster.exists(context.now) || cluster.is_restoring() || losses.is_empty() && emptied.is_none() {
        return Vec::new();
    }
    let next_step = if losses.iter().all(|loss| loss.has_quorum) && emptied.is_none() {
        create_blank_volumes(context, cluster, &losses)
    } else {
        restore(context, cluster)
    };
    let finding = |message: String| Finding::critical(Kind::VolumeMissing, message, &next_step);
    if let Some(message) = emptied {
        return vec![finding(message).of_etcd_cluster(&MAIN.into())];
    }
    if etcd.volumes.is_empty() && cluster.untagged().is_empty() {
        let lacks =
            if *cluster.state() == ClusterState::Lost { "any more" } else { "that control-plane nodes can find" };
        let backups = ClusterSummary::new(context, cluster).latest();
        return vec![finding(format!("{name} has no etcd volumes {lacks}. It has {backups}."))];
    }
    let mut findings = Vec::new();
    for loss in &losses {
        let etcd_cluster = &loss.etcd_cluster;
        let with_volume = loss.members.values().filter(|lack| **lack != Lack::NoVolume).count();
        if with_volume == 0 && loss.members.len() >= cluster.members_of(etcd_cluster).len() {
            let message = format!("The etcd cluster {etcd_cluster} of {name} has no volumes.");
            findings.push(finding(message).with_cause("all").of_etcd_cluster(etcd_cluster));
            continue;
        }
        for (key, lack) in &loss.members {
            let message = match (lack, etcd.volumes.get(key)) {
                (Lack::Failed, Some(failed)) => format!("{}, the volume of {key} of {name}, has failed.", failed[0].id),
                _ => format!("{key} of {name} {lack}."),
            };
            findings.push(finding(message).of_member(key).with_cause(lack.to_string()));
        }
        if etcd_cluster.is_main() && !loss.has_quorum {
            let effect =
                Finding::critical(Kind::VolumeMissing, "etcd has lost its quorum, and the cluster is down.", "");
            findings.push(Finding { effect_of: Some(Kind::VolumeMissing), ..effect }.of_etcd_cluster(etcd_cluster));
        }
    }
    findings
}

/// The finding about a cluster that was deleted in the last days.
fn deleted(context: &Context, cluster: &ClusterBackups) -> Option<Finding> {
    let deletion = cluster.deletion()?;
    let name = &cluster.name;
    let backups = ClusterSummary::new(context, cluster).latest();
    let message = format!("{name} has no etcd volumes any more. It has {backups}. {}", deletion.text());
    let next_step = format!(
        "If {name} was deleted on purpose, do nothing: this finding ends 4 days after its last backup.\n{}{}\n{}",
        keep_snapshot(context, cluster, context.now).unwrap_or_default(),
        deletion.next_step(name, context.shell),
        etcd_backup_core::format::more("deleted-cluster")
    );
    Some(Finding::critical(Kind::VolumeMissing, message, next_step))
}

/// Says if blank volumes have taken the place of those with the data.
fn emptied(context: &Context, cluster: &ClusterBackups) -> Option<String> {
    cluster.blank_since()?;
    Some(format!(
        "All volumes of {MAIN} of {} are new, and those with the data are gone. It has {}. If the cluster was made \
         again on purpose, this finding ends when a check has read a new backup.",
        cluster.name,
        ClusterSummary::new(context, cluster).latest()
    ))
}

/// What to do if an etcd cluster has lost most of its volumes.
fn restore(context: &Context, cluster: &ClusterBackups) -> String {
    let name = &cluster.name;
    // Only if main has lost its data, its snapshots are all that is left.
    let losses = cluster.losses();
    let has_main =
        cluster.blank_since().is_none() && losses.iter().all(|loss| loss.has_quorum || !loss.etcd_cluster.is_main());
    let until = cluster.doubt().and_then(|doubt| doubt.earlier.as_ref()).map_or(context.now, |earlier| earlier.at);
    let keep = if has_main { None } else { keep_snapshot(context, cluster, until) };
    format!(
        "{}Restore the cluster. Until that is done, {NO_KOPS}, because they would create blank volumes. First \
         see what a restore would do:\n{}",
        keep.unwrap_or_default(),
        context.shell.plan(name)
    )
}

/// Lines on how to protect the newest snapshot from this time or before, and the newest that is known to be good.
///
/// `None` if the stack does that, or somebody has done it.
pub fn keep_snapshot(context: &Context, cluster: &ClusterBackups, until: Timestamp) -> Option<String> {
    if long_lock(context, cluster).is_some() {
        return None;
    }
    let mut snapshots = cluster.backups(context.now);
    snapshots.retain(|backup| backup.source != Source::StateStore && backup.at <= until);
    let good = snapshots.iter().filter(|one| cluster.verification(&one.id).is_some());
    let newest = snapshots.iter().max_by_key(|one| one.at)?;
    let kept = good.max_by_key(|one| one.at).into_iter().chain([newest]);
    let commands = kept.dedup().filter_map(|Backup { id, .. }| {
        let mode = LockMode::Governance.for_long_lock(cluster.locks.get(id.snapshot()?))?;
        let lock = context.shell.aws("ec2 lock-snapshot").option("--snapshot-id", id);
        Some(format!("{}\n", lock.option("--lock-mode", mode).option("--lock-duration", LONG_LOCK_DAYS)))
    });
    let commands: String = commands.collect();
    (!commands.is_empty()).then(|| {
        format!(
            "Lock the last backup for {LONG_LOCK_DAYS} days, so that neither DLM nor a person deletes it:\n{commands}"
        )
    })
}

/// What to do if most volumes of each etcd cluster are left, so that etcd still works.
fn create_blank_volumes(context: &Context, cluster: &ClusterBackups, losses: &[Loss]) -> String {
    let name = &cluster.name;
    let volumes = &cluster.etcd.volumes;
    let lost: Vec<&MemberKey> = losses.iter().flat_map(|loss| loss.members.keys()).collect();
    let mut steps = String::new();
    for failed in lost.iter().filter_map(|key| volumes.get(*key)).flatten() {
        steps += &format!(
            "Remove the tags of {}, because kops takes it for a working volume:\n{}\n",
            failed.id,
            remove_from_cluster(context, failed)
        );
    }
    steps += &format!(
        "Create blank volumes, with terraform apply if Terraform manages them. etcd fills them from the other \
         members:\n{}\n",
        ShellCommand::kops_update(name)
    );
    let of_same_node = |key: &MemberKey| lost.iter().any(|lost| lost.member == key.member);
    let nodes: BTreeSet<_> = volumes
        .iter()
        .filter(|(key, _)| of_same_node(key))
        .flat_map(|(_, volumes)| volumes)
        .filter_map(|volume| volume.attachment.as_ref())
        .map(|attachment| &attachment.instance)
        .chain(&cluster.idle_nodes)
        .collect();
    if !nodes.is_empty() {
        steps += "Then replace the control-plane node that had the lost volume. If there are several, wait until a new \
                  one is Ready before you terminate the next:\n";
    }
    for node in nodes {
        steps += &format!("{}\n", context.shell.terminate([node]));
    }
    steps += &format!(
        "If etcd doesn't fill a blank volume within 10 minutes, which happens before kops 1.35.2, restore the \
         cluster:\n{}",
        context.shell.plan(name)
    );
    steps
}
