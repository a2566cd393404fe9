//! What needs a person's consent in a DLM policy. converge waits for it, and the audit reports that.

use std::collections::BTreeSet;
use std::fmt;

use aws_sdk_dlm::types::PolicyDetails;
use etcd_backup_core::cluster::tags::Tags;
use etcd_backup_core::dlm::{HOURLY_SCHEDULE_NAME, SnapshotSchedule};
use etcd_backup_core::format::{count, sanitize};
use etcd_backup_core::settings::Settings;

use super::{MANAGED_BY, Policy, our_schedule};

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

    /// One sentence for each retention that the settings shorten, and for each new destination.
    pub fn awaiting_consent(&self, settings: &Settings) -> Vec<String> {
        let keeps = |schedule: &SnapshotSchedule| {
            let [snapshots, hours] = [schedule.retain_count, schedule.interval_hours].map(|number| number as usize);
            format!("{} ({})", count(snapshots, "snapshot"), count(snapshots * hours, "hour"))
        };
        let mut sentences = Vec::new();
        for kept in self.keeping_retention(settings).schedules() {
            let name = kept.name;
            match settings.schedules().find(|wanted| wanted.name == name) {
                Some(wanted) if wanted == kept => {}
                Some(wanted) => sentences.push(format!(
                    "The settings lower the retention of \"{name}\" from {} to {}. DLM would delete the older snapshots.",
                    keeps(&self.as_it_is(wanted)),
                    keeps(wanted)
                )),
                None => sentences.push(format!("The settings remove the schedule \"{name}\".")),
            }
        }
        sentences.extend(self.new_destinations().map(|destination| format!("A rule of the DLM policy {destination}.")));
        sentences
    }

    /// The settings, except for the values with which DLM would delete a snapshot sooner than it does now.
    pub fn keeping_retention(&self, settings: &Settings) -> Settings {
        let keep = |wanted: SnapshotSchedule| {
            let actual = self.as_it_is(&wanted);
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
    fn as_it_is(&self, wanted: &SnapshotSchedule) -> SnapshotSchedule {
        let schedule = our_schedule(self.details.schedules(), wanted.name);
        let Some(retain_count) = schedule.and_then(|schedule| schedule.retain_rule()?.count()) else {
            return *wanted;
        };
        let interval_hours = schedule.and_then(|schedule| schedule.create_rule()?.interval());
        SnapshotSchedule { retain_count, interval_hours: interval_hours.unwrap_or(wanted.interval_hours), ..*wanted }
    }
}
