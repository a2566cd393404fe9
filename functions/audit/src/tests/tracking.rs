//! The ledger, the deadlines and the sources over several audits. Each audit gets the notes of the one before.

use itertools::Itertools;

use super::*;
use crate::memory::history::AUDITED_EVERY;
use crate::model::source::Source::{self, Dlm, Groups, Records, Snapshots, Volumes};
use crate::rules::news::News;

/// A healthy cluster with one member, without hourly snapshots unless they are asked for.
struct Days {
    account: Account,
    settings: Settings,
    now: Timestamp,
    /// What the audits have sent since it was last asked for.
    told: Vec<String>,
    /// The column `DAILY` of the last audit.
    daily: String,
}

impl Days {
    fn new(has_hourly: bool) -> Self {
        let mut account = healthy("a");
        account.with_control_plane.insert("k8s".into(), 1);
        if !has_hourly {
            schedules(&mut account).truncate(1);
        }
        let read = |name: &str| match name {
            "RESTORES_TABLE" => Some("restores".to_owned()),
            "HOURLY_RETAIN_COUNT" if !has_hourly => Some("0".to_owned()),
            _ => None,
        };
        let settings = Settings::read(&read).unwrap();
        let mut days = Self { account, settings, now: time(NOW), told: Vec::new(), daily: String::new() };
        assert_eq!(days.audits(1).told(), "");
        days
    }

    fn audits(&mut self, count: usize) -> &mut Self {
        for _ in 0..count {
            check(&mut self.account).began_at = self.now;
            // What a failed call would have read is missing.
            let of = |source| self.account.has(source);
            let account = Account {
                failures: self.account.failures.clone(),
                policies: Policies {
                    ours: self.account.policies.ours.iter().filter(|_| of(Dlm)).cloned().collect(),
                    ..Policies::default()
                },
                volumes: if of(Volumes) { self.account.volumes.clone() } else { Vec::new() },
                snapshots: if of(Snapshots) { self.account.snapshots.clone() } else { Vec::new() },
                with_control_plane: if of(Groups) { self.account.with_control_plane.clone() } else { BTreeMap::new() },
                records: if of(Records) { self.account.records.clone() } else { BTreeMap::new() },
                memory: std::mem::take(&mut self.account.memory),
                ..Account::default()
            };
            let context = Context::new(Facts::new(&self.settings, &SHELL, self.now, &account));
            let results = rules::run(&context);
            let news = News::new(&context, &results);
            let new = news.new.values().flatten().filter(|key| key.place.as_deref() != Some("events/a"));
            self.told.extend(new.map(|key| format!("{}{}", key.title(), if key.is_critical() { "!" } else { "" })));
            self.told.extend(news.ended.iter().map(|(_, incident)| format!("{:?}", incident.end.unwrap())));
            self.daily = Audit::new(&context, &results).clusters.iter().map(|cluster| &cluster.daily).join(" ");
            let stored = |(subject, notes)| (subject, (serde_json::from_value(json!(notes)).unwrap(), "1".to_owned()));
            self.account.memory.stored = news.notes.into_iter().map(stored).collect();
            self.now += AUDITED_EVERY;
        }
        self
    }

    fn told(&mut self) -> String {
        self.told.drain(..).join(", ")
    }

    fn take(&mut self, schedule: &str, at: Timestamp, state: SnapshotState) {
        let taken = self.account.volumes.iter().map(|volume| Snapshot { state, ..snapshot(volume, schedule, at) });
        self.account.snapshots.extend(taken.collect_vec());
        let kept = SignedDuration::from_hours(if schedule == SCHEDULE_NAME { 20 * 24 } else { 30 });
        self.account.snapshots.retain(|one| one.schedule() != Some(schedule) || one.started + kept > at);
    }

    /// The next morning, with two audits. The daily run is `t`aken, `p`ending or `m`issed, in capitals after a change of
    /// the policy at 05:30. `d` also deletes the run before.
    fn morning(&mut self, letter: char) -> String {
        let run = self.settings.daily.next_run(self.now);
        if letter.is_uppercase() {
            self.account.policies.ours[0].modified = run - SignedDuration::from_mins(30);
        }
        for hour in (-23..=0).filter(|_| self.settings.hourly.is_some()).collect_vec() {
            self.take(HOURLY_SCHEDULE_NAME, run + SignedDuration::from_mins(hour * 60 + 30), SnapshotState::Completed);
        }
        match letter.to_ascii_lowercase() {
            't' | 'd' => self.take(SCHEDULE_NAME, run, SnapshotState::Completed),
            'p' => self.take(SCHEDULE_NAME, run, SnapshotState::Pending),
            _ => {}
        }
        let before = run - SignedDuration::from_hours(24);
        self.account.snapshots.retain(|one| letter != 'd' || one.started != before);
        self.now = run + SignedDuration::from_mins(90);
        self.audits(2).told()
    }

