//! Each case changes the healthy example cluster, and looks at one part of the plan.

use etcd_backup_core::backup::{Backup, BackupMetadata, BackupSource, BackupWarning, Fault, NoReplay, Verification};
use etcd_backup_core::cluster::tags::NAME;
use etcd_backup_core::cluster::{Encryption, SnapshotState};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::ids::{BackupId, MAIN, MemberKey};
use etcd_backup_core::state_store::{CREATED, LostFiles, MemberSpec, SPEC, StateStoreWarning};
use insta::assert_snapshot;

use super::*;
use crate::example::{self, MEMBERS, brief, member_tags, restore_tags, snapshot, spec, time, volume};

/// A part of the plan with its warnings, or the kind of the problem.
fn plan(part: fn(&Plan) -> String, change: impl FnOnce(&mut Inventory, &mut Event)) -> String {
    let mut cluster = example::cluster(&["main", "events"]);
    let mut event = example::event();
    change(&mut cluster, &mut event);
    let settings = example::settings();
    let mut situation = example::situation(&event, &settings, cluster);
    if event.copy {
        let snapshots = copy::newest(&event, &situation.inventory.snapshots, &situation.backups);
        situation.source = DataSource::Copies(snapshots);
    }
    match decide(&situation, time("07:00"), time("07:00")) {
        Ok(plan) => {
            // The fields of a problem with a backup store are tested where it is found.
            let warnings =
                plan.warnings.iter().map(|warning| brief(warning).split(",cluster:").next().unwrap().to_owned());
            [part(&plan)].into_iter().chain(warnings).join(" ! ")
        }
        Err(problem) => <&str>::from(problem.kind()).to_owned(),
    }
}

fn surviving_data(plan: &Plan) -> String {
    plan.hold.as_ref().map_or("lost".to_owned(), brief)
}

fn members(plan: &Plan) -> String {
    plan.new_volumes().map(|(key, _)| key).join(" ")
}

fn zones(plan: &Plan) -> String {
    plan.new_volumes().map(|(key, _)| &plan.members[key].zone).join(" ")
}

fn main_a(plan: &Plan) -> &etcd_backup_core::restore::Replacement {
    &plan.members[&MemberKey::new(MAIN, "a")]
}

fn old(plan: &Plan) -> String {
    main_a(plan).old.iter().join(" ")
}

fn spec_of_main_a(cluster: &mut Inventory) -> &mut MemberSpec {
    &mut cluster.state_store.spec.as_mut().unwrap().etcd_clusters[0].etcd_members[0]
}

#[test]
fn a_cluster_is_lost_if_nothing_can_have_newer_data() {
    let pending = |at| {
        move |c: &mut Inventory, _: &mut Event| {
            c.lose("main");
            c.snapshots[2].state = SnapshotState::Pending;
            c.snapshots[2].started = time(at);
        }
    };
    assert_snapshot!(plan(surviving_data, |_, _| {}), @"Volume:main-a");
    assert_snapshot!(plan(surviving_data, |c, _| c.lose("main")), @"lost");
    assert_snapshot!(plan(surviving_data, |c, _| c.volumes.retain(|v| v.id.as_str() == "main-c")), @"Survivor:main-c");
    assert_snapshot!(plan(surviving_data, |c, _| c.volumes.iter_mut().for_each(|v| v.tags.retain(|key, _| key == NAME))), @"Volume:main-a");
    // A restore has stopped after it has named its new volume.
    let stopped = |c: &mut Inventory, lost: &str| {
        c.lose(lost);
        let mut tags = restore_tags("r-1", "07:00", "a");
        tags.insert(NAME.into(), "a.etcd-main.k8s".into());
        c.volumes.insert(0, volume("new-a", tags));
    };
    assert_snapshot!(plan(surviving_data, |c, _| stopped(c, "main")), @"OtherVolume ! TakesOver:r-1");
    assert_snapshot!(plan(surviving_data, |c, _| stopped(c, "main-a")), @"Volume:main-b ! TakesOver:r-1");
    assert_snapshot!(plan(surviving_data, |c, _| stopped(c, "events")), @"Volume:main-a ! TakesOver:r-1");
    assert_snapshot!(plan(surviving_data, pending("06:30")), @"PendingSnapshot:snap-main-b");
    assert_snapshot!(plan(surviving_data, pending("05:30")), @"lost");
    // It was taken and completed while the plan read its backup.
    assert_snapshot!(plan(surviving_data, |c, _| {
        c.lose("main");
        c.snapshots[2].started = time("23:00");
    }), @"PendingSnapshot:snap-main-b");
}

