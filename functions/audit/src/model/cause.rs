//! What can be wrong. A cause identifies a finding from one audit to the next, and all its properties follow from it.
//!
//! The audit's records have this type, so no variant or field may be renamed. An alias is the name in format 2.

use etcd_backup_core::dlm::{AwaitedChange, ScheduleKind};
use etcd_backup_core::error::ErrorKind;
use etcd_backup_core::state::VolumeFault;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::kind::{Kind, Severity};
use super::source::{Source, Watched};

/// A finding with another cause is sent again.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    /// Stands for whichever cause of the same kind its finding has now. Only earlier formats lead to it.
    Like(Box<Cause>),

    // The stack
    /// The stack can't read a source.
    Blind(Watched),
    DlmDenied,
    NoCluster,
    NoSubscriber,
    TooManyClusters,

    // Lost volumes
    AllVolumesLost,
    AllVolumesBlank,
    ClusterDeleted,
    LostWithoutBackup,
    /// A finding is news again if it turns out that the other members lack the data, too.
    EtcdClusterLost {
        is_data_loss: bool,
    },
    MemberLost {
        fault: VolumeFault,
        is_data_loss: bool,
    },
    NewEtcdLacksVolumes,

    // Volumes that exist
    #[serde(alias = "attachment")]
    DeletedWithNode,
    #[serde(alias = "duplicate")]
    SeveralVolumes,
    #[serde(alias = "etcd_tag")]
    NoEtcdTag,
    #[serde(alias = "target_tag")]
    NoTargetTag,
    TagLimit,
    /// The key of a tag that a DLM policy both copies and adds.
    TagStopsDlm(String),
    TwoMembers,
    UnknownVolume,
    /// The keys of the wrong tags, each with the value that it has.
    VolumeTags(Vec<(String, Option<String>)>),

    // Snapshots
    #[serde(alias = "daily_run")]
    SnapshotOverdue,
    #[serde(alias = "hourly_runs")]
    HourlyRunsStopped,
    #[serde(alias = "pending")]
    SnapshotPending,
    /// The keys of the wrong tags.
    SnapshotTags(Vec<String>),
    /// The audit of this time has found that promised snapshots are gone.
    Deletion(Timestamp),
    /// The latest daily run that DLM has missed.
    MissedRun(Timestamp),
    ManyMissedRuns(ScheduleKind),
    Orphans,
    Surplus(ScheduleKind),
    NotLocked,

    // The DLM policy
    Consent(Vec<AwaitedChange>),
    NoPolicy,
    NoRoom(ScheduleKind),
    /// Their ids.
    #[serde(alias = "policy")]
    OtherPolicies(String),
    ShortAge(ScheduleKind, Option<SignedDuration>),
    #[serde(alias = "short_retention")]
    TooShortForLocks,

    // Checks
    /// The members with bad backups. `None` stands for kops.
    BadBackups(Vec<Option<SmolStr>>),
    /// The operation that AWS has refused, and its error code.
    CallRefused(SmolStr, Option<String>),
    /// AWS has failed, so a cluster's check shows nothing, or those of the account can't be read.
    CheckUnknown,
    #[serde(alias = "crash")]
    CheckCrashed,
    /// A backup shows other data. If a person has accepted the cluster's data since, the next loss is news at once.
    DataLoss {
        accepted_at: Option<Timestamp>,
    },
    KmsKey,
    NoCheck,
    Protokube,
    Refusal(ErrorKind),
    AcceptedUnreadable,
    OldData,
    /// The name of a hold that would also stop the restore of the lost cluster.
    WouldBeHeld(SmolStr),

    // Restores and drills
    #[serde(alias = "drill")]
    DrillFailed,
    #[serde(alias = "leftovers")]
    DrillLeftovers,
    RestoreUnfinished,
    RestoresUnreadable,

    // etcd
    CorruptAlarm,
    EtcdDown,
    EtcdFull,
    EtcdVersion,
    KopsBackupsDamaged,
    /// The members that only etcd still has.
    ListedMembers(Vec<String>),
    MemberCutOff,
    NeverRun,
    Quota,
    VolumeFull,
    WrongData,

    // The state store
    BackupsElsewhere,
    #[serde(alias = "overdue")]
    BackupsStopped,
    /// The name of the problem of a backup store's files.
    BackupStoreFiles(String),
    Keyset(String),
    /// The audit of this time has found that kops's backups of promised days are gone.
    KopsDaysDeleted(Timestamp),
    KopsDaysExpireEarly,
    /// A lower retention costs remembered days. `None` if the spec has the old one again.
    KopsRetentionLowered(Option<SignedDuration>),
    /// The bucket whose rule deletes needed files.
    LifecycleRule(String),
    NoBucket,
    /// The name of the problem.
    NodesCannotBoot(String),
    SetBack,
    /// The operation that AWS has refused.
    StateStoreDenied(SmolStr),
    /// The bucket.
    Unversioned(String),

    // The replica
    #[serde(alias = "behind")]
    ReplicaBehind,
    ReplicaIncomplete,
    ReplicaMisnamed,
    ReplicaPolicy,
    ReplicaUnreadable,
}

