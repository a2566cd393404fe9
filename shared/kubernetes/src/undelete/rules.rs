//! Which objects can be created again, and which of their fields must go.
//!
//! `tests/e2e/test_api_server.py` gives the printed objects to a real API server.

use std::fmt;

use serde_json::Value;

use super::DEFINITION;
use crate::compare::{is_owned_by_pods, is_pod};
use crate::key::Key;
use crate::object::Unreadable;

/// The length of the longest name that Kubernetes accepts.
const NAME_MAX: usize = 253;

/// Why an object is left out.
#[derive(Debug, thiserror::Error)]
pub enum LeftOutReason {
    /// It can't be decoded.
    #[error(transparent)]
    Unreadable(Unreadable),
    /// It only waited for its finalizers.
    #[error("was being deleted; for an earlier backup, add --at")]
    BeingDeleted,
    /// It has this API version. Objects are stored in an old one until they are changed.
    #[error("stored in {0}, an API version that Kubernetes has removed")]
    VersionRemoved(String),
    /// The same for a custom resource.
    #[error("stored in {0}, which its definition no longer serves")]
    VersionNotServed(String),
    /// It is a custom resource that a controller or a pod owns, a NodeClaim, or the claim of an ephemeral volume.
    #[error("its owner creates it again")]
    Owned,
    /// It is a Job, a Pod, or a custom resource like them.
    #[error("finished, and would run again")]
    Finished,
    /// It is a Secret with a token.
    #[error("a token of the old ServiceAccount, which is no longer valid")]
    OldToken,
    /// It is any other Secret.
    #[error("not asked for; add --secrets")]
    Secret,
    /// It is a PersistentVolume with the reclaim policy `Delete`.
    #[error("if it was deleted, so was its disk")]
    DiskDeleted,
}

impl LeftOutReason {
    /// Whether a person who names the object gets it all the same.
    pub(super) fn is_only_advice(&self) -> bool {
        matches!(self, Self::Owned | Self::Finished | Self::OldToken | Self::DiskDeleted)
    }
}

/// The volume of a claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Volume {
    /// The name of the PersistentVolume.
    pub name: String,
    /// The EBS volume's id, or the id of another kind of disk.
    pub disk: String,
    reclaim_policy: String,
    /// The uid of the claim that it is bound to.
    pub(super) bound_to: Option<String>,
    /// Whether the deletion of its claim has begun but not ended, because a pod still uses the claim.
    pub(super) is_still_bound: bool,
}

impl Volume {
    pub(super) fn new(name: &str, volume: &Value) -> Option<Self> {
        let spec = volume.get("spec")?;
        // Volumes of Kubernetes' former own driver have an id like `aws://eu-west-2a/vol-0a`.
        let former = text(&spec["awsElasticBlockStore"]["volumeID"]).rsplit('/');
        let mut ids = [text(&spec["csi"]["volumeHandle"])].into_iter().chain(former.take(1));
        Some(Self {
            name: name.to_owned(),
            disk: limited(ids.find(|id| !id.is_empty()).unwrap_or(name)),
            reclaim_policy: limited(text(&spec["persistentVolumeReclaimPolicy"])),
            bound_to: (volume["status"]["phase"] == "Bound").then(|| limited(text(&spec["claimRef"]["uid"]))),
            is_still_bound: false,
        })
    }

    /// Whether Kubernetes deletes the disk together with the claim, and it isn't known that it can still be saved.
    pub fn is_deleted_with_claim(&self) -> bool {
        self.reclaim_policy == "Delete" && !self.is_still_bound
    }

    /// Whether Kubernetes is going to delete the disk, unless its reclaim policy is changed.
    pub(super) fn can_be_saved(&self) -> bool {
        self.reclaim_policy == "Delete" && self.is_still_bound
    }
}

impl fmt::Display for Volume {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        write!(f, "{}, reclaim policy {}", self.disk, self.reclaim_policy)?;
        if self.is_deleted_with_claim() {
            f.write_str(": deleted with the claim, so the new one will be empty")?;
        } else if self.can_be_saved() {
            f.write_str(": still bound, so Retain can save it")?;
        }
        Ok(())
    }
}

/// Whether the API server or the nodes write all objects of this kind.
pub(super) fn is_written_by_the_cluster(key: &Key) -> bool {
    let plurals = [
        "events",
        "leases",
        "nodes",
        "csinodes",
        "volumeattachments",
        "ipaddresses",
        "servicecidrs",
        "certificatesigningrequests",
    ];
    key.group.is_none() && plurals.contains(&key.plural)
}

