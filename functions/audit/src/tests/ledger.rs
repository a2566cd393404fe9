//! Each deletion of a promised snapshot is told once, whatever has happened to the policy or the volumes since.

use etcd_backup_core::dlm::DLM_POLICY_DESCRIPTION;
use etcd_backup_core::lock::{Lock, LockMode};
use itertools::iproduct;
use serde_json::json;

use super::deadlines::morning;
use super::world::{Call, DAILY, HOURLY, World, duration, each, schedule};
use crate::model::source::Source::{Deletions, Dlm};

const WARNING: &str = "WARNING: retention wrong for k8s";
const CRITICAL: &str = "CRITICAL: retention wrong for k8s";
const MAIN: &str = "a.etcd-main";
const PLAIN: &str = "HOURLY_RETAIN_COUNT=0 SNAPSHOT_LOCK=none";

impl World {
    /// A policy has taken its snapshots for 15 days. Then the stack was deployed.
    fn unmanaged(name: &str, retention: &str) -> Self {
        let mut world = Self::empty(PLAIN);
        world.add_policy(DLM_POLICY_DESCRIPTION, schedule(name, 24, "06:00", retention));
        world.add_cluster("k8s", "a").advance("15d").check();
        world
    }

    /// It has 14 of 14 daily snapshots, DLM has deleted older ones, and the audit has recorded that.
    fn recorded(is_managed: bool) -> Self {
        let mut world = Self::unmanaged(DAILY, "14");
        world.audited();
        if is_managed {
            world.converge();
        }
        assert!(world.audited().starts_with("14/14"));
        world
    }

    /// See [`World::state`].
    fn audited(&mut self) -> String {
        self.run("15m");
        self.state()
    }

    /// The kinds of the findings after some time, without a record.
    fn found_after(&mut self, time: &str) -> String {
        self.advance(time).check().send(json!({}));
        self.kinds()
    }

    /// Deletes the daily snapshots with these numbers of the volumes whose name begins like this. The oldest is 0.
    fn delete_days(&mut self, name: &str, numbers: impl Iterator<Item = usize> + Clone) -> &mut Self {
        for own in [MAIN, "a.etcd-events"].into_iter().filter(|own| own.starts_with(name)) {
            let taken = self.taken(DAILY, own);
            self.delete_snapshots(&Vec::from_iter(numbers.clone().map(|number| taken[number].clone())));
        }
        self
    }

    fn set_count(&mut self, count: u8) -> &mut Self {
        self.set(&format!("RETAIN_COUNT={count}")).converge()
    }

    /// On how many of the next days the audit has `retention_wrong`. It must not come late, or come back.
    fn warning_days(&mut self, days: usize) -> usize {
        let found =
            Vec::from_iter((0..days).map(|_| self.advance("1m").until("08:15").audited().contains("retention_wrong")));
        assert!(found.iter().rev().is_sorted(), "{found:?}");
        found.iter().filter(|found| **found).count()
    }

    /// Terraform's policy gets another description, and converge creates its own before the next audit.
    fn retire_policy(&mut self, state: &str) -> &mut Self {
        self.edit_policy(|policy| (policy.description, policy.state) = ("Retired".into(), state.into())).converge()
    }
}

#[test]
fn the_ledger_tells_each_gap_once() {
    let rows = [
        ("ttt", "   ", "14/14"),
        ("tdt", " W ", "13/14"),
        ("mtt", "W  ", "13/14"),
        ("TTT", "   ", "14/14"),
        // A change excuses the alert for one run, and never for two in a row.
        ("Mtt", "   ", "13/14"),
        ("MtM", "   ", "12/14"),
        ("MMt", " W ", "12/14"),
        ("mMt", "WW ", "12/14"),
    ];
    each(rows, |(mornings, expected, daily)| {
        let mut world = World::running(15, "a", "");
        let told = mornings.chars().map(|letter| morning(&mut world, letter).replace(WARNING, "W"));
        assert_eq!(String::from_iter(told.map(|told| format!("{told:1}"))), expected);
        assert!(world.state().starts_with(daily), "{}", world.state());
    });
}

#[test]
fn a_deletion_is_critical_if_it_takes_most_daily_snapshots() {
    each([(7, WARNING), (8, CRITICAL)], |(days, expected)| {
        assert_eq!(World::running(15, "a", "").delete_days(MAIN, 0..days).run("30m"), expected);
    });
}

