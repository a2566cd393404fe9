//! The nodes and volumes in a backup, and how they differ from those in EC2.

use std::collections::BTreeMap;

use etcd_backup_aws::{Aws, ec2, masters};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::ids::{ClusterName, InstanceId, is_valid_name};
use etcd_backup_core::plan::{Changes, MovedVolume};
use etcd_backup_core::state_store::{minor_version, version};
use etcd_backup_kubernetes::contents::Contents;
use itertools::Itertools;

/// What a backup says about nodes and volumes.
#[derive(Clone, Debug, Default)]
pub struct Objects {
    /// The version of the masters' kubelets. During an upgrade, this is the lowest one.
    pub kubernetes_version: Option<String>,
    /// The instance of each node, by the node's name.
    instances: BTreeMap<String, InstanceId>,
    /// The PersistentVolume of each EBS volume.
    volumes: BTreeMap<String, String>,
    /// The VolumeAttachment and the node of each PersistentVolume.
    attachments: BTreeMap<String, (String, String)>,
}

impl Objects {
    /// Takes what belongs to AWS and has a valid name.
    pub fn new(contents: &Contents) -> Self {
        let versions = contents
            .master_versions
            .iter()
            .rev()
            .filter_map(|text| version(text));
        let mut objects = Self {
            kubernetes_version: versions.min_by_key(|version| minor_version(version)),
            attachments: contents.attachments.clone(),
            ..Self::default()
        };
        objects
            .attachments
            .retain(|_, (name, _)| is_valid_name(name));
        for (name, id) in &contents.provider_ids {
            if is_valid_name(name)
                && let Some(instance) = id.rsplit('/').next()
            {
                objects.instances.insert(name.clone(), instance.into());
            }
        }
        for (name, id) in &contents.volume_handles {
            if is_valid_name(name) && id.starts_with("vol-") && is_valid_name(id) {
                objects.volumes.insert(id.clone(), name.clone());
            }
        }
        objects
    }

    /// Compares the backup with the nodes and volumes that are in EC2 now.
    pub async fn changes(&self, aws: &Aws, cluster: &ClusterName) -> Result<Changes, AwsError> {
        // Without any node, the objects may be encrypted.
        if self.instances.is_empty() {
            return Ok(Changes::default());
        }
        let nodes = masters::nodes(aws, cluster).await?.into_iter();
        let (known, unknown): (Vec<_>, Vec<_>) =
            nodes.partition(|node| self.instances.values().contains(node));
        let mut moved = Vec::new();
        for ids in self
            .volumes
            .keys()
            .cloned()
            .collect_vec()
            .chunks(ec2::FILTER_VALUES_MAX)
        {
            for volume in ec2::volumes(aws, ("volume-id".to_owned(), ids.to_vec())).await? {
                let (id, instance) = (volume.id, volume.attachment.map(|found| found.instance));
                if let Some(name) = self.volumes.get(id.as_str())
                    && let Some((attachment, node)) = self.attachments.get(name)
                    && instance.as_ref() != self.instances.get(node)
                {
                    let attachment = attachment.clone();
                    moved.push(MovedVolume {
                        id,
                        instance,
                        attachment,
                    });
                }
            }
        }
        Ok(Changes {
            known_nodes: known.len(),
            unknown_nodes: unknown.into_iter().collect(),
            moved_volumes: moved.into_iter().collect(),
        })
    }
}
