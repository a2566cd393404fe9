//! Finds the snapshots of control-plane nodes that have the private keys of a time.
//!
//! After `kops delete cluster`, they may have the only copy. Nothing shows which disk of a node is its root volume, so
//! each answer has a snapshot of each of its disks.

use etcd_backup_core::backup::TAKEN_TOGETHER;
use etcd_backup_core::cluster::tags::{INSTANCE_GROUP, NAME};
use etcd_backup_core::cluster::{Snapshot, SnapshotState};
use etcd_backup_core::dlm::Policies;
use itertools::{Itertools, chain};
use jiff::{SignedDuration, Timestamp};

/// It takes longer than this to delete a cluster and create it again.
pub const SAME_CLUSTER_WITHIN: SignedDuration = SignedDuration::from_mins(5);

/// The completed snapshots that our policy has taken of the disks of control-plane nodes, oldest first.
pub struct Roots<'a>(Vec<&'a Snapshot>);

impl<'a> Roots<'a> {
    pub fn new(snapshots: &'a [Snapshot], policies: &Policies) -> Self {
        let is_root = |one: &&Snapshot| one.is_of_root() && one.state == SnapshotState::Completed && policies.owns(one);
        Self(snapshots.iter().filter(is_root).sorted_by_key(|one| (one.started, &one.id)).collect())
    }

    pub fn all(&self) -> Vec<&'a Snapshot> {
        self.0.clone()
    }

    /// The nearest ones that aren't later than this time, or else the first ones after it.
    pub fn at(&self, at: Timestamp) -> Vec<&'a Snapshot> {
        let nearest = self.0.iter().min_by_key(|one| {
            let later_by = one.started.duration_since(at);
            (later_by > SAME_CLUSTER_WITHIN, later_by.abs(), &one.id)
        });
        self.with_other_disks(nearest)
    }

    /// The last ones from before this time.
    pub fn before(&self, at: Timestamp) -> Vec<&'a Snapshot> {
        self.with_other_disks(self.0.iter().rfind(|one| one.started < at))
    }

    pub fn until(&self, at: Timestamp) -> Vec<&'a Snapshot> {
        self.0[..self.0.partition_point(|one| one.started <= at)].to_vec()
    }

    /// Those of all nodes from the last run that began at this time or before.
    pub fn last_run(&self, at: Timestamp) -> Vec<&'a Snapshot> {
        let Some(last) = self.until(at).pop() else { return Vec::new() };
        let is_of_run = |one: &&&Snapshot| {
            one.schedule() == last.schedule() && one.started.duration_since(last.started).abs() <= TAKEN_TOGETHER
        };
        self.0.iter().filter(is_of_run).flat_map(|one| self.with_other_disks(Some(one))).collect()
    }

    /// Those with the keys of each volume that these snapshots of `main` are of.
    pub fn of_volumes(&self, of_main: impl Iterator<Item = &'a Snapshot>) -> Vec<&'a Snapshot> {
        let spans = of_main.map(|one| (&one.volume_id, one.started)).into_grouping_map().minmax();
        let of_span = |(first, last): (Timestamp, Timestamp)| {
            let (until, after) =
                self.0.split_at(self.0.partition_point(|one| one.started <= last + SAME_CLUSTER_WITHIN));
            // One from before the volume's first snapshot may have the keys of the cluster before.
            let is_certain = until.last().is_some_and(|one| one.started + SAME_CLUSTER_WITHIN >= first);
            [until.last(), after.first().filter(|_| !is_certain)].map(|one| self.with_other_disks(one)).concat()
        };
        spans.into_values().filter_map(|span| span.into_option()).flat_map(of_span).collect()
    }

    /// Adds a snapshot of each other disk of the same node.
    ///
    /// If a disk has none in the same run, both of the nearest shared run stay, because only they show the relation.
    fn with_other_disks(&self, chosen: Option<&&'a Snapshot>) -> Vec<&'a Snapshot> {
        let Some(&chosen) = chosen else { return Vec::new() };
        let own = self.0.iter().filter(|one| one.volume_id == chosen.volume_id);
        let pairs = own.cartesian_product(&self.0).filter(|(own, other)| are_of_one_node_and_run(own, other));
        let nearest = pairs.into_grouping_map_by(|(_, other)| &other.volume_id).min_by_key(|_, (own, other)| {
            [own, other].map(|one| (one.started.duration_since(chosen.started).abs(), one.id != chosen.id))
        });
        chain!([chosen], nearest.into_values().flat_map(|(own, other)| [*own, *other])).collect()
    }
}

fn are_of_one_node_and_run(one: &Snapshot, other: &Snapshot) -> bool {
    one.started.duration_since(other.started).abs() <= TAKEN_TOGETHER
        && one.volume_id != other.volume_id
        && one.schedule() == other.schedule()
        && [NAME, INSTANCE_GROUP].into_iter().all(|key| one.tags.get(key) == other.tags.get(key))
}
