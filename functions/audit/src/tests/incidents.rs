//! A fault is told soon and once, it hides no other, and only evidence ends it.

use etcd_backup_core::backup::{Reason, Verification};
use etcd_backup_core::cluster::Volume;
use etcd_backup_core::dlm::Stop;
use etcd_backup_core::error::AwsError;
use etcd_backup_core::restore::{Problem, Restore, Stage};
use etcd_backup_core::schedule::Command;
use etcd_backup_core::state_store::{CREATED, LostFiles, SPEC, StateStoreWarning};
use serde_json::json;

use super::world::{DAILY, World, duration, each, pages, schedule};
use crate::model::source::Source::Records;

const LOST: &str = "CRITICAL: etcd is down, volumes lost for k8s";
const MEMBER_LOST: &str = "CRITICAL: one of three members lost for k8s";
const DELETED: &str = "CRITICAL: cluster was deleted for k8s";
const EMPTIED: &str = "CRITICAL: data may be lost for k8s";
const STOPPED: &str = "CRITICAL: backups stopped for k8s";
const UNSAFE: &str = "CRITICAL: state store unsafe for k8s";
const NOT_RESTORABLE: &str = "CRITICAL: not restorable for k8s";
const COMMAND: &str = "control/1/_command.json";

fn running() -> World {
    World::running(0, "a", "")
}

fn resolved(subject: &str) -> String {
    subject.replace("CRITICAL", "RESOLVED").replace("etcd is down, ", "")
}

/// Deletes `k8s` with all its snapshots.
fn wipe(world: &mut World) -> &mut World {
    world.snapshots.retain(|one| one.tags["KubernetesCluster"] != "k8s");
    world.delete_cluster("k8s")
}

fn denied(operation: &'static str) -> Option<Problem> {
    Some(AwsError::permanent(operation, "denied").into())
}

#[test]
fn a_short_retention_warns_once_and_does_not_delay_resolved() {
    let mut world = World::new("a", "INTERVAL_HOURS=1");
    assert_eq!(world.add_cluster("other", "a").run("1h"), "WARNING: lock failed");
    assert!(world.message().contains("for 14 hours") && world.metric("NewFindingsCritical") == Some(0));
    assert_eq!(world.lose("k8s", "").run("30m"), LOST);
    assert_eq!(world.restore().run("45m"), resolved(LOST));
    assert!(world.message().contains("These warnings stand: lock_failed."));
}

#[test]
fn a_second_loss_right_after_a_restore_is_news() {
    each([true, false], |has_stack| {
        let mut world = World::running(2, "a", "");
        assert_eq!(world.lose("k8s", "").run("30m"), LOST);
        let before = world.records.clone();
        world.advance("1m").restore();
        if !has_stack {
            world.records = before;
        }
        assert_eq!(world.advance("5m").lose("k8s", "").run("30m"), LOST);
        assert_eq!((world.metric("NewFindingsCritical"), world.run("45m").as_str()), (Some(1), ""));
    });
}

#[test]
fn a_check_from_before_a_restore_does_not_alert_again() {
    let mut world = running();
    world.kops().refusal = denied("ec2:CreateVolume");
    assert_eq!(world.run("30m"), NOT_RESTORABLE);
    world.advance("1m").restore().is_checking = false;
    assert_eq!(world.run("45m"), "");
    assert!(world.text().starts_with("CRITICAL"));
}

#[test]
fn a_refused_check_is_only_resolved_by_one_that_passes() {
    let mut world = running();
    world.kops().refusal = denied("ec2:CreateVolume");
    assert_eq!(world.run("30m"), NOT_RESTORABLE);
    world.kops().refusal = denied("ebs:StartSnapshot");
    assert_eq!(world.run("30m"), NOT_RESTORABLE);
    world.kops().refusal = Some(AwsError::transient("ebs:StartSnapshot", "503").into());
    assert_eq!(pages(&world.run("1h")), "");
    world.kops().refusal = None;
    assert_eq!(world.run("30m"), resolved(NOT_RESTORABLE));
}

