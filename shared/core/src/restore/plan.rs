//! A plan: everything that a restore will do. It is made in one invocation, and never changes.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::hold::Hold;
use super::warning::Warning;
use crate::backup::{Backup, BackupMetadata, Unusable};
use crate::cluster::tags::{Tags, is_findable};
use crate::cluster::{Encryption, Volume, VolumeKind};
use crate::event::Event;
use crate::format::Truncated;
use crate::ids::{ClusterName, EtcdClusterName, InstanceId, MemberKey, RestoreId, SnapshotId, VolumeId};
use crate::record::Record;
use crate::state::ClusterState;
use crate::state_store::{MissingKeysets, Unchecked};

/// What a restore will do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// A restore has the id of its plan.
    pub id: RestoreId,
    /// The event that makes a plan with the same options.
    pub event: Event,
    /// When it began to look at the cluster.
    pub began_at: Timestamp,
    /// When it was finished.
    pub made_at: Timestamp,
    /// The backup. If volumes are copied, this is the newest of the snapshots of `main`.
    pub backup: Backup,
    /// The data to write. `None` if volumes are copied as they are.
    pub data: Option<DataToWrite>,
    /// The members that get new volumes, or lose theirs.
    pub members: BTreeMap<MemberKey, Replacement>,
    /// The control-plane nodes that run now.
    pub control_plane_nodes: BTreeSet<InstanceId>,
    /// The state of the cluster when the plan was made.
    pub state: ClusterState,
    /// See [`Health::bad_backups`](crate::health::Health::bad_backups). The audit can't read backups itself.
    pub bad_backups: Unusable,
    /// Whether a member had a new volume that wasn't known to have data.
    pub has_unfilled_member: bool,
    /// Whether the data is known to be of another Kubernetes cluster than an earlier or a later backup.
    pub is_other_cluster: bool,
    /// The first reason why a person should read the plan. With `None`, a restore may begin without a question.
    #[serde(rename = "surviving_data")]
    pub hold: Option<Hold>,
    /// The holds that a person can end before the cluster is lost, each with the warning that causes it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub preventable_holds: Vec<(Hold, Warning)>,
    /// Whether an old volume may have newer data than any backup.
    #[serde(default)]
    pub has_old_data: bool,
    /// The etcd clusters beside `main` that have lost the volumes for a quorum.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub lost_etcd_clusters: BTreeSet<EtcdClusterName>,
    /// The keys of the tags that new volumes only get because they may be cloud labels of a spec that wasn't read.
    #[serde(default)]
    pub kept_tags: BTreeSet<String>,
    /// What people should know before they agree.
    pub warnings: Vec<Warning>,
    /// What was not looked at.
    pub unchecked: Vec<Unchecked>,
}

/// The data that a restore writes to the volumes of `main`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataToWrite {
    /// What is in the backup, and its hash.
    pub metadata: BackupMetadata,
    /// The version of etcd that the control-plane nodes start. The backup may be from another one.
    pub etcd_version: String,
    /// What has changed in EC2 since the backup.
    pub drift: Drift,
}

/// The replacement of a member's volume by another one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replacement {
    /// The availability zone of the new volume, or of the old one if there is no new one.
    pub zone: String,
    /// The volumes with the member's tags or `Name`. After an unfinished restore there are several.
    /// The one that control-plane nodes find comes first.
    pub old: Vec<VolumeId>,
    /// `None` if the member gets no volume.
    pub new: Option<NewVolume>,
}

/// A volume that a restore creates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewVolume {
    pub kind: VolumeKind,
    /// `None` leaves the encryption to the account's settings.
    pub encryption: Option<Encryption>,
    /// Its tags while the cluster uses it.
    pub tags: Tags,
    /// The recent tags of the old volume that it doesn't get. One of them may be a mark for deletion.
    #[serde(default)]
    pub dropped_tags: Tags,
    /// Whether EC2 refuses the snapshot for the rollback without those.
    #[serde(default)]
    pub rollback_needs_dropped_tags: bool,
    /// The snapshot that it is a copy of. `None` if its data is written.
    pub copy_of: Option<SnapshotId>,
}

