//! Finds what would keep a restore from replacing the control-plane nodes and their volumes safely.
//!
//! A plan checks this, and a restore checks it again before it changes the cluster.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use etcd_backup_aws::control_plane;
use etcd_backup_core::cluster::tags::{Membership, Tags, is_known_to_role};
use etcd_backup_core::cluster::{ControlPlaneGroup, Volume, WrongTags, has_etcd_tag};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::format::Truncated;
use etcd_backup_core::ids::{InstanceId, VolumeId};
use etcd_backup_core::restore::{Duplicate, Obstacle, Plan, Problem, Warning};
use etcd_backup_core::settings::Settings;
use futures::future::join_all;

use crate::context::Context;
use crate::inventory::Inventory;
use crate::tags;

/// Auto Scaling replaces a control-plane node only if none of these processes is suspended.
const REPLACING_PROCESSES: [&str; 4] = ["Launch", "Terminate", "HealthCheck", "ReplaceUnhealthy"];

/// Checks that the control-plane nodes can be replaced without losing a volume.
///
/// `is_own` says whether the restore knows a volume. Returns a warning if an image could not be looked up.
pub async fn check_control_plane(
    context: Context<'_>,
    plan: &Plan,
    inventory: &Inventory,
    is_own: impl Fn(&VolumeId) -> bool,
) -> Result<Option<Warning>, Problem> {
    let Context { aws, settings, .. } = context;
    check_attachments(inventory, is_own)?;
    let groups = inventory.groups_for(plan.members.keys());
    let image = async |group: &ControlPlaneGroup| (group.name.clone(), control_plane::missing_image(aws, group).await);
    let protected = control_plane::protected(aws, &inventory.control_plane_nodes);
    let (protected, missing_images) = tokio::join!(protected, join_all(groups.iter().map(image)));
    let warning = check_replacement(plan, inventory, &Details { protected: protected?, missing_images }, settings)?;
    let ids: BTreeSet<InstanceId> = inventory.control_plane_nodes.keys().cloned().collect();
    if !ids.is_empty() && !control_plane::may_terminate(aws, &ids).await? {
        return Err(Problem::ControlPlane([Obstacle::Forbidden].into_iter().collect()));
    }
    Ok(warning)
}

/// What the inventory lacks about the control plane.
#[derive(Default)]
struct Details {
    /// The nodes that can't be terminated.
    protected: BTreeSet<InstanceId>,
    /// For each autoscaling group, its image if that is gone.
    missing_images: Vec<(String, Result<Option<String>, AwsError>)>,
}

/// Fails with all obstacles. Returns a warning if an image could not be looked up.
fn check_replacement(
    plan: &Plan,
    inventory: &Inventory,
    details: &Details,
    settings: &Settings,
) -> Result<Option<Warning>, Problem> {
    let mut found = of_groups(plan, inventory, &details.protected);
    found.extend(out_of_reach(plan, inventory, settings));
    let mut warning = None;
    for (group, image) in details.missing_images.iter().cloned() {
        match image {
            Ok(missing) => found.extend(missing.map(|image| Obstacle::ImageMissing(group, image))),
            Err(error) => warning = Some(Warning::ImageUnchecked(error)),
        }
    }
    if found.is_empty() { Ok(warning) } else { Err(Problem::ControlPlane(found.into_iter().collect())) }
}

/// The old volumes that the function's role may not touch. Without a stack, the person's own permissions count.
fn out_of_reach(plan: &Plan, inventory: &Inventory, settings: &Settings) -> Vec<Obstacle> {
    let old = plan.old_volumes().filter_map(|id| inventory.volume(id)).filter(|_| !settings.is_local());
    let obstacle = |volume: &Volume| {
        let added = tags::of_old_volume(plan.cluster());
        let in_the_way = tags::in_the_way(&volume.tags, &added, settings).into_iter().map(str::to_owned).collect();
        Obstacle::OutOfReach(volume.id.clone(), added, in_the_way)
    };
    old.filter(|volume| !volume.tags.keys().any(|key| is_known_to_role(key))).map(obstacle).collect()
}

