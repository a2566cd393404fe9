//! Lost volumes, and their tags.

use super::*;

#[test]
fn wrong_volumes() {
    assert_snapshot!(found(|account| lose(account, &["vol-main-b"])), @"volume_missing main/b");
    assert_snapshot!(found(|account| volume_of(account, "vol-main-b").state = VolumeState::Error), @"volume_missing main/b");
    assert_snapshot!(found(|account| lose(account, &["vol-main"])), @"volume_missing main");
    // Weeks ago: there is no snapshot any more.
    assert_snapshot!(found(|account| {
        lose(account, &["vol-main"]);
        remove_since(account, "vol-main", "01T00:00");
    }), @"volume_missing main, not_restorable");
    assert_snapshot!(found_at("24T06:30", |account| lose(account, &["vol"])), @"volume_missing");
    assert_snapshot!(found_at("24T06:31", |account| lose(account, &["vol"])), @"volume_missing");
    assert_snapshot!(found(|account| {
        lose(account, &["vol-main-b"]);
        restored(account, &[(Stage::ReplacingControlPlane, "22T07:10")]);
    }), @"");

    assert_snapshot!(found(add_copy), @"volume_duplicated main/a");
    assert_snapshot!(found(|account| untag(account, "vol-main-a", ROLE_MASTER)), @"volume_not_targeted main/a");
    assert_snapshot!(found(|account| untag(account, "vol-main-a", NAME)), @"volume_tag_wrong main/a");
    assert_snapshot!(found(|account| untag(account, "vol-main-a", CLUSTER)), @"volume_tag_wrong main/a");
    assert_snapshot!(found(|account| tag(account, "vol-main-a", "kubernetes.io/cluster/x", "owned")), @"volume_tag_wrong main/a");
    assert_snapshot!(found(|account| tag(account, "vol-main-a", "k8s.io/etcd/main", "a")), @"volume_tag_wrong main/a");
    let untag_all = |account: &mut Account| {
        for id in ["vol-main-a", "vol-main-b", "vol-main-c"] {
            untag(account, id, "kubernetes.io/cluster/k8s");
        }
    };
    assert_snapshot!(found(untag_all), @"volume_tag_wrong main");
    // Old versions of kops don't write this tag.
    assert_snapshot!(found(|account| {
        untag_all(account);
        for snapshot in &mut account.snapshots {
            snapshot.tags.remove("kubernetes.io/cluster/k8s");
        }
    }), @"");
}

/// A volume belongs to its cluster even if the tags that name the cluster are wrong.
#[test]
fn an_audit_of_one_cluster_has_the_same_findings() {
    for (key, value) in [(CLUSTER, "k8s "), ("kubernetes.io/cluster/x", "owned")] {
        let found = found(|account| {
            tag(account, "vol-main-a", key, value);
            account.retain_clusters(&["k8s".into()].into());
        });
        assert_eq!(found, "volume_tag_wrong main/a");
    }
}

#[test]
fn control_plane_nodes_are_enough_to_miss_a_cluster() {
    assert_snapshot!(found(|account| {
        account.with_control_plane.insert("k8s".into(), 3);
        account.volumes.clear();
        account.snapshots.clear();
        has_no_backup(account);
    }), @"volume_missing");
}

#[test]
fn clusters_can_be_left_out() {
    let off = |volumes: &str| {
        audit_after(|account| {
            for volume in &mut account.volumes {
                if volume.id.as_str().starts_with(volumes) {
                    volume.tags.insert(OFF.to_owned(), "off".to_owned());
                }
            }
            account.snapshots.clear();
        })
    };
    assert_eq!((off("vol").worst.as_str(), off("vol").clusters.len()), ("ok", 0));
    let note = "\nk8s is not audited, because its volumes have the tag etcd-backup=off.";
    assert!(off("vol").text.ends_with(note));
    assert_eq!(off("vol-main").worst.as_str(), "critical");
    // The cluster was deleted. Its last snapshots have the tag, too.
    assert_snapshot!(found(|account| {
        lose(account, &["vol"]);
        for snapshot in &mut account.snapshots {
            let mut tags = (*snapshot.tags).clone();
            tags.insert(OFF.to_owned(), "off".to_owned());
            snapshot.tags = tags.into();
        }
    }), @"");
}

#[test]
fn blank_volumes_took_the_place_of_those_with_the_data() {
    let replace = |account: &mut Account| {
        for volume in &mut account.volumes {
            if volume.id.as_str().starts_with("vol-main") {
                volume.id = format!("{}-new", volume.id).into();
                volume.created = time("22T07:00");
            }
        }
    };
    assert_snapshot!(found(replace), @"volume_missing main");
    // DLM takes snapshots of the blank volumes. They are known to be blank.
    let back_up = |account: &mut Account, verification: &Verification| {
        replace(account);
        for member in ["a", "b", "c"] {
            let mut snapshot = account.snapshots[0].clone();
            snapshot.id = format!("snap-new-{member}").into();
            snapshot.volume_id = format!("vol-main-{member}-new").into();
            snapshot.started = time("22T07:20");
            let known = &mut records(account).verifications;
            known.insert(BackupId::Snapshot(snapshot.id.clone()), verification.clone());
            account.snapshots.push(snapshot);
        }
    };
    let blank = Verification::Damaged("The volume is blank: it has no filesystem.".to_owned().into());
    assert_snapshot!(found(|account| back_up(account, &blank)), @"volume_missing main");
    assert_snapshot!(found(|account| {
        replace(account);
        account.volumes.iter_mut().for_each(|volume| volume.is_from_snapshot = true);
        restored(account, &[(Stage::CreatingVolumes, "22T06:50"), (Stage::Done, "22T07:00")]);
    }), @"");
}

