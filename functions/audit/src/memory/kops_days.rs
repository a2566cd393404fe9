//! The part of a cluster's ledger that remembers on which days kops had a backup of `main`.
//!
//! kops keeps the first backup of each day until that backup is as old as the retention. So a day is *promised* until its
//! 00:00 UTC plus the retention in the spec.

use std::collections::{BTreeMap, BTreeSet};

use etcd_backup_core::day::{day_of, days, start_of};
use itertools::Itertools;
use jiff::civil::Date;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use super::history::AUDITED_EVERY;

/// The clock of the node decides when a backup goes.
const CLOCK_ERROR_ALLOWED: SignedDuration = SignedDuration::from_hours(1);
/// S3 may apply a lifecycle rule this many days late.
const LATE_DAYS_MAX: i32 = 2;

/// What an audit has read of kops's backups.
pub struct Listing {
    pub origin: Origin,
    pub retention: SignedDuration,
    pub days: BTreeSet<Date>,
}

/// Whose backups they are. With another origin, the ledger begins anew with the backups that exist.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Origin {
    /// The URL of the backup store.
    pub url: String,
    /// When the cluster's oldest key was written. `kops delete cluster` deletes the backups with the keys.
    pub keys_written_at: Option<Timestamp>,
    /// When a person has last accepted a deletion or a rebuild. No day up to that one is promised.
    pub accepted_at: Option<Timestamp>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct KopsDays {
    pub origin: Origin,
    pub retention: SignedDuration,
    listed_on: Date,
    /// The promised days that have a backup, as ranges with both ends.
    kept: Vec<(Date, Date)>,
    /// The promised days that have none any more, each with the time of the audit that has found that.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub deleted: BTreeMap<Date, Timestamp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shorter: Option<ShorterRetention>,
}

/// A retention below that of the spec: the one from before it was raised, or one that the oldest days have shown.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ShorterRetention {
    pub days: i32,
    noted_on: Date,
    /// The latest promised day that it has taken.
    pub last_expired: Option<Date>,
}

impl Origin {
    /// `first_day` is that of the oldest backup. If it is older than the keys, somebody has only written those again.
    fn continues(&self, old: &Self, first_day: Option<Date>) -> bool {
        let has_older_backup = first_day.is_some() && first_day < self.keys_written_at.map(day_of);
        (&self.url, self.accepted_at) == (&old.url, old.accepted_at)
            && (self.keys_written_at == old.keys_written_at || has_older_backup)
    }
}

impl KopsDays {
    /// The ledger after a listing.
    pub fn after(old: Option<&Self>, Listing { origin, retention, days: listed }: Listing, now: Timestamp) -> Self {
        let today = day_of(now);
        let is_promised = |day: &Date| is_promised(*day, retention, now) && Some(*day) > origin.accepted_at.map(day_of);
        let first_day = listed.first().copied();
        let present = BTreeSet::from_iter(listed.into_iter().filter(is_promised));
        let (mut deleted, mut shorter) = (BTreeMap::new(), None);
        if let Some(old) = old.filter(|old| origin.continues(&old.origin, first_day)) {
            deleted = old.deleted.clone();
            deleted.retain(|day, _| is_promised(day) && !present.contains(day));
            let mut lost = old.kept().filter(|day| is_promised(day) && !present.contains(day)).collect_vec();
            shorter = old.shorter_retention(retention, &present, &mut lost, today);
            // A script that needs some minutes has made one loss.
            let latest = deleted.values().copied().max().filter(|at| now < *at + AUDITED_EVERY * 3 / 2);
            deleted.extend(lost.into_iter().map(|day| (day, latest.unwrap_or(now))));
        }
        let kept = ranges_of(present.range(..=today).copied());
        Self { kept: kept.collect(), origin, retention, listed_on: today, deleted, shorter }
    }

    /// The ledger if nothing was listed.
    pub fn expired(&self, now: Timestamp) -> Self {
        let mut ledger = self.clone();
        ledger.deleted.retain(|day, _| is_promised(*day, self.retention, now));
        ledger
    }

