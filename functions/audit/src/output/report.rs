//! A report: what the journal has of some days.

mod day;
mod text;

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use etcd_backup_core::day::day_of;
use etcd_backup_core::format::{sanitize, utc};
use etcd_backup_core::ids::SnapshotId;
use itertools::{Itertools, chain};
use jiff::Timestamp;
use jiff::civil::Date;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use self::day::{Day, DayVerdict, NoRecord, ReportedIncident};
pub(crate) use self::text::PROOF;
use crate::memory::journal::{Page, Presence, minutes};
use etcd_backup_core::day::days;

#[derive(Debug, Serialize, Deserialize)]
pub struct Report {
    pub from: Date,
    pub to: Date,
    pub verdict: Verdict,
    /// The days on which an audit has seen all clusters.
    audited_days: BTreeSet<Date>,
    /// The incidents that were about no single cluster.
    pub account_incidents: Vec<ReportedIncident>,
    /// Each day of each cluster, by cluster.
    pub days: Vec<Day>,
    /// If the response had no room for all days, the event for the others.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_event: Option<Value>,
    pub text: String,
    #[serde(flatten)]
    pub origin: Origin,
    #[serde(default)]
    pub longest_audit_gap_minutes: Option<i64>,
    /// When the stack began to audit, if the journal knows that.
    #[serde(default)]
    first_audit_at: Option<Timestamp>,
    /// The time since the latest audit is in no entry yet.
    #[serde(skip)]
    last_audit_at: Option<Timestamp>,
}

/// Whose report it is, and what has made it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Origin {
    pub account: String,
    pub region: String,
    pub made_at: Timestamp,
    pub version: String,
}

/// The worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    #[strum(to_string = "NOT good")]
    Bad,
    /// Nothing was wrong, but evidence is lacking.
    #[strum(to_string = "incomplete")]
    Incomplete,
    #[strum(to_string = "good, with warnings")]
    Warning,
    #[strum(to_string = "good")]
    Good,
}

impl Report {
    /// A report without days, which begins with this one. `completed` must follow the last `add` or `join`.
    pub(crate) fn new(from: Date, origin: Origin, last_audit_at: Option<Timestamp>) -> Self {
        Self {
            from,
            to: from,
            verdict: Verdict::Incomplete,
            audited_days: BTreeSet::new(),
            account_incidents: Vec::new(),
            days: Vec::new(),
            next_event: None,
            text: String::new(),
            origin,
            longest_audit_gap_minutes: None,
            first_audit_at: None,
            last_audit_at,
        }
    }

    /// Adds the next day. `counted` has the lost snapshots of the days before.
    pub(crate) fn add(&mut self, date: Date, mut page: Page, counted: &mut BTreeSet<SnapshotId>) {
        page.values_mut().for_each(|entry| entry.lost_snapshots.retain(|id| counted.insert(id.clone())));
        let of_account = page.remove(&None);
        self.audited_days.extend(of_account.as_ref().filter(|entry| !entry.is_unreadable).map(|_| date));
        let was_audited = of_account.is_some();
        let mut of_account = of_account.unwrap_or_default();
        if let Some(at) =
            self.last_audit_at.max(of_account.unsaved_audit_at).filter(|at| was_audited && *at < self.origin.made_at)
        {
            of_account.add_audit_gap((at, self.origin.made_at), date);
        }
        self.to = date;
        self.account_incidents.extend(of_account.incidents.iter().map(ReportedIncident::new));
        self.longest_audit_gap_minutes = self.longest_audit_gap_minutes.max(of_account.longest_gap.map(minutes));
        self.first_audit_at = self.first_audit_at.or(of_account.first_audit_at);
        let entries = page.into_iter().filter_map(|(name, entry)| Some((name?.to_string(), entry)));
        self.days.extend(entries.map(|(name, entry)| Day::new(date, name, entry, &of_account, self.origin.made_at)));
    }

    /// Adds the report on the days that follow.
    pub fn join(&mut self, later: Self) {
        (self.to, self.next_event) = (later.to, later.next_event);
        self.audited_days.extend(later.audited_days);
        self.account_incidents.extend(later.account_incidents);
        self.days.extend(later.days);
        self.longest_audit_gap_minutes = self.longest_audit_gap_minutes.max(later.longest_audit_gap_minutes);
        self.first_audit_at = self.first_audit_at.or(later.first_audit_at);
    }

