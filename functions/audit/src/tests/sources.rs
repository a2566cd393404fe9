//! What the stack can't see becomes critical, and never hides what it still sees.

use serde_json::json;

use super::world::{Call, Kops, World, each, pages, scheduled_event};
use crate::model::source::Source::{self, Channel, Dlm, Groups, Nodes, Records, Snapshots, StateStore, Volumes};

const LOST: &str = "CRITICAL: etcd is down, volumes lost for k8s";

fn running() -> World {
    World::running(2, "a", "")
}

#[test]
fn a_source_is_critical_after_two_hours() {
    let rows = [
        (Volumes, "volumes can't be listed"),
        (Snapshots, "snapshots can't be listed"),
        (Groups, "Auto Scaling can't be read"),
        (Dlm, "DLM can't be read"),
        (Records, "records can't be read"),
        (StateStore, "state store can't be read for k8s"),
    ];
    each(itertools::iproduct!(rows, [true, false]), |((source, title), is_denied)| {
        let mut world = running();
        let lack = |world: &mut World, time| {
            pages(&if is_denied { world.deny(source) } else { world.fail(&[source]) }.run(time))
        };
        // One audit that reads it begins the wait anew.
        assert_eq!(lack(&mut world, "2h") + &world.fail(&[]).run("15m") + &lack(&mut world, "135m"), "");
        assert_eq!(world.run("15m"), format!("CRITICAL: {title}"));
        assert_eq!(world.fail(&[]).run("30m"), format!("RESOLVED: {title}"));
    });
}

#[test]
fn blindness_does_not_end_because_another_source_hides_it() {
    let mut world = running();
    world.is_checking = false;
    assert_eq!(pages(&world.run("210m")), "CRITICAL: checks have stopped for k8s");
    assert_eq!(world.fail(&[Groups]).run("1h"), "");
    world.is_checking = true;
    assert_eq!(world.fail(&[]).run("45m"), "RESOLVED: checks have stopped for k8s");
}

#[test]
fn a_source_that_never_could_be_read_stays_a_warning() {
    let mut world = World::new("a", "");
    assert_eq!(pages(&world.deny(StateStore).back_up().run("6h")), "");
    assert!(world.text().starts_with("WARNING"));
}

#[test]
fn a_state_store_that_the_settings_no_longer_name_is_not_missed() {
    let mut world = running();
    world.deny(StateStore).run("15m");
    assert_eq!(pages(&world.set("STATE_STORE=none").run("3h")), "");
}

#[test]
fn a_loss_only_needs_its_own_sources() {
    const RESOLVED: &str = "RESOLVED: volumes lost for k8s";
    let rows: [(&[Source], &[Source], [&str; 2]); 8] = [
        (&[], &[], [LOST, RESOLVED]),
        (&[Snapshots, Dlm], &[Dlm], [LOST, RESOLVED]),
        (&[Groups], &[Snapshots], [LOST, ""]),
        (&[Records], &[Records], [LOST, ""]),
        (&[StateStore], &[StateStore], [LOST, ""]),
        (&[Records, Groups], &[], [LOST, RESOLVED]),
        (&[Records, StateStore], &[], [LOST, RESOLVED]),
        (&[Volumes], &[], ["", ""]),
    ];
    each(rows, |(to_fire, to_clear, expected)| {
        let mut world = running();
        let lost = pages(&world.lose("k8s", "").fail(to_fire).run("30m"));
        assert!(to_fire.is_empty() || lost.is_empty() || world.message().contains("not checked"));
        assert_eq!([lost, pages(&world.restore().fail(to_clear).run("45m"))], expected);
    });
}

#[test]
fn blank_volumes_alert_without_the_records() {
    let rows: [&[Source]; 2] = [&[Records], &[Records, StateStore]];
    each(rows, |failing| {
        let mut world = running();
        world.lose("k8s", "").advance("1m").update_by_kops().attach("k8s", "");
        assert!(world.fail(failing).break_calls(&[Call::ReadNotes]).run("30m").contains(LOST));
    });
}

