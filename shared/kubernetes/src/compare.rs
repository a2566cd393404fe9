//! Decides which changes of objects are worth showing, and writes their patches.

use std::collections::HashMap;
use std::time::Duration;

use serde::Serialize;
use serde_json::Value;
use similar::TextDiff;

use crate::key::Key;
use crate::object::{Object, decode, metadata, missing_fields_note, yaml};
use crate::selection::Selection;

/// Kubernetes writes the objects of these resources all the time. It also keeps an IPAddress for each Service.
const SELF_CHANGING: [&str; 5] = [
    "endpoints",
    "endpointslices",
    "events",
    "ipaddresses",
    "leases",
];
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
}

/// A change of an object. Its texts come from the database, and may have control codes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Change {
    /// What has happened.
    pub change: Verb,
    /// For example `Deployment`.
    pub kind: String,
    /// `None` if the object isn't in a namespace.
    pub namespace: Option<String>,
    /// The name of the object.
    pub name: String,
    /// For example `encrypted at rest`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// How many objects were deleted with this namespace or definition.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub objects: Option<usize>,
    #[serde(skip)]
    role: Role,
}

/// How an object takes part in the deletion of others.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Role {
    Namespace,
    Definition,
    /// With the name of its definition, if it has a group in its key.
    Object(Option<String>),
}

impl Role {
    fn of(key: &Key) -> Self {
        match (key.group, key.plural) {
            (None, "namespaces") => Self::Namespace,
            (Some("apiextensions.k8s.io"), "customresourcedefinitions") => Self::Definition,
            (group, plural) => Self::Object(group.map(|group| format!("{plural}.{group}"))),
        }
    }
}

impl Change {
    /// Sorts changes without a time by their namespaces. Namespaces and definitions come before their objects.
    pub fn order(&self) -> impl Ord {
        let own_name = (self.role == Role::Namespace).then_some(&self.name);
        let is_object = matches!(self.role, Role::Object(_));
        (
            own_name.or(self.namespace.as_ref()),
            is_object,
            &self.kind,
            &self.name,
        )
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
        if key.group.is_none() && SELF_CHANGING.contains(&key.plural) {
            return (self.all || self.selection.has_kinds())
                && self.selection.matches(key, &key.kind(&[]));
        }
        self.selection.may_match(key)
    }

