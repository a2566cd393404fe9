//! The nodes and volumes in a backup, and how they differ from those in EC2.

use std::collections::BTreeMap;

use etcd_backup_aws::{Aws, ec2, masters};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::ids::{ClusterName, InstanceId, is_valid_name};
use etcd_backup_core::plan::{Changes, MovedVolume};
use etcd_backup_core::state_store::{minor_version, version};
use etcd_data::ReadError;
use etcd_data::database::Database;
use etcd_data::protobuf::{PROTOBUF, text, values};
use itertools::Itertools;

// Paths in a `runtime.Unknown`. Source: Kubernetes, `api/core/v1/generated.proto` and `api/storage/v1/generated.proto`.
const LABEL_KEYS: &[u64] = &[2, 1, 11, 1];
const NODE_PROVIDER_ID: &[u64] = &[2, 2, 3];
const KUBELET_VERSION: &[u64] = &[2, 3, 7, 7];
const VOLUME_CSI_HANDLE: &[u64] = &[2, 2, 2, 22, 2];
const ATTACHED_VOLUME: &[u64] = &[2, 2, 2, 1];
const ATTACHED_NODE: &[u64] = &[2, 2, 3];
const MASTER_LABELS: [&[u8]; 2] = [
    b"node-role.kubernetes.io/control-plane",
    b"node-role.kubernetes.io/master",
];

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
    pub(crate) fn read(database: &Database) -> Result<Self, ReadError> {
        let mut objects = Self::default();
        database.for_each_live(&|_| true, &mut |entry| {
            objects.add(entry.key, entry.value);
            Ok(())
        })?;
        Ok(objects)
    }

    /// Returns `None` if the object is of no interest.
    fn add(&mut self, key: &[u8], object: &[u8]) -> Option<()> {
        let (kind, name) = str::from_utf8(key).ok()?.rsplit_once('/')?;
        let object = object
            .strip_prefix(PROTOBUF)
            .filter(|_| is_valid_name(name))?;
        let text = |path| {
            text(object, path)
                .ok()
                .filter(|text| !text.is_empty())
                .map(str::to_owned)
        };
        match kind {
            "/registry/minions" => {
                let labels = values(object, LABEL_KEYS).ok()?;
                if labels
                    .iter()
                    .any(|key| key.bytes().is_ok_and(|key| MASTER_LABELS.contains(&key)))
                {
                    let versions = text(KUBELET_VERSION)
                        .as_deref()
                        .and_then(version)
                        .into_iter();
                    let versions = versions.chain(self.kubernetes_version.take());
                    self.kubernetes_version = versions.min_by_key(|version| minor_version(version));
                }
                // `aws:///eu-west-2a/i-0a`
                let instance = text(NODE_PROVIDER_ID)?.rsplit('/').next()?.into();
                self.instances.insert(name.to_owned(), instance);
            }
            "/registry/persistentvolumes" => {
                let volume = text(VOLUME_CSI_HANDLE)
                    .filter(|id| id.starts_with("vol-") && is_valid_name(id))?;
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
