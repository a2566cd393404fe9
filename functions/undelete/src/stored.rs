//! Decides which stored objects can be created again, and removes the fields that refer to the deleted ones.
//!
//! The API server stores an object in a format that it also accepts in a POST request: `k8s\0` and protobuf, or JSON
//! for custom resources. So each object is returned as it is stored, without a few fields.

use std::borrow::Cow;
use std::collections::BTreeMap;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use etcd_data::protobuf::{Malformed, PROTOBUF, Value, map_value, remove, text, values};
use serde::{Deserialize, Serialize};

use crate::Event;
use crate::claimed_volume::{ClaimedVolume, VOLUME_RECLAIM_POLICY};
use crate::key::Key;

pub const TOO_LARGE: &str = "too large: ask for it by name";
const FINISHED: &str = "finished, and would run again";
const WAS_BEING_DELETED: &str = "was being deleted; for an earlier backup, add \"at\" to the event";

/// The first bytes of a value that is encrypted at rest.
const ENCRYPTED: &[u8] = b"k8s:enc:";

// Paths in a `runtime.Unknown`. Source: Kubernetes, the files `generated.proto` of its API.
const API_VERSION: &[u64] = &[1, 1];
const KIND: &[u64] = &[1, 2];
const METADATA: &[u64] = &[2, 1];
const DELETION_TIMESTAMP: &[u64] = &[2, 1, 9];
const LABELS: &[u64] = &[2, 1, 11];
const ANNOTATIONS: &[u64] = &[2, 1, 12];
const OWNER_IS_CONTROLLER: &[u64] = &[2, 1, 13, 6];
const SPEC: &[u64] = &[2, 2];
const JOB_HAS_MANUAL_SELECTOR: &[u64] = &[2, 2, 5];
const JOB_POD_METADATA: &[u64] = &[2, 2, 6, 1];
const JOB_CONDITIONS: &[u64] = &[2, 3, 1];
const SECRET_TYPE: &[u64] = &[2, 3];
const SERVICE_SELECTOR: &[u64] = &[2, 2, 2];
const VOLUME_CLAIM: &[u64] = &[2, 2, 4];

/// An object that is ready to be created.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Object {
    /// For example `Deployment`.
    pub kind: String,
    pub name: String,
    /// Where to POST it.
    pub path: String,
    pub content_type: &'static str,
    /// What to POST, in base64.
    pub body: String,
    /// The volume of a PersistentVolumeClaim. Only the text describes it.
    #[serde(skip)]
    pub volume: Option<ClaimedVolume>,
}

/// The kind of a stored object. `None` if it is encrypted or has an unknown format.
pub fn kind_of(value: &[u8]) -> Option<String> {
    #[derive(Deserialize)]
    struct CustomResource {
        kind: String,
    }
    match value.strip_prefix(PROTOBUF) {
        Some(unknown) => text(unknown, KIND).ok().map(str::to_owned),
        None => {
            let object: CustomResource = serde_json::from_slice(value).ok()?;
            Some(object.kind)
        }
    }
}

/// Whether a stored object only waits for its finalizers.
pub fn is_being_deleted(value: &[u8]) -> bool {
    let unknown = value.strip_prefix(PROTOBUF);
    unknown.is_some_and(|unknown| was_being_deleted(unknown).unwrap_or(false))
}

