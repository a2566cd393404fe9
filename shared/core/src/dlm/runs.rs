//! Which runs of DLM were due. The audit and the daily lock both ask here.
//!
//! All times are in UTC. Runs are at the same times every day, because each interval divides a day evenly.

use jiff::civil::Time;
use jiff::{SignedDuration, Timestamp};

use crate::cluster::Snapshot;
use crate::dlm::{HOURLY_SCHEDULE_NAME, SCHEDULE_NAME, SnapshotSchedule};

/// DLM starts the snapshots of a run within this time.
pub const STARTED_WITHIN: SignedDuration = SignedDuration::from_hours(1);
/// DLM runs at least once a day, and up to an hour late. converge notices a stop within another hour.
pub const NEXT_RUN_WITHIN: SignedDuration = SignedDuration::from_hours(26);
/// A run is due 90 minutes after its scheduled time. DLM starts within an hour, and the snapshots of a large account
/// take some time.
pub const DUE_AFTER: SignedDuration = SignedDuration::from_mins(90);

impl SnapshotSchedule {
    /// The scheduled time of the latest run at or before a moment.
    pub fn latest_run(&self, moment: Timestamp) -> Timestamp {
        let start = self.start_time.duration_since(Time::midnight()).as_secs();
        let since_run = (moment.as_second() - start).rem_euclid(self.interval().as_secs());
        Timestamp::from_second(moment.as_second() - since_run).unwrap_or(Timestamp::MIN)
    }

    /// The scheduled time of the first run after a moment.
    pub fn next_run(&self, moment: Timestamp) -> Timestamp {
        self.latest_run(moment) + self.interval()
    }

    /// The scheduled time of the latest run that is at least 90 minutes past.
    pub fn due_run(&self, now: Timestamp) -> Timestamp {
        self.latest_run(now - DUE_AFTER)
    }

    /// Whether one of its runs may have started a snapshot at this time.
    pub fn is_on_time(&self, started: Timestamp) -> bool {
        started < self.latest_run(started) + DUE_AFTER
    }

    /// Whether a snapshot of our DLM policy counts for one of this schedule's runs.
    ///
    /// If somebody adds a schedule at the same time, DLM takes one snapshot for both, and names the schedule that keeps
    /// it longer (EBS user guide, "Policy schedules").
    pub fn has_taken(&self, snapshot: &Snapshot) -> bool {
        match snapshot.schedule() {
            Some(name @ (SCHEDULE_NAME | HOURLY_SCHEDULE_NAME)) => name == self.name,
            _ => self.is_on_time(snapshot.started),
        }
    }
}

/// A schedule as it is in a policy, and since when DLM is sure to run it.
#[derive(Clone, Copy, Debug)]
pub struct Timetable {
    pub schedule: SnapshotSchedule,
    /// When the policy was last modified, or else created.
    pub changed_at: Timestamp,
    /// The first run that DLM owes since then.
    pub due_from: Timestamp,
    /// Since when the schedule is known to have these times.
    pub times_since: Timestamp,
    /// The first run that DLM has owed before the change, if the times were the same.
    pub earlier_due_from: Option<Timestamp>,
}

/// What DLM had to do at the time of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expectation {
    Owed,
    /// The run was scheduled, but the policy has just changed.
    Excused,
    /// The schedule had other times then, or may have waited for its start time.
    Unscheduled,
}

impl Timetable {
    /// The timetable in a policy that was created and last modified at these times.
    ///
    /// AWS doesn't say whether a short interval begins before the start time, nor that a run survives a modification.
    /// So a schedule may wait for its start time, and skip the first run after a modification.
    pub fn new(schedule: SnapshotSchedule, created: Timestamp, modified: Timestamp) -> Self {
        let once_a_day = SnapshotSchedule { interval_hours: 24, ..schedule };
        let after_skipped = (modified > created).then(|| once_a_day.next_run(modified) + schedule.interval());
        let due_from = once_a_day.next_run(modified + STARTED_WITHIN).max(after_skipped.unwrap_or(modified));
        Self { schedule, changed_at: modified, due_from, times_since: modified, earlier_due_from: None }
    }

    /// A timetable that owes all its runs, as that of a policy that should run and doesn't.
    pub fn without_excuse(schedule: SnapshotSchedule) -> Self {
        let ever = Timestamp::UNIX_EPOCH;
        Self { schedule, changed_at: ever, due_from: ever, times_since: ever, earlier_due_from: None }
    }

    /// Adds when the schedule has taken snapshots. After its first run since the change, DLM owes all others.
    pub fn with_snapshots(self, times: impl Iterator<Item = Timestamp>) -> Self {
        let first = times.filter(|time| *time > self.changed_at + STARTED_WITHIN).min();
        Self { due_from: first.map_or(self.due_from, |at| self.due_from.min(self.schedule.next_run(at))), ..self }
    }