#[test]
fn a_new_parameter_hides_no_deletion() {
    each(
        ["START_TIME=03:00", "INTERVAL_HOURS=12 RETAIN_COUNT=28", "TARGET_TAGS=k8s.io/role/control-plane=1"],
        |setting| {
            let mut world = World::running(8, "a", "");
            assert_eq!(world.set(setting).converge().run("30m") + &world.advance("1d").run("30m"), "");
            assert!(world.text().starts_with("OK"));
            assert_eq!(world.delete_days("", 0..3).run("30m"), WARNING);
            assert!(world.message().contains("has lost 6 snapshots"));
        },
    );
}

#[test]
fn the_snapshots_of_lost_volumes_are_promised() {
    let mut world = World::running(5, "a", "");
    assert_eq!(world.lose("k8s", "").restore().advance("2d").run("30m"), "");
    assert_eq!(world.delete_days("", 0..5).run("30m"), CRITICAL);
}

#[test]
fn each_deletion_is_news_once() {
    let mut world = World::running(8, "a", "");
    for (name, day) in [("", 1), (MAIN, 2), ("a.etcd-events", 2)] {
        let id = world.taken(DAILY, if name.is_empty() { MAIN } else { name }).remove(day);
        assert_eq!(world.delete_days(name, day..day + 1).run("45m"), WARNING);
        assert!(world.message().contains(id.as_str()));
    }
    assert_eq!(world.until("07:30").run("45m"), "");
    assert!(world.text().starts_with("WARNING"));
}

#[test]
fn losing_most_snapshots_is_critical_until_the_next_daily_run() {
    each(["09:05", "05:50"], |at| {
        let mut world = World::running(5, "a", "");
        let until = world.until(at).now - duration("2h");
        world.snapshots.retain(|one| one.started >= until);
        assert_eq!((world.run("30m").as_str(), world.metric("NewFindingsCritical")), (CRITICAL, Some(1)));
        assert_eq!(world.run("30m"), "");
        assert_eq!(world.advance("12h").until("06:00").run("2h"), "RESOLVED: retention wrong for k8s");
        assert!(world.text().starts_with("WARNING"));
    });
}

#[test]
fn a_missed_run_is_told_once_also_after_a_long_outage() {
    let mut world = World::running(5, "a", "");
    assert_eq!(morning(&mut world, 'm'), WARNING);
    assert_eq!(world.advance("1m").until("07:30").run("45m"), "");
    assert_eq!(world.state(), "6/7 retention_wrong");
    assert_eq!(world.calendar().matches("UTC: snapshot missing").count(), 2);
    world.lose("k8s", "").run("30m");
    world.advance("1d").run("15m");
    assert!(!world.restore().run("45m").contains(WARNING));
}

#[test]
fn a_warning_about_a_gap_stays_open_while_no_snapshots_come() {
    let mut world = World::running(5, "a", "");
    assert_eq!(morning(&mut world, 'm'), WARNING);
    world.dlm.misses_runs = true;
    assert_eq!(world.advance("5h").run("30m"), "WARNING: snapshots have stopped for k8s");
    assert!(world.is_open("missed_run", "warning"));
}

#[test]
fn a_deletion_needs_an_answer_by_id() {
    let mut world = World::running(3, "a", "");
    assert_eq!(world.delete_days(MAIN, 0..1).deny(Deletions).run("30m"), "");
    assert!(world.text().contains("Deletions were not checked"));
    assert_eq!(world.fail(&[]).run("30m"), WARNING);
}

#[test]
fn promises_end_when_the_deletion_of_the_cluster_is_accepted() {
    each([true, false], |is_accepted| {
        let mut world = World::running(2, "a", "");
        assert_eq!(
            world.add_cluster("other", "a").delete_cluster("k8s").run("30m"),
            "CRITICAL: cluster was deleted for k8s"
        );
        if is_accepted {
            world.accept();
        }
        world.snapshots.retain(|one| one.tags["KubernetesCluster"] != "k8s");
        world.run("30m");
        assert_eq!(world.kinds().contains("retention_wrong"), !is_accepted);
    });
}

