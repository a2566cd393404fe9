//! Selects the objects of a Kubernetes database that an event asks for.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::Serialize;

use crate::Event;
use crate::key::Key;
use crate::stored::{Decision, Object, TOO_LARGE, decide, is_being_deleted, kind_by_key, kind_of};

/// Lambda refuses answers over 6 MiB.
pub const BYTES_MAX: usize = 6 * 1024 * 1024;
/// The rest is for the text.
const LISTS_BYTES_MAX: usize = BYTES_MAX - 256 * 1024;

/// An object that can't or shouldn't be created again, although a user may look for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct LeftOut {
    /// For example `Secret`.
    pub kind: String,
    pub name: String,
    pub reason: Cow<'static, str>,
}

/// Whether the namespace exists and isn't being deleted. This is always true for `""`.
pub fn has_live_namespace(database: &BTreeMap<Vec<u8>, Vec<u8>>, namespace: &str) -> bool {
    let Some(value) = database.get(format!("/registry/namespaces/{namespace}").as_bytes()) else {
        return namespace.is_empty();
    };
    !is_being_deleted(value)
}

/// Objects without a namespace that others need: the volumes of claims, and the definitions of custom resources.
pub const NEEDED_BY_OTHERS: [&str; 2] = ["persistentvolumes", "customresourcedefinitions"];

/// Whether an object must be kept in memory. In all namespaces together, there may be too many others.
pub fn is_of_interest(event: &Event, key: &[u8], value: &[u8]) -> bool {
    let plural = Key::parse(key).map_or("", |key| key.plural);
    event.namespace.is_some()
        || NEEDED_BY_OTHERS.contains(&plural)
        || plural == "services"
        || kind_of(value).is_none_or(|kind| event.asks_for_kind(&kind))
}

/// Whether there is an object that the event asks for.
pub fn has_any(event: &Event, database: &BTreeMap<Vec<u8>, Vec<u8>>) -> bool {
    let (objects, left_out) = select(event, database);
    !objects.is_empty() || !left_out.is_empty()
}

/// Selects the objects that the event asks for, in the order in which to create them.
///
/// The second list has the objects that are left out. Neither list has objects of Kubernetes' own controllers, which
/// create them again.
pub fn select(event: &Event, database: &BTreeMap<Vec<u8>, Vec<u8>>) -> (Vec<Object>, Vec<LeftOut>) {
    let mut objects = Vec::new();
    let mut left_out = Vec::new();
    for (key, value) in database {
        let Some(key) = Key::parse(key) else { continue };
        let is_only_needed = NEEDED_BY_OTHERS.contains(&key.plural)
            && event
                .namespace
                .as_ref()
                .is_some_and(|name| !name.is_empty());
        if is_only_needed || !event.asks_for_name(key.name) {
            continue;
        }
        let kind = kind_of(value).unwrap_or_else(|| kind_by_key(key.plural).to_owned());
        if !event.asks_for_kind(&kind) && kind != key.plural {
            continue;
        }
        let name = key.name.to_owned();
        match decide(event, &key, value, database) {
            Decision::Offer(object) => objects.push(object),
            Decision::LeaveOut(reason) => left_out.push(LeftOut { kind, name, reason }),
            Decision::Skip => {}
        }
    }
    leave_out_largest(&mut objects, &mut left_out);
    objects.sort_by_cached_key(|object| (order(object), object.kind.clone(), object.name.clone()));
    left_out.sort_by_cached_key(|left_out| (left_out.kind.clone(), left_out.name.clone()));
    (objects, left_out)
}

/// Leaves out the largest objects until the others fit into an answer.
fn leave_out_largest(objects: &mut Vec<Object>, left_out: &mut Vec<LeftOut>) {
    objects.sort_by_key(|object| object.body.len());
    let mut bytes = json_bytes(objects) + json_bytes(left_out);
    while bytes > LISTS_BYTES_MAX
        && let Some(object) = objects.pop()
    {
        bytes -= json_bytes(&object);
        let largest = LeftOut {
            kind: object.kind,
            name: object.name,
            reason: TOO_LARGE.into(),
        };
        bytes += json_bytes(&largest);
        left_out.push(largest);
    }
}

