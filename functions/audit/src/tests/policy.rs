//! The DLM policy, and unfinished restores.

use super::*;

#[test]
fn wrong_policies_and_restores() {
    assert_snapshot!(found(|account| account.policies.ours.clear()), @"policy_missing");
    assert_snapshot!(found(|account| account.policies.ours[0].state = "DISABLED".to_owned()), @"policy_missing");
    assert_snapshot!(found(|account| account.policies.ours.push(account.policies.ours[0].clone())), @"policy_unmanaged");
    // The second one isn't spare while the first one is stopped.
    assert_snapshot!(found(|account| {
        account.policies.ours.push(account.policies.ours[0].clone());
        account.policies.ours[0].state = "DISABLED".to_owned();
    }), @"policy_missing");
    let denied = AwsError { code: Some("AccessDenied".into()), ..AwsError::permanent("dlm:GetLifecyclePolicy", "") };
    assert_snapshot!(found(|account| drop(account.failures.insert(crate::model::source::Source::Dlm, denied))), @"policy_unmanaged");
    // Until it is adopted, a missed run matters, but tags don't.
    assert_snapshot!(found(|account| {
        account.policies.ours[0].tags.clear();
        remove_since(account, "vol", "21T12:00");
        tag_snapshots(account, "01T00:00", "SnapshotCreator", None);
    }), @"snapshot_missing, policy_unmanaged");

    let restore = |stage: Stage, at: &str| found(|account| restored(account, &[(stage, at)]));
    assert_snapshot!(restore(Stage::StartingEtcd, "22T07:00"), @"restore_unfinished");
    assert_snapshot!(restore(Stage::StartingEtcd, "22T07:01"), @"");
    assert_snapshot!(restore(Stage::StartingEtcd, "22T05:31"), @"restore_unfinished");
    assert_snapshot!(restore(Stage::CreatingVolumes, "22T05:31"), @"restore_unfinished");
    // After two hours without progress it has ended, as `status` says, and the cluster runs.
    assert_snapshot!(restore(Stage::CreatingVolumes, "22T05:30"), @"");
}

#[test]
fn a_policy_without_room_for_our_schedules() {
    let with = |ours: usize, all: usize, change: Damage| {
        text("a", |account| {
            schedules(account).truncate(ours);
            schedules(account).resize(all, Schedule::builder().name("Theirs").build());
            change(account);
        })
    };
    assert_snapshot!(with(0, 4, |_| {}), @r#"
    WARNING  policy_unmanaged
    The DLM policy policy-1 has no room for the schedule "Daily 2 week etcd snapshots", so DLM doesn't run it.
    Remove a schedule that you don't need. prune can then delete its snapshots.
    More: etcd-backup explain policy_unmanaged

    WARNING  policy_unmanaged
    The DLM policy policy-1 has no room for the schedule "Hourly etcd snapshots", so DLM doesn't run it.
    Remove a schedule that you don't need. prune can then delete its snapshots.
    If you need no hourly snapshots, set the stack's parameter HourlyRetainCount to 0 instead.
    More: etcd-backup explain policy_unmanaged
    "#);
    assert_eq!(with(1, 4, |_| {}).matches("no room").count(), 1);
    assert_snapshot!(with(2, 4, |_| {}), @"");
    assert_snapshot!(with(1, 3, |_| {}), @"");
    assert!(!with(0, 4, |account| account.policies.ours[0].tags.clear()).contains("no room"));
}

/// Somebody else's policy takes snapshots of all etcd volumes, and ours has failed.
#[test]
fn another_policy_is_enough_if_there_are_volumes() {
    let with_other = |account: &mut Account| {
        let mut other = account.policies.ours[0].clone();
        other.tags.clear();
        account.policies.others.push(other);
        account.policies.ours[0].state = "ERROR".to_owned();
    };
    assert_snapshot!(found(with_other), @"policy_unmanaged");
    // It runs in the evening.
    assert_snapshot!(found(|account| {
        with_other(account);
        remove_since(account, "vol", "21T23:45");
    }), @"policy_unmanaged");
    // It may be for anything. Nobody must be told to take it over.
    assert_snapshot!(found(|account| {
        with_other(account);
        account.volumes.clear();
        account.snapshots.clear();
        account.records.clear();
    }), @"policy_missing, cluster_missing");
}

#[test]
fn advice_on_policies_and_restores() {
    assert_snapshot!(text("a", |account| account.policies.ours.clear()), @r#"
    CRITICAL  policy_missing
    Nothing takes snapshots of the etcd volumes, because Data Lifecycle Manager (DLM) has no policy "etcd data lifecycle policy".
    Create it. If other volumes use the role dlm-lifecycle-role, first give the parameter RoleName another name:
    etcd-backup converge --region eu-west-2
    More: etcd-backup explain policy_missing
    "#);
    assert_snapshot!(text("a", |account| {
        account.policies.ours[0].state = "ERROR".to_owned();
        account.policies.ours[0].status_message = "The role can't be assumed.".to_owned();
    }), @"
    CRITICAL  policy_missing
    The DLM policy policy-1 takes no snapshots, because its state is ERROR. The role can't be assumed.
    Enable the DLM policy:
    etcd-backup converge --region eu-west-2
    More: etcd-backup explain policy_missing
    ");
    assert_snapshot!(text("a", |account| {
        account.policies.ours[0].tags.clear();
        let other = Policy { id: "policy-2".to_owned(), ..account.policies.ours[0].clone() };
        account.policies.ours.push(other);
    }), @"
    WARNING  policy_unmanaged
    converge doesn't manage the DLM policy policy-1 yet.
    See what converge would change. Only agree if Terraform doesn't manage it any more:
    etcd-backup converge --region eu-west-2
    More: etcd-backup explain policy_unmanaged

    WARNING  policy_unmanaged
    There is another DLM policy for the etcd volumes: policy-2. policy-1 is enough.
    If nobody needs policy-2, delete it. Its snapshots stay:
    aws dlm delete-lifecycle-policy --region eu-west-2 --policy-id policy-2
    More: etcd-backup explain policy_unmanaged
    ");
    assert_snapshot!(text("a", |account| {
        restored(account, &[(Stage::ReplacingControlPlane, "22T06:50")]);
        records(account).restores.entries[0].problem = Some(Problem::VolumesFailed([MemberKey::new("main", "a")].into(), [].into()));
    }), @"
    CRITICAL  k8s  restore_unfinished
    The restore r-1 of k8s began at 2026-11-22 06:50 UTC and is unfinished.
    See how to finish the restore. Until then, nobody may run kops update cluster, kops reconcile cluster or terraform apply:
    etcd-backup status k8s --region eu-west-2
    More: etcd-backup explain restore_unfinished
    ");
}
