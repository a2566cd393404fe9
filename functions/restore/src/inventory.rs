//! What AWS shows of a cluster, as plain data.

use std::collections::{BTreeMap, BTreeSet};

use etcd_backup_aws::{Aws, control_plane};
use etcd_backup_core::cluster::{Attachment, ControlPlaneGroup, ControlPlaneNode, Snapshot, Volume};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::ids::{ClusterName, InstanceId, MemberKey, VolumeId};
use etcd_backup_core::state_store::StateStore;
use itertools::Itertools;

/// A cluster's resources.
#[derive(Clone, Debug, Default)]
pub struct Inventory {
    pub volumes: Vec<Volume>,
    /// Its control-plane nodes that aren't terminated.
    pub control_plane_nodes: BTreeMap<InstanceId, ControlPlaneNode>,
    /// The autoscaling groups of its control-plane nodes.
    pub groups: Vec<ControlPlaneGroup>,
    /// The snapshots that matter: for a plan all of the cluster, and for a restore its own.
    pub snapshots: Vec<Snapshot>,
    /// A restore only reads this while it waits for etcd.
    pub state_store: StateStore,
}

impl Inventory {
    /// Reads the volumes and the control-plane nodes.
    pub async fn read(aws: &Aws, cluster: &ClusterName) -> Result<Self, AwsError> {
        let (found, groups) = tokio::try_join!(control_plane::read(aws, cluster), control_plane::groups(aws, cluster))?;
        Ok(Self { volumes: found.volumes, control_plane_nodes: found.nodes, groups, ..Self::default() })
    }

    pub fn volume(&self, id: &VolumeId) -> Option<&Volume> {
        self.volumes.iter().find(|volume| volume.id == *id)
    }

    /// Those of the volumes that exist and meet a condition. `None` if there are none.
    pub fn ids_where<'a>(
        &self,
        ids: impl Iterator<Item = &'a VolumeId>,
        condition: impl Fn(&Volume) -> bool,
    ) -> Option<BTreeSet<VolumeId>> {
        let found: BTreeSet<VolumeId> = ids.filter(|id| self.volume(id).is_some_and(&condition)).cloned().collect();
        (!found.is_empty()).then_some(found)
    }

    /// The autoscaling groups that count for these members.
    ///
    /// One of size 0 only counts if a member of `main` would otherwise have no control-plane node. Many clusters still
    /// have such groups `master-*` from an earlier version of kops.
    pub fn groups_for<'a>(&self, members: impl IntoIterator<Item = &'a MemberKey>) -> Vec<ControlPlaneGroup> {
        let of_main = members.into_iter().filter(|key| key.is_main()).collect_vec();
        let is_in_spec = |group: &ControlPlaneGroup| {
            let mut names =
                of_main.iter().filter_map(|key| self.state_store.spec.as_ref()?.member(key)?.instance_group.as_ref());
            names.any(|name| group.is_of(name))
        };
        let (mut used, mut spare): (Vec<_>, Vec<_>) = self.groups.iter().partition(|group| group.desired_capacity > 0);
        spare.retain(|group| group.runs_etcd);
        loop {
            let with_etcd = used.iter().filter(|group| group.runs_etcd);
            let nodes: usize = with_etcd.clone().map(|group| group.desired_capacity.max(1) as usize).sum();
            let shares_zone = |group: &ControlPlaneGroup| with_etcd.clone().any(|other| other.zones == group.zones);
            let is_old = |group: &ControlPlaneGroup| group.name.starts_with("master-");
            match spare.iter().position_min_by_key(|group| (!is_in_spec(group), shares_zone(group), is_old(group))) {
                Some(best) if nodes < of_main.len() => used.push(spare.remove(best)),
                _ => return self.groups.iter().filter(|group| used.contains(group)).cloned().collect(),
            }
        }
    }

    /// The names of the autoscaling groups that should run etcd for these members, but have no control-plane node.
    pub fn empty_groups<'a>(&self, members: impl IntoIterator<Item = &'a MemberKey>) -> impl Iterator<Item = String> {
        let runs = |id: &InstanceId| self.control_plane_nodes.get(id).is_some_and(|node| !node.is_terminating);
        self.groups_for(members)
            .into_iter()
            .filter(move |group| group.runs_etcd && !group.instances.iter().any(runs))
            .map(|group| group.name)
    }

    /// The attachment of a volume to a control-plane node that isn't being terminated.
    pub fn attachment_to_control_plane<'a>(&self, volume: &'a Volume) -> Option<&'a Attachment> {
        let attachment = volume.attachment.as_ref()?;
        let node = self.control_plane_nodes.get(&attachment.instance)?;
        (!node.is_terminating).then_some(attachment)
    }
}
