use std::fs::{self, File};
use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine};
use etcd_data::database::Database;
use flate2::read::GzDecoder;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::RngSeed;
use serde_json::json;

use super::*;

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/fixtures/kubernetes-objects");

/// `before` or `after` the namespace `shop` was deleted.
pub fn database(name: &str) -> Database {
    let packed = File::open(format!("{FIXTURES}/{name}.db.gz")).unwrap();
    let mut file = tempfile::tempfile().unwrap();
    std::io::copy(&mut GzDecoder::new(packed), &mut file).unwrap();
    Database::open(file).unwrap()
}

/// A field with a text or a message.
pub fn field(number: usize, value: impl AsRef<[u8]>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for mut varint in [number << 3 | 2, value.as_ref().len()] {
        while varint > 0x7f {
            bytes.push(varint as u8 | 0x80);
            varint >>= 7;
        }
        bytes.push(varint as u8);
    }
    [&bytes, value.as_ref()].concat()
}

pub fn protobuf(version: &str, kind: &str, object: impl AsRef<[u8]>) -> Vec<u8> {
    let type_meta = [field(1, version), field(2, kind)].concat();
    [b"k8s\0".to_vec(), field(1, type_meta), field(2, object)].concat()
}

fn real_values() -> Vec<Vec<u8>> {
    let database = database("before");
    let keys = database.live(&|key| crate::key::Key::parse(key).is_some()).unwrap();
    keys.values().map(|position| database.value(position).unwrap()).collect()
}

/// The JSON is from Kubernetes' own decoder.
#[test]
fn real_objects_equal_their_json() {
    let objects = fs::read(format!("{FIXTURES}/objects.json")).unwrap();
    let objects: Value = serde_json::from_slice(&objects).unwrap();
    let mut count = 0;
    for object in objects["objects"].as_array().unwrap() {
        if let Some(body) = object["body"].as_str() {
            let decoded = decode(&BASE64_STANDARD.decode(body).unwrap()).unwrap();
            assert_eq!((&decoded.json, decoded.unknown_fields), (&object["json"], 0));
            count += 1;
        }
    }
    assert_eq!(count, 37);
}

#[test]
fn the_fast_functions_agree_with_decode() {
    let mut unreadable = Vec::new();
    for stored in real_values() {
        assert_eq!(check(&stored), decode(&stored).map(drop));
        let Ok(Object { mut json, unknown_fields }) = decode(&stored) else {
            unreadable.push(metadata(&stored));
            continue;
        };
        assert_eq!(unknown_fields, 0);
        assert_eq!(kind_of(&stored).as_deref(), json["kind"].as_str());
        if let Some(Value::Array(managers)) = json["metadata"].get_mut("managedFields") {
            for manager in managers {
                manager.as_object_mut().unwrap().remove("fieldsV1").unwrap();
            }
        }
        assert_eq!(metadata(&stored).unwrap(), json["metadata"]);
    }
    assert_eq!(unreadable, [Err(Unreadable::Encrypted)]);
}

/// Kubernetes has each kind with every field set. `K8S_TESTDATA` is the folder `testdata/HEAD` of k8s.io/api.
#[test]
fn the_test_data_of_kubernetes_equals_its_json() {
    let debian = "/usr/share/gocode/src/k8s.io/api/testdata/HEAD";
    let (folder, is_required) = std::env::var("K8S_TESTDATA").map_or((debian.into(), false), |folder| (folder, true));
    if !is_required && !Path::new(&folder).exists() {
        return eprintln!("skipped: its data is missing. To install it: apt install golang-k8s-api-dev");
    }
    let (mut equal, mut newer) = (0, 0);
    for file in fs::read_dir(folder).unwrap() {
        let path = file.unwrap().path();
        let Ok(json) = fs::read(path.with_extension("json")) else {
            continue;
        };
        let expected: Value = serde_json::from_slice(&json).unwrap();
        // Requests and options aren't stored, and have no name.
        if path.extension().unwrap() != "pb" || expected["metadata"]["name"].is_null() {
            continue;
        }
        let stored = fs::read(&path).unwrap();
        assert_eq!(check(&stored), Ok(()), "{path:?}");
        let decoded = decode(&stored).unwrap();
        if decoded.unknown_fields == 0 {
            assert_eq!(decoded.json, expected, "{path:?}");
            equal += 1;
        } else {
            eprintln!("unknown fields: {path:?}");
            newer += 1;
        }
    }
    eprintln!("{equal} kinds are equal, and {newer} have unknown fields");
    assert!(equal > newer);
}

