//! What the rules know about one cluster.

use std::borrow::Cow;
use std::collections::BTreeMap;

use etcd_backup_core::backup::{Backup, BackupError, BackupSource, Backups, Doubtful, Loss, Reason, Verification};
use etcd_backup_core::cluster::tags::DLM_POLICY;
use etcd_backup_core::cluster::{Cluster, ControlPlaneNode, Snapshot, SnapshotState, Volume, is_parked, is_quorum};
use etcd_backup_core::health::{Health, Member, Observation};
use etcd_backup_core::ids::{BackupId, ClusterName, EtcdClusterName, InstanceId, MAIN, MemberKey, VolumeId};
use etcd_backup_core::lock::{Lock, Locks};
use etcd_backup_core::record::Record;
use etcd_backup_core::restore::{Check, Problem, Restore, Stage};
use etcd_backup_core::schedule::Command;
use etcd_backup_core::state::{ClusterState, VolumeFault};
use etcd_backup_core::state_store::{
    BackupStore, BackupStoreProblem, CREATED, CREATED_MISSING, Deletion, Files, MissingKeysets, StateStore,
};
use etcd_backup_records::Remembered;
use itertools::{Itertools, chain};
use jiff::{SignedDuration, Timestamp};

use crate::account::Account;
use crate::account::listing::Listing;
use crate::facts::data::Data;
use crate::memory::history::Sent;
use crate::model::cause::Cause;
use crate::model::source::Source::{Groups, Records, Snapshots, Volumes};

/// Two daily checks. An older one doesn't count, or a dead schedule would leave "restorable" standing for ever.
/// Test: `clusters_that_could_not_be_restored`.
pub const CHECK_VALID_FOR: SignedDuration = SignedDuration::from_hours(48);
/// etcd-manager writes its control files when a new etcd has started, and an hour is an estimate for that. To write
/// them by hand before then would keep etcd from starting (etcd-manager, `pkg/controller/controller.go`).
pub const NEW_WITHIN: SignedDuration = SignedDuration::from_hours(1);
/// A new control-plane node attaches its etcd volumes within this time (an estimate). Without it, each rolling update
/// of a single node would be a finding.
pub const BOOTED_WITHIN: SignedDuration = SignedDuration::from_mins(10);

/// The time between two backups of kops, unless its spec has a longer one (etcd-manager's `--backup-interval`).
pub const BACKUP_INTERVAL: SignedDuration = SignedDuration::from_mins(15);

/// See [`AuditedCluster::has_never_run`]. A snapshot that nobody has read may have data, unless etcd has no quorum of
/// attached volumes, and another snapshot is blank.
fn has_never_run(etcd: &Cluster, store: &StateStore, backups: &Backups, health: &Health, now: Timestamp) -> bool {
    if !store.backup_store(&MAIN.into()).is_some_and(|main| main.awaits_first_start(etcd.volumes_of_main(), now)) {
        return false;
    }
    let is_blank =
        |one: &Backup| matches!(backups.known.get(&one.id), Some(Verification::Damaged(why)) if why.is_blank());
    let all = backups.since_deletion().all;
    let stays_blank = !health.has_quorum(&MAIN.into()) && all.iter().any(is_blank);
    let has_no_data = |one: &Backup| {
        one.source != BackupSource::StateStore
            && (is_blank(one) || one.is_pending || stays_blank && backups.is_unread(one))
    };
    backups.accepted_cluster().is_none() && !backups.is_accepted_unreadable() && all.iter().all(has_no_data)
}

