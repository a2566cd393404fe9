//! A dead DLM is reported whatever happens to the policy, and only a snapshot by DLM ends that.

use etcd_backup_core::dlm::DLM_POLICY_DESCRIPTION;
use jiff::SignedDuration;

use super::world::{DAILY, World, duration, each, pages, schedule};

const PAGE: &str = "CRITICAL: snapshot missing for k8s";
const RESOLVED: &str = "RESOLVED: snapshot missing for k8s";
const LOST: &str = "CRITICAL: etcd is down, volumes lost for k8s";
const NO_HOURLY: &str = "HOURLY_RETAIN_COUNT=0";

/// DLM has stopped in the evening. It is 08:15 after the daily run that it has missed.
fn paged(members: &str, settings: &str) -> World {
    let mut world = World::running(1, members, settings);
    world.until("20:00").dlm.misses_runs = true;
    assert_eq!(world.until("07:20").run("30m"), PAGE);
    world.run("30m");
    world
}

/// The next morning, with two audits. The daily run is `t`aken, `p`ending or `m`issed, in capitals after a change of
/// the policy at 05:30. `d` also deletes the run before.
pub fn morning(world: &mut World, letter: char) -> String {
    world.until("05:30");
    if letter.is_uppercase() {
        world.edit_policy(|_| {});
    }
    let pending = world.dlm.pending;
    (world.dlm.misses_runs, world.dlm.pending) =
        (letter.eq_ignore_ascii_case(&'m'), if letter == 'p' { duration("9d") } else { pending });
    world.until("06:20").dlm.misses_runs = false;
    if letter == 't' {
        world.dlm.pending = SignedDuration::ZERO;
    }
    if letter == 'd' {
        for name in ["a.etcd-main", "a.etcd-events"] {
            world.delete_snapshots(&[world.taken(DAILY, name).into_iter().nth_back(1).unwrap()]);
        }
    }
    world.until("07:30").run("30m")
}

#[test]
fn a_deadline_only_ends_with_a_snapshot() {
    const PENDING: &str = "WARNING: snapshots are still pending for k8s";
    let rows: [(&str, &[&str]); 7] = [
        ("tt", &["", ""]),
        ("mmt", &[PAGE, "", RESOLVED]),
        ("mMt", &[PAGE, "", RESOLVED]),
        ("Mt", &["", ""]),
        ("MM", &["", PAGE]),
        ("pt", &[PENDING, ""]),
        ("pp", &[PENDING, PAGE]),
    ];
    each(rows, |(mornings, expected)| {
        let mut world = World::running(14, "a", NO_HOURLY);
        assert_eq!(Vec::from_iter(mornings.chars().map(|letter| morning(&mut world, letter))), expected);
    });
}

#[test]
fn a_missing_policy_explains_missing_snapshots() {
    assert_eq!(World::running(2, "a", NO_HOURLY).delete_policy().advance("2d").run("45m"), "CRITICAL: policy missing");
    // Also if their deadline had passed before.
    assert_eq!(paged("a", NO_HOURLY).delete_policy().look().kinds(), "policy_missing");
}

#[test]
fn a_change_each_morning_postpones_the_alert_for_48_hours_at_most() {
    each([("policy", ""), ("policy", NO_HOURLY), ("edit", NO_HOURLY), ("volumes", NO_HOURLY)], |(change, settings)| {
        let mut world = World::running(2, "a", settings);
        world.dlm.misses_runs = true;
        let limit = world.snapshots.last().unwrap().started + duration("48h");
        for start in ["START_TIME=11:00", "START_TIME=13:00"] {
            world.until("05:00");
            match change {
                "volumes" => world.advance("1h").restore(),
                "policy" => world.set(start).delete_policy(),
                _ => world.set(start),
            };
            world.converge().run("15m");
        }
        let left = limit.duration_since(world.now).as_mins().max(0);
        world.advance(&format!("{left}m")).run("30m");
        assert_eq!(world.messages.iter().filter(|message| message.subject.starts_with(PAGE)).count(), 1);
    });
}

