//! What the lists of the account have of one cluster.

use etcd_backup_core::backup::TAKEN_TOGETHER;
use etcd_backup_core::cluster::{Cluster, Snapshot, Volume, is_quorum};
use etcd_backup_core::health::awaits_etcd_tag;
use etcd_backup_core::ids::VolumeId;
use etcd_backup_records::Remembered;
use itertools::Itertools;
use jiff::{SignedDuration, Timestamp};

/// A deleted cluster is audited for this time after its last backup or check, so that the finding outlasts a long
/// weekend. Then the audit gives up on it.
const AUDITED_AFTER_DELETION: SignedDuration = SignedDuration::from_hours(4 * 24);

#[derive(Debug)]
pub struct Listing<'a> {
    pub etcd: Cluster<'a>,
    /// Its volumes, also those without an etcd tag.
    pub volumes: Vec<&'a Volume>,
    /// How many control-plane nodes its autoscaling groups should have. `None` if it has no groups.
    pub desired_nodes: Option<i32>,
    pub records: Option<&'a Remembered>,
}

impl Listing<'_> {
    /// Whether it has volumes or autoscaling groups, or has lost them in the last days.
    pub fn exists(&self, now: Timestamp) -> bool {
        !self.etcd.volumes.is_empty()
            || self.desired_nodes.is_some()
            || self.volumes.iter().copied().any(is_sign_of_cluster)
            || self.etcd.latest_snapshots().any(|last| self.is_recent_trace(last.started, now))
            || self.records.is_some_and(|records| was_checked_lately(records, now))
    }

    /// Whether a backup of this time keeps a deleted cluster in the audit. One from before an accepted deletion doesn't.
    pub fn is_recent_trace(&self, at: Timestamp, now: Timestamp) -> bool {
        now.duration_since(at) <= AUDITED_AFTER_DELETION && Some(at) > self.records.and_then(Remembered::deleted_at)
    }

    /// Whether somebody has switched its audit off. Without volumes, the record knows a tag that the snapshots may lack.
    pub fn is_off(&self) -> bool {
        let was_off = self.records.and_then(|records| records.daily_run.latest()).is_some_and(|run| run.is_off);
        self.etcd.is_off() || self.etcd.volumes_of_main().next().is_none() && was_off
    }

    /// Whether its groups want no node, although one has its volumes.
    pub(super) fn may_be_in_standby(&self) -> bool {
        self.desired_nodes == Some(0) && self.etcd.volumes_of_main().any(|volume| volume.attachment.is_some())
    }

    /// The volumes that the newest snapshots are of, for each member that has none, in an etcd cluster without a quorum.
    pub(super) fn last_volumes(&self) -> impl Iterator<Item = &VolumeId> {
        let etcd = &self.etcd;
        let lost = etcd.etcd_clusters().into_iter().filter_map(|name| etcd.members.get(&name)).flat_map(|members| {
            let lost = members.iter().filter(|key| !etcd.volumes.contains_key(key)).collect_vec();
            if is_quorum(members.len() - lost.len(), members.len()) { Vec::new() } else { lost }
        });
        lost.filter_map(|key| etcd.snapshots.get(key)).flat_map(|all| last_run(all)).map(|snapshot| &snapshot.volume_id)
    }

    /// Whether an etcd cluster or a member has no volume with its etcd tag, or none that is attached although it should be.
    pub(super) fn lacks_volume(&self) -> bool {
        let etcd = &self.etcd;
        let wants_nodes = self.desired_nodes > Some(0);
        let has_volume =
            |key| etcd.volumes.get(key).into_iter().flatten().any(|one| one.attachment.is_some() || !wants_nodes);
        etcd.etcd_clusters()
            .iter()
            .any(|name| etcd.members.get(name).is_none_or(|members| !members.iter().all(has_volume)))
    }
}

/// The newest snapshot of each volume that a member had at its last run. `all` has the newest first.
pub fn last_run<'a>(all: &[&'a Snapshot]) -> Vec<&'a Snapshot> {
    let together = all.iter().copied().take_while(|one| one.started + TAKEN_TOGETHER > all[0].started);
    together.unique_by(|one| &one.volume_id).collect()
}

/// Whether a check has seen the cluster in the last days. If it was wiped with all its snapshots, nothing else shows it.
pub(super) fn was_checked_lately(records: &Remembered, now: Timestamp) -> bool {
    let check = records.check.as_ref();
    check.is_some_and(|check| now.as_second() - check.began_at.as_second() < AUDITED_AFTER_DELETION.as_secs())
}

/// Whether a volume shows that its cluster exists, even without an etcd tag, as in the middle of a restore.
pub(super) fn is_sign_of_cluster(volume: &Volume) -> bool {
    awaits_etcd_tag(volume) || volume.attachment.is_some() && volume.tags.owner().is_some()
}
