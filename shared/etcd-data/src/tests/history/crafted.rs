//! Tests with logs that have right checksums, and would take gigabytes or minutes without the limits.

use prost::Message;
use prost::encoding::{bytes, uint64};

use super::{Log, replay};
use crate::ReadError;
use crate::bbolt::{Bucket, Writer};
use crate::database::Database;
use crate::log::LogWriter;
use crate::messages::{AlarmMember, Entry, NO_SPACE, NORMAL, RecordType};
use crate::tests::file_with;

fn field(tag: u32, value: impl Into<Vec<u8>>) -> Vec<u8> {
    let mut encoded = Vec::new();
    bytes::encode(tag, &value.into(), &mut encoded);
    encoded
}

fn number(tag: u32, value: u64) -> Vec<u8> {
    let mut encoded = Vec::new();
    uint64::encode(tag, &value, &mut encoded);
    encoded
}

fn database_without_keys(applied_index: u64, alarms: u64) -> Database {
    let file = file_with(&[]);
    let mut writer = Writer::new(&file).unwrap();
    let alarms = (1..=alarms).map(|member_id| (AlarmMember { member_id, alarm: NO_SPACE }.encode_to_vec(), vec![]));
    for (name, entries) in [
        ("alarm", alarms.collect()),
        ("key", vec![]),
        ("members", vec![("a".into(), "{}".into())]),
        ("meta", vec![("consistent_index".into(), applied_index.to_be_bytes().into())]),
    ] {
        let mut bucket = Bucket::new();
        entries.into_iter().for_each(|(key, value)| writer.add(&mut bucket, &key, value).unwrap());
        writer.end(name, bucket).unwrap();
    }
    writer.finish().unwrap();
    Database::open(file).unwrap()
}

/// Why a log with these requests isn't replayed. That must not count against the backup.
fn refusal(requests: impl IntoIterator<Item = Vec<u8>>) -> Option<String> {
    let mut writer = LogWriter::default();
    writer.add(RecordType::Crc, &());
    let mut index = 0;
    for mut data in requests {
        index += 1;
        data.extend(field(100, ""));
        writer.add(RecordType::Entry, &Entry { r#type: NORMAL, term: 1, index, data });
    }
    let log = Log::from([("0-0.wal".to_owned(), writer.bytes)]);
    match replay(&database_without_keys(0, 0), &database_without_keys(index, 0), &log).err()? {
        ReadError::Unsupported(reason) => Some(reason),
        error => panic!("{error:?}"),
    }
}

#[test]
fn the_operations_of_a_transaction_are_limited() {
    let nested = |transaction| field(2, field(4, transaction));
    let with_raised_limit = [1, 2, 3].map(|list| field(list, "").repeat(32_768)).concat();
    assert_eq!(refusal([field(6, with_raised_limit)]), None);
    for request in [
        field(6, field(2, "").repeat(8_000_000)),
        field(6, field(1, "").repeat(200_000)),
        field(6, nested(field(3, "").repeat(500)).repeat(500)),
        // Decoding merges these into one transaction.
        field(6, field(2, "").repeat(500)).repeat(500),
    ] {
        assert!(refusal([request]).unwrap().contains("too many operations"));
    }
}

#[test]
fn the_keys_that_conditions_visit_are_limited() {
    let puts = (0..50_000).map(|key| field(4, field(1, key.to_string())));
    let all_exist = field(1, [number(1, 1), field(3, [0]), field(64, [0])].concat());
    assert!(refusal(puts.chain([field(6, all_exist.repeat(100_000))])).unwrap().contains("too many keys"));
}

#[test]
fn the_values_that_requests_read_are_limited() {
    let put = field(4, [field(1, "a"), field(2, vec![1; 1 << 20])].concat());
    let has_value = field(1, [number(1, 1), number(2, 3), field(3, "a")].concat());
    let keeps_value = field(2, field(2, [field(1, "a"), number(5, 1)].concat()));
    for part in [has_value, keeps_value] {
        assert!(refusal([put.clone(), field(6, part.repeat(100_000))]).unwrap().contains("too many keys and values"));
    }
}

#[test]
fn alarms_are_limited() {
    let alarm = |member| field(10, [number(1, 1), number(2, member), number(3, 1)].concat());
    assert_eq!(refusal((0..150_000).map(|nth| alarm(nth % 30))), None);
    assert!(refusal((0..150_000).map(alarm)).unwrap().contains("too many alarms"));
    let base = database_without_keys(0, 120);
    assert!(replay(&base, &base, &Log::new()).unwrap_err().to_string().contains("too many alarms"));
}