/// The reason to hold the plan of a lost cluster.
fn hold(event: &Event, change: impl FnOnce(&mut Situation)) -> String {
    let (settings, mut cluster) = (example::settings(), example::cluster(&["main"]));
    cluster.lose("");
    let mut situation = example::situation(event, &settings, cluster);
    change(&mut situation);
    decide(&situation, time("07:00"), time("07:00")).unwrap().hold.map_or_default(brief)
}

#[test]
fn a_warning_holds_a_plan_if_there_is_better_data_or_the_cluster_may_not_start() {
    let no_replay = |why| Warning::Backup(BackupWarning::NoReplay(time("06:00"), why));
    let elsewhere = |name: &str| Warning::StateStore(StateStoreWarning::BackupsElsewhere(name.into(), String::new()));
    let denied = || AwsError::permanent("s3:ListBucket", "denied");
    let named = Event { backup: Some(BackupId::Snapshot("snap-main-a".into())), ..example::event() };
    for (warning, unnamed, if_named) in [
        (no_replay(NoReplay::OnlyOnVolumes), "LogNotTaken", ""),
        (no_replay(NoReplay::Pending(BackupId::Snapshot("snap-1".into()))), "LogNotTaken", ""),
        (no_replay(NoReplay::NoSnapshot), "", ""),
        (Warning::Backup(BackupWarning::TrashcanNotTaken), "TrashcanNotTaken", ""),
        (elsewhere("main"), "UnreadBackups", ""),
        (elsewhere("events"), "", ""),
        (Warning::StateStore(StateStoreWarning::PrivateKeysUnknown(denied())), "", ""),
        (Warning::StateStore(StateStoreWarning::EncryptionConfigUnknown(denied())), "", ""),
        (Warning::Backup(BackupWarning::Faulty(Fault::Corrupt)), "Faulty", "Faulty"),
        (Warning::CopiesNotGood(Default::default()), "Faulty", "Faulty"),
        (Warning::NewerThanSpec(String::new()), "NewerVersion", "NewerVersion"),
        (Warning::OlderThanSpec(String::new()), "", ""),
        (Warning::NoEncryptionConfig(Vec::new()), "EncryptionKey", "EncryptionKey"),
        (Warning::OldEncryptionKey(Vec::new()), "EncryptionKey", "EncryptionKey"),
        (Warning::Backup(BackupWarning::OtherEncryptionKeys(Vec::new())), "EncryptionKey", "EncryptionKey"),
        (Warning::OlderCopies, "", ""),
        (Warning::NewKeys, "", ""),
        (Warning::Copies, "", ""),
    ] {
        let held = [&example::event(), &named].map(|event| hold(event, |it| it.warnings.push(warning.clone())));
        assert_eq!(held, [unnamed, if_named], "{warning:?}");
    }
    for (empty_groups, expected) in [(1, ""), (2, "NoCapacity")] {
        let scale =
            |it: &mut Situation| it.inventory.groups[..empty_groups].iter_mut().for_each(|it| it.desired_capacity = 0);
        assert_eq!(hold(&example::event(), scale), expected);
    }
    for (at, expected) in [("06:00", ""), ("06:30", "UnreadBackups")] {
        let from_copy = |it: &mut Situation| {
            let store = &mut it.inventory.state_store;
            store.warnings.push(StateStoreWarning::CopyRead(store.found_in[0].clone(), String::new()));
            store.backup_stores[0].files.extend(example::kops_backup(at));
        };
        assert_eq!(hold(&example::event(), from_copy), expected);
    }
    let created_after_copy = |it: &mut Situation| {
        it.inventory.snapshots[0].volume_id = "vol-ffffffff".into();
        it.inventory.snapshots[0].started = time("01:00");
        it.inventory.volumes = example::cluster(&["main"]).volumes;
        it.inventory.volumes.iter_mut().for_each(|volume| volume.created = time("02:00"));
    };
    assert_eq!(hold(&example::event(), created_after_copy), "OlderCopies");
}

