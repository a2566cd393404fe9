//! What the backups show of the running etcd.

use super::*;

#[test]
fn problems_of_the_running_etcd() {
    assert_snapshot!(found(|account| {
        for member in ["a", "b", "c"] {
            metadata(account, member).is_volume_full = true;
        }
    }), @"etcd_warning");
    let data_at = |at: &str| found(|account| metadata(account, "b").data_at = time(at));
    assert_snapshot!(data_at("22T05:30"), @"");
    assert_snapshot!(data_at("22T05:29"), @"etcd_warning main/b");
    // Without Leases, that is only the last creation of an object.
    assert_snapshot!(found(|account| {
        metadata(account, "b").data_at = time("10T00:00");
        metadata(account, "b").has_leases = false;
    }), @"");
    // Each member has another size.
    assert_snapshot!(found(|account| {
        metadata(account, "a").size_bytes = 1900 << 20;
        metadata(account, "b").size_bytes = 2000 << 20;
    }), @"etcd_warning");
}

#[test]
fn a_member_that_lacks_changes_is_named() {
    // How much later than the others the snapshot of b was taken, how much later its data is, and its revision.
    for (taken, data, revision, expected) in [
        (7, 6, 899_996, "etcd_warning main/b"),
        // It is cut off, but one of its Leases has a time in the future.
        (-14, 0, 102, "etcd_warning main/b"),
        // The changes are on their way, or were made after its snapshot.
        (2, 0, 899_996, ""),
        (-14, -14, 899_000, ""),
        (7, 7, 900_100, ""),
        // EBS may have cut the others' snapshots after their start time, and after that of b.
        (1, 1, 899_999, ""),
        (2, 2, 899_996, ""),
        // Its node was away, for example in a rolling update.
        (7, 0, 899_996, ""),
        (7, -240, 895_000, ""),
        (-14, -3000, 800_000, ""),
    ] {
        let found = found(|account| {
            snapshot_of(account, "snap-main-b-22-06-30").started += SignedDuration::from_secs(taken);
            metadata(account, "b").data_at += SignedDuration::from_secs(data);
            metadata(account, "b").revision = revision;
        });
        assert_eq!(found, expected, "{taken} {data} {revision}");
    }
    // The Leases of a are from before its snapshot, so their time wasn't clipped.
    assert_snapshot!(found(|account| {
        snapshot_of(account, "snap-main-b-22-06-30").started += SignedDuration::from_secs(1);
        metadata(account, "a").data_at -= SignedDuration::from_secs(1);
        metadata(account, "b").revision = 899_999;
    }), @"etcd_warning main/b");
    // Without Leases, the time of its data says nothing, and no other rule finds a member that is cut off.
    assert_snapshot!(found(|account| {
        let metadata = metadata(account, "b");
        (metadata.has_leases, metadata.data_at, metadata.revision) = (false, time("10T00:00"), 800_000);
    }), @"etcd_warning main/b");
    // The revisions of another etcd say nothing.
    assert_snapshot!(found(|account| {
        metadata(account, "b").revision = 102;
        metadata(account, "b").member_ids = vec![7];
    }), @"");
}

#[test]
fn a_faulty_member_is_only_emptied_if_the_others_can_fill_it() {
    let faulty = |members: &str| {
        text("a,b,c", |account| {
            for member in members.split(',') {
                metadata(account, member).fault = Some(Fault::BrokenObjects(1));
            }
        })
    };
    let one = faulty("b");
    assert!(one.starts_with("WARNING  k8s  etcd_warning\nmain/b of k8s has a faulty copy"), "{one}");
    assert!(one.contains("delete-tags --region eu-west-2 --resources vol-main-b"), "{one}");
    let two = faulty("b,c");
    assert!(two.contains("The same applies to main/c.") && !two.contains("delete-tags"), "{two}");
}

