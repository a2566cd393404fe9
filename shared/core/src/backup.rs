//! Backups, and the choice of the one to restore.
//!
//! Everything that Kubernetes stores is in the etcd cluster `main`. A backup is one copy of its database: a snapshot of
//! a member's volume, or one of the backups that kops makes itself.

mod accepted;
mod doubt;
mod error;
mod leases;
mod loss;
mod reason;
mod selection;
mod selector;
#[cfg(test)]
mod tests;
mod trashcan;
mod warning;

use std::fmt;

use itertools::Itertools;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

pub use self::accepted::Accepted;
pub use self::doubt::Doubt;
pub use self::error::{BackupError, NoBackup, SetAside, SmallDisk, state_store_note};
pub use self::loss::Loss;
pub use self::reason::Reason;
pub use self::selection::{Backups, Next, TAKEN_TOGETHER};
pub use self::selector::{Request, Selector, check_not_future};
pub use self::trashcan::Replaced;
pub use self::warning::{BackupWarning, Doubtful, NoReplay, back_up_first};
use crate::cluster::{CLOCK_SKEW_MAX, Cluster, Snapshot, SnapshotState, Volume};
use crate::format::{Truncated, count, list};
use crate::ids::{BackupId, VolumeId};
use crate::state_store::{BackupStore, KopsBackup};

/// Only a restore by this project gives etcd such a revision, which is then a time in microseconds since 1970.
const RESTORED_REVISION_MIN: u64 = 1_000_000_000_000_000;
/// A running member has a newer Lease after this time. Some Lease changes at least every 10 seconds.
pub const RENEWED_WITHIN: SignedDuration = SignedDuration::from_secs(30);

/// Data is stale if it is older than its backup by more than this, which is the time between two backups of kops.
pub const STALE_AFTER: SignedDuration = SignedDuration::from_mins(15);
/// EBS charges for each block of a snapshot that is read. At this many bytes an hour, that is about $2 a month.
const SNAPSHOT_BYTES_PER_HOUR: u64 = 512 << 20;

/// A backup, whether or not anybody has read it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Backup {
    /// The id by which people name it.
    pub id: BackupId,
    pub at: Timestamp,
    pub source: BackupSource,
    /// The member that the tags of a snapshot name, for example `a`.
    pub member: Option<SmolStr>,
    /// Whether EC2 is still writing it.
    pub is_pending: bool,
}

impl Backup {
    pub fn of_snapshot(snapshot: &Snapshot) -> Self {
        Self::of_member(snapshot, snapshot.tags.membership().and_then(|found| Some(found.ok()?.key.member.clone())))
    }

    fn of_member(snapshot: &Snapshot, member: Option<SmolStr>) -> Self {
        Self {
            id: BackupId::Snapshot(snapshot.id.clone()),
            at: snapshot.started,
            source: BackupSource::Volume(snapshot.volume_id.clone()),
            member,
            is_pending: snapshot.state == SnapshotState::Pending,
        }
    }

    pub fn of_kops(KopsBackup { id, at }: KopsBackup) -> Self {
        Self { id, at, source: BackupSource::StateStore, member: None, is_pending: false }
    }

    /// The backup that has to be read first: the base of a replay, or else this one.
    pub fn base(&self) -> &Self {
        match &self.source {
            BackupSource::Replay { base, .. } => base,
            _ => self,
        }
    }

    /// Whether its time is later than now, by more than clocks usually differ.
    pub fn is_from_future(&self, now: Timestamp) -> bool {
        self.at > now + CLOCK_SKEW_MAX
    }

    /// Whether it is of one of several members, and has no Leases that would show that this member was cut off.
    pub fn may_be_cut_off(&self, data: &BackupMetadata) -> bool {
        !data.has_leases && self.member.is_some() && data.member_count() > 1
    }

