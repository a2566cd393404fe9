//! Finds out whether the backups have all data of the volumes on which etcd has stopped.

use etcd_backup_core::backup::{Backup, BackupSource, RENEWED_WITHIN};
use etcd_backup_core::health::Health;
use etcd_backup_core::ids::VolumeId;
use etcd_backup_core::restore::{Hold, Plan};
use etcd_backup_core::state::{ClusterState, VolumeFault};
use itertools::{Itertools, chain};
use jiff::Timestamp;

use super::situation::Situation;

/// A survivor of which no snapshot was read that began after etcd had stopped. Copies are never read.
pub fn without_snapshot<'a>(plan: &Plan, situation: &Situation, health: &'a Health) -> Option<&'a VolumeId> {
    let (backups, survivors) = (&situation.backups, health.survivors().collect_vec());
    let stopped_by = stopped_by(plan, situation, &survivors);
    let is_read = |one: &Backup| backups.metadata(one).is_some() || backups.is_damaged(one) || plan.event.copy;
    let is_enough = |one: &&Backup| !one.is_pending && is_read(one) && stopped_by.is_some_and(|at| one.at >= at);
    let has_snapshot = |id: &VolumeId| backups.all.iter().filter(is_enough).any(|one| is_of(one, id));
    survivors.iter().copied().find(|id| plan.event.wants_newest() && !has_snapshot(id))
}

/// The earliest time at which etcd is known to have stopped for good.
///
/// A survivor's snapshot shows that by its old Leases. Data without Leases needs an earlier plan that has seen the loss.
fn stopped_by(plan: &Plan, situation: &Situation, survivors: &[&VolumeId]) -> Option<Timestamp> {
    let backups = &situation.backups;
    let is_of_survivor = |one: &Backup| survivors.iter().any(|id| is_of(one, id));
    // A node that has come since may have ended an earlier outage.
    let attachments = survivors.iter().filter_map(|id| situation.inventory.volume(id)?.attachment.as_ref());
    let attached_at = attachments.map(|attachment| attachment.since).max();
    let of_survivors =
        || backups.good().filter(|(one, _)| is_of_survivor(one)).map(|(one, data)| (one, data.state_at(one.at)));
    // The Leases of a member that was cut off are old while the others run on.
    let newest = of_survivors().map(|(_, state_at)| state_at).max();
    let at_rest =
        of_survivors().filter(|(one, state_at)| *state_at < one.at && Some(*state_at + RENEWED_WITHIN) >= newest);
    let by_leases = at_rest.map(|(one, _)| one.at).filter(|at| Some(*at) >= attached_at);

    let lost = |state: &ClusterState| match state {
        ClusterState::NoQuorum(down) => Some(
            down.iter().filter(|(_, fault)| **fault != VolumeFault::Detached).map(|(key, _)| key.clone()).collect_vec(),
        ),
        _ => None,
    };
    let has_seen_loss = |earlier: &&Plan| {
        // Stopped nodes keep their volumes, so only the hold shows that an earlier plan has seen them.
        lost(&plan.state) == lost(&earlier.state)
            && (lost(&plan.state).is_some() || matches!(earlier.hold, Some(Hold::Survivor(_))))
            && survivors.iter().all(|id| earlier.has_volume(id))
    };
    // The times of snapshots only have seconds.
    let by_plans = situation.earlier_plans.iter().filter(has_seen_loss).map(|earlier| earlier.made_at.as_second());
    let by_plans = by_plans.filter_map(|second| Timestamp::from_second(second).ok());

    // Without Leases, a survivor's snapshot doesn't show whether etcd ran.
    let telling = backups.good().filter(|(one, data)| !is_of_survivor(one) || data.has_leases);
    let ran_at =
        telling.filter(|(one, _)| !one.is_from_future(plan.began_at)).map(|(one, data)| data.state_at(one.at)).max();
    chain!(by_leases, by_plans).filter(|at| Some(*at + RENEWED_WITHIN) >= ran_at).min()
}

fn is_of(backup: &Backup, volume: &VolumeId) -> bool {
    matches!(&backup.source, BackupSource::Volume(id) if id == volume)
}