#[test]
fn a_failed_call_of_dlm_forgets_no_deletion_while_a_lower_count_waits_for_consent() {
    let mut world = World::running(12, "a", PLAIN);
    world.set("RETAIN_COUNT=3").run("30m");
    assert_eq!(world.delete_days("", 0..8).run("30m"), CRITICAL);
    world.fail(&[Dlm]).run("15m");
    assert_eq!(world.fail(&[]).run("45m"), "");
    assert!(world.kinds().contains("retention_wrong"));
}

#[test]
fn the_count_may_be_lower_for_a_day_while_a_cluster_is_not_audited() {
    let mut world = World::running(15, "a", "");
    world.tag("k8s", "", "etcd-backup=off");
    for count in [8, 14] {
        world.set_count(count).advance("1d").run("15m");
    }
    world.tag("k8s", "", "etcd-backup").run("30m");
    assert!(!world.kinds().contains("retention_wrong"));
}

#[test]
fn a_new_cluster_does_not_miss_the_snapshots_of_one_that_was_switched_off_and_deleted() {
    let mut world = World::running(5, "a", PLAIN);
    world.tag("k8s", "", "etcd-backup=off").run("30m");
    world.delete_cluster("k8s").snapshots.clear();
    world.run("15m");
    world.advance("2d").add_cluster("k8s", "a").run("45m");
    assert!(!world.kinds().contains("retention_wrong"));
}

#[test]
fn a_policy_that_is_deleted_each_night_misses_its_runs() {
    let mut world = World::running(2, "a", "");
    let night = |_| world.until("05:05").delete_policy().until("06:05").converge().until("07:20").run("30m");
    assert_eq!([1, 2].map(night), ["", WARNING]);
    assert_eq!(world.state(), "2/4 retention_wrong");
}

#[test]
fn the_table_and_the_finding_count_the_same_missed_runs() {
    let mut world = World::running(4, "a", "");
    for _ in 0..4 {
        world.until("04:50").run("15m");
        world.until("05:05").delete_policy().run("45m");
        world.until("06:00").converge().run("135m");
    }
    assert_eq!(world.state(), "4/8 retention_wrong");
    assert!(world.text().contains("4 of the last 8"));
}

#[test]
fn deleted_snapshots_are_told_around_an_adoption_and_a_repair() {
    each(["before", "after"], |when| {
        let mut world = World::unmanaged(DAILY, "14");
        assert_eq!(world.audited(), "14/14 policy_unmanaged");
        if when == "before" {
            assert_eq!(world.delete_days(MAIN, 0..12).audited(), "2/14 retention_wrong policy_unmanaged");
        }
        world.set("HOURLY_RETAIN_COUNT=24").converge();
        if when == "after" {
            assert_eq!(world.audited(), "14/14");
            world.delete_days(MAIN, 0..12);
        }
        assert_eq!([world.audited(), world.look().state(), world.audited()], ["2/14 retention_wrong"; 3]);
        assert!(world.message().contains("lacks the snapshots of 12 of the last 14 daily runs"));
        let disabled = world.edit_policy(|policy| policy.state = "DISABLED".into()).audited();
        assert_eq!(disabled, "2/14 policy_missing retention_wrong");
        assert_eq!(world.converge().audited(), "2/14 retention_wrong");
    });
}

#[test]
fn only_the_audit_of_changes_records_the_ledger() {
    let mut world = World::unmanaged(DAILY, "14");
    world.delete_days(MAIN, 0..12).send(json!({}));
    assert_eq!([world.state(), world.look().state()], ["2/14 policy_unmanaged retention_wrong"; 2]);
    assert_eq!(world.set("HOURLY_RETAIN_COUNT=24").converge().audited(), "2/2");
}

#[test]
fn the_ledger_stays_if_a_call_fails() {
    let mut world = World::recorded(false);
    world.set("HOURLY_RETAIN_COUNT=24").converge().delete_days(MAIN, 0..12);
    assert_eq!(world.deny(Dlm).audited(), "2/14 retention_wrong policy_unmanaged");
    assert_eq!(world.fail(&[]).audited(), "2/14 retention_wrong");
    assert_eq!(world.break_calls(&[Call::ReadNotes]).audited(), "2/2");
    assert_eq!(world.break_calls(&[]).audited(), "2/14 retention_wrong");
}

