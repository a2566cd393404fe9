//! Turns what the members of a cluster lack into findings.

use etcd_backup_core::advice::{Advice, advice};
use etcd_backup_core::backup::Doubtful;
use etcd_backup_core::cluster::is_quorum;
use etcd_backup_core::cluster::tags::OFF;
use etcd_backup_core::event::{Action, Event};
use etcd_backup_core::format::{NO_KOPS, count, list, utc};
use etcd_backup_core::health::{Filling, Member};
use etcd_backup_core::ids::{EtcdClusterName, MAIN};
use etcd_backup_core::shell::ShellCommand;
use etcd_backup_core::state::{ClusterState, Uncertainty, VolumeFault};
use itertools::{Itertools, chain};

use super::apply::to_clusters;
use super::state_store::backups_stopped;
use super::untagged;
use super::volumes::{has_wrong_tags, open_question, remove_from_cluster};
use crate::facts::cluster::{AuditedCluster, NEW_WITHIN};
use crate::model::cause::Cause;
use crate::model::effect::Effect;
use crate::model::finding::Finding;
use crate::model::source::Source::{Nodes, Records, Snapshots};
use crate::rules::locks::long_lock;
use crate::track::Context;

pub fn findings(context: &Context) -> Vec<Finding> {
    Vec::from_iter(chain!(
        to_clusters(context, cluster_deleted),
        to_clusters(context, volume_missing),
        to_clusters(context, volumes_detached),
        to_clusters(context, never_run)
    ))
}

fn cluster_deleted(context: &Context, cluster: &AuditedCluster) -> Option<Finding> {
    // Only the records show that a person has accepted the deletion.
    let (name, deletion) = (&cluster.name, cluster.deletion().filter(|_| context.account.has(Records))?);
    let message = format!("{name} has no etcd volumes any more. {} {}", deletion.text(), backups(cluster));
    let next_step = deletion
        .next_step(name, context.shell)
        .then("All steps that bring it back: etcd-backup explain deleted-cluster")
        .then(context.shell.offer_accept(name))
        .then(format!("To never hear of a short-lived cluster, add the tag {OFF}=off to its cloudLabels in kops."));
    Some(all_lost(cluster, message, next_step, Cause::ClusterDeleted).obstacle_if(true).causing(Effect::Deleted))
}

fn volume_missing(context: &Context, cluster: &AuditedCluster) -> Vec<Finding> {
    let AuditedCluster { name, health, .. } = cluster;
    let is_untagged = matches!(health.state(), ClusterState::Unknown(Uncertainty::Untagged(_)));
    if cluster.deletion().is_some() || cluster.is_restoring() || is_untagged || context.is_name_reused(cluster) {
        return Vec::new();
    }
    // Only snapshots show that etcd has filled a new volume.
    if !context.account.has(Snapshots) && health.all_members().any(|member| member.fault == Some(VolumeFault::Blank)) {
        return Vec::new();
    }
    let mut next_step = untagged::before(next_step(context, cluster), context, cluster);
    if let Some(question) = open_question(cluster) {
        // This replaces the topic `one-lost-member`, because that runbook runs kops without asking the question.
        let topic = Advice::default().topic("volume_tag_wrong");
        next_step = question.then("Only if a volume is still missing then:").then(next_step).then(topic);
    }
    if health.all_members().all(|member| member.volume.is_none()) {
        let effect = effect(context, cluster, &MAIN.into());
        let message = match effect {
            Effect::TagsLost(_) => format!("{name} is down, because no volume has its tags."),
            Effect::MayBeDown => format!("{name} has no etcd volumes any more, unless they have only lost their tags."),
            _ => format!("{name} is down. It has no etcd volumes any more."),
        };
        let finding = all_lost(cluster, format!("{message} {}", backups(cluster)), next_step, Cause::AllVolumesLost);
        return vec![finding.obstacle_if(cluster.backups.is_empty()).causing(effect)];
    }
    let (new, started): (Vec<_>, Vec<_>) = health.etcd_clusters().partition(|name| cluster.awaits_start(name));
    let losses = started.into_iter().flat_map(|name| of_etcd_cluster(context, cluster, name, &next_step)).collect_vec();
    // kops would also replace the volumes that had data.
    if losses.is_empty() {
        new.into_iter().filter_map(|name| of_new_etcd(context, cluster, name)).collect()
    } else {
        losses
    }
}