/// The chosen backup is of `main-a`, from 06:00.
#[test]
fn only_a_hold_that_a_person_can_end_beforehand_is_preventable() {
    for (warning, empty_groups, expected) in [
        (Warning::NewerThanSpec(String::new()), 0, "NewerVersion"),
        (Warning::NoEncryptionConfig(Vec::new()), 0, "EncryptionKey"),
        (Warning::Backup(BackupWarning::Faulty(Fault::BrokenObjects(1))), 2, "Faulty"),
        (Warning::OlderThanSpec(String::new()), 1, ""),
        (Warning::SameBackup(time("06:00")), 3, ""),
    ] {
        let (event, settings) = (example::event(), example::settings());
        let mut situation = example::situation(&event, &settings, example::cluster(&["main"]));
        situation.warnings.push(warning);
        situation.inventory.groups[..empty_groups].iter_mut().for_each(|group| group.desired_capacity = 0);
        let holds = decide(&situation, time("07:00"), time("07:00")).unwrap().preventable_holds;
        assert_eq!(holds.iter().map(|(hold, _)| <&str>::from(hold)).join(" "), expected);
    }
}

#[test]
fn newer_backups_that_cannot_be_used_hold_a_plan() {
    /// `b 06:40 !` is a snapshot of `main-b` from 06:40 that can't be read. `x` is damaged, `?` is unread and `+` is good.
    /// `n` is a later volume of the member `a`.
    fn with(steps: &str, situation: &mut Situation) {
        let DataSource::Backup(_, data) = &mut situation.source else { panic!() };
        data.metadata.data_at = time("06:00");
        for step in steps.split_terminator(", ") {
            let (who, at, found) = step.split(' ').collect_tuple().unwrap();
            let id = BackupId::Snapshot(step.into());
            situation.backups.known.extend(match found {
                "!" => Some((id.clone(), Verification::Unreadable(String::new().into()))),
                "x" => Some((id.clone(), Verification::Damaged(String::new().into()))),
                "+" => Some((id.clone(), Verification::Good(BackupMetadata::default()))),
                _ => None,
            });
            let (source, member) =
                (BackupSource::Volume(format!("main-{who}").into()), Some(who.replace('n', "a").into()));
            situation.backups.add(vec![Backup { id, at: time(at), source, member, is_pending: false }]);
        }
    }
    for (steps, expected) in [
        ("a 06:00 +", ""),
        ("a 06:00 +, b 06:01 !", ""),
        ("a 06:00 +, b 06:40 !", "UnreadBackups"),
        ("a 06:00 +, b 06:40 x", ""),
        ("a 06:00 +, a 07:01 x", "Damaged"),
        ("a 06:00 +, n 07:01 x", ""),
        ("a 06:00 +, b 09:00 ?", "ClockBehind"),
    ] {
        assert_eq!(hold(&example::event(), |it| with(steps, it)).split(':').next().unwrap(), expected, "{steps}");
    }
    // Without an accepted cluster, only the older backups would show that etcd was emptied.
    for (steps, expected) in [("a 06:00 +, b 05:59 !", ""), ("a 06:00 +, a 03:00 !", "MayBeEmptied")] {
        let with_warning = |it: &mut Situation| {
            with(steps, it);
            it.warnings.push(Warning::Backup(BackupWarning::OlderUnreadable(Default::default())));
        };
        assert_eq!(hold(&example::event(), with_warning), expected, "{steps}");
    }
}

