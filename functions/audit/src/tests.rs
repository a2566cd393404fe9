//! Each test starts from a healthy cluster, breaks one thing and compares the findings.
//!
//! The text after `@` is the expected result. If it differs, the test shows the actual one.

mod truth;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};

use aws_sdk_dlm::types::{CreateRule, PolicyDetails, RetainRule, Schedule, Tag};
use etcd_backup_aws::dlm::{MANAGED_BY, Policies, Policy};
use etcd_backup_core::backup::{Backup, BackupError, BackupMetadata, Doubtful, Fault, Source, Verification};
use etcd_backup_core::cluster::tags::{
    CLUSTER, CLUSTER_OWNED, DLM_POLICY, DLM_SCHEDULE, ETCD, NAME, OFF, ROLE_MASTER, Tags,
};
use etcd_backup_core::cluster::{Attachment, Snapshot, SnapshotState, Volume, VolumeKind, VolumeState};
use etcd_backup_core::dlm::{HOURLY_SCHEDULE_NAME, SCHEDULE_NAME};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::ids::{BackupId, MemberKey};
use etcd_backup_core::lock::{Lock, LockMode};
use etcd_backup_core::restore::{
    Action, Check, DailyRun, Event as RestoreEvent, Obstacle, Plan, Problem, Restore, Stage, Warning,
};
use etcd_backup_core::shell::Shell;
use etcd_backup_core::state_store::{BackupStore, CREATED, S3Prefix, SPEC, Spec, StateStore};
use etcd_backup_records::Remembered;
use insta::assert_snapshot;
use jiff::SignedDuration;
use serde_json::json;

use super::finding::Finding;
use super::*;

/// Breaks a healthy cluster.
type Damage = fn(&mut Account);

const NOW: &str = "22T07:30";
static SHELL: LazyLock<Shell> = LazyLock::new(|| Shell::new("eu-west-2".to_owned()));

/// A time in November 2026, written `22T06:00`.
fn time(text: &str) -> Timestamp {
    format!("2026-11-{text}:00Z").parse().unwrap()
}

/// The cluster `k8s`.
///
/// DLM has taken a snapshot of each volume at 06:00 of the last 15 days, and at half past each of the last 25 hours. It
/// has not deleted the oldest ones yet. The daily check has read the latest ones of `main`.
fn healthy(members: &str) -> Account {
    let schedule = |name, hours, start: &str, count| {
        Schedule::builder()
            .name(name)
            .create_rule(CreateRule::builder().interval(hours).times(start).build())
            .retain_rule(RetainRule::builder().count(count).build())
            .copy_tags(true)
            .tags_to_add(Tag::builder().key("SnapshotCreator").value("DLM").build())
            .build()
    };
    let policy = Policy {
        id: "policy-1".to_owned(),
        description: String::new(),
        state: "ENABLED".to_owned(),
        status_message: String::new(),
        created: Timestamp::UNIX_EPOCH,
        modified: Timestamp::UNIX_EPOCH,
        role_arn: String::new(),
        tags: Tags::from([(MANAGED_BY.0.to_owned(), MANAGED_BY.1.to_owned())]),
        details: PolicyDetails::builder()
            .target_tags(Tag::builder().key(ROLE_MASTER).value("1").build())
            .schedules(schedule(SCHEDULE_NAME, 24, "06:00", 14))
            .schedules(schedule(HOURLY_SCHEDULE_NAME, 1, "06:30", 24))
            .build(),
    };
    let keys = members.split(',').flat_map(|member| [("main", member), ("events", member)]);
    let volumes: Vec<Volume> = keys.map(|(etcd, member)| volume(etcd, member, members)).collect();
    let mut snapshots = Vec::new();
    for volume in &volumes {
        for day in 8..=22 {
            snapshots.push(snapshot(volume, SCHEDULE_NAME, time(&format!("{day:02}T06:00"))));
        }
        for hour in 0..25 {
            let started = time("22T06:30") - SignedDuration::from_hours(hour);
            snapshots.push(snapshot(volume, HOURLY_SCHEDULE_NAME, started));
        }
    }
    let latest = snapshots
        .iter()
        .filter(|snapshot| snapshot.started == time("22T06:30") && snapshot.volume_id.as_str().contains("main"));
    let known = latest.map(|snapshot| {
        let metadata = BackupMetadata {
            data_at: snapshot.started,
            has_leases: true,
            revision: 900_000,
            member_ids: vec![1, 2, 3],
            ..BackupMetadata::default()
        };
        (BackupId::Snapshot(snapshot.id.clone()), Verification::Good(metadata))
    });
    let known: BTreeMap<BackupId, Verification> = known.collect();
    let mut account = Account {
        policies: Policies { ours: vec![policy], ..Policies::default() },
        snapshots,
        volumes,
        ..Account::default()
    };
    records(&mut account).verifications = known;
    let plan = plan("22T07:00");
    records(&mut account).check = Some(Check { event: plan.event.clone(), began_at: plan.began_at, outcome: Ok(plan) });
    account
}

fn records(account: &mut Account) -> &mut Remembered {
    account.records.entry("k8s".into()).or_default()
}

/// What was found in the latest snapshot of a member of `main`.
fn metadata<'a>(account: &'a mut Account, member: &str) -> &'a mut BackupMetadata {
    let known = &mut records(account).verifications;
    let id = format!("snap-main-{member}-22-06-30");
    match known.get_mut(&BackupId::Snapshot(id.into())) {
        Some(Verification::Good(metadata)) => metadata,
        other => panic!("{other:?}"),
    }
}

fn volume(etcd_cluster: &str, member: &str, members: &str) -> Volume {
    let tags = [
        (CLUSTER, "k8s"),
        (&format!("{CLUSTER_OWNED}k8s"), "owned"),
        (ROLE_MASTER, "1"),
        (NAME, &format!("{member}.etcd-{etcd_cluster}.k8s")),
        (&format!("{ETCD}{etcd_cluster}"), &format!("{member}/{members}")),
    ];
    Volume {
        is_from_snapshot: false,
        id: format!("vol-{etcd_cluster}-{member}").into(),
        state: VolumeState::Usable,
        created: Timestamp::UNIX_EPOCH,
        zone: format!("eu-west-2{member}"),
        kind: VolumeKind { size_gib: 20, volume_type: "gp3".to_owned(), iops: None, throughput: None },
        encryption: None,
        attachment: Some(Attachment {
            instance: format!("i-{member}").as_str().into(),
            device: "/dev/xvdu".to_owned(),
            delete_on_termination: false,
            since: Timestamp::UNIX_EPOCH,
        }),
        tags: tags.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
    }
}

/// A snapshot as DLM takes it.
fn snapshot(volume: &Volume, schedule: &str, started: Timestamp) -> Snapshot {
    let mut tags = volume.tags.clone();
    let added = [(DLM_POLICY, "policy-1"), (DLM_SCHEDULE, schedule), ("SnapshotCreator", "DLM")];
    tags.extend(added.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())));
    Snapshot {
        id: format!("snap-{}-{}", &volume.id.as_str()[4..], started.strftime("%d-%H-%M")).into(),
        volume_id: volume.id.clone(),
        state: SnapshotState::Completed,
        started,
        size_gib: 20,
        encryption: None,
        tags: tags.into(),
    }
}

