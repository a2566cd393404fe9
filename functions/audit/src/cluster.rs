//! What the checks know about one cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::repeat;

use etcd_backup_aws::dynamodb::Table;
use etcd_backup_aws::{Aws, masters, s3};
use etcd_backup_core::backup::{Backup, Verdict};
use etcd_backup_core::cluster::{Cluster, Volume, VolumeState};
use etcd_backup_core::ids::{BackupId, ClusterName, EtcdClusterName, InstanceId, MemberKey};
use etcd_backup_core::restore_event::{Action, Event};
use etcd_backup_core::restore_record::{Purpose, Restore, Stage};
use etcd_backup_core::settings::Settings;
use etcd_backup_core::state_store::{CREATED, Folder, Problem};
use etcd_backup_core::tags::{OFF, Tags};
use jiff::{SignedDuration, Timestamp};

/// A cluster without volumes was lost, and not deleted on purpose, if it has a snapshot from this time.
const LOST_WITHIN: SignedDuration = SignedDuration::from_hours(4 * 24);
/// In a new etcd cluster, etcd-manager hasn't written its files yet.
const NEW_WITHIN: SignedDuration = SignedDuration::from_hours(1);

/// A cluster and its backups.
#[derive(Debug)]
pub struct ClusterBackups<'a> {
    pub name: ClusterName,
    pub etcd: Cluster<'a>,
    known: Option<&'a BTreeMap<BackupId, Verdict>>,
    /// Its latest restore that has begun.
    pub last_restore: Option<&'a Restore>,
    /// The latest plan of a restore without options, usually the daily check.
    pub check: Option<&'a Restore>,
    /// Its files in the state store.
    pub folders: Vec<Folder>,
    /// Masters without an etcd volume. They are only read if a member has lost its volume.
    pub idle_masters: BTreeSet<InstanceId>,
}

/// The volumes that an etcd cluster has lost.
#[derive(Debug)]
pub struct Loss {
    pub etcd_cluster: EtcdClusterName,
    /// The members that have lost their volume. They are unknown if there is no snapshot.
    pub members: Vec<MemberKey>,
    /// Whether most members still have their volume, so that etcd works.
    pub has_quorum: bool,
}

impl<'a> ClusterBackups<'a> {
    pub fn new(name: ClusterName, etcd: Cluster<'a>, table: &'a Table) -> Self {
        let records = table.records.iter().filter(|record| record.cluster == name);
        let (restores, plans): (Vec<_>, Vec<_>) =
            records.partition(|record| record.purpose == Purpose::Restores);
        let mut restores = restores.into_iter().flat_map(|record| &record.restores);
        let plans = plans.into_iter().filter_map(|record| record.latest());
        let plain_plans = plans.filter(|plan| plan.event == Event::new(Action::Restore, &name));
        Self {
            etcd,
            known: table.backups.get(&name),
            last_restore: restores.rfind(|restore| restore.stage != Stage::Reading),
            check: plain_plans.max_by_key(|plan| plan.started_at),
            folders: Vec::new(),
            idle_masters: BTreeSet::new(),
            name,
        }
    }

    /// Reads its files in the state store, and masters that have lost their volumes. Returns what can't be read.
    pub async fn read_more(&mut self, aws: &Aws, settings: &Settings) -> Vec<String> {
        let (name, mut failures) = (&self.name, Vec::new());
        match s3::folders(
            aws,
            &settings.state_stores,
            name,
            &self.etcd.etcd_clusters(),
        )
        .await
        {
            Ok(folders) => self.folders = folders,
            Err(error) => {
                failures.push(format!("{name}, state store: not checked, because {error}"))
            }
        }
        if self.losses().is_empty() || self.etcd.volumes.is_empty() {
            return failures;
        }
        match masters::masters(aws, name).await {
            Ok(mut masters) => {
                for attachment in self.volumes().flat_map(|volume| &volume.attachment) {
                    masters.remove(&attachment.instance);
                }
                masters.retain(|_, master| master.runs_etcd);
                self.idle_masters = masters.into_keys().collect();
            }
            Err(error) => failures.push(format!("{name}, masters: {error}")),
        }
        failures
    }