/// Nodes and volumes of pods about which a backup is wrong, and which Kubernetes never corrects by itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drift {
    /// The number of running nodes that the backup knows.
    pub known_nodes: usize,
    /// The nodes that were launched since. A running kubelet doesn't register again (kubernetes issue 71398).
    pub unknown_nodes: Truncated<InstanceId, 200>,
    /// The volumes of pods that are attached elsewhere than at the time of the backup.
    pub moved_volumes: Truncated<MovedVolume, 100>,
    /// The volumes of pods that were created since, each with its claim as `namespace/name` if its tags tell.
    pub created_volumes: Truncated<(VolumeId, Option<String>), 50>,
    /// The volumes of pods that aren't in this Region and account, each with the name of its PersistentVolume.
    pub deleted_volumes: Truncated<(VolumeId, String), 50>,
    /// Whether the backup's nodes can't be decoded, so that nothing is known about them, or about moved volumes.
    pub are_nodes_unread: bool,
    /// The same for its PersistentVolumes and VolumeAttachments.
    pub are_volumes_unread: bool,
}

/// A volume of a pod that was attached, detached or moved to another node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovedVolume {
    pub id: VolumeId,
    /// The instance that it is attached to now.
    pub instance: Option<InstanceId>,
    /// The name of its VolumeAttachment in the backup. Without CSI, there is none.
    pub attachment: Option<String>,
}

impl Plan {
    pub fn cluster(&self) -> &ClusterName {
        &self.event.cluster
    }

    /// What is in the backup. `None` if volumes are copied.
    pub fn metadata(&self) -> Option<&BackupMetadata> {
        self.data.as_ref().map(|data| &data.metadata)
    }

    /// The keysets that it has shown as missing or replaced.
    pub fn missing_keysets(&self) -> Option<&MissingKeysets> {
        self.warnings.iter().find_map(|warning| match warning {
            Warning::KeysetsMissing(missing) => Some(missing),
            _ => None,
        })
    }

    pub fn members_of(&self, name: &EtcdClusterName) -> impl Iterator<Item = (&MemberKey, &Replacement)> {
        self.members.iter().filter(move |(key, _)| key.etcd_cluster == *name)
    }

    /// The volumes to create, by member.
    pub fn new_volumes(&self) -> impl Iterator<Item = (&MemberKey, &NewVolume)> {
        self.members.iter().filter_map(|(key, member)| Some((key, member.new.as_ref()?)))
    }

    /// The volumes that members have now.
    pub fn old_volumes(&self) -> impl Iterator<Item = &VolumeId> {
        self.members.values().flat_map(|member| &member.old)
    }

    /// Whether this is one of the old volumes.
    pub fn has_volume(&self, id: &VolumeId) -> bool {
        self.old_volumes().any(|old| old == id)
    }

    /// The etcd clusters that get new volumes.
    pub fn etcd_clusters(&self) -> BTreeSet<&EtcdClusterName> {
        self.new_volumes().map(|(key, _)| &key.etcd_cluster).collect()
    }

    /// Whether control-plane nodes would attach a volume for one of the etcd clusters of this plan.
    pub fn control_plane_finds(&self, volume: &Volume) -> bool {
        self.members.keys().any(|key| is_findable(self.cluster(), &key.etcd_cluster, &volume.tags))
    }
}

impl Record<Plan> {
    pub fn find(&self, id: &RestoreId) -> Option<&Plan> {
        self.entries.iter().find(|plan| plan.id == *id)
    }
}

impl NewVolume {
    /// The ARN of its KMS key. `None` also for the account's default key.
    pub fn key_arn(&self) -> Option<&str> {
        self.encryption.as_ref()?.kms_key_arn.as_deref()
    }
}
