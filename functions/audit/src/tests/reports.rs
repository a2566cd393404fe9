//! A report only calls a day good with evidence, and says why its figures look as they do.

use etcd_backup_core::backup::{Reason, Verification};
use itertools::Itertools;
use serde_json::json;

use super::world::{Call, World, duration, each, schedule};

/// A field of each day.
fn column(world: &World, field: &str) -> String {
    world.report().days.iter().map(|day| json!(day)[field].to_string()).join(" ").replace('"', "")
}

#[test]
fn a_day_with_over_two_hours_without_an_audit_is_unproven() {
    each(
        [
            ("3h", "105m", "good good"),
            ("3h", "3h", "unproven good"),
            ("14h", "3h", "good good"),
            ("3h", "23h", "unproven unproven"),
        ],
        |(before, silence, expected)| {
            let mut world = World::new("a", "");
            world.run(before);
            world.advance(silence).run("1h");
            world.run(if world.now.strftime("%d").to_string() == "22" { "12h" } else { "1h" });
            assert_eq!(column(&world, "verdict"), expected);
        },
    );
}

#[test]
fn audits_that_have_stopped_for_good_count_too() {
    let mut world = World::new("a", "");
    world.run("1h");
    assert_eq!(column(world.advance("1h"), "verdict"), "good");
    assert_eq!(column(world.advance("2h"), "verdict"), "unproven");
}

#[test]
fn a_bad_backup_ends_no_gap() {
    type Change = fn(&mut World);
    let rows: [(&str, Change, i64); 3] = [
        ("healthy", |_| {}, 15),
        ("damaged", |it| it.kops().backup_contents = Some(Verification::Damaged(Reason::Other(String::new()))), 240),
        ("emptied", |it| _ = it.begin_anew(), 240),
    ];
    each(rows, |(_, change, minutes)| {
        let mut world = World::new("a", "HOURLY_RETAIN_COUNT=0");
        world.run("1h");
        change(&mut world);
        world.run("4h");
        assert_eq!(world.report().days[0].longest_backup_gap_minutes, Some(minutes));
    });
}

#[test]
fn lost_days_parking_and_other_schedules_are_in_the_row_and_the_text() {
    let mut world = World::new("a", "");
    world.edit_policy(|policy| policy.details.schedules.as_mut().unwrap().push(schedule("Monthly", 24, "03:00", "12")));
    world.advance("5d").run("1h");
    world.delete_backups(|age| (duration("2d 12h")..duration("4d 12h")).contains(&age));
    world.advance("1d").run("1h");
    world.advance("1d").park().run("1h");
    assert!(
        column(&world, "lost_kops_days").ends_with("0 1 0") && column(&world, "stopped").ends_with("false false true")
    );
    for line in [
        "Deleted too early: 1 day of kops's backups",
        "Stopped on: 2026-11-29",
        "Other schedules: Hourly etcd snapshots (24 snapshots), Monthly (12 snapshots)",
    ] {
        assert!(world.report().text.contains(line), "{}", world.report().text);
    }
    assert!(world.report().text.ends_with("doesn't start etcd."));
}

#[test]
fn an_audit_whose_message_fails_counts_as_an_audit() {
    let mut world = World::new("a", "");
    world.run("1h");
    world.break_calls(&[Call::Publish]).lose("k8s", "a").run("4h");
    assert_eq!(world.report().longest_audit_gap_minutes, Some(15));
    world.break_calls(&[]).run("30m");
    assert_eq!(world.report().longest_audit_gap_minutes, Some(15));
}
