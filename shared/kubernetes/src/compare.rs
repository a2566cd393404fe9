//! Decides which changes of objects are worth showing, and writes their patches.

#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::time::Duration;

use itertools::chain;
use serde::Serialize;
use serde_json::Value;
use similar::TextDiff;

use crate::key::Key;
use crate::object::{Object, decode, metadata, missing_fields_note, yaml};
use crate::selection::Selection;

/// Kubernetes writes the objects of these resources all the time. It also keeps an IPAddress for each Service.
const SELF_CHANGING: [&str; 5] = ["endpoints", "endpointslices", "events", "ipaddresses", "leases"];
/// The note of a deletion that has begun, and not ended.
const TERMINATING: &str = "still terminating";
/// After this time, the search for the shortest patch ends. The patch is then longer, but still correct.
const PATCH_TIME_MAX: Duration = Duration::from_secs(1);

/// What has happened to an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verb {
    /// It didn't exist before.
    Created,
    /// It exists before and after.
    Changed,
    /// It is gone, or its deletion has begun. Kubernetes can't cancel a deletion.
    Deleted,
    /// This is about the whole cluster: etcd was restored, or created anew.
    Restored,
}

/// A change of an object. Its texts come from the database, and may have control codes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Change {
    pub change: Verb,
    /// For example `Deployment`.
    pub kind: String,
    /// `None` if the object isn't in a namespace.
    pub namespace: Option<String>,
    pub name: String,
    /// For example `encrypted at rest`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// How many objects were deleted with this namespace or definition.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub objects: Option<usize>,
    #[serde(skip)]
    itself: Option<Container>,
    #[serde(skip)]
    around: Vec<Container>,
}

/// A namespace or a definition, with its name. Kubernetes deletes its objects with it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Container {
    Namespace(String),
    Definition(String),
}

impl Container {
    /// The container that an object is itself.
    fn at(key: &Key) -> Option<Self> {
        let container = match (key.group, key.plural) {
            (None, "namespaces") => Self::Namespace,
            (Some("apiextensions.k8s.io"), "customresourcedefinitions") => Self::Definition,
            _ => return None,
        };
        Some(container(key.name.to_owned()))
    }

    /// The namespace and the definition of an object, as far as it has them.
    fn around(key: &Key) -> Vec<Self> {
        let namespace = key.namespace.map(|name| Self::Namespace(name.to_owned()));
        let definition = key.group.map(|group| format!("{}.{group}", key.plural));
        chain(namespace, definition.map(Self::Definition)).collect()
    }
}

impl Change {
    /// The one change that stands for all differences between the data before and after a restore.
    pub fn restored(cluster: &str) -> Self {
        Self {
            change: Verb::Restored,
            kind: "Cluster".to_owned(),
            namespace: None,
            name: cluster.to_owned(),
            note: None,
            objects: None,
            itself: None,
            around: Vec::new(),
        }
    }

    /// Sorts changes without a time by their namespaces. Namespaces and definitions come before their objects.
    pub fn order(&self) -> impl Ord {
        let namespace = match &self.itself {
            Some(Container::Namespace(name)) => Some(name),
            _ => self.namespace.as_ref(),
        };
        (namespace, self.itself.is_none(), &self.kind, &self.name, self.change != Verb::Deleted)
    }
}

/// An object at one time.
#[derive(Debug)]
pub struct Version {
    /// The revision of its key.
    pub revision: u64,
    /// The value in etcd.
    pub stored: Vec<u8>,
}

/// What a person wants to see.
pub struct Filter {
    /// The objects. If it names kinds, their objects are shown even if they change by themselves.
    pub selection: Selection,
    /// Whether to show what changes by itself.
    pub all: bool,
    /// Whether Secrets have patches.
    pub secrets: bool,
}

impl Filter {
    /// Whether changes of this key may be worth showing, as far as that is known without its values.
    pub fn may_show(&self, key: &Key) -> bool {
        if is_self_changing(key) {
            return (self.all || self.selection.has_kinds()) && self.selection.matches(key, &key.kind(&[]));
        }
        self.selection.may_match(key)
    }

