//! The rules about the volumes that exist.

use etcd_backup_core::advice::{Advice, advice};
use etcd_backup_core::cluster::tags::{
    DLM_MANAGED, ETCD, INSTANCE_GROUP, ROLE_CONTROL_PLANE, ROLE_MASTER, TAGS_MAX, Tags,
};
use etcd_backup_core::cluster::{Volume, WrongTags, create_tags, delete_tags, keep_volume};
use etcd_backup_core::dlm::{DuplicateTag, is_our_schedule};
use etcd_backup_core::format::count;
use etcd_backup_core::shell::ShellCommand;
use etcd_backup_core::state::{ClusterState, Uncertainty};
use itertools::{Itertools, chain};

use super::apply::{to_clusters, to_volumes};
use super::deadlines::with_effect;
use crate::facts::cluster::AuditedCluster;
use crate::model::cause::Cause;
use crate::model::finding::{Finding, described};
use crate::model::source::Source::Dlm;
use crate::track::Context;

pub fn findings(context: &Context) -> Vec<Finding> {
    Vec::from_iter(chain!(
        volume_stops_dlm(context),
        to_volumes(context, volume_not_targeted),
        to_volumes(context, volume_would_be_deleted),
        to_volumes(context, volume_tag_wrong),
        to_volumes(context, too_many_tags),
        root_volumes_with_too_many_tags(context),
        to_clusters(context, volume_untagged),
        to_clusters(context, volume_unexplained)
    ))
}

/// The command after which control-plane nodes, kops and DLM don't find a volume any more.
pub fn remove_from_cluster(context: &Context, volume: &Volume) -> ShellCommand {
    let keys = context.settings.member_tag_keys(&volume.tags);
    delete_tags(context.shell, [&volume.id], &keys)
}

/// Asks whose data a volume has, if its `Name` and its etcd tag name two members.
///
/// Either tag may be the wrong one, and a command that guesses can take a running cluster down.
fn member_question(volume: &Volume) -> Option<Advice> {
    let (_, by_name) = volume.tags.owner()?;
    let by_etcd_tag = volume.tags.membership()?.ok()?.key.clone();
    (by_name != by_etcd_tag).then(|| {
        advice!(
            "The Name of {} says {by_name}, but its etcd tag says {by_etcd_tag}. Before anybody runs kops or replaces \
             a node, find out whose data it has, correct the wrong tag, and audit again.",
            volume.id
        )
        .topic("volume_tag_wrong")
    })
}

/// The [`member_question`] about an attached volume. Until it is answered, members may only seem lost or duplicated.
pub fn open_question(cluster: &AuditedCluster) -> Option<Advice> {
    cluster.volumes().filter(|volume| volume.attachment.is_some()).find_map(member_question)
}

/// Whether kops may not find a volume that a member has.
pub fn has_wrong_tags(context: &Context, cluster: &AuditedCluster) -> bool {
    cluster.health.all_members().any(|member| member.is_untagged)
        || cluster.volumes().any(|volume| volume_tag_wrong(context, volume).is_some())
}

/// The volumes that have lost their etcd tag. A restore removes it on purpose.
fn volume_untagged(context: &Context, cluster: &AuditedCluster) -> Vec<Finding> {
    if cluster.is_restoring() {
        return Vec::new();
    }
    let health = &cluster.health;
    let findings = health.all_members().filter(|member| member.is_untagged).filter_map(|member| {
        let (key, volume) = (&member.key, cluster.volume_of(member)?);
        let tag = format!("{ETCD}{}", key.etcd_cluster);
        let message = format!("{} lacks the tag {tag}. A new control-plane node won't find it.", described(volume));
        let members = health.members(&key.etcd_cluster).iter().map(|one| &one.key.member).join(",");
        let command = create_tags(context.shell, [&volume.id], &[(tag, format!("{}/{members}", key.member))].into());
        let next_step = advice!("Add the tag again before anybody replaces a control-plane node:").command(command);
        Some(Finding::critical(Cause::NoEtcdTag, message, next_step).of_volume(volume))
    });
    findings.collect()
}

