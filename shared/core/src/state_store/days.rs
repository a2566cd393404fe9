//! The ledger of the days on which kops had a backup of `main`.
//!
//! kops keeps the first backup of each day until that backup is as old as the retention. So a day is *promised* until its
//! 00:00 UTC plus the retention. A promised day stays expected until it is back, or a person accepts its loss.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use itertools::chain;
use jiff::civil::Date;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use super::StateStore;
use super::lost_days::{AcceptedDays, Days, LostDays};
use crate::cluster::Cluster;
use crate::day::{day_of, start_of};
use crate::ids::{MAIN, VolumeId};

/// The clock of the node decides when a backup goes.
const CLOCK_ERROR_ALLOWED: SignedDuration = SignedDuration::from_hours(1);
/// S3 may apply a lifecycle rule this many days late.
const LATE_DAYS_MAX: i32 = 2;
/// A script may need some minutes, so the next audit still finds the same deletion.
const ONE_DELETION_WITHIN: SignedDuration = SignedDuration::from_secs(1350);
const DAY: SignedDuration = SignedDuration::from_hours(24);
/// A nightly job has stopped if it hasn't deleted anything for this long.
const PURGE_OVER_AFTER: SignedDuration = SignedDuration::from_hours(48);

/// What was read of kops's backups.
pub struct Listing {
    /// That of the backup store.
    url: String,
    retention: SignedDuration,
    days: BTreeSet<Date>,
    /// Those of `main`.
    volumes: BTreeSet<VolumeId>,
    /// Whether they are known to have the cluster's data.
    has_own_data: bool,
}

/// Whose backups they are. With another origin, the ledger begins anew with the backups that exist.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Origin {
    url: String,
    /// When a person has last accepted a deletion or a rebuild. No day up to that one is promised.
    accepted_at: Option<Timestamp>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct KopsDays {
    origin: Origin,
    /// That of the spec.
    pub retention: SignedDuration,
    listed_on: Date,
    /// The promised days that have a backup.
    kept: Days,
    /// The promised days that have none any more, each with the time of the audit that has found that.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub deleted: BTreeMap<Date, Timestamp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shorter: Option<ShorterRetention>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lowered: Option<Lowered>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub purge: Option<Purge>,
    /// The time in `deleted` of the days that went with the whole cluster. That loss has had its own alert.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_with_cluster: Option<Timestamp>,
    /// See [`Listing::volumes`].
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    volumes: BTreeSet<VolumeId>,
    /// The time of the last [`AcceptedDays`] that it has taken in. Each counts once, so a day that returns is promised again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) days_accepted_at: Option<Timestamp>,
}

/// A retention below that of the spec: the one from before it was raised, or one that the oldest days have shown.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ShorterRetention {
    days: i32,
    noted_on: Date,
    /// The latest promised day that it has taken.
    pub last_expired: Option<Date>,
    /// The promised days that it has taken before that one.
    #[serde(default, skip_serializing_if = "Days::is_empty")]
    earlier: Days,
    /// Whether only the loss of a day has suggested it.
    #[serde(default)]
    is_guessed: bool,
}

/// The spec's retention was lowered, and that costs remembered days. They stay promised for the old one.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Lowered {
    pub from: SignedDuration,
    /// The days that kops will delete when it has the new retention.
    pub at_risk: Days,
    pub gone: Days,
}

/// Something has deleted most days, and may still be at work.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Purge {
    pub began_at: Timestamp,
    pub last_deletion_at: Timestamp,
}

impl Listing {
    /// `good_at` is the time of the newest good backup with the accepted data. `None` without a listing and a spec.
    pub fn new(store: &StateStore, etcd: &Cluster, good_at: Option<Timestamp>) -> Option<Self> {
        let main = store.backup_store(&MAIN.into()).filter(|_| store.found_in.len() == 1)?;
        let volumes = BTreeSet::from_iter(etcd.volumes_of_main().map(|volume| volume.id.clone()));
        let has_own_data = !volumes.is_empty() && etcd.created_blank_at() <= good_at;
        Some(Self { url: main.location.url(), retention: store.retention()?, days: main.days(), volumes, has_own_data })
    }
}

impl ShorterRetention {
    fn taken(&self) -> impl Iterator<Item = Date> {
        chain!(self.earlier.iter(), self.last_expired)
    }

    fn set_taken(&mut self, mut days: BTreeSet<Date>) {
        self.last_expired = days.pop_last();
        self.earlier = Days::from_iter(days);
    }
}

