//! The policies of a [`World`], and the snapshots that they take and delete.

use std::collections::BTreeSet;

use aws_sdk_dlm::types::{CreateRule, PolicyDetails, RetainRule, RetentionIntervalUnitValues, Schedule, Tag};
use etcd_backup_core::cluster::tags::{DLM_POLICY, DLM_SCHEDULE, Tags};
use etcd_backup_core::cluster::{Snapshot, SnapshotState, Volume};
use etcd_backup_core::dlm::{DLM_POLICY_DESCRIPTION, ENABLED, MANAGED_BY, Policies, Policy, pairs};
pub use etcd_backup_core::dlm::{HOURLY_SCHEDULE_NAME as HOURLY, SCHEDULE_NAME as DAILY};
use etcd_backup_core::ids::{BackupId, SnapshotId, VolumeId};
use itertools::Itertools;
use jiff::civil::Time;
use jiff::{SignedDuration, Timestamp};

use super::{TICK, World};

#[derive(Default)]
pub struct Dlm {
    pub policies: Vec<Policy>,
    /// It takes no snapshots, although its policies stay enabled.
    pub misses_runs: bool,
    pub deletes_nothing: bool,
    /// The volumes that it leaves out.
    pub skipped: BTreeSet<VolumeId>,
    /// How much later than usual a run begins.
    pub delay: SignedDuration,
    /// For how long a snapshot is pending.
    pub pending: SignedDuration,
}

impl Dlm {
    pub(super) fn listed(&self) -> Policies {
        let is_ours = |policy: &Policy| policy.is_adopted() || policy.description == DLM_POLICY_DESCRIPTION;
        let (mut ours, mut others): (Vec<_>, Vec<_>) = self.policies.iter().cloned().partition(is_ours);
        ours.sort_by_key(|policy| (!policy.is_adopted(), policy.created));
        others.retain(|_| ours.first().is_none_or(|ours| ours.state != ENABLED));
        Policies { ours, others, ids: self.policies.iter().map(|policy| policy.id.clone()).collect() }
    }
}

/// `retention` is a count such as `14`, or an age such as `14d`.
pub fn schedule(name: &str, hours: i32, start: &str, retention: &str) -> Schedule {
    let rule = match retention.strip_suffix('d') {
        Some(days) => {
            RetainRule::builder().interval(days.parse().unwrap()).interval_unit(RetentionIntervalUnitValues::Days)
        }
        None => RetainRule::builder().count(retention.parse().unwrap()),
    };
    Schedule::builder()
        .name(name)
        .create_rule(CreateRule::builder().interval(hours).times(start).build())
        .retain_rule(rule.build())
        .copy_tags(true)
        .tags_to_add(tag(("SnapshotCreator", "DLM")))
        .build()
}

fn tag((key, value): (impl Into<String>, impl Into<String>)) -> Tag {
    Tag::builder().key(key).value(value).build()
}

fn is_due(schedule: &Schedule, at: Timestamp) -> bool {
    let rule = schedule.create_rule().unwrap();
    let start = Time::midnight().duration_until(rule.times()[0].parse().unwrap()).as_secs();
    (at.as_second() - start) % (i64::from(rule.interval().unwrap()) * 3600) == 0
}

impl World {
    /// Adds a policy that converge doesn't manage. With [`DLM_POLICY_DESCRIPTION`], it would adopt it.
    pub fn add_policy(&mut self, description: &str, schedule: Schedule) -> &mut Policy {
        let policy = Policy {
            id: self.new_id("policy"),
            description: description.to_owned(),
            state: ENABLED.to_owned(),
            status_message: String::new(),
            created: self.now,
            modified: self.now,
            role_arn: String::new(),
            tags: Tags::new(),
            details: PolicyDetails::builder().target_tags(tag(("k8s.io/role/master", "1"))).schedules(schedule).build(),
        };
        self.dlm.policies.push_mut(policy)
    }

    /// Somebody changes the first policy.
    pub fn edit_policy(&mut self, change: impl FnOnce(&mut Policy)) -> &mut Self {
        change(&mut self.dlm.policies[0]);
        self.dlm.policies[0].modified = self.now;
        self
    }

    /// Somebody replaces the first policy's first schedule.
    pub fn edit_daily(&mut self, schedule: Schedule) -> &mut Self {
        self.edit_policy(|policy| policy.details.schedules.as_mut().unwrap()[0] = schedule)
    }

    pub fn delete_policy(&mut self) -> &mut Self {
        self.dlm.policies.remove(0);
        self
    }

