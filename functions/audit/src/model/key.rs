//! What the audit's records know of a finding. Its text isn't among that, because it has times and may be reworded.

use etcd_backup_core::error::ErrorKind;
use etcd_backup_core::state::VolumeFault;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::cause::Cause;
use super::kind::{Kind, Severity};

/// A finding of a cluster or of the account, before it is joined with others.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "StoredKey")]
pub struct FindingKey {
    pub cause: Cause,
    pub severity: Severity,
    /// A member, an etcd cluster or a volume.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub place: Option<String>,
}

impl FindingKey {
    pub fn new(cause: Cause, severity: Severity) -> Self {
        Self { cause, severity, place: None }
    }

    /// A key whose cause is unknown. See [`Cause::Like`].
    pub fn of_kind(kind: Kind, severity: Severity, place: Option<String>, is_data_loss: bool) -> Self {
        let cause = Cause::Like(usual_cause(kind, severity, place.as_deref(), is_data_loss).into());
        Self { cause, severity, place }
    }

    pub fn is_unknown(&self) -> bool {
        matches!(self.cause, Cause::Like(_))
    }

    /// Whether it is about a member or an etcd cluster. Without a place, it is about all.
    pub fn is_at(&self, place: &impl ToString) -> bool {
        self.place.as_ref().is_none_or(|own| *own == place.to_string())
    }

    pub fn is_critical(&self) -> bool {
        self.severity == Severity::Critical
    }

    pub fn is_data_loss(&self) -> bool {
        self.cause.is_data_loss()
    }

    /// Whether it tells people that DLM takes no snapshots of its place.
    pub fn says_snapshots_stopped(&self) -> bool {
        use Cause::*;
        match self.cause.known() {
            NoPolicy | NoTargetTag | SnapshotOverdue | HourlyRunsStopped => true,
            VolumeTags(_) | SnapshotTags(_) | TagStopsDlm(_) => self.is_critical() && !self.is_unknown(),
            _ => false,
        }
    }

    pub fn title(&self) -> String {
        self.cause.title(self.severity)
    }
}

/// A key of format 2 or 3. In format 2, the kind was needed to tell the causes apart, and some findings had none.
#[derive(Deserialize)]
struct StoredKey {
    kind: Option<Kind>,
    severity: Severity,
    place: Option<String>,
    cause: Option<StoredCause>,
    #[serde(default)]
    is_data_loss: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum StoredCause {
    Accepted(Timestamp),
    AllVolumes,
    Any,
    Bucket(String),
    Call(SmolStr, Option<String>),
    Fault(VolumeFault),
    Files(String),
    Tags(Vec<(String, Option<String>)>),
    Unreadable,
    #[serde(untagged)]
    Present(Cause),
}

impl TryFrom<StoredKey> for FindingKey {
    type Error = &'static str;

