//! What a database says about its cluster: its identity, its size, its nodes and its volumes.

use std::collections::{BTreeMap, BTreeSet};

use etcd_data::ReadError;
use etcd_data::database::{Database, in_file_order};
use jiff::Timestamp;
use serde_json::Value;

use crate::key::Key;
use crate::object::decode;
use crate::stamps::{Stamps, is_system_lease};

const CONTROL_PLANE_LABELS: [&str; 2] = ["node-role.kubernetes.io/control-plane", "node-role.kubernetes.io/master"];
/// The longest name that Kubernetes accepts.
const TEXT_BYTES_MAX: usize = 253;
/// How many notes about nodes and volumes are kept in memory. Kubernetes supports 5,000 nodes.
const NOTES_MAX: usize = 300_000;
const ENCRYPTION_KEYS_MAX: usize = 10;
const NOTED: [&[u8]; 3] = [b"/registry/minions/", b"/registry/persistentvolumes/", b"/registry/volumeattachments/"];

/// What is in a database. Objects that can't be decoded are only counted.
///
/// Only `kubernetes_id` is validated. Check all other texts before you show them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Contents {
    /// Whether it has the namespace `kube-system`.
    ///
    /// Otherwise no API server has used it, or etcd was emptied under a running one.
    pub has_kubernetes: bool,
    pub keys: usize,
    /// The names of the keys that objects are encrypted with. For KMS, this is the name of the provider.
    pub encryption_keys: BTreeSet<String>,
    /// The UID of the namespace `kube-system`, which identifies the cluster. `None` if it is encrypted.
    pub kubernetes_id: Option<String>,
    pub namespaces: usize,
    pub pods: usize,
    pub secrets: usize,
    /// The newest stamp in a Lease of the system, or else the newest time at which an object was created.
    pub written_at: Option<Timestamp>,
    /// Whether `written_at` is from a Lease.
    pub has_leases: bool,
    /// The version of each control-plane node's kubelet, for example `v1.34.3`.
    pub control_plane_versions: Vec<String>,
    /// The provider's ID of each node, by the node's name. For example `aws:///eu-west-2a/i-0a`.
    pub provider_ids: BTreeMap<String, String>,
    /// The ID of each PersistentVolume, by its name. For example `vol-0a`, or before CSI `aws://eu-west-2a/vol-0a`.
    pub volume_handles: BTreeMap<String, String>,
    /// The VolumeAttachment and the node of each PersistentVolume.
    pub attachments: BTreeMap<String, (String, String)>,
    /// The node of each volume that was attached without CSI, by the last part of the volume's ID.
    pub attached_in_tree: BTreeMap<String, String>,
    /// Whether a node can't be decoded, for example because it is encrypted.
    pub are_nodes_unread: bool,
    /// The same for PersistentVolumes and VolumeAttachments.
    pub are_volumes_unread: bool,
}

impl Contents {
    /// Reads all live keys of a database, and also passes each object to `visit`. Times after `until` are ignored.
    ///
    /// # Errors
    ///
    /// Those of [`Database::live`].
    pub fn read(database: &Database, until: Timestamp, mut visit: impl FnMut(Key, &[u8])) -> Result<Self, ReadError> {
        let mut contents = Self::default();
        let possible = |time: Option<Timestamp>| time.filter(|time| *time <= until);
        let index = database.index(&|_| true)?;
        let mut keys = in_file_order(&index);
        // The notes on nodes and volumes must not depend on the layout of the file.
        let mut noted = Vec::from_iter(keys.extract_if(.., |(key, _)| NOTED.iter().any(|it| key.starts_with(it))));
        noted.sort_unstable_by_key(|(key, _)| *key);
        keys.append(&mut noted);
        for &(key, position) in &keys {
            let stored = database.value(position)?;
            if is_system_lease(key) {
                let stamps = Stamps::of(&stored);
                contents.written_at = contents.written_at.max(possible(stamps.changed()));
            }
            contents.add(key, &stored);
            if let Some(key) = Key::parse(key) {
                visit(key, &stored);
            }
        }
        contents.has_leases = contents.written_at.is_some();
        if !contents.has_leases {
            for (_, position) in &keys {
                let stamps = Stamps::of(&database.value(position)?);
                contents.written_at = contents.written_at.max(possible(stamps.created));
            }
        }
        Ok(contents)
    }