    /// Until when this backup proves that etcd has served its data.
    ///
    /// Dead Leases give no time at all, so that of the backup counts.
    pub fn served_until(&self, data: &BackupMetadata) -> Timestamp {
        if self.may_be_cut_off(data) && !data.has_dead_leases { data.data_at } else { data.state_at(self.at) }
    }

    /// The time from the read of this backup until the schedule reads the newest one again.
    pub fn read_interval(&self, metadata: Option<&BackupMetadata>) -> SignedDuration {
        let charged_bytes = metadata.filter(|_| self.id.snapshot().is_some()).map_or(0, |data| data.size_bytes);
        SignedDuration::from_hours(charged_bytes.div_ceil(SNAPSHOT_BYTES_PER_HOUR).clamp(1, 24).cast_signed())
    }

    /// The backups of a cluster. Copies of snapshots aren't among them, because nobody knows how old their data is.
    pub fn of_cluster(etcd: &Cluster, backup_stores: &[BackupStore]) -> Vec<Self> {
        let mut backups = Vec::new();
        for (key, snapshots) in etcd.snapshots.iter().filter(|(key, _)| key.is_main()) {
            backups.extend(snapshots.iter().map(|snapshot| Self::of_member(snapshot, Some(key.member.clone()))));
        }
        let main = backup_stores.iter().filter(|store| store.etcd_cluster.is_main());
        backups.extend(main.flat_map(BackupStore::backups).map(Self::of_kops));
        backups
    }
}

/// Where a backup is.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum BackupSource {
    /// It is a snapshot of this volume, which may no longer exist.
    Volume(VolumeId),
    /// kops has written it to its state store.
    StateStore,
    /// It is on the person's computer. Nothing says when it was taken, so its time is that of its data.
    File,
    /// It is the result of replaying etcd's write-ahead log (WAL).
    Replay {
        /// The backup that the log is applied to.
        base: Box<Backup>,
        /// The snapshot that has the log.
        log: Box<Backup>,
        /// The revision at which the replay stops.
        revision: u64,
    },
    /// etcd-manager has moved it to the trashcan of the volume that this snapshot is of.
    Trashcan(Box<Backup>),
}

impl BackupSource {
    /// The kind of backup, as responses name it.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Volume(_) => "snapshot",
            Self::StateStore => "kops",
            Self::File => "file",
            Self::Replay { .. } => "replay",
            Self::Trashcan(_) => "trashcan",
        }
    }
}

/// The result of reading a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[expect(clippy::large_enum_variant, reason = "nearly all backups are good")]
pub enum Verification {
    /// It can be restored.
    Good(BackupMetadata),
    /// It can't be restored for this reason.
    Damaged(Reason),
    /// It can't be read for this reason, for example because a permission is missing. This may change.
    Unreadable(Reason),
}

/// What is in a good backup.
///
/// A record must have each field without a default, even an `Option`. After such a field is added, each backup is read again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupMetadata {
    /// The newest time that the API server has written into the data. If there is none, it is the time of the backup.
    pub data_at: Timestamp,
    /// Whether `data_at` is from Leases, which change every few seconds. Otherwise the data may be newer or older.
    pub has_leases: bool,
    /// Whether it has Leases that nobody renews, although etcd goes on. It then counts like data without Leases.
    #[serde(default)]
    pub has_dead_leases: bool,
    /// etcd's revision.
    pub revision: u64,
    pub keys: usize,
    /// What is wrong with this copy of the data, although it can be restored.
    #[serde(deserialize_with = "Option::deserialize")]
    pub fault: Option<Fault>,
    /// The names of the keys that objects are encrypted with.
    pub encryption_keys: Vec<String>,
    pub secrets: usize,
    /// The UID of the namespace `kube-system`, which identifies the Kubernetes cluster.
    #[serde(deserialize_with = "Option::deserialize")]
    pub kubernetes_id: Option<String>,
    /// If that UID is encrypted, the revision at which etcd has created the key of `kube-system`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub installed_at_revision: Option<u64>,
    /// The version of the control-plane nodes' kubelets, for example `1.34.3`.
    #[serde(deserialize_with = "Option::deserialize")]
    pub kubernetes_version: Option<String>,
    pub namespaces: usize,
    pub pods: usize,
    /// The names of etcd's members, for example `a`. With zombies, a name is there several times.
    pub members: Vec<String>,
    /// The ids of etcd's members. An etcd that is restored or recreated has other ones.
    pub member_ids: Vec<u64>,
    /// The version of etcd that ran.
    #[serde(deserialize_with = "Option::deserialize")]
    pub etcd_version: Option<String>,
    pub size_bytes: u64,
    /// Whether the member's volume is full, so that etcd stops at its next write.
    pub is_volume_full: bool,
    /// Whether etcd had raised the alarm `NOSPACE`.
    pub has_nospace_alarm: bool,
    /// Whether etcd had raised the alarm `CORRUPT`, for whichever member.
    #[serde(default)]
    pub has_corrupt_alarm: bool,
    /// The SHA-256 of the database, in hexadecimal digits.
    pub sha256: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Alarm {
    Corrupt,
    NoSpace,
}

