//! Tests with the write-ahead logs (WAL) of real etcd members, partly after random damage.
//!
//! `expected.json` has what etcd itself has said.

mod crafted;
mod real_etcd;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read;
use std::path::Path;

use flate2::read::GzDecoder;
use mkext4::{FsBuilder, InodeCount, Meta, Options, ROOT};
use prost::Message;
use ruzstd::decoding::StreamingDecoder;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tempfile::TempDir;

use super::{Random, SHARED, Volume, file_with};
use crate::ReadError;
use crate::bbolt::{Bucket, Writer};
use crate::blocks::Blocks;
use crate::database::{Database, Entry, entry_name, write_meta};
use crate::history::{History, Version};
use crate::messages::{KeyValue, Record};

/// The files of a log, by their names.
type Log = BTreeMap<String, Vec<u8>>;
/// A revision, a key, and its new value unless it is deleted.
type Change = (u64, Vec<u8>, Option<Vec<u8>>);

/// Unpacks an archive, and returns what is expected of it.
fn fixture(name: &str) -> (TempDir, Value) {
    let directory = tempfile::tempdir().unwrap();
    let file = File::open(format!("{SHARED}/history/{name}.tar.zst")).unwrap();
    let mut archive = tar::Archive::new(StreamingDecoder::new(file).unwrap());
    archive.unpack(&directory).unwrap();
    let expected = fs::read(format!("{SHARED}/history/expected.json")).unwrap();
    let mut expected: Value = serde_json::from_slice(&expected).unwrap();
    (directory, expected[name].take())
}

/// A copy of the database in a data directory or in a file.
fn database(path: &Path) -> Database {
    let mut bytes = Vec::new();
    if path.is_dir() {
        bytes = fs::read(path.join("member/snap/db")).unwrap();
    } else if path.extension().unwrap() == "gz" {
        let mut file = GzDecoder::new(File::open(path).unwrap());
        file.read_to_end(&mut bytes).unwrap();
    } else {
        bytes = fs::read(path).unwrap();
    }
    Database::open(file_with(&bytes)).unwrap()
}

/// The log in a data directory, without most of the zeros that etcd reserves.
fn log(directory: &Path) -> Log {
    let files = fs::read_dir(directory.join("member/wal")).unwrap();
    let read = |file: fs::DirEntry| {
        let mut bytes = fs::read(file.path()).unwrap();
        let last = bytes.chunks(4096).rposition(|page| page != [0; 4096]);
        bytes.truncate((last.unwrap_or(0) + 2) * 4096);
        (file.file_name().into_string().unwrap(), bytes)
    };
    files.map(Result::unwrap).map(read).collect()
}

fn volume_with(log: &Log) -> Volume {
    let mut volume = Volume { size_bytes: 256 << 20, ..Volume::default() };
    let mut options = Options::new(volume.size_bytes, [1; 16], 0);
    options.inodes = InodeCount::Exact(64);
    options.journal_blocks = Some(1024);
    let mut builder = FsBuilder::new(options).unwrap();
    let meta = Meta::new(0o700, 0, 0, (0, 0));
    let mut mkdir = |parent, name| builder.mkdir(parent, name, meta).unwrap();
    let member = ["data", "token", "member"].into_iter().fold(ROOT, &mut mkdir);
    let (snap, wal) = (mkdir(member, "snap"), mkdir(member, "wal"));
    let mut files = vec![(builder.file(snap, "db", meta, 1).unwrap(), &[0][..])];
    for (name, bytes) in log.iter().filter(|(_, bytes)| !bytes.is_empty()) {
        files.push((builder.file(wal, name, meta, bytes.len() as u64).unwrap(), bytes));
    }
    let layout = builder.seal().unwrap();
    {
        let mut blocks = Blocks::new(|index, block| {
            volume.blocks.insert(index, block);
            Ok(())
        });
        let mut writer = layout.writer(&mut blocks).unwrap();
        for (file, mut bytes) in files {
            writer.fill(file, &mut bytes).unwrap();
        }
        writer.finish().unwrap();
    }
    volume
}

fn replay(base: &Database, later: &Database, log: &Log) -> Result<History, ReadError> {
    History::read(base, later, &volume_with(log), file_with(&[]))
}