#[test]
fn an_adoption_with_another_daily_schedule_is_silent() {
    each(["RETAIN_COUNT=30", "START_TIME=03:00", "INTERVAL_HOURS=12"], |setting| {
        let mut world = World::unmanaged(DAILY, "7");
        world.audited();
        assert!(
            !world.set("RETAIN_COUNT=7 HOURLY_RETAIN_COUNT=24").set(setting).converge().audited().contains("retention")
        );
        assert_eq!(world.found_after("1d"), "");
    });
}

#[test]
fn a_new_count_hides_no_deleted_snapshots() {
    each(iproduct!([true, false], [(30, 14), (10, 10)]), |(is_managed, (count, due))| {
        let mut world = World::recorded(is_managed);
        assert_eq!(world.set_count(count).audited(), format!("{due}/{due}"));
        world.delete_days(MAIN, 0..12).audited();
        assert_eq!(world.audited(), format!("2/{due} retention_wrong"));
        assert!(world.message().contains(&format!("lacks the snapshots of {} of the last {due} daily runs", due - 2)));
    });
}

#[test]
fn a_raise_does_not_make_a_warning_last_longer() {
    let mut world = World::recorded(true);
    assert_eq!(world.delete_days(MAIN, 0..12).audited(), "2/14 retention_wrong");
    assert_eq!([world.set_count(16).look().state(), world.audited()], ["2/14 retention_wrong"; 2]);
    assert_eq!([world.found_after("11d"), world.found_after("1d")], ["retention_wrong", ""]);
}

#[test]
fn a_new_count_is_silent_without_a_deletion() {
    let counts: [&[u8]; 4] = [&[16], &[10], &[30, 90], &[3, 14]];
    each(iproduct!([true, false], counts), |(is_managed, counts)| {
        let mut world = World::recorded(is_managed);
        for count in counts {
            assert!(!world.set_count(*count).audited().contains("retention_wrong"));
            assert_eq!(world.warning_days(3), 0);
        }
    });
}

#[test]
fn a_stray_count_hides_no_deleted_snapshots() {
    each([true, false], |is_seen| {
        let mut world = World::recorded(true);
        world.until("05:35").edit_daily(schedule(DAILY, 24, "06:00", "3"));
        assert!(!is_seen || world.audited() == "14/14");
        world.until("06:30").converge().audited();
        assert_eq!(world.audited(), "3/14 retention_wrong");
        assert!(world.message().contains("lacks the snapshots of 11 of the last 14 daily runs"));
        assert_eq!(world.calendar().matches("UTC: snapshot missing").count(), 22);
        assert_eq!(world.warning_days(12), 11);
    });
}

#[test]
fn a_new_policy_hides_no_deleted_snapshots() {
    each([true, false], |is_seen| {
        let mut world = World::recorded(true);
        world.delete_policy().delete_days("", 0..13);
        assert!(!is_seen || world.audited() == "1/14 policy_missing retention_wrong");
        world.converge().audited();
        assert_eq!(world.audited(), "1/14 retention_wrong");
        assert_eq!(world.calendar().matches("UTC: snapshot missing").count(), 26);
        assert_eq!(world.warning_days(14), 12);
    });
}

/// Only an audit that has seen the snapshots knows that they were deleted, and not just missed.
#[test]
fn the_first_audits_after_15_days_tell_what_a_change_has_cost() {
    let changes = [("count", "3/14"), ("policy and snapshots", "0/14"), ("policy", "14/14")];
    each(iproduct!([true, false], changes), |(is_seen, (change, cell))| {
        let mut world = World::running(0, "a", "");
        world.advance("15d");
        match change {
            "count" => world.until("05:50").edit_daily(schedule(DAILY, 24, "06:00", "3")),
            "policy" => world.delete_policy(),
            _ => world.delete_policy().delete_days(MAIN, 0..14),
        };
        let before = if is_seen { world.run("45m") } else { world.advance("45m").run("0m") };
        let subjects = format!("{before} | {}", world.converge().run("2h"));
        let expected = match change {
            "policy" => None,
            "count" if is_seen => Some(CRITICAL),
            _ => Some(WARNING),
        };
        assert!(world.state().starts_with(cell), "{}", world.state());
        assert_eq!(subjects.split(" | ").find(|subject| subject.contains("retention")), expected);
    });
}