#[test]
fn an_emptied_etcd_is_only_resolved_by_its_data() {
    each(["time", "restore", "old data", "damaged backups"], |end| {
        let mut world = World::running(1, "a", "RETAIN_COUNT=2 HOURLY_RETAIN_COUNT=0 SNAPSHOT_LOCK=none");
        let old = world.kops().data.clone();
        assert_eq!(world.advance("1m").begin_anew().run("30m"), EMPTIED);
        if end == "damaged backups" {
            // The backups that have shown the loss are gone, and the check passes with an old one.
            let since = world.now - duration("25m");
            world.delete_backups(|age| age < duration("25m")).kops().backup_contents =
                Some(Verification::Damaged(Reason::Other("torn".into())));
            world
                .records()
                .verifications
                .retain(|_, found| !matches!(found, Verification::Good(data) if data.data_at > since));
            assert_eq!(pages(&world.run("1h")), "");
            return;
        }
        assert_eq!(world.advance("8d").run("2h"), "");
        assert!(world.text().starts_with("CRITICAL"));
        match end {
            "restore" => _ = world.restore(),
            "old data" => world.kops().data = old,
            _ => {}
        }
        assert_eq!(
            pages(&world.advance("1d").run("1h")),
            if end == "time" { String::new() } else { resolved(EMPTIED) }
        );
    });
}

#[test]
fn old_data_is_only_resolved_by_good_new_data() {
    let mut world = World::running(1, "a", "HOURLY_RETAIN_COUNT=0");
    world.kops().backup_contents = Some(Verification::Damaged(Reason::Other("torn".into())));
    assert_eq!(pages(&world.run("5h")), "CRITICAL: no good new backups for k8s");
    assert_eq!(pages(&world.park().run("1h")), "");
    world.unpark().kops().backup_contents = None;
    assert_eq!(pages(&world.run("1h")), "RESOLVED: no good new backups for k8s");
}

#[test]
fn a_snapshot_of_a_quarantined_etcd_is_no_alert_and_no_ok() {
    let mut world = World::running(1, "abc", "");
    assert_eq!(quarantine_at(&mut world, "09:25").run("30m"), "");
    assert!(!world.text().starts_with("OK") && world.text().contains("had quarantined etcd of k8s"));
    world.fill_volumes().kops().is_working = true;
    assert_eq!(world.run("15m"), "");
    assert!(world.text().starts_with("OK"));
}

/// The next snapshots of all volumes, at this time, are of a quarantined etcd.
fn quarantine_at<'a>(world: &'a mut World, time: &str) -> &'a mut World {
    let quarantined = |one: &Volume| (one.id.clone(), Verification::Damaged(Reason::Quarantined));
    let contents = world.volumes.iter().map(quarantined).collect();
    world.until(time).kops().other_contents = contents;
    world.kops().is_working = false;
    world.advance("15m")
}

#[test]
fn a_quarantine_does_not_make_a_replaced_member_blank() {
    each(["main/b", "events/b"], |member| {
        let mut world = World::running(1, "abc", "HOURLY_RETAIN_COUNT=0");
        world.until("05:00").lose("k8s", member).update_by_kops().attach("k8s", "").fill_volumes().run("45m");
        quarantine_at(&mut world, "05:55").run("15m");
        world.kops().other_contents.clear();
        world.kops().is_working = true;
        assert_eq!(world.run("2h"), "");
    });
}

#[test]
fn volumes_that_lose_their_tags_after_a_quarantine_are_still_offered() {
    let mut world = World::running(1, "a", "HOURLY_RETAIN_COUNT=0");
    quarantine_at(&mut world, "05:55").check().detach("k8s", "");
    world.volumes.iter_mut().for_each(|volume| volume.tags.retain(|_, _| false));
    let id = world.volumes[0].id.to_string();
    assert!(world.look().text().lines().any(|line| line.contains("create-tags") && line.contains(&id)));
}

#[test]
fn a_lost_member_is_only_resolved_when_it_has_data() {
    each([true, false], |is_filled| {
        let mut world = World::running(0, "abc", "");
        assert_eq!(world.lose("k8s", "main/b").run("30m"), MEMBER_LOST);
        world.advance("1m").update_by_kops().advance("2m").attach("k8s", "");
        if is_filled {
            return assert_eq!(world.fill_volumes().run("75m"), "RESOLVED: member lost for k8s");
        }
        // For half an hour, it is only a doubt. So the finding is news again.
        assert_eq!(world.run("2h"), MEMBER_LOST);
        assert_eq!(world.lose("k8s", "main/c").run("30m"), LOST);
        assert!(world.text().contains("etcd has lost its quorum") && world.text().contains("etcd-backup restore"));
    });
}