    pub fn volumes(&self) -> impl Iterator<Item = &'a Volume> {
        self.etcd.volumes.values().flatten().copied()
    }

    pub fn volumes_of(&self, etcd_cluster: &str) -> Vec<&'a Volume> {
        let members = self.etcd.volumes.iter();
        let own = members.filter(|(key, _)| key.etcd_cluster.as_str() == etcd_cluster);
        own.flat_map(|(_, volumes)| volumes).copied().collect()
    }

    /// What somebody has found in a backup.
    pub fn verdict(&self, id: &str) -> Option<&'a Verdict> {
        self.known?.get(&id.into())
    }

    /// Its backups, except those that are known to be damaged or that EC2 is still writing.
    pub fn backups(&self) -> Vec<Backup> {
        let is_damaged =
            |id: &BackupId| matches!(self.verdict(id.as_str()), Some(Verdict::Damaged(_)));
        let mut backups = Backup::of_cluster(&self.etcd, &self.folders);
        backups.retain(|backup| !backup.is_pending && !is_damaged(&backup.id));
        backups
    }

    /// Whether somebody has switched the audit off, for example because the cluster lives for a few hours a night.
    pub fn is_off(&self) -> bool {
        let is_off = |tags: &Tags| tags.get(OFF).is_some_and(|value| value == "off");
        if self.etcd.volumes.is_empty() {
            return self.etcd.latest_snapshots().all(|last| is_off(&last.tags));
        }
        self.volumes().all(|volume| is_off(&volume.tags))
    }

    /// Whether it has volumes, or has lost them in the last days.
    pub fn exists(&self, now: Timestamp) -> bool {
        let mut latest = self.etcd.latest_snapshots();
        !self.etcd.volumes.is_empty()
            || latest.any(|last| now.duration_since(last.started) <= LOST_WITHIN)
    }

    /// When the last restore ended, or began if it is unfinished.
    pub fn restored_at(&self) -> Option<Timestamp> {
        let last = self.last_restore?;
        Some(last.finished_at().unwrap_or(last.started_at))
    }

    /// What is wrong in the state store. A cluster without volumes may have been deleted, with its files.
    pub fn store_problems(&self, now: Timestamp) -> Vec<(&EtcdClusterName, Problem)> {
        let (mut folders, mut problems) = (self.folders.iter(), Vec::new());
        let may_run_kops = folders.all(|folder| folder.files.contains(CREATED));
        let is_new = |volume: &&Volume| {
            !volume.is_from_snapshot && now.duration_since(volume.created) <= NEW_WITHIN
        };
        for folder in self
            .folders
            .iter()
            .filter(|_| !self.etcd.volumes.is_empty())
        {
            let name = &folder.etcd_cluster;
            let own = self.volumes_of(name.as_str());
            if own.is_empty() || !own.iter().all(is_new) {
                problems.extend(repeat(name).zip(folder.problems(may_run_kops, now)));
            }
        }
        problems
    }

    /// The etcd clusters that have lost volumes. A restore leaves them without volumes for some minutes.
    pub fn losses(&self) -> Vec<Loss> {
        let mut losses = Vec::new();
        if self.last_restore.is_some_and(Restore::is_unfinished) {
            return losses;
        }
        let has_volume = |key: &MemberKey| {
            let mut volumes = self.etcd.volumes.get(key).into_iter().flatten();
            volumes.any(|volume| volume.state != VolumeState::Error)
        };
        for etcd_cluster in self.etcd.etcd_clusters() {
            let members = self.etcd.members.get(&etcd_cluster).into_iter().flatten();
            let (alive, members): (Vec<_>, Vec<_>) = members.cloned().partition(has_volume);
            if alive.is_empty() || !members.is_empty() {
                losses.push(Loss {
                    has_quorum: alive.len() > members.len(),
                    etcd_cluster,
                    members,
                });
            }
        }
        losses
    }
}
