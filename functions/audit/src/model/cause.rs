//! What identifies a finding from one audit to the next. Its text doesn't, because that has times and may be reworded.
//!
//! The audit's records have these types, so no variant or field may be renamed.

use etcd_backup_aws::dlm::AwaitedChange;
use etcd_backup_core::dlm::ScheduleKind;
use etcd_backup_core::error::ErrorKind;
use etcd_backup_core::state::VolumeFault;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::model::kind::{Kind, Severity};
use crate::model::source::Watched;

/// Tells the findings of one kind apart. A finding with another cause is sent again.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    /// Stands for whichever cause its finding has now. Only the conversion from format 1 makes it.
    Any,

    /// The stack can't read a source.
    Blind(Watched),

    // Volumes
    AllVolumes,
    Attachment,
    ClusterDeleted,
    Duplicate,
    EtcdTag,
    Fault(VolumeFault),
    TagLimit,
    TargetTag,
    /// The keys of the wrong tags, each with the value that it has.
    Tags(Vec<(String, Option<String>)>),
    TwoMembers,

    // Snapshots
    DailyRun,
    HourlyRuns,
    /// The audit of this time has found that promised snapshots are gone.
    Deletion(Timestamp),
    /// The latest daily run that DLM has missed.
    MissedRun(Timestamp),
    ManyMissedRuns(ScheduleKind),
    Orphans,
    Pending,
    Surplus(ScheduleKind),

    // The DLM policy
    Consent(Vec<AwaitedChange>),
    NoRoom(ScheduleKind),
    /// The ids of other policies.
    Policy(String),
    ShortAge(ScheduleKind, Option<SignedDuration>),
    ShortRetention,
    Unreadable,

    // Checks and drills
    /// A person has accepted the cluster's data at this time, so the next loss is news at once.
    Accepted(Timestamp),
    /// The members with bad backups. `None` stands for kops.
    BadBackups(Vec<Option<SmolStr>>),
    /// The operation that AWS has refused, and its error code.
    Call(SmolStr, Option<String>),
    Crash,
    Drill,
    KmsKey,
    Leftovers,
    NoCheck,
    OldData,
    Protokube,
    Refusal(ErrorKind),

    // etcd
    CorruptAlarm,
    EtcdFull,
    EtcdVersion,
    /// The members that only etcd still has.
    ListedMembers(Vec<String>),
    NeverRun,
    Quota,
    VolumeFull,
    WrongData,

    // The state store and its replica
    BackupsElsewhere,
    Behind,
    Bucket(String),
    /// The name that records have for a fault of the files.
    Files(String),
    Keyset(String),
    NoBucket,
    Overdue,
    ReplicaPolicy,
    SetBack,
}

impl Cause {
    /// The cause of wrong tags whose values don't matter.
    pub fn tag_keys(keys: impl IntoIterator<Item = String>) -> Self {
        Self::Tags(keys.into_iter().map(|key| (key, None)).collect())
    }
}

/// A finding of a cluster or of the account, before it is joined with others.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FindingKey {
    pub kind: Kind,
    pub severity: Severity,
    /// A member, an etcd cluster or a volume.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub place: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<Cause>,
    /// A lost member is news again if it turns out that the others lack the data, too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_data_loss: bool,
}

impl FindingKey {
    pub fn new(kind: Kind, severity: Severity, cause: Cause) -> Self {
        Self { kind, severity, place: None, cause: Some(cause), is_data_loss: false }
    }

    /// Whether it is about a member or an etcd cluster. Without a place, it is about all.
    pub fn is_at(&self, place: &impl ToString) -> bool {
        self.place.as_ref().is_none_or(|own| *own == place.to_string())
    }

    pub fn is_critical(&self) -> bool {
        self.severity == Severity::Critical
    }

    /// Whether it tells people that DLM takes no snapshots of its place.
    pub fn says_snapshots_stopped(&self) -> bool {
        match self.kind {
            Kind::PolicyMissing | Kind::VolumeNotTargeted => true,
            Kind::SnapshotMissing => self.cause != Some(Cause::Pending),
            Kind::VolumeTagWrong | Kind::SnapshotTagWrong => {
                self.is_critical() && matches!(self.cause, Some(Cause::Tags(_)))
            }
            _ => false,
        }
    }

    /// A few words for the subject of an alert. The names of some kinds only fit one severity.
    pub fn title(&self) -> String {
        let title = match (self.kind, self.severity, &self.cause) {
            (.., Some(Cause::Blind(source))) => source.title(),
            (.., Some(Cause::ClusterDeleted)) => "cluster was deleted",
            (Kind::VolumeMissing, Severity::Warning, _) => "new etcd cluster lacks volumes",
            (Kind::VolumeMissing, _, cause) if self.is_data_loss || *cause == Some(Cause::AllVolumes) => "volumes lost",
            (Kind::VolumeMissing, ..) => "member lost",
            // "Not restorable" would read as if the backups were gone.
            (Kind::NotRestorable, ..) if self.is_data_loss => "data may be lost",
            (.., Some(Cause::OldData)) => "no good new backups",
            (Kind::NotRestorable, Severity::Critical, Some(Cause::NoCheck)) => Watched::Checks.title(),
            (Kind::NotRestorable, Severity::Warning, _) => "restore check needs attention",
            (Kind::StateStoreUnsafe, Severity::Warning, _) => "state store needs attention",
            (Kind::SnapshotMissing, _, Some(Cause::HourlyRuns)) => "snapshots have stopped",
            (Kind::SnapshotMissing, _, Some(Cause::Pending)) => "snapshots are still pending",
            (Kind::EtcdWarning, _, Some(Cause::EtcdFull)) => "etcd is full",
            (Kind::EtcdWarning, Severity::Critical, Some(Cause::CorruptAlarm)) => "etcd is corrupt",
            (.., Some(Cause::NeverRun)) => "etcd has never run",
            (.., Some(Cause::SetBack)) => "etcd was set back",
            (Kind::EtcdWarning, Severity::Critical, _) => "etcd is down",
            (kind, ..) => kind.into(),
        };
        title.replace('_', " ")
    }
}