#[test]
fn a_lost_member_does_not_hide_the_next() {
    let mut world = World::running(0, "abc", "");
    for (member, subject) in
        [("events/a", MEMBER_LOST.replace("members", "members of events")), ("main/b", MEMBER_LOST.into())]
    {
        assert_eq!(world.lose("k8s", member).run("30m"), subject);
        assert!(world.message().contains(&format!("\n{member} of")) && world.metric("NewFindingsCritical") == Some(1));
        assert_eq!(world.run("15m"), "");
    }
}

#[test]
fn nodes_that_do_not_come_back_are_critical() {
    let mut world = running();
    assert_eq!(world.detach("k8s", "").run("30m"), "CRITICAL: etcd is down for k8s");
    // A new cluster looks the same, and never had any data.
    assert!(world.text().contains("Its volumes are still there") && !world.text().contains("data is still there"));
    // The node comes back, but etcd doesn't.
    world.kops().is_working = false;
    assert_eq!(world.advance("10m").attach("k8s", "").run("1h"), STOPPED);
}

#[test]
fn an_outage_is_not_resolved_by_parking_or_by_a_restore_alone() {
    each(["parking", "restore"], |end| {
        let mut world = running();
        world.kops().is_working = false;
        assert_eq!(world.run("90m"), STOPPED);
        if end == "parking" {
            world.park();
        } else {
            // `events` stays without a backup.
            let files = world.kops().store.backup_stores[1].files.clone();
            world.advance("1m").restore().kops().store.backup_stores[1].files = files;
            world.kops().is_working = false;
        }
        assert_eq!(world.run("30m"), "");
    });
}

#[test]
fn stopped_backups_are_not_resolved_by_stopping_and_starting_the_instances() {
    let mut world = running();
    world.advance("30m").kops().is_working = false;
    assert_eq!(world.run("90m"), STOPPED);
    world.records().daily_run.entries[0].stopped_at = Some(world.now);
    assert_eq!(world.run("30m"), "");
}

#[test]
fn a_check_from_before_blank_volumes_says_nothing_about_their_etcd() {
    let mut world = running();
    world.lose("k8s", "").advance("1m").update_by_kops().attach("k8s", "").fill_volumes().begin_anew();
    assert_eq!(world.advance("15m").look().audit().clusters[0].restorable, None);
}

#[test]
fn a_node_that_is_replaced_again_and_again_is_not_starting_for_ever() {
    each([0, 1, 2], |attached_in_thirds| {
        let mut world = running();
        world.kops().is_working = false;
        for step in 0..12 {
            world.detach("k8s", "").advance("10m");
            if step % 3 < attached_in_thirds + 1 {
                world.attach("k8s", "");
            }
            world.run("15m");
        }
        assert!(
            world.messages.iter().all(|message| message.subject.starts_with("CRITICAL")) && !world.messages.is_empty()
        );
    });
}

#[test]
fn a_volume_of_events_that_no_node_attaches_resolves_nothing() {
    let mut world = running();
    world.kops().is_working = false;
    assert_eq!(world.lose("k8s", "events").run("30m"), LOST.replace("etcd", "etcd of events"));
    assert_eq!(world.update_by_kops().set("STATE_STORE=none").run("45m"), "");
    assert!(world.text().contains("events/a of k8s has a"));
}

#[test]
fn an_empty_etcd_on_blank_volumes_resolves_nothing() {
    let mut world = running();
    assert_eq!(world.lose("k8s", "").run("30m"), LOST);
    assert_eq!(world.advance("1m").update_by_kops().attach("k8s", "").fill_volumes().begin_anew().run("2h"), EMPTIED);
    assert_eq!(world.restore().run("90m"), resolved(LOST));
}

#[test]
fn a_lost_cluster_is_news_again_when_its_backups_go() {
    let mut world = running();
    assert_eq!(world.lose("k8s", "").run("30m"), LOST);
    world.memory.stored.values_mut().for_each(|(notes, _)| notes.ledger = Default::default());
    assert_eq!(wipe(&mut world).run("45m"), DELETED);
    assert!(world.message().contains("No backup of it was found"));
}