    pub fn kept(&self) -> impl Iterator<Item = Date> {
        self.kept.iter().flat_map(|(from, to)| days(*from, *to))
    }

    /// Takes those days out of `lost` that a shorter retention explains. It never takes a day that is newer than one it leaves.
    fn shorter_retention(
        &self,
        retention: SignedDuration,
        present: &BTreeSet<Date>,
        lost: &mut Vec<Date>,
        today: Date,
    ) -> Option<ShorterRetention> {
        let in_days = |retention: SignedDuration| (retention - CLOCK_ERROR_ALLOWED).as_hours().div_euclid(24) as i32;
        let noted = |days| ShorterRetention { days, noted_on: today, last_expired: None };
        // Nodes keep the retention with which they have booted. Older backups show that this was a longer one.
        let reach = present.first().zip(present.range(..=today).next_back()).map_or(0, |(from, to)| age(*from, *to));
        let raised_from = Some(noted(in_days(self.retention)))
            .filter(|old| retention > self.retention && reach <= old.days + LATE_DAYS_MAX);
        let is_agreed = |shorter: &ShorterRetention| retention < self.retention && shorter.days >= in_days(retention);
        let mut shorter = self.shorter.clone().filter(|shorter| !is_agreed(shorter)).or(raised_from);

        let oldest = present.first().copied();
        let are_oldest = lost.partition_point(|day| Some(*day) < oldest);
        let days_max = shorter.as_ref().map_or(i32::MAX, |shorter| shorter.days);
        let mut expired = lost[..are_oldest].partition_point(|day| age(*day, today) >= days_max);
        // One more day may go on each day.
        let may_be_shorter = shorter.as_ref().is_none_or(|shorter| shorter.noted_on < today);
        if may_be_shorter && (1..=age(self.listed_on, today).max(1) as usize).contains(&(are_oldest - expired)) {
            expired = are_oldest;
            shorter = Some(noted(age(lost[expired - 1], today)));
        }
        let mut shorter = shorter?;
        let last_expired =
            shorter.last_expired.filter(|day| !present.contains(day) && age(*day, today) <= in_days(retention));
        shorter.last_expired = lost.drain(..expired).next_back().or(last_expired);

        // kops deletes nothing while etcd is down, and only within an hour after it is back.
        let ran_on = present.range(..=today).nth_back(1).filter(|day| **day > shorter.noted_on);
        let is_over =
            oldest.zip(ran_on).is_some_and(|(oldest, ran_on)| age(oldest, *ran_on) > shorter.days + LATE_DAYS_MAX);
        (!is_over).then_some(shorter)
    }
}

/// Joins days that follow each other. A range has both its ends.
pub fn ranges_of(days: impl Iterator<Item = Date>) -> impl Iterator<Item = (Date, Date)> {
    let join = |one: (Date, Date), next: (Date, Date)| {
        if age(one.1, next.0) == 1 { Ok((one.0, next.1)) } else { Err((one, next)) }
    };
    days.map(|day| (day, day)).coalesce(join)
}

fn is_promised(day: Date, retention: SignedDuration, now: Timestamp) -> bool {
    now.duration_since(start_of(day)) < retention - CLOCK_ERROR_ALLOWED
}

/// The number of days from one to another.
fn age(day: Date, on: Date) -> i32 {
    (on - day).get_days()
}

#[cfg(test)]
mod tests {
    use jiff::ToSpan;

    use super::*;

