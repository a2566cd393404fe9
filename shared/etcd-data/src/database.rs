//! Reads etcd's database, and writes a new one with the same keys.
//!
//! The bucket `key` has an entry for each change of a key. The name of an entry is the revision of the change.
//!
//! Source: etcd, `server/storage/schema` (buckets), `server/storage/mvcc/revision.go`, `api/mvccpb/kv.proto`.

use std::collections::HashMap;
use std::fs::File;

use jiff::Timestamp;
use serde_json::Value;

use crate::ReadError;
use crate::bbolt::{self, Bucket, Writer};
use crate::bytes::be64;
use crate::protobuf::{Fields, Malformed, PROTOBUF, text, values};

/// The API servers. They write these keys again within seconds.
const API_SERVERS: &[u8] = b"/registry/masterleases/";

/// A database file of etcd, open for reading.
#[derive(Debug)]
pub struct Database(bbolt::Database);

/// What is in a database.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Contents {
    /// The UID of the namespace `kube-system`, which identifies the Kubernetes cluster. `None` if it is encrypted.
    pub kubernetes_id: Option<String>,
    /// The number of namespaces.
    pub namespaces: usize,
    /// The number of pods in all namespaces.
    pub pods: usize,
    /// When a Lease was last renewed. Kubelets do this every 10 seconds. `None` if there are no Leases.
    pub renewed_at: Option<Timestamp>,
    /// etcd's revision, which grows with each change.
    pub revision: u64,
    /// The names of etcd's members, such as `etcd-a`.
    pub members: Vec<String>,
}

/// A change of a key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Entry<'a> {
    /// For example `/registry/pods/default/web`.
    pub key: &'a [u8],
    /// The value as the API server has stored it. It may be a secret, so it must not be logged.
    pub value: &'a [u8],
    /// The revision of the change, and its number within that revision.
    revision: (u64, u64),
    is_deletion: bool,
    /// The entry as it is stored: its name and its value.
    stored: (&'a [u8], &'a [u8]),
}

/// Receives an entry. An error ends the reading.
pub type Visit<'a> = dyn FnMut(&Entry) -> Result<(), ReadError> + 'a;

impl Database {
    /// Opens a database.
    ///
    /// # Errors
    ///
    /// [`ReadError::Damaged`], or [`ReadError::Unsupported`] if it has over 8 GiB.
    pub fn open(file: File) -> Result<Self, ReadError> {
        bbolt::Database::open(file).map(Self)
    }

    /// Reads the whole database, and says what is in it.
    ///
    /// # Errors
    ///
    /// [`ReadError::Damaged`] if an entry can't be decoded, or if Kubernetes isn't in the database.
    pub fn contents(&self) -> Result<Contents, ReadError> {
        self.0.for_each("lease", &mut |_, lease| {
            decode_lease(lease).map_err(|_| damaged("a lease"))
        })?;
        let mut contents = Contents {
            revision: self.revision()?,
            members: self.members()?,
            ..Contents::default()
        };
        let mut has_kubernetes = false;
        self.for_each_live(&|_| true, &mut |entry| {
            let key = entry.key.strip_prefix(b"/registry/").unwrap_or_default();
            if key == b"namespaces/kube-system" {
                has_kubernetes = true;
                contents.kubernetes_id = uid(entry.value);
            }
            if key.starts_with(b"leases/") {
                contents.renewed_at = contents.renewed_at.max(renewed_at(entry.value));
            }
            contents.namespaces += usize::from(key.starts_with(b"namespaces/"));
            contents.pods += usize::from(key.starts_with(b"pods/"));
            Ok(())
        })?;
        if has_kubernetes {
            Ok(contents)
        } else {
            let message = "Kubernetes isn't in the database: it has no namespace kube-system.";
            Err(ReadError::damaged(message))
        }
    }

    /// etcd's revision. After a restore by this project, only the bucket `meta` has it.
    fn revision(&self) -> Result<u64, ReadError> {
        let mut revision = 1;
        self.0.for_each("meta", &mut |name, value| {
            if name.ends_with(b"CompactRev") && value.len() >= 8 {
                revision = revision.max(be64(value, 0));
            }
            Ok(())
        })?;
        self.0.for_each("key", &mut |name, _| {
            revision = revision.max(if name.len() < 8 { 0 } else { be64(name, 0) });
            Ok(())
        })?;
        Ok(revision)
    }

    fn members(&self) -> Result<Vec<String>, ReadError> {
        let mut members = Vec::new();
        self.0.for_each("members", &mut |_, member| {
            let member: Value = serde_json::from_slice(member).unwrap_or_default();
            // It has no name until it has started once.
            members.extend(member["name"].as_str().map(str::to_owned));
            Ok(())
        })?;
        members.retain(|name| !name.is_empty());
        members.sort();
        Ok(members)
    }

    /// Passes the newest entry of each wanted key to `visit`, unless the key is deleted. Entries come in the order of their
    /// revisions.
    ///
    /// # Errors
    ///
    /// [`ReadError::Damaged`] if an entry can't be decoded, and the errors of `visit`.
    pub fn for_each_live(
        &self,
        is_wanted: &dyn Fn(&[u8]) -> bool,
        visit: &mut Visit,
    ) -> Result<(), ReadError> {
        let mut newest: HashMap<Box<[u8]>, (u64, u64)> = HashMap::new();
        self.for_each_change(&mut |entry| {
            if entry.is_deletion {
                newest.remove(entry.key);
            } else if is_wanted(entry.key) {
                newest.insert(entry.key.into(), entry.revision);
            }
            Ok(())
        })?;
        self.for_each_change(&mut |entry| {
            if newest.get(entry.key) == Some(&entry.revision) {
                visit(entry)?;
            }
            Ok(())
        })
    }