/// The pattern of the causes that explain a cluster's verdict. A cluster has at most one of them at a time.
macro_rules! of_verdict {
    () => {
        Cause::BadBackups(_)
            | Cause::CallRefused(..)
            | Cause::CheckUnknown
            | Cause::CheckCrashed
            | Cause::DataLoss { .. }
            | Cause::KmsKey
            | Cause::NoCheck
            | Cause::Protokube
            | Cause::Refusal(_)
    };
}
pub(crate) use of_verdict;

/// Which findings with the same cause are shown as one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Joined {
    Never,
    InCluster,
    InAccount,
}

/// The sources that a finding needs.
pub struct Needs {
    /// Without one of these, it isn't found.
    pub to_fire: &'static [Source],
    /// Without one of these either, nothing says that it is over.
    pub to_clear: &'static [Source],
}

impl Cause {
    pub fn kind(&self) -> Kind {
        use Cause::*;
        match self {
            Like(cause) => cause.kind(),
            Blind(source) => source.kind(),
            BackupsElsewhere | BackupStoreFiles(_) | Keyset(_) | LifecycleRule(_) | NodesCannotBoot(_) | SetBack
            | StateStoreDenied(_) | Unversioned(_) => Kind::StateStoreUnsafe,
            AllVolumesLost
            | AllVolumesBlank
            | ClusterDeleted
            | LostWithoutBackup
            | EtcdClusterLost { .. }
            | MemberLost { .. }
            | NewEtcdLacksVolumes => Kind::VolumeMissing,
            of_verdict!() | AcceptedUnreadable | OldData | WouldBeHeld(_) | DrillFailed | DrillLeftovers | NoBucket => {
                Kind::NotRestorable
            }
            BackupsStopped => Kind::BackupsStopped,
            SnapshotOverdue | HourlyRunsStopped | SnapshotPending => Kind::SnapshotMissing,
            SeveralVolumes => Kind::VolumeDuplicated,
            NoTargetTag => Kind::VolumeNotTargeted,
            DeletedWithNode => Kind::VolumeWouldBeDeleted,
            NoPolicy => Kind::PolicyMissing,
            RestoreUnfinished | RestoresUnreadable => Kind::RestoreUnfinished,
            DlmDenied | Consent(_) | NoRoom(_) | OtherPolicies(_) | ShortAge(..) => Kind::PolicyUnmanaged,
            CorruptAlarm | EtcdDown | EtcdFull | EtcdVersion | KopsBackupsDamaged | ListedMembers(_) | MemberCutOff
            | NeverRun | Quota | VolumeFull | WrongData => Kind::EtcdWarning,
            Deletion(_)
            | MissedRun(_)
            | ManyMissedRuns(_)
            | Orphans
            | Surplus(_)
            | KopsDaysDeleted(_)
            | KopsDaysExpireEarly
            | KopsRetentionLowered(_) => Kind::RetentionWrong,
            ReplicaBehind | ReplicaMisnamed | ReplicaPolicy | ReplicaUnreadable => Kind::ReplicaStale,
            ReplicaIncomplete => Kind::ReplicaIncomplete,
            NotLocked | TooShortForLocks => Kind::LockFailed,
            SnapshotTags(_) => Kind::SnapshotTagWrong,
            NoEtcdTag | TagLimit | TagStopsDlm(_) | TwoMembers | UnknownVolume | VolumeTags(_) => Kind::VolumeTagWrong,
            NoCluster => Kind::ClusterMissing,
            NoSubscriber => Kind::SubscriberMissing,
            TooManyClusters => Kind::TooManyClusters,
        }
    }