#[test]
fn unknown_fields_and_kinds_are_counted() {
    let metadata = field(1, field(1, "a"));
    let expected = |version, kind, unknown_fields| {
        let json = json!({"apiVersion": version, "kind": kind, "metadata": {"name": "a"}});
        Ok(Object { json, unknown_fields })
    };
    // An empty field is one that nobody has set.
    let object = [metadata, field(90, "x"), field(90, "y"), field(91, "")].concat();
    for (version, kind) in [("v1", "ConfigMap"), ("future.k8s.io/v1", "Thing")] {
        let stored = protobuf(version, kind, &object);
        assert_eq!(decode(&stored), expected(version, kind, 1));
        assert_eq!(check(&stored), Ok(()));
    }
}

#[test]
fn rare_encodings_are_read() {
    let packed = protobuf("v1", "Pod", field(2, field(14, field(4, [1, 0xac, 0x02]))));
    let groups = &decode(&packed).unwrap().json["spec"]["securityContext"]["supplementalGroups"];
    assert_eq!((groups, check(&packed)), (&json!([1, 300]), Ok(())));
    let last_second = [0x08, 0xff, 0x82, 0xd1, 0xff, 0xaf, 0x07];
    let stored = protobuf("v1", "Pod", field(1, field(8, last_second)));
    assert_eq!(metadata(&stored).unwrap()["creationTimestamp"], "9999-12-31T23:59:59Z");
}

