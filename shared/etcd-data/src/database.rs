//! Reads etcd's database, and writes a new one with the same keys.
//!
//! The bucket `key` has an entry for each change of a key. The name of an entry is the revision of the change.
//!
//! Source: etcd, `server/storage/schema` (buckets), `server/storage/mvcc/revision.go`, `api/mvccpb/kv.proto`.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::fs::File;
use std::hash::BuildHasher;
use std::io::{self, Seek, SeekFrom, Write};
use std::num::NonZeroU64;
use std::sync::LazyLock;

use foldhash::fast::RandomState;
use foldhash::quality;
use prost::Message;
use serde_json::Value;

use crate::ReadError;
use crate::bbolt::{self, Bucket, Element, Writer};
pub use crate::bbolt::{FILE_BYTES_MAX, used_bytes};
use crate::bytes::be64;
use crate::messages::{AlarmMember, CORRUPT, Lease, NO_SPACE};
use crate::protobuf::Fields;

/// The memory that the list of live keys may take. That is enough for some 3 million keys.
const KEYS_BYTES_MAX: usize = 512 << 20;
/// What a key takes in that list, without its name.
const BYTES_PER_KEY: usize = 118;
/// etcd recommends at most 7 members.
const MEMBERS_MAX: usize = 15;
/// etcd stores a member's name and URLs in some 200 bytes of JSON. Decoded JSON can take 100 times its size.
const MEMBER_BYTES_MAX: usize = 64 << 10;

/// A database file of etcd, open for reading.
pub struct Database(pub(crate) bbolt::Database, Option<ByKey<Position>>);

/// The index has the names of keys, which must not be logged.
impl fmt::Debug for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// What a database says about etcd itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// etcd's revision, which grows with each change.
    pub revision: u64,
    /// The index of the last entry of etcd's write-ahead log (WAL) that the database has.
    pub applied_index: u64,
    /// The names of etcd's members, such as `etcd-a`.
    pub members: Vec<String>,
    pub member_ids: Vec<u64>,
    /// The members for which etcd has raised the alarm `CORRUPT`. It names 0 if it can't tell which one is wrong.
    pub corrupt_ids: Vec<u64>,
    /// Whether etcd has raised the alarm `NOSPACE`. It then refuses all writes until somebody disarms it.
    pub has_nospace_alarm: bool,
    /// The minor version that all members had, such as `3.5`.
    pub etcd_version: Option<String>,
}

impl Summary {
    /// Takes note of an entry of one of the small buckets.
    fn add(&mut self, bucket: &str, key: &[u8], value: &[u8]) {
        match (bucket, key) {
            ("meta", b"consistent_index") if value.len() == 8 => self.applied_index = be64(value, 0),
            // After a restore by this project, no key has the revision.
            ("meta", _) if key.ends_with(b"CompactRev") => self.raise_revision(value),
            ("cluster", b"clusterVersion") => {
                if let [major @ b'0'..=b'9', b'.', minor @ b'0'..=b'9', b'.', ..] = *value {
                    self.etcd_version = Some(format!("{}.{}", major as char, minor as char));
                }
            }
            ("members", _) if self.member_ids.len().max(self.members.len()) < MEMBERS_MAX => {
                if let Ok(id) = u64::from_str_radix(str::from_utf8(key).unwrap_or_default(), 16) {
                    self.member_ids.push(id);
                }
                if value.len() > MEMBER_BYTES_MAX {
                    return;
                }
                let member: Value = serde_json::from_slice(value).unwrap_or_default();
                // It has no name until it has started once.
                let name = member["name"].as_str().filter(|name| !name.is_empty());
                self.members.extend(name.map(str::to_owned));
            }
            ("alarm", _) if self.corrupt_ids.len() < MEMBERS_MAX => {
                let AlarmMember { member_id, alarm } = AlarmMember::decode(key).unwrap_or_default();
                self.has_nospace_alarm |= alarm == NO_SPACE;
                if alarm == CORRUPT {
                    self.corrupt_ids.push(member_id);
                }
            }
            _ => {}
        }
    }

    /// `name` is that of an entry in the bucket `key`.
    fn raise_revision(&mut self, name: &[u8]) {
        if name.len() >= 8 {
            self.revision = self.revision.max(be64(name, 0));
        }
    }
}

/// Where the value of a key is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Position {
    /// The revision that last changed the key.
    pub revision: u64,
    pub(crate) offset: u64,
    pub(crate) bytes: usize,
    /// A hash of the value, if it was listed by [`Database::index`].
    pub(crate) digest: Option<NonZeroU64>,
}