#[test]
fn a_survivor_needs_a_snapshot_from_after_etcd_stopped() {
    /// `c 06:30 06:20` is a snapshot of `main-c` from 06:30 with Leases of 06:20. `k` is kops. `-` has no Leases, `?`
    /// is unread, and `x` is damaged. `plan` is an earlier plan, and `node` attaches the volume.
    fn after(steps: &str, situation: &mut Situation) {
        situation.inventory.volumes = example::cluster(&["main"]).volumes.split_off(2);
        for step in steps.split_terminator(", ") {
            let (who, at, data) = step.split(' ').chain([""]).next_tuple().unwrap();
            if who == "plan" {
                situation.earlier_plans.push(decide(situation, time(at), time(at)).unwrap());
                continue;
            } else if who == "node" {
                situation.inventory.volumes[0].attachment.as_mut().unwrap().since = time(at);
                continue;
            }
            let source =
                if who == "k" { BackupSource::StateStore } else { BackupSource::Volume(format!("main-{who}").into()) };
            let id = BackupId::Snapshot(step.into());
            let found = match data {
                "?" => None,
                "x" => Some(Verification::Damaged(String::new().into())),
                "-" => Some(Verification::Good(BackupMetadata::default())),
                at => Some(Verification::Good(BackupMetadata {
                    data_at: time(at),
                    has_leases: true,
                    ..Default::default()
                })),
            };
            situation.backups.known.extend(found.map(|found| (id.clone(), found)));
            situation.backups.add(vec![Backup { id, at: time(at), source, member: None, is_pending: false }]);
        }
    }
    for (steps, is_held) in [
        ("", true),
        ("c 06:30 06:30", true),
        ("c 06:30 06:20", false),
        ("k 06:15 06:15, c 06:30 06:20", false),
        ("c 06:30 06:20, k 06:45 06:45", true),
        ("c 06:30 06:20, node 06:40", true),
        ("a 06:30 06:20", true),
        ("c 06:30 -", true),
        ("c 06:30 -, plan 06:40", true),
        ("plan 06:20, c 06:30 -", false),
        ("plan 06:20, c 06:30 x", false),
        ("plan 06:20, c 06:30 ?", true),
        ("plan 06:20, c 06:30 -, k 06:45 06:45", true),
    ] {
        let expected = if is_held { "Survivor:main-c" } else { "Volume:main-c" };
        assert_eq!(hold(&example::event(), |it| after(steps, it)), expected, "{steps}");
    }
    let with_time = Event { at: Some(time("06:00")), ..example::event() };
    assert_eq!(hold(&with_time, |it| after("", it)), "Volume:main-c");
}

#[test]
fn the_volumes_of_stopped_nodes_need_a_snapshot_from_after_the_stop() {
    let stopped: fn(&mut Inventory) = |it| it.control_plane_nodes.values_mut().for_each(|node| node.is_stopped = true);
    let gone: fn(&mut Inventory) = |it| it.volumes.iter_mut().for_each(|volume| volume.attachment = None);
    let one_stopped: fn(&mut Inventory) = |it| it.control_plane_nodes.get_mut(&"i-a".into()).unwrap().is_stopped = true;
    for (fate, read, expected) in [
        (stopped, "", "Survivor:main-a"),
        (gone, "", "Survivor:main-a"),
        (stopped, "ab", "Survivor:main-c"),
        (stopped, "abc", "Volume:main-a"),
        (gone, "abc", "Volume:main-a"),
        // The members in capitals still ran.
        (gone, "aBC", "Survivor:main-a"),
        (one_stopped, "", "Volume:main-a"),
    ] {
        let held = hold(&example::event(), |it| {
            it.inventory = example::cluster(&["main"]);
            fate(&mut it.inventory);
            for member in read.chars() {
                let data_at = time(if member.is_uppercase() { "06:30" } else { "06:20" });
                let (id, source) =
                    (BackupId::Snapshot(member.to_string().into()), format!("main-{member}").to_lowercase().into());
                let data = BackupMetadata { data_at, has_leases: true, ..Default::default() };
                it.backups.known.insert(id.clone(), Verification::Good(data));
                let source = BackupSource::Volume(source);
                it.backups.add(vec![Backup { id, at: time("06:30"), source, member: None, is_pending: false }]);
            }
        });
        assert_eq!(held, expected, "{read}");
    }
}

#[test]
fn the_other_etcd_clusters_always_begin_anew() {
    assert_snapshot!(plan(members, |_, _| {}), @"events/a events/b events/c main/a main/b main/c");
    assert_snapshot!(plan(members, |c, _| c.lose("main")), @"events/a events/b events/c main/a main/b main/c");
    assert_snapshot!(plan(members, |c, _| *c = example::cluster(&["main", "cilium"])), @"cilium/a cilium/b cilium/c main/a main/b main/c");
    assert_snapshot!(plan(members, |c, _| *c = example::cluster(&["main", "own"])), @"main/a main/b main/c ! UnknownEtcdCluster:own");
    // Only the backup is left, and it names the members.
    assert_snapshot!(plan(members, |c, _| *c = Inventory { groups: c.groups.clone(), ..Inventory::default() }), @"events/a events/b events/c main/a main/b main/c");
}