    fn fail(&mut self, sources: &[Source]) -> &mut Self {
        self.account.failures = sources.iter().map(|source| (*source, AwsError::transient("call", "503"))).collect();
        self
    }
}

#[test]
fn the_ledger_tells_each_gap_once() {
    for (mornings, expected, daily) in [
        ("ttt", "||", "14/14"),
        ("tdt", "|retention wrong|", "13/14"),
        ("mtt", "retention wrong||", "13/14"),
        ("TTT", "||", "14/14"),
        // A change excuses the alert for one run, and never for two in a row.
        ("Mtt", "||", "13/14"),
        ("MtM", "||", "12/14"),
        ("MMt", "|retention wrong|", "12/14"),
        ("mMt", "retention wrong|retention wrong|", "12/14"),
    ] {
        let mut days = Days::new(true);
        let told = mornings.chars().map(|letter| days.morning(letter)).join("|");
        assert_eq!((told.as_str(), days.daily.as_str()), (expected, daily), "{mornings}");
    }
}

#[test]
fn a_deletion_is_critical_if_it_takes_most_daily_snapshots() {
    // The ledger has the runs from the 9th to the 22nd.
    for (before, expected) in [("16T00:00", "retention wrong"), ("17T00:00", "retention wrong!")] {
        let mut days = Days::new(true);
        remove_before(&mut days.account, "vol-main-a", SCHEDULE_NAME, before);
        assert_eq!(days.audits(2).told().split(", ").max(), Some(expected), "{before}");
    }
}

#[test]
fn a_missing_policy_explains_missing_snapshots() {
    let mut days = Days::new(false);
    days.account.policies.ours.clear();
    days.now += SignedDuration::from_hours(48);
    assert_eq!(days.audits(3).told(), "policy missing!");

    // Also if their deadline had passed before.
    let mut days = Days::new(false);
    assert_eq!(days.morning('m'), "snapshot missing!");
    days.account.policies.ours.clear();
    let context = Context::new(Facts::new(&days.settings, &SHELL, days.now, &days.account));
    assert_eq!(rules::run(&context).findings.iter().map(Finding::title).join(", "), "policy missing");
}

#[test]
fn a_deadline_only_ends_with_a_snapshot() {
    for (mornings, expected) in [
        ("tt", "|"),
        ("mmt", "snapshot missing!||Resolved"),
        ("mMt", "snapshot missing!||Resolved"),
        ("Mt", "|"),
        ("MM", "|snapshot missing!"),
        ("pt", "snapshots are still pending|"),
        ("pp", "snapshots are still pending|snapshot missing!"),
    ] {
        let mut days = Days::new(false);
        assert_eq!(mornings.chars().map(|letter| days.morning(letter)).join("|"), expected, "{mornings}");
    }
}

#[test]
fn a_source_is_critical_after_two_hours() {
    for (source, title) in [
        (Volumes, "volumes can't be listed!"),
        (Snapshots, "snapshots can't be listed!"),
        (Groups, "Auto Scaling can't be read!"),
        (Dlm, "DLM can't be read!"),
    ] {
        let mut days = Days::new(false);
        // One audit that reads it begins the wait anew.
        assert_eq!(days.fail(&[source]).audits(8).fail(&[]).audits(1).fail(&[source]).audits(9).told(), "");
        assert_eq!(days.audits(1).told(), title);
        assert_eq!(days.fail(&[]).audits(2).told(), "Resolved");
    }
}

#[test]
fn a_loss_only_needs_its_own_sources() {
    for (to_fire, to_clear, expected) in [
        (&[][..], &[][..], "volumes lost!|Resolved"),
        (&[Snapshots, Dlm], &[Dlm], "volumes lost!|Resolved"),
        (&[Groups], &[Snapshots], "volumes lost!|"),
        (&[Records], &[Records], "restore check needs attention, volumes lost!|"),
        (&[Volumes], &[], "|"),
    ] {
        let mut days = Days::new(false);
        let volumes = std::mem::take(&mut days.account.volumes);
        let lost = days.fail(to_fire).audits(2).told();
        days.account.volumes = volumes;
        assert_eq!(format!("{lost}|{}", days.fail(to_clear).audits(3).told()), expected, "{to_fire:?} {to_clear:?}");
    }
}