    /// Adds the days on which a cluster lacks a record, and judges all. If `named` is empty, it has all clusters.
    pub fn completed(mut self, named: &BTreeSet<String>) -> Self {
        let mut clusters = BTreeMap::from_iter(named.iter().map(|name| (name.clone(), BTreeMap::new())));
        for day in mem::take(&mut self.days) {
            if day.unrecorded_because.is_none_or(|why| why == NoRecord::Unreadable) {
                clusters.entry(day.cluster.clone()).or_default().insert(day.day, day);
            }
        }
        self.days = clusters.into_iter().flat_map(|(name, own)| self.filled(name, own)).collect();
        self.days.chunk_by_mut(|one, next| one.cluster == next.cluster).for_each(Day::share_ends_of_incidents);
        self.account_incidents = ReportedIncident::joined(&self.account_incidents);
        self.days.iter_mut().for_each(Day::excuse_accepted_deletion);
        let of_account = (!self.account_incidents.is_empty()).then_some(Verdict::Bad);
        self.verdict = verdict_on(&self.days).into_iter().chain(of_account).min().unwrap_or(Verdict::Incomplete);
        let Origin { account, region, made_at, version } = &self.origin;
        let origin = format!("Account {account} in {region}, as of {}, by etcd-backup {version}", utc(*made_at));
        let unseen = named.iter().filter(|name| !self.days.iter().any(|day| day.cluster == **name));
        let unseen = unseen.map(|name| format!("{} didn't exist on these days.", sanitize(name)));
        self.text =
            chain!([format!("{}\n{origin}", self.heading())], self.paragraphs(usize::MAX), unseen, [PROOF.to_owned()])
                .join("\n\n");
        self
    }

    /// The days of a cluster, except those on which an audit has seen that it doesn't exist yet, or any more.
    fn filled(&self, name: String, mut own: BTreeMap<Date, Day>) -> Vec<Day> {
        let mut exists = false;
        let all = days(self.from, self.to).filter_map(|date| {
            if let Some(day) = own.remove(&date) {
                exists = day.state.map_or(exists, |state| state == Presence::Audited);
                return Some(day);
            }
            let why = match self.audited_days.contains(&date) {
                true => exists.then_some(NoRecord::NotSeen)?,
                false if Some(date) < self.first_audit_at.map(day_of) => NoRecord::BeforeFirstAudit,
                false => NoRecord::NoAudit,
            };
            Some(Day::without_record(date, name.clone(), why))
        });
        all.collect()
    }

    /// The days of each cluster.
    fn clusters(&self) -> impl Iterator<Item = &[Day]> {
        self.days.chunk_by(|one, next| one.cluster == next.cluster)
    }
}

