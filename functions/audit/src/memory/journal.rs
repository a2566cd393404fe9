//! What the journal has of a cluster on one day. Entries are read for 400 days, so no field may be renamed.

pub mod item;

use std::collections::{BTreeMap, BTreeSet};

use etcd_backup_core::day::{day_of, start_of};
use etcd_backup_core::ids::{BackupId, SnapshotId};
use etcd_backup_core::state_store::Days;
use jiff::civil::Date;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use super::history::Incident;
use crate::model::Subject;
use crate::model::kind::Kind;

/// Auditors ask for a year.
pub const KEPT_DAYS: i64 = 400;
pub const DAY: SignedDuration = SignedDuration::from_hours(24);

/// The entries of a day. That of the account only has findings and the times of audits. It is written last, and shows that the day has all
/// clusters.
pub type Page = BTreeMap<Subject, Entry>;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Entry {
    pub presence: Presence,
    /// Whether an audit of that day has found that it can be restored.
    pub was_restorable: bool,
    /// The runs of the main schedule, by their scheduled time.
    pub runs: BTreeMap<Timestamp, RunResult>,
    /// The last check that began on that day.
    pub check: Option<Trial>,
    pub drills: BTreeMap<Timestamp, Trial>,
    /// The latest end of a lock on a good snapshot.
    pub locked_until: Option<Timestamp>,
    /// The promised snapshots that were found to be gone. While the ledger isn't saved, each day finds them again.
    pub lost_snapshots: BTreeSet<SnapshotId>,
    /// How many snapshots of root volumes each clean-up has deleted.
    pub root_snapshots: BTreeMap<Timestamp, usize>,
    pub clean_up_failure: Option<String>,
    /// The restores that began on that day, or had no result yet.
    pub restores: Vec<RestoreEntry>,
    /// The incidents that were open at any time of that day.
    pub incidents: Vec<IncidentEntry>,
    /// The kinds of the warnings that two audits in a row have had.
    pub warnings: BTreeSet<Kind>,
    /// The same for critical findings, except the deletion of the cluster, which may be on purpose.
    pub criticals: BTreeSet<Kind>,
    /// How long each drill took to pass or fail.
    pub drill_seconds: BTreeMap<Timestamp, i64>,
    pub kept: Kept,
    /// The backup that `check` has read, and the size of its database.
    pub checked_backup: Option<(BackupId, u64)>,
    /// The highest age that the replica's newest backup has had.
    pub replica_age_minutes: Option<i64>,
    /// The longest time without a new backup that has lasted into that day. For the account, the time without an audit.
    pub longest_gap: Option<Gap>,
    pub accepted_deletion: Option<AcceptedDeletion>,
    /// For the account: when the stack began to audit.
    pub first_audit_at: Option<Timestamp>,
    /// For the account: the longest time within that day that had no audit. Earlier entries only have `longest_gap`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unaudited_minutes: Option<i64>,
    /// For the account: the last audit that couldn't save its time in the notes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unsaved_audit_at: Option<Timestamp>,
    /// The days of which kops's backups were found to be gone. `None` if the audit had no ledger of them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lost_kops_days: Option<Days>,
    /// Whether an audit has seen the cluster parked. Earlier entries don't say.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub was_stopped: Option<bool>,
    /// Whether this stands for an entry that can't be read.
    #[serde(skip)]
    pub is_unreadable: bool,
}

/// What the last audit of a day has seen of the backups that are kept.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Kept {
    pub snapshot_retention: Option<SignedDuration>,
    pub kops_retention: Option<SignedDuration>,
    pub oldest_backup: Option<Timestamp>,
    /// Whether all etcd volumes are encrypted.
    pub is_encrypted: Option<bool>,
    /// The DLM policy's schedules beside the main one.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub other_schedules: Vec<OtherSchedule>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OtherSchedule {
    pub name: String,
    /// For example `12 snapshots` or `1 year`.
    pub retention: String,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct AcceptedDeletion {
    pub at: Timestamp,
    /// The ARN of the person, as the caller has reported it.
    pub by: Option<String>,
}

/// What the last audit of a day has seen of a cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Presence {
    #[default]
    Audited,
    Excluded,
    Deleted,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RunResult {
    Taken,
    Missed,
    NotDue,
    /// No audit has judged it yet.
    Awaited,
}

/// The result of a check or a drill, the worst last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "lowercase")]
pub enum Trial {
    Passed,
    Inconclusive,
    Failed,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreEntry {
    /// `None` if it was made without the stack.
    pub id: Option<String>,
    pub started_at: Timestamp,
    pub result: RestoreResult,
    /// The ARN of whoever has begun it, as the caller has reported it.
    pub started_by: Option<String>,
    /// The time of the data that it has brought back.
    pub data_at: Option<Timestamp>,
    pub ended_at: Option<Timestamp>,
}

impl RestoreEntry {
    /// Each restore once, as it comes last, in the order in which they began.
    pub fn joined<'a>(all: impl Iterator<Item = &'a Self>) -> Vec<Self> {
        BTreeMap::from_iter(all.map(|one| (one.started_at, one))).into_values().cloned().collect()
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "lowercase")]
pub enum RestoreResult {
    Done,
    #[default]
    Unfinished,
    /// Its volumes are in place, but nothing has shown that etcd runs on them.
    Unproven,
    #[strum(to_string = "given up")]
    GivenUp,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct IncidentEntry {
    /// When its first alert was due. The history of alerts only begins with one that SNS has taken.
    pub began_at: Timestamp,
    /// Its `end` only counts with `ended_at`.
    pub incident: Incident,
    pub ended_at: Option<Timestamp>,
    pub was_sent: bool,
}

/// A time without a new backup, or without an audit.
pub type Gap = (Timestamp, Timestamp);

impl Entry {
    /// A gap counts for a day with the length that it has reached by the end of that day.
    pub fn add_gap(&mut self, (from, to): Gap, day: Date) {
        let gap = (from, to.min(start_of(day) + DAY));
        // Otherwise the entry would be written again for a second more.
        if to >= start_of(day) && from < start_of(day) + DAY && self.longest_gap.map(minutes) < Some(minutes(gap)) {
            self.longest_gap = Some(gap);
        }
    }

    /// Adds a gap between two audits to the account's entry.
    pub fn add_audit_gap(&mut self, gap: Gap, day: Date) {
        self.unaudited_minutes = Some(self.unaudited_minutes(day).max(minutes_within(gap, day)));
        self.add_gap(gap, day);
    }

    pub fn unaudited_minutes(&self, day: Date) -> i64 {
        self.unaudited_minutes.or(self.longest_gap.map(|gap| minutes_within(gap, day))).unwrap_or(0)
    }
}

fn minutes_within((from, to): Gap, day: Date) -> i64 {
    minutes((from.max(start_of(day)), to.min(start_of(day) + DAY))).max(0)
}

/// Whether an incident was open at any time of a day.
pub fn was_open_on(began_at: Timestamp, ended_at: Option<Timestamp>, day: Date) -> bool {
    day_of(began_at) <= day && ended_at.is_none_or(|at| day_of(at) >= day)
}

/// The length of a gap, to the nearest minute.
pub fn minutes((from, to): Gap) -> i64 {
    (to.duration_since(from).as_secs() + 30) / 60
}