    /// The change between two values of an object, if it is worth showing. `None` means that it doesn't exist.
    pub fn change(&self, key: &Key, before: Option<&[u8]>, after: Option<&[u8]>) -> Option<Change> {
        if before == after {
            return None;
        }
        let stored = after.or(before)?;
        let kind = key.kind(stored);
        // A controller creates these again, but without their data.
        let has_data = key.group.is_none() && matches!(key.plural, "secrets" | "persistentvolumeclaims");
        let hides_objects = !self.all && !self.selection.has_kinds() && !has_data;
        if !self.may_show(key) || !self.selection.matches(key, &kind) {
            return None;
        }
        if !before.into_iter().chain(after).any(|stored| self.selection.matches_labels(stored)) {
            return None;
        }
        let (old, new) = (before.map(metadata), after.map(metadata));
        let mut sides = new.iter().chain(&old);
        let is_owned = |metadata: &Value| has_controller(metadata) || key.group.is_some() && is_owned_by_pods(metadata);
        if hides_objects && sides.clone().all(|side| side.as_ref().is_ok_and(is_owned)) {
            return None;
        }
        let unreadable = sides.next()?.as_ref().err().map(ToString::to_string);
        let is_terminating = |metadata: &Value| !metadata["deletionTimestamp"].is_null();
        let (change, note) = match (&old, &new) {
            (None, _) => (Verb::Created, unreadable),
            (_, None) => (Verb::Deleted, unreadable),
            (Some(Ok(old)), Some(Ok(new))) if is_terminating(new) && !is_terminating(old) => {
                (Verb::Deleted, Some(TERMINATING.to_owned()))
            }
            _ => (Verb::Changed, self.difference(before?, stored)?),
        };
        Some(Change {
            change,
            kind,
            namespace: key.namespace.map(str::to_owned),
            name: key.name.to_owned(),
            note,
            objects: None,
            itself: Container::at(key),
            around: Container::around(key),
        })
    }

    /// `Some` with the note of the change, if two unequal values of an object differ in something that is shown.
    fn difference(&self, before: &[u8], after: &[u8]) -> Option<Option<String>> {
        let (old, new) = match (decode(before), decode(after)) {
            (Ok(old), Ok(new)) => (old, new),
            (_, Err(reason)) | (Err(reason), _) => return Some(Some(reason.to_string())),
        };
        let unknown = old.unknown_fields.max(new.unknown_fields);
        let is_same = |path| old.json.pointer(path) == new.json.pointer(path);
        // An unknown field may have changed, unless a new status explains the other bytes.
        let may_differ = unknown > 0 && (is_same("/status") || !is_same("/metadata/generation"));
        (self.all || may_differ || without_self_changing(old) != without_self_changing(new))
            .then(|| (unknown > 0).then(|| missing_fields_note(unknown)))
    }

    /// Counts the objects of each deleted namespace and definition.
    ///
    /// Their own changes are removed, unless they are asked for. The changes must be sorted by [`Change::order`]. Each
    /// has a `T` of the caller.
    pub fn fold<T>(&self, changes: &mut Vec<(Change, T)>) {
        self.fold_objects(changes, self.all || self.selection.namespace.is_some());
    }

    /// Like [`Self::fold`], for changes in the order of time. Of each deletion, only the beginning remains.
    pub fn fold_history<T>(&self, changes: &mut Vec<(Change, T)>) {
        // Where the deletions are that haven't ended yet.
        let mut begun = HashMap::new();
        for (change, own) in std::mem::take(changes) {
            let id = (change.around.clone(), change.kind.clone(), change.name.clone());
            let is_in_terminating = change
                .namespace
                .clone()
                .is_some_and(|name| begun.contains_key(&(Vec::new(), "Namespace".to_owned(), name)));
            if change.change == Verb::Restored {
                begun.clear();
            } else if change.change != Verb::Deleted {
                if !self.all && (is_in_terminating || begun.contains_key(&id)) {
                    continue;
                }
            } else if change.note.as_deref() == Some(TERMINATING) {
                begun.insert(id, changes.len());
            } else if let Some(index) = begun.remove(&id) {
                changes[index].0.note = None;
                continue;
            }
            changes.push((change, own));
        }
        self.fold_objects(changes, self.all);
    }