#[test]
fn the_spec_counts_more_than_leftovers() {
    let with = |spec| {
        move |c: &mut Inventory, _: &mut Event| {
            c.lose("");
            c.state_store.spec = spec;
        }
    };
    assert_snapshot!(plan(members, with(Some(spec(&["main"], &["b"])))), @"main/b ! MoreNodes:[b]");
    assert_snapshot!(plan(members, with(None)), @"events/a events/b events/c main/a main/b main/c");
    assert_snapshot!(plan(members, |c, _| c.state_store.spec = Some(spec(&["main"], &MEMBERS))), @"main/a main/b main/c");
    // Control-plane nodes would still find the volumes of members that the spec no longer has.
    assert_snapshot!(plan(members, |c, _| c.state_store.spec = Some(spec(&["main"], &["b"]))), @"main/a main/b main/c");
}

#[test]
fn a_volume_is_like_the_old_one_or_as_the_spec_says() {
    let kind = |plan: &Plan| brief(&main_a(plan).new.as_ref().unwrap().kind);
    assert_snapshot!(plan(kind, |c, _| spec_of_main_a(c).volume_size = Some(30)), @"size_gib:20,volume_type:gp2,iops:null,throughput:null");
    assert_snapshot!(plan(kind, |c, _| { c.lose(""); spec_of_main_a(c).volume_size = Some(30) }), @"size_gib:30,volume_type:gp3,iops:3000,throughput:125");
    assert_snapshot!(plan(kind, |c, _| { c.lose(""); c.snapshots[0].size_gib = 50 }), @"size_gib:50,volume_type:gp3,iops:3000,throughput:125");
}

#[test]
fn a_lost_volume_gets_the_iops_and_the_throughput_that_kops_would_give_it() {
    for (volume_type, in_spec, expected) in [
        ("io1", (None, None), "iops:100,throughput:null"),
        ("io2", (Some(99), Some(200)), "iops:100,throughput:null"),
        ("io2", (Some(500), None), "iops:500,throughput:null"),
        ("gp3", (Some(100), Some(100)), "iops:3000,throughput:125"),
        ("gp3", (Some(4000), Some(200)), "iops:4000,throughput:200"),
        ("gp2", (Some(4000), Some(200)), "iops:null,throughput:null"),
        ("standard", (Some(4000), Some(200)), "iops:null,throughput:null"),
        ("st1", (Some(4000), Some(200)), "iops:null,throughput:null"),
        ("sc1", (Some(4000), Some(200)), "iops:null,throughput:null"),
    ] {
        let kind = |plan: &Plan| brief(&main_a(plan).new.as_ref().unwrap().kind);
        let planned = plan(kind, |c, _| {
            c.lose("");
            let spec = spec_of_main_a(c);
            spec.volume_type = Some(volume_type.to_owned());
            (spec.volume_iops, spec.volume_throughput) = in_spec;
        });
        assert_eq!(planned, format!("size_gib:20,volume_type:{volume_type},{expected}"));
    }
}

#[test]
fn the_members_of_a_control_plane_node_get_its_zone() {
    assert_snapshot!(plan(zones, |c, _| c.lose("")), @"z1a z1b z1c z1a z1b z1c");
    assert_snapshot!(plan(zones, |c, _| c.groups[0].zones = vec!["z1d".into()]), @"z1d z1b z1c z1d z1b z1c");
    assert_snapshot!(plan(zones, |_, e| e.zones = [("a".into(), "z1b".into())].into()), @"z1b z1a z1c z1b z1a z1c");
    // The instance group counts more than the member's name.
    assert_snapshot!(plan(zones, |c, _| { c.lose(""); c.groups[0].zones = vec!["z1c".into()]; c.groups[2].zones = vec!["z1a".into()] }), @"z1c z1b z1a z1c z1b z1a");
    assert_snapshot!(plan(zones, |c, _| c.groups.truncate(2)), @"z1a z1b z1a z1b ! NoNode:[events/c,main/c]");
    assert_snapshot!(plan(zones, |c, _| c.groups[0].desired_capacity = 0), @"z1a z1b z1c z1a z1b z1c ! NoCapacity:a.masters.k8s");
    assert_snapshot!(plan(zones, |c, _| { c.lose(""); c.groups.clear() }), @"ZoneUnknown");
}