/// A control-plane node has a volume whose tags name no member, and the members' volumes are no quorum.
///
/// Either etcd is down, or it runs on this volume, which has lost its tags.
fn volume_unexplained(context: &Context, cluster: &AuditedCluster) -> Option<Finding> {
    let ClusterState::Unknown(Uncertainty::Untagged(id)) = cluster.health.state() else {
        return None;
    };
    let is_reported = |volume: &Volume| volume.id == *id && volume_tag_wrong(context, volume).is_some();
    if cluster.is_restoring() || context.account.etcd_volumes().any(is_reported) {
        return None;
    }
    let message = format!(
        "Too few volumes have the tags of main of {}, and a control-plane node uses {id}, whose tags name no member.",
        cluster.name
    );
    let snapshots =
        context.shell.aws("ec2 describe-snapshots").option("--filters", format!("Name=volume-id,Values={id}"));
    let next_step = advice!(
        "If etcd runs on that volume, add its tags again before anybody replaces a node or runs kops. The volume's \
         snapshots have the tags:"
    )
    .command(snapshots.option("--query", "Snapshots[0].Tags"));
    Some(Finding::critical(Cause::UnknownVolume, message, next_step))
}

fn volume_would_be_deleted(context: &Context, volume: &Volume) -> Option<Finding> {
    let attachment = volume.attachment.as_ref()?;
    if !attachment.delete_on_termination {
        return None;
    }
    let message = format!(
        "EC2 deletes {} as soon as its control-plane node {} is replaced.",
        described(volume),
        attachment.instance
    );
    let keep = keep_volume(context.shell, attachment);
    let next_step = advice!("Keep the volume:").command(keep);
    Some(Finding::critical(Cause::DeletedWithNode, message, next_step).obstacle_if(true))
}

/// Whether a policy should take snapshots of a volume. While DLM can't be read, its snapshots show another policy.
fn is_targeted(context: &Context, volume: &Volume) -> bool {
    let by_other_policy = || {
        let (name, key) = volume.tags.owner()?;
        let mut own = context.clusters.get(&name)?.snapshots_of(&key).iter().filter(|one| one.volume_id == volume.id);
        let last = own.find(|one| one.schedule().is_some())?;
        (!is_our_schedule(last.schedule()?) && !context.settings.targets(&last.tags)).then_some(last)
    };
    context.settings.targets(&volume.tags)
        || context.account.other_policy_of(volume).is_some()
        || !context.account.has(Dlm) && by_other_policy().is_some()
}

fn volume_not_targeted(context: &Context, volume: &Volume) -> Option<Finding> {
    if is_targeted(context, volume) {
        return None;
    }
    let mut names = context.settings.target_tags.iter().map(|(key, value)| format!("{key}={value}"));
    let message =
        format!("DLM takes no snapshots of {}, because it lacks the tag {}.", described(volume), names.join(" or "));
    let next_step = match lost_target_tag(context, volume) {
        Some(tag) => {
            let command = create_tags(context.shell, [&volume.id], &[tag.clone()].into());
            advice!("Add the tag again:").command(command)
        }
        None => "Add a tag that all etcd volumes have to the stack's parameter TargetTags.".into(),
    };
    let finding = if context.is_unprepared() { Finding::warning } else { Finding::critical };
    Some(finding(Cause::NoTargetTag, message, next_step))
}

/// A target tag that the cluster's other volumes have, or that this one had. kops would remove any other.
fn lost_target_tag<'a>(context: &'a Context, volume: &Volume) -> Option<&'a (String, String)> {
    if is_targeted(context, volume) {
        return None;
    }
    let mut usual = tags_of_others(context, volume);
    usual.extend(context.taken_of(&volume.id).iter().map(|one| &*one.tags));
    context.settings.neutral_target_tags().find(|(key, value)| usual.iter().any(|tags| tags.get(key) == Some(value)))
}

