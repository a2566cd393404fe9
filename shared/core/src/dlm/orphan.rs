//! Which of our snapshots DLM will never delete, and how long they must stay. The audit and `prune` both ask this.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};

use aws_sdk_dlm::types::Schedule;
use jiff::SignedDuration;

use super::policy::{Policies, retention_bounds};
use crate::cluster::tags::DLM_POLICY;
use crate::cluster::{Snapshot, SnapshotState, Volume, has_etcd_tag};
use crate::dlm::runs::STARTED_WITHIN;
use crate::dlm::{HOURLY_SCHEDULE_NAME, SCHEDULE_NAME};
use crate::ids::{SnapshotId, VolumeId};

/// How long `prune` keeps what no schedule has a retention for, unless a person names another age.
pub const LEFTOVERS_KEPT: SignedDuration = SignedDuration::from_hours(14 * 24);

/// A snapshot whose volume or schedule is gone, whose volume is no longer targeted, or that DLM has skipped.
#[derive(Clone, Copy, Debug)]
pub struct Orphan {
    /// Whether its schedule still exists. Then nobody can ask for a shorter retention.
    pub has_schedule: bool,
    /// The age up to which it stays.
    pub retention: SignedDuration,
}

impl Policies {
    /// Whether our policy, or a deleted one with our schedules, has taken this snapshot of an etcd or root volume.
    pub fn owns(&self, snapshot: &Snapshot) -> bool {
        let is_of_earlier_policy = snapshot.tags.get(DLM_POLICY).is_some_and(|id| !self.ids.contains(id))
            && matches!(snapshot.schedule(), Some(SCHEDULE_NAME | HOURLY_SCHEDULE_NAME));
        (self.is_of_present_policy(snapshot) || is_of_earlier_policy)
            && (has_etcd_tag(&snapshot.tags) || snapshot.is_of_root())
            && !snapshot.is_copy()
            && snapshot.state != SnapshotState::Archived
    }

    /// Those of our snapshots that DLM will never delete. `volume` looks up a volume, if it exists.
    pub fn orphans<'a>(
        &self,
        snapshots: &'a [Snapshot],
        volume: impl Fn(&VolumeId) -> Option<&'a Volume>,
    ) -> Vec<(&'a Snapshot, Orphan)> {
        let skipped = self.skipped(snapshots);
        let orphan =
            |one: &'a Snapshot| Some((one, self.orphan(one, volume(&one.volume_id), skipped.contains(&one.id))?));
        snapshots.iter().filter_map(orphan).collect()
    }

    /// The snapshots that DLM has passed over, as it does if one is still locked when its retention ends.
    ///
    /// The age alone doesn't show that, because a policy that has stopped keeps its last snapshots.
    fn skipped<'a>(&self, snapshots: &'a [Snapshot]) -> HashSet<&'a SnapshotId> {
        let mut skipped = HashSet::new();
        let Some(policy) = self.ours.first() else { return skipped };
        for schedule in policy.details.schedules() {
            let Some(retention) = longest_retention(schedule) else { continue };
            let count = schedule.retain_rule().and_then(|rule| rule.count()).unwrap_or(1).unsigned_abs() as usize;
            let mut by_volume: HashMap<&VolumeId, Vec<&Snapshot>> = HashMap::new();
            for one in
                snapshots.iter().filter(|one| one.schedule() == schedule.name() && self.is_of_present_policy(one))
            {
                by_volume.entry(&one.volume_id).or_default().extend(one.is_usable().then_some(one));
            }
            for mut all in by_volume.into_values() {
                all.sort_by_key(|one| Reverse(one.started));
                // DLM only applies a new retention in its next run.
                let Some(last_run) = all.first().map(|one| one.started).filter(|at| *at > policy.modified) else {
                    continue;
                };
                skipped
                    .extend(all.iter().skip(count).filter(|one| one.started + retention < last_run).map(|one| &one.id));
            }
        }
        skipped
    }

    fn orphan(&self, snapshot: &Snapshot, volume: Option<&Volume>, is_skipped: bool) -> Option<Orphan> {
        let cluster = snapshot.tags.cluster().filter(|_| self.owns(snapshot))?;
        let schedules = self.ours.iter().take(1).flat_map(|policy| policy.details.schedules());
        let named = schedules.filter(|schedule| snapshot.schedule().is_none_or(|name| schedule.name() == Some(name)));
        match named.map(|schedule| longest_retention(schedule).unwrap_or(SignedDuration::MAX)).max() {
            Some(retention) if self.is_of_present_policy(snapshot) => volume
                .is_none_or(|volume| is_skipped || volume.is_retired(&cluster) || !self.ours[0].targets(&volume.tags))
                .then_some(Orphan { has_schedule: true, retention }),
            // Until converge has created the policy again, nothing shows the retention.
            None if self.ours.is_empty() => Some(Orphan { has_schedule: false, retention: SignedDuration::MAX }),
            // If somebody deletes the policy by mistake, its snapshots stay as long as those of the new one.
            retention => {
                Some(Orphan { has_schedule: false, retention: retention.unwrap_or_default().max(LEFTOVERS_KEPT) })
            }
        }
    }

    pub fn is_of_present_policy(&self, snapshot: &Snapshot) -> bool {
        self.ours.first().is_some_and(|policy| snapshot.tags.get(DLM_POLICY) == Some(&policy.id))
    }
}

/// How long a schedule keeps a snapshot at most. `None` if it archives them, or counts the runs of a cron expression.
fn longest_retention(schedule: &Schedule) -> Option<SignedDuration> {
    let (_, longest) = retention_bounds(schedule).filter(|_| schedule.archive_rule().is_none())?;
    Some(longest + STARTED_WITHIN)
}