#[test]
fn the_runs_without_a_policy_are_counted_and_not_reported_twice() {
    let mut world = World::recorded(true);
    assert_eq!(world.delete_policy().advance("2d").audited(), "12/14 policy_missing");
    world.converge().audited();
    // The last snapshot is 50 hours old.
    assert_eq!(world.audited(), "12/14 snapshot_missing");
    world.advance("1d").audited();
    assert_eq!(world.audited(), "12/14");
}

#[test]
fn a_deleted_policy_is_silent_while_its_snapshots_are_there() {
    each([("alone", true), ("alone", false), ("other name", true), ("weekly", true)], |(case, is_seen)| {
        let mut world =
            if case == "other name" { World::unmanaged("Nightly", "30") } else { World::unmanaged(DAILY, "14") };
        if case == "weekly" {
            let weekly = schedule("Weekly", 7 * 24, "06:00", "52");
            world.converge().edit_policy(|policy| policy.details.schedules.as_mut().unwrap().push(weekly));
        }
        assert_eq!(world.converge().warning_days(15), 0);
        world.delete_policy();
        assert!(!is_seen || world.audited().contains("policy_missing"));
        assert!(world.converge().audited().starts_with("14/14"));
        assert_eq!(world.warning_days(15), 0);
    });
}

#[test]
fn the_team_raises_lowers_and_raises_the_count_in_silence() {
    each([Some(0), Some(3), None], |days_until_consent| {
        let mut world = World::recorded(true);
        assert_eq!(world.set_count(20).warning_days(4), 0);
        assert_eq!(world.set("RETAIN_COUNT=5").warning_days(days_until_consent.unwrap_or(0)), 0);
        if days_until_consent.is_some() {
            world.converge();
        }
        assert!(!world.audited().contains("retention_wrong") && world.warning_days(3) == 0);
        assert!(!world.set("RETAIN_COUNT=14").audited().contains("retention_wrong"));
        assert_eq!(world.converge().warning_days(15), 0);
    });
}

#[test]
fn these_changes_of_the_policy_are_silent() {
    type Change = fn(&mut World) -> &mut World;
    let rows: [(&str, bool, Change); 6] = [
        ("a count from before the adoption", true, |world| {
            assert_eq!(world.edit_daily(schedule(DAILY, 24, "06:00", "3")).warning_days(2), 0);
            world
        }),
        ("Terraform creates it anew", true, |world| {
            world.delete_policy().add_policy(DLM_POLICY_DESCRIPTION, schedule(DAILY, 24, "06:00", "14"));
            assert_eq!((world.audited().as_str(), world.warning_days(3)), ("14/14 policy_unmanaged", 0));
            world
        }),
        ("retired", true, |world| world.retire_policy("DISABLED")),
        ("retired, and still running", true, |world| world.retire_policy("ENABLED")),
        ("deleted before the deployment", false, |world| {
            assert!(world.delete_policy().advance("3d").audited().contains("policy_missing"));
            world
        }),
        ("disabled before the deployment", false, |world| {
            world.edit_policy(|policy| policy.state = "DISABLED".into()).advance("3d").retire_policy("DISABLED")
        }),
    ];
    each(rows, |(_, is_recorded, change)| {
        let mut world = if is_recorded { World::recorded(false) } else { World::unmanaged(DAILY, "14") };
        assert_eq!(change(&mut world).converge().warning_days(15), 0);
    });
}

#[test]
fn after_a_deleted_policy_no_run_is_due_while_the_cluster_is_lost() {
    let mut world = World::recorded(true);
    assert_eq!(world.warning_days(2), 0);
    assert_eq!(world.delete_policy().converge().lose("k8s", "").advance("1d").restore().warning_days(3), 0);
}

#[test]
fn the_hourly_runs_of_a_deleted_policy_still_count() {
    let mut world = World::running(2, "a", "");
    assert!(world.delete_policy().converge().calendar().contains("24 of the 24 hourly runs"));
}

