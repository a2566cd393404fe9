//! The audit's records in all formats.

use serde::Deserialize;

use super::*;
use crate::memory::Notes;
use crate::memory::format_1::Alerts;
use crate::model::key::FindingKey;
use crate::model::kind::Kind;

fn entry(record: &str) -> Value {
    serde_json::from_str::<Value>(record).unwrap()["entries"][0].take()
}

#[test]
fn format_1_is_converted() {
    let stored = entry(include_str!("../../../../shared/records/tests/fixtures/alerts.json"));
    let (all, _) = Alerts::deserialize(stored).unwrap().convert();
    let seen = BTreeSet::from_iter(all.values().flat_map(|notes| &notes.history.seen).map(|key| key.cause.kind()));
    let later: Vec<Kind> = serde_json::from_value(json!(["too_many_clusters"])).unwrap();
    assert_eq!(seen.len() + later.len(), <Kind as strum::EnumCount>::COUNT, "add the name of the new kind above");
    let history = &all[&None].history;
    assert_eq!(history.sent[0].key.cause.kind(), Kind::PolicyMissing);
    assert_eq!(history.incident.as_ref().unwrap().since, time("22T08:00"));
}

#[test]
fn format_2_is_converted_and_format_3_is_read_whole() {
    let stored = entry(include_str!("../../../../shared/records/tests/fixtures/alerts-2.json"));
    let converted = entry(include_str!("../../../../shared/records/tests/fixtures/alerts-3.json"));
    for record in [&stored, &converted] {
        assert_eq!(json!(Notes::deserialize(record).unwrap()), converted);
    }
}

/// Each line has a key of format 2, the cause that it becomes, and the title that it had and still has.
#[test]
fn each_key_of_format_2_keeps_its_kind_its_loss_and_its_title() {
    for line in include_str!("../../../../shared/records/tests/fixtures/keys-2.jsonl").lines() {
        let [old, cause, title]: [Value; 3] = serde_json::from_str(line).unwrap();
        let key = FindingKey::deserialize(&old).unwrap();
        let found = json!([key.cause, key.title(), key.cause.kind(), key.is_data_loss(), key.place, key.severity]);
        assert_eq!(
            found,
            json!([cause, title, old["kind"], old["is_data_loss"] == true, old["place"], old["severity"]])
        );
        assert_eq!(FindingKey::deserialize(json!(key)).unwrap(), key);
    }
}

#[test]
fn the_largest_settings_fit_into_a_record() {
    let mut account = healthy("a,b,c,d,e");
    for schedule in schedules(&mut account) {
        schedule.retain_rule.as_mut().unwrap().count = Some(1000);
    }
    for (volume, hour) in itertools::iproduct!(account.volumes.clone(), 25..1000) {
        let started = time("22T06:30") - SignedDuration::from_hours(hour);
        let id = format!("snap-{hour:06}-{}", volume.id).into();
        account.snapshots.push(Snapshot { id, ..snapshot(&volume, HOURLY_SCHEDULE_NAME, started) });
    }
    let settings = Settings::read(&|name| name.ends_with("RETAIN_COUNT").then(|| "1000".to_owned())).unwrap();
    let mut ledger = Context::new(Facts::new(&settings, &SHELL, time(NOW), &account)).notes(&Some("k8s".into())).ledger;
    assert!(json!(ledger).to_string().len() > 400_000);
    ledger.shorten_to_fit();
    assert!(json!(ledger).to_string().len() < 300_000);
    assert!(ledger.promised(time(NOW)).any(|(id, _)| id.as_str() == "snap-main-a-08-06-00"));
}
