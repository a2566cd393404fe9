//! What the runs of our DLM policy have left of a cluster, and what they should have left.

use std::collections::BTreeSet;

use etcd_backup_core::cluster::SnapshotState::Completed;
use etcd_backup_core::cluster::tags::DLM_POLICY;
use etcd_backup_core::cluster::{Snapshot, Volume};
use etcd_backup_core::dlm::runs::{DUE_AFTER, STARTED_WITHIN};
use etcd_backup_core::dlm::{Policy, SCHEDULE_NAME, SnapshotSchedule, is_our_schedule};
use etcd_backup_core::ids::BackupId;
use jiff::Timestamp;

pub struct OwnRuns {
    /// The snapshots of the main schedule.
    pub daily: BTreeSet<BackupId>,
    /// The latest run that has taken its snapshots, or must have.
    pub due_run: Option<Timestamp>,
    /// Until when the latest run may still take them.
    pub awaited_until: Option<Timestamp>,
    /// The time of the last snapshot of `main` by either schedule.
    pub last_snapshot_at: Option<Timestamp>,
}

impl OwnRuns {
    /// `volumes` are those of `main`.
    pub fn new(
        policy: &Policy,
        wanted: &SnapshotSchedule,
        snapshots: &[Snapshot],
        volumes: &[&Volume],
        now: Timestamp,
    ) -> Self {
        // DLM never deletes a snapshot that is locked when its retention ends. So a schedule with a shorter retention
        // than the daily one doesn't count.
        let stays = |one: &&Snapshot| one.schedule().is_some_and(|name| policy.keeps_as_long(name, SCHEDULE_NAME));
        let is_ours = |one: &&Snapshot| one.tags.get(DLM_POLICY) == Some(&policy.id);
        let timetable = policy.timetable(wanted);
        let schedule = timetable.map_or(*wanted, |timetable| timetable.schedule);
        let daily =
            Vec::from_iter(snapshots.iter().filter(is_ours).filter(|one| schedule.has_taken(one)).filter(stays));
        let timetable = timetable.map(|timetable| timetable.with_snapshots(daily.iter().map(|one| one.started)));

        let latest_run = schedule.latest_run(now - STARTED_WITHIN);
        let has_left_snapshot =
            daily.iter().any(|one| one.started >= latest_run && one.may_be_of_main() && one.state == Completed);
        // Until DLM owes a run, the lack of its snapshots is no loss.
        let due_run = if has_left_snapshot { Some(latest_run) } else { timetable.and_then(|one| one.due_run(now)) };

        // Our policy owes no run to volumes that are left to another one.
        let by_dlm =
            snapshots.iter().filter(|one| one.may_be_of_main() && one.is_usable() && one.tags.contains_key(DLM_POLICY));
        let is_untargeted = !volumes.is_empty() && volumes.iter().all(|volume| !policy.targets(&volume.tags));
        let is_left = is_untargeted && by_dlm.clone().max_by_key(|one| one.started).is_some_and(|one| !is_ours(&one));
        Self {
            daily: daily.iter().map(|one| BackupId::Snapshot(one.id.clone())).collect(),
            due_run: due_run.filter(|_| !is_left),
            awaited_until: (!has_left_snapshot && latest_run > schedule.due_run(now)).then_some(latest_run + DUE_AFTER),
            last_snapshot_at: by_dlm
                .filter(|one| one.schedule().is_some_and(is_our_schedule))
                .map(|one| one.started)
                .max(),
        }
    }
}

#[cfg(test)]
mod tests {
    use aws_sdk_dlm::types::{CreateRule, PolicyDetails, RetainRule, Schedule, Tag};
    use etcd_backup_core::cluster::tags::DLM_SCHEDULE;
    use etcd_backup_core::dlm::HOURLY_SCHEDULE_NAME;

    use super::*;
    use crate::example::{self, time};

    fn policy() -> Policy {
        let schedule = |name, count| {
            let daily = CreateRule::builder().interval(24).times("06:00").build();
            Schedule::builder()
                .name(name)
                .create_rule(daily)
                .retain_rule(RetainRule::builder().count(count).build())
                .build()
        };
        let target = Tag::builder().key("k8s.io/role/master").value("1").build();
        let schedules = vec![schedule(SCHEDULE_NAME, 14), schedule("Short", 2), schedule("Long", 30)];
        Policy {
            id: "ours".to_owned(),
            description: String::new(),
            state: "ENABLED".to_owned(),
            status_message: String::new(),
            created: Timestamp::UNIX_EPOCH,
            modified: Timestamp::UNIX_EPOCH,
            role_arn: String::new(),
            tags: Default::default(),
            details: PolicyDetails::builder().target_tags(target).set_schedules(Some(schedules)).build(),
        }
    }

    /// The snapshot is from 06:10. The result has the daily snapshots, the due run, the wait and the last snapshot.
    #[test]
    fn only_the_runs_of_our_main_schedule_count() {
        for (by, schedule, is_targeted, now, expected) in [
            ("ours", SCHEDULE_NAME, true, "07:00", "1 22T06:00 - 22T06:10"),
            ("ours", "Long", true, "07:00", "1 22T06:00 - -"),
            ("ours", "Short", true, "07:00", "0 21T06:00 22T07:30 -"),
            ("ours", HOURLY_SCHEDULE_NAME, true, "07:00", "0 21T06:00 22T07:30 22T06:10"),
            ("ours", HOURLY_SCHEDULE_NAME, true, "07:30", "0 22T06:00 - 22T06:10"),
            ("ours", HOURLY_SCHEDULE_NAME, false, "07:30", "0 22T06:00 - 22T06:10"),
            ("theirs", "Nightly", true, "07:30", "0 22T06:00 - -"),
            ("theirs", "Nightly", false, "07:30", "0 - - -"),
        ] {
            let mut tags = example::member_tags("main", "a");
            tags.retain(|key, _| is_targeted || key != "k8s.io/role/master");
            let volume = example::volume("vol-1", tags.clone());
            tags.extend([(DLM_POLICY.to_owned(), by.to_owned()), (DLM_SCHEDULE.to_owned(), schedule.to_owned())]);
            let snapshot = Snapshot { started: time("06:10"), ..example::snapshot("snap-1", tags) };
            let runs = OwnRuns::new(&policy(), &example::settings().daily, &[snapshot], &[&volume], time(now));
            let times = [runs.due_run, runs.awaited_until, runs.last_snapshot_at];
            let times = times.map(|at| at.map_or("-".to_owned(), |at| at.strftime("%dT%R").to_string()));
            assert_eq!(format!("{} {}", runs.daily.len(), times.join(" ")), expected, "{by} {schedule} {now}");
        }
    }
}
