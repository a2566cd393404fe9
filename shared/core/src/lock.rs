//! Snapshot locks. Nobody can delete a snapshot while it is locked.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};

use crate::ids::SnapshotId;

/// Each day, a good snapshot is locked for this many days, so that a script or an attacker can't delete all backups.
pub const DAILY_LOCK_DAYS: i32 = 7;
/// After a loss, the last good snapshot is locked for this many days. IAM allows the function no more.
///
/// Otherwise DLM would replace it with snapshots of an empty etcd, if nobody notices the loss for two weeks.
pub const LONG_LOCK_DAYS: i32 = 90;

/// The locks that haven't ended yet.
pub type Locks = BTreeMap<SnapshotId, Lock>;

/// Who can end a lock early.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display, strum::EnumString)]
#[strum(serialize_all = "lowercase")]
pub enum LockMode {
    /// Whoever may call `LockSnapshot` or `UnlockSnapshot`.
    Governance,
    /// Nobody.
    Compliance,
}

impl LockMode {
    /// The mode for a long lock of a snapshot that may be locked already. `None` if that could shorten its lock.
    ///
    /// AWS doesn't document whether a changed duration counts from now, or from when the lock began. So a lock of
    /// 90 days or more is left alone.
    pub fn for_long_lock(self, present: Option<&Lock>) -> Option<Self> {
        match present {
            Some(lock) if lock.until >= lock.since + days(LONG_LOCK_DAYS) => None,
            // EC2 refuses to change this mode (EC2 API reference, `LockSnapshot`).
            Some(Lock { mode: Self::Compliance, .. }) => Some(Self::Compliance),
            _ => Some(self),
        }
    }
}

/// The lock of a snapshot, as EC2 shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lock {
    pub mode: LockMode,
    /// When its duration began.
    pub since: Timestamp,
    pub until: Timestamp,
}

impl Lock {
    /// Whether it is longer than the daily locks, so that a loss or a person is the reason for it.
    pub fn is_long(&self) -> bool {
        self.until.duration_since(self.since) > days(DAILY_LOCK_DAYS)
    }
}

/// A number of days, which all have 24 hours in UTC.
pub fn days(count: i32) -> SignedDuration {
    SignedDuration::from_hours(24) * count
}
