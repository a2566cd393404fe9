//! What AWS shows of a cluster.

use std::collections::{BTreeMap, BTreeSet};

use etcd_backup_aws::masters::{self, Master, MasterGroup};
use etcd_backup_aws::{Aws, ec2};
use etcd_backup_core::cluster::{Attachment, Cluster, Snapshot, Volume, clusters};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::ids::{ClusterName, InstanceId, VolumeId};
use etcd_backup_core::restore_record::Restore;

/// A cluster's resources.
#[derive(Clone, Debug, Default)]
pub struct Inventory {
    /// The Region, for the commands in messages.
    pub region: String,
    pub volumes: Vec<Volume>,
    /// Its masters that aren't terminated.
    pub masters: BTreeMap<InstanceId, Master>,
    /// The autoscaling groups of its masters.
    pub groups: Vec<MasterGroup>,
    /// The snapshots from which the restore has yet to create volumes. EC2 may not show a new one at once.
    pub snapshots: Vec<Snapshot>,
}

impl Inventory {
    /// Reads what a restore depends on.
    pub async fn read(aws: &Aws, restore: &Restore) -> Result<Self, AwsError> {
        let cluster = &restore.event.cluster;
        let uncreated = restore
            .planned_volumes()
            .filter(|(_, new)| new.id.is_none());
        let snapshots = Vec::from_iter(uncreated.filter_map(|(_, new)| new.snapshot.clone()));
        let (volumes, masters, groups, snapshots) = tokio::try_join!(
            ec2::cluster_volumes(aws, cluster),
            masters::masters(aws, cluster),
            masters::groups(aws, cluster),
            ec2::snapshots_by_id(aws, &snapshots),
        )?;
        Ok(Self {
            region: aws.region(),
            volumes,
            masters,
            groups,
            snapshots,
        })
    }

    /// The cluster's etcd volumes and these snapshots, by member.
    pub fn etcd<'a>(&'a self, cluster: &ClusterName, snapshots: &'a [Snapshot]) -> Cluster<'a> {
        let mut found = clusters(&self.volumes, snapshots);
        found.remove(cluster).unwrap_or_default()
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
        let found = ids.filter(|id| self.volume(id).is_some_and(&condition));
        let found: BTreeSet<VolumeId> = found.cloned().collect();
        (!found.is_empty()).then_some(found)
    }

    /// The attachment of a volume to a master that isn't being terminated.
    pub fn attachment_to_master<'a>(&self, volume: &'a Volume) -> Option<&'a Attachment> {
        let attachment = volume.attachment.as_ref()?;
        let master = self.masters.get(&attachment.instance)?;
        (!master.is_terminating).then_some(attachment)
    }
}
