//! The account and its clusters as they are now, computed once.

pub mod cluster;
mod data;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use etcd_backup_aws::dlm::Orphan;
use etcd_backup_core::cluster::tags::{Membership, Tags, cluster_of, owner};
use etcd_backup_core::cluster::{Snapshot, Volume};
use etcd_backup_core::dlm::SnapshotSchedule;
use etcd_backup_core::ids::{ClusterName, MemberKey, SnapshotId, VolumeId};
use etcd_backup_core::settings::Settings;
use etcd_backup_core::shell::Shell;
use etcd_backup_core::state::VolumeFault;
use itertools::Itertools;
use jiff::Timestamp;

use crate::facts::cluster::AuditedCluster;
use crate::read::account::Account;

/// The member for which a restore finds a snapshot.
#[derive(Debug)]
struct TaggedMember {
    cluster: ClusterName,
    key: MemberKey,
    /// Whether the snapshot's `Name` is that of another member.
    is_contradicted: bool,
}

impl TaggedMember {
    fn of(tags: &Tags) -> Option<Self> {
        let Membership { cluster, key, .. } = Membership::of(tags)?.ok()?;
        Some(Self { is_contradicted: contradicts(tags, &cluster, &key), cluster, key })
    }
}

fn contradicts(tags: &Tags, cluster: &ClusterName, key: &MemberKey) -> bool {
    owner(tags).is_some_and(|owner| (&owner.0, &owner.1) != (cluster, key))
}

fn address_of_tags(snapshot: &Snapshot) -> usize {
    Arc::as_ptr(&snapshot.tags).addr()
}

/// What an audit has read, sorted for the rules.
#[derive(Debug)]
pub struct Facts<'a> {
    pub settings: &'a Settings,
    /// Makes the commands in findings.
    pub shell: &'a Shell,
    /// The time to audit. It may be in the past.
    pub now: Timestamp,
    pub account: &'a Account,
    /// The main schedule and the hourly one, as they are in the DLM policy.
    pub schedules: Vec<SnapshotSchedule>,
    /// The main schedule. If the DLM policy lacks it, this is the one in the settings.
    pub daily: SnapshotSchedule,
    /// The scheduled time of its latest run that must have taken snapshots by now.
    pub due_run: Timestamp,
    pub clusters: BTreeMap<ClusterName, AuditedCluster<'a>>,
    /// The clusters that aren't audited, because they were deleted days ago or on purpose, or never existed.
    pub deleted: BTreeMap<ClusterName, AuditedCluster<'a>>,
    /// The clusters that aren't audited, because somebody has switched that off.
    pub off: BTreeSet<ClusterName>,
    /// The snapshots that DLM will never delete, by volume.
    pub orphans: HashMap<&'a VolumeId, Vec<(&'a Snapshot, Orphan)>>,
    /// How many of these are past their retention and aren't locked, by cluster. A cluster without any is left out.
    pub expired_orphans: HashMap<ClusterName, usize>,
    /// The snapshots that our DLM policy took, by volume.
    taken: HashMap<&'a VolumeId, Vec<&'a Snapshot>>,
    snapshots: HashMap<&'a SnapshotId, &'a Snapshot>,
    volumes: HashMap<&'a VolumeId, &'a Volume>,
    /// What the tags of snapshots say, by their address. The snapshots of a volume share them.
    members: HashMap<usize, TaggedMember>,
    /// The cluster whose stored ledger has a snapshot.
    recorded: HashMap<&'a SnapshotId, &'a ClusterName>,
    /// See [`Account::is_dlm_stopped`].
    pub is_dlm_stopped: bool,
}

impl<'a> Facts<'a> {
    pub fn new(settings: &'a Settings, shell: &'a Shell, now: Timestamp, account: &'a Account) -> Self {
        let (off, on): (BTreeMap<_, _>, _) = account.clusters(now).into_iter().partition(|(_, one)| one.is_off());
        let (clusters, deleted) = on
            .into_iter()
            .map(|(name, listed)| (name.clone(), AuditedCluster::new(name, listed, account, now)))
            .partition(|(_, cluster)| cluster.exists);
        let taken = account.snapshots.iter().filter(|one| account.has_taken(one));
        let volumes: HashMap<_, _> = account.volumes.iter().map(|volume| (&volume.id, volume)).collect();
        let orphans = account.policies.orphans(&account.snapshots, |id| volumes.get(id).copied());
        let expired = orphans.iter().filter(|(one, orphan)| {
            now.duration_since(one.started) > orphan.retention && !account.locks.contains_key(&one.id)
        });
        let actual = |wanted| account.policy()?.schedule(wanted);
        let daily = actual(&settings.daily).unwrap_or(settings.daily);
        let ledgers = account.memory.all().filter_map(|(name, notes)| Some((name.as_ref()?, &notes.ledger)));
        let recorded = ledgers.flat_map(|(name, ledger)| ledger.promised(now).map(move |(id, _)| (id, name)));
        let distinct = account.snapshots.iter().unique_by(|one| address_of_tags(one));
        let members = distinct.filter_map(|one| Some((address_of_tags(one), TaggedMember::of(&one.tags)?)));
        Self {
            settings,
            shell,
            now,
            account,
            schedules: settings.schedules().filter_map(actual).collect(),
            daily,
            due_run: daily.due_run(now),
            clusters,
            deleted,
            off: off.into_keys().collect(),
            expired_orphans: expired.filter_map(|(one, _)| cluster_of(&one.tags)).counts(),
            orphans: orphans.into_iter().into_group_map_by(|(snapshot, _)| &snapshot.volume_id),
            taken: taken.into_group_map_by(|snapshot| &snapshot.volume_id),
            snapshots: account.snapshots.iter().map(|snapshot| (&snapshot.id, snapshot)).collect(),
            volumes,
            members: members.collect(),
            recorded: recorded.collect(),
            is_dlm_stopped: account.is_dlm_stopped(),
        }
    }

