//! Turns what the members of a cluster lack into findings.

use std::collections::BTreeSet;

use etcd_backup_core::advice::{Advice, advice};
use etcd_backup_core::format::{NO_KOPS, count, utc};
use etcd_backup_core::health::Member;
use etcd_backup_core::ids::{EtcdClusterName, MAIN};
use etcd_backup_core::shell::ShellCommand;
use etcd_backup_core::state::{ClusterState, Lack, Uncertainty};
use itertools::Itertools;

use super::locks::long_lock;
use super::volumes::remove_from_cluster;
use crate::cluster::AuditedCluster;
use crate::context::Context;
use crate::finding::{Finding, Kind};

pub fn volume_missing(context: &Context, cluster: &AuditedCluster) -> Vec<Finding> {
    let AuditedCluster { name, health, .. } = cluster;
    if let Some(deletion) = cluster.deletion() {
        let message = format!("{name} has no etcd volumes any more. {} {}", deletion.text(), backups(cluster));
        let next_step = advice!("If that was on purpose, do nothing: this finding ends 4 days after its last backup.")
            .then(deletion.next_step(name, context.shell))
            .then("All steps that bring it back: etcd-backup explain deleted-cluster");
        return vec![Finding::critical(Kind::VolumeMissing, message, next_step).obstacle_if(true)];
    }
    if cluster.is_restoring() || matches!(health.state(), ClusterState::Unknown(Uncertainty::Untagged(_))) {
        return Vec::new();
    }
    let next_step = if health.etcd_clusters().any(|etcd_cluster| health.needs_restore(etcd_cluster)) {
        let plan = context.shell.plan(name);
        advice!("Restore the cluster. Until that is done, {NO_KOPS}. This shows the plan:").command(plan)
    } else {
        replace_volumes(context, cluster)
    };
    if health.all_members().all(|member| member.volume.is_none()) {
        let message = format!("{name} has no etcd volumes any more. {}", backups(cluster));
        let finding = Finding::critical(Kind::VolumeMissing, message, next_step);
        return vec![finding.obstacle_if(cluster.backups.is_empty())];
    }
    health.etcd_clusters().flat_map(|etcd_cluster| of_etcd_cluster(cluster, etcd_cluster, &next_step)).collect()
}

fn of_etcd_cluster(cluster: &AuditedCluster, etcd_cluster: &EtcdClusterName, next_step: &Advice) -> Vec<Finding> {
    let name = &cluster.name;
    let members = cluster.health.members(etcd_cluster);
    let needs_restore = cluster.health.needs_restore(etcd_cluster);
    let finding = |message: String| Finding::critical(Kind::VolumeMissing, message, next_step.clone());
    let all_have = |lack| members.iter().all(|member| member.lack == Some(lack));
    if all_have(Lack::NoVolume) {
        let message = format!("The etcd cluster {etcd_cluster} of {name} has no volumes.");
        return vec![finding(message).with_cause(format!("{name} all")).of_etcd_cluster(etcd_cluster)];
    }
    if all_have(Lack::Blank) && needs_restore {
        let message = format!("Blank volumes have replaced all those of {MAIN} of {name}. {}", backups(cluster));
        return vec![finding(message).of_etcd_cluster(etcd_cluster)];
    }
    let effect = if needs_restore { ", so etcd has lost its quorum" } else { "" };
    // The other members fill a blank volume, if enough of them are left.
    let lost =
        members.iter().filter(|member| !member.has_data() && (needs_restore || member.lack != Some(Lack::Blank)));
    let findings = lost.filter_map(|Member { key, lack, .. }| {
        let lack = (*lack)?;
        Some(finding(format!("{key} of {name} {lack}{effect}.")).of_member(key).with_cause(format!("{name} {lack}")))
    });
    findings.collect()
}

/// etcd has no quorum, but would have one if the control-plane nodes attached their volumes.
pub fn volumes_detached(context: &Context, cluster: &AuditedCluster) -> Option<Finding> {
    let (health, main) = (&cluster.health, &MAIN.into());
    let is_known = !matches!(health.state(), ClusterState::Unknown(_));
    if health.has_quorum(main) || health.needs_restore(main) || !is_known || cluster.is_restoring() {
        return None;
    }
    let message = format!("{}: {}", cluster.name, health.state().text());
    let activities = context.shell.scaling_activities();
    let next_step =
        advice!("Its data is still there. See why its control-plane nodes don't come back:").command(activities);
    Some(Finding::warning(Kind::EtcdWarning, message, next_step))
}

/// A sentence on what is left to restore from, and a line on the long lock.
fn backups(cluster: &AuditedCluster) -> String {
    let Some(newest) = cluster.backups.first() else {
        return "No backup of it was found.".to_owned();
    };
    let (backups, lock) = (count(cluster.backups.len(), "backup"), long_lock(cluster).unwrap_or_default());
    format!("It has {backups}, the newest from {}.{lock}", utc(newest.at))
}

/// What to do if most volumes of each etcd cluster are left, so that etcd still works.
fn replace_volumes(context: &Context, cluster: &AuditedCluster) -> Advice {
    let members = || cluster.health.all_members();
    let with_lack = |lack| members().filter(move |member| member.lack == Some(lack));
    let failed = with_lack(Lack::Failed).filter_map(|member| cluster.volume_of(member));
    let commands = failed.map(|volume| remove_from_cluster(context, volume)).collect_vec();
    if !commands.is_empty() {
        return advice!("kops takes a failed volume for a working one. Remove its tags, and audit again:")
            .commands(commands);
    }
    // The node of a lost volume has the member's other volumes, or none at all.
    let lost = BTreeSet::from_iter(with_lack(Lack::NoVolume).map(|member| &member.key.member));
    let holder = |member: &Member| Some(&cluster.volume_of(member)?.attachment.as_ref()?.instance);
    let mut nodes = BTreeSet::from_iter(cluster.nodes.iter().filter(|(_, node)| node.runs_etcd).map(|(id, _)| id));
    nodes.retain(|node| members().all(|member| holder(member) != Some(node)));
    nodes.extend(members().filter(|member| lost.contains(&member.key.member)).filter_map(holder));
    let terminations = nodes.into_iter().map(|node| context.shell.terminate([node]));
    advice!("etcd still works. Create a blank volume for it to fill, and replace the node, one at a time:")
        .command(ShellCommand::kops_update(&cluster.name))
        .commands(terminations)
}
