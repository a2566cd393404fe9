//! Finds nodes and volumes about which the restored data is wrong, and which Kubernetes never corrects by itself.
//!
//! A running kubelet doesn't register a second time (kubernetes issue 71398). And if a pod has moved since the backup, the
//! data says that its volume is attached to the old node.

use std::collections::BTreeMap;

use etcd_backup_aws::{Aws, ec2, masters};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::ids::{ClusterName, InstanceId};
use etcd_data::ReadError;
use etcd_data::database::Database;
use etcd_data::protobuf::{PROTOBUF, text};
use itertools::Itertools;

// Paths in a `runtime.Unknown`. Source: Kubernetes, `api/core/v1/generated.proto` and `api/storage/v1/generated.proto`.
const NODE_PROVIDER_ID: &[u64] = &[2, 2, 3];
const VOLUME_CSI_HANDLE: &[u64] = &[2, 2, 2, 22, 2];
const ATTACHED_VOLUME: &[u64] = &[2, 2, 2, 1];
const ATTACHED_NODE: &[u64] = &[2, 2, 3];

/// What a backup says about nodes and volumes.
#[derive(Clone, Debug, Default)]
pub struct Nodes {
    /// The instance of each node, by the node's name.
    instances: BTreeMap<String, InstanceId>,
    /// The PersistentVolume of each EBS volume.
    volumes: BTreeMap<String, String>,
    /// The VolumeAttachment and the node of each PersistentVolume.
    attachments: BTreeMap<String, (String, String)>,
}

impl Nodes {
    pub fn read(database: &Database) -> Result<Self, ReadError> {
        let mut nodes = Self::default();
        database.for_each_live(&|_| true, &mut |entry| {
            nodes.add(entry.key, entry.value);
            Ok(())
        })?;
        Ok(nodes)
    }

    /// Returns `None` if the object is of no interest.
    fn add(&mut self, key: &[u8], object: &[u8]) -> Option<()> {
        let (kind, name) = str::from_utf8(key).ok()?.rsplit_once('/')?;
        let object = object.strip_prefix(PROTOBUF)?;
        let text = |path| {
            let text = text(object, path).ok().filter(|text| !text.is_empty());
            text.map(str::to_owned)
        };
        match kind {
            "/registry/minions" => {
                // `aws:///eu-west-2a/i-0a`
                let instance = text(NODE_PROVIDER_ID)?.rsplit('/').next()?.into();
                self.instances.insert(name.to_owned(), instance);
            }
            "/registry/persistentvolumes" => {
                let volume = text(VOLUME_CSI_HANDLE).filter(|id| id.starts_with("vol-"))?;
                self.volumes.insert(volume, name.to_owned());
            }
            "/registry/volumeattachments" => {
                let attachment = (name.to_owned(), text(ATTACHED_NODE)?);
                self.attachments.insert(text(ATTACHED_VOLUME)?, attachment);
            }
            _ => return None,
        }
        Some(())
    }

    /// Compares the backup with EC2, and says what a person must do about the differences.
    pub async fn repairs(self, aws: &Aws, cluster: &ClusterName) -> Result<Vec<String>, AwsError> {
        let (region, mut repairs) = (aws.region(), Vec::new());
        // Without any node, the objects may be encrypted.
        if self.instances.is_empty() {
            return Ok(repairs);
        }
        let mut unknown = masters::nodes(aws, cluster).await?;
        unknown.retain(|node| !self.instances.values().contains(node));
        if !unknown.is_empty() {
            repairs.push(format!(
                "These nodes were launched since the backup, so the cluster doesn't know them. Replace them, or restart their \
                 kubelet:\naws ec2 terminate-instances --region {region} --instance-ids {}",
                unknown.iter().join(" ")
            ));
        }
        let mut commands = String::new();
        let ids = self.volumes.keys().cloned().collect_vec();
        for ids in ids.chunks(ec2::FILTER_VALUES_MAX) {
            for volume in ec2::volumes(aws, ("volume-id".to_owned(), ids.to_vec())).await? {
                let (id, instance) = (volume.id, volume.attachment.map(|found| found.instance));
                if let Some(name) = self.volumes.get(id.as_str())
                    && let Some((attachment, node)) = self.attachments.get(name)
                    && instance.as_ref() != self.instances.get(node)
                {
                    commands += "\n";
                    if let Some(instance) = instance {
                        commands += &format!(
                            "aws ec2 detach-volume --region {region} --volume-id {id} --instance-id {instance} && "
                        );
                    }
                    commands += &format!("kubectl delete volumeattachment {attachment}");
                }
            }
        }
        if !commands.is_empty() {
            repairs.push(format!(
                "These volumes were attached to another node at the time of the backup. Detach them, so that Kubernetes attaches \
                 them again:{commands}"
            ));
        }
        Ok(repairs)
    }
}