/// Why a copy of the data is faulty.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Fault {
    /// etcd has found that the data of its member differs from that of the others.
    #[error("etcd has raised the alarm CORRUPT for this member")]
    Corrupt,
    /// etcd has found that for some member, and it is unknown which member the copy is from.
    #[error("etcd has raised the alarm CORRUPT, perhaps for the member that it is from")]
    MaybeCorrupt,
    /// The protobuf or JSON of this many objects is broken.
    #[error("it has {} that no API server can read", count(*.0, "damaged object"))]
    BrokenObjects(usize),
}

impl BackupMetadata {
    /// What is in a backup of this time, for a person to recognize it: `14 namespaces, 212 pods, last change at 06:14`.
    pub fn contents(&self, taken_at: Timestamp) -> String {
        let day = |time: Timestamp| time.as_second().div_euclid(86_400);
        let format = if day(self.data_at) == day(taken_at) { "%H:%M" } else { "%F %H:%M" };
        let namespaces = count(self.namespaces, "namespace");
        let pods = count(self.pods, "pod");
        let change = format!(", last change at {}", self.data_at.strftime(format));
        let contents = format!("{namespaces}, {pods}{}", if self.has_dead_leases { "" } else { &change });
        match &self.kubernetes_version {
            Some(version) => format!("{contents}, Kubernetes {version}"),
            None => contents,
        }
    }

    /// The time whose state a backup has. That is when it was taken, unless its member was cut off or etcd was down.
    pub fn state_at(&self, taken_at: Timestamp) -> Timestamp {
        let is_stale = self.has_leases && self.data_at + RENEWED_WITHIN < taken_at;
        if is_stale { self.data_at } else { taken_at }
    }

    /// Whether its member was cut off, or etcd was down, long before a backup of this time.
    pub fn is_stale(&self, taken_at: Timestamp) -> bool {
        self.state_at(taken_at) + STALE_AFTER < taken_at
    }

    /// The alarm for which etcd refused all writes. A faulty copy may be recorded without `has_corrupt_alarm`.
    pub fn alarm(&self) -> Option<Alarm> {
        let is_corrupt = self.has_corrupt_alarm || matches!(self.fault, Some(Fault::Corrupt | Fault::MaybeCorrupt));
        is_corrupt.then_some(Alarm::Corrupt).or(self.has_nospace_alarm.then_some(Alarm::NoSpace))
    }

    /// When this project has restored the etcd that the backup is from, if it has.
    pub fn restored_at(&self) -> Option<Timestamp> {
        if self.revision < RESTORED_REVISION_MIN {
            return None;
        }
        let time = Timestamp::from_microsecond(self.revision.try_into().ok()?).ok()?;
        Timestamp::from_second(time.as_second()).ok()
    }

