//! A policy as DLM has it, and what follows from its details.

use std::collections::{BTreeMap, BTreeSet};

use aws_sdk_dlm::types::{PolicyDetails, RetentionIntervalUnitValues, Schedule, Tag};
use jiff::{SignedDuration, Timestamp};

use super::ledger::RetentionRule;
use super::runs::Timetable;
use super::{DuplicateTag, INTERVALS_HOURS, SnapshotSchedule, read_time};
use crate::cluster::Volume;
use crate::cluster::tags::{Tags, is_needed_by_kops};
use crate::format::count;
use crate::lock::days;

/// The state of a policy that takes snapshots.
pub const ENABLED: &str = "ENABLED";
/// The state of a policy that DLM has stopped.
pub const ERROR: &str = "ERROR";
/// The tag of the policies that this project manages.
pub const MANAGED_BY: (&str, &str) = ("managed-by", "etcd-backup");
/// The tags of a policy that record its latest [`Stop`].
const STOPPED_AT: &str = "etcd-backup/stopped-at";
const STOPPED_BECAUSE: &str = "etcd-backup/stopped-because";
/// The most characters in the value of a tag.
const TAG_VALUE_MAX: usize = 256;

/// DLM has stopped a policy with an error.
///
/// DLM forgets that when the policy is enabled again, often within seconds. So converge records it for the audit.
#[derive(Clone, Debug)]
pub struct Stop {
    /// When converge found the policy stopped.
    pub at: Timestamp,
    pub cause: String,
}

impl Stop {
    pub fn tags(&self) -> Tags {
        let cause = self.cause.chars().take(TAG_VALUE_MAX).collect();
        Tags::from([(STOPPED_AT.to_owned(), self.at.to_string()), (STOPPED_BECAUSE.to_owned(), cause)])
    }
}

/// A policy that takes snapshots of volumes.
#[derive(Clone, Debug, PartialEq)]
pub struct Policy {
    /// `policy-0123456789abcdef0`
    pub id: String,
    pub description: String,
    /// `ENABLED`, `DISABLED` or `ERROR`.
    pub state: String,
    /// Why it is in this state. It is sanitized, because DLM may quote a tag.
    pub status_message: String,
    pub created: Timestamp,
    /// When it was last changed, or else created.
    pub modified: Timestamp,
    /// The ARN of the role that DLM assumes.
    pub role_arn: String,
    /// The tags of the policy itself. Those of its volumes and snapshots are in `details`.
    pub tags: Tags,
    /// Its target tags and schedules, in a form that DLM accepts in an update.
    pub details: PolicyDetails,
}

impl Policy {
    /// Whether it takes snapshots of a volume with these tags.
    pub fn targets(&self, tags: &Tags) -> bool {
        targets(&self.details, tags)
    }

    /// Whether it takes snapshots of a volume that a restore finds, because they get the volume's tags.
    pub fn backs_up(&self, tags: &Tags) -> bool {
        let copies_tags = self.details.schedules().iter().any(|schedule| schedule.copy_tags() == Some(true));
        self.state == ENABLED && self.targets(tags) && copies_tags
    }

    /// Whether the policy has our tag. Only then may a scheduled run change it.
    pub fn is_adopted(&self) -> bool {
        is_ours(self.tags.get(MANAGED_BY.0))
    }

    /// The latest stop that converge has recorded, unless it is after `now`.
    pub fn last_stop(&self, now: Timestamp) -> Option<Stop> {
        let at = self.tags.get(STOPPED_AT)?.parse().ok().filter(|at| *at <= now)?;
        Some(Stop { at, cause: self.tags.get(STOPPED_BECAUSE)?.clone() })
    }

    /// How long a schedule keeps a snapshot at least. `None` if it is missing, or counts the runs of a cron expression.
    pub fn retention(&self, schedule: &str) -> Option<SignedDuration> {
        retention_bounds(our_schedule(self.details.schedules(), schedule)?).map(|(shortest, _)| shortest)
    }

    /// Whether another schedule keeps its snapshots at least as long as one of ours, as far as that is known.
    pub fn keeps_as_long(&self, other: &str, ours: &str) -> bool {
        self.retention(other).is_none_or(|own| Some(own) >= self.retention(ours))
    }

    /// A schedule of the settings as it is in the policy. `None` if it is missing, or has a cron expression.
    ///
    /// If it keeps snapshots by age, its count is that of the runs that can't have expired. The settings limit that
    /// count, or one missed run under an age of a year would be shown for a year.
    pub fn schedule(&self, wanted: &SnapshotSchedule) -> Option<SnapshotSchedule> {
        let found = our_schedule(self.details.schedules(), wanted.name)?;
        let rule = found.create_rule()?;
        let interval_hours = rule.interval().filter(|hours| INTERVALS_HOURS.contains(hours))?;
        let unexpired = self.retention(wanted.name).unwrap_or_default().as_hours() / i64::from(interval_hours) - 1;
        let count_by_age = unexpired.clamp(0, wanted.retain_count.into()) as i32;
        Some(SnapshotSchedule {
            name: wanted.name,
            interval_hours,
            start_time: read_time(rule.times().first()?)?,
            retain_count: found.retain_rule()?.count().unwrap_or(count_by_age),
        })
    }