#[test]
fn a_group_of_size_0_only_counts_if_a_member_needs_it() {
    let with_old = |change: fn(&mut Inventory)| {
        plan(zones, |c, _| {
            for zone in ["z1a", "z1b", "z1d"] {
                let mut old = c.groups[0].clone();
                (old.name, old.zones, old.desired_capacity) = (format!("master-{zone}"), vec![zone.into()], 0);
                c.groups.insert(0, old);
            }
            change(c);
        })
    };
    assert_snapshot!(with_old(|_| {}), @"z1a z1b z1c z1a z1b z1c");
    assert_snapshot!(with_old(|c| c.groups[4].desired_capacity = 0), @"z1a z1b z1c z1a z1b z1c ! NoCapacity:b.masters.k8s");
    assert_snapshot!(with_old(|c| {
        c.state_store.spec = None;
        c.groups.iter_mut().for_each(|group| group.desired_capacity = 0);
    }), @"z1a z1b z1c z1a z1b z1c ! NoCapacity:a.masters.k8s ! NoCapacity:b.masters.k8s ! NoCapacity:c.masters.k8s");
}

#[test]
fn volumes_are_encrypted_unless_something_shows_that_they_were_not() {
    let key = |plan: &Plan| brief(&main_a(plan).new.as_ref().unwrap().encryption);
    let old_key = || Some(Encryption { kms_key_arn: Some("arn:key/old".into()) });
    assert_snapshot!(plan(key, |_, _| {}), @"null");
    assert_snapshot!(plan(key, |c, _| c.volumes[0].encryption = old_key()), @"kms_key_arn:arn:key/old ! EncryptionDiffers:[main/a]");
    assert_snapshot!(plan(key, |c, _| { c.lose(""); c.state_store.spec = None; c.snapshots[0].encryption = old_key() }), @"kms_key_arn:arn:key/old");
    assert_snapshot!(plan(key, |c, _| { c.lose(""); c.state_store.spec = None }), @"null");
    assert_snapshot!(plan(key, |c, _| { c.lose(""); c.state_store.spec = None; c.snapshots.clear() }), @"kms_key_arn:null");
    assert_snapshot!(plan(key, |c, _| {
        c.lose("");
        let spec = spec_of_main_a(c);
        spec.encrypted_volume = true;
        spec.kms_key_id = Some("alias/etcd".into());
    }), @"kms_key_arn:arn:key/etcd");
    assert_snapshot!(plan(key, |c, e| {
        c.state_store.spec = None;
        c.volumes[0].encryption = old_key();
        e.kms_key_id = Some("alias/etcd".into());
    }), @"kms_key_arn:arn:key/etcd");
}

#[test]
fn a_plan_takes_over_the_volumes_of_an_unfinished_restore() {
    let unnamed = || volume("new-a", restore_tags("r-1", "06:30", "a"));
    let mut named = unnamed();
    named.tags.insert(NAME.into(), "a.etcd-main.k8s".into());
    assert_snapshot!(plan(old, |c, _| c.volumes.push(unnamed())), @"main-a ! TakesOver:r-1");
    assert_snapshot!(plan(old, |c, _| c.volumes.insert(0, named.clone())), @"main-a new-a ! TakesOver:r-1");
    // The original comes first, also after it was untagged.
    assert_snapshot!(plan(old, |c, _| { c.volumes[0].tags.retain(|key, _| key == NAME); c.volumes.insert(0, named) }), @"main-a new-a ! TakesOver:r-1");
    assert_snapshot!(plan(old, |c, _| c.volumes.push(volume("other", member_tags("main", "a")))), @"MemberDuplicated");
}

