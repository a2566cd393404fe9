//! `tests/fixtures/` has a stored record of each kind. If this version can't read one, users lose it in an upgrade.

mod names;

use etcd_backup_core::backup::{NoBackup, Reason};
use etcd_backup_core::restore::Warning;
use etcd_backup_core::schedule::Job;

use super::*;

const RESTORES: &str = include_str!("../tests/fixtures/restores.json");

fn item(record: &str) -> Item {
    Item::from([(RECORD.to_owned(), record.to_owned())])
}

/// Whether nothing of a stored value is lost or changed. There may be new fields.
fn is_kept(stored: &Value, now: &Value) -> bool {
    match stored {
        Value::Object(fields) => fields.iter().all(|(name, field)| is_kept(field, &now[name])),
        Value::Array(items) => items.iter().enumerate().all(|(index, item)| is_kept(item, &now[index])),
        value => value == now,
    }
}

#[track_caller]
fn assert_readable<T: Serialize + DeserializeOwned>(record: &str) {
    let stored: Value = serde_json::from_str(record).unwrap();
    let read = json!(readable::<T>("k8s", &item(record)).entries);
    assert!(is_kept(&stored["entries"], &read), "{read:#}");
}

#[test]
fn stored_records_can_still_be_read() {
    assert_readable::<Restore>(RESTORES);
    assert_readable::<Restore>(include_str!("../tests/fixtures/drill.json"));
    assert_readable::<Plan>(include_str!("../tests/fixtures/plan.json"));
    assert_readable::<Check>(include_str!("../tests/fixtures/check.json"));
    assert_readable::<Accepted>(include_str!("../tests/fixtures/accepted.json"));
    assert_readable::<DailyRun>(include_str!("../tests/fixtures/daily-jobs.json"));
    assert_readable::<Keysets>(include_str!("../tests/fixtures/keysets.json"));
    assert_readable::<Keysets>(include_str!("../tests/fixtures/keysets-etags.json"));
    assert_readable::<AcceptedDays>(include_str!("../tests/fixtures/days.json"));
    assert_readable::<Warning>(
        r#"{"format": 1, "entries": [{"KeysetsMissing": ["ca"]}, {"KeysetsMissing": ["ca", ["sa", "1f38"]]}]}"#,
    );
}

#[test]
fn a_daily_run_without_jobs_keeps_its_work() {
    let read = |record| daily_run::read("k8s/daily", &item(record)).entries.remove(0);
    let first = include_str!("../tests/fixtures/daily.json");
    let mut stored = serde_json::from_str::<Value>(first).unwrap()["entries"][0].take();
    assert_eq!(stored.as_object_mut().unwrap().remove("has_no_backup"), Some(json!(false)));
    assert!(is_kept(&stored, &json!(read(first))));
    assert_eq!(Job::ALL.map(|job| read(first).jobs.due_at(job)), [None; 6]);

    let run = read(include_str!("../tests/fixtures/daily-flags.json"));
    let due = Job::ALL.map(|job| run.jobs.due_at(job).map_or_default(|at| at.strftime("%R").to_string()));
    assert_eq!(due, ["07:00", "07:30", "07:00", "07:59", "", "07:00"]);
    let undone = [Job::Lock, Job::CleanUp].map(|job| run.jobs[job].why_undone());
    assert_eq!((undone, run.deleted_snapshots[0].1), ([Some("denied"), Some("held")], 3));
}

#[test]
fn a_refusal_from_before_the_field_for_protokube_can_still_be_read() {
    let mut stored = json!(NoBackup::default());
    stored.as_object_mut().unwrap().remove("is_protokube").unwrap();
    assert!(!NoBackup::deserialize(stored).unwrap().is_protokube);
}

/// No set of examples has every variant, so `names.txt` lists all names that a record can have.
#[test]
fn no_stored_field_or_variant_is_renamed() {
    let names = names::of::<(Restore, Check, DailyRun, Verification, Accepted, Keysets)>();
    let stored = Vec::from_iter(include_str!("../tests/fixtures/names.txt").lines());
    let gone = Vec::from_iter(stored.iter().filter(|line| !names.iter().any(|name| name == *line)));
    let new = Vec::from_iter(names.iter().filter(|name| !stored.contains(&name.as_str())));
    assert!(
        gone.is_empty() && new.is_empty(),
        "Stored records must stay readable: keep an old name with #[serde(rename)], and give a new field a default. \
         Then update names.txt, which has {gone:#?} instead of {new:#?}"
    );
}

#[test]
fn a_later_format_is_never_read_and_only_stops_a_restore_that_may_be_unfinished() {
    for (key, stage, expected) in [
        ("k8s", "done", Some(0)),
        ("k8s", "starting_etcd", None),
        ("k8s", "unknown", None),
        ("k8s/drill", "starting_etcd", Some(0)),
    ] {
        let mut stored: Value = serde_json::from_str(RESTORES).unwrap();
        stored["format"] = json!(FORMAT + 1);
        stored["entries"][0]["stage"] = json!(stage);
        let record = parse::<Restore>(key, &item(&stored.to_string()));
        assert_eq!(record.ok().map(|record| record.entries.len()), expected, "{key} {stage}");
    }
}

#[test]
fn a_verification_is_read_unless_it_has_a_later_format() {
    for (stored, expected) in
        [(json!({"damaged": "why", "format": FORMAT}), 1), (json!({"damaged": "why", "format": FORMAT + 1}), 0)]
    {
        assert_eq!(verifications(&Item::from([("snap-1".to_owned(), stored.to_string())])).len(), expected, "{stored}");
    }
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

#[test]
fn the_reasons_of_stored_verifications_keep_their_meaning() {
    for stored in [include_str!("../tests/fixtures/backups.json"), include_str!("../tests/fixtures/backups-2.json")] {
        let found = Vec::from_iter(verifications(&serde_json::from_str(stored).unwrap()).into_values());
        let other = Reason::Other("The volume is blank.".to_owned());
        let expected = [Verification::Damaged(Reason::NoKubernetes(Vec::new())), Verification::Damaged(other)];
        assert_eq!(found, [&expected[..], &[Verification::Unreadable(Reason::Protokube)]].concat());
    }
    for stored in
        ["The volume is blank: it has no filesystem.", "The volume is blank: its file system has no etcd data."]
    {
        let reason = Reason::from(stored.to_owned());
        assert!(
            reason.is_blank() && reason.to_string() == stored && Reason::from(String::from(reason.clone())) == reason
        );
    }
    assert_eq!(json!(Verification::Damaged(Reason::NoKubernetes(Vec::new()))), json!({"damaged": "no_kubernetes"}));
    for (reason, stored) in
        [(Reason::NoKubernetes(vec![1, 23]), "no_kubernetes 1 23"), (Reason::Quarantined, "quarantined")]
    {
        assert_eq!((json!(reason), Reason::from(stored.to_owned())), (json!(stored), reason));
    }
}
