//! Decides whether a plan may be applied although nobody has read it.

use etcd_backup_core::backup::{Backup, STALE_AFTER, Verification};
use etcd_backup_core::cluster::SnapshotState::Pending;
use etcd_backup_core::restore::Hold;
use etcd_backup_core::state::ClusterState;
use jiff::Timestamp;

use super::situation::Situation;

/// The first reason to hold a plan. Those that only stop the event come last.
pub fn first(situation: &Situation, state: &ClusterState, backup: &Backup, began_at: Timestamp) -> Option<Hold> {
    if situation.backups.is_accepted_unreadable() {
        return Some(Hold::AcceptedUnreadable);
    }
    if *state != ClusterState::Lost {
        let mut of_main = situation.volumes().into_iter().filter(|(key, _)| key.is_main()).flat_map(|(_, all)| all);
        let with_data = of_main.find(|volume| !volume.is_staged());
        return Some(with_data.map_or(Hold::OtherVolume, |volume| Hold::Volume(volume.id.clone())));
    }
    if situation.event.wants_newest() && !situation.event.copy && may_miss_newer_backup(situation, backup) {
        return Some(Hold::UnreadBackups);
    }
    let mut of_main =
        situation.cluster().snapshots.into_iter().filter(|(key, _)| key.is_main()).flat_map(|(_, all)| all);
    let unread = of_main.find(|snapshot| {
        snapshot.started >= backup.at && (snapshot.state == Pending || snapshot.started >= began_at)
    })?;
    Some(Hold::PendingSnapshot(unread.id.clone()))
}

/// Whether the state store couldn't be listed, or a backup that is clearly newer than the chosen one couldn't be read.
fn may_miss_newer_backup(situation: &Situation, chosen: &Backup) -> bool {
    let (store, backups) = (&situation.inventory.state_store, &situation.backups);
    // A failed download is a failure too, but then the cluster's files were found.
    let is_unlisted = store.failure.is_some() && store.found_in.is_empty();
    // Otherwise one member's unreadable snapshot of the same run would hold up a restore.
    let mut newer = backups.all.iter().filter(|other| other.at > chosen.at + STALE_AFTER);
    is_unlisted || newer.any(|other| matches!(backups.known.get(&other.id), Some(Verification::Unreadable(_))))
}