/// A plan of this time, with a backup of the same time.
fn plan(at: &str) -> Plan {
    Plan {
        id: "r-1".into(),
        event: RestoreEvent::new(Action::Plan, &"k8s".into()),
        began_at: time(at),
        made_at: time(at),
        backup: Backup {
            id: BackupId::Snapshot("snap-1".into()),
            at: time(at),
            source: Source::Volume("vol-main-a".into()),
            member: None,
            is_pending: false,
        },
        data: None,
        members: BTreeMap::new(),
        control_plane_nodes: BTreeSet::new(),
        bad_backups: Default::default(),
        has_unfilled_member: false,
        is_other_cluster: false,
        surviving_data: None,
        warnings: Vec::new(),
        unchecked: Vec::new(),
        state: etcd_backup_core::state::ClusterState::Lost,
    }
}

/// Adds a restore with these stages.
fn restored(account: &mut Account, stages: &[(Stage, &str)]) {
    let mut restore = Restore::new(plan(stages[0].1), time(stages[0].1));
    for (stage, at) in stages {
        restore.begin_stage(*stage, time(at));
    }
    records(account).restores.add(restore);
}

fn audit(account: &Account, now: &str) -> Audit {
    let table = |name: &str| (name == "RESTORES_TABLE").then(|| "restores".to_owned());
    let settings = Settings::read(&table).unwrap();
    let context = Context::new(&settings, &SHELL, time(now), account);
    audit_in(&context)
}

fn audit_in(context: &Context) -> Audit {
    let audit = text::with_screen(Audit::new(context, &rules::run(context)), context, "123456789012");
    truth::assert_consistent(&audit);
    audit
}

fn audit_after(change: impl FnOnce(&mut Account)) -> Audit {
    let mut account = healthy("a,b,c");
    change(&mut account);
    audit(&account, NOW)
}

/// What is found now after a change of a healthy cluster: `snapshot_missing main/b`.
fn found(change: impl FnOnce(&mut Account)) -> String {
    found_at(NOW, change)
}

fn found_at(now: &str, change: impl FnOnce(&mut Account)) -> String {
    let mut account = healthy("a,b,c");
    change(&mut account);
    let audit = audit(&account, now);
    let places = audit.findings.iter().map(|finding| {
        let kind: &str = finding.kind.into();
        let etcd_cluster = finding.etcd_cluster.iter().map(|name| format!(" {name}"));
        let member = finding.member.iter().map(|name| format!("/{name}"));
        [kind.to_owned()].into_iter().chain(etcd_cluster).chain(member).collect::<String>()
    });
    places.collect::<Vec<_>>().join(", ")
}

/// The text of the findings after a change of a healthy cluster, and what to do.
fn text(members: &str, change: impl FnOnce(&mut Account)) -> String {
    let mut account = healthy(members);
    change(&mut account);
    let text = audit(&account, NOW).text;
    text.split("\n\n").filter(|paragraph| paragraph.contains("\nMore: ")).collect::<Vec<_>>().join("\n\n")
}

fn volume_of<'a>(account: &'a mut Account, id: &str) -> &'a mut Volume {
    account.volumes.iter_mut().find(|volume| volume.id.as_str() == id).unwrap()
}

fn tag(account: &mut Account, id: &str, key: &str, value: &str) {
    volume_of(account, id).tags.insert(key.to_owned(), value.to_owned());
}

fn untag(account: &mut Account, id: &str, key: &str) {
    volume_of(account, id).tags.remove(key).unwrap();
}

/// Removes volumes whose ids start like this.
fn lose(account: &mut Account, volumes: &[&str]) {
    let is_lost = |volume: &Volume| volumes.iter().any(|id| volume.id.as_str().starts_with(id));
    account.volumes.retain(|volume| !is_lost(volume));
}

/// Removes the snapshots of these volumes from this time on.
fn remove_since(account: &mut Account, volumes: &str, since: &str) {
    let is_removed =
        |snapshot: &Snapshot| snapshot.volume_id.as_str().starts_with(volumes) && snapshot.started >= time(since);
    account.snapshots.retain(|snapshot| !is_removed(snapshot));
}

/// Removes a volume's snapshots of a schedule from before this time.
fn remove_before(account: &mut Account, volume: &str, schedule: &str, before: &str) {
    let is_removed = |snapshot: &Snapshot| {
        snapshot.volume_id.as_str() == volume
            && snapshot.started < time(before)
            && snapshot.tags[DLM_SCHEDULE] == schedule
    };
    account.snapshots.retain(|snapshot| !is_removed(snapshot));
}

/// Changes the tags of all snapshots from this time on; `None` removes the tag.
fn tag_snapshots(account: &mut Account, since: &str, key: &str, value: Option<&str>) {
    for snapshot in &mut account.snapshots {
        if snapshot.started >= time(since) && (value.is_none() || snapshot.tags.contains_key(key)) {
            let mut tags = (*snapshot.tags).clone();
            match value {
                Some(value) => tags.insert(key.to_owned(), value.to_owned()),
                None => tags.remove(key),
            };
            snapshot.tags = tags.into();
        }
    }
}

fn snapshot_of<'a>(account: &'a mut Account, id: &str) -> &'a mut Snapshot {
    account.snapshots.iter_mut().find(|snapshot| snapshot.id.as_str() == id).unwrap()
}

/// Adds a second volume of the member `main/a`.
fn add_copy(account: &mut Account) {
    account.volumes.push(Volume {
        id: "vol-copy".into(),
        attachment: None,
        created: time("22T07:00"),
        ..volume("main", "a", "a,b,c")
    });
}

#[test]
fn a_healthy_cluster_has_no_findings() {
    for members in ["a", "a,b,c", "a,b,c,d,e"] {
        let account = healthy(members);
        for now in ["20T07:30", "22T06:00", "22T07:29", NOW] {
            assert_eq!(audit(&account, now).worst.as_str(), "ok", "{members} {now}");
        }
    }
    let audit = audit(&healthy("a,b,c"), NOW);
    let cluster = &audit.clusters[0];
    assert_eq!((cluster.volumes, cluster.backups), (6, 3 * 40));
    assert_eq!(cluster.latest_backup, Some(time("22T06:30")));
}