#[test]
fn unreadable_values_are_told_apart() {
    use Unreadable::*;
    let repeated = |head: &str, item: &str, count, tail: &str| [head, &item.repeat(count), tail].concat().into_bytes();
    let containers = field(2, field(2, "").repeat(500_000));
    let deep = repeated("{\"a\":", "[", 100_000, &format!("{}}}", "]".repeat(100_000)));
    let schema = format!(r#""{}","versions":[{{}}"#, "a".repeat(100_000));
    let definition =
        r#"{"apiVersion":"apiextensions.k8s.io/v1beta1","kind":"CustomResourceDefinition","spec":{"validation":"#;
    let cases = [
        (b"k8s:enc:aescbc:v1:key1:x".to_vec(), Encrypted, Err(Encrypted)),
        (b"\xd9\xd9\xf7\xa0".to_vec(), UnknownFormat, Err(UnknownFormat)),
        (b"".to_vec(), Broken, Err(Broken)),
        (b"k8s\0".to_vec(), Broken, Err(Broken)),
        (b"k9s\0".to_vec(), Broken, Err(Broken)),
        (b"k8s:enb:aescbc:v1:key1:x".to_vec(), Broken, Err(Broken)),
        (b"{\"a\":".to_vec(), Broken, Err(Broken)),
        (protobuf("v1", "Pod", field(2, field(2, [0x0a, 9]))), Broken, Err(Broken)),
        (protobuf("v1", "Pod", [0x10, 1]), Broken, Err(Broken)),
        // An API server might read these, so they aren't broken.
        (protobuf("future.k8s.io/v1", "Thing", [0x08, 1]), UnknownFormat, Ok(())),
        (protobuf("v1", "Pod", containers), UnknownFormat, Ok(())),
        (repeated("{\"a\":[", "{\"\":0},", 200_000, "0]}"), UnknownFormat, Ok(())),
        (repeated(&format!("{definition}{schema}"), ",{}", 10_000, "]}}"), UnknownFormat, Ok(())),
        (deep, UnknownFormat, Ok(())),
    ];
    for (number, (stored, decoded, checked)) in cases.into_iter().enumerate() {
        assert_eq!((decode(&stored).err(), check(&stored)), (Some(decoded), checked), "{number}");
    }
}

#[test]
fn a_definition_is_converted_to_v1() {
    let definition = |version: &str, spec| {
        let api_version = format!("apiextensions.k8s.io/{version}");
        json!({"apiVersion": api_version, "kind": "CustomResourceDefinition", "spec": spec})
    };
    let schema = json!({"openAPIV3Schema": {"type": "object"}});
    let selectable = json!([{"jsonPath": ".a"}]);
    let client = json!({"service": {"name": "a", "port": 8443}});
    let old = json!({
        "scope": "Cluster", "version": "v1", "preserveUnknownFields": false,
        "versions": [{"name": "v1", "additionalPrinterColumns": [{"JSONPath": ".a"}]}, {"name": "v2"}],
        "validation": schema, "subresources": {"status": {}}, "selectableFields": selectable,
        "conversion": {"strategy": "Webhook", "webhookClientConfig": client, "conversionReviewVersions": ["v1"]},
    });
    let version =
        |name| json!({"name": name, "schema": schema, "subresources": {"status": {}}, "selectableFields": selectable});
    let mut new = json!({
        "scope": "Cluster", "versions": [version("v1"), version("v2")],
        "conversion": {"strategy": "Webhook", "webhook": {"clientConfig": client, "conversionReviewVersions": ["v1"]}},
    });
    new["versions"][0]["additionalPrinterColumns"] = json!([{"jsonPath": ".a"}]);
    let oldest = json!({"version": "v1", "additionalPrinterColumns": [{"JSONPath": ".a"}]});
    let with_defaults = json!({
        "scope": "Namespaced", "preserveUnknownFields": true, "conversion": {"strategy": "None"},
        "versions": [{"name": "v1", "served": true, "storage": true, "additionalPrinterColumns": [{"jsonPath": ".a"}]}],
    });
    for (old, new) in [(old, new), (oldest, with_defaults)] {
        let stored = definition("v1beta1", old).to_string();
        assert_eq!(decode(stored.as_bytes()).unwrap().json, definition("v1", new));
    }
}

#[test]
fn the_largest_real_definition_is_decoded() {
    let properties = (0..60_000).map(|number| (format!("field{number}"), json!({"type": "string"})));
    let validation = json!({"openAPIV3Schema": {"properties": Value::from_iter(properties)}});
    let spec = json!({"version": "v1", "validation": validation});
    let stored =
        json!({"apiVersion": "apiextensions.k8s.io/v1beta1", "kind": "CustomResourceDefinition", "spec": spec});
    let stored = stored.to_string();
    assert!(stored.len() > 3 << 19);
    assert!(decode(stored.as_bytes()).unwrap().json["spec"]["versions"][0]["schema"] == validation);
}

#[test]
fn the_values_of_a_secret_are_hidden_in_both_formats() {
    let entry = |key: &str, value: &str| [field(1, key), field(2, value)].concat();
    let annotations = [("objectset.rio.cattle.io/applied", "H4sIAAAA"), ("copy", r#"{"data":"hunter2"}"#)];
    let annotations = annotations.map(|(key, value)| field(12, entry(key, value))).concat();
    let secret = [field(1, annotations), field(2, entry("a", "hunter2")), field(4, entry("b", "hunter2"))].concat();
    let stored = protobuf("v1", "Secret", &secret);
    let as_json = decode(&stored).unwrap().json.to_string().into_bytes();
    for stored in [stored, as_json] {
        let mut object = decode(&stored).unwrap();
        assert!(object.hide_secret_values());
        let expected = json!({
            "apiVersion": "v1", "kind": "Secret", "data": {"a": HIDDEN}, "stringData": {"b": HIDDEN},
            "metadata": {"annotations": {"objectset.rio.cattle.io/applied": HIDDEN, "copy": HIDDEN}},
        });
        assert_eq!(object.json, expected);
    }
    let config_map = protobuf("v1", "ConfigMap", field(2, entry("a", "b")));
    assert!(!decode(&config_map).unwrap().hide_secret_values());
}

/// kubectl reads YAML 1.1, in which much more is a number or a bool than in YAML 1.2.
#[test]
fn yaml_quotes_what_kubectl_would_read_as_something_else() {
    let words =
        "y Y n N yes No on OFF true False null Null ~ << 0755 0o17 0x1F 0b11 1_000 +1 1e3 1.0 .5 1. .inf -.Inf .NaN";
    for word in words.split(' ') {
        let written = yaml(&json!({word: word})).replace('\'', "\"");
        assert_eq!(written, format!("\"{word}\": \"{word}\"\n"));
    }
}

proptest! {
    // Each run has the same cases. To try others, set PROPTEST_RNG_SEED or PROPTEST_CASES.
    #![proptest_config(ProptestConfig { cases: 2000, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn yaml_is_read_back_unchanged(text in "[a :#\n\r\t\u{1b}\u{85}\u{2028}\u{feff}'\"\\\\|>?-]{0,12}") {
        let value = json!({"a": [text, {&text: text}]});
        let written = yaml(&value);
        prop_assert!(!written.contains(['\u{1b}', '\r', '\u{85}', '\u{2028}']), "{written:?}");
        prop_assert_eq!(serde_saphyr::from_str::<Value>(&written).unwrap(), value);
    }

    #[test]
    fn damaged_values_cause_no_panic(
        mut stored in select(real_values()),
        changes in proptest::collection::vec(any::<(Index, u8)>(), 1..4),
    ) {
        for (index, byte) in changes {
            *index.get_mut(&mut stored) = byte;
        }
        let _ = (kind_of(&stored), metadata(&stored), check(&stored));
        if let Ok(mut object) = decode(&stored) {
            object.hide_secret_values();
            yaml(&object.json);
        }
    }
}