/// Whether the API server or one of Kubernetes' own controllers creates the object again.
///
/// `service` is that of Endpoints.
pub(super) fn is_recreated(key: &Key, object: &Value, service: &Value) -> bool {
    let metadata = &object["metadata"];
    let has_label = |label: &str| metadata["labels"].get(label).is_some();
    if key.group.is_some() {
        return has_label("kube-aggregator.kubernetes.io/automanaged");
    }
    // Add-ons like CoreDNS have this label too.
    let is_from_api_server = items(&metadata["managedFields"]).any(|entry| entry["manager"] == "kube-apiserver");
    if has_label("kubernetes.io/bootstrapping") && is_from_api_server {
        return true;
    }
    match text(&object["kind"]) {
        "Service" | "Endpoints" | "EndpointSlice" if (key.namespace, key.name) == (Some("default"), "kubernetes") => {
            true
        }
        "ReplicaSet" | "Pod" | "Job" | "EndpointSlice" | "ControllerRevision" => has_controller(object),
        // Older API servers don't set the label.
        "Endpoints" => {
            let selector = service["spec"]["selector"].as_object();
            has_label("endpoints.kubernetes.io/managed-by") || selector.is_some_and(|selector| !selector.is_empty())
        }
        "FlowSchema" | "PriorityLevelConfiguration" => {
            metadata["annotations"]["apf.kubernetes.io/autoupdate-spec"] == "true"
        }
        "PriorityClass" => key.name.starts_with("system-"),
        "ServiceAccount" => key.name == "default",
        "ConfigMap" => matches!(key.name, "kube-root-ca.crt" | "kube-apiserver-legacy-service-account-token-tracking"),
        "Namespace" => matches!(key.name, "default" | "kube-system" | "kube-public" | "kube-node-lease"),
        _ => false,
    }
}

/// Whether a controller keeps the object in step with another one, as it does with the pods of a Deployment.
pub(super) fn is_managed(object: &Value) -> bool {
    has_controller(object) || matches!(text(&object["kind"]), "Endpoints" | "EndpointSlice")
}

/// All that speaks against creating the object again. `definition` is that of a custom resource.
pub(super) fn reasons_to_leave_out(
    key: &Key,
    object: &Value,
    definition: &Value,
    with_secrets: bool,
) -> Vec<LeftOutReason> {
    let version = text(&object["apiVersion"]);
    let kind = text(&object["kind"]);
    let is_secret = (version, kind) == ("v1", "Secret") || (key.group, key.plural) == (None, "secrets");
    let is_custom = key.group.is_some();
    let deletes_disk = object["spec"]["persistentVolumeReclaimPolicy"] == "Delete";
    let is_owned = if is_custom {
        has_controller(object) || is_owned_by_pods(&object["metadata"]) || is_node_claim(key)
    } else {
        is_ephemeral_claim(key, object)
    };
    let reasons = [
        (!is_served(version, definition)).then(|| LeftOutReason::VersionNotServed(limited(version))),
        is_owned.then_some(LeftOutReason::Owned),
        is_going(&object["metadata"]).then_some(LeftOutReason::BeingDeleted),
        is_removed(version, kind).then(|| LeftOutReason::VersionRemoved(limited(version))),
        is_finished(key, object).then_some(LeftOutReason::Finished),
        (is_secret && object["type"] == "kubernetes.io/service-account-token").then_some(LeftOutReason::OldToken),
        (is_secret && !with_secrets).then_some(LeftOutReason::Secret),
        (!is_custom && kind == "PersistentVolume" && deletes_disk).then_some(LeftOutReason::DiskDeleted),
    ];
    reasons.into_iter().flatten().collect()
}

/// Whether an object's deletion has begun. Helm marks its release Secret with a label before it deletes the objects.
pub(super) fn is_going(metadata: &Value) -> bool {
    is_terminating(metadata) || metadata["labels"]["owner"] == "helm" && metadata["labels"]["status"] == "uninstalling"
}

pub(super) fn is_terminating(metadata: &Value) -> bool {
    !metadata["deletionTimestamp"].is_null()
}

fn has_controller(object: &Value) -> bool {
    items(&object["metadata"]["ownerReferences"]).any(|owner| owner["controller"] == true)
}

/// Karpenter launches an instance for each NodeClaim that is created, and doesn't mark its owner as a controller.
fn is_node_claim(key: &Key) -> bool {
    (key.group, key.plural) == (Some("karpenter.sh"), "nodeclaims")
}

/// Whether this is the claim `POD-VOLUME` of a generic ephemeral volume. A new pod refuses one that it doesn't own.
///
/// The name keeps a StatefulSet from losing its claim `data-db-1`, which the pod owns with `whenScaled: Delete`.
fn is_ephemeral_claim(key: &Key, object: &Value) -> bool {
    let is_its_pod = |owner: &Value| {
        owner["controller"] == true && is_pod(owner) && key.name.starts_with(&format!("{}-", text(&owner["name"])))
    };
    key.is_claim() && items(&object["metadata"]["ownerReferences"]).any(is_its_pod)
}

