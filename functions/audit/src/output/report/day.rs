//! One day of one cluster in a report.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use etcd_backup_core::dlm::runs::DUE_AFTER;
use etcd_backup_core::format::{reported, sanitize, utc};
use etcd_backup_core::ids::BackupId;
use itertools::{Itertools, chain};
use jiff::civil::Date;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::Number;

use crate::memory::history::{AUDITED_EVERY, End};
use crate::memory::journal::{
    Entry, IncidentEntry, OtherSchedule, Presence, RestoreEntry, RunResult, Trial, minutes, was_open_on,
};
use crate::model::cause::Cause;
use crate::model::key::FindingKey;
use crate::model::kind::{Kind, Severity};
use etcd_backup_core::day::day_of;

/// After a longer time without an audit, the backups may have stopped and gone on unnoticed.
const UNAUDITED_MINUTES_MAX: i64 = 120;

/// Without a record, all that is optional is `None`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Day {
    pub day: Date,
    /// A tag may give a cluster any name.
    pub cluster: String,
    pub verdict: DayVerdict,
    pub state: Option<Presence>,
    pub daily_run: DailyRun,
    pub runs_taken: Option<usize>,
    pub runs_due: Option<usize>,
    pub check: Option<Trial>,
    pub drill: Option<Trial>,
    pub locked_until: Option<Timestamp>,
    pub lost_snapshots: Option<usize>,
    pub deleted_root_snapshots: Option<usize>,
    pub clean_up_failure: Option<String>,
    pub restores: Vec<RestoreEntry>,
    pub incidents: Vec<ReportedIncident>,
    /// Those of the account too.
    pub warnings: BTreeSet<Kind>,
    pub critical_findings: BTreeSet<Kind>,
    pub snapshot_retention_days: Option<Number>,
    pub kops_retention_days: Option<Number>,
    pub oldest_backup: Option<Timestamp>,
    pub checked_backup: Option<BackupId>,
    pub checked_backup_bytes: Option<u64>,
    pub encrypted: Option<bool>,
    pub replica_age_minutes: Option<i64>,
    pub longest_backup_gap_minutes: Option<i64>,
    pub longest_audit_gap_minutes: Option<i64>,
    pub drills: Vec<Drill>,
    pub deletion_accepted_at: Option<Timestamp>,
    pub deletion_accepted_by: Option<String>,
    pub unrecorded_because: Option<NoRecord>,
    #[serde(default)]
    pub lost_kops_days: Option<usize>,
    #[serde(default)]
    pub stopped: Option<bool>,
    #[serde(default)]
    pub other_schedules: Vec<OtherSchedule>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Drill {
    pub started_at: Timestamp,
    pub result: Trial,
    /// Until it has passed or failed. Entries of format 1 lack it.
    pub seconds: Option<i64>,
}

/// Why a day has no record. The text follows a number of days.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "snake_case")]
pub enum NoRecord {
    #[strum(to_string = "before the stack's first audit")]
    BeforeFirstAudit,
    #[strum(to_string = "on which no audit has recorded all clusters")]
    NoAudit,
    #[strum(to_string = "whose entry is damaged, or from a later version")]
    Unreadable,
    #[strum(to_string = "on which the audit didn't see the cluster")]
    NotSeen,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "lowercase")]
pub enum DayVerdict {
    Good,
    /// It would be good without its warnings.
    #[strum(to_string = "with warnings")]
    Warning,
    Bad,
    /// Nothing was wrong, but the audits have stopped, or have seen no check of that day pass, or haven't judged a run.
    Unproven,
    Excluded,
    Deleted,
    #[default]
    #[strum(to_string = "with no record")]
    NoRecord,
}

/// The worst of the day's runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DailyRun {
    NotDue,
    Taken,
    Unknown,
    Missed,
    #[default]
    NoRecord,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReportedIncident {
    began_at: Timestamp,
    title: String,
    kinds: Vec<Kind>,
    ended_at: Option<Timestamp>,
    end: Ending,
    alert_sent: bool,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "snake_case")]
enum Ending {
    #[strum(to_string = "open at the end of this report")]
    Open,
    #[strum(to_string = "resolved")]
    Resolved,
    #[strum(to_string = "accepted by a person")]
    Accepted,
    #[strum(to_string = "NEVER RESTORED, given up")]
    NeverRestored,
    #[strum(to_string = "unsolved, excluded from the audit")]
    Excluded,
    #[strum(to_string = "ended with unverified data")]
    Unverified,
}