/// What to do with a stored object.
pub enum Decision {
    Offer(Object),
    /// With the reason.
    LeaveOut(Cow<'static, str>),
    /// A controller or the API server creates it again.
    Skip,
}

/// Decides about an object. The database shows what it refers to.
pub fn decide(
    event: &Event,
    key: &Key,
    value: &[u8],
    database: &BTreeMap<Vec<u8>, Vec<u8>>,
) -> Decision {
    if value.starts_with(ENCRYPTED) {
        return Decision::LeaveOut("encrypted at rest".into());
    }
    if value.is_empty() {
        return Decision::LeaveOut(TOO_LARGE.into());
    }
    let decision = match value.strip_prefix(PROTOBUF) {
        Some(unknown) => decide_by_protobuf(event, key, unknown, database).ok(),
        None => decide_by_json(key, value, database),
    };
    decision.unwrap_or_else(|| Decision::LeaveOut("stored in an unknown format".into()))
}

/// The kind of an object that can't be read. For most, only the plural name is known.
pub fn kind_by_key(plural: &str) -> &str {
    match plural {
        "secrets" => "Secret",
        "configmaps" => "ConfigMap",
        _ => plural,
    }
}

fn decide_by_protobuf(
    event: &Event,
    key: &Key,
    unknown: &[u8],
    database: &BTreeMap<Vec<u8>, Vec<u8>>,
) -> Result<Decision, Malformed> {
    let kind = text(unknown, KIND)?;
    if is_recreated_automatically(key, kind, unknown, database)? {
        return Ok(Decision::Skip);
    }
    if was_being_deleted(unknown)? {
        return Ok(Decision::LeaveOut(WAS_BEING_DELETED.into()));
    }
    let version = text(unknown, API_VERSION)?;
    if is_removed(version, kind) {
        let reason = format!("stored in {version}, an API version that Kubernetes has removed");
        return Ok(Decision::LeaveOut(reason.into()));
    }
    if kind == "Job" && is_finished(unknown)? {
        return Ok(Decision::LeaveOut(FINISHED.into()));
    }
    if kind == "Secret" && text(unknown, SECRET_TYPE)? == "kubernetes.io/service-account-token" {
        let reason = "a token of the old ServiceAccount, which is no longer valid";
        return Ok(Decision::LeaveOut(reason.into()));
    }
    if kind == "Secret" && !event.secrets {
        let reason = "not asked for; add \"secrets\":true to the event";
        return Ok(Decision::LeaveOut(reason.into()));
    }
    if kind == "PersistentVolume" && text(unknown, VOLUME_RECLAIM_POLICY)? == "Delete" {
        return Ok(Decision::LeaveOut(
            "if it was deleted, so was its disk".into(),
        ));
    }
    let mut object = without_old_identity(kind, unknown)?;
    let volume = match kind {
        "PersistentVolumeClaim" => ClaimedVolume::find(unknown, database)?,
        _ => None,
    };
    if volume
        .as_ref()
        .is_some_and(ClaimedVolume::is_deleted_with_claim)
    {
        // Without volumeName, the claim gets a new volume.
        object = remove(&object, SPEC, &|number, _| number == 3)?;
    }
    Ok(Decision::Offer(Object {
        kind: kind.to_owned(),
        name: key.name.to_owned(),
        path: key.path(version),
        content_type: "application/vnd.kubernetes.protobuf",
        body: BASE64_STANDARD.encode([PROTOBUF, &object].concat()),
        volume,
    }))
}

fn was_being_deleted(unknown: &[u8]) -> Result<bool, Malformed> {
    Ok(!values(unknown, DELETION_TIMESTAMP)?.is_empty())
}

/// Whether Kubernetes no longer accepts this kind in this version. Objects are stored in it until they are changed.
///
/// Source: Kubernetes, "Deprecated API Migration Guide".
fn is_removed(api_version: &str, kind: &str) -> bool {
    match api_version {
        "extensions/v1beta1" | "apps/v1beta1" | "apps/v1beta2" | "policy/v1beta1" => true,
        "batch/v1beta1" | "batch/v2alpha1" | "autoscaling/v2beta1" | "autoscaling/v2beta2" => true,
        "discovery.k8s.io/v1beta1" | "node.k8s.io/v1beta1" | "scheduling.k8s.io/v1beta1" => true,
        "rbac.authorization.k8s.io/v1beta1" => true,
        // Newer kinds still have these versions.
        "admissionregistration.k8s.io/v1beta1" => kind.ends_with("WebhookConfiguration"),
        "networking.k8s.io/v1beta1" => kind.starts_with("Ingress"),
        "storage.k8s.io/v1beta1" => kind != "VolumeAttributesClass",
        version => version.starts_with("flowcontrol.apiserver.k8s.io/v1beta"),
    }
}

fn is_recreated_automatically(
    key: &Key,
    kind: &str,
    unknown: &[u8],
    database: &BTreeMap<Vec<u8>, Vec<u8>>,
) -> Result<bool, Malformed> {
    if map_value(unknown, LABELS, "kubernetes.io/bootstrapping")?.is_some() {
        return Ok(true);
    }
    Ok(match kind {
        "Service" | "Endpoints" | "EndpointSlice"
            if (key.namespace, key.name) == (Some("default"), "kubernetes") =>
        {
            true
        }
        "ReplicaSet" | "Pod" | "Job" | "EndpointSlice" | "ControllerRevision" => {
            values(unknown, OWNER_IS_CONTROLLER)?.contains(&Value::Varint(1))
        }
        "Endpoints" => {
            map_value(unknown, LABELS, "endpoints.kubernetes.io/managed-by")?.is_some()
                || has_service_with_selector(key, database)?
        }
        "FlowSchema" | "PriorityLevelConfiguration" => {
            map_value(unknown, ANNOTATIONS, "apf.kubernetes.io/autoupdate-spec")? == Some("true")
        }
        "PriorityClass" => key.name.starts_with("system-"),
        "ServiceAccount" => key.name == "default",
        "ConfigMap" => [
            "kube-root-ca.crt",
            "kube-apiserver-legacy-service-account-token-tracking",
        ]
        .contains(&key.name),
        "Namespace" => {
            ["default", "kube-system", "kube-public", "kube-node-lease"].contains(&key.name)
        }
        _ => false,
    })
}

/// Whether a controller creates the endpoints from a service. Older API servers don't label such endpoints.
fn has_service_with_selector(
    endpoints: &Key,
    database: &BTreeMap<Vec<u8>, Vec<u8>>,
) -> Result<bool, Malformed> {
    let namespace = endpoints.namespace.unwrap_or_default();
    let service = format!("/registry/services/specs/{namespace}/{}", endpoints.name);
    let service = database.get(service.as_bytes());
    match service.and_then(|service| service.strip_prefix(PROTOBUF)) {
        Some(service) => Ok(!values(service, SERVICE_SELECTOR)?.is_empty()),
        None => Ok(false),
    }
}

fn is_finished(job: &[u8]) -> Result<bool, Malformed> {
    for condition in values(job, JOB_CONDITIONS)? {
        let condition = condition.bytes()?;
        if ["Complete", "Failed"].contains(&text(condition, &[1])?)
            && text(condition, &[2])? == "True"
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Removes the fields that refer to the deleted object's identity, its owner, its node or its volume.
fn without_old_identity(kind: &str, unknown: &[u8]) -> Result<Vec<u8>, Malformed> {
    // selfLink, uid, resourceVersion, generation, three fields about time, ownerReferences, managedFields
    let object = remove(unknown, METADATA, &|number, _| {
        matches!(number, 4..=10 | 13 | 17)
    })?;
    match kind {
        // nodeName, which is empty until the pod is scheduled, and ephemeralContainers
        "Pod" => remove(&object, SPEC, &|number, value| {
            number == 10 && value != Value::Bytes(b"") || number == 34
        }),
        "PersistentVolumeClaim" => {
            let bound = [
                "pv.kubernetes.io/bind-completed",
                "pv.kubernetes.io/bound-by-controller",
                "volume.kubernetes.io/selected-node",
            ];
            without_keys(&object, METADATA, &bound)
        }
        // uid and resourceVersion of claimRef
        "PersistentVolume" => remove(&object, VOLUME_CLAIM, &|number, _| matches!(number, 4 | 6)),
        // Without manualSelector, the API server generates the selector.
        "Job" if !values(unknown, JOB_HAS_MANUAL_SELECTOR)?.contains(&Value::Varint(1)) => {
            let uids = ["controller-uid", "batch.kubernetes.io/controller-uid"];
            let object = remove(&object, SPEC, &|number, _| number == 4)?;
            let object = without_keys(&object, METADATA, &uids)?;
            without_keys(&object, JOB_POD_METADATA, &uids)
        }
        _ => Ok(object),
    }
}

/// Removes labels and annotations from an `ObjectMeta`.
fn without_keys(object: &[u8], metadata: &[u64], keys: &[&str]) -> Result<Vec<u8>, Malformed> {
    remove(object, metadata, &|number, value| {
        let key = value.bytes().and_then(|entry| text(entry, &[1]));
        matches!(number, 11 | 12) && key.is_ok_and(|key| keys.contains(&key))
    })
}

/// Decides about a custom resource. Returns `None` if it isn't a JSON object.
fn decide_by_json(
    key: &Key,
    value: &[u8],
    database: &BTreeMap<Vec<u8>, Vec<u8>>,
) -> Option<Decision> {
    let mut object: serde_json::Value = serde_json::from_slice(value).ok()?;
    let kind = object["kind"].as_str()?.to_owned();
    if let Some((group, version)) = object["apiVersion"].as_str()?.split_once('/')
        && !is_served(key, group, version, database)
    {
        let reason = format!("stored in {group}/{version}, which its definition no longer serves");
        return Some(Decision::LeaveOut(reason.into()));
    }
    let path = key.path(object["apiVersion"].as_str()?);
    let is_finished = object["status"]["completionTime"].is_string();
    let metadata = object.get_mut("metadata")?.as_object_mut()?;
    let automanaged = "kube-aggregator.kubernetes.io/automanaged";
    if metadata
        .get("labels")
        .is_some_and(|labels| labels.get(automanaged).is_some())
    {
        return Some(Decision::Skip);
    }
    if kind == "CustomResourceDefinition" {
        // It is stored as v1beta1, which newer API servers don't accept.
        return Some(Decision::LeaveOut(
            "install it again from its source".into(),
        ));
    }
    let is_controller = |owner: &serde_json::Value| owner["controller"] == true;
    let owners = metadata
        .get("ownerReferences")
        .and_then(|owners| owners.as_array());
    if owners.is_some_and(|owners| owners.iter().any(is_controller)) {
        return Some(Decision::LeaveOut("its owner creates it again".into()));
    }
    if metadata.contains_key("deletionTimestamp") {
        return Some(Decision::LeaveOut(WAS_BEING_DELETED.into()));
    }
    if is_finished {
        return Some(Decision::LeaveOut(FINISHED.into()));
    }
    for field in [
        "selfLink",
        "uid",
        "resourceVersion",
        "generation",
        "creationTimestamp",
        "deletionGracePeriodSeconds",
        "ownerReferences",
        "managedFields",
    ] {
        metadata.remove(field);
    }
    Some(Decision::Offer(Object {
        kind,
        name: key.name.to_owned(),
        path,
        content_type: "application/json",
        body: BASE64_STANDARD.encode(object.to_string()),
        volume: None,
    }))
}

/// Whether the API server accepts custom resources in this version. After an upgrade, old ones may be stored in another.
fn is_served(key: &Key, group: &str, version: &str, database: &BTreeMap<Vec<u8>, Vec<u8>>) -> bool {
    let name = format!("{}.{group}", key.plural);
    let definition = format!("/registry/apiextensions.k8s.io/customresourcedefinitions/{name}");
    let definition = database.get(definition.as_bytes());
    let definition: serde_json::Value = definition
        .and_then(|definition| serde_json::from_slice(definition).ok())
        .unwrap_or_default();
    let versions = definition["spec"]["versions"]
        .as_array()
        .into_iter()
        .flatten();
    let mut not_served = versions.filter(|found| found["served"] == false);
    !not_served.any(|found| found["name"] == version)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value as Json, json};

    use super::*;

    #[test]
    fn custom_resources_that_are_owned_finished_or_deleted_are_left_out() {
        let healthy =
            json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {}, "status": {}});
        let decide = |pointer: &str, value: Json| {
            let mut widget = healthy.clone();
            let (parent, field) = pointer.rsplit_once('/').unwrap();
            widget.pointer_mut(parent).unwrap()[field] = value;
            let key = Key::parse(b"/registry/example.com/widgets/shop/blue").unwrap();
            let definition = json!({"spec": {"versions": [{"name": "v1", "served": true}, {"name": "v0", "served": false}]}});
            let name =
                "/registry/apiextensions.k8s.io/customresourcedefinitions/widgets.example.com";
            let database = BTreeMap::from([(name.into(), definition.to_string().into())]);
            match decide_by_json(&key, widget.to_string().as_bytes(), &database) {
                Some(Decision::LeaveOut(reason)) => reason,
                Some(Decision::Offer(_)) => "".into(),
                _ => panic!("{widget}"),
            }
        };
        let owner =
            |is_controller| json!([{"kind": "Gadget", "name": "red", "controller": is_controller}]);
        assert_eq!(decide("/metadata/ownerReferences", owner(false)), "");
        assert_eq!(
            decide("/metadata/ownerReferences", owner(true)),
            "its owner creates it again"
        );
        assert_eq!(
            decide("/metadata/deletionTimestamp", json!("2026-11-22T06:04:11Z")),
            WAS_BEING_DELETED
        );
        assert_eq!(
            decide("/status/completionTime", json!("2026-11-22T06:04:11Z")),
            FINISHED
        );
        assert_eq!(
            decide("/apiVersion", json!("example.com/v0")),
            "stored in example.com/v0, which its definition no longer serves"
        );
    }
}
