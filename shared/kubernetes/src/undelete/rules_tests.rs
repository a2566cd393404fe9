//! Tests single rules with small objects.

use std::convert::Infallible;

use itertools::Itertools;
use serde_json::json;

use super::*;

/// What happens to the objects if a person types these words. Those with the field `gone` count as deleted.
fn outcome(objects: &[(&str, Value)], words: &str) -> String {
    let entry = |(key, object): &(&str, Value)| (format!("/registry/{key}").into_bytes().into(), object.clone());
    let stored: BTreeMap<Box<[u8]>, Value> = objects.iter().map(entry).collect();
    let (kinds, labels) = words.split_once(" -l ").map_or((words, None), |(kinds, labels)| (kinds, Some(labels)));
    let mut selection = Selection::new(Some(kinds), &[], None).unwrap();
    selection.labels = labels.map(|labels| labels.parse().unwrap());
    let read = |object: &Value| Ok::<_, Infallible>(object.to_string().into_bytes());
    let Ok(found) = select(&selection, false, &stored, &BTreeMap::new(), &read, &|object| object["gone"] == true);
    let to_save = found.disks_to_save.iter().map(|(_, volume)| format!("save {}", volume.disk));
    let offers = found.offers.iter().map(|offer| {
        let object = offer.prepare(offer.position.to_string().as_bytes()).unwrap();
        let volume = object["spec"]["volumeName"].as_str().map(|name| format!("with {name}"));
        ["printed".to_owned()].into_iter().chain(volume).chain(offer.remark.clone()).join(" ")
    });
    to_save.chain(offers).chain(found.left_out.iter().map(|one| one.reason.to_string())).join("; ")
}

fn object(kind: &str, metadata: Value, status: Value) -> Value {
    json!({"apiVersion": "v1", "kind": kind, "metadata": metadata, "status": status})
}

#[test]
fn objects_are_left_out_unless_they_are_named() {
    let pod = |phase| ("pods/shop/a", object("Pod", json!({"labels": {"app": "web"}}), json!({"phase": phase})));
    let owned = |key, kind| (key, object(kind, json!({"ownerReferences": [{"controller": true}]}), Value::Null));
    let of_pool = |key, kind| (key, object(kind, json!({"ownerReferences": [{"kind": "NodePool"}]}), Value::Null));
    let role = |manager| {
        let labels = json!({"kubernetes.io/bootstrapping": "rbac-defaults"});
        let metadata = json!({"labels": labels, "managedFields": [{"manager": manager}]});
        ("clusterroles/a", object("ClusterRole", metadata, Value::Null))
    };
    let mut token = ("secrets/shop/a", object("Secret", json!({}), Value::Null));
    token.1["type"] = "kubernetes.io/service-account-token".into();
    for (object, words, expected) in [
        (pod("Running"), "pods", "printed"),
        (pod("Running"), "all -l app=web", "printed"),
        (pod("Running"), "pods -l app!=web", ""),
        (pod("Succeeded"), "pods", "finished, and would run again"),
        (pod("Failed"), "pods", "finished, and would run again"),
        (pod("Failed"), "pod/a", "printed finished, and would run again"),
        (role("kube-apiserver"), "clusterroles", ""),
        (role("kube-apiserver"), "clusterrole/a", "printed"),
        (role("kops"), "clusterroles", "printed"),
        (owned("pods/shop/a", "Pod"), "pods", ""),
        (owned("pods/shop/a", "Pod"), "pod/a", "printed"),
        (owned("leases/shop/a", "Lease"), "lease/a", "printed"),
        (owned("example.com/widgets/shop/a", "Widget"), "widgets", "its owner creates it again"),
        (owned("example.com/widgets/shop/a", "Widget"), "widget/a", "printed its owner creates it again"),
        (of_pool("karpenter.sh/nodeclaims/a", "NodeClaim"), "nodeclaims", "its owner creates it again"),
        (of_pool("karpenter.sh/nodeclaims/a", "NodeClaim"), "nodeclaim/a", "printed its owner creates it again"),
        (of_pool("example.com/nodeclaims/a", "NodeClaim"), "nodeclaims", "printed"),
        (("karpenter.sh/nodepools/a", object("NodePool", json!({}), Value::Null)), "nodepools", "printed"),
        (token, "secret/a", "not asked for; add --secrets"),
    ] {
        assert_eq!(outcome(std::slice::from_ref(&object), words), expected, "{words}: {object:?}");
    }
}

