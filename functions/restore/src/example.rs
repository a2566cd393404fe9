//! A healthy cluster as plain data, for the tests of plans and steps.

use std::collections::BTreeMap;

use etcd_backup_core::backup::{Backup, BackupMetadata, Backups};
use etcd_backup_core::cluster::tags::{RESTORE, RESTORE_MEMBER, Tags};
use etcd_backup_core::cluster::{
    Attachment, ControlPlaneGroup, ControlPlaneNode, Snapshot, SnapshotState, Volume, VolumeKind, VolumeState,
};
use etcd_backup_core::event::{Action, Event};
use etcd_backup_core::restore::{DataToWrite, Drift};
use etcd_backup_core::settings::Settings;
use etcd_backup_core::state_store::{BACKUP, BACKUP_DATA, BackupStore, CREATED, S3Prefix, SPEC, Spec};
use jiff::Timestamp;
use serde_json::json;

use crate::inventory::Inventory;
use crate::plan::{DataSource, Situation};

pub const MEMBERS: [&str; 3] = ["a", "b", "c"];
pub const NODE: ControlPlaneNode = ControlPlaneNode {
    is_terminating: false,
    is_stopped: false,
    runs_etcd: true,
    launched: Timestamp::UNIX_EPOCH,
    volumes: Vec::new(),
};

/// A time such as `07:30` on the day of the example.
pub fn time(at: &str) -> Timestamp {
    format!("2026-11-22T{at}:00Z").parse().unwrap()
}

pub fn settings() -> Settings {
    Settings::read(&|_| None).unwrap()
}

pub fn event() -> Event {
    Event::new(Action::Plan, &"k8s".into())
}

/// A value as JSON without quotes and braces.
pub fn brief(value: impl serde::Serialize) -> String {
    serde_json::to_string(&value).unwrap().replace(['"', '{', '}'], "")
}

/// The tags that kops gives to a member's volume.
pub fn member_tags(etcd: &str, member: &str) -> Tags {
    let tags = [
        ("KubernetesCluster", "k8s"),
        ("kubernetes.io/cluster/k8s", "owned"),
        ("k8s.io/role/master", "1"),
        (&format!("k8s.io/etcd/{etcd}"), &format!("{member}/a,b,c")),
        ("Name", &format!("{member}.etcd-{etcd}.k8s")),
    ];
    tags.map(|(key, value)| (key.into(), value.into())).into()
}

/// The tags by which a restore that began at this time marks what it has made for a member of `main`.
pub fn restore_tags(restore: &str, at: &str, member: &str) -> Tags {
    let member = format!("main/{member} {}", time(at));
    [(RESTORE.into(), restore.into()), (RESTORE_MEMBER.into(), member)].into()
}

pub fn volume(id: &str, tags: Tags) -> Volume {
    Volume {
        id: id.into(),
        state: VolumeState::Usable,
        created: time("00:00"),
        is_from_snapshot: false,
        zone: "z1a".into(),
        kind: VolumeKind { size_gib: 20, volume_type: "gp2".into(), ..VolumeKind::default() },
        encryption: None,
        attachment: None,
        tags: tags.into(),
    }
}

pub fn snapshot(id: &str, tags: Tags) -> Snapshot {
    Snapshot {
        id: id.into(),
        volume_id: "vol-1".into(),
        state: SnapshotState::Completed,
        started: time("06:00"),
        size_gib: 20,
        encryption: None,
        tags: tags.into(),
    }
}

pub fn attached_to(instance: &str) -> Option<Attachment> {
    Some(Attachment {
        instance: instance.into(),
        device: String::new(),
        delete_on_termination: false,
        since: Timestamp::UNIX_EPOCH,
    })
}

/// The files of a backup that kops has made at this time.
pub fn kops_backup(at: &str) -> [String; 2] {
    [BACKUP, BACKUP_DATA].map(|file| format!("{}-000001{file}", time(at)))
}