/// A cluster, its health and its backups.
#[derive(Debug)]
pub struct AuditedCluster<'a> {
    pub name: ClusterName,
    /// Whether it has volumes or autoscaling groups, or has lost them in the last days.
    pub exists: bool,
    pub etcd: Cluster<'a>,
    /// All its volumes that were read, with or without an etcd tag.
    pub all_volumes: Vec<&'a Volume>,
    /// Its control-plane nodes. They are only read if it lacks an attached volume, or its groups want none.
    pub nodes: BTreeMap<InstanceId, ControlPlaneNode>,
    pub state_store: Cow<'a, StateStore>,
    pub health: Health,
    /// Whether somebody has switched it off: etcd has its data, but the autoscaling groups want no node to run it.
    pub is_stopped: bool,
    /// Whether it is switched off, even if stopped nodes still have its volumes.
    pub is_parked: bool,
    pub data: Data,
    /// See [`Backups::loss`]. Lost volumes make no new backups, and have a finding of their own.
    pub loss: Option<Loss>,
    /// See [`Backups::lacks_snapshot_of_loss`].
    pub lacks_snapshot_of_loss: bool,
    /// See [`Backups::has_new_cluster`].
    has_new_cluster: bool,
    /// Whether all evidence shows that kops has created it in the last day, and that its etcd has never started.
    pub has_never_run: bool,
    /// Its backups that may be good, newest first.
    pub backups: Vec<Backup>,
    /// Whether it may have backups that couldn't be listed.
    pub has_unlisted_backups: bool,
    /// Whether EC2 hasn't listed the volumes, although the autoscaling groups want nodes.
    pub has_unlisted_volumes: bool,
    pub records: Option<&'a Remembered>,
    are_records_read: bool,
    /// Its restores, with an idle one as it will end.
    pub restores: Record<Restore>,
    /// The findings that people were told of.
    sent: &'a [Sent],
    /// The locks of all snapshots in the account.
    locks: &'a Locks,
    now: Timestamp,
}

impl<'a> AuditedCluster<'a> {
    pub fn new(name: ClusterName, listed: Listing<'a>, account: &'a Account, now: Timestamp) -> Self {
        let records = listed.records;
        let state_store = account.state_stores.get(&name).map_or_default(Cow::Borrowed);
        let control_plane = account.control_planes.get(&name).and_then(|read| read.as_ref().ok());
        let nodes = control_plane.map_or_default(|found| found.nodes.clone());
        let attached = control_plane.into_iter().flat_map(|found| &found.volumes);
        let all_volumes = chain!(listed.volumes.clone(), attached).unique_by(|volume| &volume.id).collect_vec();
        let known = records.map_or_default(|records| records.verifications.clone());
        let accepted = records.and_then(|records| records.accepted.clone());
        let mut backups = Backups { known, accepted, ..Backups::of_volumes(&listed.etcd) };
        backups.add(Backup::of_cluster(&listed.etcd, &state_store.backup_stores));
        let data = Data::new(&backups.since_deletion(), records.and_then(|records| records.check.as_ref()), now);
        // While Auto Scaling doesn't answer, a cluster has its groups unless it may be one that was deleted.
        let notes = account.memory.of(&Some(name.clone()));
        let was_deleted = notes.history.sent.iter().any(|sent| sent.key.cause == Cause::ClusterDeleted);
        let may_have_groups =
            !account.has(Groups) && !was_deleted && (account.has(Records) || state_store.files() == Files::Present);
        let health = Health::of(&Observation {
            name: &name,
            volumes: all_volumes.clone(),
            etcd: &listed.etcd,
            nodes: &nodes,
            has_groups: listed.desired_nodes.is_some() || may_have_groups,
            last_members: &notes.deadlines.keys().cloned().collect_vec(),
            state_store: &state_store,
            backups: &backups,
            now,
        });
        let by_kops = state_store.backup_store(&MAIN.into()).and_then(|store| store.newest_backup(now));
        let exists = listed.exists(now) || by_kops.is_some_and(|last| listed.is_recent_trace(last.at, now));
        let is_parked = is_parked(listed.desired_nodes, listed.etcd.volumes_of_main(), &nodes);
        let is_stopped = is_parked && health.only_lacks_nodes();
        let mut restores = records.map_or_default(|records| records.restores.clone());
        if restores.is_idle(now)
            && let Some(idle) = restores.entries.last_mut()
        {
            idle.foresee_end(&all_volumes.iter().copied().cloned().collect_vec(), health.state(), now);
        }
        let is_all_read = [Records, Snapshots, Volumes].into_iter().all(|source| account.has(source));
        let has_never_run = is_all_read && has_never_run(&listed.etcd, &state_store, &backups, &health, now);
        let (etcd, locks) = (listed.etcd, &account.locks);
        let loss = backups.loss(now).filter(|_| !health.needs_restore(&MAIN.into()));
        let last_good = loss.as_ref().and_then(|_| backups.newest_accepted(now));
        let mut cluster = Self {
            lacks_snapshot_of_loss: last_good
                .is_some_and(|(it, _)| backups.lacks_snapshot_of_loss(it, etcd.volumes_of_main())),
            loss,
            has_new_cluster: backups.has_new_cluster(now),
            has_never_run,
            data,
            backups: Vec::new(),
            is_parked,
            has_unlisted_backups: state_store.failure.is_some() || !account.has(Snapshots),
            has_unlisted_volumes: !account.has(Volumes) && listed.desired_nodes > Some(0),
            name,
            exists,
            etcd,
            all_volumes,
            nodes,
            state_store,
            health,
            is_stopped,
            records,
            are_records_read: account.has(Records),
            restores,
            sent: &notes.history.sent,
            locks,
            now,
        };
        cluster.backups = cluster.may_be_good(backups.all);
        cluster
    }