/// An etcd cluster that has never run only needs blank volumes.
fn of_new_etcd(context: &Context, cluster: &AuditedCluster, etcd_cluster: &EtcdClusterName) -> Option<Finding> {
    let (name, members) = (&cluster.name, cluster.health.members(etcd_cluster));
    members.iter().find(|member| !member.has_data())?;
    let message =
        format!("The etcd cluster {etcd_cluster} of {name} lacks volumes. It has never run, so no data is lost.");
    let untag = untag_failed(context, cluster);
    let create = "Before the next rolling update, let kops or Terraform create the volumes again.";
    let next_step = if has_wrong_tags(context, cluster) {
        advice!("First solve volume_tag_wrong, because kops would add a blank volume for that member. Then ask again:")
            .command(context.shell.audit(Some(name)))
    } else if untag.is_empty() {
        create.into()
    } else {
        advice!("kops takes a failed volume for a working one, so remove its tags:").commands(untag).then(create)
    };
    Some(Finding::warning(Cause::NewEtcdLacksVolumes, message, next_step).of_etcd_cluster(etcd_cluster))
}

/// The commands that take the failed volumes out of a cluster.
fn untag_failed(context: &Context, cluster: &AuditedCluster) -> Vec<ShellCommand> {
    let failed = cluster.health.all_members().filter(|member| member.fault == Some(VolumeFault::Failed));
    failed.filter_map(|member| Some(remove_from_cluster(context, cluster.volume_of(member)?))).collect()
}

/// What it means that an etcd cluster lacks volumes.
fn effect(context: &Context, cluster: &AuditedCluster, etcd_cluster: &EtcdClusterName) -> Effect {
    let health = &cluster.health;
    let members = health.members(etcd_cluster);
    if !health.needs_restore(etcd_cluster) && (!etcd_cluster.is_main() || health.has_proven_quorum(etcd_cluster)) {
        let lost = members.iter().filter(|member| !member.has_data()).count();
        Effect::MembersLost { etcd_cluster: etcd_cluster.clone(), lost, of: members.len() }
    } else if !health.needs_restore(etcd_cluster) || !context.sources.has_all(&Some(cluster.name.clone()), &[Nodes]) {
        Effect::MayBeDown
    } else if untagged::are_enough(context, cluster) {
        Effect::TagsLost(etcd_cluster.clone())
    } else {
        Effect::Down(etcd_cluster.clone())
    }
}

/// A lost cluster is news again if its backups go, too, or if it is deleted with its private keys.
fn all_lost(cluster: &AuditedCluster, message: String, next_step: Advice, cause: Cause) -> Finding {
    let has_no_backup = cluster.backups.is_empty() && !cluster.has_unlisted_backups;
    Finding::critical(if has_no_backup { Cause::LostWithoutBackup } else { cause }, message, next_step)
}

fn of_etcd_cluster(
    context: &Context,
    cluster: &AuditedCluster,
    etcd_cluster: &EtcdClusterName,
    next_step: &Advice,
) -> Vec<Finding> {
    let name = &cluster.name;
    let members = cluster.health.members(etcd_cluster);
    let needs_restore = cluster.health.needs_restore(etcd_cluster);
    let is_data_loss = etcd_cluster.is_main() && !cluster.health.has_proven_quorum(etcd_cluster);
    // No check is recorded without volumes of main and autoscaling groups, so the last one may still say "restorable".
    // Without a backup, the verdict has a finding of its own.
    let is_obstacle = matches!(cluster.health.state(), ClusterState::Deleted(_)) && !cluster.backups.is_empty();
    let effect = effect(context, cluster, etcd_cluster);
    let finding = |cause, message: String| {
        Finding::critical(cause, message, next_step.clone()).obstacle_if(is_obstacle).causing(effect.clone())
    };
    let all_have = |fault| members.iter().all(|member| member.fault == Some(fault));
    if all_have(VolumeFault::NoVolume) {
        let lack = if matches!(effect, Effect::TagsLost(_)) {
            "is down, because no volume has its tags"
        } else {
            "has no volumes"
        };
        let message = format!("The etcd cluster {etcd_cluster} of {name} {lack}.");
        return vec![finding(Cause::EtcdClusterLost { is_data_loss }, message).of_etcd_cluster(etcd_cluster)];
    }
    if all_have(VolumeFault::Blank) && needs_restore && etcd_cluster.is_main() {
        let message = format!("Blank volumes have replaced all volumes of {MAIN} of {name}. {}", backups(cluster));
        let next_step = next_step.clone().then(context.shell.offer_accept(name));
        return vec![Finding { next_step, ..finding(Cause::AllVolumesBlank, message) }.of_etcd_cluster(etcd_cluster)];
    }
    let so = if needs_restore { ", so etcd has lost its quorum" } else { "" };
    // The other members fill a blank volume, if enough of them are left.
    let may_be_filled = |member: &Member| {
        member.fault == Some(VolumeFault::Blank) && member.filling != Filling::Stuck && !needs_restore
    };
    let lost = members.iter().filter(|member| !member.has_data() && !may_be_filled(member));
    let findings = lost.filter_map(|Member { key, fault, .. }| {
        let fault = (*fault)?;
        Some(finding(Cause::MemberLost { fault, is_data_loss }, format!("{key} of {name} {fault}{so}.")).of_member(key))
    });
    findings.collect()
}

