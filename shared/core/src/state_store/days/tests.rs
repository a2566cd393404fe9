//! Each row is the story of a backup store, and what the ledger says at its end.

use itertools::Itertools;
use jiff::ToSpan;

use super::*;
use crate::day::days;

/// kops has made a backup on each of 40 days, and keeps them for 40. Each word is a step with an audit:
/// `+3` lets three days pass, with an audit on each, `p3` does so while the cluster is parked, and `s3` without audits.
/// `r20` is a new retention in the spec, `n20` one on the nodes, `l20` a lifecycle rule, and `d3-9` deletes the
/// backups that are 3 to 9 days old. `u` brings them back, `a` is an accepted rebuild, and `m` moves the backups.
/// `K` deletes the cluster and creates it again, `R` restores its data, and `A` accepts the days that `accept` would show.
///
/// The result has the number of days of each deletion, `!` during a purge, and what a lower retention has cost.
fn after(steps: &str) -> String {
    let mut now = "2026-11-22T12:00Z".parse::<Timestamp>().unwrap();
    let mut store = BTreeSet::from_iter(days(day_of(now) - 39.days(), day_of(now)));
    let (mut url, mut volume, mut has_own_data, mut accepted) = ("", String::new(), true, AcceptedDays::default());
    let (mut in_spec, mut on_nodes, mut rule, mut versions, mut ledger) = (40, 40, 1000, Vec::new(), None);
    for step in ["="].into_iter().chain(steps.split(' ')) {
        let (letter, numbers) = step.split_at(1);
        let numbers = numbers.split('-').filter_map(|number| number.parse::<i32>().ok()).collect_vec();
        let passing = if "+ps".contains(letter) { numbers[0] } else { 0 };
        match letter {
            "r" => in_spec = numbers[0],
            "n" => on_nodes = numbers[0],
            "l" => rule = numbers[0],
            "d" => {
                versions.extend(store.extract_if(.., |day| (numbers[0]..=numbers[1]).contains(&age(*day, day_of(now)))))
            }
            "u" => store.extend(versions.drain(..)),
            "a" => (accepted.rebuilt_at, store, has_own_data) = (Some(now), BTreeSet::new(), true),
            "m" => (url, store) = ("moved", BTreeSet::new()),
            "R" => (volume, has_own_data) = (now.to_string(), true),
            "A" => {
                let stored: &KopsDays = ledger.as_ref().unwrap();
                accepted = accepted.accepting(&stored.lost().unwrap(), stored, now);
            }
            "K" => (volume, has_own_data, store) = (now.to_string(), false, BTreeSet::new()),
            _ => {}
        }
        for number in (passing.min(1)..=passing).rev() {
            now += SignedDuration::from_mins(if passing > 0 { 24 * 60 } else { 30 });
            let today = day_of(now);
            store.extend((letter != "p").then_some(today));
            // The first audit of a day comes before kops has deleted anything.
            for is_cleaned in [false, true] {
                let kept = if letter == "p" { rule } else { on_nodes.min(rule) };
                store.retain(|day| !is_cleaned || age(*day, today) < kept);
                let retention = SignedDuration::from_hours(i64::from(in_spec) * 24);
                if letter != "s" || number == 1 && is_cleaned {
                    let volumes = [volume.as_str().into()].into();
                    let listing =
                        Listing { url: url.to_owned(), retention, days: store.clone(), volumes, has_own_data };
                    let stored = serde_json::json!(KopsDays::after(ledger.as_ref(), listing, &accepted, now));
                    ledger = serde_json::from_value(stored).unwrap();
                }
            }
        }
    }
    let KopsDays { deleted, shorter, purge, lowered, .. } = ledger.unwrap();
    let deletions = deleted.values().dedup_with_count().map(|(number, _)| number.to_string());
    let early = shorter.and_then(|it| it.last_expired).map(|_| "early".to_owned());
    let lowered = lowered.map(|it| format!("{} at risk, {} gone", it.at_risk.len(), it.gone.len()));
    chain!(deletions, purge.map(|_| "!".to_owned()), early, lowered).join(" ")
}

#[test]
fn only_a_day_that_goes_before_its_retention_ends_is_lost() {
    for (steps, expected) in [
        ("+50", ""),
        ("p10 +3", ""),
        ("s10 +1", ""),
        ("r90 n90 +60", ""),
        ("r10 r40 +3", ""),
        ("a +3", ""),
        ("m +3", ""),
        ("K +3", ""),
        ("d3-39", "37 !"),
        ("r7 r40 d7-39", "33 !"),
        ("d20-20 +5", "1"),
        ("d20-20 d5-6", "1 2"),
        ("d38-39", "2"),
        ("d3-39 u", ""),
        ("d3-39 +36", "1"),
        ("d3-39 +37", ""),
        ("d3-39 r10", "7 !"),
        ("d3-39 r3", ""),
        ("d3-39 a", ""),
        // The oldest day goes too early each day.
        ("r90 +1", "early"),
        ("r90 +30", "early"),
        ("r90 p30 +1", "early"),
        ("r90 +3 p30", "early"),
        ("r90 +3 d3-30", "28 ! early"),
        ("r90 +3 n90 +4", ""),
        ("r90 +3 r40", ""),
        ("r90 n90 +3 r60", ""),
        ("r90 n90 +5 d10-50", "35 !"),
        ("l39 +9", "early"),
        ("l30", "10"),
        ("l30 +15", "early"),
        ("l30 +15 s5", "early"),
        ("l30 +15 l1000 +5", ""),
        ("d39-39 +1", ""),
        ("d39-39 d38-38", "1 early"),
    ] {
        assert_eq!(after(steps), expected, "{steps}");
    }
}