#[test]
fn a_backup_by_hand_resolves_nothing() {
    let mut world = paged("a", "");
    assert!(world.message().contains("DLM has stopped") && world.message().contains("CloudTrail"));
    assert_eq!(world.back_up().run("1h"), "");
    assert!(world.text().contains("only has a snapshot by hand"));
    assert_eq!(world.until("07:20").run("30m"), "");
    world.dlm.misses_runs = false;
    assert_eq!(pages(&world.advance("20m").run("1h")), RESOLVED);
}

#[test]
fn backups_by_hand_do_not_hide_that_dlm_is_dead() {
    let mut world = World::running(0, "a", "");
    world.dlm.misses_runs = true;
    for _ in 0..3 {
        world.advance("1d").back_up();
    }
    assert_eq!(world.run("30m"), "WARNING: retention wrong for k8s");
}

#[test]
fn a_later_start_time_resolves_nothing_beside_another_finding() {
    let mut world = World::running(2, "a", "");
    world.kops().is_working = false;
    assert_eq!(world.run("90m"), "CRITICAL: backups stopped for k8s");
    world.advance("10h").dlm.misses_runs = true;
    assert_eq!(world.until("07:20").run("30m"), PAGE);
    world.advance("20m").set("START_TIME=12:00").converge().kops().is_working = true;
    assert_eq!(pages(&world.run("2h")), "");
    world.dlm.misses_runs = false;
    assert_eq!(pages(&world.run("2h")), "RESOLVED: backups stopped for k8s");
}

#[test]
fn a_cluster_that_is_parked_each_night_gets_its_resolved_from_an_unadopted_policy() {
    let mut world = World::empty("");
    world.add_policy(DLM_POLICY_DESCRIPTION, schedule("Nightly", 24, "02:00", "14"));
    world.add_cluster("k8s", "a");
    let next_day = |world: &mut World| {
        let subjects =
            [world.until("20:00").park().run("15m"), world.until("08:30").run("15m"), world.unpark().run("1h")];
        pages(&subjects.join(" | "))
    };
    assert_eq!(next_day(&mut world), "");
    for _ in 0..2 {
        world.dlm.misses_runs = true;
        assert_eq!(next_day(&mut world) + &next_day(&mut world), PAGE);
        world.dlm.misses_runs = false;
        assert_eq!(next_day(&mut world), RESOLVED);
    }
}

#[test]
fn missing_snapshots_are_resolved_while_the_cluster_is_parked() {
    let mut world = paged("a", "");
    assert_eq!(pages(&world.park().run("30m")), "");
    world.dlm.misses_runs = false;
    assert_eq!(pages(&world.run("90m")), RESOLVED);
}

#[test]
fn hourly_snapshots_that_stop_are_a_warning_after_three_runs() {
    let mut world = World::running(2, "a", "");
    world.dlm.misses_runs = true;
    assert_eq!(world.until("12:35").run("30m"), "");
    assert_eq!(world.run("15m"), "WARNING: snapshots have stopped for k8s");
    assert_eq!(world.until("17:00").set("RETAIN_COUNT=20").converge().run("30m"), "");
    assert!(world.text().starts_with("WARNING: snapshots have stopped"));
    world.delete_policy().run("30m");
    assert!(world.is_open("hourly_runs_stopped", "warning"));
}

#[test]
fn a_deadline_does_not_run_while_the_cluster_is_lost() {
    each([("3d", "30m"), ("3d", "0m"), ("1d", "30m")], |(lost_for, watched_for)| {
        let mut world = World::running(2, "a", NO_HOURLY);
        world.dlm.delay = duration("50m");
        world.lose("k8s", "").run(watched_for);
        let subjects = [world.advance(lost_for).restore().run("1h"), world.until("05:45").run("2h")].join(" | ");
        assert!(!subjects.contains("CRITICAL") && !subjects.contains("WARNING"), "{subjects}");
    });
}