/// etcd has no quorum, but would have one if the control-plane nodes attached their volumes.
fn volumes_detached(context: &Context, cluster: &AuditedCluster) -> Option<Finding> {
    let health = &cluster.health;
    if !health.only_lacks_nodes() || cluster.has_never_run || cluster.is_stopped || cluster.is_restoring() {
        return None;
    }
    // Nodes that are replaced again and again are always starting. So the wait ends when etcd has been silent too long.
    if cluster.is_starting(context.now)
        && (!cluster.is_silent(&MAIN.into(), context.now) || !backups_stopped(context, cluster).is_empty())
    {
        return None;
    }
    let message = format!("{}: {}", cluster.name, health.state().text());
    let activities = context.shell.scaling_activities();
    let members = health.members(&MAIN.into());
    let next_step = if members.iter().all(Member::has_data) {
        advice!("Its volumes are still there. See why its control-plane nodes don't come back:")
    } else {
        let detached = members.iter().filter(|member| member.fault == Some(VolumeFault::Detached));
        let keys = list(detached.map(|member| &member.key));
        advice!("The volumes of {keys} are still there. See why their control-plane nodes don't come back:")
    }
    .command(activities);
    Some(Finding::critical(Cause::EtcdDown, message, next_step))
}

/// A new cluster has no data to lose. It must not get the file `etcd-cluster-created`, or its etcd would never start.
fn never_run(context: &Context, cluster: &AuditedCluster) -> Option<Finding> {
    let created_at = cluster.etcd.created_blank_at().filter(|_| cluster.has_never_run && !cluster.is_parked)?;
    let lacks_nodes = cluster.health.only_lacks_nodes();
    let is_late = lacks_nodes && !cluster.is_starting(context.now) || context.now > created_at + NEW_WITHIN;
    let message =
        format!("etcd of {} has never run, although kops created its volumes at {}.", cluster.name, utc(created_at));
    let next_step = if lacks_nodes {
        advice!("See why its control-plane nodes don't come up:").command(context.shell.scaling_activities())
    } else {
        "Read /var/log/etcd.log on a control-plane node.".into()
    };
    is_late.then(|| Finding::warning(Cause::NeverRun, message, next_step))
}

/// A sentence on what is left to restore from, and a line on the long lock.
fn backups(cluster: &AuditedCluster) -> String {
    let backups = &cluster.backups;
    let Some(newest) = backups.first() else {
        let is_unread = cluster.has_unlisted_backups;
        return if is_unread { "Its backups can't be read." } else { "No backup of it was found." }.to_owned();
    };
    let (backups, lock) = (count(backups.len(), "backup"), long_lock(cluster).unwrap_or_default());
    format!("It has {backups}, the newest from {}.{lock}", utc(newest.at))
}

/// What to do about the missing volumes of a cluster.
fn next_step(context: &Context, cluster: &AuditedCluster) -> Advice {
    let health = &cluster.health;
    let event = Event::new(Action::Plan, &cluster.name);
    let plan = advice!("Until that is done, {NO_KOPS}.").and(match cluster.doubt() {
        // A plan that names no backup would be refused.
        Some(doubt) => Doubtful { is_unacceptable: true, ..doubt }.refusal(&event.request(context.shell)),
        None => advice!("This shows the plan:").command(event.command(context.shell)),
    });
    if health.etcd_clusters().any(|name| health.needs_restore(name) && !cluster.awaits_start(name)) {
        return advice!("Restore the cluster.").and(plan);
    }
    if !health.has_proven_quorum(&MAIN.into()) {
        return advice!(
            "etcd may have lost its quorum, because another member's volume may be blank or damaged. If \
             kubectl gets no answer, restore the cluster."
        )
        .and(plan);
    }
    let members = health.members(&MAIN.into());
    let with_data = members.iter().filter(|member| member.has_data()).count();
    if !is_quorum(with_data, members.len() + cluster.only_listed_members().len()) {
        return advice!(
            "etcd may have lost its quorum, because it also counts members that kops has removed. That is uncertain, \
             so don't restore while kubectl works. If kubectl gets no answer, restore the cluster."
        )
        .and(plan);
    }
    let commands = untag_failed(context, cluster);
    let advice = if commands.is_empty() && health.only_lacks_nodes() {
        "The other members have the data, but etcd has no quorum until control-plane nodes attach their volumes. First \
         bring those nodes back, and then replace the member."
            .into()
    } else if commands.is_empty() {
        "The other members have all the data, so don't restore while kubectl works. Replace the member before another \
         one fails."
            .into()
    } else {
        advice!("kops takes a failed volume for a working one. Remove its tags, and audit again:").commands(commands)
    };
    advice.topic("one-lost-member")
}