    /// Whether both are copies of the same etcd, so that their revisions can be compared.
    pub fn is_same_etcd(&self, other: &Self) -> bool {
        self.member_ids.iter().any(|id| other.member_ids.contains(id))
    }

    /// Whether both have a readable UID, so that no estimate is needed to tell their Kubernetes clusters apart.
    pub fn can_compare_uid(&self, other: &Self) -> bool {
        self.kubernetes_id.is_some() && other.kubernetes_id.is_some()
    }

    /// Whether this belongs to another Kubernetes cluster than an earlier backup.
    ///
    /// If `kube-system` is encrypted, the revision of its creation shows that within one etcd. `etcd-manager-ctl`
    /// creates all keys again in a new etcd, so between two etcds, this can only notice one that has begun anew.
    pub fn is_other_cluster(&self, earlier: &Self) -> bool {
        match (&self.kubernetes_id, &earlier.kubernetes_id) {
            (Some(own), Some(other)) => own != other,
            _ if self.is_same_etcd(earlier) => match (self.installed_at_revision, earlier.installed_at_revision) {
                (Some(own), Some(other)) => own != other,
                (own, other) => own > Some(earlier.revision) || other > Some(self.revision),
            },
            _ => self.revision < earlier.revision && self.keys * 2 < earlier.keys,
        }
    }

    /// The number of members, with each name counted once.
    pub fn member_count(&self) -> usize {
        self.member_ids.len().saturating_sub(self.members.len() - self.members.iter().unique().count())
    }

    /// The members that `etcdctl member list` would show, each once. `volumes` are those of the cluster.
    ///
    /// Before 3.5.26, etcd keeps the old members in its database after a restore by hand (etcd's issue 20967). A name
    /// that is there less often than another one is only such a zombie, unless the tags of the volumes in use name it.
    pub fn listed_members<'a>(&self, volumes: impl Iterator<Item = &'a Volume>) -> Vec<String> {
        let memberships = volumes.filter_map(|one| Some((one.attachment.is_some(), one.tags.membership()?.ok()?)));
        let in_use = memberships.filter(|(_, tag)| tag.key.is_main()).max_set_by_key(|(is_attached, _)| *is_attached);
        let tagged = in_use.iter().flat_map(|(_, tag)| tag.all_members.iter().chain([&tag.key])).collect_vec();
        let counts = self.members.iter().counts();
        let is_real =
            |name: &&String| counts.get(name) == counts.values().max() || tagged.iter().any(|key| key.member == **name);
        self.members.iter().unique().filter(is_real).cloned().collect()
    }
}

/// Backups that can't or shouldn't be used, each with what was found in it. That is `None` if EC2 is still writing it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unusable(Truncated<(Backup, Option<Verification>), 3>);

impl Unusable {
    /// The first few.
    pub fn backups(&self) -> impl Iterator<Item = &Backup> {
        self.0.items.iter().map(|(backup, _)| backup)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether one of the first few is damaged or blank.
    pub fn has_damaged(&self) -> bool {
        self.0.items.iter().any(|(_, found)| matches!(found, Some(Verification::Damaged(_))))
    }
}

impl FromIterator<(Backup, Verification)> for Unusable {
    fn from_iter<I: IntoIterator<Item = (Backup, Verification)>>(all: I) -> Self {
        Self(all.into_iter().map(|(backup, found)| (backup, Some(found))).collect())
    }
}

impl fmt::Display for Unusable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let line = |(Backup { id, at, .. }, verification): &(Backup, Option<Verification>)| {
            let why = match verification {
                Some(Verification::Damaged(reason) | Verification::Unreadable(reason)) => reason.to_string(),
                Some(Verification::Good(metadata)) => {
                    format!("It is faulty, because {}.", list(metadata.fault))
                }
                None => "EC2 is still writing it.".to_owned(),
            };
            format!("{id} of {at}: {why}")
        };
        write!(f, "{}", self.0.lines(line))
    }
}