    /// When that schedule runs.
    pub fn timetable(&self, wanted: &SnapshotSchedule) -> Option<Timetable> {
        Some(Timetable::new(self.schedule(wanted)?, self.created, self.modified))
    }

    /// What that schedule keeps.
    pub fn retention_rule(&self, wanted: &SnapshotSchedule) -> Option<RetentionRule> {
        let has_count = our_schedule(self.details.schedules(), wanted.name)?.retain_rule()?.count().is_some();
        Some(RetentionRule {
            age: self.retention(wanted.name).filter(|_| !has_count),
            ..RetentionRule::of(&self.schedule(wanted)?)
        })
    }

    /// The age at which a schedule deletes its snapshots, such as `1 week`, if that is too short for the wanted count.
    pub fn too_short_age(&self, wanted: &SnapshotSchedule) -> Option<String> {
        let schedule = our_schedule(self.details.schedules(), wanted.name)?;
        let rule = schedule.retain_rule().filter(|_| schedule.archive_rule().is_none())?;
        let unit = rule.interval_unit()?.as_str().trim_end_matches('S').to_lowercase();
        let age = count(rule.interval()? as usize, &unit);
        let (_, longest) = retention_bounds(schedule)?;
        (longest < wanted.interval() * wanted.retain_count).then_some(age)
    }
}

/// The shortest and the longest time that a schedule's retention can mean. `None` for a count with a cron expression.
pub(super) fn retention_bounds(schedule: &Schedule) -> Option<(SignedDuration, SignedDuration)> {
    let rule = schedule.retain_rule()?;
    if let Some(count) = rule.count() {
        let time = SignedDuration::from_hours(schedule.create_rule()?.interval()?.into()) * count;
        return Some((time, time));
    }
    let (shortest, longest) = match rule.interval_unit()? {
        RetentionIntervalUnitValues::Days => (1, 1),
        RetentionIntervalUnitValues::Weeks => (7, 7),
        RetentionIntervalUnitValues::Months => (28, 31),
        RetentionIntervalUnitValues::Years => (365, 366),
        _ => (1, 366),
    };
    rule.interval().map(|units| (days(shortest) * units, days(longest) * units))
}

/// Whether a policy with these details takes snapshots of a volume with these tags.
pub fn targets(details: &PolicyDetails, tags: &Tags) -> bool {
    pairs(details.target_tags()).into_iter().any(|(key, value)| tags.get(&key) == Some(&value))
}

pub fn target_keys(details: &PolicyDetails) -> impl Iterator<Item = &str> {
    details.target_tags().iter().filter_map(Tag::key)
}

/// The keys of those tags of a volume that would stop a policy. See [`DuplicateTag`].
pub fn duplicate_keys<'a>(details: &'a PolicyDetails, tags: &Tags) -> BTreeSet<&'a str> {
    if !targets(details, tags) {
        return BTreeSet::new();
    }
    let copying = details.schedules().iter().filter(|schedule| schedule.copy_tags() == Some(true));
    copying.flat_map(Schedule::tags_to_add).filter_map(Tag::key).filter(|key| tags.contains_key(*key)).collect()
}

/// The tags of these volumes that would stop a policy.
pub fn duplicate_tags(details: &PolicyDetails, volumes: &[Volume]) -> Vec<DuplicateTag> {
    let mut by_key: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for volume in volumes {
        for key in duplicate_keys(details, &volume.tags) {
            by_key.entry(key).or_default().push(volume.id.clone());
        }
    }
    let is_needed = |key: &str| is_needed_by_kops(key) || target_keys(details).any(|target| target == key);
    by_key
        .into_iter()
        .map(|(key, volumes)| DuplicateTag {
            key: key.to_owned(),
            volumes,
            is_needed: is_needed(key),
            other_policy: None,
        })
        .collect()
}

/// The keys and values of tags in a policy, in any order.
pub fn pairs(tags: &[Tag]) -> BTreeSet<(String, String)> {
    let pair = |tag: &Tag| Some((tag.key.clone()?, tag.value.clone()?));
    tags.iter().filter_map(pair).collect()
}

/// The policies of an account that matter for etcd volumes.
#[derive(Clone, Debug, Default)]
pub struct Policies {
    /// Those with our tag or our description. The first one is ours: the oldest with our tag, or else the oldest.
    pub ours: Vec<Policy>,
    /// All other policies for volumes. They may be left out unless ours takes no snapshots.
    pub others: Vec<Policy>,
    /// The ids of all policies in the Region, of whichever type.
    pub ids: BTreeSet<String>,
}

/// The schedule with this name. People may add other schedules to the policy.
pub fn our_schedule<'a>(schedules: &'a [Schedule], name: &str) -> Option<&'a Schedule> {
    schedules.iter().find(|schedule| schedule.name() == Some(name))
}

/// Whether the value of a policy's tag says that this project manages it.
pub fn is_ours(managed_by: Option<&String>) -> bool {
    managed_by.is_some_and(|by| by == MANAGED_BY.1)
}