/// A cluster with these etcd clusters.
///
/// The member `main/a` has the volume `main-a` and the snapshot `snap-main-a`, and runs on the control-plane node `i-a`
/// in the zone `z1a`.
pub fn cluster(etcd_clusters: &[&str]) -> Inventory {
    let mut cluster = Inventory::default();
    for member in MEMBERS {
        let node = format!("i-{member}");
        let zone = format!("z1{member}");
        for etcd in etcd_clusters {
            let id = format!("{etcd}-{member}");
            let tags = member_tags(etcd, member);
            cluster.snapshots.push(snapshot(&format!("snap-{id}"), tags.clone()));
            cluster.volumes.push(Volume { zone: zone.clone(), attachment: attached_to(&node), ..volume(&id, tags) });
        }
        cluster.control_plane_nodes.insert(node.into(), NODE);
        cluster.groups.push(ControlPlaneGroup {
            name: format!("{member}.masters.k8s"),
            runs_etcd: true,
            zones: vec![zone],
            desired_capacity: 1,
            ..ControlPlaneGroup::default()
        });
    }
    let store = &mut cluster.state_store;
    let location = S3Prefix::parse("s3://state").unwrap();
    store.searched = vec![location.clone()];
    store.found_in = vec![location.clone()];
    store.spec = Some(spec(etcd_clusters, &MEMBERS));
    store.backup_stores.extend(etcd_clusters.iter().map(|etcd| BackupStore {
        future_written_at: None,
        archived: Default::default(),
        is_spec_invalid: false,
        cluster: "k8s".into(),
        etcd_cluster: (*etcd).into(),
        location: location.join(etcd),
        files: [[CREATED.into(), SPEC.into()], kops_backup("05:45")].into_iter().flatten().collect(),
        created_at: None,
        backup_interval: None,
        expirations: BTreeMap::new(),
    }));
    cluster
}

pub fn spec(etcd_clusters: &[&str], members: &[&str]) -> Spec {
    let members = Vec::from_iter(members.iter().map(|name| json!({"name": name, "instanceGroup": name})));
    let etcd = etcd_clusters.iter().map(|name| json!({"name": name, "version": "3.6.5", "etcdMembers": members}));
    let spec = json!({"kubernetesVersion": "1.34.3", "etcdClusters": Vec::from_iter(etcd)});
    serde_json::from_value(spec).unwrap()
}

/// Somebody wants to restore the snapshot `snap-main-a`.
pub fn situation<'a>(event: &'a Event, settings: &'a Settings, inventory: Inventory) -> Situation<'a> {
    let metadata = BackupMetadata {
        kubernetes_version: Some("1.34.3".into()),
        etcd_version: Some("3.6.5".into()),
        members: MEMBERS.map(String::from).into(),
        ..BackupMetadata::default()
    };
    let backup = Backup::of_snapshot(&snapshot("snap-main-a", Tags::new()));
    let data = DataToWrite { metadata, etcd_version: "3.6.5".into(), drift: Drift::default() };
    let key_arns = [("alias/etcd".into(), "arn:key/etcd".into())].into();
    Situation {
        event,
        settings,
        inventory,
        snapshotted_volumes: Vec::new(),
        written: Vec::new(),
        earlier_plans: Vec::new(),
        restores: Default::default(),
        backups: Backups::default(),
        source: DataSource::Backup(backup, Box::new(data)),
        warnings: Vec::new(),
        key_arns,
        dlm_policies: Vec::new(),
    }
}

impl Inventory {
    pub fn volume_mut(&mut self, id: &str) -> &mut Volume {
        self.volumes.iter_mut().find(|volume| volume.id.as_str() == id).unwrap()
    }

    /// Removes the volumes whose ids begin with this text.
    pub fn lose(&mut self, prefix: &str) {
        self.volumes.retain(|volume| !volume.id.as_str().starts_with(prefix));
    }
}