    /// Creates or adopts the policy, and gives it the settings, as converge does with consent. An age stays.
    pub fn converge(&mut self) -> &mut Self {
        let (settings, now) = (self.settings.clone(), self.now);
        let policy = match self.dlm.listed().ours.first() {
            Some(ours) => self.dlm.policies.iter_mut().find(|policy| policy.id == ours.id).unwrap(),
            None => self.add_policy(DLM_POLICY_DESCRIPTION, schedule(DAILY, 24, "06:00", "14")),
        };
        let (before, old) = (policy.clone(), policy.details.schedules());
        let ours = settings.schedules().map(|wanted| {
            let start = wanted.start_time.strftime("%R").to_string();
            let mut new = schedule(wanted.name, wanted.interval_hours, &start, &wanted.retain_count.to_string());
            let rule = old.iter().find(|one| one.name == new.name).and_then(|one| one.retain_rule.clone());
            new.retain_rule = rule.filter(|rule| rule.count.is_none()).or(new.retain_rule);
            new
        });
        let others = old.iter().filter(|one| !matches!(one.name(), Some(DAILY | HOURLY))).cloned();
        policy.details.schedules = Some(ours.chain(others).collect());
        policy.details.target_tags = Some(settings.target_tags.iter().cloned().map(tag).collect());
        policy.state = ENABLED.to_owned();
        if *policy != before {
            policy.modified = now;
        }
        policy.tags.insert(MANAGED_BY.0.to_owned(), MANAGED_BY.1.to_owned());
        self
    }

    pub(super) fn let_dlm_work(&mut self) {
        let due_at = self.now - TICK - self.dlm.delay;
        let is_working =
            |policy: &&Policy| policy.state == ENABLED && policy.modified < due_at && !self.dlm.misses_runs;
        let schedules = self.dlm.policies.iter().filter(is_working).flat_map(|policy| {
            policy.details.schedules().iter().filter(|one| is_due(one, due_at)).map(|one| (policy.clone(), one.clone()))
        });
        for (policy, schedule) in schedules.collect_vec() {
            let name = schedule.name().unwrap();
            let mut tags = Tags::from_iter(pairs(schedule.tags_to_add()));
            tags.extend([(DLM_POLICY.to_owned(), policy.id.clone()), (DLM_SCHEDULE.to_owned(), name.to_owned())]);
            let is_taken = |volume: &&Volume| policy.targets(&volume.tags) && !self.dlm.skipped.contains(&volume.id);
            for volume in self.volumes.iter().filter(is_taken).cloned().collect_vec() {
                let copied = volume.tags.iter().filter(|_| schedule.copy_tags == Some(true));
                self.take_snapshot(
                    &volume,
                    copied.chain(&tags).map(|(key, value)| (key.clone(), value.clone())).collect(),
                );
                if !self.dlm.deletes_nothing {
                    self.apply_retention(&policy, &schedule, &volume.id);
                }
            }
        }
        let (completed_until, pending) = (self.now - self.dlm.pending, SnapshotState::Pending);
        for one in self.snapshots.iter_mut().filter(|one| one.state == pending && one.started <= completed_until) {
            one.state = SnapshotState::Completed;
        }
    }

    fn apply_retention(&mut self, policy: &Policy, schedule: &Schedule, volume: &VolumeId) {
        let is_own = |one: &&Snapshot| {
            one.volume_id == *volume
                && one.tags.get(DLM_POLICY) == Some(&policy.id)
                && one.schedule() == schedule.name()
        };
        let (rule, newest_first) = (schedule.retain_rule().unwrap(), self.snapshots.iter().rev().filter(is_own));
        let is_expired = |(number, one): &(i32, &Snapshot)| match rule.count() {
            Some(count) => *number > count,
            None => one.started + SignedDuration::from_hours(24) * rule.interval().unwrap() <= self.now,
        };
        let expired = (1..).zip(newest_first).filter(is_expired).map(|(_, one)| one.id.clone()).collect_vec();
        self.delete_snapshots(&expired);
    }

    fn take_snapshot(&mut self, volume: &Volume, tags: Tags) {
        let id = SnapshotId::from(self.new_id("snap"));
        self.contents.insert(BackupId::Snapshot(id.clone()), self.contents_of(volume));
        self.snapshots.push(Snapshot {
            id,
            volume_id: volume.id.clone(),
            state: if self.dlm.pending.is_zero() { SnapshotState::Completed } else { SnapshotState::Pending },
            started: self.now,
            size_gib: 20,
            encryption: None,
            tags: tags.into(),
        });
    }

    /// `etcd-backup backup`, for all clusters.
    pub fn back_up(&mut self) -> &mut Self {
        for volume in self.volumes.clone() {
            self.take_snapshot(&volume, Tags::clone(&volume.tags));
        }
        self
    }

    /// The snapshots of a schedule whose tag `Name` begins like this, such as `a.etcd-main`. The oldest is first.
    pub fn taken(&self, schedule: &str, name: &str) -> Vec<SnapshotId> {
        let is_wanted = |one: &&Snapshot| {
            one.schedule() == Some(schedule) && one.tags.get("Name").is_some_and(|own| own.starts_with(name))
        };
        self.snapshots.iter().filter(is_wanted).map(|one| one.id.clone()).collect()
    }

    pub fn delete_snapshots(&mut self, ids: &[SnapshotId]) -> &mut Self {
        self.snapshots.retain(|one| !ids.contains(&one.id) || self.locks.contains_key(&one.id));
        self
    }
}