impl KopsDays {
    /// The ledger after a listing.
    pub fn after(old: Option<&Self>, listing: Listing, accepted: &AcceptedDays, now: Timestamp) -> Self {
        let accepted_at = accepted.rebuilt_at.max(old.and_then(|old| old.origin.accepted_at));
        let mut ledger = Self {
            origin: Origin { url: listing.url.clone(), accepted_at },
            retention: listing.retention,
            listed_on: day_of(now),
            kept: Days::default(),
            deleted: BTreeMap::new(),
            shorter: None,
            lowered: None,
            purge: None,
            lost_with_cluster: None,
            volumes: listing.volumes.clone(),
            days_accepted_at: accepted.at,
        };
        let present = BTreeSet::from_iter(listing.days.iter().copied().filter(|day| ledger.is_promised(*day, now)));
        ledger.kept = present.range(..=ledger.listed_on).copied().collect();
        let Some(old) = old.filter(|old| old.origin == ledger.origin) else { return ledger };

        // `kops delete cluster` takes the backups with the volumes. What is lost only shows when the data is back.
        let went_with_cluster =
            old.volumes.is_disjoint(&listing.volumes) && listing.days.first().is_none_or(|day| *day >= old.listed_on);
        if went_with_cluster && !listing.has_own_data {
            return old.unlisted(accepted, now);
        }
        ledger.lowered = ledger.lowered_since(old, &listing.days, now);
        ledger.deleted = old.deleted.clone();
        let promise = ledger.promise();
        ledger.deleted.retain(|day, _| is_within(*day, promise, now) && !listing.days.contains(day));
        let lost = old.remembered().filter(|day| ledger.is_promised(*day, now) && !present.contains(day)).collect();
        ledger.add_losses(old, lost, &present, went_with_cluster, now);
        ledger.days_accepted_at = old.days_accepted_at;
        let is_repaired = ledger.take_in(accepted) || old.deleted.keys().any(|day| listing.days.contains(day));
        ledger.purge = ledger.next_purge(is_repaired, now);
        ledger
    }

    /// The ledger if nothing was listed.
    pub fn unlisted(&self, accepted: &AcceptedDays, now: Timestamp) -> Self {
        let mut ledger = self.clone();
        ledger.deleted.retain(|day, _| is_within(*day, self.promise(), now));
        if ledger.take_in(accepted) {
            ledger.purge = ledger.next_purge(true, now);
        }
        ledger
    }

    /// What a person can accept.
    pub fn lost(&self) -> Option<LostDays> {
        let of_lowered = self.lowered.iter().flat_map(|lowered| lowered.gone.iter());
        let lost = LostDays {
            gone: chain!(
                self.deleted.keys().copied(),
                of_lowered,
                self.shorter.iter().flat_map(ShorterRetention::taken)
            )
            .collect(),
            at_risk: self.lowered.as_ref().map_or_default(|lowered| lowered.at_risk.clone()),
            retention: self.lowered.as_ref().map(|_| self.retention),
        };
        (lost != LostDays::default()).then_some(lost)
    }

    /// Forgets the days that a person has accepted. Returns whether that acceptance is new.
    fn take_in(&mut self, accepted: &AcceptedDays) -> bool {
        let is_new = accepted.at > self.days_accepted_at;
        if is_new {
            self.days_accepted_at = accepted.at;
            self.forget(&accepted.lost);
        }
        is_new
    }

    fn forget(&mut self, accepted: &LostDays) {
        let days = BTreeSet::from_iter(chain!(accepted.gone.iter(), accepted.at_risk.iter()));
        self.deleted.retain(|day, _| !days.contains(day));
        if let Some(shorter) = &mut self.shorter {
            shorter.set_taken(shorter.taken().filter(|day| !days.contains(day)).collect());
        }
        if accepted.retention == Some(self.retention) {
            self.lowered = None;
        } else if let Some(lowered) = &mut self.lowered {
            lowered.gone = lowered.gone.iter().filter(|day| !days.contains(day)).collect();
            self.lowered.take_if(|lowered| lowered.gone.is_empty() && lowered.at_risk.is_empty());
        }
    }

    /// The days that had a backup at the last listing, and were promised.
    fn remembered(&self) -> impl Iterator<Item = Date> {
        chain!(self.lowered.iter().flat_map(|lowered| lowered.at_risk.iter()), self.kept.iter())
    }

    /// For how long a day is promised.
    fn promise(&self) -> SignedDuration {
        self.lowered.as_ref().map_or(self.retention, |lowered| lowered.from.max(self.retention))
    }

    /// Whether the spec's retention keeps a day.
    fn is_promised(&self, day: Date, now: Timestamp) -> bool {
        is_within(day, self.retention, now) && Some(day) > self.origin.accepted_at.map(day_of)
    }