    fn notes(&self) -> usize {
        let of_volumes = self.volume_handles.len() + self.attachments.len() + self.attached_in_tree.len();
        self.control_plane_versions.len() + self.provider_ids.len() + of_volumes
    }

    /// Takes note of a live key and its value.
    fn add(&mut self, key: &[u8], stored: &[u8]) {
        self.keys += 1;
        if self.encryption_keys.len() < ENCRYPTION_KEYS_MAX {
            self.encryption_keys.extend(encryption_key(stored));
        }
        let Some(key) = Key::parse(key).filter(|key| key.group.is_none()) else {
            return;
        };
        let object = || decode(stored).map_or(Value::Null, |object| object.json);
        let name = || key.name.to_owned();
        match (key.plural, key.namespace) {
            ("pods", _) => self.pods += 1,
            ("secrets", _) => self.secrets += 1,
            ("namespaces", None) => {
                self.namespaces += 1;
                if key.name == "kube-system" {
                    self.has_kubernetes = true;
                    self.kubernetes_id = text(&object(), "/metadata/uid").filter(|uid| is_uuid(uid));
                }
            }
            ("nodes" | "persistentvolumes" | "volumeattachments", None)
                if key.name.len() > TEXT_BYTES_MAX || self.notes() >= NOTES_MAX =>
            {
                self.are_nodes_unread = true;
                self.are_volumes_unread = true;
            }
            ("nodes", None) => {
                let node = object();
                self.are_nodes_unread |= node.is_null();
                for volume in node["status"]["volumesAttached"].as_array().into_iter().flatten() {
                    let id = text(volume, "/name").filter(|id| id.starts_with("kubernetes.io/aws-ebs/"));
                    if let Some(id) = id.as_deref().and_then(|id| id.rsplit('/').next()) {
                        self.attached_in_tree.insert(id.to_owned(), name());
                    }
                }
                if CONTROL_PLANE_LABELS.iter().any(|label| node["metadata"]["labels"].get(label).is_some()) {
                    self.control_plane_versions.extend(text(&node, "/status/nodeInfo/kubeletVersion"));
                }
                if let Some(id) = text(&node, "/spec/providerID") {
                    self.provider_ids.insert(name(), id);
                }
            }
            ("persistentvolumes", None) => {
                let volume = object();
                self.are_volumes_unread |= volume.is_null();
                let handle = text(&volume, "/spec/csi/volumeHandle")
                    .or_else(|| text(&volume, "/spec/awsElasticBlockStore/volumeID"));
                if let Some(handle) = handle {
                    self.volume_handles.insert(name(), handle);
                }
            }
            ("volumeattachments", None) => {
                let attachment = object();
                self.are_volumes_unread |= attachment.is_null();
                let volume = text(&attachment, "/spec/source/persistentVolumeName");
                let node = text(&attachment, "/spec/nodeName");
                if let (Some(volume), Some(node)) = (volume, node) {
                    self.attachments.insert(volume, (name(), node));
                }
            }
            _ => {}
        }
    }
}

fn text(object: &Value, pointer: &str) -> Option<String> {
    let text = object.pointer(pointer)?.as_str()?;
    (1..=TEXT_BYTES_MAX).contains(&text.len()).then(|| text.to_owned())
}

fn is_uuid(text: &str) -> bool {
    text.len() == 36 && text.bytes().all(|b| b.is_ascii_hexdigit() || b == b'-')
}

