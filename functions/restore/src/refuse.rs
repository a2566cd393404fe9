//! Finds obstacles to a restore before anything is changed.

use std::collections::BTreeSet;

use etcd_backup_core::bail;
use etcd_backup_core::cluster::{Volume, has_etcd_tag};
use etcd_backup_core::corrections::{keep_volume, remove_from_cluster, wrong_tags};
use etcd_backup_core::error::Error;
use etcd_backup_core::ids::InstanceId;
use etcd_backup_core::restore_record::Restore;
use etcd_backup_core::settings::Settings;
use etcd_backup_core::tags::{Membership, owner};

use crate::inventory::Inventory;

/// Auto Scaling replaces a master only if none of these processes is suspended.
const REPLACING_PROCESSES: [&str; 4] = ["Launch", "Terminate", "HealthCheck", "ReplaceUnhealthy"];

/// Checks that masters only find volumes of this restore for the restored etcd clusters.
pub fn check_duplicates(
    restore: &Restore,
    inventory: &Inventory,
    settings: &Settings,
) -> Result<(), Error> {
    let cluster = &restore.event.cluster;
    let mut lines = String::new();
    for volume in &inventory.volumes {
        if restore.masters_find(volume) && !restore.has_volume(&volume.id) {
            lines += &duplicate(volume, restore, inventory, settings);
        }
    }
    if lines.is_empty() {
        return Ok(());
    }
    bail!(
        MemberDuplicated,
        "Masters of {cluster} would find volumes that this restore doesn't know. If you don't need the data on a volume, run its \
         command, and then try again.{lines}"
    )
}

/// Says what is wrong with a volume that masters must not find, and how to correct it.
fn duplicate(
    volume: &Volume,
    restore: &Restore,
    inventory: &Inventory,
    settings: &Settings,
) -> String {
    let (id, region) = (&volume.id, inventory.region.as_str());
    let membership = match Membership::of(&volume.tags) {
        Some(Ok(membership)) if membership.cluster == restore.event.cluster => membership,
        // It isn't a member of this cluster, or it is one that a wrong tag hides from the restore.
        _ => {
            let owner_of = |volume: &Volume| owner(&volume.tags).map(|(cluster, _)| cluster);
            let others = inventory
                .volumes
                .iter()
                .filter(|other| other.id != volume.id && owner_of(other) == owner_of(volume));
            let wrong = wrong_tags(region, volume, others.map(|other| &other.tags).collect());
            return match wrong {
                Some(wrong) => format!("\n{id}: {}. {}", wrong.problem, wrong.next_step),
                None => format!("\n{id}: its tags contradict each other."),
            };
        }
    };
    let member = restore.members.get(&membership.key);
    let kept = member.and_then(|member| member.new_id().or(member.old.first()));
    let beside = kept.map_or_else(String::new, |kept| format!(" beside {kept}"));
    let mut command = remove_from_cluster(region, volume, settings);
    if let Some(attachment) = inventory.attachment_to_master(volume) {
        command += &format!(
            " && aws ec2 terminate-instances --region {region} --instance-ids {}",
            attachment.instance
        );
    }
    format!(
        "\n{id}: a second volume of {}{beside}. This command removes the tags by which the cluster finds it, and deletes no \
         data:\n{command}",
        membership.key
    )
}

/// Checks that no etcd volume is deleted with its instance, and that only masters have the volumes of the restore.
pub fn check_attachments(restore: &Restore, inventory: &Inventory) -> Result<(), Error> {
    let region = &inventory.region;
    for volume in &inventory.volumes {
        let is_of_restore = restore.has_volume(&volume.id);
        let is_etcd_volume = is_of_restore || has_etcd_tag(&volume.tags);
        let Some(attachment) = volume.attachment.as_ref().filter(|_| is_etcd_volume) else {
            continue;
        };
        let (id, instance) = (&volume.id, &attachment.instance);
        if attachment.delete_on_termination {
            bail!(
                VolumeWouldBeDeleted,
                "EC2 would delete the etcd volume {id} when the instance {instance} is terminated. Change that first:\n{}",
                keep_volume(region, attachment)
            );
        }
        if is_of_restore && !inventory.masters.contains_key(instance) {
            bail!(
                MasterNotReplaceable,
                "The etcd volume {id} is attached to {instance}, which is not one of the cluster's masters. Detach it \
                 first:\naws ec2 detach-volume --region {region} --volume-id {id} --instance-id {instance}"
            );
        }
    }
    Ok(())
}

/// Finds everything that would keep autoscaling groups from replacing the masters. `protected` masters can't be terminated.
pub fn obstacles(inventory: &Inventory, protected: &BTreeSet<InstanceId>) -> Vec<String> {
    let region = &inventory.region;
    let mut obstacles = Vec::new();
    if !inventory.groups.iter().any(|group| group.runs_etcd) {
        obstacles.push(
            "There is no autoscaling group that launches masters. Create it with kops, and try again.".to_owned(),
        );
    }
    for (id, master) in &inventory.masters {
        if protected.contains(id) {
            obstacles.push(format!(
                "The master {id} is protected against termination. Remove the protection:\n\
                 aws ec2 modify-instance-attribute --region {region} --instance-id {id} --no-disable-api-termination"
            ));
        }
        let has_group = inventory
            .groups
            .iter()
            .any(|group| group.instances.contains(id));
        if !master.is_terminating && master.runs_etcd && !has_group {
            obstacles.push(format!(
                "The master {id} isn't in an autoscaling group, so nothing would replace it. Create the instance group with \
                 kops, or terminate the master yourself if the cluster doesn't need it:\n\
                 aws ec2 terminate-instances --region {region} --instance-ids {id}"
            ));
        }
    }
    for group in &inventory.groups {
        let mut suspended = group.suspended_processes.clone();
        suspended.retain(|process| REPLACING_PROCESSES.contains(&process.as_str()));
        if !suspended.is_empty() {
            obstacles.push(format!(
                "The autoscaling group {name} replaces no masters, because these processes are suspended: {}. Resume \
                 them:\n\
                 aws autoscaling resume-processes --region {region} --auto-scaling-group-name {name} --scaling-processes {}",
                suspended.join(", "),
                suspended.join(" "),
                name = group.name
            ));
        }
    }
    obstacles
}
