//! One day of one cluster in a report.

use std::collections::BTreeMap;
use std::fmt;

use etcd_backup_core::dlm::runs::DUE_AFTER;
use etcd_backup_core::format::utc;
use itertools::Itertools;
use jiff::Timestamp;
use jiff::civil::Date;
use serde::{Deserialize, Serialize};

use crate::memory::history::{AUDITED_EVERY, End};
use crate::memory::journal::{Entry, IncidentEntry, Presence, RestoreEntry, RunResult, Trial, day_of, was_open_on};
use crate::model::key::FindingKey;
use crate::model::kind::Kind;

/// Without a record, all that is optional is `None`.
#[derive(Debug, Default, Serialize, Deserialize)]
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
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "lowercase")]
pub enum DayVerdict {
    Good,
    Bad,
    /// Nothing was wrong, but no audit has seen a check of that day pass, or has judged a run.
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
    pub(super) fn without_record(day: Date, cluster: String) -> Self {
        Self { day, cluster, ..Self::default() }
    }

    pub(super) fn new(day: Date, cluster: String, entry: Entry, has_account_incident: bool, now: Timestamp) -> Self {
        let runs = entry.runs.iter().map(|(at, result)| match result {
            RunResult::Taken => DailyRun::Taken,
            RunResult::Missed => DailyRun::Missed,
            RunResult::Awaited if now > *at + DUE_AFTER + AUDITED_EVERY => DailyRun::Unknown,
            RunResult::NotDue | RunResult::Awaited => DailyRun::NotDue,
        });
        let number = |wanted| runs.clone().filter(|run| *run == wanted).count();
        let (daily_run, drill) = (runs.clone().max().unwrap_or(DailyRun::NotDue), entry.drills.values().max().copied());
        let is_bad = daily_run == DailyRun::Missed
            || [entry.check, drill].contains(&Some(Trial::Failed))
            || !entry.lost_snapshots.is_empty()
            || !entry.incidents.is_empty();
        // Until the check of this day, an audit relies on that of the day before.
        let is_checked = entry.check == Some(Trial::Passed) || day == day_of(now);
        let is_proven = entry.was_restorable && is_checked && daily_run != DailyRun::Unknown;
        let verdict = match entry.presence {
            _ if is_bad => DayVerdict::Bad,
            Presence::Excluded => DayVerdict::Excluded,
            Presence::Deleted => DayVerdict::Deleted,
            Presence::Audited if has_account_incident => DayVerdict::Bad,
            Presence::Audited if is_proven => DayVerdict::Good,
            Presence::Audited => DayVerdict::Unproven,
        };
        Self {
            day,
            cluster,
            verdict,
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
        write!(f, "{id} at {} ({})", utc(self.started_at), self.result)
    }
}