/// An encrypted value begins with `k8s:enc:<provider>:<version>:<name>:`.
fn encryption_key(stored: &[u8]) -> Option<String> {
    let name = stored.strip_prefix(b"k8s:enc:")?.split(|byte| *byte == b':').nth(2)?;
    Some(str::from_utf8(name).ok().filter(|name| name.len() <= 64)?.to_owned())
}

#[cfg(test)]
mod tests {
    use etcd_data::database::write_database;

    use super::*;
    use crate::object::tests::{database, field, protobuf};

    fn read(database: &Database, until: &str) -> Contents {
        Contents::read(database, until.parse().unwrap(), |_, _| {}).unwrap()
    }

    const LATER: &str = "2027-01-01T00:00:00Z";

    #[test]
    fn a_real_cluster_is_described() {
        let before = read(&database("before"), LATER);
        let id = before.kubernetes_id.as_deref();
        assert_eq!(id, Some("015ae028-2768-44d1-95b6-7eb643566a81"));
        assert_eq!((before.namespaces, before.pods), (5, 10));
        assert_eq!(before.written_at, "2026-12-19T18:30:20Z".parse().ok());
        assert_eq!(before.encryption_keys, ["key1".to_owned()].into());
        assert_eq!(read(&database("after"), LATER).namespaces, 4);
    }

    #[test]
    fn without_leases_the_time_is_that_of_the_last_creation_that_is_not_in_the_future() {
        let target = tempfile::tempfile().unwrap();
        write_database(Some(&database("before")), &|key| !is_system_lease(key), 1000, &target).unwrap();
        let database = Database::open(target).unwrap();
        let all = read(&database, LATER);
        let early = read(&database, "2026-12-19T18:30:00Z");
        assert!(!all.has_leases && all.written_at > early.written_at);
        assert_eq!(early.written_at, "2026-12-19T18:30:00Z".parse().ok());
    }

    #[test]
    fn a_database_without_kube_system_has_no_kubernetes() {
        let target = tempfile::tempfile().unwrap();
        let is_wanted = |key: &[u8]| key != b"/registry/namespaces/kube-system";
        write_database(Some(&database("before")), &is_wanted, 1000, &target).unwrap();
        assert!(!read(&Database::open(target).unwrap(), LATER).has_kubernetes);
    }

    #[test]
    fn not_all_of_a_huge_number_of_nodes_are_kept() {
        let node = protobuf("v1", "Node", field(2, field(3, "i-0a")));
        let mut contents = Contents::default();
        for number in 0..=NOTES_MAX {
            contents.add(format!("/registry/minions/{number}").as_bytes(), &node);
        }
        assert_eq!(contents.provider_ids.len(), NOTES_MAX);
        assert!(contents.are_nodes_unread);
    }

    #[test]
    fn nodes_and_volumes_are_found_and_encrypted_objects_are_counted() {
        let node = |role: &str, version: &str| {
            let label = field(11, field(1, format!("node-role.kubernetes.io/{role}")));
            let status = field(3, field(7, field(7, version)));
            protobuf("v1", "Node", [field(1, label), field(2, field(3, role)), status].concat())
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
            ("persistentvolumes/pv", protobuf("v1", "PersistentVolume", handle)),
            ("volumeattachments/csi", protobuf("storage.k8s.io/v1", "VolumeAttachment", attachment)),
        ] {
            contents.add(format!("/registry/{key}").as_bytes(), &stored);
        }
        let expected = Contents {
            has_kubernetes: true,
            keys: 7,
            namespaces: 1,
            pods: 1,
            control_plane_versions: vec!["v1.34.3".into()],
            provider_ids: [("a".into(), "control-plane".into()), ("b".into(), "node".into())].into(),
            volume_handles: [("pv".into(), "vol-1".into())].into(),
            attachments: [("pv".into(), ("csi".into(), "b".into()))].into(),
            ..Contents::default()
        };
        assert_eq!(contents, expected);
    }
}
