//! The clusters of a [`World`]: their volumes and nodes, their etcd, and the backups that kops makes.

use std::collections::BTreeMap;

use etcd_backup_aws::control_plane::ControlPlane;
use etcd_backup_core::backup::{BackupMetadata, Reason, Verification};
use etcd_backup_core::cluster::tags::{CLUSTER, CLUSTER_OWNED, ETCD, NAME, ROLE_CONTROL_PLANE, ROLE_MASTER};
use etcd_backup_core::cluster::{Attachment, ControlPlaneNode, Volume, is_quorum};
use etcd_backup_core::ids::{BackupId, ClusterName, VolumeId};
use etcd_backup_core::restore::{Hold, Problem, Warning};
use etcd_backup_core::state_store::{
    BACKUP, BACKUP_DATA, BackupStore, CREATED, Keys, ListedKeys, LostFiles, S3Prefix, SPEC, Spec, StateStore,
};
use itertools::Itertools;
use jiff::{SignedDuration, Timestamp};
use serde_json::json;

use super::World;

pub struct Kops {
    /// The letters of its members.
    pub members: String,
    /// `None` without autoscaling groups.
    pub desired_nodes: Option<i32>,
    /// Whether etcd serves and kops makes backups, while most volumes of `main` are attached.
    pub is_working: bool,
    pub data: BackupMetadata,
    /// The volumes that have something else than the present data.
    pub other_contents: BTreeMap<VolumeId, Verification>,
    /// What kops's backups have, if that isn't the present data.
    pub backup_contents: Option<Verification>,
    pub store: StateStore,
    /// Why its check fails, whatever its backups are.
    pub refusal: Option<Problem>,
    /// What its check finds that would hold a restore.
    pub holds: Vec<(Hold, Warning)>,
}

impl Kops {
    /// The spec of a cluster with these etcd clusters and members. `more` has other fields for each etcd cluster.
    pub fn spec(etcd_clusters: &[&str], members: &str, more: serde_json::Value) -> Option<Spec> {
        let members = members.chars().map(|name| json!({"name": name, "instanceGroup": name})).collect_vec();
        let etcd_cluster = |name| {
            let mut fields = json!({"name": name, "version": "3.6.5", "etcdMembers": members});
            fields.as_object_mut().unwrap().extend(more.as_object().cloned().unwrap_or_default());
            fields
        };
        serde_json::from_value(json!({"etcdClusters": etcd_clusters.iter().map(etcd_cluster).collect_vec()})).ok()
    }

    /// The backup store of `main`.
    pub fn main(&mut self) -> &mut BackupStore {
        &mut self.store.backup_stores[0]
    }

    pub fn keys(&mut self) -> &mut ListedKeys {
        let Keys::Listed(listed) = &mut self.store.keys else { panic!("the keys aren't listed") };
        listed
    }
}

impl World {
    /// The cluster `k8s`.
    pub fn kops(&mut self) -> &mut Kops {
        self.clusters.get_mut(&"k8s".into()).unwrap()
    }

    /// kops creates a cluster with the etcd clusters `main` and `events`, which runs at once.
    pub fn add_cluster(&mut self, name: &str, members: &str) -> &mut Self {
        let (home, now) = (S3Prefix::parse("s3://store").unwrap(), self.now);
        let backup_store = |etcd_cluster: &str| BackupStore {
            cluster: name.into(),
            etcd_cluster: etcd_cluster.into(),
            location: home.join(&format!("{name}/backups/etcd/{etcd_cluster}")),
            files: [CREATED.to_owned(), SPEC.to_owned()].into(),
            created_at: Some(now),
            future_written_at: None,
            archived: Default::default(),
            is_spec_invalid: false,
            backup_interval: None,
            expirations: BTreeMap::new(),
        };
        let keys = ListedKeys {
            folders: ["ca".to_owned()].into(),
            etags: [("ca".to_owned(), self.new_id("etag"))].into(),
            needs_encryption_config: Some(false),
            written_at: Some(now),
            changed_at: Some(now),
        };
        let store = StateStore {
            spec: Kops::spec(&["main", "events"], members, json!({})),
            spec_written_at: Some(now),
            backup_stores: ["main", "events"].map(backup_store).into(),
            keys: Keys::Listed(keys),
            found_in: vec![home],
            ..StateStore::default()
        };
        let data = BackupMetadata {
            data_at: now,
            has_leases: true,
            kubernetes_id: Some(self.new_id("uid")),
            members: members.chars().map(String::from).collect(),
            member_ids: (self.ids as u64 * 10..).take(members.len()).collect(),
            ..BackupMetadata::default()
        };
        let kops = Kops {
            members: members.to_owned(),
            desired_nodes: Some(members.len() as i32),
            is_working: true,
            data,
            other_contents: BTreeMap::new(),
            backup_contents: None,
            store,
            refusal: None,
            holds: Vec::new(),
        };
        self.clusters.insert(name.into(), kops);
        self.create_volumes(name, false);
        self.attach(name, "");
        self.back_up_by_kops(&name.into());
        self
    }

