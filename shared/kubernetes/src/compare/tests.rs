use itertools::Itertools;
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
    *path.split('.').fold(&mut object, |parent, name| &mut parent[name]) = json!(value);
    Some(object.to_string().into_bytes())
}

fn change(filter: &Filter, key: &str, [before, after]: &[Option<Vec<u8>>; 2]) -> Option<Change> {
    let key = format!("/registry/{key}");
    filter.change(&Key::parse(key.as_bytes()).unwrap(), before.as_deref(), after.as_deref())
}

#[test]
fn only_changes_that_are_worth_it_are_shown() {
    let widget = |path, value: Value| object("Widget", path, value);
    let pair = |path| [widget(path, json!("1")), widget(path, json!("2"))];
    let plain = || widget("spec", json!(1));
    let owned = |controller| widget("metadata.ownerReferences", json!([{"controller": controller}]));
    let of_pod = || widget("metadata.ownerReferences", json!([{"apiVersion": "v1", "kind": "Pod"}]));
    let terminating = || widget("metadata.deletionTimestamp", json!("2026-11-22T07:30:00Z"));
    let encrypted = |text: &str| Some(format!("k8s:enc:aescbc:v1:key1:{text}").into_bytes());
    // A ConfigMap with the unknown field 15.
    let newer = |value| Some([&b"k8s\0\x0a\x0f\x0a\x02v1\x12\x09ConfigMap\x12\x04\x0a\0\x78"[..], &[value]].concat());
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
        ("", WIDGET, [plain(), terminating()], "Deleted still terminating"),
        ("", WIDGET, [terminating(), None], "Deleted"),
        ("", WIDGET, [owned(true), None], ""),
        ("", "secrets/shop/a", [owned(true), None], "Deleted"),
        ("", "persistentvolumeclaims/shop/a", [owned(true), None], "Deleted"),
        ("", WIDGET, [owned(false), None], "Deleted"),
        ("", WIDGET, [owned(true), plain()], "Changed"),
        ("widgets", WIDGET, [owned(true), None], "Deleted"),
        ("--all", WIDGET, [None, owned(true)], "Created"),
        ("", WIDGET, [of_pod(), None], ""),
        ("widgets", WIDGET, [of_pod(), None], "Deleted"),
        ("--all", WIDGET, [None, of_pod()], "Created"),
        ("", "configmaps/shop/a", [of_pod(), None], "Deleted"),
        ("", "leases/shop/a", [None, lease()], ""),
        ("leases", "leases/shop/a", [None, lease()], "Created"),
        ("", "example.com/leases/shop/a", [None, lease()], "Created"),
        ("", "services/endpoints/shop/a", [encrypted("a"), None], ""),
        ("", "secrets/shop/a", [encrypted("a"), encrypted("a")], ""),
        ("", "secrets/shop/a", [encrypted("a"), encrypted("b")], "Changed encrypted at rest"),
        ("", "secrets/shop/a", [encrypted("a"), None], "Deleted encrypted at rest"),
        ("", WIDGET, [plain(), Some(b"\xd9\xd9\xf7\xa0".to_vec())], "Changed stored in an unknown format"),
        ("", "configmaps/shop/a", [newer(1), newer(2)], "Changed stored by a newer Kubernetes; 1 field is missing"),
    ] {
        let found = change(&filter(option), key, &values);
        let found = found.map(|found| format!("{:?} {}", found.change, found.note.unwrap_or_default()));
        let values = values.map(|value| value.map(|value| value.escape_ascii().to_string()));
        assert_eq!(found.unwrap_or_default().trim(), expected, "{option} {key} {values:?}");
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
        ("--all", "earlier shop+2 widgets.example.com+1 prices blue red flags shop later"),
    ] {
        let filter = filter(option);
        let mut changes: Vec<_> = steps
            .iter()
            .filter_map(|&(key, kind, is_created)| {
                let mut values = [object(kind, "spec", 1), None];
                values.rotate_left(is_created.into());
                Some((change(&filter, key, &values)?, ()))
            })
            .collect();
        filter.fold(&mut changes);
        let mut names = changes.iter().map(|(change, ())| match change.objects {
            Some(count) => format!("{}+{count}", change.name),
            None => change.name.clone(),
        });
        assert_eq!(names.join(" "), expected, "{option}");
    }
}

#[test]
fn only_what_is_asked_for_is_in_a_patch() {
    for (option, kinds, path, expected) in [
        ("", ["Widget"; 2], "spec.size", Some("-  size: 1|+  size: 2")),
        (
            "--all",
            ["Widget"; 2],
            "status",
            Some(r#"-  resourceVersion: "1"|+  resourceVersion: "2"|-status: 1|+status: 2"#),
        ),
        ("", ["Secret"; 2], "data.key", None),
        ("--all", ["Secret"; 2], "data.key", None),
        ("", ["Secret", "Widget"], "data.key", None),
        ("--secrets", ["Secret"; 2], "data.key", Some("-  key: 1|+  key: 2")),
    ] {
        let filter = filter(option);
        let values = [object(kinds[0], path, 1), object(kinds[1], path, 2)];
        let change = change(&filter, WIDGET, &values).unwrap();
        let [old, new] = values.map(Option::unwrap);
        let versions = [(1, old), (2, new)].map(|(revision, stored)| Some(Version { revision, stored }));
        let patch = filter.patch(&change, versions);
        let lines = patch.map(|patch| patch.lines().filter(|line| line.starts_with(['-', '+'])).join("|"));
        assert_eq!(lines.as_deref(), expected, "{option} {kinds:?}");
    }
}