#[test]
fn the_snapshots_of_another_policy_are_no_runs() {
    each([(DAILY, true, false), (DAILY, false, true), ("Company", false, true)], |(name, copies_tags, is_deleted)| {
        let mut world = World::recorded(true);
        let mut theirs = schedule(name, 24, "06:00", "14");
        theirs.copy_tags = Some(copies_tags);
        world.add_policy("Theirs", theirs);
        assert_eq!(world.found_after("3d"), "");
        world.dlm.policies.truncate(2 - usize::from(is_deleted));
        assert_eq!(world.audited(), "14/14");
        let ours = world.dlm.policies[0].id.clone();
        let mut own = world.snapshots.iter().filter(|one| one.tags["aws:dlm:lifecycle-policy-id"] == ours);
        let yesterday = own.nth_back(3).unwrap().id.clone();
        assert_eq!(world.delete_snapshots(&[yesterday]).audited(), "13/14 retention_wrong");
    });
}

#[test]
fn a_retired_policy_hides_no_deleted_snapshots() {
    each(["DISABLED", "ENABLED"], |state| {
        let mut world = World::recorded(false);
        world.retire_policy(state).delete_days(MAIN, 0..12).audited();
        assert_eq!(world.audited(), "2/14 retention_wrong");
    });
}

#[test]
fn the_later_snapshots_of_a_retired_policy_do_not_count() {
    let mut world = World::recorded(false);
    let ours = world.retire_policy("ENABLED").advance("2d").dlm.policies[1].id.clone();
    let first = world.snapshots.iter().find(|one| one.tags["aws:dlm:lifecycle-policy-id"] == ours).unwrap().id.clone();
    assert!(world.delete_snapshots(&[first]).audited().starts_with("13/14"));
    assert!(world.delete_policy().audited().starts_with("13/14"));
}

#[test]
fn a_backup_by_hand_from_before_our_policy_is_no_run() {
    let mut world = World::recorded(false);
    world.dlm.misses_runs = true;
    world.until("06:10").back_up().until("09:00").retire_policy("DISABLED");
    assert_eq!(world.audited(), "13/14 retention_wrong");
}

/// The daily schedule keeps its snapshots for so many days, like that of an adopted policy.
fn by_age(days: u8, settings: &str) -> World {
    let mut world = World::new("a", settings);
    let hours = world.settings.daily.interval_hours;
    world.edit_daily(schedule(DAILY, hours, "06:00", &format!("{days}d")));
    world
}

#[test]
fn a_raised_age_is_silent_although_older_snapshots_still_expire() {
    let mut world = by_age(3, &format!("{PLAIN} RETAIN_COUNT=3"));
    world.audited();
    assert_eq!(world.found_after("5d"), "");
    // A snapshot keeps the age with which it was taken.
    world.edit_daily(schedule(DAILY, 24, "06:00", "14d")).set("RETAIN_COUNT=14").advance("2d").delete_days("", 0..2);
    assert_eq!(world.found_after("0m"), "");
}

#[test]
fn deleted_snapshots_are_missed_with_retention_by_age() {
    let mut world = by_age(14, "SNAPSHOT_LOCK=none");
    assert_eq!(world.found_after("16d"), "");
    assert_eq!(world.delete_days(MAIN, 0..14).found_after("1m"), "retention_wrong");
    assert!(world.message().contains("13 of the last 13 daily runs"));
}

#[test]
fn retention_by_age_shows_no_gap_at_any_time_or_after_a_restore() {
    each([(1, "0m"), (1, "50m"), (6, "25m"), (24, "50m")], |(hours, delay)| {
        let mut world = by_age(2, &format!("INTERVAL_HOURS={hours} RETAIN_COUNT={}", 48 / hours));
        world.dlm.delay = duration(delay);
        world.advance("3d");
        for step in 0..24 {
            // Two days are too short for a lock.
            assert_eq!(world.found_after("173m"), "lock_failed");
            if step == 8 {
                world.restore();
            }
        }
    });
}

#[test]
fn snapshots_that_dlm_does_not_delete_warn_unless_they_are_locked() {
    each([false, true], |is_by_age| {
        let mut world = if is_by_age { by_age(14, "") } else { World::new("a", "") };
        world.dlm.deletes_nothing = true;
        assert_eq!(world.found_after("3d"), "retention_wrong");
        assert!(world.message().contains("DLM hasn't deleted"));
        let lock = Lock { mode: LockMode::Governance, since: world.now, until: world.now + duration("7d") };
        world.locks = world.taken(HOURLY, "").into_iter().map(|id| (id, lock)).collect();
        assert_eq!(world.found_after("1m"), "");
    });
}
