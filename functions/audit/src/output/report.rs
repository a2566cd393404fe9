//! A report: what the journal has of some days.

mod day;
mod text;

use std::collections::{BTreeMap, BTreeSet};

use itertools::{Itertools, chain};
use jiff::Timestamp;
use jiff::civil::Date;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use self::day::{Day, DayVerdict, ReportedIncident};
use crate::memory::journal::{Page, Presence, days};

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
    #[strum(to_string = "good")]
    Good,
}

impl Report {
    /// The report on these days, which `pages` has in their order. If `named` is empty, it has all clusters.
    pub(crate) fn new(
        (from, to): (Date, Date),
        pages: Vec<(Date, Page)>,
        named: &BTreeSet<String>,
        now: Timestamp,
    ) -> Self {
        let (mut report, mut counted) = (Self::empty(from, to), BTreeSet::new());
        for (date, mut page) in pages {
            page.values_mut().for_each(|entry| entry.lost_snapshots.retain(|id| counted.insert(id.clone())));
            let of_account = page.remove(&None).inspect(|_| report.audited_days.extend([date]));
            let of_account = of_account.map_or_default(|entry| entry.incidents);
            report.account_incidents.extend(of_account.iter().map(ReportedIncident::new));
            let entries = page.into_iter().filter_map(|(name, entry)| Some((name?.to_string(), entry)));
            report.days.extend(entries.map(|(name, entry)| Day::new(date, name, entry, !of_account.is_empty(), now)));
        }
        report.completed(named)
    }

    /// Adds the report on the days that follow. `completed` must follow the last part.
    pub fn join(&mut self, later: Self) {
        (self.to, self.next_event) = (later.to, later.next_event);
        self.audited_days.extend(later.audited_days);
        self.account_incidents.extend(later.account_incidents);
        self.days.extend(later.days);
    }

    /// Gives each cluster all days, and judges them.
    pub fn completed(mut self, named: &BTreeSet<String>) -> Self {
        let mut clusters = BTreeMap::from_iter(named.iter().map(|name| (name.clone(), BTreeMap::new())));
        for day in self.days {
            clusters.entry(day.cluster.clone()).or_default().insert(day.day, day);
        }
        let dates = days(self.from, self.to).collect_vec();
        let filled = |(name, mut own): (String, BTreeMap<Date, Day>)| {
            dates.iter().map(move |date| own.remove(date).unwrap_or_else(|| Day::without_record(*date, name.clone())))
        };
        self.days = clusters.into_iter().flat_map(filled).collect();
        self.days.chunk_by_mut(|one, next| one.cluster == next.cluster).for_each(Day::share_ends_of_incidents);
        self.account_incidents = ReportedIncident::joined(&self.account_incidents);
        let of_account = (!self.account_incidents.is_empty()).then_some(Verdict::Bad);
        let of_clusters = self.clusters().filter_map(|days| self.verdict_on(days));
        self.verdict = of_clusters.chain(of_account).min().unwrap_or(Verdict::Incomplete);
        self.text = chain!([self.heading()], self.paragraphs(usize::MAX)).join("\n\n");
        self
    }

    fn empty(from: Date, to: Date) -> Self {
        Self {
            from,
            to,
            verdict: Verdict::Incomplete,
            audited_days: BTreeSet::new(),
            account_incidents: Vec::new(),
            days: Vec::new(),
            next_event: None,
            text: String::new(),
        }
    }

    /// The days of each cluster.
    fn clusters(&self) -> impl Iterator<Item = &[Day]> {
        self.days.chunk_by(|one, next| one.cluster == next.cluster)
    }

    /// The verdict on the days of a cluster. `None` if it was excluded or deleted on all of them.
    ///
    /// No record is lacking from a day on which an audit has seen that the cluster doesn't exist yet, or any more.
    fn verdict_on(&self, days: &[Day]) -> Option<Verdict> {
        let mut exists = days.iter().all(|day| day.verdict == DayVerdict::NoRecord);
        let of_each = days.iter().filter_map(|day| {
            exists = day.state.map_or(exists, |state| state == Presence::Audited);
            match day.verdict {
                DayVerdict::Good => Some(Verdict::Good),
                DayVerdict::Bad => Some(Verdict::Bad),
                DayVerdict::NoRecord if !exists && self.audited_days.contains(&day.day) => None,
                DayVerdict::NoRecord | DayVerdict::Unproven => Some(Verdict::Incomplete),
                DayVerdict::Excluded | DayVerdict::Deleted => None,
            }
        });
        of_each.min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::journal::{Entry, RunResult, Trial, start_of};

    /// A day is a letter: `g`ood, `m`issed, `a`waited, `u`nproven, `n`ot checked, e`x`cluded, `d`eleted, `-` an audit that
    /// has no entry of the cluster, and `_` no audit.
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
            let own = (!"-_".contains(letter)).then(|| (Some("k8s".into()), entry));
            (day, own.into_iter().chain((letter != '_').then(|| (None, Entry::default()))).collect())
        });
        let pages = pages.collect_vec();
        Report::new((first, pages[pages.len() - 1].0), pages, &BTreeSet::new(), "2027-01-01T00:00Z".parse().unwrap())
    }

    #[test]
    fn good_needs_evidence_for_each_day_of_a_cluster() {
        let first = jiff::civil::date(2026, 11, 1);
        for (letters, expected) in [
            ("ggg", Verdict::Good),
            ("gmg", Verdict::Bad),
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
        for stored in [&first, &second] {
            assert_eq!(serde_json::json!(Entry::deserialize(stored).unwrap()), second);
        }
    }
}
