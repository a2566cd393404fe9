//! The responses of the function `restore`. docs/reference/events.md describes their fields.

use std::collections::{BTreeMap, BTreeSet};
use std::marker::PhantomData;

use jiff::Timestamp;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;
use smol_str::SmolStr;

use crate::advice::Advice;
use crate::backup::{Accepted, Backup, BackupMetadata, BackupSource};
use crate::error::ErrorKind;
use crate::event::{Action, Event};
use crate::ids::{BackupId, ClusterName, EtcdClusterName, InstanceId, RestoreId, SnapshotId, VolumeId};
use crate::restore::{Keysets, Stage};
use crate::state::StateName;

/// How far a plan, a restore or a drill is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    pub action: Action,
    pub cluster: ClusterName,
    /// The id of the cluster's AWS account.
    pub account: String,
    pub region: String,
    /// The id of the plan.
    pub restore_id: RestoreId,
    /// The options of the plan, as fields of an event.
    pub options: serde_json::Map<String, serde_json::Value>,
    #[serde(rename = "drill")]
    pub is_drill: bool,
    pub stage: Stage,
    /// The name of the cluster's state at the time of the response. `None` while somebody works on the restore.
    pub cluster_state: Option<StateName>,
    /// The same as a sentence, which `summary` has, too.
    pub cluster_state_text: Option<String>,
    /// What a person must solve.
    pub problem: Option<Advice>,
    pub problem_type: Option<ErrorKind>,
    /// What it is doing, while it runs.
    pub progress: Option<Progress>,
    /// Whether kops has backed up the restored etcd. `None` until that is known, and if nobody can tell.
    pub healthy: Option<bool>,
    /// How long a drill has taken until all volumes were available. `None` unless it has passed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seconds: Option<i64>,
    /// The ARN of whoever has begun it, as the caller has reported it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub started_by: Option<String>,
    /// The same for whoever has cancelled it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cancelled_by: Option<String>,
    /// The backup that is restored.
    pub backup: ChosenBackup,
    /// The members that get new volumes, or lose theirs.
    pub members: Vec<MemberStatus>,
    /// The control-plane nodes that are replaced.
    pub control_plane_nodes: Vec<InstanceId>,
    /// For a plan: the restores without a record here that may still be at work. Only their new volumes show them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_restores: Vec<RestoreId>,
    /// For a plan which warns that the cluster was already restored: when that restore created its volumes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub already_restored_at: Option<Timestamp>,
    /// For a plan: why it is only applied if a person answers the question, or names its id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held_because: Option<String>,
    /// The beginning of `text`: everything except the warnings, the problem and the next steps.
    pub summary: String,
    /// What people should know.
    pub warnings: Vec<Advice>,
    /// What the plan has not looked at. The summary of a plan has these sentences, too.
    pub unchecked: Vec<String>,
    /// What to do, in order.
    pub next_steps: Vec<Advice>,
    /// The event that applies a plan. `None` for a restore, and if the plan is outdated.
    pub next_event: Option<Event>,
    /// All of this for a person to read.
    pub text: String,
}

/// What a running restore is doing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// A phrase for people.
    pub what: String,
    /// How much of it is done, in the unit of `total`.
    pub done: u64,
    /// The number of bytes, snapshots, volumes, control-plane nodes or etcd clusters.
    pub total: u64,
}

/// The backup of a plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChosenBackup {
    pub id: BackupId,
    /// `snapshot`, `kops`, `replay` or `file`.
    pub kind: String,
    /// When it was taken, or the time that a replay has reached.
    pub at: Timestamp,
    /// The backup that a replay begins with.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub base: Option<BackupId>,
    /// The snapshot whose write-ahead log (WAL) is replayed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log: Option<BackupId>,
    /// What is in it. `None` if volumes are copied.
    pub contents: Option<String>,
}

impl ChosenBackup {
    pub fn new(backup: &Backup, metadata: Option<&BackupMetadata>) -> Self {
        let replay = match &backup.source {
            BackupSource::Replay { base, log, .. } => Some((base.id.clone(), log.id.clone())),
            _ => None,
        };
        let (base, log) = replay.unzip();
        Self {
            id: backup.id.clone(),
            kind: backup.source.kind().to_owned(),
            at: backup.at,
            base,
            log,
            contents: metadata.map(|metadata| metadata.contents(backup.at)),
        }
    }
}