/// The tags of the cluster's other etcd volumes.
fn tags_of_others<'a>(context: &'a Context, volume: &Volume) -> Vec<&'a Tags> {
    let cluster = volume.tags.owner().and_then(|(name, _)| context.clusters.get(&name));
    cluster
        .into_iter()
        .flat_map(AuditedCluster::volumes)
        .filter(|other| other.id != volume.id)
        .map(|other| &*other.tags)
        .collect()
}

fn volume_tag_wrong(context: &Context, volume: &Volume) -> Option<Finding> {
    let others = tags_of_others(context, volume);
    // A lost target tag is taken as present here, because `volume_not_targeted` reports it.
    let mut tags = volume.tags.clone();
    tags.extend(lost_target_tag(context, volume).cloned());
    // If all volumes have lost a tag, only their snapshots show it. kops itself drops the tag of the old role.
    let mut earlier = Tags::new();
    earlier.extend(context.taken_of(&volume.id).iter().map(|one| &one.tags).dedup().flat_map(|tags| Tags::clone(tags)));
    earlier.retain(|key, _| key != ROLE_MASTER || !tags.contains_key(ROLE_CONTROL_PLANE));
    let wrong = WrongTags::find(&tags, others, &earlier)?;
    let (name, problem, next_step, cause) = match member_question(volume) {
        Some(question) => (volume.id.to_string(), "its tags name two members".to_owned(), question, Cause::TwoMembers),
        None => (
            described(volume),
            wrong.problem(),
            wrong.next_step(&volume.id, context.shell),
            Cause::VolumeTags(wrong.values(&volume.tags)),
        ),
    };
    let message = format!("Control-plane nodes or kops may not find {name}: {problem}.");
    let finding = Finding::warning(cause, message, next_step);
    Some(with_effect(finding, context, [volume]))
}

/// DLM copies a volume's tags to each snapshot, and adds others.
fn too_many_tags(context: &Context, volume: &Volume) -> Option<Finding> {
    let added = context.settings.tags_to_add.iter().map(|(key, _)| key.as_str());
    let keys = chain!(volume.tags.keys().map(String::as_str), added, [DLM_MANAGED]);
    let needed = keys.filter(|key| !key.starts_with("aws:")).unique().count();
    let excess = needed.checked_sub(TAGS_MAX).filter(|excess| *excess > 0)?;
    let message = format!(
        "The snapshots of {} would need {needed} tags, and EC2 allows {TAGS_MAX}. So DLM may fail to take them.",
        described(volume)
    );
    let next_step = advice!("Remove {} of your own from the volume, or from TagsToAdd.", count(excess, "tag"));
    Some(Finding::warning(Cause::TagLimit, message, next_step))
}

/// One finding for each cluster, because each rolling update brings other root volumes with the same tags.
fn root_volumes_with_too_many_tags(context: &Context) -> Vec<Finding> {
    let is_of_node = |volume: &&Volume| volume.tags.contains_key(INSTANCE_GROUP) && volume.tags.owner().is_none();
    let targeted = context.account.volumes.iter().filter(|volume| context.settings.targets(&volume.tags));
    let findings = targeted.filter(is_of_node).filter_map(|volume| {
        let name = volume.tags.cluster().filter(|name| context.clusters.contains_key(name))?;
        Some(too_many_tags(context, volume)?.of_cluster(&name))
    });
    findings.unique_by(|finding| finding.cluster.clone()).collect()
}

/// These findings have no cluster, because one volume stops the snapshots of all clusters.
fn volume_stops_dlm(context: &Context) -> Vec<Finding> {
    // Without a stack, nobody has asked for snapshots.
    let new = if context.settings.is_local() { Finding::warning } else { Finding::critical };
    let finding = |tag: &DuplicateTag| Finding {
        volume_id: tag.volumes.iter().exactly_one().ok().cloned(),
        ..new(Cause::TagStopsDlm(tag.key.clone()), tag.problem(), tag.next_step(context.shell))
    };
    context.account.duplicate_tags.iter().map(finding).collect()
}