/// The position of an object's kind in the order of creation.
///
/// The namespace comes first, then what pods need, and what starts pods comes late. Quotas come last, because a new quota
/// refuses pods until it is calculated. What needs a service does harm until that runs.
fn order(object: &Object) -> u8 {
    match object.kind.as_str() {
        "Namespace" => 0,
        "ServiceAccount" | "ConfigMap" | "PersistentVolumeClaim" => 1,
        "Pod" | "ReplicationController" | "ReplicaSet" | "Deployment" | "StatefulSet" => 3,
        "DaemonSet" | "Job" | "CronJob" => 3,
        "ResourceQuota" => 4,
        _ if needs_service(&object.kind) => 5,
        _ if object.content_type == "application/json" => 3,
        _ => 2,
    }
}

/// Whether the API server calls a service because of such an object.
///
/// Without its service, a webhook refuses other objects, and an APIService keeps namespaces from being deleted.
pub fn needs_service(kind: &str) -> bool {
    kind.ends_with("WebhookConfiguration") || kind == "APIService"
}

/// The size of a value in the answer.
pub fn json_bytes(value: &impl Serialize) -> usize {
    serde_json::to_vec(value).map_or(0, |json| json.len())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::Read as _;

    use base64::Engine;
    use base64::prelude::BASE64_STANDARD;
    use etcd_data::protobuf::{PROTOBUF, text, values};
    use serde_json::{Value as Json, json};

    use super::*;

    const FIXTURE: &str = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../tests/fixtures/kubernetes-objects"
    );

    /// All values that a database ever had, by key and revision. Its leaf pages are read one by one.
    fn revisions(file: &str) -> BTreeMap<(String, u64), Vec<u8>> {
        let mut database = Vec::new();
        flate2::read::GzDecoder::new(fs::File::open(format!("{FIXTURE}/{file}")).unwrap())
            .read_to_end(&mut database)
            .unwrap();
        let number = |at: usize| u32::from_le_bytes(database[at..at + 4].try_into().unwrap());
        let mut revisions = BTreeMap::new();
        for (id, page) in (0..database.len()).step_by(4096).enumerate() {
            let (is_leaf, count) = (number(page + 8) & 0xffff == 2, number(page + 8) >> 16);
            if !is_leaf || number(page) != id as u32 {
                continue;
            }
            for element in (0..count as usize).map(|index| page + 16 + 16 * index) {
                let name = element + number(element + 4) as usize;
                let (name_bytes, value_bytes) = (number(element + 8), number(element + 12));
                // A revision's name has 17 bytes, a deletion's 18.
                if name_bytes == 17 && database[name + 8] == b'_' {
                    let put = &database[name + 17..][..value_bytes as usize];
                    let revision = u64::from_be_bytes(database[name..name + 8].try_into().unwrap());
                    let key = text(put, &[1]).unwrap().to_owned();
                    let value = values(put, &[5]).unwrap()[0].bytes().unwrap().to_vec();
                    revisions.insert((key, revision), value);
                }
            }
        }
        revisions
    }

    fn expected() -> Vec<Json> {
        let objects = fs::read_to_string(format!("{FIXTURE}/objects.json")).unwrap();
        let objects: Json = serde_json::from_str(&objects).unwrap();
        objects["objects"].as_array().unwrap().clone()
    }

    #[test]
    fn objects_of_a_real_database_are_selected_and_prepared() {
        let mut revisions = revisions("before.db.gz");
        revisions.extend(self::revisions("after.db.gz"));
        let expected = expected();
        assert_eq!(expected.len(), 290);
        let database: BTreeMap<Vec<u8>, Vec<u8>> = expected
            .iter()
            .map(|object| {
                let key = object["key"].as_str().unwrap().to_owned();
                let value = &revisions[&(key.clone(), object["revision"].as_u64().unwrap())];
                (key.into_bytes(), value.clone())
            })
            .collect();
        let event = json!({"cluster": "k8s.mycompany.tld", "namespace": "", "secrets": true});
        let (objects, left_out) = select(&serde_json::from_value(event).unwrap(), &database);

        let actual: BTreeMap<_, _> = objects
            .iter()
            .map(|object| (format!("{}/{}", object.path, object.name), &*object.body))
            .collect();
        let offered: BTreeMap<_, _> = expected
            .iter()
            // Definitions are left out, because they would need a conversion.
            .filter(|object| {
                object["offer"] == true && object["kind"] != "CustomResourceDefinition"
            })
            .map(|object| {
                let text = |field| object[field].as_str().unwrap();
                (format!("{}/{}", text("path"), text("name")), text("body"))
            })
            .collect();
        assert_eq!(
            actual.keys().collect::<Vec<_>>(),
            offered.keys().collect::<Vec<_>>()
        );
        for (object, body) in actual {
            assert_eq!(body, offered[&object], "{object}");
        }

        let left_out: Vec<_> = left_out
            .iter()
            .map(|object| format!("{} {}: {}", object.kind, object.name, object.reason))
            .collect();
        insta::assert_snapshot!(left_out.join("\n"), @r"
        CustomResourceDefinition regions.example.com: install it again from its source
        CustomResourceDefinition widgets.example.com: install it again from its source
        Job seed-catalogue: finished, and would run again
        Secret payment-key: encrypted at rest
        Secret web-token: a token of the old ServiceAccount, which is no longer valid
        ");
        let mut kinds: Vec<_> = objects.iter().map(|object| object.kind.as_str()).collect();
        kinds.dedup();
        insta::assert_snapshot!(kinds.join("\n"), @r"
        Namespace
        ConfigMap
        PersistentVolumeClaim
        ServiceAccount
        Endpoints
        HorizontalPodAutoscaler
        Ingress
        LimitRange
        NetworkPolicy
        PersistentVolume
        PodDisruptionBudget
        Role
        RoleBinding
        Secret
        Service
        StorageClass
        CronJob
        DaemonSet
        Deployment
        Job
        Pod
        Region
        StatefulSet
        Widget
        ResourceQuota
        ");
    }

    /// The objects before the namespace was deleted.
    pub fn before() -> BTreeMap<Vec<u8>, Vec<u8>> {
        let revisions = revisions("before.db.gz").into_iter();
        revisions
            .map(|((key, _), value)| (key.into_bytes(), value))
            .collect()
    }

    #[test]
    fn a_claim_whose_disk_was_deleted_gets_a_new_volume() {
        let event =
            json!({"cluster": "k8s.mycompany.tld", "namespace": "shop", "names": ["invoices"]});
        let event = serde_json::from_value(event).unwrap();
        let mut database = before();
        let claim = |database: &BTreeMap<Vec<u8>, Vec<u8>>| {
            let (objects, _) = select(&event, database);
            let [claim] = &objects[..] else {
                panic!("{objects:?}")
            };
            let object = BASE64_STANDARD.decode(&claim.body).unwrap();
            let name = text(object.strip_prefix(PROTOBUF).unwrap(), &[2, 2, 3])
                .unwrap()
                .to_owned();
            (name, claim.volume.as_ref().unwrap().to_string())
        };
        let (volume_name, volume) = claim(&database);
        assert_eq!(volume_name, "pv-invoices");
        insta::assert_snapshot!(volume, @"vol-0123456789abcdef0, reclaim policy Retain");

        let volume = database
            .get_mut(&b"/registry/persistentvolumes/pv-invoices"[..])
            .unwrap();
        let policy = volume
            .windows(8)
            .rposition(|bytes| bytes == b"\x2a\x06Retain")
            .unwrap();
        volume[policy + 2..policy + 8].copy_from_slice(b"Delete");
        let (volume_name, volume) = claim(&database);
        assert_eq!(volume_name, "");
        insta::assert_snapshot!(volume, @"vol-0123456789abcdef0, reclaim policy Delete: deleted with the claim, so the new one will be empty");
    }

    #[test]
    fn encrypted_objects_are_left_out_with_a_reason() {
        let event =
            json!({"cluster": "k8s.mycompany.tld", "namespace": "shop", "kinds": ["Deployment"]});
        let encrypted = |key: &[u8]| (key.to_vec(), b"k8s:enc:kms:v2:key:\x01".to_vec());
        let database = BTreeMap::from([
            encrypted(b"/registry/deployments/shop/web"),
            encrypted(b"/registry/secrets/shop/payment"),
        ]);
        let (_, left_out) = select(&serde_json::from_value(event).unwrap(), &database);
        let names: Vec<_> = left_out.iter().map(|object| &*object.name).collect();
        assert_eq!(names, ["web"]);
    }

    #[test]
    fn a_namespace_that_is_being_deleted_does_not_count() {
        let revisions = revisions("after.db.gz");
        let is_live_at = |revision| {
            let key = "/registry/namespaces/shop".to_owned();
            let value = revisions[&(key.clone(), revision)].clone();
            has_live_namespace(&BTreeMap::from([(key.into_bytes(), value)]), "shop")
        };
        assert!(is_live_at(244));
        assert!(!is_live_at(399));
        assert!(!has_live_namespace(&BTreeMap::new(), "shop"));
        assert!(has_live_namespace(&BTreeMap::new(), ""));
    }
}
