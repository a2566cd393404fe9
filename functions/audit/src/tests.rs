//! Each test starts from a healthy cluster, breaks one thing and compares the findings.
//!
//! The text after `@` is the expected result. If it differs, the test shows the actual one.

mod checks;
mod deadlines;
mod etcd;
mod holds;
mod incidents;
mod kops_days;
mod ledger;
mod output;
mod policy;
mod records;
mod removed_members;
mod reports;
mod retention;
mod routine;
mod routing;
mod sending;
mod snapshot_tags;
mod snapshots;
mod sources;
mod truth;
mod volumes;
mod world;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use aws_sdk_dlm::types::{CreateRule, PolicyDetails, RetainRule, Schedule, Tag};
use etcd_backup_core::backup::{Backup, BackupError, BackupMetadata, BackupSource, Doubtful, Fault, Verification};
use etcd_backup_core::cluster::tags::{
    CLUSTER, CLUSTER_OWNED, DLM_POLICY, DLM_SCHEDULE, ETCD, NAME, OFF, ROLE_MASTER, Tags,
};
use etcd_backup_core::cluster::{Attachment, Snapshot, SnapshotState, Volume, VolumeKind, VolumeState};
use etcd_backup_core::dlm::{HOURLY_SCHEDULE_NAME, MANAGED_BY, Policies, Policy, SCHEDULE_NAME};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::event::{Action, Event as RestoreEvent};
use etcd_backup_core::ids::{BackupId, MemberKey};
use etcd_backup_core::lock::{Lock, LockMode};
use etcd_backup_core::restore::{Check, Obstacle, Plan, Problem, Restore, Stage, Warning};
use etcd_backup_core::schedule::{DailyRun, Job};
use etcd_backup_core::shell::Shell;
use etcd_backup_core::state_store::{BACKUP, BACKUP_DATA, BackupStore, CREATED, S3Prefix, SPEC, Spec, StateStore};
use etcd_backup_records::Remembered;
use insta::assert_snapshot;
use jiff::SignedDuration;
use serde_json::{Value, json};

use super::model::cause::Cause;
use super::model::finding::Finding;
use super::model::kind;
use super::*;
use crate::account::Account;
use crate::facts::Facts;
use crate::model::request::parse;
use crate::output::{metrics, text};
use crate::track::Context;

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
        tags,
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
            source: BackupSource::Volume("vol-main-a".into()),
            member: None,
            is_pending: false,
        },
        data: None,
        members: BTreeMap::new(),
        control_plane_nodes: BTreeSet::new(),
        bad_backups: Default::default(),
        has_unfilled_member: false,
        is_other_cluster: false,
        hold: None,
        preventable_holds: Vec::new(),
        has_old_data: false,
        lost_etcd_clusters: BTreeSet::new(),
        kept_tags: BTreeSet::new(),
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
    let context = Context::new(Facts::new(&settings, &SHELL, time(now), account));
    audit_in(&context)
}

fn audit_in(context: &Context) -> Audit {
    let audit = text::with_screen(Audit::new(context, &rules::run(context)), context, "123456789012");
    truth::assert_consistent(&audit);
    // Only earlier audits could have told of a gap, or excused it.
    assert!(!audit.text.starts_with("OK") || audit.clusters.iter().all(|cluster| cluster.daily.missing.is_empty()));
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
        let kind: &str = finding.kind().into();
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

fn schedules(account: &mut Account) -> &mut Vec<Schedule> {
    account.policies.ours[0].details.schedules.as_mut().unwrap()
}

/// The latest check of the cluster.
fn check(account: &mut Account) -> &mut Check {
    records(account).check.as_mut().unwrap()
}

fn has_no_backup(account: &mut Account) {
    check(account).outcome = Err(Problem::Backup(BackupError::NoBackup(Box::default())));
}

/// Each description of a backup gets its data.
fn add_backup_store(account: &mut Account, mut files: BTreeSet<String>) -> &mut StateStore {
    files.extend(files.clone().iter().filter_map(|file| Some(format!("{}{BACKUP_DATA}", file.strip_suffix(BACKUP)?))));
    let store = account.state_stores.entry("k8s".into()).or_default();
    store.backup_stores.push(BackupStore {
        future_written_at: None,
        archived: Default::default(),
        is_spec_invalid: false,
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

fn target_other_volumes(account: &mut Account) {
    account.policies.ours[0].details.target_tags.as_mut().unwrap()[0].key = Some("other".to_owned());
}

/// Changes the tags of a snapshot: `key=value` sets one, and `key` removes it.
fn retag(snapshot: &mut Snapshot, changes: &str) {
    let tags = &mut snapshot.tags;
    for change in changes.split_whitespace() {
        match change.split_once('=') {
            Some((key, value)) => tags.insert(key.to_owned(), value.to_owned()),
            None => tags.remove(change),
        };
    }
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
fn more_clusters_than_a_stack_supports_are_a_warning() {
    for (clusters, expected) in [(500, false), (501, true)] {
        let others = (1..clusters).map(|number| (format!("k{number}").into(), 1));
        let findings = audit_after(|account| account.with_control_plane.extend(others)).findings;
        let found = findings.iter().find(|finding| finding.kind() == kind::Kind::TooManyClusters);
        assert_eq!(found.is_some(), expected);
        assert!(found.is_none_or(|finding| finding.next_step.to_string().contains("etcd-backup=off to cloudLabels")));
    }
}