impl Day {
    pub(super) fn without_record(day: Date, cluster: String, why: NoRecord) -> Self {
        Self { day, cluster, unrecorded_because: Some(why), ..Self::default() }
    }

    /// `of_account` is the account's entry of that day.
    pub(super) fn new(day: Date, cluster: String, entry: Entry, of_account: &Entry, now: Timestamp) -> Self {
        if entry.is_unreadable {
            return Self::without_record(day, cluster, NoRecord::Unreadable);
        }
        let runs = entry.runs.iter().map(|(at, result)| match result {
            RunResult::Taken => DailyRun::Taken,
            RunResult::Missed => DailyRun::Missed,
            RunResult::Awaited if now > *at + DUE_AFTER + AUDITED_EVERY => DailyRun::Unknown,
            RunResult::NotDue | RunResult::Awaited => DailyRun::NotDue,
        });
        let number = |wanted| runs.clone().filter(|run| *run == wanted).count();
        let (daily_run, drill) = (runs.clone().max().unwrap_or(DailyRun::NotDue), entry.drills.values().max().copied());
        // Until the check of this day, an audit relies on that of the day before.
        let is_checked = entry.check == Some(Trial::Passed) || day == day_of(now);
        let is_proven = entry.was_restorable
            && is_checked
            && daily_run != DailyRun::Unknown
            && !of_account.is_unreadable
            && of_account.unaudited_minutes(day) <= UNAUDITED_MINUTES_MAX;
        let drills = entry.drills.iter().map(|(at, result)| Drill {
            started_at: *at,
            result: *result,
            seconds: entry.drill_seconds.get(at).copied(),
        });
        let (checked_backup, checked_backup_bytes) = entry.checked_backup.unzip();
        let (deletion_accepted_at, by) = entry.accepted_deletion.map(|deletion| (deletion.at, deletion.by)).unzip();
        let row = Self {
            day,
            cluster,
            verdict: DayVerdict::NoRecord,
            state: Some(entry.presence),
            daily_run,
            runs_taken: Some(number(DailyRun::Taken)),
            runs_due: Some(number(DailyRun::Taken) + number(DailyRun::Missed) + number(DailyRun::Unknown)),
            check: entry.check,
            drill,
            locked_until: entry.locked_until,
            lost_snapshots: Some(entry.lost_snapshots.len()),
            deleted_root_snapshots: Some(entry.root_snapshots.values().sum()),
            incidents: entry.incidents.iter().map(ReportedIncident::new).collect(),
            clean_up_failure: entry.clean_up_failure,
            restores: entry.restores,
            warnings: &entry.warnings | &of_account.warnings,
            critical_findings: entry.criticals,
            snapshot_retention_days: entry.kept.snapshot_retention.and_then(in_days),
            kops_retention_days: entry.kept.kops_retention.and_then(in_days),
            oldest_backup: entry.kept.oldest_backup,
            checked_backup,
            checked_backup_bytes,
            encrypted: entry.kept.is_encrypted,
            replica_age_minutes: entry.replica_age_minutes,
            longest_backup_gap_minutes: entry.longest_gap.map(minutes),
            longest_audit_gap_minutes: of_account.longest_gap.map(minutes),
            drills: drills.collect(),
            deletion_accepted_at,
            deletion_accepted_by: by.flatten(),
            unrecorded_because: None,
            lost_kops_days: entry.lost_kops_days.map(|days| days.len()),
            stopped: entry.was_stopped,
            other_schedules: entry.kept.other_schedules,
        };
        Self { verdict: row.judge(is_proven, !of_account.incidents.is_empty()), ..row }
    }

