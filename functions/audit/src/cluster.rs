//! What the checks know about one cluster.

mod losses;

use std::collections::BTreeSet;
use std::sync::OnceLock;

use etcd_backup_aws::{Aws, control_plane, ec2};
use etcd_backup_backups::state_store;
use etcd_backup_core::backup::{Backup, BackupError, Backups, Doubtful, Source, TAKEN_TOGETHER, Verification};
use etcd_backup_core::cluster::tags::owner;
use etcd_backup_core::cluster::{Cluster, Snapshot, Volume};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::ids::{BackupId, ClusterName, EtcdClusterName, InstanceId, MAIN, MemberKey};
use etcd_backup_core::lock::Locks;
use etcd_backup_core::restore::{Check, Locking, Problem, Reason, Restore, Stage, Warning};
use etcd_backup_core::settings::Settings;
use etcd_backup_core::state::{ClusterState, Lack, is_waiting};
use etcd_backup_core::state_store::{BackupStore, BackupStoreProblem, CREATED, Deletion, StateStore};
use etcd_backup_records::Remembered;
use itertools::{Itertools, chain};
use jiff::{SignedDuration, Timestamp};

pub use self::losses::Loss;
use crate::account::Account;

/// A cluster without volumes was lost, and not deleted on purpose, if it has a backup from this time.
const LOST_WITHIN: SignedDuration = SignedDuration::from_hours(4 * 24);
/// Each cluster is checked once a day.
pub const CHECKED_WITHIN: SignedDuration = SignedDuration::from_hours(48);
/// In a new etcd cluster, etcd-manager hasn't written its files yet.
const NEW_WITHIN: SignedDuration = SignedDuration::from_hours(1);

/// A cluster and its backups.
#[derive(Debug)]
pub struct ClusterBackups<'a> {
    pub name: ClusterName,
    pub etcd: Cluster<'a>,
    pub records: Option<&'a Remembered>,
    /// The locks of all snapshots in the account.
    pub locks: &'a Locks,
    /// Whether it has an autoscaling group of control-plane nodes.
    pub has_control_plane: bool,
    /// Its latest restore, unless that was cancelled before it touched the cluster.
    pub last_restore: Option<&'a Restore>,
    /// The latest plan of a restore without options, usually the daily check.
    pub check: Option<Check>,
    /// Its files in the state store.
    pub state_store: StateStore,
    /// Control-plane nodes without an etcd volume. They are only read if a member has lost its volume.
    pub idle_nodes: BTreeSet<InstanceId>,
    /// Its volumes among those of the account, also without an etcd tag.
    listed: Vec<&'a Volume>,
    /// Its volumes that have none of the tags by which the account's are listed. They are read with `idle_nodes`.
    unlisted: Vec<Volume>,
    now: Timestamp,
    present: OnceLock<Present>,
}

/// What the volumes, the backups and the state store show together.
#[derive(Debug)]
struct Present {
    state: ClusterState,
    blank_since: Option<Timestamp>,
}

impl<'a> ClusterBackups<'a> {
    pub fn new(
        name: ClusterName,
        etcd: Cluster<'a>,
        listed: Vec<&'a Volume>,
        account: &'a Account,
        now: Timestamp,
    ) -> Self {
        let records = account.records.get(&name);
        let mut restores = records.into_iter().flat_map(|all| &all.restores.entries);
        Self {
            etcd,
            records,
            locks: &account.locks,
            has_control_plane: account.with_control_plane.contains(&name),
            last_restore: restores.rfind(|restore| restore.stage != Stage::Cancelled || restore.has_touched_cluster),
            check: records.and_then(|records| latest_check(records, now)),
            state_store: StateStore::default(),
            idle_nodes: BTreeSet::new(),
            listed,
            unlisted: Vec::new(),
            now,
            present: OnceLock::new(),
            name,
        }
    }

