//! Findings: what is wrong, how severe it is, and what to do about it.

use etcd_backup_core::cluster::Volume;
use etcd_backup_core::cluster::tags::owner;
use etcd_backup_core::ids::{ClusterName, EtcdClusterName, MemberKey, VolumeId};
use serde::Serialize;
use smol_str::SmolStr;

/// How severe a finding is. The worst severity is the greatest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, strum::IntoStaticStr)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Severity {
    /// There are backups, but something is wrong.
    Warning,
    /// It may be impossible to restore a cluster, or a cluster has a problem now.
    Critical,
}

/// What can be wrong. The alert has the findings of each severity in this order.
///
/// While kops's state store is unsafe, the advice of a kind is only shown if `SAFE_ADVICE` in `checks/state_store.rs`
/// has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, strum::IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum Kind {
    /// etcd-manager may empty an etcd cluster, or new control-plane nodes can't boot, because of kops's state store.
    StateStoreUnsafe,
    /// A member, an etcd cluster or a whole cluster has no volume.
    VolumeMissing,
    /// The cluster can't be restored. As a warning, that is in doubt.
    NotRestorable,
    /// A member has no snapshot since the due run.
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
    /// converge doesn't manage the DLM policy yet, or there are several.
    PolicyUnmanaged,
    /// The running etcd has a problem.
    EtcdWarning,
    /// DLM has fewer snapshots of a volume than it should keep.
    RetentionWrong,
    /// The daily check could not lock a snapshot.
    LockFailed,
    /// A restore would not find a snapshot by its tags.
    SnapshotTagWrong,
    /// Control-plane nodes or kops would not find a volume by its tags.
    VolumeTagWrong,
}

/// Something that is wrong.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    pub severity: Severity,
    pub kind: Kind,
    /// `None` if the finding is about the account, or about several clusters.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterName>,
    /// All clusters that it is about, if there are several.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub clusters: Vec<ClusterName>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub etcd_cluster: Option<EtcdClusterName>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub member: Option<SmolStr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volume_id: Option<VolumeId>,
    /// What is wrong. It must be clear without the other fields.
    pub message: String,
    /// What to do. If several findings have the same text, the alert has it only once.
    #[serde(skip)]
    pub next_step: String,
    /// See [`Self::with_cause`].
    #[serde(skip)]
    pub cause: Option<String>,
    /// The kind of the finding that explains this one, and takes it in.
    #[serde(skip)]
    pub effect_of: Option<Kind>,
    /// See [`Self::shared`].
    #[serde(skip)]
    pub shared_step: Option<String>,
}

impl Finding {
    /// See [`Severity::Critical`]. Commands in `next_step` are on lines of their own.
    pub fn critical(kind: Kind, message: impl Into<String>, next_step: impl Into<String>) -> Self {
        Self {
            severity: Severity::Critical,
            kind,
            cluster: None,
            clusters: Vec::new(),
            etcd_cluster: None,
            member: None,
            volume_id: None,
            message: message.into(),
            next_step: next_step.into(),
            cause: None,
            effect_of: None,
            shared_step: None,
        }
    }

    /// See [`Severity::Warning`].
    pub fn warning(kind: Kind, message: impl Into<String>, next_step: impl Into<String>) -> Self {
        Self { severity: Severity::Warning, ..Self::critical(kind, message, next_step) }
    }

    /// A few words for the subject of an alert. The names of some kinds are too alarming for a warning.
    pub fn title(&self) -> String {
        match (self.kind, self.severity) {
            (Kind::NotRestorable, Severity::Warning) => "restore check needs attention".to_owned(),
            (Kind::StateStoreUnsafe, Severity::Warning) => "state store has no versioning".to_owned(),
            (kind, _) => <&str>::from(kind).replace('_', " "),
        }
    }

    /// Findings of one kind and cluster become one if they have the same cause.
    pub fn with_cause(mut self, cause: impl Into<String>) -> Self {
        self.cause = Some(cause.into());
        self
    }

    /// The cause isn't in the cluster. So findings of one kind and severity become one, across clusters.
    ///
    /// `step` is the command that each cluster needs. It is empty if one step helps all.
    pub fn shared(mut self, cause: impl Into<String>, step: impl ToString) -> Self {
        self.shared_step = Some(step.to_string());
        self.with_cause(cause)
    }

    pub fn of_cluster(mut self, cluster: &ClusterName) -> Self {
        self.cluster = Some(cluster.clone());
        self
    }

    pub fn of_etcd_cluster(mut self, etcd_cluster: &EtcdClusterName) -> Self {
        self.etcd_cluster = Some(etcd_cluster.clone());
        self
    }

    pub fn of_member(mut self, key: &MemberKey) -> Self {
        self.member = Some(key.member.clone());
        self.of_etcd_cluster(&key.etcd_cluster)
    }

    /// Adds a volume, its cluster and its member.
    pub fn of_volume(mut self, volume: &Volume) -> Self {
        self.volume_id = Some(volume.id.clone());
        match owner(&volume.tags) {
            Some((cluster, key)) => self.of_cluster(&cluster).of_member(&key),
            None => self,
        }
    }
}

/// `vol-0a (main/a of k8s.mycompany.tld)`
pub fn described(volume: &Volume) -> String {
    match owner(&volume.tags) {
        Some((cluster, key)) => format!("{} ({key} of {cluster})", volume.id),
        None => volume.id.to_string(),
    }
}
