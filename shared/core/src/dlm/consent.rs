//! What needs a person's consent in a DLM policy. converge waits for it, and the audit reports that.

use std::collections::BTreeSet;
use std::fmt;

use aws_sdk_dlm::types::{PolicyDetails, Schedule};
use serde::{Deserialize, Serialize};

use super::{MANAGED_BY, Policy, our_schedule};
use crate::cluster::tags::Tags;
use crate::dlm::{HOURLY_SCHEDULE_NAME, SnapshotSchedule};
use crate::format::{count, sanitize};
use crate::settings::Settings;

/// Whether the settings change how often a schedule runs, and the effect on its retention can't be worked out.
///
/// A schedule that keeps 14 snapshots of `cron(0 6 ? * SUN *)` keeps them for 14 weeks. If it ran daily, they would be
/// gone within 14 days. An archive rule has a count of its own, which more frequent runs use up in the same way.
pub fn may_shorten_retention(schedule: &Schedule, wanted: &SnapshotSchedule) -> bool {
    schedule.create_rule().is_some_and(|rule| {
        let has_count = schedule.retain_rule().is_some_and(|retain| retain.count().is_some());
        rule.interval() != Some(wanted.interval_hours)
            && (rule.cron_expression().is_some() && has_count || schedule.archive_rule().is_some())
    })
}

/// A place to which a rule of a policy sends snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Destination<'a> {
    Account(&'a str),
    Region(&'a str),
}

impl<'a> Destination<'a> {
    /// Those of all schedules, also of other people's.
    pub fn all(details: &'a PolicyDetails) -> BTreeSet<Self> {
        let shares = details.schedules().iter().flat_map(|schedule| schedule.share_rules());
        let copies = details.schedules().iter().flat_map(|schedule| schedule.cross_region_copy_rules());
        let accounts = shares.flat_map(|rule| rule.target_accounts()).map(|account| Self::Account(account));
        accounts.chain(copies.filter_map(|rule| rule.target().or(rule.target_region())).map(Self::Region)).collect()
    }

    /// The key of the policy's tag that records the consent.
    fn tag(self) -> String {
        let (Self::Account(name) | Self::Region(name)) = self;
        format!("etcd-backup/allowed/{name}")
    }
}

impl fmt::Display for Destination<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Account(account) => write!(f, "shares snapshots with the account {}", sanitize(account)),
            Self::Region(region) => write!(f, "copies snapshots to {}", sanitize(region)),
        }
    }
}

/// A change that waits for a person's consent. Its text is one or two sentences.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AwaitedChange {
    /// The settings lack the schedule with this name.
    Removal(String),
    /// `from` and `to` are a count and the hours between two runs. A cron expression has no such hours.
    Retention {
        schedule: String,
        from: (i32, Option<i32>),
        to: (i32, Option<i32>),
    },
    /// See [`may_shorten_retention`].
    Interval {
        schedule: String,
        cron: Option<String>,
        hours: i32,
    },
    Account(String),
    Region(String),
}

impl fmt::Display for AwaitedChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let keeps = |(snapshots, hours): (i32, Option<i32>)| {
            let time = hours.map(|hours| format!(" ({})", count((snapshots * hours) as usize, "hour")));
            count(snapshots as usize, "snapshot") + &time.unwrap_or_default()
        };
        match self {
            Self::Removal(schedule) => write!(f, "The settings remove the schedule \"{schedule}\"."),
            Self::Retention { schedule, from, to } => write!(
                f,
                "The settings lower the retention of \"{schedule}\" from {} to {}. DLM would delete the older snapshots. \
                 It skips locked ones, which etcd-backup prune deletes later.",
                keeps(*from),
                keeps(*to)
            ),
            Self::Interval { schedule, cron, hours } => write!(
                f,
                "The settings replace {} of \"{schedule}\" by an interval of {}. The present retention can't be worked \
                 out, so DLM may delete snapshots sooner.",
                cron.as_deref().map_or("the interval".to_owned(), sanitize),
                count(*hours as usize, "hour")
            ),
            Self::Account(account) => write!(f, "A rule of the DLM policy {}.", Destination::Account(account)),
            Self::Region(region) => write!(f, "A rule of the DLM policy {}.", Destination::Region(region)),
        }
    }
}

