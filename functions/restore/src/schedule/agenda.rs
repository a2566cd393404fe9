//! When the schedule must look at each cluster. A minute without work reads this instead of all records.
//!
//! It only repeats what the records say, and each scan writes it anew. So a wrong entry delays work until the next scan.

use std::collections::{BTreeMap, BTreeSet};

use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::settings::Settings;
use etcd_backup_records::Remembered;
use itertools::Itertools;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use super::due::{self, Due};
use super::found::Found;

/// This is every 15th invocation, even if one is some seconds early.
const SCANNED_EVERY: SignedDuration = SignedDuration::from_secs(14 * 60 + 30);
/// An invocation takes so many visits at a time, and other invocations leave them to it for [`TAKEN_FOR`].
pub const TAKEN_MAX: usize = 10;
const TAKEN_FOR: SignedDuration = SignedDuration::from_secs(50);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Agenda {
    scanned_at: Timestamp,
    /// The settings on which the entries depend.
    settings: String,
    clusters: BTreeMap<ClusterName, Entry>,
}

/// The second of the next visit, that of the next work on a drill, and [`Found::summary`] at the last look.
///
/// It has no names for its fields, because DynamoDB charges by size.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry(Option<i64>, Option<i64>, String);

/// All visits come before all drills, because a check matters more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Turn {
    Visit,
    Drill,
}

impl Entry {
    pub fn new(
        cluster: &ClusterName,
        remembered: &Remembered,
        found: Option<&Found>,
        settings: &Settings,
        now: Timestamp,
    ) -> Self {
        let Due { visit_at, drill_at } = due::next(cluster, remembered, found, settings, now);
        let second = |at: Option<Timestamp>| at.map(Timestamp::as_second);
        Self(second(visit_at), second(drill_at), found.map(Found::summary).unwrap_or_default())
    }

    fn due_at(&mut self, turn: Turn) -> &mut Option<i64> {
        if turn == Turn::Visit { &mut self.0 } else { &mut self.1 }
    }
}

impl Agenda {
    pub fn needs_scan(&self, settings: &Settings, now: Timestamp) -> bool {
        now.duration_since(self.scanned_at).abs() >= SCANNED_EVERY || self.settings != summary(settings)
    }

    pub fn begin_anew(&mut self, settings: &Settings, scanned_at: Timestamp) {
        *self = Self { scanned_at, settings: summary(settings), clusters: BTreeMap::new() };
    }

    /// Notes what the records of clusters say that weren't visited. A visit that is due stays so.
    pub fn advance(&mut self, entries: &BTreeMap<ClusterName, Entry>) {
        for (cluster, Entry(visit_at, drill_at, summary)) in entries.clone() {
            let entry = self.clusters.entry(cluster).or_insert(Entry(None, None, summary));
            (entry.0, entry.1) = (entry.0.into_iter().chain(visit_at).min(), drill_at);
        }
    }

    /// Notes what is due after visits.
    pub fn note(&mut self, entries: &BTreeMap<ClusterName, Entry>) {
        self.clusters.extend(entries.clone());
    }

    /// Makes a visit due for each cluster that is new, or whose volumes have changed.
    pub fn compare(&mut self, existing: &BTreeMap<ClusterName, Found>, now: Timestamp) {
        for (cluster, found) in existing {
            let (entry, summary) = (self.clusters.entry(cluster.clone()).or_default(), found.summary());
            if entry.2 != summary {
                *entry = Entry(Some(entry.0.unwrap_or(i64::MAX).min(now.as_second())), entry.1, summary);
            }
        }
    }

    /// Takes the visits that have waited longest, or else one drill. An invocation takes none twice.
    pub fn take(&mut self, taken: &BTreeSet<(ClusterName, Turn)>, now: Timestamp) -> Vec<(ClusterName, Turn)> {
        for (turn, count) in [(Turn::Visit, TAKEN_MAX), (Turn::Drill, 1)] {
            let all = self.clusters.iter_mut().map(|(cluster, entry)| (entry.due_at(turn), (cluster.clone(), turn)));
            let due = all.filter(|(at, turn)| at.is_some_and(|at| at <= now.as_second()) && !taken.contains(turn));
            let take = |(at, turn): (&mut Option<i64>, _)| {
                *at = Some((now + TAKEN_FOR).as_second());
                turn
            };
            let turns = due.k_smallest(count).map(take).collect_vec();
            if !turns.is_empty() {
                return turns;
            }
        }
        Vec::new()
    }
}

fn summary(settings: &Settings) -> String {
    format!("{:?} {} {}", settings.daily, settings.drill_interval_days, settings.deletes_root_snapshots)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_wait_is_first_and_drills_are_last() {
        let entry = |name: &str, visit, drill| (name.into(), Entry(visit, drill, String::new()));
        let clusters = [
            entry("a", Some(90), Some(1)),
            entry("b", Some(80), None),
            entry("c", Some(101), Some(2)),
            entry("d", None, None),
        ];
        let mut agenda = Agenda { clusters: clusters.into(), ..Agenda::default() };
        let mut take = |second, taken: &[(&str, Turn)]| {
            let taken = taken.iter().map(|(name, turn)| ((*name).into(), *turn)).collect();
            let turns = agenda.take(&taken, Timestamp::from_second(second).unwrap());
            turns.iter().map(|(name, turn)| format!("{turn:?} {name}")).join(", ")
        };
        assert_eq!([(); 4].map(|()| take(100, &[])), ["Visit b, Visit a", "Drill a", "Drill c", ""]);
        // The invocation that has taken them may have died.
        assert_eq!(take(160, &[("a", Turn::Visit)]), "Visit c, Visit b");
    }
}