#[test]
fn missing_snapshots() {
    let without_main_b = |account: &mut Account| remove_since(account, "vol-main-b", "22T06:00");
    assert_snapshot!(found(without_main_b), @"snapshot_missing main/b");
    assert_snapshot!(found_at("22T07:29", without_main_b), @"");
    assert_snapshot!(found(|account| remove_since(account, "vol-main-b", "22T06:30")), @"");
    assert_snapshot!(found(|account| {
        remove_since(account, "vol-main-b", "22T06:30");
        snapshot_of(account, "snap-main-b-22-06-00").state = SnapshotState::Error;
    }), @"snapshot_missing main/b");
    assert_snapshot!(found(|account| {
        remove_since(account, "vol-main-b", "22T06:30");
        snapshot_of(account, "snap-main-b-22-06-00").state = SnapshotState::Pending;
    }), @"snapshot_missing main/b");
    let events = audit_after(|account| remove_since(account, "vol-events", "22T06:00"));
    assert_eq!((events.worst.as_str(), events.findings.len()), ("warning", 1));

    // These changes explain it.
    let changes: [Damage; 5] = [
        |account| account.policies.ours[0].created = time("22T06:01"),
        |account| account.policies.ours[0].modified = time("22T06:01"),
        |account| volume_of(account, "vol-main-b").created = time("22T06:01"),
        |account| restored(account, &[(Stage::CreatingVolumes, "22T05:50"), (Stage::Done, "22T06:01")]),
        |account| restored(account, &[(Stage::CreatingVolumes, "22T07:10")]),
    ];
    for change in changes {
        assert_eq!(
            found(|account| {
                without_main_b(account);
                change(account);
            }),
            ""
        );
    }
    // These don't.
    assert_snapshot!(found(|account| {
        without_main_b(account);
        restored(account, &[(Stage::CreatingVolumes, "21T07:00")]);
        records(account).restores.entries[0].progressed_at = time("22T07:00");
    }), @"snapshot_missing main/b, restore_unfinished");
    assert_snapshot!(found(|account| {
        without_main_b(account);
        lose(account, &["vol-main-b"]);
    }), @"volume_missing main/b");

    // A changed policy doesn't explain a gap of more than 48 hours.
    let with_changed_policy = |since: &str| {
        found(|account| {
            account.policies.ours[0].modified = time("22T06:01");
            remove_since(account, "vol-main-b", since);
        })
    };
    assert_snapshot!(with_changed_policy("21T07:00"), @"");
    assert_snapshot!(with_changed_policy("21T06:00"), @"snapshot_missing main/b");
}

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
    // Old versions of kops don't write this tag.
    assert_snapshot!(found(|account| {
        for id in ["vol-main-a", "vol-main-b", "vol-main-c"] {
            untag(account, id, "kubernetes.io/cluster/k8s");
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
    assert_snapshot!(found(|account| account.dlm_failure = Some(denied)), @"policy_unmanaged");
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

fn schedules(account: &mut Account) -> &mut Vec<Schedule> {
    account.policies.ours[0].details.schedules.as_mut().unwrap()
}

#[test]
fn a_missed_run_of_a_policy_that_is_not_adopted() {
    let pages = |since: &str, change: Damage| {
        let found = found(|account| {
            account.policies.ours[0].tags.clear();
            remove_since(account, "vol", since);
            change(account);
        });
        found.contains("snapshot_missing")
    };
    assert!(pages("22T06:00", |_| {}));
    assert!(pages("22T06:00", |account| account.policies.ours[0].modified = time("22T04:59")));
    // With these, only a gap of 48 hours matters.
    let changes: [Damage; 4] = [
        |account| account.policies.ours[0].modified = time("22T05:00"),
        |account| schedules(account)[0].name = Some("Nightly".to_owned()),
        |account| schedules(account)[0].create_rule.as_mut().unwrap().times = None,
        target_other_volumes,
    ];
    for change in changes {
        assert_eq!((pages("21T07:00", change), pages("21T06:00", change)), (false, true));
    }
    // An adopted policy is only excused by a change after the run.
    assert_snapshot!(found(|account| {
        account.policies.ours[0].modified = time("22T05:59");
        remove_since(account, "vol", "22T06:00");
    }), @"snapshot_missing");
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

/// The latest check of the cluster.
fn check(account: &mut Account) -> &mut Check {
    records(account).check.as_mut().unwrap()
}

fn has_no_backup(account: &mut Account) {
    check(account).outcome = Err(Problem::Backup(BackupError::NoBackup(Box::default())));
}

#[test]
fn clusters_that_could_not_be_restored() {
    let severity = |problem: Problem| {
        let audit = audit_after(|account| check(account).outcome = Err(problem));
        let kinds: Vec<&str> = audit.findings.iter().map(|finding| finding.kind.into()).collect();
        format!("{} {}", audit.worst.as_str(), kinds.join(", "))
    };
    let doubtful = Doubtful::new(&plan(NOW).backup);
    assert_snapshot!(severity(Problem::Backup(BackupError::NoBackup(Box::default()))), @"critical not_restorable");
    assert_snapshot!(severity(Problem::Backup(BackupError::Doubtful(doubtful.into()))), @"critical not_restorable");
    assert_snapshot!(severity(Problem::ControlPlane([Obstacle::NoGroup].into_iter().collect())), @"critical not_restorable");
    assert_snapshot!(severity(Problem::Aws(AwsError::transient("ec2:DescribeVolumes", "throttled"))), @"warning not_restorable");
    assert_snapshot!(severity(Problem::CreationRefused(AwsError::permanent("ec2:CreateVolume", "denied"))), @"critical not_restorable");
    // Only a new check shows that the cause is gone.
    assert_snapshot!(severity(Problem::Duplicates(Default::default())), @"critical not_restorable");

    // A new cluster has no backup yet.
    assert_snapshot!(found(|account| {
        has_no_backup(account);
        account.snapshots.clear();
        account.volumes.iter_mut().for_each(|volume| volume.created = time("22T06:30"));
    }), @"");
    // The daily run has begun after the check. It has crashed if its lease has run out.
    let lease = |account: &mut Account, until: &str| {
        let run = DailyRun { began_at: time("22T07:10"), ..DailyRun::default() };
        records(account).daily_run.add(run);
        records(account).daily_run.leased_until = Some(time(until));
    };
    assert_snapshot!(found(|account| lease(account, "22T07:31")), @"");
    assert_snapshot!(found(|account| lease(account, "22T07:25")), @"not_restorable");
    // A crash doesn't hide that the check before it has failed.
    let after_refusal = audit_after(|account| {
        has_no_backup(account);
        lease(account, "22T07:25");
    });
    assert_eq!(after_refusal.clusters[0].restorable, Some(false));

    let last_check = |at: &str| found(|account| check(account).began_at = time(at));
    assert_snapshot!(last_check("20T07:30"), @"");
    assert_snapshot!(last_check("20T07:29"), @"not_restorable");
    assert_snapshot!(found(|account| records(account).check = None), @"not_restorable");
}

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
    let step = "The alarm CORRUPT may blame the wrong member, so replace none.";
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
    WARNING  k8s  etcd_warning
    main/a of k8s has lost writes, or is cut off: its snapshot from 2026-11-22 06:30 UTC has the revision 102, but that of main/b from 2026-11-22 06:30 UTC has 900000.
    The alarm CORRUPT may blame the wrong member, so replace none. Compare the members' hashes, as the runbook says.
    More: etcd-backup explain etcd_warning

    WARNING  k8s  etcd_warning
    main/c of k8s has a faulty copy of the data in its snapshot from 2026-11-22 06:30 UTC: etcd has raised the alarm CORRUPT for this member.
    The alarm CORRUPT may blame the wrong member, so replace none. Compare the members' hashes, as the runbook says.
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
        assert!(text.contains("Too few sound members") && !text.contains("delete-tags"), "{taken} {data}: {text}");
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
    store.spec = Spec::parse(&format!("spec: {{etcdClusters: [{{name: main, {main}}}]}}"));
    assert!(store.spec.is_some());
    audit(&account, NOW)
}

#[test]
fn backups_of_kops_only_look_fresh_if_they_may_be_good() {
    let good = Some(&Verification::Good(BackupMetadata::default()));
    let cut = Some(&Verification::Damaged("It is cut off.".to_owned()));
    for (backups, kinds, latest) in [
        ([("22T06:45", good), ("22T07:15", None), ("29T07:15", None)], "", "22T07:15"),
        ([("22T06:15", good), ("22T06:45", cut), ("22T07:15", None)], "", "22T07:15"),
        ([("21T06:45", good), ("22T06:45", cut), ("22T07:15", None)], "etcd_warning", "22T06:30"),
    ] {
        let audit = with_kops(&backups, "", |_| {});
        let found = audit.findings.iter().map(|one| <&str>::from(one.kind));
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

#[test]
fn bad_backups_are_a_finding_and_an_old_backup_is_none() {
    let mut old = plan("19T06:00");
    assert_snapshot!(found(|account| check(account).outcome = Ok(old.clone())), @"");
    old.bad_backups = [(plan(NOW).backup, Verification::Unreadable("denied".to_owned()))].into_iter().collect();
    assert_snapshot!(found(|account| check(account).outcome = Ok(old)), @"not_restorable");
}

#[test]
fn a_key_that_may_not_be_used_is_critical_although_there_is_a_plan() {
    let audit = audit_after(|account| {
        let error = AwsError::permanent("kms:Decrypt", "denied");
        let plan = check(account).outcome.as_mut().unwrap();
        plan.warnings = vec![Warning::KeyUnusable("key-1".to_owned(), error)];
    });
    assert_eq!(audit.worst.as_str(), "critical");
    assert_eq!(audit.clusters[0].restorable, Some(false));
    assert!(audit.findings[0].message.to_string().contains("the KMS key key-1: kms:Decrypt failed"));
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
fn one_cause_is_one_finding() {
    fn all(account: &mut Account, change: fn(&mut Volume)) {
        account.volumes.iter_mut().for_each(change);
    }
    let cases: [(Damage, &str); 8] = [
        (|account| remove_since(account, "vol", "19T00:00"), "snapshot_missing"),
        (|account| lose(account, &["vol-main-b", "vol-events-b"]), "volume_missing"),
        (|account| all(account, |one| drop(one.tags.remove(NAME))), "volume_tag_wrong"),
        (
            |account| all(account, |one| one.attachment.as_mut().unwrap().delete_on_termination = true),
            "volume_would_be_deleted",
        ),
        (
            |account| {
                account.policies.ours[0].state = "ERROR".to_owned();
                remove_since(account, "vol", "19T00:00");
            },
            "policy_missing",
        ),
        (
            |account| {
                all(account, |one| drop(one.tags.remove(ROLE_MASTER)));
                remove_since(account, "vol", "19T00:00");
            },
            "volume_not_targeted",
        ),
        (
            |account| {
                remove_before(account, "vol-main-a", SCHEDULE_NAME, "20T00:00");
                remove_before(account, "vol-main-a", HOURLY_SCHEDULE_NAME, "22T00:00");
            },
            "retention_wrong main/a",
        ),
        // These have two.
        (
            |account| {
                untag(account, "vol-main-a", ROLE_MASTER);
                remove_since(account, "vol-main", "22T00:00");
            },
            "snapshot_missing main, volume_not_targeted main/a",
        ),
    ];
    for (change, expected) in cases {
        assert_eq!(found(change), expected);
    }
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
    let blank = Verification::Damaged("The volume is blank.".to_owned());
    assert_snapshot!(found(|account| back_up(account, &blank)), @"volume_missing main");
    assert_snapshot!(found(|account| {
        replace(account);
        account.volumes.iter_mut().for_each(|volume| volume.is_from_snapshot = true);
        restored(account, &[(Stage::CreatingVolumes, "22T06:50"), (Stage::Done, "22T07:00")]);
    }), @"");
}

/// The findings if `main` has lost the volumes of these members, and has these files in the state store.
fn with_files(lost: &str, files: &[&str]) -> Vec<Finding> {
    let mut account = healthy("a,b,c");
    for member in lost.split(',') {
        lose(&mut account, &[&format!("vol-main-{member}")]);
    }
    add_backup_store(&mut account, files.iter().map(|file| (*file).to_owned()).collect());
    audit(&account, NOW).findings
}

fn add_backup_store(account: &mut Account, files: BTreeSet<String>) -> &mut StateStore {
    let store = account.state_stores.entry("k8s".into()).or_default();
    store.backup_stores.push(BackupStore {
        cluster: "k8s".into(),
        etcd_cluster: "main".into(),
        location: S3Prefix::parse("s3://store/k8s/backups/etcd/main").unwrap(),
        files,
        created_at: None,
        backup_interval: None,
        expirations: BTreeMap::new(),
    });
    store
}

#[test]
fn nothing_else_may_be_done_while_the_state_store_is_unsafe() {
    for lost in ["b", "a,b,c"] {
        let findings = with_files(lost, &["2026-11-22T07:15:00Z-000042/_etcd_backup.meta"]);
        let kinds: Vec<&str> = findings.iter().map(|finding| finding.kind.into()).collect();
        assert_eq!(kinds, ["state_store_unsafe", "volume_missing"]);
        assert_eq!(
            findings[1].next_step.to_string(),
            "First solve state_store_unsafe of k8s, because anything else could empty etcd. Then ask again:\n\
             etcd-backup audit k8s --region eu-west-2"
        );
    }
}

/// Without a quorum, etcd-manager makes no backups. Only a restore can solve that.
#[test]
fn old_backups_of_kops_do_not_hide_the_advice_to_restore() {
    let backup = "2026-11-20T07:15:00Z-000042/_etcd_backup.meta";
    let findings = with_files("a,b", &[backup, CREATED, SPEC]);
    assert_eq!(findings.len(), 1);
    assert!(findings[0].next_step.to_string().starts_with("Restore the cluster."));
}

#[test]
fn retention_wrong() {
    let daily =
        |before: &'static str| move |account: &mut Account| remove_before(account, "vol-main-a", SCHEDULE_NAME, before);
    let hourly = |before: &'static str| {
        move |account: &mut Account| remove_before(account, "vol-main-a", HOURLY_SCHEDULE_NAME, before)
    };
    // 3 and 4 of 14 are missing, and then 6 and 7 of 24.
    assert_snapshot!(found(daily("11T12:00")), @"");
    assert_snapshot!(found(daily("12T12:00")), @"retention_wrong main/a");
    assert_snapshot!(found(hourly("21T13:00")), @"");
    assert_snapshot!(found(hourly("21T14:00")), @"retention_wrong main/a");

    // The first of the last 14 runs was on the 9th. No run was due before a change.
    let changes: [fn(&mut Account, &str); 3] = [
        |account, at| volume_of(account, "vol-main-a").created = time(at),
        |account, at| account.policies.ours[0].modified = time(at),
        |account, at| restored(account, &[(Stage::CreatingVolumes, "01T00:00"), (Stage::Done, at)]),
    ];
    for change in changes {
        for (at, expected) in [("09T04:59", "retention_wrong main/a"), ("09T06:00", "")] {
            let found = found(|account| {
                daily("12T12:00")(account);
                change(account, at);
            });
            assert_eq!(found, expected);
        }
    }
    // DLM has begun the hourly schedule at its next start time.
    assert_snapshot!(found(|account| {
        account.policies.ours[0].modified = time("21T06:45");
        hourly("22T06:30")(account);
    }), @"");
}

/// Records the daily schedule, as an audit with `"changes"` does. Returns since when its runs are due.
fn record_daily(account: &mut Account) -> Option<Timestamp> {
    let settings = Settings::read(&|_| None).unwrap();
    account.recorded_daily = account.daily_to_record(account.recorded_daily.clone(), &settings);
    account.recorded_daily.as_ref().map(|daily| daily.since)
}

fn target_other_volumes(account: &mut Account) {
    account.policies.ours[0].details.target_tags.as_mut().unwrap()[0].key = Some("other".to_owned());
}

#[test]
fn since_when_the_daily_schedule_is_unchanged() {
    let (kept, anew) = (Some(Timestamp::UNIX_EPOCH), Some(time("21T12:00")));
    let disable: Damage = |a| a.policies.ours[0].state = "DISABLED".to_owned();
    let delete: Damage = |a| a.policies.ours.clear();
    let keep_28: Damage = |a| schedules(a)[0].retain_rule.as_mut().unwrap().count = Some(28);
    let keep_7: Damage = |a| schedules(a)[0].retain_rule.as_mut().unwrap().count = Some(7);
    let unmanage: Damage = |a| a.policies.ours[0].tags.clear();
    let record: Damage = |a| _ = record_daily(a);
    let two_weeks_before = Some(time("07T12:00"));
    let cases: [(&[Damage], _); 23] = [
        (&[|a| schedules(a).truncate(1)], kept),
        (&[unmanage], kept),
        (&[disable], kept),
        (&[delete, |a| a.dlm_failure = Some(AwsError::permanent("dlm:GetLifecyclePolicies", "no"))], kept),
        (&[|a| a.recorded_daily = None], anew),
        (&[|a| a.policies.ours[0].id = "policy-2".to_owned()], kept),
        (&[|a| schedules(a)[0].create_rule.as_mut().unwrap().interval = Some(12), keep_28], anew),
        (&[|a| schedules(a)[0].create_rule.as_mut().unwrap().times = Some(vec!["05:00".to_owned()])], anew),
        (&[keep_28], two_weeks_before),
        (&[keep_7], kept),
        (&[keep_7, unmanage], two_weeks_before),
        (&[keep_28, record, keep_7], two_weeks_before),
        (&[keep_7, record, keep_28], two_weeks_before),
        (&[unmanage, keep_7, record, keep_28], Some(time("14T12:00"))),
        // A raise is followed, even if it stays below the settings.
        (
            &[keep_7, |a| a.recorded_daily.as_mut().unwrap().retention = Some(SignedDuration::from_hours(72))],
            Some(time("18T12:00")),
        ),
        // converge doesn't set an age back.
        (
            &[|a| {
                schedules(a)[0].retain_rule =
                    Some(RetainRule::builder().interval(7).interval_unit("DAYS".into()).build())
            }],
            anew,
        ),
        (&[keep_28, disable], kept),
        (&[keep_28, target_other_volumes], anew),
        (&[target_other_volumes], anew),
        (&[target_other_volumes, disable], kept),
        (&[|a| a.policies.others = a.policies.ours.clone(), disable], None),
        (&[|a| schedules(a)[0].name = Some("Nightly".to_owned())], None),
        (&[delete], kept),
    ];
    for (number, (changes, expected)) in cases.into_iter().enumerate() {
        let mut account = healthy("a");
        record_daily(&mut account);
        account.policies.ours[0].modified = time("21T12:00");
        changes.iter().for_each(|change| change(&mut account));
        assert_eq!(record_daily(&mut account), expected, "case {number}");
    }
}

#[test]
fn the_recorded_time_only_replaces_that_of_the_policy_for_daily_runs() {
    let without_oldest = |schedule, change: Damage| {
        found(|account| {
            record_daily(account);
            account.policies.ours[0].modified = time("22T03:00");
            remove_before(account, "vol-main-a", schedule, "22T03:00");
            change(account);
        })
    };
    assert_snapshot!(without_oldest(SCHEDULE_NAME, |_| {}), @"retention_wrong main/a");
    assert_snapshot!(without_oldest(HOURLY_SCHEDULE_NAME, |_| {}), @"");
    assert_snapshot!(without_oldest(SCHEDULE_NAME, |a| volume_of(a, "vol-main-a").created = time("22T03:00")), @"");
    assert_snapshot!(without_oldest(SCHEDULE_NAME, |a| restored(a, &[(Stage::Done, "22T03:00")])), @"");
}

#[test]
fn retention_before_the_adoption() {
    let with_gap = |change: Damage| {
        found(|account| {
            account.policies.ours[0].tags.clear();
            account.snapshots.retain(|one| one.started != time("15T06:00"));
            change(account);
        })
    };
    assert_snapshot!(with_gap(|_| {}), @"policy_unmanaged, retention_wrong");
    assert_snapshot!(with_gap(|a| schedules(a)[0].name = Some("Weekdays".to_owned())), @"policy_unmanaged");
    assert_snapshot!(with_gap(target_other_volumes), @"policy_unmanaged");
}

#[test]
fn a_hidden_snapshot_of_another_schedule_is_no_run() {
    for (schedule, removed_tag, expected) in [
        ("Nightly", "", ""),
        ("Nightly", "k8s.io/etcd/main", "retention_wrong"),
        (SCHEDULE_NAME, "k8s.io/etcd/main", "snapshot_tag_wrong"),
    ] {
        let found = found(|account| {
            schedules(account).push(Schedule::builder().name("Nightly").build());
            for one in account.snapshots.iter_mut().filter(|one| one.started == time("15T06:00")) {
                Arc::make_mut(&mut one.tags).insert(DLM_SCHEDULE.to_owned(), schedule.to_owned());
                retag(one, removed_tag);
            }
        });
        assert_eq!(found, expected, "{schedule} {removed_tag}");
    }
}

#[test]
fn retention_by_age() {
    // The age of the daily snapshots, the day that has none, and what is found.
    for (number, unit, day, expected) in [
        (14, "DAYS", "09", ""),
        (14, "DAYS", "10", "retention_wrong"),
        (2, "WEEKS", "10", "retention_wrong"),
        (1, "MONTHS", "09", "retention_wrong"),
        (1, "YEARS", "08", ""),
        (13, "DAYS", "10", "policy_unmanaged"),
        (1, "WEEKS", "17", "policy_unmanaged, retention_wrong"),
        (1, "DAYS", "21", "policy_unmanaged, lock_failed"),
    ] {
        let found = found(|account| {
            let rule = RetainRule::builder().interval(number).interval_unit(unit.into()).build();
            schedules(account)[0].retain_rule = Some(rule);
            account.snapshots.retain(|one| one.started != time(&format!("{day}T06:00")));
        });
        assert_eq!(found, expected, "{number} {unit} {day}");
    }
}

#[test]
fn snapshots_that_pile_up() {
    let with = |surplus, change: Damage| {
        found(|account| {
            for hour in 0..surplus {
                let started = time("20T00:30") - SignedDuration::from_hours(hour);
                account.snapshots.push(snapshot(&account.volumes[0], HOURLY_SCHEDULE_NAME, started));
            }
            change(account);
        })
    };
    assert_snapshot!(with(24, |_| {}), @"");
    assert_snapshot!(with(25, |_| {}), @"retention_wrong main/a");
    assert_snapshot!(with(25, |a| a.policies.ours[0].modified = time("20T00:00")), @"retention_wrong main/a");
    assert_snapshot!(with(25, |a| a.policies.ours[0].modified = time("20T01:00")), @"");
    assert_snapshot!(with(25, |a| retag(a.snapshots.last_mut().unwrap(), &format!("{DLM_POLICY}=policy-deleted"))), @"");
    assert_snapshot!(with(25, |a| a.locks_failure = Some(AwsError::permanent("ec2:DescribeLockedSnapshots", "no"))), @"");
    assert_snapshot!(with(25, |a| a.policies.ours[0].tags.clear()), @"policy_unmanaged");
    assert_snapshot!(with(0, |a| schedules(a).truncate(1)), @"");
    assert!(!with(25, |a| lose(a, &["vol-main-b", "vol-main-c"])).contains("retention_wrong"));
}

/// Adds snapshots of a volume that is gone. They are past their retention.
fn add_orphans(account: &mut Account, number: i64) {
    let gone = Volume { id: "vol-gone".into(), ..volume("events", "a", "a,b,c") };
    let times = (0..number).map(|minute| time("03T00:00") - SignedDuration::from_mins(minute));
    account.snapshots.extend(times.map(|started| snapshot(&gone, SCHEDULE_NAME, started)));
}

#[test]
fn orphans_that_pile_up() {
    let with = |number, change: Damage| {
        found(|account| {
            add_orphans(account, number);
            change(account);
        })
    };
    assert_snapshot!(with(1_000, |_| {}), @"");
    assert_snapshot!(with(1_001, |_| {}), @"retention_wrong");
    assert_snapshot!(with(1_001, |a| a.snapshots.last_mut().unwrap().started = time("10T00:00")), @"");
    assert_snapshot!(with(1_001, |account| {
        let lock = Lock { mode: LockMode::Governance, since: time("22T00:00"), until: time("29T00:00") };
        account.locks.insert(account.snapshots.last().unwrap().id.clone(), lock);
    }), @"");
    assert_snapshot!(with(1_001, |a| lose(a, &["vol-main-b"])), @"volume_missing main/b");
    assert_snapshot!(with(1_001, has_no_backup), @"not_restorable");
    assert_snapshot!(with(1_001, |a| restored(a, &[(Stage::StartingEtcd, "22T07:20")])), @"");
    assert_snapshot!(with(1_001, |account| {
        account.with_control_plane.insert("k8s".into(), 0);
        account.volumes.iter_mut().for_each(|volume| volume.attachment = None);
    }), @"");
    assert_snapshot!(with(1_001, |account| {
        account.policies = Policies::default();
        account.dlm_failure = Some(AwsError::permanent("dlm:GetLifecyclePolicies", "no"));
    }), @"");
    // It is another finding than that about missing runs, so each is sent.
    let audit = audit_after(|account| {
        add_orphans(account, 1_001);
        account.snapshots.retain(|snapshot| snapshot.started != time("20T06:00"));
    });
    assert_eq!(BTreeSet::from_iter(audit.findings.iter().map(finding::FindingKey::of)).len(), 2);
    assert_snapshot!(text("a,b,c", |account| add_orphans(account, 1_026)), @"
    WARNING  k8s  retention_wrong
    k8s has 1026 snapshots that are past their retention, and that DLM will never delete, for example of replaced nodes. They cost money, and count for the Region's quota.
    To see what can be deleted:
    etcd-backup prune k8s --region eu-west-2 --dry-run
    More: etcd-backup explain retention_wrong
    ");
}

#[test]
fn a_daily_run_that_most_members_lack_is_a_finding() {
    // The members and the days that lack their snapshot, and the last change of the policy.
    for (members, days, modified, cell, worst) in [
        ("abc", "12 15 16", "01T00:00", "11/14", "warning"),
        ("abc", "12 15 16", "21T12:00", "11/14", "warning"),
        ("ab", "22", "01T00:00", "13/14", "warning"),
        ("a", "12 15 16", "01T00:00", "14/14", "ok"),
        ("abc", "08 09 10", "01T00:00", "12/14", "warning"),
        // Somebody may have raised the retention.
        ("abc", "08 09 10", "21T12:00", "12/12", "ok"),
    ] {
        let audit = audit_after(|account| {
            account.policies.ours[0].modified = time(modified);
            for (member, day) in itertools::iproduct!(members.chars(), days.split(' ')) {
                account.snapshots.retain(|one| one.id.as_str() != format!("snap-main-{member}-{day}-06-00"));
            }
        });
        assert!(
            audit.worst.as_str() == worst && audit.text.contains(cell),
            "{members} {days} {modified}: {}",
            audit.text
        );
    }
}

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

/// Changes the tags of a snapshot: `key=value` sets one, and `key` removes it.
fn retag(snapshot: &mut Snapshot, changes: &str) {
    let tags = Arc::make_mut(&mut snapshot.tags);
    for change in changes.split_whitespace() {
        match change.split_once('=') {
            Some((key, value)) => tags.insert(key.to_owned(), value.to_owned()),
            None => tags.remove(change),
        };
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
    audit_after(change).findings.into_iter().map(|finding| finding.cause.unwrap()).collect()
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
    let causes = Vec::from_iter(audit.findings.iter().map(|one| (one.severity, one.cause.as_deref())));
    assert_eq!(causes, [(Severity::Critical, Some("k8s.io/etcd/main")), (Severity::Warning, Some(NAME))]);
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
    let finding = audit.findings.iter().find(|one| one.kind == finding::Kind::SnapshotTagWrong).unwrap();
    assert_eq!(finding.volume_id, Some("vol-main-a".into()));
    assert_eq!(finding.next_step.to_string().matches("snap-").count(), 1_000);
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
    k8s has no etcd volumes any more. It has 120 backups, the newest from 2026-11-22 06:30 UTC.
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
    main/a of k8s has several volumes: vol-main-a (attached to i-a, created 1970-01-01 00:00 UTC), vol-copy (not attached, created 2026-11-22 07:00 UTC). Its control-plane node may attach any of them.
    Keep the one with the right data, which is usually the attached one.
    To keep vol-main-a (main/a, attached, created 1970-01-01 00:00 UTC):
    aws ec2 delete-tags --region eu-west-2 --resources vol-copy --tags '[{"Key":"Name"},{"Key":"k8s.io/etcd/main"},{"Key":"k8s.io/role/master"}]'
    To keep vol-copy (main/a, not attached, created 2026-11-22 07:00 UTC):
    aws ec2 delete-tags --region eu-west-2 --resources vol-main-a --tags '[{"Key":"Name"},{"Key":"k8s.io/etcd/main"},{"Key":"k8s.io/role/master"}]'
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
    main/b of k8s has several volumes: vol-main-a (attached to i-a, created 1970-01-01 00:00 UTC), vol-main-b (attached to i-b, created 1970-01-01 00:00 UTC). Its control-plane node may attach any of them.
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

#[test]
fn advice_on_backups() {
    assert_snapshot!(text("a,b,c", |account| remove_since(account, "vol-main", "22T06:00")), @"
    CRITICAL  k8s  snapshot_missing
    main/a of k8s has no snapshot since the run of 2026-11-22 06:00 UTC. The latest is from 2026-11-22 05:30 UTC.
    The same applies to main/b, main/c.
    Take snapshots now:
    etcd-backup backup k8s --region eu-west-2
    More: etcd-backup explain snapshot_missing
    ");
    assert_snapshot!(text("a", |account| remove_before(account, "vol-main-a", HOURLY_SCHEDULE_NAME, "22T00:00")), @r#"
    WARNING  k8s  retention_wrong
    17 of the last 24 runs of the schedule "Hourly etcd snapshots" left no snapshot of vol-main-a (main/a of k8s).
    Look in CloudTrail for calls of DeleteSnapshot, and for failed calls of CreateSnapshot.
    More: etcd-backup explain retention_wrong
    "#);
    assert_snapshot!(text("a", has_no_backup), @"
    CRITICAL  k8s  not_restorable
    The check of 2026-11-22 07:00 UTC found that k8s can't be restored:
    k8s has no good backup.
    Look for snapshots in other Regions and accounts, and in the Recycle Bin.
    When that is solved, check again:
    etcd-backup audit k8s --region eu-west-2
    More: etcd-backup explain not_restorable
    ");
    assert_snapshot!(text("a", |account| records(account).check = None), @"
    WARNING  k8s  not_restorable
    k8s has no check of the last two days, although one is due each day.
    Check it now:
    etcd-backup audit k8s --region eu-west-2
    More: etcd-backup explain not_restorable
    ");
    assert_snapshot!(text("a,b,c", |account| metadata(account, "b").data_at = time("20T06:00")), @"
    WARNING  k8s  etcd_warning
    main/b of k8s was switched off, or is cut off from the other members: its snapshot from 2026-11-22 06:30 UTC has data from 2026-11-20 06:00 UTC.
    It may have caught up since. When its node i-b has run for 10 minutes, take a backup, and audit again. If the finding then stays, follow the runbook.
    etcd-backup backup k8s --region eu-west-2
    etcd-backup audit k8s --region eu-west-2
    More: etcd-backup explain etcd_warning
    ");
    // One tag is missing on six snapshots.
    assert_snapshot!(text("a,b,c", |account| tag_snapshots(account, "22T06:30", "SnapshotCreator", None)), @r#"
    WARNING  k8s  snapshot_tag_wrong
    The tag SnapshotCreator is missing or wrong on these snapshots: snap-main-a-22-06-30 of vol-main-a (main/a of k8s), snap-events-a-22-06-30 of vol-events-a (events/a of k8s), snap-main-b-22-06-30 of vol-main-b (main/b of k8s) and 3 more.
    Tag the snapshots:
    aws ec2 create-tags --region eu-west-2 --resources snap-main-a-22-06-30 snap-events-a-22-06-30 snap-main-b-22-06-30 snap-events-b-22-06-30 snap-main-c-22-06-30 snap-events-c-22-06-30 --tags '[{"Key":"SnapshotCreator","Value":"DLM"}]'
    More: etcd-backup explain snapshot_tag_wrong
    "#);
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

#[test]
fn the_text_names_what_is_no_finding() {
    let mut account = healthy("a");
    account.records.entry("x".into()).or_default().are_restores_unreadable = true;
    let old = Volume { id: "vol-old".into(), ..volume("main", "a", "a") };
    account.snapshots.push(snapshot(&old, SCHEDULE_NAME, time("01T06:00")));
    account.snapshots.push(snapshot(&account.volumes[0], "Renamed", time("01T06:00")));
    account.snapshots.push(snapshot(&account.volumes[0], "Renamed", time("02T06:00")));
    let mut by_hand = snapshot(&old, SCHEDULE_NAME, time("02T06:00"));
    by_hand.tags = old.tags.clone().into();
    account.snapshots.push(by_hand);
    let audit = audit(&account, NOW);
    assert_eq!((audit.orphaned_snapshots.count, audit.orphaned_snapshots.gib), (3, 60));
    assert_snapshot!(audit.text, @"
    OK: 1 cluster can be restored (eu-west-2, account 123456789012)

    CLUSTER  RESTORABLE  NEWEST BACKUP  DAILY   LAST DRILL   SNAPSHOT LOCK
    k8s      yes         60 min ago     14/14   never        -
    Checked at 2026-11-22 07:00 UTC.

    kops's backups weren't searched, and its control files weren't checked, because no state store is set. Name it with --state, or in the stack's parameter StateStore.
    A record of x can't be read, so findings may ignore its restores.

    DLM will never delete 3 snapshots, for example because a volume is gone. To see what can be deleted:
    etcd-backup prune k8s --region eu-west-2 --dry-run
    ");
}

#[test]
fn the_subject_says_how_bad_and_where() {
    let subject = |change: Damage| alert(&audit_after(change)).subject;
    assert_snapshot!(subject(|account| remove_since(account, "vol", "22T06:00")), @"CRITICAL: snapshot missing for k8s in eu-west-2, account 123456789012");
    assert_snapshot!(subject(|account| {
        account.policies.ours[0].state = "DISABLED".to_owned();
        lose(account, &["vol-main-b"]);
    }), @"CRITICAL: 2 findings for k8s in eu-west-2, account 123456789012");
    // The words of a warning are mild, too.
    assert_snapshot!(subject(has_no_backup), @"CRITICAL: not restorable for k8s in eu-west-2, account 123456789012");
    assert_snapshot!(subject(|account| records(account).check = None), @"WARNING: restore check needs attention for k8s in eu-west-2, account 123456789012");
}

#[test]
fn an_alert_has_the_findings_first_and_no_table() {
    let audit = audit_after(|account| remove_since(account, "vol-main-b", "22T06:00"));
    assert_snapshot!(alert(&audit).plain_text(), @"
    CRITICAL  k8s  snapshot_missing
    main/b of k8s has no snapshot since the run of 2026-11-22 06:00 UTC. The latest is from 2026-11-22 05:30 UTC.
    Take snapshots now:
    etcd-backup backup k8s --region eu-west-2
    More: etcd-backup explain snapshot_missing

    k8s: restorable, checked 2026-11-22 07:00 UTC; newest backup 60 min ago; no drill yet

    kops's backups weren't searched, and its control files weren't checked, because no state store is set. Name it with --state, or in the stack's parameter StateStore.

    Audited at 2026-11-22 07:30 UTC in eu-west-2, account 123456789012.
    ");
}

#[test]
fn the_table_fits_80_columns_whatever_the_name_is() {
    for name in ["k8s", "dev.mycompany.tld", "k8s.eu-west-2.production.platform.mycompany.tld"] {
        let mut account = healthy("a");
        account.with_control_plane.insert(name.into(), 3);
        let text = audit(&account, NOW).text;
        let table = text.split("\n\n").nth(1).unwrap();
        assert!(table.contains(name) && table.lines().all(|line| line.len() <= 80), "{table}");
    }
}

/// The calendar with a line for each row of the table and each finding.
fn calendar_as_text(context: &Context) -> String {
    let html = calendar::html(context, &rules::run(context), false);
    let rows = html.split("</style>").nth(1).unwrap();
    let text = ["</p>", "</tr>", "</li>"].iter().fold(rows.to_owned(), |rows, end| rows.replace(end, "\n<"));
    let text = text.split('<').map(|part| part.split_once('>').map_or(part, |(_, text)| text));
    let text = text.collect::<Vec<_>>().join(" ");
    let lines = text.lines().map(|line| Vec::from_iter(line.split_whitespace()).join(" "));
    lines.collect::<Vec<_>>().join("\n")
}

#[test]
fn the_calendar() {
    let mut account = healthy("a,b,c");
    remove_since(&mut account, "vol-main-b", "22T06:00");
    lose(&mut account, &["vol-events-c"]);
    let known = &mut records(&mut account).verifications;
    for member in ["a", "b", "c"] {
        let verification = Verification::Damaged("It is blank.".to_owned());
        known.insert(BackupId::Snapshot(format!("snap-main-{member}-20-06-00").into()), verification);
        let verification =
            Verification::Good(BackupMetadata { data_at: time("19T06:00"), ..BackupMetadata::default() });
        known.insert(BackupId::Snapshot(format!("snap-main-{member}-19-06-00").into()), verification);
    }
    let settings = Settings::read(&|_| None).unwrap();
    let context = Context::new(&settings, &SHELL, time(NOW), &account);
    assert_snapshot!(calendar_as_text(&context), @"
    critical Audited at 2026-11-22 07:30 UTC.
    hourly Nov 22 Nov 21 Nov 20 Nov 19 Nov 18 Nov 17 Nov 16 Nov 15 Nov 14 Nov 13 Nov 12 Nov 11 Nov 10 Nov 9
    k8s critical restorable, checked 2026-11-22 07:00 UTC; newest backup 60 min ago; no drill yet 115 backups
    main/a 24/24 ✓✓ ✓ ✗ ✓✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓
    main/b snapshot missing 24/24 ! ✓ ✗ ✓✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓
    main/c 24/24 ✓✓ ✓ ✗ ✓✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓
    events/a 24/24 ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓
    events/b 24/24 ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓
    events/c volume missing 24/24 ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓
    ✓✓ good backup ✓ snapshot … snapshot in progress ✗ damaged backup ! snapshot missing · none expected
    critical events/c of k8s has no volume.
    critical main/b of k8s has no snapshot since the run of 2026-11-22 06:00 UTC. The latest is from 2026-11-22 05:30 UTC.
    To see what to do: etcd-backup audit --region eu-west-2
    ");
}

#[test]
fn the_calendar_has_a_row_for_the_backups_of_kops() {
    let mut account = healthy("a");
    let name = |at| format!("{}-000042", time(at));
    let damaged = Verification::Damaged("It is cut off.".to_owned());
    records(&mut account).verifications.insert(BackupId::Kops(name("19T12:00").into()), damaged);
    let settings = Settings::read(&|_| None).unwrap();
    // A day of the calendar begins at 06:00.
    let backups = ["22T06:00", "22T07:15", "21T05:59", "19T12:00", "18T12:00"];
    let files = backups.map(|at| format!("{}/_etcd_backup.meta", name(at)));
    add_backup_store(&mut account, files.into());
    let context = Context::new(&settings, &SHELL, time(NOW), &account);
    let text = calendar_as_text(&context);
    assert_snapshot!(text.lines().nth(3).unwrap(), @"by kops ✓ · ✓ · ✓ · · · · · · · · ·");
    assert!(calendar::html(&context, &rules::run(&context), false).contains("2 backups by kops"));
}

#[test]
fn metrics_are_in_the_embedded_metric_format() {
    let audit = audit(&healthy("a"), NOW);
    assert_snapshot!(metrics::lines(&audit, true, Some(0), time(NOW)).join("\n"), @r#"
    {"BackupAgeHours":1.0,"Cluster":"k8s","FindingsCritical":0,"FindingsWarning":0,"_aws":{"CloudWatchMetrics":[{"Dimensions":[["Cluster"]],"Metrics":[{"Name":"BackupAgeHours"},{"Name":"FindingsCritical"},{"Name":"FindingsWarning"}],"Namespace":"EtcdBackup"}],"Timestamp":1795332600000}}
    {"FindingsCritical":0,"FindingsWarning":0,"NewFindingsCritical":0,"_aws":{"CloudWatchMetrics":[{"Dimensions":[[]],"Metrics":[{"Name":"FindingsCritical"},{"Name":"FindingsWarning"},{"Name":"NewFindingsCritical"}],"Namespace":"EtcdBackup"}],"Timestamp":1795332600000}}
    "#);
    assert_eq!(metrics::lines(&audit, false, Some(0), time(NOW)).len(), 1);
}

#[test]
fn sample_events_are_accepted() {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/../../events/audit");
    let samples = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    for path in samples {
        let event = serde_json::from_str(&std::fs::read_to_string(&path).unwrap()).unwrap();
        assert!(read(&event).is_ok(), "{}", path.display());
    }
}

#[test]
fn wrong_events_are_refused() {
    let error = |event: Value| read(&event).unwrap_err().to_string();
    assert_snapshot!(error(json!({"cluster": "k8s"})), @"cluster: unknown field `cluster`, expected one of `now`, `clusters`, `alert`, `widgetContext`");
}

fn alert(audit: &Audit) -> etcd_backup_aws::sns::Alert {
    text::alert(audit, &audit.findings, &invocation())
}

fn invocation() -> Invocation {
    Invocation {
        event: json!({}),
        now: time(NOW),
        deadline: Timestamp::MAX,
        is_nondestructive: false,
        partition: "aws".to_owned(),
        shell: SHELL.clone(),
        account: "123456789012".to_owned(),
        caller_arn: None,
    }
}
