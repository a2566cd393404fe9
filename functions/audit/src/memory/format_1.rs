//! Converts the record of version 0.3.0, in which one item had the alerts of all clusters.
//!
//! Its causes were texts. Each becomes [`Cause::Like`], so that a finding that was sent isn't sent again.

use std::collections::BTreeMap;

use etcd_backup_core::dlm::ledger::{RetentionRule, RunLog};
use etcd_backup_core::dlm::runs::Timetable;
use etcd_backup_core::dlm::{HOURLY_SCHEDULE_NAME, SCHEDULE_NAME, ScheduleKind, SnapshotSchedule};
use jiff::civil::Time;
use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;

use crate::memory::Notes;
use crate::memory::history::{End, Incident, Sent};
use crate::model::Subject;
use crate::model::cause::Cause;
use crate::model::key::FindingKey;
use crate::model::kind::{Kind, Severity};

#[derive(Deserialize)]
pub struct Alerts {
    seen: Vec<Key>,
    sent: Vec<OldSent>,
    incidents: Vec<OldIncident>,
    daily: Option<Daily>,
}

#[derive(Deserialize)]
struct Key {
    cluster: Subject,
    kind: Kind,
    severity: Severity,
    place: Option<String>,
    cause: Option<String>,
    #[serde(default)]
    is_data_loss: bool,
}

#[derive(Deserialize)]
struct OldSent {
    #[serde(flatten)]
    key: Key,
    last_seen_at: Timestamp,
}

#[derive(Deserialize)]
struct OldIncident {
    cluster: Subject,
    since: Timestamp,
    /// With their titles.
    findings: BTreeMap<Kind, String>,
    end: Option<End>,
}

/// The daily schedule, and since when it was unchanged.
#[derive(Deserialize)]
struct Daily {
    interval_hours: i32,
    start_time: Time,
    retention: Option<SignedDuration>,
    since: Timestamp,
}

impl Key {
    fn convert(&self) -> FindingKey {
        let Self { kind, severity, is_data_loss, .. } = *self;
        // The gaps of a cluster are now one finding, with a key for each.
        let is_gap = kind == Kind::RetentionWrong;
        let key = FindingKey::of_kind(kind, severity, self.place.clone().filter(|_| !is_gap), is_data_loss);
        if is_gap || self.cause.is_some() { key } else { FindingKey { cause: key.cause.known().clone(), ..key } }
    }
}

impl Alerts {
    /// The notes of the subjects that it names, and those of any other cluster.
    pub fn convert(self) -> (BTreeMap<Subject, Notes>, Notes) {
        let mut initial = Notes::default();
        initial.ledger.logs.extend(self.daily.and_then(Daily::log).map(|log| (ScheduleKind::Daily, log)));
        let mut all = BTreeMap::from([(None, Notes::default())]);
        for key in &self.seen {
            all.entry(key.cluster.clone()).or_insert_with(|| initial.clone()).history.seen.insert(key.convert());
        }
        for OldSent { key, last_seen_at } in self.sent {
            let sent = &mut all.entry(key.cluster.clone()).or_insert_with(|| initial.clone()).history.sent;
            sent.push(Sent::new(key.convert(), last_seen_at));
            // Hourly snapshots that had stopped were `retention_wrong`.
            if key.kind == Kind::RetentionWrong && key.cause.as_deref() == Some(HOURLY_SCHEDULE_NAME) {
                sent.push(Sent::new(
                    FindingKey::of_kind(Kind::SnapshotMissing, Severity::Warning, None, false),
                    last_seen_at,
                ));
            }
        }
        for OldIncident { cluster, since, findings, end } in self.incidents {
            let notes = all.entry(cluster).or_insert_with(|| initial.clone());
            let key = |(kind, title): (Kind, String)| {
                let key = FindingKey::of_kind(kind, Severity::Critical, None, false);
                (kind, if title == "etcd is full" { FindingKey { cause: Cause::EtcdFull, ..key } } else { key })
            };
            let findings = BTreeMap::from_iter(findings.into_iter().map(key));
            // A change of the policy has ended this finding, although its incident went on.
            if let Some(key) = findings.get(&Kind::SnapshotMissing).filter(|_| end.is_none()) {
                notes.awaits_snapshots = true;
                notes.history.sent.push(Sent::new(key.clone(), since));
                notes.history.sent.push(Sent::new(FindingKey { severity: Severity::Warning, ..key.clone() }, since));
            }
            notes.history.incident = Some(Incident { since, findings, end });
        }
        (all, initial)
    }
}

impl Daily {
    /// An empty log in which the runs since that time are due.
    fn log(self) -> Option<RunLog> {
        let Self { interval_hours, start_time, since, .. } = self;
        let retain_count = self.retention?.as_hours().checked_div(interval_hours.into())?.try_into().ok()?;
        let schedule = SnapshotSchedule { name: SCHEDULE_NAME, interval_hours, start_time, retain_count };
        Some(RunLog::new(RetentionRule::of(&schedule), &Timetable::new(schedule, since, since)))
    }
}
