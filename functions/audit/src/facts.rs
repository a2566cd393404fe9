//! The account and its clusters as they are now, computed once.

pub mod cluster;
mod data;

use std::collections::{BTreeMap, BTreeSet, HashMap};

use etcd_backup_core::cluster::{ResourceTags, Snapshot, Volume};
use etcd_backup_core::dlm::clean_up::CleanUp;
use etcd_backup_core::dlm::{Orphan, SnapshotSchedule, duplicate_keys};
use etcd_backup_core::ids::{ClusterName, MemberKey, SnapshotId, VolumeId};
use etcd_backup_core::settings::Settings;
use etcd_backup_core::shell::Shell;
use etcd_backup_core::state::VolumeFault;
use itertools::Itertools;
use jiff::{SignedDuration, Timestamp};

use crate::account::Account;
use crate::facts::cluster::AuditedCluster;
use crate::model::source::Source::Records;

fn contradicts(tags: &ResourceTags, cluster: &ClusterName, key: &MemberKey) -> bool {
    tags.owner().is_some_and(|owner| (&owner.0, &owner.1) != (cluster, key))
}

/// The clean-up waits while a cluster is parked, as over a long weekend.
const CLEANED_UP_WITHIN: SignedDuration = SignedDuration::from_hours(4 * 24);

/// Whether the stack deletes a snapshot of a volume that is gone. One that is long overdue shows that it doesn't.
fn will_be_cleaned_up(
    snapshot: &Snapshot,
    orphan: &Orphan,
    cluster: &AuditedCluster,
    settings: &Settings,
    account: &Account,
    now: Timestamp,
) -> bool {
    let retention = CleanUp::new(&cluster.name, &cluster.etcd, &account.policies, settings).retention(snapshot, orphan);
    settings.deletes_root_snapshots
        && !settings.is_local()
        && cluster.deletion().is_none()
        && Some(snapshot.started) > cluster.state_store.keys.listed().and_then(|keys| keys.changed_at)
        && retention.is_some_and(|kept| now.duration_since(snapshot.started) <= kept.saturating_add(CLEANED_UP_WITHIN))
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
    /// Those of them that have neither volumes nor autoscaling groups any more.
    pub off_and_gone: BTreeSet<ClusterName>,
    /// The snapshots that neither DLM nor the stack's clean-up will delete, by volume.
    pub orphans: HashMap<&'a VolumeId, Vec<(&'a Snapshot, Orphan)>>,
    /// How many of these are past their retention and aren't locked, by cluster. A cluster without any is left out.
    pub expired_orphans: HashMap<ClusterName, usize>,
    /// The snapshots that our DLM policy took, by volume.
    taken: HashMap<&'a VolumeId, Vec<&'a Snapshot>>,
    snapshots: HashMap<&'a SnapshotId, &'a Snapshot>,
    volumes: HashMap<&'a VolumeId, &'a Volume>,
    /// The cluster whose stored ledger has a snapshot.
    recorded: HashMap<&'a SnapshotId, &'a ClusterName>,
    /// See [`Account::is_dlm_stopped`].
    pub is_dlm_stopped: bool,
    /// See [`Account::is_taken_by_others`].
    pub is_taken_by_others: bool,
}