    fn try_from(StoredKey { kind, severity, place, cause, is_data_loss }: StoredKey) -> Result<Self, Self::Error> {
        use StoredCause::*;
        let is_of_member = place.as_ref().is_some_and(|place| place.contains('/'));
        let cause = match (kind, cause) {
            (Some(Kind::VolumeMissing), Some(Present(Cause::Refusal(ErrorKind::NoBackup)))) => Cause::LostWithoutBackup,
            (_, Some(Present(cause))) => cause,
            (None, _) => return Err("a finding has neither a cause nor a kind"),
            (Some(kind), None) => usual_cause(kind, severity, place.as_deref(), is_data_loss),
            (Some(kind), Some(Any)) => return Ok(Self::of_kind(kind, severity, place, is_data_loss)),
            (_, Some(Accepted(at))) => Cause::DataLoss { accepted_at: Some(at) },
            (_, Some(AllVolumes)) => Cause::EtcdClusterLost { is_data_loss },
            (_, Some(Bucket(bucket))) if severity == Severity::Warning => Cause::Unversioned(bucket),
            (_, Some(Bucket(bucket))) => Cause::LifecycleRule(bucket),
            (Some(Kind::StateStoreUnsafe), Some(Call(operation, _))) => Cause::StateStoreDenied(operation),
            (_, Some(Call(operation, code))) => Cause::CallRefused(operation, code),
            (_, Some(Fault(fault))) => Cause::MemberLost { fault, is_data_loss },
            (_, Some(Files(name))) if place.is_none() => Cause::NodesCannotBoot(name),
            (_, Some(Files(name))) => Cause::BackupStoreFiles(name),
            (Some(Kind::SnapshotTagWrong), Some(Tags(tags))) => {
                Cause::SnapshotTags(tags.into_iter().map(|(key, _)| key).collect())
            }
            (_, Some(Tags(tags))) => match &tags[..] {
                [(key, _)] if severity == Severity::Critical && !is_of_member => Cause::TagStopsDlm(key.clone()),
                _ => Cause::VolumeTags(tags),
            },
            (Some(Kind::PolicyUnmanaged), Some(Unreadable)) => Cause::DlmDenied,
            (Some(Kind::ReplicaStale), Some(Unreadable)) => Cause::ReplicaUnreadable,
            (Some(Kind::RestoreUnfinished), Some(Unreadable)) => Cause::RestoresUnreadable,
            (_, Some(Unreadable)) => Cause::AcceptedUnreadable,
        };
        Ok(Self { cause, severity, place })
    }
}

/// The cause of a finding that had none in format 2. If each finding of its kind had one, this is the most common.
fn usual_cause(kind: Kind, severity: Severity, place: Option<&str>, is_data_loss: bool) -> Cause {
    let is_of_member = place.is_some_and(|place| place.contains('/'));
    let is_warning = severity == Severity::Warning;
    match kind {
        Kind::StateStoreUnsafe if place.is_some() => Cause::BackupStoreFiles(String::new()),
        Kind::StateStoreUnsafe => Cause::NodesCannotBoot(String::new()),
        Kind::VolumeMissing if is_warning => Cause::NewEtcdLacksVolumes,
        Kind::VolumeMissing if !is_data_loss => Cause::MemberLost { fault: VolumeFault::NoVolume, is_data_loss },
        Kind::VolumeMissing if place.is_some() => Cause::AllVolumesBlank,
        Kind::VolumeMissing => Cause::AllVolumesLost,
        Kind::NotRestorable if is_data_loss => Cause::DataLoss { accepted_at: None },
        Kind::NotRestorable => Cause::CheckUnknown,
        Kind::BackupsStopped => Cause::BackupsStopped,
        Kind::SnapshotMissing => Cause::SnapshotOverdue,
        Kind::VolumeDuplicated => Cause::SeveralVolumes,
        Kind::VolumeNotTargeted => Cause::NoTargetTag,
        Kind::VolumeWouldBeDeleted => Cause::DeletedWithNode,
        Kind::PolicyMissing => Cause::NoPolicy,
        Kind::RestoreUnfinished => Cause::RestoreUnfinished,
        Kind::PolicyUnmanaged => Cause::Consent(Vec::new()),
        Kind::EtcdWarning if !is_warning => Cause::EtcdDown,
        Kind::EtcdWarning if is_of_member => Cause::MemberCutOff,
        Kind::EtcdWarning => Cause::KopsBackupsDamaged,
        Kind::RetentionWrong => Cause::Deletion(Timestamp::UNIX_EPOCH),
        Kind::ReplicaStale => Cause::ReplicaMisnamed,
        Kind::ReplicaIncomplete => Cause::ReplicaIncomplete,
        Kind::LockFailed => Cause::NotLocked,
        Kind::SnapshotTagWrong => Cause::SnapshotTags(Vec::new()),
        Kind::VolumeTagWrong if place.is_some() => Cause::VolumeTags(Vec::new()),
        Kind::VolumeTagWrong => Cause::UnknownVolume,
        Kind::ClusterMissing => Cause::NoCluster,
        Kind::SubscriberMissing => Cause::NoSubscriber,
        Kind::TooManyClusters => Cause::TooManyClusters,
    }
}