#[test]
fn a_cluster_counts_as_already_restored_until_it_is_lost_again() {
    let restored = |change: fn(&mut Inventory)| {
        let is_told =
            |plan: &Plan| plan.warnings.iter().any(|it| matches!(it, Warning::AlreadyRestored(..))).to_string();
        let found = plan(is_told, |c, _| {
            c.volumes.iter_mut().for_each(|one| (one.is_from_snapshot, one.created) = (true, time("06:30")));
            change(c);
        });
        found.starts_with("true")
    };
    assert!(restored(|_| {}) && restored(|c| c.lose("main-a")));
    assert!(!restored(|c| c.volumes.retain(|one| !["main-a", "main-b"].contains(&one.id.as_str()))));
    assert!(!restored(|c| c.lose("main")));
    assert!(!restored(|c| c.volumes.push(volume("new-a", restore_tags("r-1", "07:00", "a")))));
}

#[test]
fn copies_need_snapshots_of_most_members() {
    let copied = |plan: &Plan| plan.new_volumes().map(|(_, new)| new.copy_of.as_ref().unwrap()).join(" ");
    let without = |missing: &[&str], at: Option<&str>| {
        plan(copied, |c, e| {
            *c = example::cluster(&["main"]);
            e.copy = true;
            e.at = at.map(time);
            c.snapshots.retain(|snapshot| !missing.contains(&snapshot.id.as_str()));
            c.snapshots.push(snapshot("snap-later-a", member_tags("main", "a")));
            c.snapshots.last_mut().unwrap().started = time("06:30");
        })
    };
    assert_snapshot!(without(&[], None), @"snap-later-a snap-main-b snap-main-c ! Copies");
    assert_snapshot!(without(&[], Some("06:15")), @"snap-main-a snap-main-b snap-main-c ! Copies");
    assert_snapshot!(without(&["snap-main-c"], None), @"snap-later-a snap-main-b ! Copies ! NoCopy:[main/c]");
    assert_snapshot!(without(&["snap-main-b", "snap-main-c"], None), @"NoBackup");
}

#[test]
fn only_another_minor_version_is_an_upgrade() {
    let with = |kubernetes: &str, etcd: &str| {
        plan(old, |c, _| {
            let spec = c.state_store.spec.as_mut().unwrap();
            spec.kubernetes_version = Some(kubernetes.into());
            spec.etcd_clusters[0].version = Some(etcd.into());
        })
    };
    assert_snapshot!(with("1.34.9", "3.6.9"), @"main-a");
    assert_snapshot!(with("v1.35.0", "3.6.5"), @"main-a ! OlderThanSpec:the backup has Kubernetes 1.34.3, but kops's spec has 1.35.0");
    assert_snapshot!(with("1.34.3", "3.7.0"), @"main-a ! OlderThanSpec:the backup has etcd 3.6.5, but kops's spec has 3.7.0");
    assert_snapshot!(with("1.34.3", "3.5.21"), @"main-a ! NewerThanSpec:the backup has etcd 3.6.5, but kops's spec has 3.5.21");
}

#[test]
fn an_unsafe_state_store_prevents_a_plan() {
    let without = |index: usize, file| plan(old, |c, _| assert!(c.state_store.backup_stores[index].files.remove(file)));
    assert_snapshot!(without(0, CREATED), @"StateStoreUnsafe");
    assert_snapshot!(without(1, CREATED), @"StateStoreUnsafe");
    assert_snapshot!(without(0, SPEC), @"main-a ! StateStore:BackupStore:fault:SpecMissing");
    assert_snapshot!(plan(old, |c, _| c.state_store.backup_stores[0].files.extend(["control/1/_command.json".into()])), @"StateStoreUnsafe");
    assert_snapshot!(plan(old, |c, _| c.state_store.found_in.clear()), @"StateStoreUnsafe");
    assert_snapshot!(plan(old, |c, _| c.state_store.lost_files = Some(LostFiles { folder: c.state_store.found_in[0].clone(), may_have_versions: true, keys_folder: None })), @"StateStoreUnsafe");
    let unread = plan(old, |c, _| c.state_store.failure = Some(AwsError::transient("s3:ListBucket", "down")));
    assert!(unread.starts_with("main-a ! StateStore:Unread"), "{unread}");
}
