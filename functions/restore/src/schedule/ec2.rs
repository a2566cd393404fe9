//! What EC2 shows of the clusters that the schedule works on.

use std::collections::BTreeMap;

use etcd_backup_aws::{control_plane, ec2};
use etcd_backup_core::cluster::tags::ETCD;
use etcd_backup_core::cluster::{self, Cluster, Volume, is_parked, is_quorum};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::schedule::DailyRun;
use etcd_backup_records::Remembered;
use jiff::Timestamp;

use crate::context::Context;

#[derive(Default)]
pub struct ClusterInEc2 {
    /// Those of `main`.
    pub volumes: Vec<Volume>,
    /// When the newest blank volume of another etcd cluster was created.
    pub other_created_at: Option<Timestamp>,
    pub is_off: bool,
    /// See [`is_parked`].
    pub is_stopped: bool,
    /// Its place among all clusters.
    pub position: usize,
}

impl ClusterInEc2 {
    pub fn is_running(&self) -> bool {
        !self.is_stopped && self.volumes.iter().any(|volume| volume.attachment.is_some())
    }

    /// Whether some volumes are attached, but not those of most members. Without etcd's own list, all volumes count.
    pub fn seems_down(&self, listed: &[String]) -> bool {
        let is_listed = |volume: &&Volume| {
            listed.is_empty()
                || volume.tags.owner().is_some_and(|(_, key)| listed.iter().any(|name| *name == key.member))
        };
        let attached = self.volumes.iter().filter(is_listed).filter(|volume| volume.attachment.is_some()).count();
        let members = if listed.is_empty() { self.volumes.len() } else { listed.len() };
        !self.is_off && self.is_running() && !is_quorum(attached, members)
    }

    /// Notes in a daily run what the audit can't see later.
    pub fn note(&self, run: &mut DailyRun, now: Timestamp) {
        run.reviewed_at = now;
        run.is_off = self.is_off || run.is_off && self.volumes.is_empty();
        if self.is_stopped {
            run.stopped_at = Some(now);
        }
    }
}

/// The clusters that exist. A lost one only has autoscaling groups.
pub async fn find_clusters(context: Context<'_>) -> Result<BTreeMap<ClusterName, ClusterInEc2>, AwsError> {
    let etcd_tag = ec2::has_tag_key([format!("{ETCD}*").as_str()]);
    let (volumes, with_groups) =
        tokio::try_join!(ec2::volumes(context.aws, etcd_tag), control_plane::clusters(context.aws))?;
    let with_groups = with_groups
        .into_iter()
        .map(|(name, nodes)| (name, ClusterInEc2 { is_stopped: nodes == 0, ..ClusterInEc2::default() }));
    let mut clusters = BTreeMap::from_iter(with_groups);
    let etcd = cluster::clusters(&volumes, []);
    for (name, etcd) in &etcd {
        for volume in etcd.volumes_of_main() {
            clusters.entry(name.clone()).or_default().volumes.push(volume.clone());
        }
    }
    for (position, (name, found)) in clusters.iter_mut().enumerate() {
        found.position = position;
        if found.is_stopped && found.volumes.iter().any(|volume| volume.attachment.is_some()) {
            let nodes = control_plane::read_by_cluster_tags(context.aws, name).await;
            // Only a node that is seen to run outranks the groups. The audit reports a read that keeps failing.
            found.is_stopped = nodes.ok().is_none_or(|read| is_parked(Some(0), &found.volumes, &read.nodes));
        }
        let others = etcd.get(name).into_iter().flat_map(|etcd| &etcd.volumes).filter(|(key, _)| !key.is_main());
        let blank = others.flat_map(|(_, own)| own).filter(|volume| !volume.is_from_snapshot);
        found.other_created_at = blank.map(|volume| volume.created).max();
        found.is_off = etcd.get(name).is_some_and(Cluster::is_off);
    }
    Ok(clusters)
}

/// When nodes have attached the volumes of a restore that the stack doesn't know.
///
/// The volumes are some minutes older, and kops goes on backing up the old etcd meanwhile.
pub fn unknown_restore_started_at(
    cluster: &ClusterName,
    records: &Remembered,
    in_ec2: &ClusterInEc2,
) -> Option<Timestamp> {
    let created_at = records.unknown_restore_at(&Cluster::find(cluster, &in_ec2.volumes, []))?;
    let attached_at = in_ec2.volumes.iter().filter_map(|volume| Some(volume.attachment.as_ref()?.since)).min();
    Some(attached_at.unwrap_or(created_at))
}
