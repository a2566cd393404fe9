//! Turns an object as Kubernetes stores it into the JSON that its API shows.
//!
//! Built-in kinds are stored as protobuf, and all others as JSON. No error quotes a part of an object.

mod budget;
mod definition;
mod protobuf;
mod schema;
#[cfg(test)]
pub(crate) mod tests;

use std::sync::LazyLock;

use etcd_data::protobuf::Malformed;
use itertools::Itertools;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use thiserror::Error;

use self::budget::{Budget, check_json};
use self::protobuf::Envelope;
use self::schema::SCHEMA;

/// The first bytes of an object that is stored as protobuf.
pub(crate) const PROTOBUF: &[u8] = b"k8s\0";
/// This isn't valid base64, so the API server refuses a Secret that has it.
const HIDDEN: &str = "(hidden)";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Object {
    /// Always a JSON object. It has `managedFields`, but no `resourceVersion`, because that isn't stored.
    pub json: Value,
    /// How many fields are missing in `json`, because they are from a newer Kubernetes.
    pub unknown_fields: usize,
}

/// Why a stored value can't be shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum Unreadable {
    /// The API server has encrypted it, and this crate doesn't decrypt.
    #[error("encrypted at rest")]
    Encrypted,
    /// For example CBOR, or an object that is far larger or deeper than real ones. An API server may be able to read
    /// it.
    #[error("stored in an unknown format")]
    UnknownFormat,
    /// No API server can read it.
    #[error("damaged")]
    Broken,
}

impl From<Malformed> for Unreadable {
    fn from(_: Malformed) -> Self {
        Self::Broken
    }
}

enum Format<'a> {
    Protobuf(Envelope<'a>),
    Json,
}

fn format(stored: &[u8]) -> Result<Format<'_>, Unreadable> {
    if let Some(envelope) = stored.strip_prefix(PROTOBUF) {
        Ok(Format::Protobuf(Envelope::open(envelope)?))
    } else if is_encrypted(stored) {
        Err(Unreadable::Encrypted)
    } else {
        match stored.trim_ascii_start() {
            [b'{', ..] => Ok(Format::Json),
            // This marks CBOR, the only other format in which Kubernetes stores objects.
            [0xd9, 0xd9, 0xf7, ..] => Err(Unreadable::UnknownFormat),
            _ => Err(Unreadable::Broken),
        }
    }
}

/// Whether a value is encrypted at rest.
pub fn is_encrypted(stored: &[u8]) -> bool {
    stored.starts_with(b"k8s:enc:")
}

/// Decodes a stored value. A CustomResourceDefinition is converted to `v1`.
///
/// Of a built-in kind that is too new, this gives only `apiVersion`, `kind` and `metadata`, and counts the other
/// fields.
pub fn decode(stored: &[u8]) -> Result<Object, Unreadable> {
    match format(stored)? {
        Format::Protobuf(envelope) => envelope.decode(),
        Format::Json => {
            let mut json = Budget::default().parse(stored)?;
            definition::convert(&mut json)?;
            Ok(Object { json, unknown_fields: 0 })
        }
    }
}

/// Decodes only `metadata`, without the `fieldsV1` of `managedFields`. The annotations may have values of a Secret.
pub fn metadata(stored: &[u8]) -> Result<Value, Unreadable> {
    #[derive(Deserialize)]
    struct Head {
        #[serde(default)]
        metadata: Value,
    }
    match format(stored)? {
        Format::Protobuf(envelope) => envelope.metadata(),
        Format::Json => {
            let Head { mut metadata } = Budget::default().parse(stored)?;
            if let Some(Value::Array(managers)) = metadata.get_mut("managedFields") {
                for manager in managers.iter_mut().filter_map(Value::as_object_mut) {
                    manager.remove("fieldsV1");
                }
            }
            Ok(metadata)
        }
    }
}

/// Checks that a value is well-formed, without building any JSON. Unknown kinds and fields pass.
pub fn check(stored: &[u8]) -> Result<(), Unreadable> {
    match format(stored)? {
        Format::Protobuf(envelope) => Ok(envelope.check()?),
        Format::Json => check_json(stored),
    }
}

/// The kind of a stored object, if it is readable and has a valid one. Such a kind is safe to print.
pub(crate) fn kind_of(stored: &[u8]) -> Option<String> {
    #[derive(Deserialize)]
    struct Head {
        kind: String,
    }
    let kind = match format(stored).ok()? {
        Format::Protobuf(envelope) => envelope.kind.to_owned(),
        Format::Json => serde_json::from_slice::<Head>(stored).ok()?.kind,
    };
    let is_plain = kind.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    (is_plain && (1..64).contains(&kind.len())).then_some(kind)
}

/// The groups and names of the kinds that are stored as protobuf, sorted. The core group is empty.
pub(crate) static KNOWN_KINDS: LazyLock<Vec<(&str, &str)>> = LazyLock::new(|| {
    let group = |version: &'static str| version.split_once('/').map_or("", |(group, _)| group);
    SCHEMA.kinds.keys().map(|&(version, kind)| (group(version), kind)).sorted().dedup().collect()
});

impl Object {
    /// Replaces the values of a Secret and of its annotations. Returns whether there were any.
    ///
    /// kubectl, kapp and Rancher Fleet each repeat a Secret in an annotation, and each in another form.
    pub fn hide_secret_values(&mut self) -> bool {
        let version = self.json["apiVersion"].as_str().unwrap_or_default();
        if self.json["kind"] != "Secret" || version.contains('/') {
            return false;
        }
        let mut has_hidden = false;
        let mut hide = |value: &mut Value| {
            *value = HIDDEN.into();
            has_hidden = true;
        };
        for field in ["/data", "/stringData", "/metadata/annotations"] {
            match self.json.pointer_mut(field) {
                Some(Value::Object(values)) => values.values_mut().for_each(&mut hide),
                Some(Value::Null) | None => {}
                Some(other) => hide(other),
            }
        }
        has_hidden
    }
}

/// Writes one YAML document that kubectl reads back unchanged. It ends with a line break.
///
/// # Panics
///
/// If JSON can't express the value.
pub fn yaml(value: &impl Serialize) -> String {
    serde_saphyr::to_string(value).expect("YAML can express what JSON can")
}

/// The warning for an object with this many unknown fields.
pub fn missing_fields_note(count: usize) -> String {
    let fields_are = if count == 1 { "field is" } else { "fields are" };
    format!("stored by a newer Kubernetes; {count} {fields_are} missing")
}