#[test]
fn no_member_is_replaced_while_one_has_the_alarm_corrupt() {
    let step = "The alarm CORRUPT may blame the wrong member, so don't replace any member.";
    for (members, with_alarm) in [("a", "a"), ("a,b,c", "b"), ("a,b,c", "b,c"), ("a,b,c,d,e", "b,e")] {
        for fault in [Fault::Corrupt, Fault::MaybeCorrupt] {
            let text = text(members, |account| {
                with_alarm.split(',').for_each(|member| metadata(account, member).fault = Some(fault));
            });
            assert!(text.contains(step) && !text.contains("--region"), "{text}");
        }
    }
    // Three sound members would be enough to repair the other two.
    assert_snapshot!(text("a,b,c,d,e", |account| {
        metadata(account, "a").revision = 102;
        metadata(account, "c").fault = Some(Fault::Corrupt);
    }), @"
    CRITICAL  k8s  etcd_warning
    etcd of k8s refuses all writes: its backup from 2026-11-22 06:30 UTC has the alarm CORRUPT.
    The alarm CORRUPT may blame the wrong member, so don't replace any member. Compare the members' hashes, as the runbook says.
    More: etcd-backup explain etcd_warning

    WARNING  k8s  etcd_warning
    main/a of k8s has lost writes, or is cut off: its snapshot from 2026-11-22 06:30 UTC has the revision 102, but that of main/b from 2026-11-22 06:30 UTC has 900000.
    The alarm CORRUPT may blame the wrong member, so don't replace any member. Compare the members' hashes, as the runbook says.
    More: etcd-backup explain etcd_warning
    ");
    // An alarm that only an older snapshot has is over.
    let text = text("a,b,c", |account| {
        let older = BackupMetadata { fault: Some(Fault::Corrupt), ..metadata(account, "c").clone() };
        let id = BackupId::Snapshot("snap-main-c-22-06-00".into());
        records(account).verifications.insert(id, Verification::Good(older));
        metadata(account, "b").fault = Some(Fault::BrokenObjects(1));
    });
    assert!(text.contains("delete-tags"), "{text}");
}

#[test]
fn a_member_that_is_behind_does_not_count_for_the_repair_of_another() {
    // How much later than the others the snapshot of c was taken, and how much later its data is.
    for (taken, data) in [(7, -10), (7, -240), (-14, -240), (-14, -7200)] {
        let text = text("a,b,c", |account| {
            metadata(account, "b").fault = Some(Fault::BrokenObjects(1));
            snapshot_of(account, "snap-main-c-22-06-30").started += SignedDuration::from_secs(taken);
            metadata(account, "c").data_at += SignedDuration::from_secs(data);
            metadata(account, "c").revision -= data.unsigned_abs() * 10;
        });
        assert!(text.contains("Too few healthy members") && !text.contains("delete-tags"), "{taken} {data}: {text}");
    }
    // c is sound: its snapshot is only older, or the whole cluster is parked, or its time isn't from Leases.
    let changes: [Damage; 3] = [
        |account| {
            snapshot_of(account, "snap-main-c-22-06-30").started = time("22T06:20");
            metadata(account, "c").data_at = time("22T06:20");
        },
        park,
        |account| {
            metadata(account, "c").has_leases = false;
            metadata(account, "c").data_at = time("10T00:00");
        },
    ];
    for change in changes {
        let text = text("a,b,c", |account| {
            metadata(account, "b").fault = Some(Fault::BrokenObjects(1));
            change(account);
        });
        assert!(text.contains("delete-tags"), "{text}");
    }
}

/// All members have stopped in the evening.
fn park(account: &mut Account) {
    account.with_control_plane.insert("k8s".into(), 0);
    let stopped = etcd_backup_core::cluster::ControlPlaneNode {
        is_terminating: false,
        is_stopped: true,
        runs_etcd: true,
        launched: time("01T00:00"),
        volumes: Vec::new(),
    };
    let holders = account.volumes.iter().filter_map(|volume| Some(volume.attachment.as_ref()?.instance.clone()));
    let nodes = holders.map(|id| (id, stopped.clone())).collect();
    let control_plane = etcd_backup_aws::control_plane::ControlPlane { nodes, ..Default::default() };
    account.control_planes.insert("k8s".into(), Ok(control_plane));
    for member in ["a", "b", "c"] {
        metadata(account, member).data_at = time("21T20:00");
    }
}

#[test]
fn a_parked_cluster_has_made_no_changes_since_it_has_stopped() {
    // How much later than the others the snapshot of b was taken, and its revision.
    for (taken, revision, expected) in [
        (7, 800_000, "etcd_warning main/b"),
        // Its node has stopped some seconds before the others.
        (7, 899_000, ""),
        // The cluster may run, but keep its new Leases in another etcd cluster.
        (-600, 800_000, ""),
    ] {
        let found = found(|account| {
            park(account);
            snapshot_of(account, "snap-main-b-22-06-30").started += SignedDuration::from_secs(taken);
            metadata(account, "b").revision = revision;
        });
        assert_eq!(found, expected, "{taken} {revision}");
    }
}

#[test]
fn a_member_with_old_data_gets_a_new_backup_however_old_its_node_is() {
    let attached_at = |at: &str| {
        text("a,b,c", |account| {
            metadata(account, "b").data_at = time("21T20:00");
            volume_of(account, "vol-main-b").attachment.as_mut().unwrap().since = time(at);
        })
    };
    assert_eq!(attached_at("10T00:00"), attached_at("22T07:10"));
    assert_snapshot!(attached_at("10T00:00"), @"
    WARNING  k8s  etcd_warning
    main/b of k8s was switched off, or is cut off from the other members: its snapshot from 2026-11-22 06:30 UTC has data from 2026-11-21 20:00 UTC.
    It may have caught up since. When its node i-b has run for 10 minutes, take a backup, and audit again. If the finding then stays, follow the runbook.
    etcd-backup backup k8s --region eu-west-2
    etcd-backup audit k8s --region eu-west-2
    More: etcd-backup explain etcd_warning
    ");
    assert_snapshot!(text("a,b,c", |account| {
        metadata(account, "b").data_at = time("21T20:00");
        volume_of(account, "vol-main-b").attachment = None;
    }), @"
    WARNING  k8s  etcd_warning
    main/b of k8s was switched off, or is cut off from the other members: its snapshot from 2026-11-22 06:30 UTC has data from 2026-11-21 20:00 UTC.
    Find out why no control-plane node has attached its volume.
    More: etcd-backup explain etcd_warning
    ");
}

/// The audit of a cluster with these backups of kops, and the spec of `main`.
fn with_kops(backups: &[(&str, Option<&Verification>)], main: &str, change: Damage) -> Audit {
    let mut account = healthy("a");
    change(&mut account);
    let mut files = BTreeSet::from([CREATED.to_owned(), SPEC.to_owned()]);
    for (at, verification) in backups {
        let name = format!("{}-000042", time(at));
        files.insert(format!("{name}/_etcd_backup.meta"));
        if let Some(verification) = *verification {
            records(&mut account).verifications.insert(BackupId::Kops(name.into()), verification.clone());
        }
    }
    let store = add_backup_store(&mut account, files);
    store.spec = Spec::parse(format!("spec: {{etcdClusters: [{{name: main, {main}}}]}}").as_bytes()).ok();
    assert!(store.spec.is_some());
    audit(&account, NOW)
}

#[test]
fn backups_of_kops_only_look_fresh_if_they_may_be_good() {
    let good = Some(&Verification::Good(BackupMetadata::default()));
    let cut = Some(&Verification::Damaged("It is cut off.".to_owned().into()));
    for (backups, kinds, latest) in [
        ([("22T06:45", good), ("22T07:15", None), ("29T07:15", None)], "", "22T07:15"),
        ([("22T06:15", good), ("22T06:45", cut), ("22T07:15", None)], "", "22T07:15"),
        ([("21T06:45", good), ("22T06:45", cut), ("22T07:15", None)], "etcd_warning", "22T06:30"),
    ] {
        let audit = with_kops(&backups, "", |_| {});
        let found = audit.findings.iter().map(|one| <&str>::from(one.kind()));
        assert_eq!(String::from_iter(found), kinds, "{backups:?}");
        assert_eq!(audit.clusters[0].latest_backup, Some(time(latest)));
    }
}

#[test]
fn the_spec_has_the_quota() {
    let raised = "manager: {env: [{name: ETCD_QUOTA_BACKEND_BYTES, value: '8589934592'}]}";
    for (main, worst) in [("", "warning"), (raised, "ok")] {
        let large: Damage = |account| metadata(account, "a").size_bytes = 5 << 29;
        assert_eq!(with_kops(&[("22T07:15", None)], main, large).worst.as_str(), worst);
    }
    for (percent, expected) in [(79, ""), (81, "etcd_warning")] {
        assert_eq!(found(|account| metadata(account, "a").size_bytes = (2 << 30) / 100 * percent), expected);
    }
}