fn change(history: &History, version: &Version) -> Change {
    let value = (!version.is_deletion()).then(|| history.value(version).unwrap());
    (version.revision, version.key.to_vec(), value)
}

fn changes(history: &History) -> Vec<Change> {
    history.changes().iter().map(|one| change(history, one)).collect()
}

/// Writes the database of a moment, and compares it with what etcd had.
fn assert_has_moment(history: &History, moment: &Value) {
    let revision = moment["revision"].as_u64().unwrap();
    let file = file_with(&[]);
    history.write_database(history.live_at(revision), revision, &file).unwrap();
    let written = Database::open(file).unwrap();
    let mut live = BTreeMap::new();
    let mut add = |entry: &Entry| {
        live.insert(entry.key.to_vec(), KeyValue::decode(entry.message)?);
        Ok(())
    };
    written.for_each_live(&|_| true, &mut add).unwrap();
    assert_eq!(written.summary().unwrap().revision, revision);
    assert_eq!(moment["keys"], live.len(), "{moment}");

    live.retain(|key, _| !key.starts_with(b"/registry/masterleases/"));
    let mut lines = Vec::new();
    for (key, one) in live {
        let created = one.create_revision;
        let changed = one.mod_revision;
        let hash = sha256(&one.value);
        lines.extend(key);
        lines.extend(format!(" {created} {changed} {} {} {hash}\n", one.version, one.lease).bytes());
    }
    assert_eq!(moment["sha256"], sha256(&lines), "{moment}");
}

