//! The new volumes of members of the other etcd clusters, such as `events`.
//!
//! Their data is never restored, so their snapshots are only read to see whether the member has joined again.

use super::{Evidence, FILLED_WITHIN};
use crate::backup::{Backup, Backups, TAKEN_TOGETHER};
use crate::cluster::{Cluster, Volume};
use crate::ids::{MAIN, MemberKey};

/// The newest snapshot of each such volume, unless it was read, or an earlier one has a database.
pub fn unread_replacements(etcd: &Cluster, backups: &Backups) -> Vec<Backup> {
    let volumes = etcd.volumes.iter().flat_map(|(key, own)| own.iter().map(move |volume| (key, volume)));
    let unproven = volumes.filter(|(key, volume)| !matches!(evidence(key, volume, etcd, backups), Evidence::HasData));
    let newest = unproven.filter_map(|(key, volume)| snapshots_of(key, volume, etcd).find(|one| !one.is_pending));
    newest.filter(|snapshot| backups.is_unread(snapshot)).collect()
}

pub(super) fn evidence(key: &MemberKey, volume: &Volume, etcd: &Cluster, backups: &Backups) -> Evidence {
    let has_database = |one: Backup| {
        backups.lacks_kubernetes(&one) || backups.is_quarantined(&one) || backups.metadata(&one).is_some()
    };
    let is_still_blank = |one: Backup| one.at >= volume.created + FILLED_WITHIN && backups.is_damaged(&one);
    if !is_replacement(key, volume, etcd) || snapshots_of(key, volume, etcd).any(has_database) {
        Evidence::HasData
    } else if snapshots_of(key, volume, etcd).any(is_still_blank) {
        Evidence::StillBlank
    } else {
        Evidence::Inconclusive
    }
}

/// Whether such a volume has no snapshot that could show a database.
pub(super) fn lacks_snapshot(key: &MemberKey, volume: &Volume, etcd: &Cluster, backups: &Backups) -> bool {
    !key.is_main() && snapshots_of(key, volume, etcd).all(|one| one.is_pending || backups.is_damaged(&one))
}

/// Whether a blank volume has taken the place of another one. A new cluster, etcd cluster or member had none.
fn is_replacement(key: &MemberKey, volume: &Volume, etcd: &Cluster) -> bool {
    let has_older_volume = |is_meant: &dyn Fn(&MemberKey) -> bool| {
        let mut volumes = etcd.volumes.iter().filter(|(other, _)| is_meant(other)).flat_map(|(_, own)| own);
        volumes.any(|other| other.created + TAKEN_TOGETHER < volume.created)
    };
    let had_snapshot = || etcd.snapshots.get(key).is_some_and(|own| own.iter().any(|one| one.started < volume.created));
    let is_old_member = || {
        has_older_volume(&|other| other.etcd_cluster == key.etcd_cluster)
            && has_older_volume(&|other| *other == MemberKey::new(MAIN, &key.member))
    };
    !key.is_main() && !volume.is_from_snapshot && has_older_volume(&|_| true) && (had_snapshot() || is_old_member())
}

/// Newest first.
fn snapshots_of(key: &MemberKey, volume: &Volume, etcd: &Cluster) -> impl Iterator<Item = Backup> {
    let of_member = etcd.snapshots.get(key).into_iter().flatten();
    of_member.filter(|one| one.volume_id == volume.id).map(|one| Backup::of_snapshot(one))
}