    /// kops has made a backup on each of 40 days, and keeps them for 40. Each word is a step with an audit:
    /// `+3` lets three days pass, with an audit on each, `p3` does so while the cluster is parked, and `s3` without audits.
    /// `r20` is a new retention in the spec, `n20` one on the nodes, `l20` a lifecycle rule, and `d3-9` deletes the
    /// backups that are 3 to 9 days old. `u` brings them back, `a` is an accepted rebuild, and `m` moves the backups.
    /// `k` writes the keys again, and `K` deletes the cluster and creates it again.
    fn after(steps: &str) -> String {
        let mut now = "2026-11-22T12:00Z".parse::<Timestamp>().unwrap();
        let mut store = BTreeSet::from_iter(days(day_of(now) - 39.days(), day_of(now)));
        let mut origin = Origin { url: String::new(), keys_written_at: None, accepted_at: None };
        let (mut in_spec, mut on_nodes, mut rule, mut versions, mut ledger) = (40, 40, 1000, Vec::new(), None);
        for step in ["="].into_iter().chain(steps.split(' ')) {
            let (letter, numbers) = step.split_at(1);
            let numbers = numbers.split('-').filter_map(|number| number.parse::<i32>().ok()).collect_vec();
            let passing = if "+ps".contains(letter) { numbers[0] } else { 0 };
            match letter {
                "r" => in_spec = numbers[0],
                "n" => on_nodes = numbers[0],
                "l" => rule = numbers[0],
                "d" => versions
                    .extend(store.extract_if(.., |day| (numbers[0]..=numbers[1]).contains(&age(*day, day_of(now))))),
                "u" => store.extend(versions.drain(..)),
                "a" => (origin.accepted_at, store) = (Some(now), BTreeSet::new()),
                "m" => (origin.url, store) = ("moved".to_owned(), BTreeSet::new()),
                "k" => origin.keys_written_at = Some(now),
                "K" => (origin.keys_written_at, store) = (Some(now), BTreeSet::new()),
                _ => {}
            }
            for number in (passing.min(1)..=passing).rev() {
                now += SignedDuration::from_mins(if passing > 0 { 24 * 60 } else { 30 });
                let today = day_of(now);
                store.extend((letter != "p").then_some(today));
                // The first audit of a day comes before kops has deleted anything.
                for is_cleaned in [false, true] {
                    let kept = if letter == "p" { rule } else { on_nodes.min(rule) };
                    store.retain(|day| !is_cleaned || age(*day, today) < kept);
                    let retention = SignedDuration::from_hours(i64::from(in_spec) * 24);
                    if letter != "s" || number == 1 && is_cleaned {
                        let listing = Listing { origin: origin.clone(), retention, days: store.clone() };
                        let stored = serde_json::json!(KopsDays::after(ledger.as_ref(), listing, now));
                        ledger = serde_json::from_value(stored).unwrap();
                    }
                }
            }
        }
        let KopsDays { deleted, shorter, .. } = ledger.unwrap();
        let deletions = deleted.values().dedup_with_count().map(|(number, _)| number.to_string());
        deletions.chain(shorter.and_then(|it| it.last_expired).map(|_| "early".to_owned())).join(" ")
    }

    #[test]
    fn only_a_day_that_goes_before_its_retention_ends_is_lost() {
        for (steps, expected) in [
            ("+50", ""),
            ("p10 +3", ""),
            ("s10 +1", ""),
            ("r10 +1 n10 +20", ""),
            ("r90 n90 +60", ""),
            ("r10 r40 +3", ""),
            ("a +3", ""),
            ("m +3", ""),
            ("K +3", ""),
            ("d3-39", "37"),
            ("d3-39 k", "37"),
            ("r7 r40 d7-39", "33"),
            ("d20-20 +5", "1"),
            ("d20-20 d5-6", "1 2"),
            ("d38-39", "2"),
            ("d3-39 u", ""),
            ("d3-39 +36", "1"),
            ("d3-39 +37", ""),
            ("d3-39 r10", "7"),
            ("d3-39 a", ""),
            // The oldest day goes too early each day.
            ("r90 +1", "early"),
            ("r90 +30", "early"),
            ("r90 p30 +1", "early"),
            ("r90 +3 p30", "early"),
            ("r90 +3 d3-30", "28 early"),
            ("r90 +3 n90 +4", ""),
            ("r90 +3 r40", ""),
            ("r90 n90 +5 d10-50", "35"),
            ("l39 +9", "early"),
            ("l30", "10"),
            ("l30 +15", "early"),
            ("l30 +15 s5", "early"),
            ("l30 +15 l1000 +5", ""),
            ("d39-39 +1", ""),
            ("d39-39 d38-38", "1 early"),
        ] {
            assert_eq!(after(steps), expected, "{steps}");
        }
    }
}