    /// Reads its files in the state store. If it lacks volumes, this also reads what is left of it in EC2.
    pub async fn read_more(&mut self, aws: &Aws, settings: &Settings, ownerless: &[Volume]) -> Result<(), AwsError> {
        self.state_store = state_store::read(aws, settings, &self.name).await;
        if self.missing_volumes().is_empty() {
            return Ok(());
        }
        let (mut volumes, mut nodes) =
            tokio::try_join!(ec2::cluster_volumes(aws, &self.name), control_plane::nodes(aws, &self.name))?;
        volumes.retain(|volume| owner(&volume.tags).is_some() && self.listed.iter().all(|one| one.id != volume.id));
        let is_on_node = |one: &&Volume| one.attachment.as_ref().is_some_and(|to| nodes.contains_key(&to.instance));
        volumes.extend(ownerless.iter().filter(is_on_node).cloned());
        self.unlisted = volumes;
        for attachment in self.volumes().flat_map(|volume| &volume.attachment) {
            nodes.remove(&attachment.instance);
        }
        nodes.retain(|_, node| node.runs_etcd);
        self.idle_nodes = nodes.into_keys().collect();
        Ok(())
    }

    /// Only ask after [`Self::read_more`].
    pub fn state(&self) -> &ClusterState {
        &self.present().state
    }

    /// What is left of it, if it was deleted in the last days.
    pub fn deletion(&self) -> Option<&Deletion> {
        match self.state() {
            ClusterState::Deleted(deletion) if self.etcd.volumes.is_empty() && self.exists(self.now) => Some(deletion),
            _ => None,
        }
    }

    /// When blank volumes took the place of all volumes of `main` at once, unless a later backup is known to be good.
    pub fn blank_since(&self) -> Option<Timestamp> {
        self.present().blank_since
    }

    fn present(&self) -> &Present {
        self.present.get_or_init(|| {
            let backups = Backups {
                all: Backup::of_cluster(&self.etcd, &self.state_store.backup_stores),
                known: self.records.map(|records| records.verifications.clone()).unwrap_or_default(),
                volumes_restored_at: self.etcd.restored_at(),
                restores: Vec::new(),
            };
            let volumes = self.all_volumes().cloned().collect_vec();
            Present {
                state: ClusterState::of(
                    &self.name,
                    &volumes,
                    self.has_control_plane,
                    &self.state_store,
                    &backups,
                    self.now,
                ),
                blank_since: blank_since(&self.volumes_of(MAIN), &backups),
            }
        })
    }

    /// All its volumes that were read, with or without an etcd tag.
    pub fn all_volumes(&self) -> impl Iterator<Item = &Volume> {
        self.listed.iter().copied().chain(&self.unlisted)
    }