    fn for_each_change(&self, visit: &mut Visit) -> Result<(), ReadError> {
        let has_keys = self.0.for_each("key", &mut |name, value| {
            // `etcdutl snapshot restore --bump-revision` writes an entry without any contents.
            if value.is_empty() {
                return Ok(());
            }
            visit(&decode_entry(name, value).ok_or_else(|| damaged("a revision"))?)
        })?;
        if has_keys {
            Ok(())
        } else {
            Err(ReadError::damaged("The database has no bucket for keys."))
        }
    }
}

/// Writes a new database with the live keys and the leases of `source`, or without any.
///
/// etcd starts with this revision. It answers watches of earlier revisions with an error, so that Kubernetes lists all
/// objects again. The file works with etcd 3.2 to 3.7, because it lacks the entries that only some versions know.
///
/// # Errors
///
/// [`ReadError::Damaged`] if `source` is damaged, and [`ReadError::Unreadable`] if a file can't be read or written.
pub fn write_database(
    source: Option<&Database>,
    revision: u64,
    target: &File,
) -> Result<(), ReadError> {
    let mut writer = Writer::new(target)?;
    let mut keys = Bucket::new();
    let mut leases = Bucket::new();
    if let Some(source) = source {
        let is_wanted = |key: &[u8]| !key.starts_with(API_SERVERS);
        source.for_each_live(&is_wanted, &mut |entry| {
            let (name, value) = entry.stored;
            Ok(writer.add(&mut keys, name, value)?)
        })?;
    }
    writer.end("key", keys)?;
    if let Some(source) = source {
        source.0.for_each("lease", &mut |id, lease| {
            Ok(writer.add(&mut leases, id, lease)?)
        })?;
    }
    writer.end("lease", leases)?;
    let mut meta = Bucket::new();
    let compacted = [&revision.to_be_bytes()[..], b"_\0\0\0\0\0\0\0\0"].concat();
    let one = 1_u64.to_be_bytes();
    writer.add(&mut meta, b"consistent_index", &one)?;
    writer.add(&mut meta, b"finishedCompactRev", &compacted)?;
    writer.add(&mut meta, b"scheduledCompactRev", &compacted)?;
    writer.add(&mut meta, b"term", &one)?;
    writer.end("meta", meta)?;
    Ok(writer.finish()?)
}

/// Decodes an entry. Its name is the revision, `_`, the number within the revision, and `t` if the key was deleted.
fn decode_entry<'a>(name: &'a [u8], message: &'a [u8]) -> Option<Entry<'a>> {
    let is_deletion = match (name.get(8)?, name.get(17..)?) {
        (b'_', b"") => false,
        (b'_', b"t") => true,
        _ => return None,
    };
    let mut entry = Entry {
        revision: (be64(name, 0), be64(name, 9)),
        is_deletion,
        stored: (name, message),
        ..Entry::default()
    };
    let mut mod_revision = 0;
    for field in Fields(message) {
        match field.ok()? {
            (1, value) => entry.key = value.bytes().ok()?,
            (3, value) => mod_revision = value.varint().ok()?,
            (5, value) => entry.value = value.bytes().ok()?,
            (2 | 4 | 6, value) => drop(value.varint().ok()?),
            _ => {}
        }
    }
    // Deletions have only the key.
    let expected = if is_deletion { 0 } else { entry.revision.0 };
    (!entry.key.is_empty() && mod_revision == expected).then_some(entry)
}

/// Source: etcd, `server/lease/leasepb/lease.proto`, `Lease`.
fn decode_lease(message: &[u8]) -> Result<(), Malformed> {
    for field in Fields(message) {
        if let (1..=3, number) = field? {
            number.varint()?;
        }
    }
    Ok(())
}

/// The UID of a Kubernetes object, unless it is encrypted.
///
/// Source: Kubernetes, `apimachinery/pkg/runtime/generated.proto` (`Unknown`), `apis/meta/v1/generated.proto`
/// (`ObjectMeta`).
fn uid(object: &[u8]) -> Option<String> {
    let uid = text(object.strip_prefix(PROTOBUF)?, &[2, 1, 5]).ok()?;
    let is_uuid = uid.len() == 36 && uid.bytes().all(|b| b.is_ascii_hexdigit() || b == b'-');
    is_uuid.then(|| uid.to_owned())
}

/// When a Lease was last renewed.
///
/// Source: Kubernetes, `api/coordination/v1/generated.proto` (`LeaseSpec.renewTime`).
fn renewed_at(lease: &[u8]) -> Option<Timestamp> {
    let seconds = values(lease.strip_prefix(PROTOBUF)?, &[2, 2, 4, 1]).ok()?;
    Timestamp::from_second(seconds.last()?.varint().ok()?.try_into().ok()?).ok()
}

fn damaged(what: &str) -> ReadError {
    ReadError::damaged(format!("The database is damaged: {what} can't be decoded."))
}