    /// `is_of_cluster` is false for a finding of the account.
    pub fn needs(&self, is_of_cluster: bool) -> Needs {
        use Cause::*;
        use Source::*;
        let (to_fire, to_clear): (&[Source], &[Source]) = match self {
            Like(cause) => return cause.needs(is_of_cluster),
            Blind(Watched::Volumes) => (&[], &[Volumes]),
            Blind(Watched::Snapshots) => (&[], &[Snapshots]),
            Blind(Watched::Groups) => (&[], &[Groups]),
            Blind(Watched::Dlm) | DlmDenied => (&[], &[Dlm]),
            Blind(Watched::Records) => (&[], &[Records]),
            CheckUnknown if !is_of_cluster => (&[], &[Records]),
            Blind(Watched::Checks) | ReplicaMisnamed => (&[], &[]),
            Blind(Watched::StateStore(_)) | StateStoreDenied(_) | BackupsElsewhere => (&[], &[StateStore, Spec]),
            NoCluster => (&[Volumes, Snapshots, Groups], &[]),
            NoSubscriber => (&[], &[Channel]),
            TooManyClusters => (&[], &[Volumes, Groups]),

            // Only the records show that a person has accepted a deletion.
            ClusterDeleted => (&[Volumes, Records], &[Snapshots]),
            AllVolumesLost
            | AllVolumesBlank
            | LostWithoutBackup
            | EtcdClusterLost { .. }
            | MemberLost { .. }
            | NewEtcdLacksVolumes => (&[Volumes], &[Snapshots, Records]),
            DeletedWithNode | SeveralVolumes | NoTargetTag | TagLimit => (&[Volumes], &[]),
            NoEtcdTag => (&[Volumes], &[Nodes]),
            TagStopsDlm(_) => (&[Volumes, Dlm], &[Snapshots]),
            TwoMembers | UnknownVolume | VolumeTags(_) | SnapshotOverdue | HourlyRunsStopped | SnapshotPending
            | Deletion(_) | MissedRun(_) | ManyMissedRuns(_) => (&[Volumes, Snapshots], &[]),
            SnapshotTags(_) | Orphans => (&[Volumes, Snapshots], &[Dlm]),
            Surplus(_) => (&[Volumes, Snapshots, Dlm, Locks], &[]),

            // Only snapshots show that a policy which DLM has stopped works again.
            NoPolicy => (&[Dlm], &[Volumes, Snapshots]),
            Consent(_) | OtherPolicies(_) => (&[Dlm, Volumes, Snapshots], &[]),
            NoRoom(_) | ShortAge(..) | TooShortForLocks => (&[Dlm], &[]),

            of_verdict!() => (&[Volumes, Records], &[Snapshots]),
            AcceptedUnreadable | NotLocked | DrillFailed | DrillLeftovers | CorruptAlarm | EtcdFull => {
                (&[Records], &[])
            }
            RestoreUnfinished => (&[Volumes], &[Records]),
            RestoresUnreadable => (&[Records], &[Volumes]),

            // Only the groups tell an outage from a parked cluster.
            EtcdDown => (&[Volumes, Snapshots, Groups], &[]),
            NeverRun => (&[Volumes, Snapshots, Groups, Records], &[]),
            OldData | EtcdVersion | KopsBackupsDamaged | ListedMembers(_) | MemberCutOff | Quota | VolumeFull
            | WrongData | WouldBeHeld(_) => (&[Volumes, Snapshots, Records], &[]),

            BackupsStopped => (&[Volumes], &[StateStore, Spec]),
            BackupStoreFiles(_) | LifecycleRule(_) => (&[], &[StateStore, Spec, Volumes]),
            Keyset(_) => (&[Records], &[StateStore, Keys]),
            KopsDaysDeleted(_) | KopsDaysExpireEarly | KopsRetentionLowered(_) => (&[Volumes, Snapshots], &[]),
            NoBucket | NodesCannotBoot(_) => (&[], &[StateStore, Keys]),
            SetBack => (&[Volumes, Records], &[]),
            Unversioned(_) => (&[], &[Versioning, StateStore]),
            ReplicaBehind | ReplicaIncomplete | ReplicaPolicy | ReplicaUnreadable => (&[Volumes], &[StateStore]),
        };
        Needs { to_fire, to_clear }
    }

    /// The cause that says how this one behaves.
    pub fn known(&self) -> &Self {
        if let Self::Like(cause) = self { cause } else { self }
    }