    /// The volumes that have an etcd tag.
    pub fn volumes(&self) -> impl Iterator<Item = &'a Volume> {
        self.etcd.volumes.values().flatten().copied()
    }

    pub fn volumes_of(&self, etcd_cluster: &str) -> Vec<&'a Volume> {
        self.etcd
            .volumes
            .iter()
            .filter(|(key, _)| key.etcd_cluster.as_str() == etcd_cluster)
            .flat_map(|(_, volumes)| volumes)
            .copied()
            .collect()
    }

    /// The usable snapshots of a member, newest first.
    pub fn snapshots_of(&self, key: &MemberKey) -> &[&'a Snapshot] {
        self.etcd.snapshots.get(key).map_or(&[], Vec::as_slice)
    }

    /// What somebody has found in a snapshot.
    pub fn verification_of(&self, snapshot: &Snapshot) -> Option<&'a Verification> {
        self.verification(&BackupId::Snapshot(snapshot.id.clone()))
    }

    /// What somebody has found in a backup.
    pub fn verification(&self, id: &BackupId) -> Option<&'a Verification> {
        self.records?.verifications.get(id)
    }

    /// Whether somebody has read a backup, and found it good.
    pub fn is_good(&self, id: &BackupId) -> bool {
        matches!(self.verification(id), Some(Verification::Good(_)))
    }

    /// Its backups, except those that are damaged, that EC2 is still writing, or whose name is in the future.
    ///
    /// One that nobody has read is left out if it is probably damaged or blank.
    pub fn backups(&self, now: Timestamp) -> Vec<Backup> {
        let distrusts_kops = self.damaged_by_kops().is_some();
        let mut backups = Backup::of_cluster(&self.etcd, &self.state_store.backup_stores);
        backups.retain(|backup| match self.verification(&backup.id) {
            _ if backup.is_pending || backup.is_from_future(now) => false,
            Some(verification) => !matches!(verification, Verification::Damaged(_)),
            None if self.blank_since().is_some_and(|since| backup.at >= since) => false,
            None if self.is_of_blank_volume(backup) => false,
            None => !(distrusts_kops && backup.source == Source::StateStore),
        });
        backups
    }

    /// Whether a snapshot is of a volume that no other member can have filled.
    fn is_of_blank_volume(&self, backup: &Backup) -> bool {
        let (ClusterState::NoQuorum(down), Source::Volume(id)) = (self.state(), &backup.source) else {
            return false;
        };
        let blank = down.iter().filter(|(_, lack)| **lack == Lack::Blank);
        blank.filter_map(|(key, _)| self.etcd.volumes.get(key)).flatten().any(|volume| volume.id == *id)
    }

    /// The newest damaged backup of kops and the reason, if the latest check has found no good one of the day before
    /// it.
    pub fn damaged_by_kops(&self) -> Option<(Backup, &'a str)> {
        let checked_at = self.check.as_ref()?.began_at;
        let backups = self.state_store.backup_store(&MAIN.into())?.backups().map(Backup::of_kops);
        let of_day = backups.filter(|backup| {
            backup.at + SignedDuration::from_hours(24) > checked_at && !backup.is_from_future(checked_at)
        });
        let mut newest = None;
        for backup in of_day {
            match self.verification(&backup.id) {
                Some(Verification::Good(_)) => return None,
                Some(Verification::Damaged(reason)) => newest = Some((backup, reason.as_str())),
                _ => {}
            }
        }
        newest
    }

    /// The latest end of a lock on a good snapshot.
    pub fn locked_until(&self, now: Timestamp) -> Option<Timestamp> {
        let snapshots = self.etcd.snapshots.values().flatten();
        let good = snapshots.filter(|snapshot| self.is_good(&BackupId::Snapshot(snapshot.id.clone())));
        good.filter_map(|snapshot| Some(self.locks.get(&snapshot.id)?.until)).max().filter(|until| *until > now)
    }

    /// Whether it has volumes or control-plane nodes, or has lost them in the last days.
    pub fn exists(&self, now: Timestamp) -> bool {
        let by_kops = self.state_store.backup_store(&MAIN.into()).and_then(|store| store.newest_backup(now));
        !self.etcd.volumes.is_empty()
            || self.has_control_plane
            || self.listed.iter().copied().any(shows_cluster)
            || self.etcd.latest_snapshots().any(|last| now.duration_since(last.started) <= LOST_WITHIN)
            || by_kops.is_some_and(|last| now.duration_since(last.at) <= LOST_WITHIN)
    }

    /// Its latest drill that has passed or failed. One that somebody has cancelled shows nothing.
    pub fn last_drill(&self) -> Option<&'a Restore> {
        self.records?
            .drills
            .entries
            .iter()
            .rfind(|drill| !drill.is_unfinished() && !matches!(drill.cancelled, Some((Reason::Asked, _))))
    }

    /// Its latest drill if that has failed, unless a restore has succeeded since.
    pub fn failed_drill(&self) -> Option<&'a Restore> {
        let restored_at = self.last_restore.and_then(Restore::done_at);
        self.last_drill().filter(|drill| drill.stage != Stage::Done && Some(drill.started_at) > restored_at)
    }

    /// The latest check, unless it is over two days old.
    pub fn recent_check(&self, now: Timestamp) -> Option<&Check> {
        self.check.as_ref().filter(|check| now <= check.began_at + CHECKED_WITHIN)
    }

    /// Whether nobody has read its newest backup, which is the first that a restore would try.
    pub fn is_newest_unread(&self) -> bool {
        let newest = self.backups(self.now).into_iter().max_set_by_key(|backup| backup.at);
        !newest.is_empty() && newest.iter().all(|backup| self.verification(&backup.id).is_none())
    }

    /// What the latest check has found if the newest backup belongs to another Kubernetes cluster than earlier ones.
    pub fn doubt(&self) -> Option<&Doubtful> {
        match &self.check.as_ref()?.outcome {
            Err(Problem::Backup(BackupError::Doubtful(doubtful))) => Some(doubtful),
            _ => None,
        }
    }

    /// The warning of the latest check that the volumes' KMS key may not be used.
    pub fn unusable_key(&self) -> Option<&Warning> {
        let plan = self.check.as_ref()?.outcome.as_ref().ok()?;
        plan.warnings.iter().find(|warning| matches!(warning, Warning::KeyUnusable(..)))
    }

    /// When the last restore ended, or began if it is unfinished.
    pub fn restored_at(&self) -> Option<Timestamp> {
        let last = self.last_restore?;
        Some(last.done_at().unwrap_or(last.started_at))
    }

    /// The etcd clusters that kops's spec has, or else those that have volumes or recent snapshots.
    pub fn etcd_clusters(&self) -> BTreeSet<EtcdClusterName> {
        let Some(spec) = &self.state_store.spec else {
            return self.etcd.etcd_clusters();
        };
        BTreeSet::from_iter(spec.etcd_clusters.iter().map(|etcd| etcd.name.clone()))
    }

    /// What is wrong in the state store. A cluster without volumes may have been deleted, with its files.
    pub fn store_problems(&self, now: Timestamp) -> Vec<BackupStoreProblem> {
        if self.etcd.volumes.is_empty() {
            return Vec::new();
        }
        let etcd_clusters = self.etcd_clusters();
        let mut problems = Vec::new();
        let is_used = |store: &&BackupStore| etcd_clusters.contains(&store.etcd_cluster);
        let stores = self.state_store.backup_stores.iter().filter(is_used);
        let may_run_kops = stores.clone().all(|store| store.files.contains(CREATED));
        let is_new = |volume: &&Volume| !volume.is_from_snapshot && now.duration_since(volume.created) <= NEW_WITHIN;
        for store in stores {
            let own = self.volumes_of(store.etcd_cluster.as_str());
            if own.is_empty() || !own.iter().all(is_new) {
                problems.extend(store.problems(may_run_kops, now));
            }
        }
        problems
    }
}