#[test]
fn what_belonged_to_a_pod_is_left_out_unless_it_is_named() {
    let owner = |version, kind, controller| json!({"apiVersion": version, "kind": kind, "name": "db-1", "controller": controller});
    let (pod, controlling_pod) = (owner("v1", "Pod", false), owner("v1", "Pod", true));
    let (claim, endpoint) = ("persistentvolumeclaims", "cilium.io/ciliumendpoints");
    for (resource, name, owners, is_left_out) in [
        (claim, "db-1-scratch", json!([controlling_pod]), true),
        // A StatefulSet's own claim, with `whenScaled: Delete`.
        (claim, "data-db-1", json!([controlling_pod]), false),
        (claim, "db-10-scratch", json!([controlling_pod]), false),
        (claim, "db-1-scratch", json!([pod]), false),
        (claim, "db-1-scratch", json!([owner("apps/v1", "StatefulSet", true)]), false),
        ("configmaps", "db-1-lock", json!([controlling_pod]), false),
        (endpoint, "db-1", json!([pod]), true),
        (endpoint, "db-1", json!([pod, pod]), true),
        (endpoint, "db-1", json!([]), false),
        (endpoint, "db-1", json!([pod, owner("v1", "Node", false)]), false),
        (endpoint, "db-1", json!([owner("example.com/v1", "Pod", false)]), false),
    ] {
        let (key, plural) = (format!("{resource}/shop/{name}"), resource.rsplit('/').next().unwrap());
        let objects = [(key.as_str(), json!({"metadata": {"ownerReferences": owners}}))];
        let expected = if is_left_out { "its owner creates it again" } else { "printed" };
        assert_eq!(outcome(&objects, plural), expected, "{objects:?}");
        assert!(outcome(&objects, &format!("{plural}/{name}")).starts_with("printed"), "{objects:?}");
    }
}

#[test]
fn the_disk_of_a_claim_that_is_still_bound_can_be_saved() {
    let deleted = ("/claim/gone", json!(true));
    let terminating = ("/claim/metadata/deletionTimestamp", json!("2026-11-22T06:04:11Z"));
    for (changes, expected) in [
        (vec![], "printed"),
        (vec![deleted.clone()], "save vol-0a; printed with data"),
        (vec![terminating], "save vol-0a; was being deleted; for an earlier backup, add --at"),
        (vec![deleted.clone(), ("/volume/gone", json!(true))], "printed"),
        (vec![deleted.clone(), ("/volume/status/phase", json!("Released"))], "printed"),
        (vec![deleted.clone(), ("/volume/spec/claimRef/uid", json!("2"))], "printed"),
        (vec![deleted, ("/volume/spec/persistentVolumeReclaimPolicy", json!("Retain"))], "printed with data"),
    ] {
        let mut both = json!({
            "claim": {"kind": "PersistentVolumeClaim", "metadata": {"uid": "1"}, "spec": {"volumeName": "data"}},
            "volume": {"kind": "PersistentVolume", "status": {"phase": "Bound"}, "spec": {
                "claimRef": {"uid": "1"}, "csi": {"volumeHandle": "vol-0a"}, "persistentVolumeReclaimPolicy": "Delete",
            }},
        });
        for (pointer, value) in &changes {
            let (parent, field) = pointer.rsplit_once('/').unwrap();
            both.pointer_mut(parent).unwrap()[field] = value.clone();
        }
        let objects = [
            ("persistentvolumeclaims/shop/a", both["claim"].take()),
            ("persistentvolumes/data", both["volume"].take()),
        ];
        assert_eq!(outcome(&objects, "pvc"), expected, "{changes:?}");
    }
}

#[test]
fn a_definition_from_before_v1_keeps_unknown_fields_at_each_level() {
    let keep = "x-kubernetes-preserve-unknown-fields";
    let old = json!({"properties": {"metadata": {"required": ["labels"]}, "spec": {"type": "object", "properties": {
        "size": {"type": "integer", "minimum": 1},
        "port": {"anyOf": [{"type": "string"}, {"type": "integer"}]},
        "list": {"type": "array"},
    }}}});
    let new = json!({"type": "object", keep: true, "properties": {"spec": {"type": "object", keep: true, "properties": {
        "size": {"type": "integer", "minimum": 1},
        "port": {keep: true},
        "list": {"type": "array", "items": {keep: true}},
    }}}});
    let versions = json!([{"name": "v1"}, {"name": "v2", "schema": {"openAPIV3Schema": old}}]);
    let mut definition = json!({"spec": {"preserveUnknownFields": true, "versions": versions}});
    old_definition::convert(&mut definition);
    let expected = json!([
        {"name": "v1", "schema": {"openAPIV3Schema": {"type": "object", keep: true}}},
        {"name": "v2", "schema": {"openAPIV3Schema": new}},
    ]);
    assert_eq!(definition, json!({"spec": {"versions": expected}}));
}
