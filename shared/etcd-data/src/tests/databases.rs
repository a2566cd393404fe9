//! Tests with the database of a real Kubernetes cluster, partly after random damage.

use std::assert_matches;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;

use flate2::read::GzDecoder;
use prost::Message;

use super::{Random, SHARED, file_with};
use crate::ReadError;
use crate::bbolt::{Bucket, Writer};
use crate::database::{Database, FILE_BYTES_MAX, Summary, write_database, written_bytes};
use crate::messages::KeyValue;

const PAGE: usize = 4096;
const REVISION: u64 = 1_795_332_600_000_000;

fn kubernetes(name: &str) -> Vec<u8> {
    let file = File::open(format!("{SHARED}/kubernetes-objects/{name}.db.gz")).unwrap();
    let mut bytes = Vec::new();
    GzDecoder::new(file).read_to_end(&mut bytes).unwrap();
    bytes
}

fn contents(bytes: &[u8]) -> Result<Summary, ReadError> {
    let database = Database::open(file_with(bytes))?;
    database.live(&|_| true)?;
    database.summary()
}

/// The live keys with their values.
fn live(database: &Database) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let mut live = BTreeMap::new();
    let mut add = |entry: &crate::database::Entry| {
        live.insert(entry.key.to_vec(), KeyValue::decode(entry.message)?.value);
        Ok(())
    };
    database.for_each_live(&|_| true, &mut add).unwrap();
    let by_position =
        database.live(&|_| true).unwrap().into_iter().map(|(key, at)| (key.into(), database.value(&at).unwrap()));
    assert_eq!(live, by_position.collect());
    live
}

#[test]
fn a_database_is_described() {
    let before = contents(&kubernetes("before")).unwrap();
    assert_eq!(before.member_ids.len(), 1);
    let expected = Summary {
        member_ids: before.member_ids.clone(),
        corrupt_ids: Vec::new(),
        has_nospace_alarm: false,
        applied_index: before.applied_index,
        revision: 389,
        members: vec!["main".to_owned()],
        etcd_version: Some("3.5".to_owned()),
    };
    assert_eq!(before, expected);
    let after = contents(&kubernetes("after")).unwrap();
    assert_eq!(after.revision, 516);
}

/// Both the written database and one that is written from it have the same keys.
#[test]
fn a_written_database_has_all_keys_and_a_higher_revision() {
    let mut source = Database::open(file_with(&kubernetes("after"))).unwrap();
    let mut expected = live(&source);
    let is_wanted = |key: &[u8]| !key.starts_with(b"/registry/masterleases/");
    expected.retain(|key, _| is_wanted(key));
    for revision in [REVISION, REVISION + 1] {
        let target = tempfile::tempfile().unwrap();
        write_database(Some(&source), &is_wanted, revision, &target).unwrap();
        let bytes = target.metadata().unwrap().len();
        assert_eq!(written_bytes(&source, &is_wanted), Ok(bytes));
        let written = Database::open(target).unwrap();
        assert_eq!(live(&written), expected);
        assert_eq!(written.summary().unwrap().revision, revision);
        source = written;
    }
}

#[test]
fn a_database_may_have_no_keys_but_a_file_without_pages_is_damaged() {
    let target = tempfile::tempfile().unwrap();
    write_database(None, &|_| true, REVISION, &target).unwrap();
    let database = Database::open(target).unwrap();
    assert!(live(&database).is_empty());
    for error in [contents(b""), contents(&[0; 20_000])] {
        assert_matches!(error, Err(ReadError::Damaged(_)));
    }
}

#[test]
fn one_of_two_meta_pages_is_enough() {
    let mut bytes = kubernetes("before");
    bytes[PAGE + 40] ^= 1;
    // The other page may have the state before the last transaction.
    assert!(contents(&bytes).is_ok());
    bytes[40] ^= 1;
    assert_matches!(contents(&bytes), Err(ReadError::Damaged(_)));
}

/// Pages that were never used are at the end of the file.
#[test]
fn a_truncated_database_is_damaged() {
    let bytes = kubernetes("before");
    let mut random = Random(2);
    for _ in 0..20 {
        let length = random.below(bytes.len() / 2);
        let error = contents(&bytes[..length]);
        assert_matches!(error, Err(ReadError::Damaged(_)), "{length}");
    }
}