impl Policy {
    /// The tags that it lacks until a person has agreed to its adoption and to its destinations.
    pub fn missing_consent_tags(&self) -> Tags {
        let mut tags = Tags::from_iter(self.new_destinations().map(|new| (new.tag(), "yes".to_owned())));
        tags.extend((!self.is_adopted()).then(|| (MANAGED_BY.0.to_owned(), MANAGED_BY.1.to_owned())));
        tags
    }

    fn new_destinations(&self) -> impl Iterator<Item = Destination<'_>> {
        Destination::all(&self.details).into_iter().filter(|destination| !self.tags.contains_key(&destination.tag()))
    }

    /// The changes that wait: those of a retention, and then those of a destination.
    pub fn awaiting_consent(&self, settings: &Settings) -> Vec<AwaitedChange> {
        [self.shorter_retentions(settings), self.destinations_awaiting_consent()].concat()
    }

    /// Each account or Region that gets snapshots, although nobody has agreed to that.
    pub fn destinations_awaiting_consent(&self) -> Vec<AwaitedChange> {
        let change = |destination| match destination {
            Destination::Account(account) => AwaitedChange::Account(account.to_owned()),
            Destination::Region(region) => AwaitedChange::Region(region.to_owned()),
        };
        self.new_destinations().map(change).collect()
    }

    fn shorter_retentions(&self, settings: &Settings) -> Vec<AwaitedChange> {
        let mut changes = Vec::new();
        for kept in self.keeping_retention(settings).schedules() {
            let name = kept.name;
            let Some(schedule) = our_schedule(self.details.schedules(), name) else { continue };
            let Some(wanted) = settings.schedules().find(|wanted| wanted.name == name) else {
                changes.push(AwaitedChange::Removal(name.to_owned()));
                continue;
            };
            let cron = schedule.create_rule().and_then(|rule| rule.cron_expression());
            let keeps = |one: &SnapshotSchedule| (one.retain_count, cron.is_none().then_some(one.interval_hours));
            if wanted != kept {
                let (from, to) = (keeps(&self.actual_schedule(wanted)), keeps(wanted));
                changes.push(AwaitedChange::Retention { schedule: name.to_owned(), from, to });
            }
            if may_shorten_retention(schedule, wanted) {
                let (cron, hours) = (cron.map(str::to_owned), wanted.interval_hours);
                changes.push(AwaitedChange::Interval { schedule: name.to_owned(), cron, hours });
            }
        }
        changes
    }

    /// The settings, except for the values with which DLM would delete a snapshot sooner than it does now.
    ///
    /// Settings can't express a cron expression, so also ask [`may_shorten_retention`]. Another start time needs no
    /// consent: it moves the runs, and with them the deletions, by less than one interval.
    pub fn keeping_retention(&self, settings: &Settings) -> Settings {
        let keep = |wanted: SnapshotSchedule| {
            let actual = self.actual_schedule(&wanted);
            let retain_count = wanted.retain_count.max(actual.retain_count);
            // More frequent snapshots replace the old ones sooner.
            let is_shorter = retain_count * wanted.interval_hours < actual.retain_count * actual.interval_hours;
            SnapshotSchedule { retain_count, ..if is_shorter { actual } else { wanted } }
        };
        let has_hourly = our_schedule(self.details.schedules(), HOURLY_SCHEDULE_NAME).is_some();
        let hourly = settings.hourly.or(has_hourly.then(|| settings.daily.hourly(0)));
        Settings { daily: keep(settings.daily), hourly: hourly.map(keep), ..settings.clone() }
    }

    /// A schedule with the count and the interval that it has in the policy. No setting changes a retention by age.
    fn actual_schedule(&self, wanted: &SnapshotSchedule) -> SnapshotSchedule {
        let schedule = our_schedule(self.details.schedules(), wanted.name);
        let Some(retain_count) = schedule.and_then(|schedule| schedule.retain_rule()?.count()) else {
            return *wanted;
        };
        let interval_hours = schedule.and_then(|schedule| schedule.create_rule()?.interval());
        SnapshotSchedule { retain_count, interval_hours: interval_hours.unwrap_or(wanted.interval_hours), ..*wanted }
    }
}