/// Checks that control-plane nodes find no other volumes for the restored etcd clusters than those that the restore
/// knows.
pub fn check_duplicates(
    plan: &Plan,
    inventory: &Inventory,
    is_own: impl Fn(&VolumeId) -> bool,
    settings: &Settings,
) -> Result<(), Problem> {
    let is_duplicate = |volume: &&Volume| plan.control_plane_finds(volume) && !is_own(&volume.id);
    let unknown = inventory.volumes.iter().filter(is_duplicate);
    let duplicates = Truncated::from_iter(unknown.map(|volume| duplicate(volume, plan, inventory, settings)));
    if duplicates.is_empty() { Ok(()) } else { Err(Problem::Duplicates(duplicates)) }
}

/// What is wrong with a volume that control-plane nodes must not find.
fn duplicate(volume: &Volume, plan: &Plan, inventory: &Inventory, settings: &Settings) -> Duplicate {
    let id = volume.id.clone();
    if let Some(Ok(Membership { cluster, key, .. })) = volume.tags.membership()
        && cluster == plan.cluster()
    {
        let attachment = inventory.attachment_to_control_plane(volume);
        return Duplicate::Second {
            id,
            key: key.clone(),
            tags: settings.member_tag_keys(&volume.tags),
            node: attachment.map(|attachment| attachment.instance.clone()),
        };
    }
    // It isn't a member of this cluster, or it is one that a wrong tag hides from the restore.
    let cluster_of = |volume: &Volume| volume.tags.owner().map(|(cluster, _)| cluster);
    let is_peer = |other: &&Volume| other.id != id && cluster_of(other) == cluster_of(volume);
    let peers = inventory.volumes.iter().filter(is_peer);
    let wrong = WrongTags::find(&volume.tags, peers.map(|peer| &*peer.tags).collect(), &Tags::new());
    Duplicate::Mistagged(id, wrong)
}

/// Checks that no etcd volume is deleted with its instance, and that only control-plane nodes have the volumes of the
/// restore.
fn check_attachments(inventory: &Inventory, is_own: impl Fn(&VolumeId) -> bool) -> Result<(), Problem> {
    for volume in &inventory.volumes {
        let (id, Some(attachment)) = (volume.id.clone(), volume.attachment.clone()) else {
            continue;
        };
        if attachment.delete_on_termination && (is_own(&id) || has_etcd_tag(&volume.tags)) {
            return Err(Problem::VolumeWouldBeDeleted(id, attachment));
        }
        if is_own(&id) && !inventory.control_plane_nodes.contains_key(&attachment.instance) {
            return Err(Problem::AttachedElsewhere(id, attachment.instance));
        }
    }
    Ok(())
}

/// Finds everything that would keep autoscaling groups from replacing the control-plane nodes.
///
/// `protected` control-plane nodes can't be terminated.
fn of_groups(plan: &Plan, inventory: &Inventory, protected: &BTreeSet<InstanceId>) -> Vec<Obstacle> {
    let groups = &inventory.groups;
    let mut obstacles = Vec::new();
    let has_any_group = groups.iter().any(|group| group.runs_etcd);
    if !has_any_group {
        obstacles.push(Obstacle::NoGroup);
    }
    obstacles.extend(protected.iter().cloned().map(Obstacle::Protected));
    for (id, node) in &inventory.control_plane_nodes {
        let has_group = groups.iter().any(|group| group.instances.contains(id));
        // Without any group, the advice would be to terminate the whole control plane.
        if has_any_group && !node.is_terminating && node.runs_etcd && !has_group {
            obstacles.push(Obstacle::WithoutGroup(id.clone()));
        }
    }
    for group in inventory.groups_for(plan.members.keys()) {
        let mut suspended = group.suspended_processes;
        suspended.retain(|process| REPLACING_PROCESSES.contains(&process.as_str()));
        if !suspended.is_empty() {
            obstacles.push(Obstacle::Suspended(group.name, suspended));
        }
    }
    obstacles
}