/// Reading always ends, and errors have no keys or values.
#[test]
fn random_damage_causes_no_panic() {
    let original = kubernetes("before");
    let mut random = Random(3);
    let mut damaged = 0;
    for _ in 0..1500 {
        let mut bytes = original.clone();
        // Most damage is in headers, because they have the positions of everything else.
        let page = 2 + random.below(bytes.len() / PAGE - 2);
        let length = *random.choose(&[80, 80, PAGE]);
        random.damage(&mut bytes[page * PAGE..][..length]);
        if let Err(error) = contents(&bytes) {
            damaged += 1;
            assert!(!error.to_string().contains("registry"), "{error}");
        }
    }
    assert!((100..1400).contains(&damaged), "{damaged}");
}

#[test]
fn a_database_at_the_largest_quota_is_read() {
    let open = |bytes| {
        let file = file_with(&kubernetes("before"));
        file.set_len(bytes).unwrap();
        Database::open(file)?.summary()
    };
    assert_eq!(open((8 << 30) + (32 << 10)).unwrap().revision, 389);
    let error = open(FILE_BYTES_MAX + 1);
    assert_matches!(error, Err(ReadError::Unsupported(_)));
}

#[test]
fn members_and_the_names_of_buckets_are_limited() {
    let names = |bucket: &'static str, keys: &[String], value: &str| {
        let file = file_with(&[]);
        let mut writer = Writer::new(&file).unwrap();
        let mut members = Bucket::new();
        keys.iter().for_each(|key| writer.add(&mut members, key.as_bytes(), value).unwrap());
        writer.end(bucket, members).unwrap();
        writer.finish().unwrap();
        Database::open(file)?.summary().map(|summary| summary.members.len())
    };
    let member = |objects| format!(r#"{{"name":"etcd-a","more":[{}0]}}"#, r#"{"":0},"#.repeat(objects));
    assert_eq!(names("members", &["a".to_owned()], &member(1_000)), Ok(1));
    assert_eq!(names("members", &["a".to_owned()], &member(600_000)), Ok(0));
    assert_eq!(names("members", &Vec::from_iter((100..999).map(|nth| format!("no id {nth}"))), &member(0)), Ok(15));
    assert_matches!(names("x".repeat(1 << 20).leak(), &[], ""), Err(ReadError::Damaged(_)));
}

/// Short keys in ascending order take the most memory for their size. The function `restore` has 1,769 MiB.
#[test]
fn millions_of_keys_take_limited_memory() {
    // Other tests in the same process would count, too.
    if std::env::var_os("IS_ALONE").is_none() {
        let run = std::process::Command::new(std::env::current_exe().unwrap())
            .arg("millions_of_keys")
            .env("IS_ALONE", "1")
            .output()
            .unwrap();
        let printed = String::from_utf8_lossy(&run.stdout);
        return assert!(printed.contains("ok. 1 passed"), "{printed}");
    }
    let file = tempfile::tempfile().unwrap();
    let mut writer = Writer::new(&file).unwrap();
    let mut keys = Bucket::new();
    for number in 0..5_000_000_u32 {
        let name = [&1_u64.to_be_bytes()[..], b"_\0\0\0\0", &number.to_be_bytes()].concat();
        let entry = [b"\x18\x01\x0a\x04", &number.to_be_bytes()[..]].concat();
        writer.add(&mut keys, &name, entry).unwrap();
    }
    writer.end("key", keys).unwrap();
    writer.finish().unwrap();
    let error = Database::open(file).unwrap().live(&|_| true).err();
    assert_matches!(error, Some(ReadError::Unsupported(_)));
    // Only Linux has this file.
    if let Ok(status) = std::fs::read_to_string("/proc/self/status") {
        let peak_kib: u64 =
            status.split_whitespace().skip_while(|word| *word != "VmHWM:").nth(1).unwrap().parse().unwrap();
        assert!(peak_kib < 900 << 10, "{peak_kib}");
    }
}