#[test]
fn a_cluster_that_is_wiped_with_all_its_snapshots_is_missed_for_four_days() {
    let mut world = World::running(0, "a", "HOURLY_RETAIN_COUNT=0");
    assert_eq!(wipe(world.add_cluster("other", "a")).run("30m"), DELETED);
    assert!(!world.deny(Records).run("45m").contains("never restored"));
    assert_eq!(world.fail(&[]).advance("4d").run("45m"), "WARNING: k8s was never restored");
    assert!(world.text().starts_with("OK: 1 cluster"));
}

#[test]
fn an_excluded_cluster_gets_a_last_message_and_may_be_wiped() {
    let mut world = World::running(0, "abc", "");
    assert_eq!(world.add_cluster("other", "a").lose("k8s", "main/c").run("30m"), MEMBER_LOST);
    assert_eq!(world.tag("k8s", "", "etcd-backup=off").run("30m"), "WARNING: k8s is no longer audited");
    assert_eq!(wipe(&mut world).run("30m"), "");
}

#[test]
fn a_stack_without_a_cluster_warns() {
    assert_eq!(World::empty("").converge().run("30m"), "WARNING: cluster missing");
}

#[test]
fn a_warning_does_not_delay_resolved() {
    let mut world = running();
    world.has_versioning = false;
    assert_eq!(world.run("30m"), "WARNING: state store needs attention for k8s");
    world.kops().main().files.remove(SPEC);
    assert_eq!(world.run("30m"), UNSAFE);
    world.kops().main().files.insert(SPEC.to_owned());
    assert_eq!(world.run("30m"), resolved(UNSAFE));
    assert!(world.message().contains("These warnings stand: state_store_unsafe."));
    world.has_versioning = true;
    assert_eq!(world.run("30m"), "");
}

#[test]
fn a_fault_of_the_state_store_is_not_over_because_its_rule_cannot_look() {
    type Change = fn(&mut World);
    let no_created: Change = |world| _ = world.kops().main().files.remove(CREATED);
    let no_keyset: Change = |world| world.kops().keys().etags.clear();
    let no_keys: Change = |world| {
        let store = &mut world.kops().store;
        store.lost_files =
            Some(LostFiles { folder: store.found_in[0].clone(), may_have_versions: true, keys_folder: None });
    };
    let no_config: Change = |world| world.kops().keys().needs_encryption_config = Some(true);
    let rows: [(&str, Change, Change); 4] = [
        ("backup_store_files", no_created, |world| _ = world.lose("k8s", "")),
        ("nodes_cannot_boot", no_keys, |world| _ = world.delete_cluster("k8s")),
        ("keyset", no_keyset, |world| _ = world.delete_cluster("k8s")),
        ("keyset", no_config, |world| {
            let unknown = StateStoreWarning::EncryptionConfigUnknown(AwsError::permanent("s3:ListBucket", "denied"));
            world.kops().store.warnings.push(unknown);
            world.kops().keys().needs_encryption_config = None;
        }),
    ];
    each(rows, |(cause, fault, hide)| {
        let mut world = running();
        fault(world.advance("1h"));
        assert_eq!(world.run("30m"), UNSAFE);
        hide(&mut world);
        assert!(!world.run("45m").contains("RESOLVED") && world.is_open(cause, "critical"));
    });
}

#[test]
fn a_command_that_is_gone_stays_open_until_a_backup_shows_that_it_was_not_applied() {
    let mut world = running();
    world.advance("1h").kops().main().files.insert(COMMAND.to_owned());
    assert_eq!(world.run("30m"), UNSAFE);
    let command = Command { seen_at: world.now, gone_at: Some(world.now), set_back_after: None };
    world.kops().main().files.remove(COMMAND);
    world.records().daily_run.entries[0].command = Some(command);
    assert_eq!(world.run("1h"), "");
    world.records().daily_run.entries[0].command = None;
    assert_eq!(pages(&world.fail(&[Records]).run("45m")), "");
    assert_eq!(world.fail(&[]).run("30m"), resolved(UNSAFE));
}