impl Position {
    /// Whether both are known to have the same value, also if they are in two databases. That saves reading them again.
    pub fn has_value_of(&self, other: &Self) -> bool {
        self.digest.is_some() && (self.bytes, self.digest) == (other.bytes, other.digest)
    }
}

/// Its seed is random, so nobody can prepare two values with the same hash.
static DIGESTS: LazyLock<quality::RandomState> = LazyLock::new(quality::RandomState::default);

/// The keys that exist, in ascending order.
pub type Keys = BTreeMap<Box<[u8]>, Position>;

/// Like [`Keys`], but without an order, which is faster.
pub struct Index<'a> {
    keys: Cow<'a, ByKey<Position>>,
    is_wanted: &'a dyn Fn(&[u8]) -> bool,
}

impl Index<'_> {
    pub fn get(&self, key: &[u8]) -> Option<&Position> {
        self.keys.get(key).filter(|_| (self.is_wanted)(key))
    }

    pub fn iter(&self) -> impl Iterator<Item = (&[u8], &Position)> {
        self.keys.iter().map(|(key, position)| (&**key, position)).filter(|(key, _)| (self.is_wanted)(key))
    }
}

/// The standard hasher would take a third of the time of listing the keys.
type ByKey<T> = HashMap<Box<[u8]>, T, RandomState>;

/// The keys in the order of their values in the file. Reading those is then mostly sequential.
pub fn in_file_order<'a>(index: &'a Index) -> Vec<(&'a [u8], &'a Position)> {
    let mut keys = Vec::from_iter(index.iter());
    keys.sort_by_cached_key(|(_, position)| position.offset);
    keys
}

/// A change of a key. Neither the key nor the value may be logged.
#[derive(Default)]
pub(crate) struct Entry<'a> {
    pub key: &'a [u8],
    pub position: Position,
    pub is_deletion: bool,
    pub created: u64,
    pub number: u64,
    pub lease: i64,
    pub value: &'a [u8],
    /// Its name in the bucket `key`.
    name: &'a [u8],
    /// The `KeyValue` as it is stored.
    pub message: &'a [u8],
}

/// Receives an entry. An error ends the reading.
type Visit<'a> = dyn FnMut(&Entry) -> Result<(), ReadError> + 'a;

impl Database {
    /// Opens a database.
    ///
    /// # Errors
    ///
    /// [`ReadError::Damaged`], or [`ReadError::Unsupported`] if it is larger than [`FILE_BYTES_MAX`].
    pub fn open(file: File) -> Result<Self, ReadError> {
        Ok(Self(bbolt::Database::open(file)?, None))
    }

    /// Lists all keys in advance. If that fails, later calls go through the file again, and report it.
    pub fn with_index(self) -> Self {
        let index = self.positions(&|_| true).ok();
        Self(self.0, index)
    }

    pub fn file(&self) -> &File {
        &self.0.file
    }

    /// Reads everything except the keys and their values.
    ///
    /// # Errors
    ///
    /// [`ReadError::Damaged`] if a page or a lease can't be decoded.
    pub fn summary(&self) -> Result<Summary, ReadError> {
        self.0.for_each("lease", &mut |lease| {
            // The name is the lease's id.
            let is_valid = lease.key.len() == 8 && Lease::decode(lease.value).is_ok();
            if is_valid { Ok(()) } else { Err(damaged("a lease")) }
        })?;
        let mut summary = Summary { revision: 1, ..Summary::default() };
        self.0.for_each_in_last_page("key", &mut |element| {
            summary.raise_revision(element.key);
            Ok(())
        })?;
        for bucket in ["meta", "cluster", "members", "alarm"] {
            self.0.for_each(bucket, &mut |element| {
                summary.add(bucket, element.key, element.value);
                Ok(())
            })?;
        }
        summary.members.sort();
        Ok(summary)
    }

    /// Lists the wanted keys that exist.
    ///
    /// # Errors
    ///
    /// [`ReadError::Damaged`] if an entry can't be decoded, and [`ReadError::Unsupported`] if there are millions of
    /// keys.
    pub fn live(&self, is_wanted: &dyn Fn(&[u8]) -> bool) -> Result<Keys, ReadError> {
        Ok(self.index(is_wanted)?.iter().map(|(key, at)| (key.into(), *at)).collect())
    }