    fn fold_objects<T>(&self, changes: &mut Vec<(Change, T)>, keeps_objects: bool) {
        if self.selection.has_kinds() {
            return;
        }
        // Where the deletions of containers are.
        let mut deleted: HashMap<Container, usize> = HashMap::new();
        for (change, own) in std::mem::take(changes) {
            let parent = change.around.iter().find_map(|one| deleted.get(one));
            match (change.change, change.itself.clone(), parent.copied()) {
                (Verb::Deleted, Some(itself), _) => {
                    deleted.insert(itself, changes.len());
                }
                (Verb::Created, Some(itself), _) => {
                    deleted.remove(&itself);
                }
                (Verb::Restored, ..) => deleted.clear(),
                (Verb::Deleted, None, Some(parent)) => {
                    *changes[parent].0.objects.get_or_insert(0) += 1;
                    if !keeps_objects {
                        continue;
                    }
                }
                _ => {}
            }
            changes.push((change, own));
        }
    }

    /// Whether a change has no patch only because it is about a Secret.
    pub fn hides_patch(&self, change: &Change) -> bool {
        !self.secrets && change.kind == "Secret"
    }

    /// The hunks of a unified diff of YAML.
    ///
    /// `None` if a version can't be decoded, or is a Secret that must not be shown.
    pub fn patch(&self, change: &Change, versions: [Option<Version>; 2]) -> Option<String> {
        if self.hides_patch(change) {
            return None;
        }
        let [old, new] = versions.map(|version| version.map_or(Some(String::new()), |version| self.text(&version)));
        let (old, new) = (old?, new?);
        let diff = TextDiff::configure().timeout(PATCH_TIME_MAX).diff_lines(&old, &new);
        Some(diff.unified_diff().missing_newline_hint(false).to_string())
    }

    fn text(&self, version: &Version) -> Option<String> {
        let mut object = decode(&version.stored).ok()?;
        // The other version of the key may have another kind.
        if !self.secrets && object.json["kind"] == "Secret" {
            return None;
        }
        if !self.all {
            return Some(yaml(&without_self_changing(object)));
        }
        if let Some(metadata @ Value::Object(_)) = object.json.get_mut("metadata") {
            metadata["resourceVersion"] = version.revision.to_string().into();
        }
        Some(yaml(&object.json))
    }
}

/// Whether Kubernetes writes all objects of this kind all the time.
pub(crate) fn is_self_changing(key: &Key) -> bool {
    key.group.is_none() && SELF_CHANGING.contains(&key.plural)
}

/// Whether a key has another object than before. That is a deletion and a creation.
pub fn is_other_object(before: &[u8], after: &[u8]) -> bool {
    matches!((metadata(before), metadata(after)), (Ok(old), Ok(new)) if old["uid"] != new["uid"])
}

fn has_controller(metadata: &Value) -> bool {
    let mut owners = metadata["ownerReferences"].as_array().into_iter().flatten();
    // Kubernetes keeps an APIService with this label for the group of each definition.
    owners.any(|owner| owner["controller"] == true)
        || metadata["labels"]["kube-aggregator.kubernetes.io/automanaged"].is_string()
}

/// Whether an object has owners, and all are pods. A pod owns its CiliumEndpoint, but not as its controller.
pub(crate) fn is_owned_by_pods(metadata: &Value) -> bool {
    metadata["ownerReferences"].as_array().is_some_and(|owners| !owners.is_empty() && owners.iter().all(is_pod))
}

pub(crate) fn is_pod(owner: &Value) -> bool {
    owner["apiVersion"] == "v1" && owner["kind"] == "Pod"
}

pub(crate) fn without_self_changing(Object { mut json, .. }: Object) -> Value {
    if let Some(fields) = json.as_object_mut() {
        fields.remove("status");
    }
    if let Some(Value::Object(metadata)) = json.get_mut("metadata") {
        if let Some(Value::Object(annotations)) = metadata.get_mut("annotations") {
            // A controller counts the rollouts of a Deployment there.
            annotations.retain(|name, _| name != "deployment.kubernetes.io/revision");
        }
        metadata.retain(|name, value| match name.as_str() {
            "generation" | "managedFields" | "resourceVersion" => false,
            "annotations" => value.as_object().is_none_or(|all| !all.is_empty()),
            _ => true,
        });
    }
    json
}