    /// What the spec's retention takes of the days that the old ledger has promised.
    fn lowered_since(&self, old: &Self, listed: &BTreeSet<Date>, now: Timestamp) -> Option<Lowered> {
        let from = old.promise();
        let dropped = old.remembered().filter(|day| !self.is_promised(*day, now));
        let days = chain!(old.lowered.iter().flat_map(|lowered| lowered.gone.iter()), dropped);
        let (left, gone): (Vec<_>, Vec<_>) =
            days.filter(|day| is_within(*day, from, now)).partition(|day| listed.contains(day));
        let at_risk = Days::from_iter(left.into_iter().filter(|day| !self.is_promised(*day, now)));
        (!at_risk.is_empty() || !gone.is_empty()).then(|| Lowered { from, at_risk, gone: Days::from_iter(gone) })
    }

    /// Notes the promised days that the old ledger had, and that are gone now.
    fn add_losses(
        &mut self,
        old: &Self,
        mut lost: Vec<Date>,
        present: &BTreeSet<Date>,
        went_with_cluster: bool,
        now: Timestamp,
    ) {
        let latest = self.deleted.values().copied().max().filter(|at| now < *at + ONE_DELETION_WITHIN);
        let found_at = latest.unwrap_or(now);
        self.lost_with_cluster = old.lost_with_cluster;
        self.purge = old.purge;
        if went_with_cluster {
            self.lost_with_cluster = (!lost.is_empty()).then_some(found_at).or(old.lost_with_cluster);
        } else if let Some(purge) = self.purge.as_mut() {
            self.shorter = old.shorter.clone();
            // The next run of the same job is no news.
            purge.last_deletion_at = if lost.is_empty() { purge.last_deletion_at } else { now };
            let oldest = lost.extract_if(.., |day| Some(&*day) < present.first());
            self.deleted.extend(oldest.map(|day| (day, purge.began_at)));
        } else {
            self.shorter = old.shorter_retention(self.retention, present, &mut lost, self.listed_on);
        }
        self.deleted.extend(lost.into_iter().map(|day| (day, found_at)));
    }

    /// A purge begins when more days have gone within a day than are left. `is_repaired` if some are back or accepted.
    fn next_purge(&self, is_repaired: bool, now: Timestamp) -> Option<Purge> {
        let times = self.deleted.values().copied().filter(|at| Some(*at) != self.lost_with_cluster);
        let are_most = |since: Timestamp| times.clone().filter(|at| *at >= since).count() > self.kept.len().max(1);
        if let Some(purge) = self.purge {
            let is_over = now >= purge.last_deletion_at + PURGE_OVER_AFTER || is_repaired && !are_most(purge.began_at);
            return (!is_over && !self.deleted.is_empty()).then_some(purge);
        }
        let last_deletion_at = times.clone().max().filter(|at| now < *at + DAY)?;
        let began_at = times.clone().filter(|at| last_deletion_at < *at + DAY).min()?;
        are_most(began_at).then_some(Purge { began_at, last_deletion_at })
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
        let noted = |days| ShorterRetention { days, noted_on: today, ..ShorterRetention::default() };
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
            let days = age(lost[expired - 1], today);
            let before = shorter.unwrap_or(ShorterRetention { is_guessed: true, ..noted(days) });
            shorter = Some(ShorterRetention { days, noted_on: today, ..before });
        }
        let mut shorter = shorter?;
        let still_gone = shorter.taken().filter(|day| !present.contains(day) && age(*day, today) <= in_days(retention));
        shorter.set_taken(chain!(still_gone, lost.drain(..expired)).collect());

        // kops deletes nothing while etcd is down, and only within an hour after it is back.
        let ran_on = present.range(..=today).nth_back(1).filter(|day| **day > shorter.noted_on);
        let is_over =
            oldest.zip(ran_on).is_some_and(|(oldest, ran_on)| age(oldest, *ran_on) > shorter.days + LATE_DAYS_MAX);
        // A retention would have taken more than one day.
        if is_over && shorter.is_guessed && shorter.earlier.is_empty() {
            lost.extend(shorter.last_expired.filter(|day| age(*day, shorter.noted_on) == shorter.days));
        }
        (!is_over).then_some(shorter)
    }
}

fn is_within(day: Date, retention: SignedDuration, now: Timestamp) -> bool {
    now.duration_since(start_of(day)) < retention - CLOCK_ERROR_ALLOWED
}

/// The number of days from one to another.
fn age(day: Date, on: Date) -> i32 {
    (on - day).get_days()
}