#[test]
fn a_policy_that_is_enabled_again_after_days_gets_until_its_next_run() {
    let mut world = World::running(2, "a", NO_HOURLY);
    assert_eq!(world.edit_policy(|policy| policy.state = "DISABLED".into()).run("30m"), "CRITICAL: policy missing");
    assert_eq!(world.advance("3d").run("15m"), "");
    assert_eq!(pages(&world.converge().run("1h")), "RESOLVED: policy missing");
}

#[test]
fn a_new_policy_is_only_resolved_by_its_snapshots() {
    each([("", "0h"), (NO_HOURLY, "19h")], |(settings, idle)| {
        let mut world = paged("a", settings);
        assert_eq!(world.delete_policy().run("45m"), "CRITICAL: policy missing");
        assert_eq!(pages(&world.converge().run("75m")), "RESOLVED: policy missing");
        assert!(world.text().starts_with("CRITICAL"));
        world.dlm.misses_runs = false;
        assert_eq!(pages(&world.advance(idle).run("4h")), RESOLVED);
    });
}

#[test]
fn if_the_new_policy_is_dead_too_the_finding_stays_open() {
    let mut world = paged("a", "");
    assert_eq!(pages(&world.delete_policy().converge().run("1h")), "");
    assert_eq!(world.until("07:15").run("45m"), "");
    assert!(world.text().starts_with("CRITICAL: snapshot missing"));
}

/// With 12:00, the due run is yesterday's, from before the last hourly snapshots.
#[test]
fn another_start_time_resolves_nothing() {
    each(itertools::iproduct!(["03:00", "12:00", "22:00"], [true, false]), |(start, is_replaced)| {
        let mut world = paged("a", "");
        if is_replaced {
            world.delete_policy();
        }
        assert_eq!(pages(&world.set(&format!("START_TIME={start}")).converge().run("1h")), "");
        assert!(world.text().starts_with("CRITICAL"));
        world.dlm.misses_runs = false;
        assert_eq!(pages(&world.run("3h")), RESOLVED);
    });
}

/// The audit then takes the schedule of the settings, whose run of 06:00 has its snapshot.
#[test]
fn a_schedule_that_the_audit_no_longer_knows_resolves_nothing() {
    let mut world = World::empty("");
    world.add_policy(DLM_POLICY_DESCRIPTION, schedule(DAILY, 12, "06:00", "14"));
    world.add_cluster("k8s", "a").advance("2d 3h").dlm.misses_runs = true;
    assert_eq!(pages(&world.until("19:00").run("1h")), PAGE);
    assert!(!world.edit_policy(|policy| policy.description = "Retired".into()).run("1h").contains("RESOLVED"));
    world.dlm.misses_runs = false;
    assert_eq!(pages(&world.advance("8h").run("3h")), RESOLVED);
}

#[test]
fn a_snapshot_since_the_page_is_not_enough_if_another_run_is_due() {
    let mut world = paged("a", "");
    world.set("START_TIME=03:00").converge().back_up().advance("1d").delete_policy().converge();
    assert!(!world.run("1h").contains("RESOLVED"));
}

#[test]
fn a_cluster_that_has_never_had_a_snapshot_is_resolved_by_the_first_of_dlm() {
    each([true, false], |is_replaced| {
        let mut world = World::running(0, "a", "");
        (world.snapshots, world.dlm.misses_runs) = (Vec::new(), true);
        world.memory = Default::default();
        assert_eq!(world.until("07:20").run("30m"), PAGE);
        assert!(world.message().contains("It has none at all"));
        world.run("30m");
        if is_replaced {
            world.delete_policy();
        }
        assert_eq!(pages(&world.set("RETAIN_COUNT=20").converge().run("1h")), "");
        assert_eq!(pages(&world.back_up().run("1h")), "");
        world.dlm.misses_runs = false;
        assert_eq!(pages(&world.run("2h")), RESOLVED);
    });
}

#[test]
fn a_pending_snapshot_is_a_warning_until_it_is_completed() {
    let mut world = World::running(0, "a", NO_HOURLY);
    world.dlm.pending = duration("3h");
    // The daily list doesn't repeat an alert of the last hour.
    assert_eq!(world.until("07:00").run("4h"), "WARNING: snapshots are still pending for k8s");
    assert!(world.text().starts_with("OK"));
}