    /// Whether etcd's data is gone, or may be.
    pub fn is_data_loss(&self) -> bool {
        use Cause::*;
        match self.known() {
            AllVolumesLost | AllVolumesBlank | ClusterDeleted | LostWithoutBackup | DataLoss { .. } => true,
            EtcdClusterLost { is_data_loss } | MemberLost { is_data_loss, .. } => *is_data_loss,
            _ => false,
        }
    }

    /// Whether it only ends when the cluster runs, and can be restored.
    pub fn needs_cluster_back(&self) -> bool {
        use Cause::*;
        self.is_data_loss()
            || self.kind() == Kind::VolumeMissing
            || matches!(self.known(), EtcdDown | EtcdFull | CorruptAlarm | UnknownVolume | BackupsStopped)
    }

    /// Whether its finding is left out beside an obstacle, because it probably repeats that.
    pub fn yields_to_obstacle(&self, severity: Severity) -> bool {
        use Cause::*;
        matches!(self, BadBackups(_) | CheckUnknown | CheckCrashed | KmsKey | Protokube | Refusal(_))
            || *self == NoCheck && severity == Severity::Warning
    }

    /// Whether its advice is safe while a file is missing in the state store.
    pub fn has_safe_advice(&self) -> bool {
        use Kind::*;
        match self.kind() {
            BackupsStopped | StateStoreUnsafe | SnapshotMissing | VolumeNotTargeted | VolumeWouldBeDeleted
            | EtcdWarning | RetentionWrong | LockFailed | SnapshotTagWrong | VolumeTagWrong => true,
            // A cluster with protokube only gets these files from the upgrade that its warning advises.
            NotRestorable => *self == Self::Protokube,
            VolumeMissing | VolumeDuplicated | PolicyMissing | RestoreUnfinished | PolicyUnmanaged | ReplicaStale
            | ReplicaIncomplete | ClusterMissing | SubscriberMissing | TooManyClusters => false,
        }
    }

    pub fn joined(&self) -> Joined {
        use Cause::*;
        match self {
            NewEtcdLacksVolumes | MemberCutOff => Joined::Never,
            Blind(_) | StateStoreDenied(_) | CallRefused(..) | NoCheck | NoBucket | LifecycleRule(_)
            | SnapshotOverdue | HourlyRunsStopped | SnapshotPending | ReplicaPolicy | ReplicaUnreadable => {
                Joined::InAccount
            }
            _ => Joined::InCluster,
        }
    }

    /// What joined findings have in common. `main` may have lost its data where `events` hasn't.
    pub fn common(&self) -> Self {
        match *self {
            Self::EtcdClusterLost { .. } => Self::EtcdClusterLost { is_data_loss: false },
            Self::MemberLost { fault, .. } => Self::MemberLost { fault, is_data_loss: false },
            _ => self.clone(),
        }
    }

    /// A few words for the subject of an alert. The names of some kinds only fit one severity.
    pub fn title(&self, severity: Severity) -> String {
        use Cause::*;
        let title = match self.known() {
            Blind(source) => source.title(),
            ClusterDeleted => "cluster was deleted",
            NewEtcdLacksVolumes => "new etcd cluster lacks volumes",
            MemberLost { is_data_loss: false, .. } => "member lost",
            AllVolumesLost | AllVolumesBlank | LostWithoutBackup | EtcdClusterLost { .. } | MemberLost { .. } => {
                "volumes lost"
            }
            // "Not restorable" would read as if the backups were gone.
            DataLoss { .. } => "data may be lost",
            KopsDaysDeleted(_) => "kops's backups are being deleted",
            KopsDaysExpireEarly => "kops's backups go too early",
            KopsRetentionLowered(_) => "a lower retention deletes backups",
            WouldBeHeld(_) => "a restore would be held",
            OldData => "no good new backups",
            NoCheck if severity == Severity::Critical => Watched::Checks.title(),
            HourlyRunsStopped => "snapshots have stopped",
            SnapshotPending => "snapshots are still pending",
            CorruptAlarm => "etcd is corrupt",
            EtcdDown => "etcd is down",
            EtcdFull => "etcd is full",
            NeverRun => "etcd has never run",
            SetBack => "etcd was set back",
            other => match (other.kind(), severity) {
                (Kind::NotRestorable, Severity::Warning) => "restore check needs attention",
                (Kind::StateStoreUnsafe, Severity::Warning) => "state store needs attention",
                (kind, _) => kind.into(),
            },
        };
        title.replace('_', " ")
    }
}
