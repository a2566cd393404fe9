//! The nodes and volumes in a backup, and how they differ from those in EC2.

use std::collections::{BTreeMap, BTreeSet};

use etcd_backup_aws::{Aws, control_plane, ec2};
use etcd_backup_core::cluster::Volume;
use etcd_backup_core::cluster::tags::{CREATED_FOR, is_of_pod};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::ids::{ClusterName, InstanceId, VolumeId, is_valid_name};
use etcd_backup_core::restore::{Drift, MovedVolume};
use etcd_backup_kubernetes::contents::Contents;
use jiff::Timestamp;

type PodVolumes<'a> = BTreeMap<VolumeId, PodVolume<'a>>;

/// An EBS volume of a pod at the time of a backup.
struct PodVolume<'a> {
    /// The name of its PersistentVolume.
    name: &'a str,
    /// The instance that it was attached to.
    instance: Option<InstanceId>,
    /// The name of its VolumeAttachment.
    attachment: Option<&'a String>,
}

/// Compares a backup, whose data is of this time, with the nodes and volumes that are in EC2 now.
pub async fn drift(
    aws: &Aws,
    cluster: &ClusterName,
    contents: &Contents,
    data_at: Timestamp,
) -> Result<Drift, AwsError> {
    let mut drift = Drift {
        are_nodes_unread: contents.are_nodes_unread,
        are_volumes_unread: contents.are_volumes_unread,
        ..Drift::default()
    };
    if !contents.are_nodes_unread {
        let known = contents.provider_ids.values().map(|id| last_part(id).into()).collect();
        let nodes = control_plane::worker_nodes(aws, cluster).await?;
        drift.known_nodes = nodes.intersection(&known).count();
        drift.unknown_nodes = nodes.difference(&known).cloned().collect();
    }
    if contents.are_volumes_unread {
        return Ok(drift);
    }
    let before = pod_volumes(contents);
    let mut present = ec2::cluster_volumes(aws, cluster).await?;
    let created = present
        .iter()
        .filter(|volume| is_of_pod(&volume.tags) && volume.created >= data_at && !before.contains_key(&volume.id));
    drift.created_volumes = created.map(|new| (new.id.clone(), claim(new))).collect();
    // A volume that somebody has made by hand lacks the tags of the cluster.
    let untagged = missing_in(&present, &before);
    present.extend(ec2::volumes_by_id(aws, &untagged).await?);
    drift.deleted_volumes =
        missing_in(&present, &before).into_iter().map(|id| (id.clone(), before[id].name.into())).collect();
    if !contents.are_nodes_unread && !before.is_empty() {
        // The backup may be of another cluster, which still uses these volumes.
        let nodes = control_plane::all_nodes(aws, cluster).await?;
        present.retain(|volume| {
            volume.tags.cluster().is_none_or(|owner| owner == *cluster)
                && volume.attachment.as_ref().is_none_or(|attachment| nodes.contains(&attachment.instance))
        });
        let moved = |volume: Volume| moved(before.get(&volume.id)?, volume);
        drift.moved_volumes = present.into_iter().filter_map(moved).collect();
    }
    Ok(drift)
}

/// The volumes that belong to AWS, and have valid names.
fn pod_volumes(contents: &Contents) -> PodVolumes<'_> {
    let volumes = contents.volume_handles.iter().filter_map(|(name, handle)| {
        let id = last_part(handle);
        let by_csi = contents.attachments.get(name);
        let (attachment, node) = by_csi.map(|(name, node)| (name, node)).unzip();
        let node = node.or(contents.attached_in_tree.get(id));
        let provider_id = node.and_then(|node| contents.provider_ids.get(node));
        let volume = PodVolume {
            name,
            instance: provider_id.map(|id| last_part(id).into()),
            attachment: attachment.filter(|name| is_valid_name(name)),
        };
        (is_valid_name(name) && id.starts_with("vol-") && is_valid_name(id)).then(|| (id.into(), volume))
    });
    volumes.collect()
}

fn missing_in<'a>(present: &[Volume], before: &'a PodVolumes) -> BTreeSet<&'a VolumeId> {
    let present = BTreeSet::from_iter(present.iter().map(|volume| &volume.id));
    before.keys().filter(|id| !present.contains(id)).collect()
}

/// The id in `aws:///eu-west-2a/i-0a`.
fn last_part(url: &str) -> &str {
    url.rsplit('/').next().unwrap_or(url)
}

fn moved(before: &PodVolume, volume: Volume) -> Option<MovedVolume> {
    let instance = volume.attachment.map(|attachment| attachment.instance);
    (instance != before.instance).then(|| MovedVolume {
        id: volume.id,
        instance,
        attachment: before.attachment.cloned(),
    })
}

/// The claim that a volume was created for, as `namespace/name`.
fn claim(volume: &Volume) -> Option<String> {
    let tag = |key| {
        let name = volume.tags.get(&format!("{CREATED_FOR}pvc/{key}"));
        name.filter(|name| is_valid_name(name))
    };
    Some(format!("{}/{}", tag("namespace")?, tag("name")?))
}
