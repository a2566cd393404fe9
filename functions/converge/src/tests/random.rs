//! Gives converge random policies and settings. Without consent, no snapshot may be deleted sooner than before.
//!
//! The oracle knows nothing of converge's rules. It lists the runs of each schedule, and finds the one that deletes
//! each snapshot.

use std::collections::BTreeMap;
use std::iter::successors;

use aws_sdk_dlm::types::{
    ArchiveRetainRule, ArchiveRule, CreateRule, RetainRule, RetentionArchiveTier, RetentionIntervalUnitValues, Schedule,
};
use etcd_backup_core::dlm::{ENABLED, HOURLY_SCHEDULE_NAME, INTERVALS_HOURS, SCHEDULE_NAME};
use etcd_backup_core::settings::Settings;
use fastrand::Rng;
use jiff::SignedDuration;
use jiff::civil::{DateTime, Weekday, datetime};

use super::{PLAN, converged, decision, plan_with};
use crate::actual::Actual;
use crate::decide::{Action, Event, decide};
use crate::differences::Resource;

const POLICIES: u64 = 500;
const NOW: DateTime = datetime(2026, 11, 22, 7, 30, 0, 0);
const COUNTS: [i32; 11] = [2, 3, 7, 13, 14, 15, 24, 28, 30, 56, 1000];
const UNITS: [(&str, i64); 4] = [("DAYS", 1), ("WEEKS", 7), ("MONTHS", 30), ("YEARS", 365)];

/// An expression, the time of its runs, and the days that have one.
type Cron = (&'static str, &'static str, fn(&DateTime) -> bool);
const CRONS: [Cron; 4] = [
    ("cron(0 6 ? * SUN *)", "06:00", |at| at.weekday() == Weekday::Sunday),
    ("cron(30 6 * * ? *)", "06:30", |_| true),
    ("cron(0 3 1 * ? *)", "03:00", |at| at.day() == 1),
    ("cron(0 9 ? * MON,THU *)", "09:00", |at| matches!(at.weekday(), Weekday::Monday | Weekday::Thursday)),
];

fn one_of<T: Clone>(rng: &mut Rng, values: &[T]) -> T {
    rng.choice(values).unwrap().clone()
}

fn random_time(rng: &mut Rng) -> String {
    format!("{:02}:{}", rng.u8(..24), one_of(rng, &["00", "30"]))
}

fn random_retention(rng: &mut Rng, is_by_age: bool, more: &[i32]) -> RetainRule {
    let rule = RetainRule::builder();
    if is_by_age {
        rule.interval(one_of(rng, &[&[1, 3, 14], more].concat())).interval_unit(one_of(rng, &UNITS).0.into()).build()
    } else {
        rule.count(one_of(rng, &[&[1], &COUNTS[..10], more].concat())).build()
    }
}

fn random_schedule(rng: &mut Rng, name: &str, is_by_age: bool) -> Schedule {
    let runs = match rng.u8(..3) {
        0 => CreateRule::builder().cron_expression(one_of(rng, &CRONS).0),
        _ => {
            let hours = one_of(rng, &INTERVALS_HOURS);
            CreateRule::builder().interval(hours).interval_unit("HOURS".into()).times(random_time(rng))
        }
    };
    let archive = (rng.u8(..4) == 0).then(|| {
        let RetainRule { count, interval, interval_unit, .. } = random_retention(rng, is_by_age, &[]);
        let tier = RetentionArchiveTier::builder().set_count(count).set_interval(interval);
        let rule = ArchiveRetainRule::builder().retention_archive_tier(tier.set_interval_unit(interval_unit).build());
        ArchiveRule::builder().retain_rule(rule.build()).build()
    });
    // With 0, a snapshot is archived at once.
    let retention = random_retention(rng, is_by_age, if archive.is_some() { &[0, 0] } else { &[] });
    Schedule::builder().name(name).create_rule(runs.build()).retain_rule(retention).set_archive_rule(archive).build()
}

fn random_schedules(rng: &mut Rng) -> Vec<Schedule> {
    let mut names = Vec::from_iter([SCHEDULE_NAME, HOURLY_SCHEDULE_NAME].into_iter().filter(|_| rng.u8(..5) > 0));
    names.extend(&["Weekly", "Monthly", "Yearly"][..rng.usize(usize::from(names.is_empty())..4)]);
    rng.shuffle(&mut names);
    let is_by_age = rng.u8(..4) == 0;
    names.iter().take(4).map(|name| random_schedule(rng, name, is_by_age)).collect()
}

fn random_settings(rng: &mut Rng) -> Settings {
    let variables = BTreeMap::from([
        ("INTERVAL_HOURS", one_of(rng, &[&INTERVALS_HOURS[..], &[24, 24]].concat()).to_string()),
        ("START_TIME", random_time(rng)),
        ("RETAIN_COUNT", one_of(rng, &COUNTS).to_string()),
        ("HOURLY_RETAIN_COUNT", one_of(rng, &[&[0, 0, 1], &COUNTS[..]].concat()).to_string()),
        ("TARGET_TAGS", one_of(rng, &["k8s.io/role/master=1", "backup=etcd"]).to_owned()),
        ("TAGS_TO_ADD", one_of(rng, &["SnapshotCreator=DLM", ""]).to_owned()),
    ]);
    Settings::read(&|name| variables.get(name).cloned()).unwrap()
}