#[test]
fn a_change_that_waits_for_consent_does_not_hide_the_next() {
    let mut world = running();
    assert_eq!(world.set("RETAIN_COUNT=7").run("30m"), "WARNING: a change waits for consent");
    assert_eq!(world.set("HOURLY_RETAIN_COUNT=3").run("30m"), "WARNING: a change waits for consent");
}

#[test]
fn a_change_of_the_policy_does_not_resolve_lost_snapshots() {
    let mut world = running();
    let second_day = world.advance("3d").taken(DAILY, "")[2..4].to_vec();
    assert_eq!(world.delete_snapshots(&second_day).run("30m"), "WARNING: retention wrong for k8s");
    assert_eq!(world.set("RETAIN_COUNT=20").converge().run("75m"), "");
    assert!(world.text().contains("lacks the snapshots of 1 of the last 3 daily runs"));
}

#[test]
fn a_tag_that_stops_dlm_is_told_once() {
    let mut world = running();
    world.dlm.misses_runs = true;
    assert_eq!(world.tag("k8s", "main", "SnapshotCreator=kops").run("5h"), "CRITICAL: volume tag wrong");
    world.dlm.misses_runs = false;
    assert_eq!(world.tag("k8s", "main", "SnapshotCreator").run("2h"), "RESOLVED: volume tag wrong");
}

#[test]
fn a_stop_of_dlm_lasts_until_any_cluster_has_a_snapshot() {
    let mut world = running();
    let stop = Stop { at: world.add_cluster("other", "a").now, cause: "Denied by an SCP".to_owned() };
    world.dlm.policies[0].tags.extend(stop.tags());
    world.dlm.misses_runs = true;
    assert_eq!(world.run("4h"), "CRITICAL: policy missing");
    assert!(world.message().contains(&stop.cause));
    world.dlm.misses_runs = false;
    assert_eq!(world.run("2h"), "RESOLVED: policy missing");
    world.snapshots.retain(|one| one.tags["KubernetesCluster"] != "other");
    world.send(json!({"clusters": ["other"], "alert": false}));
    assert!(!world.kinds().contains("policy_missing"));
}

#[test]
fn an_old_stop_of_dlm_does_not_page_for_a_new_cluster() {
    let mut world = running();
    let stop = Stop { at: world.now, cause: "Denied by an SCP".to_owned() };
    world.dlm.policies[0].tags.extend(stop.tags());
    wipe(&mut world).advance("60d").run("1h");
    assert_eq!(world.add_cluster("new", "a").run("15m"), "");
    assert!(!world.kinds().contains("policy_missing"));
}

#[test]
fn a_tag_that_stops_another_policy_hides_no_stop_of_ours() {
    let mut world = World::new("a", "TARGET_TAGS=KubernetesCluster=k8s");
    let id = world.add_cluster("dev", "a").add_policy("Our own", schedule("Nightly", 24, "02:00", "7")).id.clone();
    world.until("07:25").run("30m");
    world.tag("dev", "main", "SnapshotCreator=kops").dlm.misses_runs = true;
    assert!(world.until("07:25").run("30m").contains("CRITICAL: snapshot missing for k8s"));
    assert!(world.text().contains(&format!("the DLM policy {id} also adds it")));
}

#[test]
fn an_unfinished_restore_is_not_resolved_while_its_nodes_start() {
    let mut world = running();
    let mut restore = Restore::new(super::plan("22T09:00"), world.now);
    restore.begin_stage(Stage::ReplacingControlPlane, world.now);
    restore.problem = denied("ec2:TerminateInstances");
    world.records().restores.add(restore);
    assert_eq!(pages(&world.run("1h")), "CRITICAL: restore unfinished for k8s");
    world.restore().detach("k8s", "");
    assert!(!world.run("15m").contains("RESOLVED") && world.is_open("restore_unfinished", "critical"));
    assert_eq!(world.attach("k8s", "").run("45m"), "RESOLVED: restore unfinished for k8s");
}

#[test]
fn resolved_names_the_daily_runs_that_were_missed() {
    let mut world = World::running(1, "a", "");
    world.until("20:00").dlm.misses_runs = true;
    world.until("07:20").run("30m");
    world.dlm.misses_runs = false;
    assert_eq!(pages(&world.advance("30m").run("2h")), "RESOLVED: snapshot missing for k8s");
    assert!(world.message().contains("DLM has missed 1 daily run: 2026-11-24 06:00 UTC."));
}
