//! The tags of snapshots.

use super::*;

#[test]
fn snapshot_tag_wrong() {
    let untag = |key: &'static str| {
        move |account: &mut Account| {
            let latest = snapshot_of(account, "snap-main-a-22-06-30");
            let mut tags = (*latest.tags).clone();
            tags.remove(key).unwrap();
            latest.tags = tags.into();
        }
    };
    assert_snapshot!(found(untag("SnapshotCreator")), @"snapshot_tag_wrong main/a");
    assert_snapshot!(found(untag(CLUSTER)), @"snapshot_tag_wrong main/a");
    assert_snapshot!(found(untag("k8s.io/etcd/main")), @"snapshot_tag_wrong main/a");
    assert_snapshot!(found(untag(NAME)), @"snapshot_tag_wrong main/a");
    assert_snapshot!(found(untag("kubernetes.io/cluster/k8s")), @"");
    for (key, expected) in [(CLUSTER, "snapshot_tag_wrong main/a"), ("SnapshotCreator", "")] {
        let found = found(|account| {
            untag(key)(account);
            account.policies.ours[0].modified = time("22T06:31");
        });
        assert_eq!(found, expected);
    }
}

#[test]
fn tags_of_older_snapshots() {
    for (changes, corrected) in [
        // A restore doesn't find these.
        ("k8s.io/etcd/main", Some("k8s.io/etcd/main")),
        ("k8s.io/etcd/main=wrong k8s.io/role/master=0", Some("k8s.io/etcd/main and k8s.io/role/master")),
        ("KubernetesCluster=wrong SnapshotCreator", Some(CLUSTER)),
        // It finds these.
        ("KubernetesCluster Name k8s.io/role/master", Some("KubernetesCluster and Name and k8s.io/role/master")),
        ("KubernetesCluster Name=keep", Some(CLUSTER)),
        ("Name=keep k8s.io/role/master=0 SnapshotCreator", Some(ROLE_MASTER)),
        ("Name=keep SnapshotCreator", None),
        ("k8s.io/etcd/main=b/a,b,c", None),
        ("k8s.io/etcd/main k8s.io/etcd/events=a/a,b,c", None),
    ] {
        let audit = audit_after(|account| retag(snapshot_of(account, "snap-main-a-20-06-00"), changes));
        let place = "snap-main-a-20-06-00 of vol-main-a (main/a of k8s)";
        let expected = corrected.map(|keys| format!("The tag {keys} is missing or wrong on these snapshots: {place}."));
        let messages = audit.findings.iter().map(|finding| finding.message.to_string());
        assert_eq!(Vec::from_iter(messages), Vec::from_iter(expected), "{changes}");
    }
}

/// The keys of the tags that the findings correct after a change of a healthy cluster.
fn corrected_keys(change: impl FnOnce(&mut Account)) -> String {
    audit_after(change).findings.iter().map(keys).collect()
}

fn keys(finding: &Finding) -> String {
    let Cause::SnapshotTags(keys) = &finding.cause else { panic!("{finding:?}") };
    keys.join(" ")
}

#[test]
fn tags_of_the_newest_daily_snapshot_if_an_hourly_one_is_newer() {
    // The changes of its tags, and the last change of the policy.
    for (changes, modified, expected) in [
        ("SnapshotCreator", "01T00:00", "SnapshotCreator"),
        ("SnapshotCreator=me Name=keep", "01T00:00", "SnapshotCreator"),
        ("SnapshotCreator", "22T06:01", ""),
        ("Name=keep", "01T00:00", ""),
        ("k8s.io/etcd/main=b/a,b,c", "01T00:00", ""),
    ] {
        let keys = corrected_keys(|account| {
            retag(snapshot_of(account, "snap-main-a-22-06-00"), changes);
            account.policies.ours[0].modified = time(modified);
        });
        assert_eq!(keys, expected, "{changes} {modified}");
    }
}

#[test]
fn tags_of_snapshots_from_other_schedules() {
    for (schedule, changes, expected) in [
        ("Renamed", "k8s.io/etcd/main Name SnapshotCreator", "Name k8s.io/etcd/main"),
        ("Renamed", "Name k8s.io/role/master=0 SnapshotCreator", ""),
        (
            "Renamed",
            "k8s.io/etcd/main kubernetes.io/cluster/k8s KubernetesCluster=prod Name=keep k8s.io/role/master=0",
            "KubernetesCluster k8s.io/etcd/main k8s.io/role/master",
        ),
        ("Monthly", "k8s.io/etcd/main Name SnapshotCreator", ""),
    ] {
        let keys = corrected_keys(|account| {
            schedules(account).push(Schedule::builder().name("Monthly").build());
            let mut other = snapshot(&account.volumes[0], schedule, time("22T07:00"));
            retag(&mut other, changes);
            account.snapshots.push(other);
        });
        assert_eq!(keys, expected, "{schedule} {changes}");
    }
}

#[test]
fn a_hidden_snapshot_stays_hidden_if_another_volume_may_have_been_in_use() {
    for (changes, other, started, expected) in [
        ("k8s.io/etcd/main", "vol-other", "21T06:00", ""),
        ("k8s.io/etcd/main", "vol-other", "20T05:30", ""),
        ("k8s.io/etcd/main", "vol-other", "20T05:29", "snapshot_tag_wrong main/a"),
        ("k8s.io/etcd/main", "vol-ffffffff", "21T06:00", "snapshot_tag_wrong main/a"),
        (NAME, "vol-other", "21T06:00", "snapshot_tag_wrong main/a"),
    ] {
        let found = found(|account| {
            retag(snapshot_of(account, "snap-main-a-20-06-00"), changes);
            let other = Volume { id: other.into(), ..volume("main", "a", "a,b,c") };
            account.snapshots.push(snapshot(&other, SCHEDULE_NAME, time(started)));
        });
        assert_eq!(found, expected, "{changes} {other} {started}");
    }
}

#[test]
fn only_the_tag_that_hides_the_new_snapshots_is_critical() {
    let audit = audit_after(|account| {
        tag_snapshots(account, "22T06:00", "k8s.io/etcd/main", None);
        retag(snapshot_of(account, "snap-main-a-20-06-00"), NAME);
    });
    let causes = Vec::from_iter(audit.findings.iter().map(|one| (one.severity, keys(one))));
    assert_eq!(causes, [(Severity::Critical, "k8s.io/etcd/main".into()), (Severity::Warning, NAME.into())]);
}

#[test]
fn a_command_tags_at_most_1000_snapshots() {
    let audit = audit_after(|account| {
        for minute in 0..1_001 {
            let started = time("01T00:00") + SignedDuration::from_mins(minute);
            let mut old = snapshot(&account.volumes[0], SCHEDULE_NAME, started);
            retag(&mut old, NAME);
            account.snapshots.push(old);
        }
    });
    let finding = audit.findings.iter().find(|one| one.kind() == kind::Kind::SnapshotTagWrong).unwrap();
    assert_eq!(finding.volume_id, Some("vol-main-a".into()));
    assert_eq!(finding.next_step.to_string().matches("snap-").count(), 1_000);
}
