//! What a database says about its cluster: its identity, its size, its nodes and its volumes.

use std::collections::BTreeMap;

use etcd_data::ReadError;
use etcd_data::database::Database;
use jiff::Timestamp;
use serde_json::Value;

use crate::key::Key;
use crate::object::decode;

const MASTER_LABELS: [&str; 2] = [
    "node-role.kubernetes.io/control-plane",
    "node-role.kubernetes.io/master",
];
/// The longest name that Kubernetes accepts.
const TEXT_BYTES_MAX: usize = 253;

/// What is in a database. Objects that can't be decoded are only counted.
///
/// Only `kubernetes_id` is validated. Check all other texts before you show them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Contents {
    has_kube_system: bool,
    /// The UID of the namespace `kube-system`, which identifies the cluster. `None` if it is encrypted.
    pub kubernetes_id: Option<String>,
    /// The number of namespaces.
    pub namespaces: usize,
    /// The number of pods in all namespaces.
    pub pods: usize,
    /// When a Lease was last renewed, in whole seconds. Kubelets do this every 10 seconds.
    pub renewed_at: Option<Timestamp>,
    /// The version of each master's kubelet, for example `v1.34.3`.
    pub master_versions: Vec<String>,
    /// The provider's ID of each node, by the node's name. For example `aws:///eu-west-2a/i-0a`.
    pub provider_ids: BTreeMap<String, String>,
    /// The CSI driver's ID of each PersistentVolume, by its name.
    pub volume_handles: BTreeMap<String, String>,
    /// The VolumeAttachment and the node of each PersistentVolume.
    pub attachments: BTreeMap<String, (String, String)>,
}

impl Contents {
    /// Takes note of a live key and its value.
    pub fn add(&mut self, key: &[u8], stored: &[u8]) {
        let Some(key) = Key::parse(key).filter(|key| key.group.is_none()) else {
            return;
        };
        let object = || decode(stored).map_or(Value::Null, |object| object.json);
        let name = || key.name.to_owned();
        match (key.plural, key.namespace) {
            ("pods", _) => self.pods += 1,
            ("namespaces", None) => {
                self.namespaces += 1;
                if key.name == "kube-system" {
                    self.has_kube_system = true;
                    self.kubernetes_id =
                        text(&object(), "/metadata/uid").filter(|uid| is_uuid(uid));
                }
            }
            ("leases", _) => self.renewed_at = self.renewed_at.max(renewed_at(&object())),
            ("nodes", None) => {
                let node = object();
                if MASTER_LABELS
                    .iter()
                    .any(|label| node["metadata"]["labels"].get(label).is_some())
                {
                    self.master_versions
                        .extend(text(&node, "/status/nodeInfo/kubeletVersion"));
                }
                self.provider_ids
                    .extend(text(&node, "/spec/providerID").map(|id| (name(), id)));
            }
            ("persistentvolumes", None) => {
                let handle = text(&object(), "/spec/csi/volumeHandle");
                self.volume_handles
                    .extend(handle.map(|handle| (name(), handle)));
            }
            ("volumeattachments", None) => {
                let attachment = object();
                let volume = text(&attachment, "/spec/source/persistentVolumeName");
                let node = text(&attachment, "/spec/nodeName");
                self.attachments
                    .extend(volume.zip(node.map(|node| (name(), node))));
            }
            _ => {}
        }
    }

    /// Adds all live keys of a database.
    ///
    /// # Errors
    ///
    /// [`ReadError::Damaged`] if an entry can't be decoded, or if Kubernetes isn't in the database.
    pub fn read(database: &Database) -> Result<Self, ReadError> {
        let mut contents = Self::default();
        database.for_each_live(&|_| true, &mut |entry| {
            contents.add(entry.key, entry.value);
            Ok(())
        })?;
        if contents.has_kube_system {
            Ok(contents)
        } else {
            let message = "Kubernetes isn't in the database: it has no namespace kube-system.";
            Err(ReadError::Damaged(message.to_owned()))
        }
    }
}

fn text(object: &Value, pointer: &str) -> Option<String> {
    let text = object.pointer(pointer)?.as_str()?;
    (1..=TEXT_BYTES_MAX)
        .contains(&text.len())
        .then(|| text.to_owned())
}

fn is_uuid(text: &str) -> bool {
    text.len() == 36 && text.bytes().all(|b| b.is_ascii_hexdigit() || b == b'-')
}

fn renewed_at(lease: &Value) -> Option<Timestamp> {
    let time: Timestamp = text(lease, "/spec/renewTime")?.parse().ok()?;
    Timestamp::from_second(time.as_second()).ok()
}

#[cfg(test)]
mod tests {
    use etcd_data::database::write_database;

    use super::*;
    use crate::object::tests::{database, field, protobuf};

    #[test]
    fn a_real_cluster_is_described() {
        let before = Contents::read(&database("before")).unwrap();
        let id = before.kubernetes_id.as_deref();
        assert_eq!(id, Some("015ae028-2768-44d1-95b6-7eb643566a81"));
        assert_eq!((before.namespaces, before.pods), (5, 10));
        assert_eq!(before.renewed_at, "2026-12-19T18:30:20Z".parse().ok());
        assert_eq!(Contents::read(&database("after")).unwrap().namespaces, 4);
    }

    #[test]
    fn a_database_without_kubernetes_is_damaged() {
        let target = tempfile::tempfile().unwrap();
        let is_wanted = |key: &[u8]| key != b"/registry/namespaces/kube-system";
        write_database(Some(&database("before")), &is_wanted, 1000, &target).unwrap();
        let error = Contents::read(&Database::open(target).unwrap());
        assert!(matches!(error, Err(ReadError::Damaged(text)) if text.contains("kube-system")));
    }

    #[test]
    fn nodes_and_volumes_are_found_and_encrypted_objects_are_counted() {
        let node = |role: &str, version: &str| {
            let label = field(11, field(1, format!("node-role.kubernetes.io/{role}")));
            let status = field(3, field(7, field(7, version)));
            protobuf(
                "v1",
                "Node",
                [field(1, label), field(2, field(3, role)), status].concat(),
            )
        };
        let handle = field(2, field(2, field(22, field(2, "vol-1"))));
        let attachment = field(2, [field(2, field(1, "pv")), field(3, "b")].concat());
        let mut contents = Contents::default();
        for (key, stored) in [
            ("namespaces/kube-system", b"k8s:enc:".to_vec()),
            ("pods/shop/a", b"k8s:enc:".to_vec()),
            ("example.com/pods/shop/a", b"{}".to_vec()),
            ("minions/a", node("control-plane", "v1.34.3")),
            ("minions/b", node("node", "v1.33.0")),
            (
                "persistentvolumes/pv",
                protobuf("v1", "PersistentVolume", handle),
            ),
            (
                "volumeattachments/csi",
                protobuf("storage.k8s.io/v1", "VolumeAttachment", attachment),
            ),
        ] {
            contents.add(format!("/registry/{key}").as_bytes(), &stored);
        }
        let expected = Contents {
            has_kube_system: true,
            namespaces: 1,
            pods: 1,
            master_versions: vec!["v1.34.3".into()],
            provider_ids: [
                ("a".into(), "control-plane".into()),
                ("b".into(), "node".into()),
            ]
            .into(),
            volume_handles: [("pv".into(), "vol-1".into())].into(),
            attachments: [("pv".into(), ("csi".into(), "b".into()))].into(),
            ..Contents::default()
        };
        assert_eq!(contents, expected);
    }
}