/// The advice depends on how many members are left.
#[test]
fn advice_on_lost_volumes() {
    assert_snapshot!(text("a,b,c", |account| lose(account, &["vol-main-b"])), @"
    CRITICAL  k8s  volume_missing
    main/b of k8s has no volume.
    The other members have all the data, so don't restore while kubectl works. Replace the member before another one fails.
    More: etcd-backup explain one-lost-member
    ");
    assert_snapshot!(text("a,b,c,d,e", |account| lose(account, &["vol-main-b", "vol-main-d"])), @"
    CRITICAL  k8s  volume_missing
    main/b of k8s has no volume.
    The same applies to main/d.
    The other members have all the data, so don't restore while kubectl works. Replace the member before another one fails.
    More: etcd-backup explain one-lost-member
    ");
    assert_snapshot!(text("a,b,c", |account| lose(account, &["vol-main-b", "vol-main-c", "vol-events-c"])), @"
    CRITICAL  k8s  volume_missing
    main/b of k8s has no volume, so etcd has lost its quorum.
    The same applies to main/c, events/c.
    Restore the cluster. Until that is done, nobody may run kops update cluster, kops reconcile cluster or terraform apply. This shows the plan:
    etcd-backup restore k8s --dry-run --region eu-west-2
    More: etcd-backup explain volume_missing
    ");
    assert_snapshot!(text("a", |account| lose(account, &["vol-main"])), @"
    CRITICAL  k8s  volume_missing
    The etcd cluster main of k8s has no volumes.
    Restore the cluster. Until that is done, nobody may run kops update cluster, kops reconcile cluster or terraform apply. This shows the plan:
    etcd-backup restore k8s --dry-run --region eu-west-2
    More: etcd-backup explain volume_missing
    ");
    assert_snapshot!(text("a,b,c", |account| { account.with_control_plane.insert("k8s".into(), 3); lose(account, &["vol"]); }), @"
    CRITICAL  k8s  volume_missing
    k8s is down. It has no etcd volumes any more. It has 120 backups, the newest from 2026-11-22 06:30 UTC.
    Restore the cluster. Until that is done, nobody may run kops update cluster, kops reconcile cluster or terraform apply. This shows the plan:
    etcd-backup restore k8s --dry-run --region eu-west-2
    More: etcd-backup explain volume_missing
    ");
    assert_snapshot!(text("a,b,c", |account| volume_of(account, "vol-main-b").state = VolumeState::Error), @r#"
    CRITICAL  k8s  volume_missing
    main/b of k8s has a failed volume.
    kops takes a failed volume for a working one. Remove its tags, and audit again:
    aws ec2 delete-tags --region eu-west-2 --resources vol-main-b --tags '[{"Key":"Name"},{"Key":"k8s.io/etcd/main"},{"Key":"k8s.io/role/master"}]'
    More: etcd-backup explain one-lost-member
    "#);
    assert_snapshot!(text("a,b,c", |account| {
        volume_of(account, "vol-main-b").attachment.as_mut().unwrap().delete_on_termination = true;
    }), @r#"
    CRITICAL  k8s  volume_would_be_deleted
    EC2 deletes vol-main-b (main/b of k8s) as soon as its control-plane node i-b is replaced.
    Keep the volume:
    aws ec2 modify-instance-attribute --region eu-west-2 --instance-id i-b --block-device-mappings '[{"DeviceName":"/dev/xvdu","Ebs":{"DeleteOnTermination":false}}]'
    More: etcd-backup explain volume_would_be_deleted
    "#);
}

#[test]
fn advice_on_wrong_tags() {
    assert_snapshot!(text("a,b,c", |account| tag(account, "vol-main-a", CLUSTER, "k8s ")), @r#"
    WARNING  k8s  volume_tag_wrong
    Control-plane nodes or kops may not find vol-main-a (main/a of k8s): the tag KubernetesCluster is "k8s " instead of "k8s".
    Correct the volume's tags:
    aws ec2 create-tags --region eu-west-2 --resources vol-main-a --tags '[{"Key":"KubernetesCluster","Value":"k8s"}]'
    More: etcd-backup explain volume_tag_wrong
    "#);
    assert_snapshot!(text("a,b,c", |account| tag(account, "vol-main-a", "kubernetes.io/cluster/x", "owned")), @r#"
    WARNING  k8s  volume_tag_wrong
    Control-plane nodes or kops may not find vol-main-a (main/a of k8s): the tag kubernetes.io/cluster/x must not be there.
    Correct the volume's tags:
    aws ec2 delete-tags --region eu-west-2 --resources vol-main-a --tags '[{"Key":"kubernetes.io/cluster/x"}]'
    More: etcd-backup explain volume_tag_wrong
    "#);
    assert_snapshot!(text("a,b,c", |account| untag(account, "vol-main-a", ROLE_MASTER)), @r#"
    CRITICAL  k8s  volume_not_targeted
    DLM takes no snapshots of vol-main-a (main/a of k8s), because it lacks the tag k8s.io/role/master=1.
    Add the tag again:
    aws ec2 create-tags --region eu-west-2 --resources vol-main-a --tags '[{"Key":"k8s.io/role/master","Value":"1"}]'
    More: etcd-backup explain volume_not_targeted
    "#);
    assert_snapshot!(text("a,b,c", |account| {
        tag(account, "vol-main-a", "k8s.io/etcd/main", "a");
        untag(account, "vol-main-a", NAME);
    }), @r#"
    WARNING  k8s  volume_tag_wrong
    Control-plane nodes or kops may not find vol-main-a (main/a of k8s): the tag Name is missing, and the tag k8s.io/etcd/main is "a" instead of "a/a,b,c".
    Correct the volume's tags:
    aws ec2 create-tags --region eu-west-2 --resources vol-main-a --tags '[{"Key":"Name","Value":"a.etcd-main.k8s"},{"Key":"k8s.io/etcd/main","Value":"a/a,b,c"}]'
    More: etcd-backup explain volume_tag_wrong
    "#);
    assert_snapshot!(text("a,b,c", add_copy), @r#"
    CRITICAL  k8s  volume_duplicated
    main/a of k8s has several volumes: vol-main-a (attached to i-a, created 1970-01-01 00:00 UTC, data of 2026-11-22 06:30 UTC), vol-copy (not attached, created 2026-11-22 07:00 UTC, probably still blank). Its control-plane node may attach any of them.
    Don't keep vol-copy (main/a, created 2026-11-22 07:00 UTC, probably still blank).
    To keep vol-main-a (main/a, attached, created 1970-01-01 00:00 UTC, data of 2026-11-22 06:30 UTC):
    aws ec2 delete-tags --region eu-west-2 --resources vol-copy --tags '[{"Key":"Name"},{"Key":"k8s.io/etcd/main"},{"Key":"k8s.io/role/master"}]'
    More: etcd-backup explain volume_duplicated
    "#);
    assert_snapshot!(text("a,b,c", |account| {
        // DLM has copied the wrong tag to the snapshots.
        tag(account, "vol-main-a", "k8s.io/etcd/main", "a");
        remove_since(account, "vol-main-a", "22T06:00");
    }), @r#"
    CRITICAL  k8s  volume_tag_wrong
    Control-plane nodes or kops may not find vol-main-a (main/a of k8s): the tag k8s.io/etcd/main is "a" instead of "a/a,b,c". So main/a of k8s has no snapshot since the run of 2026-11-22 06:00 UTC.
    Correct the volume's tags:
    aws ec2 create-tags --region eu-west-2 --resources vol-main-a --tags '[{"Key":"k8s.io/etcd/main","Value":"a/a,b,c"}]'
    More: etcd-backup explain volume_tag_wrong
    "#);
}

#[test]
fn advice_on_a_volume_that_names_two_members() {
    assert_snapshot!(text("a,b,c", |account| tag(account, "vol-main-a", NAME, "b.etcd-main.k8s")), @"
    CRITICAL  k8s  volume_missing
    main/a of k8s has no volume.
    The Name of vol-main-a says main/b, but its etcd tag says main/a. Before anybody runs kops or replaces a node, find out whose data it has, correct the wrong tag, and audit again.
    Only if a volume is still missing then:
    The other members have all the data, so don't restore while kubectl works. Replace the member before another one fails.
    More: etcd-backup explain volume_tag_wrong

    CRITICAL  k8s  volume_duplicated
    main/b of k8s has several volumes: vol-main-a (attached to i-a, created 1970-01-01 00:00 UTC), vol-main-b (attached to i-b, created 1970-01-01 00:00 UTC, data of 2026-11-22 06:30 UTC). Its control-plane node may attach any of them.
    The Name of vol-main-a says main/b, but its etcd tag says main/a. Before anybody runs kops or replaces a node, find out whose data it has, correct the wrong tag, and audit again.
    More: etcd-backup explain volume_tag_wrong

    WARNING  k8s  volume_tag_wrong
    Control-plane nodes or kops may not find vol-main-a: its tags name two members.
    The Name of vol-main-a says main/b, but its etcd tag says main/a. Before anybody runs kops or replaces a node, find out whose data it has, correct the wrong tag, and audit again.
    More: etcd-backup explain volume_tag_wrong
    ");
    // A detached volume doesn't change the advice of other findings.
    let text = text("a,b,c", |account| {
        add_copy(account);
        tag(account, "vol-copy", NAME, "b.etcd-main.k8s");
        lose(account, &["vol-main-c"]);
    });
    assert!(text.contains("To keep vol-main-b (") && !text.contains("Only if"), "{text}");
}