/// The runs after now.
fn runs(rule: &CreateRule) -> impl Iterator<Item = DateTime> {
    let (hours, time, has_run): (i32, &str, fn(&DateTime) -> bool) = match rule.cron_expression() {
        Some(text) => CRONS.iter().find(|cron| cron.0 == text).map(|cron| (24, cron.1, cron.2)).unwrap(),
        None => (rule.interval().unwrap(), &rule.times()[0], |_| true),
    };
    let first = NOW.date().yesterday().unwrap().to_datetime(time.parse().unwrap());
    let times = successors(Some(first), move |at| Some(*at + SignedDuration::from_hours(hours.into())));
    times.filter(move |at| *at > NOW && has_run(at))
}

/// How many snapshots a schedule keeps in both tiers, and for how many days. One of them is 0.
fn retention(schedule: &Schedule) -> (usize, i64) {
    let days = |interval: Option<i32>, unit: Option<&RetentionIntervalUnitValues>| {
        let unit = UNITS.iter().find(|(name, _)| Some(*name) == unit.map(|unit| unit.as_str()));
        i64::from(interval.unwrap_or(0)) * unit.map_or(0, |unit| unit.1)
    };
    let rule = schedule.retain_rule().unwrap();
    let archive = schedule.archive_rule().and_then(|rule| rule.retain_rule()?.retention_archive_tier());
    let count = rule.count().unwrap_or(0) + archive.and_then(|tier| tier.count()).unwrap_or(0);
    let archived_days = archive.map_or(0, |tier| days(tier.interval(), tier.interval_unit()));
    (count as usize, days(rule.interval(), rule.interval_unit()) + archived_days)
}

/// When a schedule deletes each of this many snapshots that it has by now, newest first.
fn deletions(schedule: &Schedule, snapshots: usize) -> Vec<DateTime> {
    let (kept, days) = retention(schedule);
    if days > 0 {
        return vec![NOW + SignedDuration::from_hours(24 * days); snapshots.max(1)];
    }
    let runs = Vec::from_iter(runs(schedule.create_rule().unwrap()).take(kept.max(1)));
    (0..snapshots.max(1)).map(|newer| runs[kept.saturating_sub(newer + 1)]).collect()
}

fn deletes_sooner(old: &Schedule, new: &Schedule) -> bool {
    // Another start time moves each run by less than one interval.
    let hours = [old, new].map(|one| one.create_rule().unwrap().interval().unwrap_or(0)).into_iter().min().unwrap();
    let is_moved = hours > 0 && old.create_rule != new.create_rule;
    let slack = SignedDuration::from_mins(if is_moved { i64::from(hours) * 60 - 1 } else { 0 });
    let snapshots = retention(old).0;
    let mut pairs = deletions(old, snapshots).into_iter().zip(deletions(new, snapshots));
    // Nobody knows how many snapshots a schedule by age has, so a count may be too low for them.
    let has_other_kind = (retention(old).1 > 0) != (retention(new).1 > 0);
    has_other_kind || retention(new).0 < snapshots || pairs.any(|(would, will)| will < would - slack)
}

/// The names of the schedules that are gone, or that delete a snapshot sooner.
fn deleted_sooner<'a>(before: &'a [Schedule], actual: &Actual) -> Vec<&'a str> {
    let after = actual.dlm_policies[0].details.schedules();
    let is_kept = |old: &Schedule| after.iter().any(|new| new.name == old.name && !deletes_sooner(old, new));
    before.iter().filter(|old| !is_kept(old)).map(|old| old.name().unwrap()).collect()
}

/// Does to the DLM policy what an invocation does.
fn invoke(settings: &Settings, actual: &mut Actual, event: &Event) {
    let decision = decide(settings, "aws", "123456789012", actual, event);
    let policy = &mut actual.dlm_policies[0];
    if decision.has_consent {
        policy.tags.extend(policy.missing_consent_tags());
    }
    if decision.action == Action::Apply && decision.changes.iter().any(|one| one.resource == Resource::DlmPolicy) {
        (policy.details, policy.state) = (decision.desired.details, ENABLED.to_owned());
    }
}

#[test]
fn without_consent_no_snapshot_is_deleted_sooner() {
    let apply = |plan_id| Event { action: Some(Action::Apply), plan_id };
    let (mut earlier_plan, mut shortened, mut corrected) = ("c-0".to_owned(), 0, 0);
    for seed in 0..POLICIES {
        let (mut rng, mut actual) = (Rng::with_seed(seed), converged());
        let (before, settings, is_adopted) = (random_schedules(&mut rng), random_settings(&mut rng), rng.f32() < 0.85);
        let policy = &mut actual.dlm_policies[0];
        policy.details.schedules = Some(before.clone());
        policy.state = one_of(&mut rng, &[ENABLED, "DISABLED"]).to_owned();
        policy.tags.retain(|_, _| is_adopted);

        let mut events = [Event::default(), PLAN, apply(None), apply(Some(earlier_plan))];
        rng.shuffle(&mut events);
        for event in &events {
            invoke(&settings, &mut actual, event);
            assert_eq!(deleted_sooner(&before, &actual), [""; 0], "seed {seed}");
        }
        // A converge that changes nothing would pass so far.
        assert!(actual.dlm_policies[0].state == ENABLED || !is_adopted, "seed {seed}");
        corrected += u64::from(actual.dlm_policies[0].details.schedules() != before);

        let text = plan_with(&settings, &actual);
        earlier_plan = decision(&settings, &actual).plan_id;
        invoke(&settings, &mut actual, &apply(Some(earlier_plan.clone())));
        let (_, waiting) = text.split_once("This waits for your consent").unwrap_or_default();
        for name in deleted_sooner(&before, &actual) {
            assert!(waiting.contains(&format!("\"{name}\"")), "seed {seed}: {name} isn't named in {text}");
            shortened += 1;
        }
        assert!(decision(&settings, &actual).changes.is_empty(), "seed {seed}");
    }
    assert!(shortened > POLICIES / 8 && corrected > POLICIES / 2);
}