/// Whether a volume shows that its cluster exists, even without an etcd tag, as in the middle of a restore.
pub fn shows_cluster(volume: &Volume) -> bool {
    is_waiting(volume) || volume.attachment.is_some() && owner(&volume.tags).is_some()
}

/// See [`ClusterBackups::blank_since`]. etcd may run on such volumes, but it had no member to get the data from.
fn blank_since(volumes: &[&Volume], backups: &Backups) -> Option<Timestamp> {
    let since = volumes.iter().map(|volume| volume.created).min()?;
    let is_of_them =
        |backup: &Backup| volumes.iter().any(|one| matches!(&backup.source, Source::Volume(id) if *id == one.id));
    let is_blank = volumes.iter().all(|volume| !volume.is_from_snapshot && volume.created <= since + TAKEN_TOGETHER)
        && backups.all.iter().any(|backup| backup.at < since && !is_of_them(backup))
        && !backups.all.iter().any(|backup| backup.at >= since && backups.metadata(backup).is_some());
    is_blank.then_some(since)
}

/// The latest daily check that is over, or a later plan without options or its refusal, which show the same.
fn latest_check(records: &Remembered, now: Timestamp) -> Option<Check> {
    let is_running = records.checks.is_locked(now);
    let check = records.checks.entries.iter().nth_back(is_running.into()).cloned();
    let plan = records.plans.entries.iter().rfind(|plan| plan.event.options().is_empty()).map(|plan| Check {
        event: plan.event.clone(),
        began_at: plan.began_at,
        outcome: Ok(plan.clone()),
        locking: Locking::default(),
    });
    chain!(check, plan, records.refusals.latest().cloned()).max_by_key(|check| check.began_at)
}
