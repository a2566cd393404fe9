//! Which runs of DLM were due, and which have left a snapshot. The findings, the table and the calendar all ask here.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::RangeInclusive;

use etcd_backup_core::cluster::tags::DLM_POLICY;
use etcd_backup_core::cluster::{Snapshot, is_quorum};
use etcd_backup_core::dlm::SnapshotSchedule;
use etcd_backup_core::ids::{MAIN, MemberKey, VolumeId};
use itertools::{Itertools, chain};
use jiff::Timestamp;

use crate::account::is_found;
use crate::cluster::AuditedCluster;
use crate::context::Context;

/// The scheduled times of the runs whose snapshots DLM should still have.
///
/// A run that wasn't due, such as one before the deployment, is in neither set.
#[derive(Debug, Default)]
pub struct Runs {
    pub taken: BTreeSet<Timestamp>,
    pub missing: BTreeSet<Timestamp>,
}

impl Runs {
    /// The runs of a schedule for a member. The snapshots of its earlier volumes count too.
    pub fn of_member(
        context: &Context,
        cluster: &AuditedCluster,
        schedule: &SnapshotSchedule,
        key: &MemberKey,
    ) -> Self {
        let present = cluster.etcd.volumes.get(key).map(|volumes| volumes[0]);
        let snapshots = cluster.snapshots_of(key);
        let with_snapshots = snapshots.iter().map(|snapshot| &snapshot.volume_id).dedup();
        let volumes = chain!(present.map(|volume| &volume.id), with_snapshots).unique();
        let times = volumes.map(|volume| snapshot_times(context, schedule, volume, snapshots)).collect_vec();
        let taken = BTreeSet::from_iter(times.iter().flatten().map(|time| schedule.latest_run(*time)));

        let due_run = schedule.due_run(context.now);
        let mut due = times.iter().filter_map(|times| proven_period(schedule, times)).collect_vec();
        if let (Some(volume), Some(policy)) = (present, context.account.policy())
            && context.schedules.contains(schedule)
        {
            let changed_at = volume.created.max(cluster.restored_at().unwrap_or_default());
            let first_run = schedule.latest_run(changed_at) + schedule.interval();
            let due_since = context.daily_since.filter(|_| *schedule == context.daily).unwrap_or(policy.modified);
            due.push(first_run.max(schedule.first_run_after(due_since))..=due_run);
        }

        // As soon as a run has begun, DLM may delete the snapshot of the oldest one.
        let newest = taken.last().map_or(due_run, |run| due_run.max(*run));
        let kept = (0..schedule.retain_count).map(|back| newest - schedule.interval() * back);
        let (taken, mut missing): (_, BTreeSet<_>) = kept.partition(|run| taken.contains(run));
        missing.retain(|run| *run <= due_run && due.iter().any(|period| period.contains(run)));
        Self { taken, missing }
    }

    /// The daily runs of a cluster. One is missing if most members of `main` lack its snapshot.
    pub fn of_main(context: &Context, cluster: &AuditedCluster) -> Self {
        let members = cluster.health.members(&MAIN.into());
        let all = members.iter().map(|member| Self::of_member(context, cluster, &context.daily, &member.key));
        let (taken, missing): (Vec<_>, Vec<_>) = all.map(|runs| (runs.taken, runs.missing)).unzip();
        let lacking = missing.into_iter().flatten().counts();
        let missing = BTreeSet::from_iter(lacking.keys().copied().filter(|run| is_quorum(lacking[run], members.len())));
        let taken = taken.into_iter().flatten().filter(|run| !missing.contains(run)).sorted().dedup();
        // While a run is under way, some members have its snapshot, and the others still have the oldest.
        let room = (context.daily.retain_count as usize).saturating_sub(missing.len());
        Self { taken: taken.tail(room).collect(), missing }
    }

    pub fn due(&self) -> usize {
        self.taken.len() + self.missing.len()
    }

    /// Whether over a quarter of what the schedule keeps is missing. Single snapshots fail from time to time, and a
    /// warning for each would teach people to ignore it. Test: `retention_wrong`.
    pub fn lacks_too_many(&self, schedule: &SnapshotSchedule) -> bool {
        self.missing.len() as i32 * 4 > schedule.retain_count
    }
}

impl fmt::Display for Runs {
    /// `11/14`, or `-` if no run was due yet.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.due() {
            0 => f.write_str("-"),
            due => write!(f, "{}/{due}", self.taken.len()),
        }
    }
}

/// When a schedule has taken the usable snapshots of a volume, oldest first. `found` has its member's snapshots.
///
/// One of another schedule only counts if a restore finds it, because `snapshot_tag_wrong` may not report it.
/// Test: `a_hidden_snapshot_of_another_schedule_is_no_run`.
fn snapshot_times(
    context: &Context,
    schedule: &SnapshotSchedule,
    volume: &VolumeId,
    found: &[&Snapshot],
) -> Vec<Timestamp> {
    // The daily runs stay due when our policy replaces another, so that one's snapshots count: all if it was deleted,
    // and otherwise those from before ours was created.
    // Test: `test_a_retired_policy_is_silent_while_its_snapshots_are_there`.
    let is_of_earlier_policy = |one: &Snapshot| {
        let is_before_ours = context.account.policy().is_some_and(|ours| one.started < ours.created);
        one.tags.get(DLM_POLICY).is_some_and(|id| is_before_ours || !context.account.policies.ids.contains(id))
    };
    // Snapshots from before the runs were due are left out, or a first deployment beside old snapshots would warn of
    // the days in between.
    let of_earlier_policies = found.iter().filter(|one| {
        one.volume_id == *volume
            && is_of_earlier_policy(one)
            && context.daily_since.is_some_and(|since| *schedule == context.daily && one.started > since)
    });
    let taken =
        chain!(context.taken_of(volume), of_earlier_policies).filter(|one| one.is_usable() && schedule.has_taken(one));
    let counted = taken.filter(|one| one.schedule() == Some(schedule.name) || is_found(one));
    counted.map(|snapshot| snapshot.started).sorted().collect()
}

/// The period in which the snapshots of a volume show that the schedule ran as it does now.
///
/// DLM doesn't tell what a policy was like before its last change. But it has no longer interval than a day, so a run was
/// due on each day between two snapshots, unless those are from another start time. Otherwise each change of the
/// policy would hide all earlier gaps. Test: `test_a_change_of_the_policy_does_not_resolve_lost_snapshots`.
fn proven_period(schedule: &SnapshotSchedule, times: &[Timestamp]) -> Option<RangeInclusive<Timestamp>> {
    let is_on_time = |time: &&Timestamp| schedule.latest_run(**time) > schedule.due_run(**time);
    let (first, last) = times.iter().rev().take_while(is_on_time).minmax().into_option()?;
    (schedule.interval_hours == 24).then_some(*first..=*last)
}