fn is_finished(key: &Key, object: &Value) -> bool {
    let status = &object["status"];
    match text(&object["kind"]) {
        _ if key.group.is_some() => status["completionTime"].is_string(),
        "Job" => items(&status["conditions"]).any(|condition| {
            matches!(text(&condition["type"]), "Complete" | "Failed") && condition["status"] == "True"
        }),
        "Pod" => matches!(text(&status["phase"]), "Succeeded" | "Failed"),
        _ => false,
    }
}

/// Whether the API server accepts custom resources in this version.
///
/// After an upgrade, old ones may be stored in another.
fn is_served(api_version: &str, definition: &Value) -> bool {
    let version = api_version.rsplit('/').next().unwrap_or_default();
    // Real definitions have a few versions. The limit keeps a hostile one from slowing down each of its objects.
    !items(&definition["spec"]["versions"]).take(100).any(|found| found["name"] == version && found["served"] == false)
}

/// Whether Kubernetes no longer accepts this kind in this version.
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

/// Removes the fields that refer to the deleted object's identity, its owner, its node or its volume.
pub(super) fn remove_old_identity(key: &Key, object: &mut Value, volume: Option<&Volume>) {
    let identity = [
        "selfLink",
        "uid",
        "resourceVersion",
        "generation",
        "creationTimestamp",
        "deletionGracePeriodSeconds",
        "ownerReferences",
        "managedFields",
    ];
    let is_applied = !super::applied_by(object).is_empty();
    remove(object, "/metadata", &identity);
    match text(&object["kind"]) {
        _ if key.group.is_some() => {}
        // Its controller owns this annotation, so that applying it in the same way would have a conflict.
        "Deployment" if is_applied => {
            remove_labels_and_annotations(object, "/metadata", &["deployment.kubernetes.io/revision"])
        }
        "Pod" => remove(object, "/spec", &["nodeName", "ephemeralContainers"]),
        "PersistentVolumeClaim" => {
            let bound = [
                "pv.kubernetes.io/bind-completed",
                "pv.kubernetes.io/bound-by-controller",
                "volume.kubernetes.io/selected-node",
            ];
            remove_labels_and_annotations(object, "/metadata", &bound);
            if volume.is_some_and(Volume::is_deleted_with_claim) {
                // Then the claim gets a new volume.
                remove(object, "/spec", &["volumeName"]);
            }
        }
        "PersistentVolume" => remove(object, "/spec/claimRef", &["uid", "resourceVersion"]),
        // Without manualSelector, the API server generates the selector.
        "Job" if object["spec"]["manualSelector"] != true => {
            let uids = ["controller-uid", "batch.kubernetes.io/controller-uid"];
            remove(object, "/spec", &["selector"]);
            remove_labels_and_annotations(object, "/metadata", &uids);
            remove_labels_and_annotations(object, "/spec/template/metadata", &uids);
        }
        _ => {}
    }
}

/// Removes fields from the map at a JSON pointer.
fn remove(object: &mut Value, pointer: &str, fields: &[&str]) {
    if let Some(Value::Object(map)) = object.pointer_mut(pointer) {
        map.retain(|field, _| !fields.contains(&field.as_str()));
    }
}

fn remove_labels_and_annotations(object: &mut Value, metadata: &str, keys: &[&str]) {
    for field in ["labels", "annotations"] {
        let pointer = format!("{metadata}/{field}");
        remove(object, &pointer, keys);
        let rest = object.pointer(&pointer).and_then(Value::as_object);
        if rest.is_some_and(|rest| rest.is_empty()) {
            remove(object, metadata, &[field]);
        }
    }
}

/// The position of a kind in the order of creation.
///
/// The namespace comes first, then what pods need, and what starts pods comes late. Quotas come last, because a new
/// quota refuses pods until it is calculated. What needs a service does harm until that runs.
pub(super) fn order(key: &Key, kind: &str) -> u8 {
    match kind {
        _ if needs_service(kind) => 5,
        DEFINITION => 0,
        _ if key.group.is_some() => 3,
        "Namespace" => 0,
        "ServiceAccount" | "ConfigMap" | "PersistentVolumeClaim" => 1,
        "Pod" | "ReplicationController" | "ReplicaSet" | "Deployment" | "StatefulSet" => 3,
        "DaemonSet" | "Job" | "CronJob" => 3,
        "ResourceQuota" => 4,
        _ => 2,
    }
}

/// Whether the API server calls a service because of such an object.
///
/// Without its service, a webhook refuses other objects, and an APIService keeps namespaces from being deleted.
pub fn needs_service(kind: &str) -> bool {
    kind.ends_with("WebhookConfiguration") || kind == "APIService"
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(super) fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// The beginning of a text that stays in memory.
fn limited(text: &str) -> String {
    text.chars().take(NAME_MAX).collect()
}