    /// Like [`Self::live`], but in no order, and without a copy of the keys that were listed in advance.
    pub fn index<'a>(&'a self, is_wanted: &'a dyn Fn(&[u8]) -> bool) -> Result<Index<'a>, ReadError> {
        Ok(match &self.1 {
            Some(all) => Index { keys: Cow::Borrowed(all), is_wanted },
            None => Index { keys: Cow::Owned(self.positions(is_wanted)?), is_wanted: &|_| true },
        })
    }

    fn positions(&self, is_wanted: &dyn Fn(&[u8]) -> bool) -> Result<ByKey<Position>, ReadError> {
        let with_digest =
            |entry: &Entry| Position { digest: NonZeroU64::new(DIGESTS.hash_one(entry.value)), ..entry.position };
        self.newest(|entry| Ok((!entry.is_deletion && is_wanted(entry.key)).then(|| with_digest(entry))))
    }

    /// Passes each entry to `note`, the oldest first. Returns the note on the newest entry of each key, if it has one.
    pub(crate) fn newest<T>(
        &self,
        mut note: impl FnMut(&Entry) -> Result<Option<T>, ReadError>,
    ) -> Result<ByKey<T>, ReadError> {
        let mut keys = ByKey::default();
        let mut bytes = 0;
        self.for_each_change(&mut |entry| {
            let key_bytes = entry.key.len() + BYTES_PER_KEY;
            if let Some(note) = note(entry)? {
                if keys.insert(entry.key.into(), note).is_none() {
                    bytes += key_bytes;
                }
            } else if keys.remove(entry.key).is_some() {
                bytes -= key_bytes;
            }
            if bytes > KEYS_BYTES_MAX {
                return Err(ReadError::unsupported("The database has too many keys to be read."));
            }
            Ok(())
        })?;
        Ok(keys)
    }

    /// Whether a key with this prefix exists, or has existed since the last compaction. Only reads up to the first.
    pub fn has_prefix(&self, prefix: &[u8]) -> Result<bool, ReadError> {
        let mut is_found = false;
        let read = self.for_each_change(&mut |entry| {
            is_found = entry.key.starts_with(prefix);
            if is_found { Err(ReadError::unsupported("The rest isn't needed.")) } else { Ok(()) }
        });
        if is_found { Ok(true) } else { read.map(|()| false) }
    }

    /// The revision at which a key was last created, if it exists.
    pub fn created_at(&self, key: &[u8]) -> Result<Option<u64>, ReadError> {
        let created = self.newest(|entry| Ok((entry.key == key && !entry.is_deletion).then_some(entry.created)))?;
        Ok(created.into_values().next())
    }

    /// Reads the value at a position in this database. It may be a secret, so it must not be logged.
    pub fn value(&self, position: &Position) -> Result<Vec<u8>, ReadError> {
        let mut value = vec![0; position.bytes];
        self.0.ahead.read(self.file(), &mut value, position.offset)?;
        Ok(value)
    }

    /// Passes the newest entry of each wanted key to `visit`, unless the key is deleted.
    ///
    /// Entries come in the order of their revisions.
    pub(crate) fn for_each_live(&self, is_wanted: &dyn Fn(&[u8]) -> bool, visit: &mut Visit) -> Result<(), ReadError> {
        let live = self.index(is_wanted)?;
        self.for_each_change(&mut |entry| {
            if live.get(entry.key).is_some_and(|position| position.offset == entry.position.offset) {
                visit(entry)?;
            }
            Ok(())
        })
    }

    /// Writes a bucket as it is to a new database.
    pub(crate) fn copy_bucket(
        &self,
        name: &'static str,
        writer: &mut Writer<impl Write + Seek>,
    ) -> Result<(), ReadError> {
        let mut bucket = Bucket::new();
        self.0.for_each(name, &mut |entry| Ok(writer.add(&mut bucket, entry.key, entry.value)?))?;
        Ok(writer.end(name, bucket)?)
    }

    fn for_each_change(&self, visit: &mut Visit) -> Result<(), ReadError> {
        let has_keys = self.0.for_each("key", &mut |element| {
            // `etcdutl snapshot restore --bump-revision` writes an entry without any contents.
            if element.value.is_empty() {
                return Ok(());
            }
            visit(&decode_entry(element).ok_or_else(|| damaged("a revision"))?)
        })?;
        if has_keys { Ok(()) } else { Err(ReadError::damaged("The database has no bucket for keys.")) }
    }
}

