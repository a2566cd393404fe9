//! The time by which DLM must have taken the next snapshot of a member.
//!
//! A change of the policy or a new volume may postpone a deadline, up to 48 hours after the last snapshot. Only a
//! snapshot by DLM clears one that has passed.

use std::collections::BTreeMap;

use etcd_backup_core::cluster::SnapshotState;
use etcd_backup_core::cluster::tags::DLM_POLICY;
use etcd_backup_core::dlm::ScheduleKind;
use etcd_backup_core::dlm::runs::{DUE_AFTER, NEXT_RUN_WITHIN, STARTED_WITHIN, Timetable};
use etcd_backup_core::ids::MemberKey;
use itertools::chain;
use jiff::{SignedDuration, Timestamp};

use super::Tracked;
use crate::facts::Facts;
use crate::facts::cluster::AuditedCluster;
use crate::memory::Notes;
use crate::memory::deadline::Deadline;
use crate::model::source::Source::Dlm;

/// Without this limit, a policy that is changed each day would hide a dead DLM for ever.
const POSTPONED_MAX: SignedDuration = SignedDuration::from_hours(48);
/// DLM has stopped if it has missed this many hourly runs in a row. Single snapshots fail from time to time.
const MISSED_IN_A_ROW: i32 = 3;

/// The deadlines of a cluster's members after this audit.
pub fn update(
    facts: &Facts,
    cluster: &AuditedCluster,
    tracked: &Tracked,
    stored: &Notes,
) -> BTreeMap<MemberKey, Deadline> {
    // In an account where nothing was ever set up, no snapshot is due.
    if facts.is_unprepared() {
        return BTreeMap::new();
    }
    let members = chain!(cluster.etcd.volumes.keys(), cluster.health.all_members().map(|member| &member.key));
    let deadlines = members.map(|key| {
        // `accept` ends an incident, so the wait begins anew.
        let old = stored.deadlines.get(key).filter(|old| Some(old.from) >= facts.accepted_at(&cluster.name));
        let mut deadline = advance(facts, cluster, tracked, key, old);
        let latest_due = facts.schedules.iter().map(|schedule| schedule.due_run(facts.now)).max();
        deadline.is_passed |=
            stored.awaits_snapshots && key.is_main() && deadline.last < latest_due.max(Some(facts.due_run));
        (key.clone(), deadline)
    });
    deadlines.collect()
}

fn advance(
    facts: &Facts,
    cluster: &AuditedCluster,
    tracked: &Tracked,
    key: &MemberKey,
    old: Option<&Deadline>,
) -> Deadline {
    let Facts { account, now, .. } = *facts;
    let mut completed = cluster.snapshots_of(key).iter().filter(|one| one.state == SnapshotState::Completed);
    let last = completed.clone().next().map(|one| one.started);
    let last_by_dlm = completed.find(|one| one.tags.contains_key(DLM_POLICY)).map(|one| one.started);
    let volume_since = cluster.volume_since(key);
    let mut deadline = match (old, last) {
        (Some(old), _) if old.is_passed && old.last >= last_by_dlm => return old.clone(),
        (Some(old), _) if old.last == last => old.clone(),
        (Some(old), Some(at)) if old.last < last => Deadline::new(last, at.max(old.from)),
        _ => {
            let created = account.policy().map(|policy| policy.created);
            let times = [last, volume_since, created, facts.accepted_at(&cluster.name)];
            let from = times.into_iter().flatten().max().unwrap_or(now);
            // A deletion of the last snapshot postpones nothing.
            Deadline::new(last, old.map_or(from, |old| old.from.min(from)))
        }
    };

    let volume = cluster.etcd.volumes.get(key).map(|volumes| volumes[0]);
    if !volume.is_some_and(|volume| facts.is_served(volume)) {
        deadline.paused_at.get_or_insert(now);
    } else if let Some(paused_at) = deadline.paused_at.take() {
        let repaired_at = volume_since.max(account.policy().map(|policy| policy.modified));
        let resumed_at = repaired_at.filter(|at| *at > paused_at).unwrap_or(now);
        // A shorter pause may not have been reported, and must not hide a dead DLM if it comes each day.
        if resumed_at > paused_at + STARTED_WITHIN {
            deadline.from = resumed_at;
        }
    }
    // No audit has seen the deadline pass, so the member may have had no volume then.
    deadline.from = volume_since.filter(|since| *since > deadline.at).unwrap_or(deadline.from).max(deadline.from);

    let owed_after = deadline.from.max(volume_since.unwrap_or(deadline.from));
    let timetable = |kind| tracked.schedules.get(&kind)?.timetable.filter(|_| facts.is_meant(cluster, key));
    let hourly = timetable(ScheduleKind::Hourly).filter(|_| facts.settings.hourly.is_some());
    let daily = if facts.is_dlm_stopped && !facts.has_other_policy(cluster, key) {
        Some(Timetable::without_excuse(facts.daily))
    } else {
        timetable(ScheduleKind::Daily)
    };
    let limit = deadline.from + POSTPONED_MAX;
    deadline.at = match daily {
        Some(daily) => limit.min(owed_run(&daily, hourly.as_ref(), owed_after) + DUE_AFTER),
        // Every schedule that the settings can have runs at least once a day.
        None if !account.has(Dlm) => deadline.at.max(owed_after + NEXT_RUN_WITHIN).min(limit),
        None => limit,
    };
    if deadline.paused_at.is_none() {
        // DLM has done its part if EC2 is still writing the snapshot.
        deadline.is_passed = now >= if cluster.pending_by_dlm(key, last).is_some() { limit } else { deadline.at };
        deadline.has_stopped |= hourly.is_some_and(|hourly| {
            let first_missed = hourly.first_due_after(owed_after.max(last_run(tracked, key).unwrap_or(owed_after)));
            hourly.due_run(now) >= Some(first_missed + hourly.schedule.interval() * (MISSED_IN_A_ROW - 1))
        });
    }
    deadline
}

/// The first daily run after a time since which DLM owes a snapshot. One of the hourly schedule is enough.
fn owed_run(daily: &Timetable, hourly: Option<&Timetable>, after: Timestamp) -> Timestamp {
    // The hourly run that follows a daily one has also begun when that is due.
    let with_hourly = hourly.map(|hourly| daily.schedule.next_run(after.max(hourly.due_from - STARTED_WITHIN)));
    daily.first_due_after(after).min(with_hourly.unwrap_or(Timestamp::MAX))
}

/// The last run in which DLM has taken a snapshot of a member, even if that is pending, lacks its tags, or is gone.
fn last_run(tracked: &Tracked, key: &MemberKey) -> Option<Timestamp> {
    let existing = tracked.schedules.values().filter_map(|observed| observed.taken.get(key)?.last().copied());
    let promised = tracked.ledger.runs().filter(|(.., run)| run.snapshots.values().any(|member| member == key));
    chain!(existing, promised.map(|(_, at, _)| at)).max()
}