/// `None` if the clusters were excluded or deleted on all these days.
fn verdict_on(days: &[Day]) -> Option<Verdict> {
    let of_each = days.iter().filter_map(|day| match day.verdict {
        DayVerdict::Good => Some(Verdict::Good),
        DayVerdict::Warning => Some(Verdict::Warning),
        DayVerdict::Bad => Some(Verdict::Bad),
        DayVerdict::NoRecord | DayVerdict::Unproven => Some(Verdict::Incomplete),
        DayVerdict::Excluded | DayVerdict::Deleted => None,
    });
    of_each.min()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::journal::{Entry, RunResult, Trial};
    use crate::model::kind::Kind;
    use etcd_backup_core::day::start_of;

    /// A day is a letter: `g`ood, `m`issed, `a`waited, `u`nproven, `n`ot checked, e`x`cluded, `d`eleted, `w`arning, `?`
    /// unreadable, `-` an audit that has no entry of the cluster, and `_` no audit. `W` and `!` are `w` and `?` of the account.
    fn report(letters: &str, first: Date) -> Report {
        let pages = days(first, Date::MAX).zip(letters.chars()).map(|(day, letter)| {
            let (presence, run) = match letter {
                'm' => (Presence::Audited, RunResult::Missed),
                'a' => (Presence::Audited, RunResult::Awaited),
                'x' => (Presence::Excluded, RunResult::NotDue),
                'd' => (Presence::Deleted, RunResult::NotDue),
                _ => (Presence::Audited, RunResult::Taken),
            };
            let runs = [(start_of(day), run)].into();
            let check = (letter != 'n').then_some(Trial::Passed);
            let entry = Entry { presence, was_restorable: letter != 'u', runs, check, ..Entry::default() };
            let with = |entry, warns, is_unreadable| Entry {
                warnings: BTreeSet::from_iter((letter == warns).then_some(Kind::ReplicaStale)),
                is_unreadable,
                ..entry
            };
            let own = (!"-_".contains(letter)).then(|| (Some("k8s".into()), with(entry, 'w', letter == '?')));
            let of_account = (letter != '_').then(|| (None, with(Entry::default(), 'W', letter == '!')));
            (day, own.into_iter().chain(of_account).collect())
        });
        let mut report =
            Report::new(first, Origin { made_at: "2027-01-01T00:00Z".parse().unwrap(), ..Origin::default() }, None);
        pages.for_each(|(day, page)| report.add(day, page, &mut BTreeSet::new()));
        report.completed(&BTreeSet::new())
    }

    #[test]
    fn a_row_is_left_out_where_an_audit_saw_no_such_cluster() {
        for (letters, expected) in
            [("--g", "3"), ("gd--", "1 2"), ("xd-", "1 2"), ("_-gd-_", "1 3 4 6"), ("g-g", "1 2 3")]
        {
            let days = report(letters, jiff::civil::date(2026, 11, 1)).days;
            assert_eq!(days.iter().map(|day| day.day.day()).join(" "), expected, "{letters}");
        }
    }

    #[test]
    fn good_needs_evidence_for_each_day_of_a_cluster() {
        let first = jiff::civil::date(2026, 11, 1);
        for (letters, expected) in [
            ("ggg", Verdict::Good),
            ("gmg", Verdict::Bad),
            ("gwg", Verdict::Warning),
            ("gWg", Verdict::Warning),
            ("gwm", Verdict::Bad),
            ("gw_", Verdict::Incomplete),
            ("?gg", Verdict::Incomplete),
            ("gd?", Verdict::Incomplete),
            ("g!g", Verdict::Incomplete),
            ("gm_", Verdict::Bad),
            ("gag", Verdict::Incomplete),
            ("gug", Verdict::Incomplete),
            ("gng", Verdict::Incomplete),
            ("g_g", Verdict::Incomplete),
            ("g-g", Verdict::Incomplete),
            ("gg-", Verdict::Incomplete),
            ("_gg", Verdict::Incomplete),
            ("-gg", Verdict::Good),
            ("gd-", Verdict::Good),
            ("gxx", Verdict::Good),
            ("xxx", Verdict::Incomplete),
            ("---", Verdict::Incomplete),
        ] {
            let whole = report(letters, first);
            assert_eq!(whole.verdict, expected, "{letters}");
            let mut parts = report(&letters[..1], first);
            parts.join(report(&letters[1..], first.tomorrow().unwrap()));
            assert_eq!(serde_json::json!(parts.completed(&BTreeSet::new())), serde_json::json!(whole), "{letters}");
        }
    }

    #[test]
    fn both_formats_are_read_whole() {
        let entry = |stored| serde_json::from_str::<Value>(stored).unwrap()["entry"].take();
        let first = entry(include_str!("../../../../shared/records/tests/fixtures/journal.json"));
        let second = entry(include_str!("../../../../shared/records/tests/fixtures/journal-2.json"));
        let with_days = entry(include_str!("../../../../shared/records/tests/fixtures/journal-2-with-days.json"));
        for stored in [&second, &with_days] {
            assert_eq!(serde_json::json!(Entry::deserialize(stored).unwrap()), *stored);
        }
        let first = serde_json::json!(Entry::deserialize(&first).unwrap());
        for field in ["runs", "check", "drills", "locked_until", "lost_snapshots", "root_snapshots", "incidents"] {
            assert_eq!(first[field], second[field]);
        }
        assert_eq!(first["restores"][1], second["restores"][1]);
    }
}