    /// Creates the volumes that the members lack. Returns their ids.
    pub(super) fn create_volumes(&mut self, name: &str, is_from_snapshot: bool) -> Vec<VolumeId> {
        let members = self.clusters[&name.into()].members.clone();
        let mut created = Vec::new();
        for (etcd, member) in ["main", "events"].into_iter().cartesian_product(members.chars().map(String::from)) {
            let tags = [
                (CLUSTER, name),
                (&format!("{CLUSTER_OWNED}{name}"), "owned"),
                (ROLE_MASTER, "1"),
                (ROLE_CONTROL_PLANE, "1"),
                (NAME, &format!("{member}.etcd-{etcd}.{name}")),
                (&format!("{ETCD}{etcd}"), &format!("{member}/{}", members.chars().join(","))),
            ];
            if self.volumes_of(name, &format!("{etcd}/{member}")).next().is_none() {
                let volume = Volume {
                    id: self.new_id("vol").into(),
                    created: self.now,
                    is_from_snapshot,
                    attachment: None,
                    tags: tags.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
                    ..crate::tests::volume(etcd, &member, "")
                };
                created.push(self.volumes.push_mut(volume).id.clone());
            }
        }
        created
    }

    /// The volumes of the members that begin like this, such as `main/a`, `main` or nothing.
    pub fn volumes_of(&mut self, name: &str, members: &str) -> impl Iterator<Item = &mut Volume> {
        self.volumes.iter_mut().filter(move |volume| is_of(volume, name, members))
    }

    /// The volume of a member of `k8s`, such as `main/a`.
    pub fn volume(&mut self, member: &str) -> &mut Volume {
        self.volumes.iter_mut().find(|volume| is_of(volume, "k8s", member)).unwrap()
    }

    /// Gives the volumes of a cluster a tag such as `key=value`, or removes `key`.
    pub fn tag(&mut self, name: &str, members: &str, tag: &str) -> &mut Self {
        for volume in self.volumes_of(name, members) {
            match tag.split_once('=') {
                Some((key, value)) => volume.tags.insert(key.to_owned(), value.to_owned()),
                None => volume.tags.remove(tag),
            };
        }
        self
    }

    pub fn lose(&mut self, name: &str, members: &str) -> &mut Self {
        self.volumes.retain(|volume| !is_of(volume, name, members));
        self
    }

    /// The nodes of these members are gone.
    pub fn detach(&mut self, name: &str, members: &str) -> &mut Self {
        self.volumes_of(name, members).for_each(|volume| volume.attachment = None);
        self
    }

    /// New nodes attach the detached volumes of these members.
    pub fn attach(&mut self, name: &str, members: &str) -> &mut Self {
        let since = self.now;
        for volume in self.volumes_of(name, members) {
            let instance = format!("i-{name}-{}", &volume.tags[NAME][..1]).as_str().into();
            let device = "/dev/xvdu".to_owned();
            volume.attachment.get_or_insert(Attachment { instance, device, delete_on_termination: false, since });
        }
        self
    }

    /// `kops update cluster` replaces the lost volumes of `k8s` with blank ones.
    pub fn update_by_kops(&mut self) -> &mut Self {
        let blank = self.create_volumes("k8s", false).into_iter();
        self.kops().other_contents.extend(blank.map(|id| (id, Verification::Damaged(Reason::NoFilesystem))));
        self
    }

    /// etcd fills the blank volumes of `k8s`. Their members get new ids.
    pub fn fill_volumes(&mut self) -> &mut Self {
        self.kops().other_contents.clear();
        *self.kops().data.member_ids.last_mut().unwrap() += 1000;
        self
    }

    /// Kubernetes begins anew in the etcd of `k8s`.
    pub fn begin_anew(&mut self) -> &mut Self {
        self.kops().data.kubernetes_id = Some(self.new_id("uid"));
        self
    }

    pub fn park(&mut self) -> &mut Self {
        self.kops().desired_nodes = Some(0);
        self.detach("k8s", "")
    }

    pub fn unpark(&mut self) -> &mut Self {
        self.kops().desired_nodes = Some(self.kops().members.len() as i32);
        self.attach("k8s", "")
    }