#[test]
fn a_day_stays_expected_until_it_is_back_or_accepted() {
    for (steps, expected) in [
        // A lower retention
        ("r9", "31 at risk, 0 gone"),
        ("r9 r40", ""),
        ("r9 r20", "20 at risk, 0 gone"),
        ("r9 +2", "31 at risk, 0 gone"),
        ("r9 n9", "0 at risk, 31 gone"),
        ("r9 n9 +60", "0 at risk, 31 gone"),
        ("r9 n9 r40 n40", "0 at risk, 31 gone"),
        ("r9 n9 r40 n40 +31", ""),
        ("r9 A", ""),
        ("r9 A n9 +20", ""),
        ("r9 n9 A +3", ""),
        ("r20 A r9", "11 at risk, 0 gone"),
        ("r9 A r40 d20-21", "2"),
        ("r9 d3-4", "2 31 at risk, 0 gone"),
        // A deleted cluster
        ("K R", "39"),
        ("K +3 R", "36"),
        ("K +3 a +1", ""),
        ("R d1-39", "39 !"),
        ("K R +9 d1-7", "30 7 !"),
        // A nightly job
        ("l3 +1", "37 !"),
        ("l3 +60", "37 !"),
        ("l3 +3 l1000 +1", "36 !"),
        ("l3 +3 l1000 +2", "35"),
        ("d3-39 +1", "36 !"),
        ("d3-39 +2", "35"),
        // Accepted days
        ("d20-20 A +3", ""),
        ("r90 n90 +5 d44-44", "early"),
        ("r90 n90 +5 d44-44 +10", "1"),
        ("r90 n90 +5 d44-44 A +10", ""),
        ("l30 +15 A", ""),
        ("l30 +15 A +1", "early"),
        ("d3-39 A", ""),
        ("d20-20 A d21-21", "1"),
        ("d20-20 A u d20-20", "1"),
    ] {
        assert_eq!(after(steps), expected, "{steps}");
    }
}

#[test]
fn days_are_accepted_without_a_listing_too() {
    let stored = r#"{"origin": {"url": "", "accepted_at": null}, "retention": "PT2160H", "listed_on": "2026-11-22",
        "kept": [["2026-11-21", "2026-11-22"]], "deleted": {"2026-11-18": "2026-11-22T07:00:00Z"}}"#;
    let (old, now): (KopsDays, _) = (serde_json::from_str(stored).unwrap(), "2026-11-22T12:00Z".parse().unwrap());
    let accepted = AcceptedDays::default().accepting(&old.lost().unwrap(), &old, now);
    assert_eq!(old.unlisted(&accepted, now).lost(), None);
}

#[test]
fn a_stored_ledger_is_read_whole() {
    let stored = include_str!("../../../../records/tests/fixtures/ledger-of-days.json");
    let ledger: KopsDays = serde_json::from_str(stored).unwrap();
    assert_eq!(serde_json::json!(ledger), stored.parse::<serde_json::Value>().unwrap());
}

#[test]
fn the_ledger_of_an_earlier_version_goes_on() {
    let stored = r#"{"origin": {"url": "", "keys_written_at": "2026-01-01T00:00:00Z", "accepted_at": null},
        "retention": "PT2160H", "listed_on": "2026-11-22", "kept": [["2026-11-21", "2026-11-22"]],
        "deleted": {"2026-11-18": "2026-11-22T07:00:00Z", "2026-11-19": "2026-11-22T07:00:00Z",
        "2026-11-20": "2026-11-22T07:00:00Z"}}"#;
    let old: KopsDays = serde_json::from_str(stored).unwrap();
    // A deletion that is no longer critical doesn't become so again.
    for (now, is_critical) in [("2026-11-22T12:00Z", true), ("2026-11-23T12:00Z", false)] {
        let (days, volumes) = (old.kept.iter().collect(), ["vol-1".into()].into());
        let listing = Listing { url: String::new(), retention: old.retention, days, volumes, has_own_data: true };
        let ledger = KopsDays::after(Some(&old), listing, &AcceptedDays::default(), now.parse().unwrap());
        assert_eq!((&ledger.deleted, &ledger.kept, ledger.purge.is_some()), (&old.deleted, &old.kept, is_critical));
    }
}