    /// The deletion of a cluster makes no day bad if a person has accepted it, even if it was created again since.
    fn judge(&self, is_proven: bool, has_incident_of_account: bool) -> DayVerdict {
        let has_failure = self.daily_run == DailyRun::Missed
            || [self.check, self.drill].contains(&Some(Trial::Failed))
            || self.lost_snapshots > Some(0)
            || !self.critical_findings.is_empty();
        let was_deleted = self.state == Some(Presence::Deleted) || self.deletion_accepted_at.is_some();
        let is_excused = |one: &ReportedIncident| was_deleted && one.is_accepted_deletion();
        match self.state {
            None => DayVerdict::NoRecord,
            _ if has_failure || !self.incidents.iter().all(is_excused) => DayVerdict::Bad,
            Some(Presence::Excluded) => DayVerdict::Excluded,
            Some(Presence::Deleted) => DayVerdict::Deleted,
            Some(Presence::Audited) if has_incident_of_account => DayVerdict::Bad,
            Some(Presence::Audited) if !is_proven => DayVerdict::Unproven,
            Some(Presence::Audited) if self.warnings.is_empty() => DayVerdict::Good,
            Some(Presence::Audited) => DayVerdict::Warning,
        }
    }

    /// Judges the day of a deleted cluster again, because a person may have accepted the deletion on a later day.
    pub(super) fn excuse_accepted_deletion(&mut self) {
        if self.state == Some(Presence::Deleted) && self.judge(false, false) == DayVerdict::Deleted {
            self.verdict = DayVerdict::Deleted;
            self.incidents.iter_mut().for_each(|one| one.title = Cause::ClusterDeleted.title(Severity::Critical));
        }
    }

    /// Gives the days of a cluster the last state of each incident, because no audit updates the older ones.
    pub(super) fn share_ends_of_incidents(days: &mut [Self]) {
        let mut last = BTreeMap::new();
        for incident in days.iter_mut().rev().flat_map(|day| &mut day.incidents) {
            *incident = last.entry(incident.began_at).or_insert_with(|| incident.clone()).clone();
        }
    }
}

/// A whole number if it is one.
fn in_days(retention: SignedDuration) -> Option<Number> {
    let hours = retention.as_hours();
    if hours % 24 == 0 { Some((hours / 24).into()) } else { Number::from_f64((hours as f64 / 0.24).round() / 100.0) }
}

impl ReportedIncident {
    pub(super) fn new(entry: &IncidentEntry) -> Self {
        let findings = &entry.incident.findings;
        let title = findings.values().map(FindingKey::title).unique().join(" and ");
        Self {
            began_at: entry.began_at,
            title: if title.is_empty() { "unknown findings".to_owned() } else { title },
            kinds: findings.keys().copied().collect(),
            ended_at: entry.ended_at,
            end: match entry.incident.end.filter(|_| entry.ended_at.is_some()) {
                None => Ending::Open,
                Some(End::Resolved) => Ending::Resolved,
                Some(End::Accepted) => Ending::Accepted,
                Some(End::Deleted) => Ending::NeverRestored,
                Some(End::Excluded) => Ending::Excluded,
                Some(End::Unverified) => Ending::Unverified,
            },
            alert_sent: entry.was_sent,
        }
    }

    fn is_accepted_deletion(&self) -> bool {
        matches!(self.end, Ending::Accepted) && self.kinds == [Kind::VolumeMissing]
    }

    pub fn was_open_on(&self, day: Date) -> bool {
        was_open_on(self.began_at, self.ended_at, day)
    }

    /// Each incident once, as the last of its days has it.
    pub(super) fn joined<'a>(all: impl IntoIterator<Item = &'a Self>) -> Vec<Self> {
        BTreeMap::from_iter(all.into_iter().map(|one| (one.began_at, one))).into_values().cloned().collect()
    }
}

impl fmt::Display for ReportedIncident {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ended = self.ended_at.map_or_default(|at| format!(" at {}", utc(at)));
        let unsent = if self.alert_sent { "" } else { ", no alert could be sent" };
        write!(f, "{} (from {}, {}{ended}{unsent})", self.title, utc(self.began_at), self.end)
    }
}

impl fmt::Display for RestoreEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let id = self.id.as_deref().unwrap_or("one without the stack");
        let details = chain!(
            self.started_by.as_deref().map(|arn| format!(" by {}", reported(arn))),
            self.data_at.map(|at| format!(", with the data of {}", utc(at))),
            self.ended_at.map(|at| format!(", ended at {}", utc(at))),
        );
        write!(f, "{id} at {}{} ({})", utc(self.started_at), details.format(""), self.result)
    }
}

impl fmt::Display for OtherSchedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", sanitize(&self.name), sanitize(&self.retention))
    }
}

impl fmt::Display for Drill {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = self.seconds.map_or_default(|seconds| format!(" in {seconds} s"));
        write!(f, "{} ({}{time})", utc(self.started_at), self.result)
    }
}
