//! Which of our snapshots DLM will never delete, and how long they must stay. The audit and `prune` both ask this.

use aws_sdk_dlm::types::{RetentionIntervalUnitValues, Schedule};
use etcd_backup_core::cluster::tags::{DLM_POLICY, cluster_of};
use etcd_backup_core::cluster::{Snapshot, SnapshotState, Volume, has_etcd_tag};
use etcd_backup_core::dlm::{HOURLY_SCHEDULE_NAME, SCHEDULE_NAME, STARTED_WITHIN};
use etcd_backup_core::lock::days;
use jiff::SignedDuration;

use super::Policies;

/// How long `prune` keeps what no schedule has a retention for, unless a person names another age.
pub const LEFTOVERS_KEPT: SignedDuration = SignedDuration::from_hours(14 * 24);

/// A snapshot whose volume or schedule is gone.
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

    /// `None` if the snapshot isn't ours, or if DLM will delete it. `volume` is its volume, if that exists.
    pub fn orphan(&self, snapshot: &Snapshot, volume: Option<&Volume>) -> Option<Orphan> {
        let cluster = cluster_of(&snapshot.tags).filter(|_| self.owns(snapshot))?;
        let schedules = self.ours.iter().take(1).flat_map(|policy| policy.details.schedules());
        let named = schedules.filter(|schedule| snapshot.schedule().is_none_or(|name| schedule.name() == Some(name)));
        match named.map(|schedule| longest_retention(schedule).unwrap_or(SignedDuration::MAX)).max() {
            Some(retention) if self.is_of_present_policy(snapshot) => volume
                .is_none_or(|volume| volume.is_retired(&cluster))
                .then_some(Orphan { has_schedule: true, retention }),
            // Until converge has created the policy again, nothing shows the retention.
            None if self.ours.is_empty() => Some(Orphan { has_schedule: false, retention: SignedDuration::MAX }),
            // If somebody deletes the policy by mistake, its snapshots stay as long as those of the new one.
            retention => {
                Some(Orphan { has_schedule: false, retention: retention.unwrap_or_default().max(LEFTOVERS_KEPT) })
            }
        }
    }

    fn is_of_present_policy(&self, snapshot: &Snapshot) -> bool {
        self.ours.first().is_some_and(|policy| snapshot.tags.get(DLM_POLICY) == Some(&policy.id))
    }
}

/// How long a schedule keeps a snapshot at most. `None` if it archives them, or counts the runs of a cron expression.
fn longest_retention(schedule: &Schedule) -> Option<SignedDuration> {
    let rule = schedule.retain_rule().filter(|_| schedule.archive_rule().is_none())?;
    let unit = match (rule.count(), rule.interval_unit()) {
        (Some(_), _) => SignedDuration::from_hours(schedule.create_rule()?.interval()?.into()),
        (_, Some(RetentionIntervalUnitValues::Days)) => days(1),
        (_, Some(RetentionIntervalUnitValues::Weeks)) => days(7),
        (_, Some(RetentionIntervalUnitValues::Months)) => days(31),
        _ => days(366),
    };
    Some(unit * rule.count().or(rule.interval())? + STARTED_WITHIN)
}
