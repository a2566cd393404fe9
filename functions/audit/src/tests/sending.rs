//! What is sent when, also if SNS or the audit's own records fail.

use etcd_backup_aws::sns::Subscribers;
use serde_json::json;

use super::world::{Call, World, each, scheduled_event};
use crate::model::source::Source::Channel;

const LOST: &str = "CRITICAL: etcd is down, volumes lost for k8s";
const EXISTING_TOPIC: &str = "EXISTING_TOPIC_ARN=arn:aws:sns:eu-west-2:123456789012:alerts";

fn running() -> World {
    World::running(0, "a", "")
}

fn changes() -> serde_json::Value {
    json!({"alert": "changes"})
}

#[test]
fn a_message_that_could_not_be_published_comes_with_the_next_audit() {
    let mut world = running();
    world.lose("k8s", "").run("15m");
    assert!(world.advance("15m").break_calls(&[Call::Publish]).invoke(changes()).is_err());
    let was_sent = |world: &World| json!(world.report().days[0].incidents)[0]["alert_sent"].as_bool();
    assert_eq!(was_sent(&world), Some(false));
    assert_eq!(world.break_calls(&[]).advance("15m").send(changes()), LOST);
    assert_eq!(was_sent(&world), Some(true));
}

#[test]
fn a_record_that_fails_loses_no_alert() {
    each([Call::ReadNotes, Call::SaveNotes], |call| {
        let mut world = running();
        assert_eq!(world.break_calls(&[call]).run("15m"), "");
        // Without metrics, the alarm NoAudit rings.
        assert_eq!(world.metric("NewFindingsCritical"), None);
        assert_eq!(world.lose("k8s", "").run("15m"), LOST);
        assert!(world.text().contains("Alerts may be repeated") && world.metric("NewFindingsCritical") == Some(1));
        assert_eq!(world.advance("45m").send(scheduled_event()), LOST);
    });
}

#[test]
fn two_audits_of_one_moment_confirm_nothing() {
    each([changes(), scheduled_event()], |second| {
        let mut world = running();
        assert!(world.detach("k8s", "").look().text().starts_with("CRITICAL: etcd is down"));
        assert_eq!(world.send(changes()) + &world.send(second), "");
        assert_eq!(world.advance("5m").attach("k8s", "").run("45m"), "");
    });
}

#[test]
fn the_daily_list_has_unconfirmed_findings_once_the_other_audits_have_stopped() {
    let mut world = running();
    assert_eq!(world.lose("k8s", "").send(scheduled_event()), "");
    assert_eq!(world.advance("45m").check().send(scheduled_event()), LOST);
}

#[test]
fn the_daily_list_is_a_reminder_and_repeats_no_alert_of_the_last_hour() {
    let mut world = running();
    assert_eq!(world.lose("k8s", "").run("30m"), LOST);
    assert_eq!(world.send(scheduled_event()), "");
    assert_eq!(world.run("75m") + &world.send(scheduled_event()), LOST);
    assert!(world.messages[1].subject.starts_with("CRITICAL: reminder:"));
    // A person gets the list at any time.
    assert_eq!(world.send(json!({})), LOST);
}

#[test]
fn an_audit_of_another_time_sends_nothing_and_writes_no_metrics() {
    let mut world = running();
    let event = json!({"now": world.lose("k8s", "").now});
    assert_eq!(world.send(event), "");
    assert!(world.text().starts_with("CRITICAL") && world.metric("FindingsCritical").is_none());
}

#[test]
fn a_topic_without_a_confirmed_subscriber_is_critical_after_a_day() {
    each([Subscribers::Nobody, Subscribers::Unconfirmed], |subscribers| {
        let mut world = running();
        world.subscribers = subscribers;
        assert_eq!(world.run("30m"), "WARNING: subscriber missing");
        assert_eq!(world.advance("1d").run("30m"), "CRITICAL: subscriber missing");
        assert_eq!(world.deny(Channel).run("1h"), "");
        world.subscribers = Subscribers::Confirmed;
        assert_eq!(world.fail(&[]).run("30m"), "RESOLVED: subscriber missing");
    });
}

#[test]
fn ok_only_needs_the_subscribers_of_the_stacks_own_topic() {
    each([("", false), (EXISTING_TOPIC, true)], |(settings, is_ok)| {
        let mut world = World::running(0, "a", settings);
        assert_eq!(world.deny(Channel).run("30m"), "");
        assert_eq!(world.text().starts_with("OK"), is_ok);
        assert_eq!(world.text().contains("Whether the alerts arrive was not checked"), !is_ok);
    });
}

#[test]
fn for_an_existing_topic_only_a_failed_message_is_evidence() {
    let mut world = World::running(0, "a", EXISTING_TOPIC);
    world.subscribers = Subscribers::Nobody;
    assert_eq!(world.advance("25h").check().look().kinds(), "");
    assert!(world.break_calls(&[Call::Publish]).detach("k8s", "").invoke(json!({})).is_err());
    assert_eq!(world.break_calls(&[]).attach("k8s", "").look().kinds(), "subscriber_missing");
    assert_eq!(world.run("30m"), "Alerts arrive again");
    assert_eq!(world.look().kinds(), "");
}

#[test]
fn a_new_topic_of_the_stack_gets_a_day() {
    let mut world = World::running(0, "a", EXISTING_TOPIC);
    world.advance("2d").set("EXISTING_TOPIC_ARN=").subscribers = Subscribers::Unconfirmed;
    assert_eq!(world.run("30m"), "WARNING: subscriber missing");
}

#[test]
fn the_last_messages_of_several_clusters_are_joined() {
    each([("deleted", "were never restored"), ("excluded", "are no longer audited")], |(end, subject)| {
        let mut world = running();
        world.add_cluster("a", "a").add_cluster("b", "a").run("15m");
        for name in ["a", "b"] {
            if end == "deleted" {
                world.delete_cluster(name)
            } else {
                world.tag(name, "", "k8s.io/role/master")
            };
        }
        assert!(world.run("30m").starts_with("CRITICAL"));
        if end == "deleted" {
            world.advance("4d 2h");
        } else {
            world.tag("a", "", "etcd-backup=off").tag("b", "", "etcd-backup=off");
        }
        assert_eq!(world.run("45m"), format!("WARNING: a, b {subject}"));
        assert!(world.message().contains("list a ") && world.message().contains("list b "));
    });
}
