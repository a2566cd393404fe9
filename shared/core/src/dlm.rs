//! The rules about Data Lifecycle Manager (DLM). This file has the names of our policy, its schedules, and what stops it.

pub mod clean_up;
mod consent;
pub mod ledger;
mod orphan;
mod policy;
pub mod runs;

use jiff::SignedDuration;
use jiff::civil::Time;
use serde::{Deserialize, Serialize};

pub use self::consent::{AwaitedChange, Destination, may_shorten_retention};
pub use self::orphan::{LEFTOVERS_KEPT, Orphan};
pub use self::policy::{
    ENABLED, ERROR, MANAGED_BY, Policies, Policy, Stop, duplicate_keys, duplicate_tags, is_ours, our_schedule, pairs,
    target_keys, targets,
};
use crate::advice::{Advice, advice};
use crate::cluster::delete_tags;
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

/// One of our two schedules.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum ScheduleKind {
    /// The main schedule, whichever interval it has.
    Daily,
    Hourly,
}

impl ScheduleKind {
    /// Its name in the policy.
    pub fn name(self) -> &'static str {
        match self {
            Self::Daily => SCHEDULE_NAME,
            Self::Hourly => HOURLY_SCHEDULE_NAME,
        }
    }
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

    pub fn kind(&self) -> ScheduleKind {
        if self.name == HOURLY_SCHEDULE_NAME { ScheduleKind::Hourly } else { ScheduleKind::Daily }
    }

    /// The time between two runs.
    pub fn interval(&self) -> SignedDuration {
        SignedDuration::from_hours(self.interval_hours.into())
    }
}

/// What to do about a DLM policy that takes snapshots of etcd volumes and isn't ours. It ends with a command.
pub fn keep_or_adopt(shell: &Shell, id: &str) -> Advice {
    let update = shell.aws("dlm update-lifecycle-policy").option("--policy-id", id);
    advice!(
        "Keep {id} as it is, or let converge manage it. If other volumes need the policy, keep it as it is. To let \
         converge manage the policy, give it the right description, and see what would change:"
    )
    .command(update.option("--description", DLM_POLICY_DESCRIPTION))
    .command(shell.converge())
}

/// Whether the stack's policy has a schedule with this name.
pub fn is_our_schedule(name: &str) -> bool {
    matches!(name, SCHEDULE_NAME | HOURLY_SCHEDULE_NAME)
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
    /// The id of the policy that it stops, if that is somebody else's, and only takes some of the clusters.
    pub other_policy: Option<String>,
}

impl DuplicateTag {
    /// Names the tag and its volumes.
    pub fn problem(&self) -> String {
        let (id, reach) =
            self.other_policy.as_ref().map_or((String::new(), ", for all clusters"), |id| (format!(" {id}"), ""));
        format!(
            "The tag {} is on {}, and the DLM policy{id} also adds it to snapshots. So DLM stops the policy at each \
             run{reach}. Enabling it again doesn't help.",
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
    fn start_times_have_two_digits_each() {
        for wrong in ["6:00", "06:0", "24:00", "06:60", "0600", "+6:00", "06:00:00", ""] {
            assert_eq!(read_time(wrong), None, "{wrong}");
        }
        assert_eq!(read_time("23:59"), Some(Time::constant(23, 59, 0, 0)));
    }
}
