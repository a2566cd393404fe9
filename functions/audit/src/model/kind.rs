//! The kinds of findings, and their severities.

use serde::{Deserialize, Serialize};

/// How severe a finding is. The worst severity is the greatest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::IntoStaticStr)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Severity {
    /// There are backups, but something is wrong.
    Warning,
    /// It may be impossible to restore a cluster, or a cluster has a problem now.
    Critical,
}

/// What can be wrong. The alert has the findings of each severity in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, strum::IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
#[cfg_attr(test, derive(strum::EnumCount))]
pub enum Kind {
    /// etcd-manager may empty an etcd cluster, or new control-plane nodes can't boot, because of kops's state store.
    StateStoreUnsafe,
    /// A member, an etcd cluster or a whole cluster has no volume.
    VolumeMissing,
    /// The cluster can't be restored. As a warning, that is in doubt.
    NotRestorable,
    /// kops makes no backups any more, so etcd is probably down.
    BackupsStopped,
    /// DLM has let the deadline of a member pass, or has missed three hourly runs.
    SnapshotMissing,
    /// Two volumes have the tags of the same member.
    VolumeDuplicated,
    /// DLM takes no snapshots of a volume.
    VolumeNotTargeted,
    /// EC2 deletes a volume when its control-plane node is replaced.
    VolumeWouldBeDeleted,
    /// The DLM policy is missing, or takes no snapshots.
    PolicyMissing,
    /// A restore isn't done after 30 minutes, or has left the cluster down.
    RestoreUnfinished,
    /// The DLM policy waits for consent, has too short an age or no room for our schedules, or there are several.
    PolicyUnmanaged,
    /// The running etcd has a problem.
    EtcdWarning,
    /// Promised snapshots are gone, DLM has missed runs, or there are far too many snapshots.
    RetentionWrong,
    /// The replica of kops's state store gets no new backups, or can't be listed.
    ReplicaStale,
    /// A file that a cluster needs is missing, outdated or overwritten in the replica.
    ReplicaIncomplete,
    /// The daily check could not lock a snapshot, or the retention is too short for daily locks.
    LockFailed,
    /// A restore would not find a snapshot by its tags.
    SnapshotTagWrong,
    /// Control-plane nodes or kops would not find a volume by its tags.
    VolumeTagWrong,
    /// The Region has no cluster, so nothing is protected.
    ClusterMissing,
    /// Nobody is subscribed to the stack's topic.
    SubscriberMissing,
    /// The Region has more clusters than a stack supports.
    TooManyClusters,
}