/// The volumes of a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberStatus {
    /// For example `main`.
    pub etcd_cluster: EtcdClusterName,
    /// For example `a`.
    pub member: SmolStr,
    pub zone: String,
    /// `None` if the volume is lost.
    pub old_volume_id: Option<VolumeId>,
    /// `None` until the volume is created, and if the member gets none.
    pub new_volume_id: Option<VolumeId>,
}

/// The response of `check`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckStatus {
    pub action: Action,
    pub cluster: ClusterName,
    pub checked_at: Timestamp,
    /// `None` if AWS has failed temporarily.
    pub restorable: Option<bool>,
    /// Why the check hasn't passed.
    pub problem: Option<Advice>,
    /// The error with which the plan was refused.
    pub problem_type: Option<ErrorKind>,
    /// The same for a person to read.
    pub text: String,
}

/// The response of `accept`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acceptance {
    pub action: Action,
    pub cluster: ClusterName,
    pub outcome: AcceptOutcome,
    /// What has changed in the cluster, and what accepting it means.
    pub summary: String,
    /// The event that accepts exactly what `summary` shows. `None` unless the outcome is `planned`.
    pub next_event: Option<Event>,
    /// The outcome for a person to read.
    pub text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AcceptOutcome {
    /// There is nothing to accept.
    Unchanged,
    /// The change was only shown.
    Planned,
    Accepted,
}

/// The response of `list` and of `backup`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupList<T> {
    pub action: Action,
    pub cluster: ClusterName,
    /// The backups, newest first, or the snapshots that were taken.
    pub backups: Vec<T>,
    #[serde(flatten)]
    pub records: StackRecords,
    /// The same for a person to read.
    pub text: String,
}

/// What the command needs for work that it does itself, because it can't read the stack's table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StackRecords {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub accepted: Option<StackRecord<Accepted>>,
    /// What the audit's ledger promises.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub promised: Option<StackRecord<BTreeSet<SnapshotId>>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keysets: Option<StackRecord<Keysets>>,
    /// For a `prune` that wasn't told of the state store.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keys_written_at: Option<StackRecord<Option<Timestamp>>>,
    /// What is in the newest backup of each member and of kops, so that `prune` needn't read them all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub newest: Option<StackRecord<BTreeMap<BackupId, BackupMetadata>>>,
}

/// A record, or why the stack can't read it.
///
/// It is a text in the response, so that a command of another version can still read all the rest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct StackRecord<T>(String, PhantomData<T>);

impl<T: Serialize + DeserializeOwned> StackRecord<T> {
    pub fn new(record: Result<T, impl ToString>) -> Self {
        Self(json!(record.map_err(|error| error.to_string())).to_string(), PhantomData)
    }

    /// # Errors
    ///
    /// With a sentence that says why it is unknown.
    pub fn read(&self) -> Result<T, String> {
        serde_json::from_str(&self.0).unwrap_or_else(|_| Err("It has another version than this command.".to_owned()))
    }
}

/// The response of `list` without a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterList {
    pub action: Action,
    pub clusters: Vec<ClusterName>,
    /// The same for a person to read.
    pub text: String,
}

/// A backup in the response of `list`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedBackup {
    pub id: BackupId,
    /// `snapshot` or `kops`.
    pub kind: String,
    pub at: Timestamp,
    /// Whether it can be restored. `None` if nobody has read it.
    pub good: Option<bool>,
    /// Whether it belongs to another Kubernetes cluster than the name should have.
    pub doubtful: bool,
    /// Whether EC2 is still writing it.
    pub pending: bool,
    /// What is in it, or why it isn't good.
    pub contents: Option<String>,
    /// When its lock ends, if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub locked_until: Option<Timestamp>,
    /// Whether a lifecycle rule has moved it to a storage class such as `GLACIER`.
    #[serde(default)]
    pub archived: bool,
}

/// A snapshot in the response of `backup`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakenSnapshot {
    pub id: SnapshotId,
    /// For example `main`.
    pub etcd_cluster: EtcdClusterName,
    /// For example `a`.
    pub member: SmolStr,
}
