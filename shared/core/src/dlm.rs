//! The policy of Data Lifecycle Manager (DLM): its names, and when it takes snapshots.
//!
//! All times are in UTC. Runs are at the same times every day, because each interval divides a day evenly.

use jiff::civil::Time;
use jiff::{SignedDuration, Timestamp};

use crate::advice::{Advice, advice};
use crate::cluster::{Snapshot, delete_tags};
use crate::format::{sanitize, short_list};
use crate::ids::VolumeId;
use crate::shell::Shell;

/// The description by which converge finds the DLM policy.
pub const DLM_POLICY_DESCRIPTION: &str = "etcd data lifecycle policy";
/// The name of the DLM policy's main schedule.
pub const SCHEDULE_NAME: &str = "Daily 2 week etcd snapshots";
pub const HOURLY_SCHEDULE_NAME: &str = "Hourly etcd snapshots";
/// The largest number of schedules in a DLM policy.
pub const SCHEDULES_MAX: usize = 4;

/// DLM starts the snapshots of a run within this time.
pub const STARTED_WITHIN: SignedDuration = SignedDuration::from_hours(1);
/// DLM runs at least once a day, and up to an hour late. converge notices a stop within another hour.
pub const NEXT_RUN_WITHIN: SignedDuration = SignedDuration::from_hours(26);
/// A run is due 90 minutes after its scheduled time. DLM starts within an hour, and the snapshots of a large account
/// take some time.
const DUE_AFTER: SignedDuration = SignedDuration::from_mins(90);

/// The intervals, in hours, that DLM accepts (DLM API reference, `CreateRule`).
pub const INTERVALS_HOURS: [i32; 8] = [1, 2, 3, 4, 6, 8, 12, 24];

/// The format of a time of day in DLM: `06:00`.
pub const TIME_FORMAT: &str = "%H:%M";

/// Reads a time of day in the format of DLM.
pub fn read_time(text: &str) -> Option<Time> {
    let time = Time::strptime(TIME_FORMAT, text).ok()?;
    // The parser also accepts 6:00.
    (time.strftime(TIME_FORMAT).to_string() == text).then_some(time)
}

/// A schedule of the DLM policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotSchedule {
    /// Its name in the policy, and in a tag of each of its snapshots.
    pub name: &'static str,
    /// Hours between runs; one of [`INTERVALS_HOURS`].
    pub interval_hours: i32,
    /// The time of day of one of the runs.
    pub start_time: Time,
    /// How many of its snapshots DLM keeps of each volume.
    pub retain_count: i32,
}

impl SnapshotSchedule {
    /// The hourly schedule beside this one.
    pub fn hourly(&self, retain_count: i32) -> Self {
        // If two schedules of a policy coincide, DLM only takes one snapshot (EBS user guide).
        let start_time = self.start_time.wrapping_add(SignedDuration::from_mins(30));
        Self { name: HOURLY_SCHEDULE_NAME, interval_hours: 1, start_time, retain_count }
    }

    /// The time between two runs.
    pub fn interval(&self) -> SignedDuration {
        SignedDuration::from_hours(self.interval_hours.into())
    }

    /// The scheduled time of the latest run at or before a moment.
    pub fn latest_run(&self, moment: Timestamp) -> Timestamp {
        let start = self.start_time.duration_since(Time::midnight()).as_secs();
        let since_run = (moment.as_second() - start).rem_euclid(self.interval().as_secs());
        Timestamp::from_second(moment.as_second() - since_run).unwrap_or(Timestamp::MIN)
    }

    /// The scheduled time of the latest run that is at least 90 minutes past.
    pub fn due_run(&self, now: Timestamp) -> Timestamp {
        self.latest_run(now - DUE_AFTER)
    }

    /// Whether a snapshot of our DLM policy counts for one of this schedule's runs.
    ///
    /// If somebody adds a schedule at the same time, DLM takes one snapshot for both, and names the schedule that keeps
    /// it longer (EBS user guide, "Policy schedules").
    pub fn has_taken(&self, snapshot: &Snapshot) -> bool {
        match snapshot.schedule() {
            Some(name @ (SCHEDULE_NAME | HOURLY_SCHEDULE_NAME)) => name == self.name,
            _ => snapshot.started < self.latest_run(snapshot.started) + DUE_AFTER,
        }
    }

    /// The first run that DLM is sure to make after the policy was created or changed.
    ///
    /// AWS doesn't say whether a schedule with a short interval begins before its start time.
    pub fn first_run_after(&self, change: Timestamp) -> Timestamp {
        let once_a_day = Self { interval_hours: 24, ..*self };
        once_a_day.latest_run(change + STARTED_WITHIN) + once_a_day.interval()
    }
}

/// What to do about a DLM policy that takes snapshots of etcd volumes and isn't ours. It ends with a command.
pub fn keep_or_adopt(shell: &Shell, id: &str) -> Advice {
    let update = shell.aws("dlm update-lifecycle-policy").option("--policy-id", id);
    advice!(
        "Keep {id} as it is, or let converge manage it, unless it is needed for other volumes. For that, give it the \
         right description, and see what would change:"
    )
    .command(update.option("--description", DLM_POLICY_DESCRIPTION))
    .command(shell.converge())
}

/// A tag that stops a DLM policy: a schedule copies it from volumes, and also adds a tag with its key.
///
/// DLM accepts such a policy. Its next run takes no snapshots, and ends in the state `ERROR` with "Duplicate tag key".
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DuplicateTag {
    pub key: String,
    pub volumes: Vec<VolumeId>,
    /// Whether control-plane nodes, kops or the policy find the volumes by it.
    pub is_needed: bool,
}

impl DuplicateTag {
    /// Names the tag and its volumes.
    pub fn problem(&self) -> String {
        format!(
            "The tag {} is on {}, and the DLM policy also adds it to snapshots. So DLM stops the policy at each run, \
             for all clusters. Enabling it again doesn't help.",
            sanitize(&self.key),
            short_list(&self.volumes, 10)
        )
    }

    /// What to do. It ends with a command if the volumes can do without the tag.
    pub fn next_step(&self, shell: &Shell) -> Advice {
        let key = sanitize(&self.key);
        let change_policy = format!(
            "take {key} out of TagsToAdd: in the stack's parameter if it is there, and otherwise in the DLM policy"
        );
        if self.is_needed {
            return advice!("The volumes need this tag. So {change_policy}.");
        }
        advice!(
            "If {key} is in the cloudLabels of kops's spec, kops puts it back on the volumes. In that case, remove it \
             there too, or {change_policy}. To remove the tag from the volumes:"
        )
        .command(delete_tags(shell, &self.volumes, std::slice::from_ref(&self.key)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
    fn start_times_have_two_digits_each() {
        for wrong in ["6:00", "06:0", "24:00", "06:60", "0600", "+6:00", "06:00:00", ""] {
            assert_eq!(read_time(wrong), None, "{wrong}");
        }
        assert_eq!(read_time("23:59"), Some(Time::constant(23, 59, 0, 0)));
    }
}