fn sha256(bytes: &[u8]) -> String {
    Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn a_log_gives_what_etcd_had_or_is_refused() {
    let (directory, expected) = fixture("etcd");
    let moments = expected["moments"].as_array().unwrap();
    let mut unchecked: Vec<_> = moments.iter().collect();
    for case in expected["cases"].as_array().unwrap() {
        let [base, later] = ["base", "later"].map(|name| case[name].as_str().unwrap());
        let set = base.split_once('/').unwrap().0;
        let [base, later] = [base, later].map(|name| directory.path().join(name));
        let history = match replay(&database(&base), &database(&later), &log(&later)) {
            Ok(history) => history,
            Err(ReadError::Unsupported(reason)) => {
                let result = if reason.starts_with("Its log") { "gap" } else { "refused" };
                assert_eq!(case["result"], result, "{case}: {reason}");
                continue;
            }
            Err(error) => panic!("{case}: {error:?}"),
        };
        assert_eq!(case["result"], "history", "{case}");
        let revisions = history.revisions();
        assert_eq!(case["revisions"], json!([revisions.start(), revisions.end()]));
        for moment in moments.iter().filter(|moment| moment["set"] == set) {
            if revisions.contains(&moment["revision"].as_u64().unwrap()) {
                assert_has_moment(&history, moment);
                unchecked.retain(|other| *other != moment);
            }
        }
    }
    // These are before the member got the leader's database, so no history reaches them.
    let unchecked: Vec<_> = unchecked.iter().map(|one| &one["revision"]).collect();
    assert_eq!(unchecked, [43, 54, 74]);
}

#[test]
fn the_log_of_a_kubernetes_cluster_gives_each_moment_from_both_kinds_of_base() {
    let (directory, expected) = fixture("shop");
    let later = directory.path().join("later");
    let log = log(&later);
    let later = database(&later);
    for base in ["etcd.backup.gz", "earlier"] {
        let history = replay(&database(&directory.path().join(base)), &later, &log).unwrap();
        for moment in expected["moments"].as_array().unwrap() {
            assert_has_moment(&history, moment);
        }
    }
}

#[test]
fn a_history_must_end_in_exactly_the_keys_of_the_later_database() {
    // An entry without a version is a deletion.
    let with = |entries: &[KeyValue]| {
        let file = file_with(&[]);
        let mut writer = Writer::new(&file).unwrap();
        let mut keys = Bucket::new();
        for (within, entry) in (0..).zip(entries) {
            let mut name = entry_name(if entry.version == 0 { 9 } else { entry.mod_revision }, within);
            name.extend((entry.version == 0).then_some(b't'));
            writer.add(&mut keys, &name, entry.encode_to_vec()).unwrap();
        }
        writer.end("key", keys).unwrap();
        let mut members = Bucket::new();
        writer.add(&mut members, b"a", b"{}").unwrap();
        writer.end("members", members).unwrap();
        write_meta(9, &mut writer).unwrap();
        writer.finish().unwrap();
        Database::open(file).unwrap()
    };
    let deletion = |key: &str| KeyValue { key: key.into(), ..KeyValue::default() };
    let put = |key| KeyValue { create_revision: 2, mod_revision: 5, version: 2, value: vec![1], ..deletion(key) };
    let base = with(&[put("a")]);
    for (later, is_accepted) in [
        (vec![put("a")], true),
        (vec![KeyValue { mod_revision: 2, version: 1, ..put("a") }, put("a")], true),
        (vec![put("a"), put("b"), deletion("b")], true),
        (vec![], false),
        (vec![put("a"), put("b")], false),
        (vec![put("a"), deletion("a")], false),
        (vec![put("a"), KeyValue { mod_revision: 6, ..put("a") }], false),
        (vec![KeyValue { create_revision: 3, ..put("a") }], false),
        (vec![KeyValue { version: 3, ..put("a") }], false),
        (vec![KeyValue { value: vec![2], ..put("a") }], false),
        (vec![KeyValue { lease: 1, ..put("a") }], false),
    ] {
        let history = History::read(&base, &with(&later), &Volume::default(), file_with(&[]));
        assert_eq!(history.is_ok(), is_accepted, "{later:?}: {history:?}");
    }
}

/// Replays a log with killed leaders and replaced entries after damage. It must be refused, or give the same `outcome`.
fn replay_damaged(damage: fn(&mut Random, &mut Vec<u8>), outcome: fn(&History) -> Vec<Change>) {
    let directory = fixture("etcd").0;
    let [base, later] = ["0-backup.db", "3-replaced-entries"].map(|name| directory.path().join("leaders").join(name));
    let base = database(&base);
    let log = log(&later);
    let later = database(&later);
    let sound = outcome(&replay(&base, &later, &log).unwrap());
    let (mut accepted, mut refused) = (0, 0);
    for seed in 0..200 {
        println!("seed {seed}");
        let mut log = log.clone();
        damage(&mut Random(seed), log.values_mut().max_by_key(|file| file.len()).unwrap());
        match replay(&base, &later, &log) {
            Ok(history) => {
                assert!(outcome(&history) == sound);
                accepted += 1;
            }
            // It must not count against the backup.
            Err(ReadError::Unsupported(_)) => refused += 1,
            Err(error) => panic!("{error:?}"),
        }
    }
    assert!(accepted > 0 && refused > 100, "{accepted} and {refused}");
}

#[test]
fn a_damaged_log_gives_the_right_changes_or_none() {
    replay_damaged(
        |random, file| match (random.below(4), random.below(file.len())) {
            (0, at) => file.truncate(at),
            (1, at) => file.chunks_mut(512).nth(at / 512).unwrap().fill(0),
            _ => random.damage(file),
        },
        changes,
    );
}

/// Nothing can show that a value was wrong if it is replaced later. So only the end is certain.
#[test]
fn garbage_with_right_checksums_gives_the_right_end_or_none() {
    replay_damaged(damage_records, |history| {
        history.live_at(*history.revisions().end()).map(|version| change(history, version)).collect()
    });
}

/// Damages some records in the first file of a log, and gives all records the checksums that fit.
fn damage_records(random: &mut Random, file: &mut Vec<u8>) {
    let mut records = Vec::new();
    let mut rest = &file[..];
    while let length @ 1.. = u32::from_le_bytes(*rest.first_chunk().unwrap()) as usize {
        records.push(Record::decode(&rest[8..8 + length]).unwrap());
        rest = &rest[8 + length.next_multiple_of(8)..];
    }
    for _ in 0..1 + random.below(8) {
        let at = 1 + random.below(records.len() - 1);
        let mut data = records[at].data.to_vec();
        random.damage(&mut data);
        records[at].data = data.into();
    }
    file.clear();
    let mut crc = 0;
    for record in records {
        crc = crc32c::crc32c_append(crc, &record.data);
        let bytes = Record { crc, ..record }.encode_to_vec();
        file.extend((bytes.len() as u64).to_le_bytes());
        file.extend(bytes);
        file.resize(file.len().next_multiple_of(8), 0);
    }
}