    /// Whether a run was due.
    pub fn expectation(&self, run: Timestamp) -> Expectation {
        let was_owed_before =
            self.earlier_due_from.is_some_and(|from| from <= run && run + STARTED_WITHIN < self.changed_at);
        let is_at_start_time = SnapshotSchedule { interval_hours: 24, ..self.schedule }.latest_run(run) == run;
        if run >= self.due_from || was_owed_before {
            Expectation::Owed
        } else if run > self.times_since && (is_at_start_time || run <= self.changed_at) {
            Expectation::Excused
        } else {
            Expectation::Unscheduled
        }
    }

    /// The runs that are at least 90 minutes past, newest first.
    pub fn past_runs(&self, now: Timestamp) -> impl Iterator<Item = Timestamp> + use<> {
        let schedule = self.schedule;
        (0..).map(move |back| schedule.due_run(now) - schedule.interval() * back)
    }

    /// The latest run that must have taken its snapshots by now. `None` if DLM owes none since the change.
    pub fn due_run(&self, now: Timestamp) -> Option<Timestamp> {
        self.past_runs(now).next().filter(|run| self.expectation(*run) == Expectation::Owed)
    }

    /// The first run that DLM owes after a moment.
    pub fn first_due_after(&self, moment: Timestamp) -> Timestamp {
        self.schedule.next_run(moment).max(self.due_from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dlm::read_time;

    #[test]
    fn a_run_is_due_after_ninety_minutes() {
        let schedule = |interval_hours, start_time| SnapshotSchedule {
            name: "",
            interval_hours,
            start_time: read_time(start_time).unwrap(),
            retain_count: 14,
        };
        for (schedule, now, due) in [
            (schedule(24, "06:00"), "2026-11-22T07:29:59Z", "2026-11-21T06:00:00Z"),
            (schedule(24, "06:00"), "2026-11-22T07:30:00Z", "2026-11-22T06:00:00Z"),
            (schedule(24, "06:00"), "2026-11-23T05:59:59Z", "2026-11-22T06:00:00Z"),
            (schedule(24, "23:30"), "2026-11-22T01:00:00Z", "2026-11-21T23:30:00Z"),
            (schedule(6, "01:15"), "2026-11-22T20:44:00Z", "2026-11-22T13:15:00Z"),
            (schedule(6, "01:15"), "2026-11-22T20:45:00Z", "2026-11-22T19:15:00Z"),
        ] {
            assert_eq!(schedule.due_run(now.parse().unwrap()).to_string(), due, "{now}");
        }
    }

    #[test]
    fn a_run_is_scheduled_since_the_schedule_has_its_times() {
        let time = |text: &str| format!("2026-11-{text}:00Z").parse::<Timestamp>().unwrap();
        // The policy was modified on the 20th at 06:05.
        for (interval_hours, has_same_times, run, expected) in [
            (24, true, "19T06:00", Expectation::Owed),
            (24, true, "20T06:00", Expectation::Excused),
            (24, false, "20T06:00", Expectation::Unscheduled),
            (24, false, "21T06:00", Expectation::Excused),
            (24, false, "22T06:00", Expectation::Owed),
            (6, true, "20T12:00", Expectation::Unscheduled),
        ] {
            let schedule =
                SnapshotSchedule { name: "", interval_hours, start_time: read_time("06:00").unwrap(), retain_count: 9 };
            let mut timetable = Timetable::new(schedule, time("01T00:00"), time("20T06:05"));
            if has_same_times {
                (timetable.times_since, timetable.earlier_due_from) = (time("01T00:00"), Some(time("01T06:00")));
            }
            assert_eq!(timetable.expectation(time(run)), expected, "{interval_hours} {has_same_times} {run}");
        }
    }

    #[test]
    fn a_modification_excuses_one_run() {
        let time = |text: &str| format!("2026-11-{text}:00Z").parse::<Timestamp>().unwrap();
        // The interval, the creation, the modification, a snapshot, and the first run that is due.
        for (interval_hours, created, modified, snapshot, due_from) in [
            (24, "20T12:00", "20T12:00", None, "21T06:00"),
            (24, "20T05:30", "20T05:30", None, "21T06:00"),
            (24, "01T00:00", "20T12:00", None, "22T06:00"),
            (24, "01T00:00", "20T05:30", None, "21T06:00"),
            (1, "01T00:00", "20T12:10", None, "21T07:00"),
            (1, "01T00:00", "20T12:10", Some("20T12:40"), "21T07:00"),
            (1, "01T00:00", "20T12:10", Some("20T14:02"), "20T15:00"),
        ] {
            let schedule =
                SnapshotSchedule { name: "", interval_hours, start_time: read_time("06:00").unwrap(), retain_count: 9 };
            let timetable = Timetable::new(schedule, time(created), time(modified));
            assert_eq!(timetable.with_snapshots(snapshot.map(time).into_iter()).due_from, time(due_from), "{modified}");
        }
    }
}
