//! Which orphaned snapshots the stack's daily clean-up is meant for. The clean-up and the audit both ask this.

use jiff::{SignedDuration, Timestamp};

use super::{HOURLY_SCHEDULE_NAME, Orphan, Policies, Policy, SCHEDULE_NAME};
use crate::cluster::tags::{INSTANCE_GROUP, NAME, OURS};
use crate::cluster::{Cluster, Snapshot};
use crate::ids::ClusterName;
use crate::settings::Settings;

/// The EBS CSI driver adds this tag to the disk of each pod.
pub const OF_CSI_DRIVER: &str = "ebs.csi.aws.com/cluster";

/// The clean-up of one cluster.
pub struct CleanUp<'a> {
    pub cluster: &'a ClusterName,
    pub policies: &'a Policies,
    pub settings: &'a Settings,
    /// When the cluster got its present volumes.
    pub created_at: Option<Timestamp>,
}

impl<'a> CleanUp<'a> {
    pub fn new(cluster: &'a ClusterName, etcd: &Cluster, policies: &'a Policies, settings: &'a Settings) -> Self {
        Self { cluster, policies, settings, created_at: etcd.volumes_of_main().map(|volume| volume.created).min() }
    }

    /// The age after which it deletes a snapshot whose volume is gone. `None` unless that is of a replaced node.
    pub fn retention(&self, snapshot: &Snapshot, orphan: &Orphan) -> Option<SignedDuration> {
        let is_meant = self.policies.ours.first().is_some_and(Policy::is_adopted)
            && self.policies.is_of_present_policy(snapshot)
            && matches!(snapshot.schedule(), Some(SCHEDULE_NAME | HOURLY_SCHEDULE_NAME))
            && self.is_of_root_volume(snapshot)
            && Some(snapshot.started) > self.created_at;
        // Somebody may have lowered the policy's retention, or converge hasn't raised it yet.
        let wanted = self.settings.schedules().find(|schedule| schedule.has_taken(snapshot));
        is_meant.then(|| wanted.map_or_default(|wanted| wanted.interval() * wanted.retain_count).max(orphan.retention))
    }

    /// Whether a snapshot has the tags that kops gives to the root volume of a control-plane node, and none of another disk.
    pub fn is_of_root_volume(&self, snapshot: &Snapshot) -> bool {
        let tags = &snapshot.tags;
        let group = tags.get(NAME).and_then(|name| name.strip_suffix(self.cluster.as_str()));
        snapshot.is_of_root()
            && tags.contains_key(INSTANCE_GROUP)
            && group.is_some_and(|group| group.ends_with(".masters."))
            && !tags.keys().any(|key| key == OF_CSI_DRIVER || key.starts_with(OURS))
    }
}