    /// Leaves out the backups that are damaged, that EC2 is still writing, or whose name is in the future.
    /// An unread backup is left out if it is probably damaged or blank, or the table would show it as a fresh one.
    /// Tests: `backups_of_kops_only_look_fresh_if_they_may_be_good`, `with_a_stack`.
    fn may_be_good(&self, mut backups: Vec<Backup>) -> Vec<Backup> {
        let deleted_at = self.deleted_at();
        let distrusts_kops = self.damaged_by_kops().is_some();
        let stays_blank = |id: &VolumeId| {
            let mut blank = self.health.all_members().filter(|member| member.fault == Some(VolumeFault::Blank));
            blank.any(|member| member.volume.as_ref() == Some(id)) && self.health.needs_restore(&MAIN.into())
        };
        backups.retain(|backup| match (self.verification(&backup.id), &backup.source) {
            _ if backup.is_pending || backup.is_from_future(self.now) || Some(backup.at) <= deleted_at => false,
            (Some(verification), _) => !matches!(verification, Verification::Damaged(_)),
            (None, BackupSource::Volume(id)) => !stays_blank(id),
            (None, _) => !distrusts_kops,
        });
        backups
    }

    /// What is left of it, if it was deleted.
    pub fn deletion(&self) -> Option<&Deletion> {
        match self.health.state() {
            ClusterState::Deleted(deletion) if self.etcd.volumes.is_empty() => Some(deletion),
            _ => None,
        }
    }

    pub fn volume_of(&self, member: &Member) -> Option<&'a Volume> {
        self.all_volumes.iter().copied().find(|volume| Some(&volume.id) == member.volume.as_ref())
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

    /// Since when a member has its volume. A restore only gives it the tags when it is done.
    pub fn volume_since(&self, key: &MemberKey) -> Option<Timestamp> {
        self.etcd.volumes.get(key)?.iter().map(|volume| volume.created).chain(self.restored_at()).max()
    }

    /// The time of the deletion that a person has accepted.
    pub fn deleted_at(&self) -> Option<Timestamp> {
        self.records?.deleted_at()
    }

    /// The usable snapshots of a member, newest first.
    pub fn snapshots_of(&self, key: &MemberKey) -> &[&'a Snapshot] {
        self.etcd.snapshots.get(key).map_or(&[], Vec::as_slice)
    }