    /// `kops delete cluster`
    pub fn delete_cluster(&mut self, name: &str) -> &mut Self {
        let kops = self.clusters.get_mut(&name.into()).unwrap();
        let lost_files =
            Some(LostFiles { folder: kops.store.found_in[0].join(name), may_have_versions: true, keys_folder: None });
        let emptied = |store: &BackupStore| BackupStore { files: [].into(), created_at: None, ..store.clone() };
        let backup_stores = kops.store.backup_stores.iter().map(emptied).collect();
        kops.store =
            StateStore { lost_files, backup_stores, keys: Keys::Listed(ListedKeys::default()), ..Default::default() };
        kops.desired_nodes = None;
        self.lose(name, "")
    }

    /// Deletes the backups of `main` of `k8s` whose age meets a condition.
    pub fn delete_backups(&mut self, is_deleted: impl Fn(SignedDuration) -> bool) -> &mut Self {
        let (now, store) = (self.now, self.kops().main());
        for backup in store.backups().filter(|backup| is_deleted(now.duration_since(backup.at))).collect_vec() {
            remove_backup(store, backup.at);
        }
        self
    }

    pub(super) fn control_plane(&self, name: &ClusterName) -> ControlPlane {
        let mut found = ControlPlane { nodes: BTreeMap::new(), volumes: Vec::new() };
        for volume in &self.volumes {
            if let Some(to) =
                volume.attachment.as_ref().filter(|to| to.instance.as_str().starts_with(&format!("i-{name}-")))
            {
                let node = ControlPlaneNode {
                    is_terminating: false,
                    is_stopped: false,
                    runs_etcd: true,
                    launched: to.since,
                    volumes: Vec::new(),
                };
                found.nodes.entry(to.instance.clone()).or_insert(node).volumes.push(volume.id.clone());
                found.volumes.push(volume.clone());
            }
        }
        found
    }

    pub(super) fn contents_of(&self, volume: &Volume) -> Verification {
        let Some((name, key)) = volume.tags.owner() else { return Verification::Damaged(Reason::NoEtcdData) };
        let kops = &self.clusters[&name];
        match kops.other_contents.get(&volume.id) {
            Some(other) => other.clone(),
            None if key.is_main() => Verification::Good(kops.data.clone()),
            None => Verification::Damaged(Reason::NoKubernetes(Vec::new())),
        }
    }

    pub(super) fn let_kops_work(&mut self) {
        for name in self.clusters.keys().cloned().collect_vec() {
            let kops = self.clusters.get_mut(&name).unwrap();
            let has_data = |volume: &&Volume| !matches!(kops.other_contents.get(&volume.id), Some(Verification::Damaged(why)) if why.is_blank());
            let running =
                self.volumes.iter().filter(|one| one.attachment.is_some() && is_of(one, name.as_str(), "main"));
            if kops.is_working && is_quorum(running.filter(has_data).count(), kops.data.members.len()) {
                (kops.data.data_at, kops.data.revision) = (self.now, kops.data.revision + 100);
                if self.now.as_second() % 900 == 0 {
                    self.back_up_by_kops(&name);
                }
            }
        }
    }

    /// Each backup is kept for an hour, that of a full hour for a week, and that of midnight for the retention.
    pub(super) fn back_up_by_kops(&mut self, name: &ClusterName) {
        let (kops, now) = (self.clusters.get_mut(name).unwrap(), self.now);
        let contents = kops.backup_contents.clone().unwrap_or(Verification::Good(kops.data.clone()));
        // Each cluster has other names, because the contents of all are in one map.
        let backup = format!("{now}-{:06}", kops.data.member_ids[0]);
        self.contents.insert(BackupId::Kops(backup.as_str().into()), contents);
        let (hour, retention) = (SignedDuration::from_hours(1), kops.store.retention());
        for store in kops.store.backup_stores.iter_mut().filter(|store| store.files.contains(SPEC)) {
            store.files.extend([BACKUP, BACKUP_DATA].map(|file| format!("{backup}{file}")));
            for (age, next_period) in [(hour, hour), (hour * 24 * 7, hour * 24)] {
                let at = now - age;
                let period =
                    Timestamp::from_second(at.as_second() / next_period.as_secs() * next_period.as_secs()).unwrap();
                if store.files.range(period.to_string()..at.to_string()).next().is_some() {
                    remove_backup(store, at);
                }
            }
            if let Some(until) = retention.map(|retention| (now - retention).to_string()) {
                store.files.extract_if(..until, |_| true).for_each(drop);
            }
        }
    }
}

fn remove_backup(store: &mut BackupStore, at: Timestamp) {
    store.files.extract_if(at.to_string()..format!("{at}~"), |_| true).for_each(drop);
}

fn is_of(volume: &Volume, name: &str, members: &str) -> bool {
    volume.tags.owner().is_some_and(|(cluster, key)| cluster.as_str() == name && key.to_string().starts_with(members))
}