    /// The change between two values of a key, if it is worth showing. `None` means that the key doesn't exist.
    pub fn change(&self, key: &Key, before: Option<&[u8]>, after: Option<&[u8]>) -> Option<Change> {
        let stored = after.or(before).filter(|_| before != after)?;
        let kind = key.kind(stored);
        let hides_objects = !self.all && !self.selection.has_kinds();
        if !self.may_show(key) || !self.selection.matches(key, &kind) {
            return None;
        }
        let sides = [before, after].map(|stored| stored.map(metadata));
        let mut existing = sides.iter().flatten();
        if hides_objects && existing.all(|side| side.as_ref().is_ok_and(has_controller)) {
            return None;
        }
        let is_terminating = |metadata: &Value| !metadata["deletionTimestamp"].is_null();
        let (change, note) = match (&sides[0], &sides[1]) {
            (Some(Ok(old)), Some(Ok(new))) if is_terminating(new) && !is_terminating(old) => {
                (Verb::Deleted, Some(TERMINATING.to_owned()))
            }
            (Some(Ok(old)), Some(Ok(new))) if old["uid"] != new["uid"] => {
                (Verb::Changed, Some("deleted and created again".to_owned()))
            }
            (Some(_), Some(_)) => (Verb::Changed, self.difference(before?, stored)?),
            (None, Some(side)) => (Verb::Created, side.as_ref().err().map(ToString::to_string)),
            (side, None) => (
                Verb::Deleted,
                side.as_ref()?.as_ref().err().map(ToString::to_string),
            ),
        };
        Some(Change {
            change,
            kind,
            namespace: key.namespace.map(str::to_owned),
            name: key.name.to_owned(),
            note,
            objects: None,
            role: Role::of(key),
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

    /// Counts the objects of each deleted namespace and definition, and removes their changes unless they are asked for.
    ///
    /// The changes must be sorted by [`Change::order`]. Each has a `T` of the caller.
    pub fn fold<T>(&self, changes: &mut Vec<(Change, T)>) {
        self.fold_objects(changes, self.all || self.selection.namespace.is_some());
    }

    /// Like [`Self::fold`], for changes in the order of time. Of each deletion, only the beginning remains.
    pub fn fold_history<T>(&self, changes: &mut Vec<(Change, T)>) {
        // Where the deletions are that haven't ended yet.
        let mut begun = HashMap::new();
        for (change, own) in std::mem::take(changes) {
            let namespace = change.namespace.clone();
            let is_in_terminating = namespace.clone().is_some_and(|name| {
                begun.contains_key(&(Role::Namespace, "Namespace".to_owned(), None, name))
            });
            let id = (
                change.role.clone(),
                change.kind.clone(),
                namespace,
                change.name.clone(),
            );
            if change.change != Verb::Deleted {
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
        let mut deleted: HashMap<(Role, String), usize> = HashMap::new();
        let mut is_folded = vec![false; changes.len()];
        for index in 0..changes.len() {
            let Change {
                change,
                namespace,
                name,
                role,
                ..
            } = changes[index].0.clone();
            match (role, change) {
                (Role::Object(definition), Verb::Deleted) => {
                    let find = |role, name: Option<String>| deleted.get(&(role, name?));
                    let parent = find(Role::Namespace, namespace);
                    if let Some(&parent) = parent.or_else(|| find(Role::Definition, definition)) {
                        *changes[parent].0.objects.get_or_insert(0) += 1;
                        is_folded[index] = true;
                    }
                }
                (Role::Object(_), _) | (_, Verb::Changed) => {}
                (role, Verb::Deleted) => drop(deleted.insert((role, name), index)),
                (role, Verb::Created) => drop(deleted.remove(&(role, name))),
            }
        }
        if !keeps_objects {
            let mut is_folded = is_folded.into_iter();
            changes.retain(|_| is_folded.next() == Some(false));
        }
    }

    /// Whether a change has no patch only because it is about a Secret.
    pub fn hides_patch(&self, change: &Change) -> bool {
        !self.secrets && change.kind == "Secret"
    }

    /// The hunks of a unified diff of YAML. `None` if a version can't be decoded, or is a Secret that must not be shown.
    pub fn patch(&self, change: &Change, versions: [Option<Version>; 2]) -> Option<String> {
        if self.hides_patch(change) {
            return None;
        }
        let [old, new] = versions
            .map(|version| version.map_or(Some(String::new()), |version| self.text(&version)));
        let (old, new) = (old?, new?);
        let diff = TextDiff::configure()
            .timeout(PATCH_TIME_MAX)
            .diff_lines(&old, &new);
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
        if let Some(Value::Object(metadata)) = object.json.get_mut("metadata") {
            metadata.insert(
                "resourceVersion".to_owned(),
                version.revision.to_string().into(),
            );
        }
        Some(yaml(&object.json))
    }
}

fn has_controller(metadata: &Value) -> bool {
    let mut owners = metadata["ownerReferences"].as_array().into_iter().flatten();
    // Kubernetes keeps an APIService with this label for the group of each definition.
    owners.any(|owner| owner["controller"] == true)
        || metadata["labels"]["kube-aggregator.kubernetes.io/automanaged"].is_string()
}

fn without_self_changing(Object { mut json, .. }: Object) -> Value {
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const WIDGET: &str = "example.com/widgets/shop/blue";
    const DEFINITION: &str = "apiextensions.k8s.io/customresourcedefinitions/widgets.example.com";

    /// The options are those of the command: `--all`, `--secrets`, `-n=NAMESPACE`, or kinds.
    fn filter(option: &str) -> Filter {
        let kinds = Some(option).filter(|option| !option.is_empty() && !option.starts_with('-'));
        let namespace = option.strip_prefix("-n=").map(str::to_owned);
        Filter {
            selection: Selection::new(kinds, &[], namespace).unwrap(),
            all: option == "--all",
            secrets: option == "--secrets",
        }
    }

    /// An object of this kind, with one more field.
    fn object(kind: &str, path: &str, value: impl Serialize) -> Option<Vec<u8>> {
        let mut object = json!({"apiVersion": "v1", "kind": kind, "metadata": {"uid": "1"}});
        *path
            .split('.')
            .fold(&mut object, |parent, name| &mut parent[name]) = json!(value);
        Some(object.to_string().into_bytes())
    }

    fn change(
        filter: &Filter,
        key: &str,
        [before, after]: &[Option<Vec<u8>>; 2],
    ) -> Option<Change> {
        let key = format!("/registry/{key}");
        filter.change(
            &Key::parse(key.as_bytes()).unwrap(),
            before.as_deref(),
            after.as_deref(),
        )
    }

    #[test]
    fn only_changes_that_are_worth_it_are_shown() {
        let widget = |path, value: Value| object("Widget", path, value);
        let pair = |path| [widget(path, json!("1")), widget(path, json!("2"))];
        let plain = || widget("spec", json!(1));
        let owned = |controller| {
            widget(
                "metadata.ownerReferences",
                json!([{"controller": controller}]),
            )
        };
        let terminating = || widget("metadata.deletionTimestamp", json!("2026-11-22T07:30:00Z"));
        let encrypted = |text: &str| Some(format!("k8s:enc:aescbc:v1:key1:{text}").into_bytes());
        // A ConfigMap with the unknown field 15.
        let newer = |value| {
            Some(
                [
                    &b"k8s\0\x0a\x0f\x0a\x02v1\x12\x09ConfigMap\x12\x04\x0a\0\x78"[..],
                    &[value],
                ]
                .concat(),
            )
        };
        let lease = || object("Lease", "spec", 1);
        for (option, key, values, expected) in [
            ("--all", WIDGET, [plain(), plain()], ""),
            ("", WIDGET, [None, plain()], "Created"),
            ("", WIDGET, [plain(), None], "Deleted"),
            ("", WIDGET, pair("spec"), "Changed"),
            ("", WIDGET, pair("metadata.labels.app"), "Changed"),
            ("pods", WIDGET, pair("spec"), ""),
            ("", WIDGET, pair("status"), ""),
            ("", WIDGET, pair("metadata.generation"), ""),
            ("", WIDGET, pair("metadata.managedFields"), ""),
            ("", WIDGET, pair("metadata.resourceVersion"), ""),
            ("widgets", WIDGET, pair("status"), ""),
            ("--all", WIDGET, pair("status"), "Changed"),
            (
                "",
                WIDGET,
                pair("metadata.uid"),
                "Changed deleted and created again",
            ),
            (
                "",
                WIDGET,
                [plain(), terminating()],
                "Deleted still terminating",
            ),
            ("", WIDGET, [terminating(), None], "Deleted"),
            ("", WIDGET, [owned(true), None], ""),
            ("", WIDGET, [owned(false), None], "Deleted"),
            ("", WIDGET, [owned(true), plain()], "Changed"),
            ("widgets", WIDGET, [owned(true), None], "Deleted"),
            ("--all", WIDGET, [None, owned(true)], "Created"),
            ("", "leases/shop/a", [None, lease()], ""),
            ("leases", "leases/shop/a", [None, lease()], "Created"),
            ("", "example.com/leases/shop/a", [None, lease()], "Created"),
            ("", "services/endpoints/shop/a", [encrypted("a"), None], ""),
            ("", "secrets/shop/a", [encrypted("a"), encrypted("a")], ""),
            (
                "",
                "secrets/shop/a",
                [encrypted("a"), encrypted("b")],
                "Changed encrypted at rest",
            ),
            (
                "",
                "secrets/shop/a",
                [encrypted("a"), None],
                "Deleted encrypted at rest",
            ),
            (
                "",
                WIDGET,
                [plain(), Some(b"\xd9\xd9\xf7\xa0".to_vec())],
                "Changed stored in an unknown format",
            ),
            (
                "",
                "configmaps/shop/a",
                [newer(1), newer(2)],
                "Changed stored by a newer Kubernetes; 1 field is missing",
            ),
        ] {
            let found = change(&filter(option), key, &values);
            let found =
                found.map(|found| format!("{:?} {}", found.change, found.note.unwrap_or_default()));
            let values = values.map(|value| value.map(|value| value.escape_ascii().to_string()));
            assert_eq!(
                found.unwrap_or_default().trim(),
                expected,
                "{option} {key} {values:?}"
            );
        }
    }

    #[test]
    fn objects_are_folded_into_their_deleted_namespace_or_definition() {
        let steps = [
            ("configmaps/shop/earlier", "ConfigMap", false),
            ("namespaces/shop", "Namespace", false),
            (DEFINITION, "CustomResourceDefinition", false),
            ("configmaps/shop/prices", "ConfigMap", false),
            (WIDGET, "Widget", false),
            ("example.com/widgets/other/red", "Widget", false),
            ("configmaps/other/flags", "ConfigMap", false),
            ("namespaces/shop", "Namespace", true),
            ("configmaps/shop/later", "ConfigMap", false),
        ];
        for (option, expected) in [
            ("", "earlier shop+2 widgets.example.com+1 flags shop later"),
            ("-n=shop", "earlier shop+2 prices blue shop later"),
            ("ns,widgets", "shop blue red shop"),
            (
                "--all",
                "earlier shop+2 widgets.example.com+1 prices blue red flags shop later",
            ),
        ] {
            let filter = filter(option);
            let mut changes =
                Vec::from_iter(steps.iter().filter_map(|&(key, kind, is_created)| {
                    let mut values = [object(kind, "spec", 1), None];
                    values.rotate_left(is_created.into());
                    Some((change(&filter, key, &values)?, ()))
                }));
            filter.fold(&mut changes);
            let names = changes.iter().map(|(change, ())| match change.objects {
                Some(count) => format!("{}+{count}", change.name),
                None => change.name.clone(),
            });
            assert_eq!(Vec::from_iter(names).join(" "), expected, "{option}");
        }
    }

    #[test]
    fn only_what_is_asked_for_is_in_a_patch() {
        for (option, kinds, path, expected) in [
            (
                "",
                ["Widget"; 2],
                "spec.size",
                Some("-  size: 1|+  size: 2"),
            ),
            (
                "--all",
                ["Widget"; 2],
                "status",
                Some(r#"-  resourceVersion: "1"|+  resourceVersion: "2"|-status: 1|+status: 2"#),
            ),
            ("", ["Secret"; 2], "data.key", None),
            ("--all", ["Secret"; 2], "data.key", None),
            ("", ["Secret", "Widget"], "data.key", None),
            (
                "--secrets",
                ["Secret"; 2],
                "data.key",
                Some("-  key: 1|+  key: 2"),
            ),
        ] {
            let filter = filter(option);
            let values = [object(kinds[0], path, 1), object(kinds[1], path, 2)];
            let change = change(&filter, WIDGET, &values).unwrap();
            let [old, new] = values.map(Option::unwrap);
            let versions =
                [(1, old), (2, new)].map(|(revision, stored)| Some(Version { revision, stored }));
            let patch = filter.patch(&change, versions);
            let lines = patch.map(|patch| {
                Vec::from_iter(patch.lines().filter(|line| line.starts_with(['-', '+']))).join("|")
            });
            assert_eq!(lines.as_deref(), expected, "{option} {kinds:?}");
        }
    }
}