#[test]
fn an_accepted_deletion_stays_quiet_while_the_records_fail() {
    each(["nothing", "only the scan", "groups fail", "rebuild"], |then| {
        let mut world = running();
        world.delete_cluster("k8s").advance("5m").accept().run("30m");
        if then == "rebuild" {
            world.add_cluster("k8s", "a").detach("k8s", "").lose("k8s", "").update_by_kops().attach("k8s", "");
            world.kops().main().files.retain(|file| file.ends_with("-spec"));
        }
        world.fail(if then == "groups fail" { &[Records, Groups] } else { &[Records] });
        world.break_calls(if then == "only the scan" { &[] } else { &[Call::ReadNotes] }).is_checking = false;
        assert_eq!(pages(&world.run(if then == "only the scan" { "30m" } else { "15m" })), "");
        assert_eq!(pages(&world.fail(&[]).break_calls(&[]).run(if then == "rebuild" { "0m" } else { "45m" })), "");
    });
}

#[test]
fn a_loss_is_resolved_although_dlm_was_always_denied() {
    let mut world = World::new("a", "");
    assert_eq!(pages(&world.deny(Dlm).advance("2h").run("30m")), "");
    assert_eq!(world.lose("k8s", "").run("30m"), LOST);
    assert_eq!(pages(&world.restore().run("1h")), "RESOLVED: volumes lost for k8s");
    assert!(world.message().contains("The DLM policy was not checked"));
}

#[test]
fn a_parked_cluster_stays_quiet_while_a_source_fails() {
    each([Groups, Nodes], |source| {
        let mut world = running();
        assert_eq!(world.park().run("30m") + &world.fail(&[source]).run("45m"), "");
    });
}

#[test]
fn an_etcd_cluster_is_only_missed_if_the_last_spec_had_it() {
    each([(true, ""), (false, "CRITICAL: etcd of events is down, volumes lost for k8s")], |(is_removed, expected)| {
        let mut world = running();
        world.lose("k8s", "events");
        if is_removed {
            world.kops().store.spec = Kops::spec(&["main"], "a", json!({}));
            assert_eq!(world.run("15m"), "");
        }
        assert_eq!(pages(&world.fail(&[StateStore]).run("30m")), expected);
    });
}

#[test]
fn an_etcd_cluster_that_no_spec_had_is_not_missed() {
    let mut world = World::new("a", "");
    world.lose("k8s", "events").kops().store.spec = Kops::spec(&["main"], "a", json!({}));
    assert_eq!(world.advance("2d").run("30m") + &pages(&world.fail(&[StateStore]).run("30m")), "");
}

#[test]
fn stopped_backups_are_not_resolved_while_nobody_can_see_them() {
    const STOPPED: &str = "CRITICAL: backups stopped for k8s";
    let mut world = running();
    world.kops().is_working = false;
    assert_eq!(world.run("90m"), STOPPED);
    assert_eq!(world.fail(&[StateStore]).run("30m"), "");
    assert_eq!(world.fail(&[]).detach("k8s", "").attach("k8s", "").run("30m"), STOPPED);
    assert_eq!(world.deny(StateStore).run("45m"), "WARNING: state store needs attention for k8s");
    world.fail(&[]).kops().is_working = true;
    assert_eq!(world.run("30m"), "RESOLVED: backups stopped for k8s");
}

#[test]
fn a_call_that_keeps_failing_is_in_the_daily_list() {
    let mut world = running();
    assert_eq!(world.send(scheduled_event()), "");
    assert_eq!(world.fail(&[StateStore]).send(scheduled_event()), "WARNING: not everything was checked");
    assert!(world.message().contains("\netcd-backup audit"));
}

#[test]
fn only_the_audit_of_changes_answers_without_ec2_and_it_sets_off_the_alarm() {
    let mut world = running();
    assert!(world.fail(&[Volumes]).invoke(json!({})).is_err());
    assert_eq!((world.run("15m").as_str(), world.metric("NewFindingsCritical")), ("", None));
    assert_eq!((world.fail(&[Channel]).run("15m").as_str(), world.metric("NewFindingsCritical")), ("", Some(0)));
}
