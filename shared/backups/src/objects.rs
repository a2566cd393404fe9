//! The nodes and volumes in a backup, and how they differ from those in EC2.

use std::collections::{BTreeMap, BTreeSet};

use etcd_backup_aws::{Aws, ec2, masters};
use etcd_backup_core::cluster::Volume;
use etcd_backup_core::error::AwsError;
use etcd_backup_core::ids::{ClusterName, InstanceId, VolumeId, is_valid_name};
use etcd_backup_core::plan::{Changes, MovedVolume};
use etcd_backup_core::state_store::{minor_version, version};
use etcd_backup_kubernetes::contents::Contents;
use jiff::Timestamp;

/// The beginning of the tags that name the claim and the PersistentVolume of a volume, with CSI and before it.
const CREATED_FOR: &str = "kubernetes.io/created-for/";
/// The CSI driver adds this tag even if it is told to leave those out.
const CSI_VOLUME_NAME: &str = "CSIVolumeName";

/// What a backup says about nodes and volumes.
#[derive(Clone, Debug, Default)]
pub struct Objects {
    /// The version of the masters' kubelets. During an upgrade, this is the lowest one.
    pub kubernetes_version: Option<String>,
    /// The instances of the nodes.
    instances: BTreeSet<InstanceId>,
    volumes: BTreeMap<VolumeId, PodVolume>,
    are_nodes_unread: bool,
    are_volumes_unread: bool,
}

/// An EBS volume of a pod at the time of a backup.
#[derive(Clone, Debug)]
struct PodVolume {
    /// The name of its PersistentVolume.
    name: String,
    /// The instance that it was attached to.
    instance: Option<InstanceId>,
    /// The name of its VolumeAttachment.
    attachment: Option<String>,
}

impl Objects {
    /// Takes what belongs to AWS and has a valid name.
    pub fn new(contents: &Contents) -> Self {
        let versions = contents
            .master_versions
            .iter()
            .rev()
            .filter_map(|text| version(text));
        let instance =
            |node: &String| Some(contents.provider_ids.get(node)?.rsplit('/').next()?.into());
        let volumes = contents.volume_handles.iter().filter_map(|(name, handle)| {
            let id = handle.rsplit('/').next()?;
            let (attachment, node) = contents.attachments.get(name).cloned().unzip();
            let volume = PodVolume {
                name: name.clone(),
                instance: node
                    .as_ref()
                    .or(contents.attached_in_tree.get(id))
                    .and_then(instance),
                attachment: attachment.filter(|name| is_valid_name(name)),
            };
            (is_valid_name(name) && id.starts_with("vol-") && is_valid_name(id))
                .then(|| (id.into(), volume))
        });
        Self {
            kubernetes_version: versions.min_by_key(|version| minor_version(version)),
            instances: contents.provider_ids.keys().filter_map(instance).collect(),
            volumes: volumes.collect(),
            are_nodes_unread: contents.are_nodes_unread,
            are_volumes_unread: contents.are_volumes_unread,
        }
    }

    /// Compares the backup, whose data is of this time, with the nodes and volumes that are in EC2 now.
    pub async fn changes(
        &self,
        aws: &Aws,
        cluster: &ClusterName,
        data_at: Timestamp,
    ) -> Result<Changes, AwsError> {
        let mut changes = Changes {
            are_nodes_unread: self.are_nodes_unread,
            are_volumes_unread: self.are_volumes_unread,
            ..Changes::default()
        };
        if !self.are_nodes_unread {
            let nodes = masters::nodes(aws, cluster).await?;
            changes.known_nodes = nodes.intersection(&self.instances).count();
            changes.unknown_nodes = nodes.difference(&self.instances).cloned().collect();
        }
        if self.are_volumes_unread {
            return Ok(changes);
        }
        let mut present = ec2::cluster_volumes(aws, cluster).await?;
        let created = present.iter().filter(|volume| {
            let mut keys = volume.tags.keys();
            keys.any(|key| key.starts_with(CREATED_FOR) || key == CSI_VOLUME_NAME)
                && volume.created >= data_at
                && !self.volumes.contains_key(&volume.id)
        });
        changes.created_volumes = created
            .map(|volume| (volume.id.clone(), claim(volume)))
            .collect();
        // A volume that somebody has made by hand lacks the tags of the cluster.
        let untagged = self.missing_in(&present);
        present.extend(ec2::volumes_by_id(aws, &untagged).await?);
        let deleted = self.missing_in(&present).into_iter();
        changes.deleted_volumes = deleted
            .map(|id| (id.clone(), self.volumes[id].name.clone()))
            .collect();
        if !self.are_nodes_unread {
            changes.moved_volumes = present
                .into_iter()
                .filter_map(|volume| self.moved(volume))
                .collect();
        }
        Ok(changes)
    }

    /// The volumes of the backup that aren't among these.
    fn missing_in(&self, present: &[Volume]) -> BTreeSet<&VolumeId> {
        let present: BTreeSet<&VolumeId> = present.iter().map(|volume| &volume.id).collect();
        self.volumes
            .keys()
            .filter(|id| !present.contains(id))
            .collect()
    }

    fn moved(&self, volume: Volume) -> Option<MovedVolume> {
        let before = self.volumes.get(&volume.id)?;
        let instance = volume.attachment.map(|attachment| attachment.instance);
        (instance != before.instance).then(|| MovedVolume {
            id: volume.id,
            instance,
            attachment: before.attachment.clone(),
        })
    }
}

/// The claim that a volume was created for, as `namespace/name`.
fn claim(volume: &Volume) -> Option<String> {
    let tag = |key| {
        volume
            .tags
            .get(&format!("{CREATED_FOR}pvc/{key}"))
            .filter(|name| is_valid_name(name))
    };
    Some(format!("{}/{}", tag("namespace")?, tag("name")?))
}