/// Writes a new database with the wanted live keys and the leases of `source`, or without any.
///
/// etcd starts with this revision. It answers watches of earlier revisions with an error, so that its clients list all
/// keys again. The file works with etcd 3.2 to 3.7, because it lacks the entries that only some versions know.
///
/// # Errors
///
/// [`ReadError::Damaged`] if `source` is damaged, [`ReadError::DiskFull`], and [`ReadError::Unreadable`] if a file
/// can't be read or written for another reason.
pub fn write_database(
    source: Option<&Database>,
    is_wanted: &dyn Fn(&[u8]) -> bool,
    revision: u64,
    target: impl Write + Seek,
) -> Result<(), ReadError> {
    let mut writer = Writer::new(target)?;
    let mut keys = Bucket::new();
    if let Some(source) = source {
        source.for_each_live(is_wanted, &mut |entry| Ok(writer.add(&mut keys, entry.name, entry.message)?))?;
    }
    writer.end("key", keys)?;
    match source {
        Some(source) => source.copy_bucket("lease", &mut writer)?,
        None => writer.end("lease", Bucket::new())?,
    }
    write_meta(revision, &mut writer)?;
    Ok(writer.finish()?)
}

/// Writes the bucket `meta` of a database that is compacted up to its revision.
pub(crate) fn write_meta(revision: u64, writer: &mut Writer<impl Write + Seek>) -> io::Result<()> {
    let mut meta = Bucket::new();
    let compacted = entry_name(revision, 0);
    let one = 1_u64.to_be_bytes();
    writer.add(&mut meta, b"consistent_index", one)?;
    writer.add(&mut meta, b"finishedCompactRev", compacted.clone())?;
    writer.add(&mut meta, b"scheduledCompactRev", compacted)?;
    writer.add(&mut meta, b"term", one)?;
    writer.end("meta", meta)
}

/// The name of an entry in the bucket `key`.
pub(crate) fn entry_name(revision: u64, within: u64) -> Vec<u8> {
    [&revision.to_be_bytes()[..], b"_", &within.to_be_bytes()].concat()
}

/// The size in bytes of the file that [`write_database`] would write.
///
/// # Errors
///
/// If `source` is damaged or can't be read.
pub fn written_bytes(source: &Database, is_wanted: &dyn Fn(&[u8]) -> bool) -> Result<u64, ReadError> {
    let mut counter = Counter(0);
    write_database(Some(source), is_wanted, 0, &mut counter)?;
    Ok(counter.0)
}

/// Counts the bytes that are written to it. That is the size of a database, because each of its pages is written once.
struct Counter(u64);

impl Write for Counter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Seek for Counter {
    fn seek(&mut self, _: SeekFrom) -> io::Result<u64> {
        Ok(0)
    }
}

/// Decodes an entry. Its name is the revision, `_`, the number within the revision, and `t` if the key was deleted.
fn decode_entry<'a>(element: &Element<'a>) -> Option<Entry<'a>> {
    // The fields of `KeyValue`. Decoding that would copy each value.
    const KEY: u64 = 1;
    const CREATE_REVISION: u64 = 2;
    const MOD_REVISION: u64 = 3;
    const VERSION: u64 = 4;
    const VALUE: u64 = 5;
    const LEASE: u64 = 6;
    let name = element.key;
    let message = element.value;
    let is_deletion = match (name.get(8)?, name.get(17..)?) {
        (b'_', b"") => false,
        (b'_', b"t") => true,
        _ => return None,
    };
    let mut entry = Entry { is_deletion, name, message, ..Entry::default() };
    let mut mod_revision = 0;
    for field in Fields(message) {
        match field.ok()? {
            (KEY, field) => entry.key = field.bytes().ok()?,
            (MOD_REVISION, field) => mod_revision = field.varint().ok()?,
            (VALUE, field) => entry.value = field.bytes().ok()?,
            (CREATE_REVISION, field) => entry.created = field.varint().ok()?,
            (VERSION, field) => entry.number = field.varint().ok()?,
            (LEASE, field) => entry.lease = field.varint().ok()?.cast_signed(),
            _ => {}
        }
    }
    let within = entry.value.first().and_then(|one| message.element_offset(one));
    entry.position = Position {
        digest: None,
        revision: be64(name, 0),
        offset: element.value_offset + within.unwrap_or(0) as u64,
        bytes: entry.value.len(),
    };
    // Deletions have only the key.
    let expected = if is_deletion { 0 } else { be64(name, 0) };
    (!entry.key.is_empty() && mod_revision == expected).then_some(entry)
}

fn damaged(what: &str) -> ReadError {
    ReadError::damaged(format!("The database is damaged: {what} can't be decoded."))
}