    /// The newest snapshot by DLM from after a time that EC2 is still writing.
    pub fn pending_by_dlm(&self, key: &MemberKey, after: Option<Timestamp>) -> Option<&'a Snapshot> {
        let mut later = self.snapshots_of(key).iter().copied().take_while(|one| Some(one.started) > after);
        later.find(|one| one.state == SnapshotState::Pending && one.tags.contains_key(DLM_POLICY))
    }

    /// The recorded result of reading a snapshot.
    pub fn verification_of(&self, snapshot: &Snapshot) -> Option<&'a Verification> {
        self.verification(&BackupId::Snapshot(snapshot.id.clone()))
    }

    /// The recorded result of reading a backup.
    pub fn verification(&self, id: &BackupId) -> Option<&'a Verification> {
        self.records?.verifications.get(id)
    }

    /// The newest damaged backup of kops and the reason, if the latest check has found no good one of the last 24 hours.
    ///
    /// Good snapshots would otherwise hide that.
    pub fn damaged_by_kops(&self) -> Option<(Backup, &'a Reason)> {
        let checked_at = self.check()?.began_at;
        let store = self.state_store.backup_store(&MAIN.into())?;
        let is_of_new_etcd = |backup: &Backup| store.created_at.is_some_and(|at| backup.at < at + NEW_WITHIN);
        let of_day = store.backups().map(Backup::of_kops).filter(|backup| {
            backup.at + SignedDuration::from_hours(24) > checked_at && !backup.is_from_future(checked_at)
        });
        let mut newest = None;
        for backup in of_day {
            match self.verification(&backup.id) {
                Some(Verification::Good(_)) => return None,
                // etcd-manager backs up each new etcd before the API server has used it.
                Some(Verification::Damaged(Reason::NoKubernetes(_))) if is_of_new_etcd(&backup) => {}
                Some(Verification::Damaged(reason)) => newest = Some((backup, reason)),
                _ => {}
            }
        }
        newest
    }

    /// The newest backup of the running cluster that was read, if it is bad or stale, and later than the good data.
    ///
    /// The volumes of a parked cluster stand still, so a stale backup only counts once its nodes have booted.
    pub fn bad_new_backup(&self) -> Option<&Backup> {
        let since = self.attached_since(&MAIN.into()).filter(|_| self.is_running() && !self.is_parked)?;
        let stale = self.data.stale.as_ref().filter(|stale| stale.at > since + BOOTED_WITHIN);
        let bad = chain!(&self.data.damaged, stale).max_by_key(|backup| backup.at);
        bad.filter(|bad| Some(bad.at) > self.restored_at())
    }

    /// The members of `main` that etcd counts, although they have no volume and no tag names them.
    pub fn only_listed_members(&self) -> Vec<String> {
        let is_known = |name: &&String| {
            let key = MemberKey::new(MAIN, name);
            self.etcd.volumes.contains_key(&key) || self.health.all_members().any(|member| member.key == key)
        };
        self.health.listed_members().iter().filter(|name| !is_known(name)).cloned().sorted().collect()
    }

    /// The lock of a backup, as EC2 shows it.
    pub fn lock(&self, backup: &Backup) -> Option<&'a Lock> {
        self.locks.get(backup.id.snapshot()?)
    }

    /// The latest end of a lock on a good snapshot.
    pub fn locked_until(&self, now: Timestamp) -> Option<Timestamp> {
        let backups = &self.backups;
        let good = backups.iter().filter(|one| matches!(self.verification(&one.id), Some(Verification::Good(_))));
        good.filter_map(|backup| Some(self.lock(backup)?.until)).max().filter(|until| *until > now)
    }

    pub fn command(&self) -> Option<&'a Command> {
        self.records?.command(&self.etcd)
    }

    pub fn check(&self) -> Option<&'a Check> {
        self.records?.check.as_ref()
    }

    /// The doubtful backup for which its check was refused, with the state of the cluster as it is now.
    pub fn doubt(&self) -> Option<Doubtful> {
        let Err(Problem::Backup(BackupError::Doubtful(doubt))) = &self.check()?.outcome else {
            return None;
        };
        Some(Doubtful { is_unacceptable: self.health.lacks_data() || !self.has_new_cluster, ..Doubtful::clone(doubt) })
    }

    /// Its latest drill without options that has passed or failed.
    pub fn last_drill(&self) -> Option<&'a Restore> {
        self.records?.drills.entries.iter().rfind(|drill| drill.is_conclusive())
    }

    /// Its latest restore, unless that was cancelled before it touched the cluster.
    pub fn last_restore(&self) -> Option<&Restore> {
        self.restores.entries.iter().rfind(|one| one.stage != Stage::Cancelled || one.has_touched_cluster)
    }

    /// When the last restore ended, or began if it is unfinished.
    pub fn restored_at(&self) -> Option<Timestamp> {
        let last = self.last_restore()?;
        Some(last.done_at().unwrap_or(last.started_at))
    }

    /// Whether its record or its volumes show a restore that isn't done. It then lacks volumes for some minutes.
    ///
    /// One that has stopped with a problem before it touched the cluster explains no missing volume.
    pub fn is_restoring(&self) -> bool {
        let is_at_work =
            |restore: &Restore| restore.is_running() || restore.is_unfinished() && restore.has_touched_cluster;
        self.last_restore().is_some_and(is_at_work) || self.health.is_between_volumes()
    }

    /// Whether etcd has the volumes for a quorum, and no restore is about to replace them.
    pub fn is_running(&self) -> bool {
        matches!(self.health.state(), ClusterState::InUse { .. }) && !self.is_restoring()
    }

    /// Whether an etcd cluster has shown no sign of life for three intervals of kops's backups.
    ///
    /// A single backup may fail, for example in an election. The time also counts anew when the etcd cluster is created,
    /// restored, or switched on again, but not for a new node.
    pub fn is_silent(&self, etcd_cluster: &EtcdClusterName, now: Timestamp) -> bool {
        let store = self.state_store.backup_store(etcd_cluster);
        let backed_up_at = store.and_then(|store| store.newest_backup(now)).map(|backup| backup.at);
        let created_at = self.volumes_of(etcd_cluster.as_str()).iter().map(|volume| volume.created).min();
        let last = [backed_up_at, created_at, self.restored_at(), self.stopped_at()].into_iter().flatten().max();
        let interval = store.and_then(|store| store.backup_interval).unwrap_or_default().max(BACKUP_INTERVAL);
        last.is_none_or(|last| now.duration_since(last) > interval.saturating_mul(3))
    }

    /// When the schedule of `restore` has last seen it switched off. Without the records, any new node may follow that.
    pub fn stopped_at(&self) -> Option<Timestamp> {
        if !self.are_records_read {
            return self.nodes.values().map(|node| node.launched).chain(self.attached_since(&MAIN.into())).max();
        }
        self.records?.daily_run.latest()?.stopped_at
    }

    /// Since when most volumes of an etcd cluster are attached.
    pub fn attached_since(&self, etcd_cluster: &EtcdClusterName) -> Option<Timestamp> {
        let members = self.health.members(etcd_cluster);
        let times = members.iter().filter_map(|member| Some(self.volume_of(member)?.attachment.as_ref()?.since));
        times.sorted().nth(members.len() / 2)
    }

    /// Whether etcd gets its quorum as soon as the control-plane nodes that were just launched have booted.
    pub fn is_starting(&self, now: Timestamp) -> bool {
        let members = self.health.members(&MAIN.into());
        let running = members.iter().filter(|member| member.fault.is_none());
        let holders = running.filter_map(|member| Some(&self.volume_of(member)?.attachment.as_ref()?.instance));
        let is_booting =
            |node: &ControlPlaneNode| node.runs_etcd && !node.is_terminating && now < node.launched + BOOTED_WITHIN;
        let booting = self.nodes.iter().filter(|(_, node)| is_booting(node)).map(|(id, _)| id);
        self.health.only_lacks_nodes() && is_quorum(chain!(holders, booting).unique().count(), members.len())
    }

    /// Whether all shows that it runs with the accepted data. Otherwise `accept` would be about the data.
    pub fn has_accepted_data(&self) -> bool {
        self.check().is_some_and(|check| check.outcome.is_ok())
            && self.records.and_then(|records| records.accepted.as_ref()).is_none_or(|it| !it.is_unreadable)
            && self.command().is_none_or(|command| command.set_back_after.is_none())
            && self.loss.is_none()
            && !self.health.lacks_data()
            && !self.is_restoring()
    }

    /// The keysets that the state store has lost, although it still has others.
    pub fn missing_keysets(&self) -> Option<MissingKeysets> {
        let store = Some(&self.state_store).filter(|store| store.found_in.len() == 1 && self.deletion().is_none())?;
        self.records?.keysets().missing(&store.keys)
    }

    /// Whether an etcd cluster has never run. etcd-manager starts it as soon as nodes have all its volumes.
    ///
    /// If an alert has missed its file, they had them.
    pub fn awaits_start(&self, etcd_cluster: &EtcdClusterName) -> bool {
        let own = self.volumes_of(etcd_cluster.as_str());
        let misses_file = |Sent { key, .. }: &Sent| {
            key.is_at(etcd_cluster) && matches!(&key.cause, Cause::BackupStoreFiles(cause) if cause == CREATED_MISSING)
        };
        self.has_never_run
            || self.state_store.has_never_run(etcd_cluster)
                && (own.is_empty() || own.iter().any(|volume| volume.attachment.is_none()))
                && !self.sent.iter().any(misses_file)
    }

    /// What is wrong in the state store. A cluster without volumes may have been deleted, with its files.
    pub fn store_problems(&self, now: Timestamp) -> Vec<BackupStoreProblem> {
        if self.etcd.volumes.is_empty() && !(self.has_unlisted_volumes && self.data.good_at.is_some()) {
            return Vec::new();
        }
        let mut problems = Vec::new();
        let is_used = |store: &&BackupStore| self.health.etcd_clusters().contains(&store.etcd_cluster);
        let stores = self.state_store.backup_stores.iter().filter(is_used);
        let awaits_start = |store: &BackupStore| self.awaits_start(&store.etcd_cluster);
        let may_run_kops = stores.clone().all(|store| store.files.contains(CREATED) || awaits_start(store));
        let is_new = |volume: &&Volume| !volume.is_from_snapshot && now.duration_since(volume.created) <= NEW_WITHIN;
        for store in stores {
            let own = self.volumes_of(store.etcd_cluster.as_str());
            if own.is_empty() || !own.iter().all(is_new) {
                problems.extend(store.problems(may_run_kops, awaits_start(store), now));
            }
        }
        problems
    }
}