#[test]
fn pending_snapshots_are_a_warning_for_48_hours() {
    each([NO_HOURLY, ""], |settings| {
        let mut world = World::running(2, "a", settings);
        world.until("05:00").dlm.pending = duration("3d");
        let subjects = world.until("07:15").run("1h");
        assert!(subjects.split(" | ").all(|one| one == "WARNING: snapshots are still pending for k8s"), "{subjects}");
        assert_eq!(pages(&world.advance("2d 30m").run("30m")), PAGE);
    });
}

#[test]
fn after_a_loss_and_a_restore_resolved_waits_for_the_next_snapshot() {
    let mut world = paged("a", "");
    assert_eq!(world.lose("k8s", "").run("30m"), LOST);
    assert!(!world.restore().run("2h").contains("RESOLVED"));
    world.dlm.misses_runs = false;
    assert_eq!(world.run("2h").matches("RESOLVED").count(), 1);
    assert!(world.message().contains("snapshot_missing of k8s is resolved"));
}

#[test]
fn another_finding_is_resolved_without_a_snapshot() {
    let mut world = World::running(0, "a", NO_HOURLY);
    world.lose("k8s", "").run("30m");
    assert_eq!(world.restore().run("1h"), "RESOLVED: volumes lost for k8s");
}

#[test]
fn each_member_of_main_needs_a_snapshot_but_no_other() {
    let mut world = paged("abc", "");
    world.dlm.skipped = ["main/c", "events/a", "events/b", "events/c"].map(|key| world.volume(key).id.clone()).into();
    world.delete_policy().converge().dlm.misses_runs = false;
    assert_eq!(pages(&world.run("2h")), "");
    let last = world.volume("main/c").id.clone();
    world.dlm.skipped.remove(&last);
    assert_eq!(pages(&world.run("2h")), RESOLVED);
}

#[test]
fn the_other_ends_need_no_snapshot() {
    each(["accept", "deletion", "off"], |end| {
        let mut world = paged("a", "");
        assert_eq!(pages(&world.add_cluster("other", "a").delete_policy().converge().run("1h")), "");
        match end {
            "off" => {
                assert_eq!(world.tag("k8s", "", "etcd-backup=off").run("30m"), "WARNING: k8s is no longer audited")
            }
            "deletion" => {
                assert!(world.delete_cluster("k8s").advance("5d").run("30m").contains("k8s was never restored"))
            }
            _ => {
                world.delete_cluster("k8s").advance("10m").add_cluster("k8s", "a").run("45m");
                assert_eq!(world.accept().run("45m"), "");
            }
        }
        world.dlm.misses_runs = false;
        assert!(!world.run("2h").contains("k8s"));
    });
}

#[test]
fn a_policy_that_is_replaced_while_dlm_works_pages_nobody() {
    each(itertools::iproduct!(["", NO_HOURLY], [5, 6, 7, 9]), |(settings, hour)| {
        let mut world = World::running(1, "a", settings);
        let first = world.until(&format!("0{hour}:00")).delete_policy().converge().run(&format!("{}h", 10 - hour));
        assert_eq!(pages(&first) + &pages(&world.advance("21h").run("2h")), "");
    });
}

#[test]
fn wrong_tags_that_hide_snapshots_stay_open_while_dlm_is_stopped() {
    let mut world = World::running(2, "a", NO_HOURLY);
    let since = world.now;
    for hidden in world.until("07:15").snapshots.iter_mut().filter(|one| one.started > since) {
        hidden.tags.retain(|key, _| key.starts_with("aws:"));
    }
    assert_eq!(pages(&world.run("45m")), "CRITICAL: snapshot tag wrong for k8s");
    assert_eq!(pages(&world.delete_policy().advance("1d 1h").run("30m")), "CRITICAL: policy missing");
    assert!(world.is_open("snapshot_tags", "critical"));
}
