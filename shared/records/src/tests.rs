//! `tests/fixtures/` has a stored record of each kind. If this version can't read one, users lose it in an upgrade.

use super::*;

const RESTORES: &str = include_str!("../tests/fixtures/restores.json");

fn item(record: &str) -> Item {
    Item::from([(RECORD.to_owned(), record.to_owned())])
}

fn count<T: DeserializeOwned>(record: &str) -> usize {
    readable::<T>("k8s", &item(record)).entries.len()
}

#[test]
fn stored_records_can_still_be_read() {
    assert_eq!(count::<Restore>(RESTORES), 1);
    assert_eq!(count::<Restore>(include_str!("../tests/fixtures/drill.json")), 1);
    assert_eq!(count::<Plan>(include_str!("../tests/fixtures/plan.json")), 1);
    assert_eq!(count::<Check>(include_str!("../tests/fixtures/check.json")), 1);
    assert_eq!(count::<DailyRun>(include_str!("../tests/fixtures/daily.json")), 1);
}

#[test]
fn only_an_unreadable_unfinished_restore_is_an_error() {
    for (key, stage, expected) in [
        ("k8s", "done", Some(1)),
        ("k8s", "cancelled", Some(1)),
        ("k8s", "starting_etcd", None),
        ("k8s/drill", "creating_volumes", Some(1)),
    ] {
        let mut stored: Value = serde_json::from_str(RESTORES).unwrap();
        stored["entries"].as_array_mut().unwrap().push(json!({"stage": stage}));
        let record = parse::<Restore>(key, &item(&stored.to_string()));
        assert_eq!(record.ok().map(|record| record.entries.len()), expected, "{key} {stage}");
    }
}