    pub fn snapshot(&self, id: &SnapshotId) -> Option<&'a Snapshot> {
        self.snapshots.get(id).copied()
    }

    /// Whether a restore finds a snapshot by its tags.
    pub fn is_found(&self, snapshot: &Snapshot) -> bool {
        self.members.contains_key(&address_of_tags(snapshot))
    }

    /// Whether the tags of a snapshot make it a backup of this member.
    pub fn counts_for(&self, snapshot: &Snapshot, cluster: &ClusterName, key: &MemberKey) -> bool {
        self.members.get(&address_of_tags(snapshot)).is_some_and(|tag| tag.cluster == *cluster && tag.key == *key)
    }

    /// Whether it counts for this member, and neither its name, its volume nor another ledger contradicts that.
    pub fn belongs_to(&self, snapshot: &Snapshot, cluster: &ClusterName, key: &MemberKey) -> bool {
        self.counts_for(snapshot, cluster, key)
            && !self.members[&address_of_tags(snapshot)].is_contradicted
            && self.volumes.get(&snapshot.volume_id).is_none_or(|volume| !contradicts(&volume.tags, cluster, key))
            && self.recorded.get(&snapshot.id).is_none_or(|other| *other == cluster)
    }

    /// Whether our policy is meant for a member. Before its adoption, it may be for other volumes.
    pub fn is_meant(&self, cluster: &AuditedCluster, key: &MemberKey) -> bool {
        let both = self.account.policy().zip(cluster.etcd.volumes.get(key));
        both.is_none_or(|(policy, volumes)| policy.is_adopted() || policy.targets(&volumes[0].tags))
    }

    /// Whether DLM should take snapshots of a volume. If not, `policy_missing` or a finding about tags says why.
    pub fn is_served(&self, volume: &Volume) -> bool {
        !self.is_dlm_stopped && self.settings.targets(&volume.tags)
    }

    /// Whether there is neither a stack nor a DLM policy, as for a new user.
    pub fn is_unprepared(&self) -> bool {
        self.settings.is_local() && self.account.working_policy().is_none()
    }

    /// Whether a new cluster has the name of one that is long gone, and the stack hasn't accepted its data yet.
    ///
    /// Its blank volumes would page as a loss. This ends when a check reads its first backup, or with DLM's daily run.
    /// Test: `test_a_name_that_is_used_again_after_months_causes_no_alert`.
    pub fn is_name_reused(&self, cluster: &AuditedCluster) -> bool {
        let Some(created_at) = cluster.etcd.created_blank_at().filter(|at| *at > self.due_run) else {
            return false;
        };
        let last_before = cluster.backups().into_iter().find(|backup| backup.at < created_at);
        // Without a stack, no check accepts it, and nobody is paged.
        !self.settings.is_local()
            && self.account.records_failure.is_none()
            && cluster.state_store.failure.is_none()
            && cluster.records.is_none_or(|records| records.accepted.is_none())
            && cluster.health.all_members().all(|member| member.has_data() || member.fault == Some(VolumeFault::Blank))
            && last_before.is_some_and(|last| last.is_from_before_name_reuse(&cluster.etcd, &cluster.state_store))
    }

    /// When a person has accepted a change of a cluster, unless a restore has chosen its data since.
    pub fn accepted_at(&self, cluster: &ClusterName) -> Option<Timestamp> {
        self.account.records.get(cluster)?.accepted.as_ref()?.by_person_at
    }

    /// The snapshots that our DLM policy took of a volume. They include those from after `now`, because DLM has deleted
    /// others for them.
    pub fn taken_of(&self, volume: &VolumeId) -> &[&'a Snapshot] {
        self.taken.get(volume).map_or(&[], Vec::as_slice)
    }

    /// When one of these volumes or the DLM policy was created, or the cluster was restored.
    ///
    /// No backup or check is due before then, or each deployment and each restore would be followed by a false alert.
    /// Test: `test_planned_changes_cause_no_findings`.
    pub fn last_change(&self, cluster: &AuditedCluster, volumes: impl Iterator<Item = &'a Volume>) -> Timestamp {
        let policy = self.account.policy().map(|policy| policy.created);
        volumes.map(|volume| volume.created).chain(policy).chain(cluster.restored_at()).max().unwrap_or_default()
    }
}
