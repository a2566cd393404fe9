//! Which further calls an audit needs, and what their answers add to the account.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use etcd_backup_aws::control_plane::ControlPlane;
use etcd_backup_core::cluster::{Snapshot, Volume};
use etcd_backup_core::dlm::{ENABLED, Policy};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::ids::{ClusterName, SnapshotId, VolumeId};
use etcd_backup_core::state_store::S3Prefix;
use itertools::Itertools;
use jiff::Timestamp;

use super::{Account, or_empty};
use crate::model::source::Source;

/// What must be read of single clusters.
pub struct Wanted {
    pub state_stores: Vec<ClusterName>,
    /// See [`Account::control_planes`].
    pub control_planes: Vec<ClusterName>,
    /// See [`Account::untagged`].
    pub last_volumes: BTreeSet<VolumeId>,
    /// The clusters of those volumes.
    with_loss: BTreeSet<ClusterName>,
}

impl Account {
    /// Whether our policy runs and misses an etcd volume, which any other policy may take.
    pub fn wants_all_policies(&self) -> bool {
        self.policy().is_some_and(|ours| ours.state == ENABLED) && !self.is_taken_by_ours()
    }

    pub fn add_all_policies(&mut self, read: Result<Vec<Policy>, AwsError>) {
        match read {
            Ok(mut all) => {
                all.retain(|one| self.policies.ours.iter().all(|ours| ours.id != one.id));
                self.policies.others = all;
            }
            Err(error) => self.policies = or_empty(Err(error), Source::Dlm, &mut self.failures),
        }
    }

    /// The promised snapshots that the listing lacks. AWS doesn't promise a complete one, so they are asked for by id.
    pub fn unlisted_snapshots(&self, now: Timestamp) -> Vec<SnapshotId> {
        let listed = HashSet::<_>::from_iter(self.snapshots.iter().map(|snapshot| &snapshot.id));
        let is_audited = |name: &ClusterName| self.named.is_empty() || self.named.contains(name);
        let audited = self.memory.all().filter(|(name, _)| name.as_ref().is_some_and(is_audited));
        let promised = audited.flat_map(|(_, notes)| notes.ledger.promised(now)).map(|(id, _)| id);
        promised.filter(|id| self.ec2_failure().is_none() && !listed.contains(id)).cloned().collect()
    }

    pub fn add_unlisted_snapshots(&mut self, read: Result<Vec<Snapshot>, AwsError>) {
        self.snapshots.extend(or_empty(read, Source::Deletions, &mut self.failures));
    }

    pub fn wanted(&self, now: Timestamp) -> Wanted {
        let mut clusters = self.clusters(now);
        clusters.retain(|name, listing| !listing.is_off() && (listing.exists(now) || self.named.contains(name)));
        let with_volumes_read = clusters.iter().filter(|_| self.has(Source::Volumes));
        let incomplete = with_volumes_read.clone().filter(|(_, one)| one.lacks_volume() || one.may_be_in_standby());
        let with_groups = with_volumes_read.filter(|(_, listing)| listing.desired_nodes.is_some());
        let last_volumes = with_groups.flat_map(|(name, one)| one.last_volumes().map(|id| (name.clone(), id.clone())));
        let (with_loss, last_volumes) = last_volumes.unzip();
        Wanted {
            state_stores: clusters.keys().cloned().collect(),
            control_planes: incomplete.map(|(name, _)| name.clone()).collect(),
            last_volumes,
            with_loss,
        }
    }

    /// Without the last volumes, nothing shows that a cluster which has lost its own doesn't run on those.
    pub fn add_control_planes(
        &mut self,
        wanted: Wanted,
        control_planes: BTreeMap<ClusterName, Result<ControlPlane, AwsError>>,
        last_volumes: Result<Vec<Volume>, AwsError>,
    ) {
        self.control_planes = control_planes;
        match last_volumes {
            Ok(volumes) => self.untagged = volumes,
            Err(error) => self.control_planes.extend(wanted.with_loss.into_iter().map(|it| (it, Err(error.clone())))),
        }
    }

    /// One of the state stores in each bucket that has files of a cluster.
    pub fn buckets(&self) -> Vec<S3Prefix> {
        let stores = self.state_stores.values().flat_map(|store| &store.found_in);
        stores.unique_by(|store| &store.bucket).cloned().collect()
    }
}