impl<'a> Facts<'a> {
    pub fn new(settings: &'a Settings, shell: &'a Shell, now: Timestamp, account: &'a Account) -> Self {
        let (off, on): (BTreeMap<_, _>, _) = account.clusters(now).into_iter().partition(|(_, one)| one.is_off());
        let (clusters, deleted): (BTreeMap<_, _>, _) = on
            .into_iter()
            .map(|(name, listed)| (name.clone(), AuditedCluster::new(name, listed, account, now)))
            .partition(|(_, cluster)| cluster.exists);
        let taken = account.snapshots.iter().filter(|one| account.has_taken(one));
        let volumes: HashMap<_, _> = account.volumes.iter().map(|volume| (&volume.id, volume)).collect();
        let mut orphans = account.policies.orphans(&account.snapshots, |id| volumes.get(id).copied());
        orphans.retain(|(one, orphan)| {
            let cluster = one.tags.cluster().and_then(|name| clusters.get(&name));
            volumes.contains_key(&one.volume_id)
                || cluster.is_none_or(|cluster| !will_be_cleaned_up(one, orphan, cluster, settings, account, now))
        });
        let expired = orphans.iter().filter(|(one, orphan)| {
            now.duration_since(one.started) > orphan.retention && !account.locks.contains_key(&one.id)
        });
        let actual = |wanted| account.policy()?.schedule(wanted);
        let daily = actual(&settings.daily).unwrap_or(settings.daily);
        let ledgers = account.memory.all().filter_map(|(name, notes)| Some((name.as_ref()?, &notes.ledger)));
        let recorded = ledgers.flat_map(|(name, ledger)| ledger.promised(now).map(move |(id, _)| (id, name)));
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
            off_and_gone: off
                .iter()
                .filter(|(_, one)| one.volumes.is_empty() && one.desired_nodes.is_none())
                .map(|(name, _)| name.clone())
                .collect(),
            off: off.into_keys().collect(),
            expired_orphans: expired.filter_map(|(one, _)| one.tags.cluster()).counts(),
            orphans: orphans.into_iter().into_group_map_by(|(snapshot, _)| &snapshot.volume_id),
            taken: taken.into_group_map_by(|snapshot| &snapshot.volume_id),
            snapshots: account.snapshots.iter().map(|snapshot| (&snapshot.id, snapshot)).collect(),
            volumes,
            recorded: recorded.collect(),
            is_dlm_stopped: account.is_dlm_stopped(),
            is_taken_by_others: account.is_taken_by_others(),
        }
    }

    pub fn snapshot(&self, id: &SnapshotId) -> Option<&'a Snapshot> {
        self.snapshots.get(id).copied()
    }

    /// Whether it counts for this member, and neither its name, its volume nor another ledger contradicts that.
    pub fn belongs_to(&self, snapshot: &Snapshot, cluster: &ClusterName, key: &MemberKey) -> bool {
        snapshot.counts_for(cluster, key)
            && !contradicts(&snapshot.tags, cluster, key)
            && self.volumes.get(&snapshot.volume_id).is_none_or(|volume| !contradicts(&volume.tags, cluster, key))
            && self.recorded.get(&snapshot.id).is_none_or(|other| *other == cluster)
    }

    /// Whether a volume is detached, and its member has another one. `volume_duplicated` reports it.
    ///
    /// Nobody may be told to correct its tags, because a node or kops could then take it for the volume in use.
    /// Test: `with_a_stack`.
    pub fn is_detached_duplicate(&self, volume: &Volume) -> bool {
        volume.attachment.is_none()
            && volume.tags.owner().is_some_and(|(name, key)| {
                let volumes = self.clusters.get(&name).and_then(|cluster| cluster.etcd.volumes.get(&key));
                volumes.is_some_and(|all| all.len() > 1)
            })
    }

    /// Whether our policy is meant for a member. Before its adoption, it may be for other volumes.
    pub fn is_meant(&self, cluster: &AuditedCluster, key: &MemberKey) -> bool {
        let both = self.account.policy().zip(cluster.etcd.volumes.get(key));
        both.is_none_or(|(policy, volumes)| policy.is_adopted() || policy.targets(&volumes[0].tags))
            && !self.has_other_policy(cluster, key)
    }

    /// Whether only somebody else's policy takes the snapshots of a member.
    pub fn has_other_policy(&self, cluster: &AuditedCluster, key: &MemberKey) -> bool {
        cluster.etcd.volumes.get(key).is_some_and(|volumes| self.account.other_policy_of(volumes[0]).is_some())
    }

    /// Whether DLM should take snapshots of a volume. If not, `policy_missing` or a finding about tags says why.
    pub fn is_served(&self, volume: &Volume) -> bool {
        match self.account.other_policy_of(volume) {
            Some(other) => duplicate_keys(&other.details, &volume.tags).is_empty(),
            None => !self.is_dlm_stopped && self.settings.targets(&volume.tags),
        }
    }

    /// Whether there is neither a stack nor a DLM policy, as for a new user.
    pub fn is_unprepared(&self) -> bool {
        self.settings.is_local() && self.account.policy().is_none() && !self.is_taken_by_others
    }

    /// Whether a new cluster has the name of one that is long gone, and the stack hasn't accepted its data yet.
    ///
    /// Its blank volumes would page as a loss. This ends when a check reads its first backup, or with DLM's daily run.
    pub fn is_name_reused(&self, cluster: &AuditedCluster) -> bool {
        let Some(created_at) = cluster.etcd.created_blank_at() else { return false };
        let Some(last_before) = cluster.backups.iter().find(|backup| backup.at < created_at) else { return false };
        let store = &cluster.state_store;
        let is_new = if self.account.has(Records) {
            created_at > self.due_run
                && store.failure.is_none()
                && cluster.records.is_none_or(|records| records.accepted.is_none())
                && last_before.is_from_before_name_reuse(&cluster.etcd, store)
        } else {
            // New keys show a deletion, which a person may have accepted.
            store.keys.written_at().is_ok_and(|at| at > Some(last_before.at))
        };
        // Without a stack, no check accepts it, and nobody is paged.
        is_new
            && !self.settings.is_local()
            && cluster.health.all_members().all(|member| member.has_data() || member.fault == Some(VolumeFault::Blank))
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
    pub fn last_change(&self, cluster: &AuditedCluster, volumes: impl Iterator<Item = &'a Volume>) -> Timestamp {
        let policy = self.account.policy().map(|policy| policy.created);
        volumes.map(|volume| volume.created).chain(policy).chain(cluster.restored_at()).max().unwrap_or_default()
    }
}
