//! The option `copy`: if the data can't be read or written, each member gets a volume from its own snapshot.

use std::collections::{BTreeMap, BTreeSet};

use etcd_backup_backups::eligible;
use etcd_backup_core::backup::{Backup, BackupWarning, Backups, Doubtful, TAKEN_TOGETHER};
use etcd_backup_core::cluster::{Cluster, Snapshot, SnapshotState, is_quorum};
use etcd_backup_core::event::Event;
use etcd_backup_core::ids::MemberKey;
use etcd_backup_core::record::Record;
use etcd_backup_core::restore::{Problem, Restore, Warning};
use itertools::{Itertools, chain};

use crate::tags::Origin;

/// The snapshot of each member.
pub type Copies = BTreeMap<MemberKey, Snapshot>;

/// Each member's newest completed snapshot that the event allows.
pub fn newest(event: &Event, snapshots: &[Snapshot], backups: &Backups) -> Copies {
    let eligible = eligible(backups, event.at);
    let is_history = |backup: Backup| backups.all.contains(&backup) && !eligible.all.contains(&backup);
    let allowed = snapshots.iter().filter(|snapshot| {
        let is_early_enough = event.at.is_none_or(|at| snapshot.started <= at);
        is_early_enough && snapshot.state == SnapshotState::Completed && !is_history(Backup::of_snapshot(snapshot))
    });
    Cluster::find(&event.cluster, &[], allowed)
        .snapshots
        .into_iter()
        .map(|(key, newest_first)| (key, newest_first[0].clone()))
        .collect()
}

/// Whether the newest snapshots may be copied although nobody has chosen them, and nobody can read them.
pub fn may_copy_unasked(etcd: &Cluster, restores: &Record<Restore>) -> bool {
    let has_all_members = etcd.members.values().flatten().all(|key| etcd.snapshots.contains_key(key));
    // If a member has had two volumes, the later one may have begun blank.
    let has_one_volume_each = etcd.snapshots.values().all(|own| own.iter().map(|one| &one.volume_id).all_equal());
    // A restore of an earlier state discards the newest snapshots, and a later one that is cancelled doesn't undo that.
    let mut last_restores = chain!(restores.latest(), restores.done().next_back());
    let may_be_discarded = last_restores.any(|restore| !restore.plan.event.wants_newest());
    has_all_members && has_one_volume_each && are_newest_of_one_run(etcd) && !may_be_discarded
}

/// Whether the members' newest completed snapshots were taken together. Otherwise old data could have the quorum.
fn are_newest_of_one_run(etcd: &Cluster) -> bool {
    let newest = etcd.snapshots.values().map(|own| own.iter().find(|one| one.state == SnapshotState::Completed));
    let times = newest.map(|snapshot| Some(snapshot?.started));
    matches!(times.minmax().into_option(), Some((Some(first), Some(last))) if last <= first + TAKEN_TOGETHER)
}

/// The snapshots that a restore has taken of the old volumes, by member.
///
/// If a member has several, the oldest one wins, because it is of the member's original volume.
pub fn of_rollback(mut snapshots: Vec<Snapshot>) -> Copies {
    snapshots.sort_by_key(|snapshot| snapshot.started);
    let with_member = |snapshot: Snapshot| Some((Origin::of(&snapshot.tags)?.member, snapshot));
    snapshots.into_iter().rev().filter_map(with_member).collect()
}

/// What is known against these snapshots, because somebody has read them before.
pub fn warnings(event: &Event, copies: &Copies, backups: &Backups) -> Vec<Warning> {
    let of_main = backups_of_main(copies);
    let unusable = backups.filter(|backup| of_main.contains(backup)).unusable(None);
    let mut warnings = Vec::new();
    if !unusable.is_empty() {
        warnings.push(Warning::CopiesNotGood(unusable));
    }
    // A copy isn't read, so the last backup that was read before it shows which cluster it has.
    let last_read = |copy: &Backup| backups.good().find(|(one, _)| one.at <= copy.at).map(|(one, _)| one);
    let is_history = |copy: &&Backup| {
        let is_before_choice = backups.accepted.as_ref().is_some_and(|accepted| copy.at <= accepted.since);
        !event.wants_newest() && is_before_choice && last_read(copy).is_some_and(|one| backups.is_foreign(one))
    };
    if let Some(copy) = of_main.iter().find(|copy| last_read(copy).is_some_and(|one| backups.is_doubtful(one))) {
        warnings.push(Warning::Backup(BackupWarning::Doubtful(Doubtful::new(copy))));
    } else if let Some(copy) = of_main.iter().find(is_history) {
        warnings.push(Warning::Backup(BackupWarning::OtherCluster { is_certain: backups.is_foreign(copy) }));
    }
    warnings
}

/// Checks that most members of `main` have a snapshot. Returns the newest of these, which counts as the backup.
pub fn check(copies: &Copies, members: &BTreeSet<MemberKey>, warnings: &mut Vec<Warning>) -> Result<Backup, Problem> {
    let has_copy = |key: &MemberKey| copies.contains_key(key);
    let (with, without): (Vec<_>, Vec<_>) = members.iter().cloned().partition(has_copy);
    let is_main = |key: &&MemberKey| key.is_main();
    let has_quorum = is_quorum(with.iter().filter(is_main).count(), members.iter().filter(is_main).count());
    let newest = backups_of_main(copies).into_iter().max_by_key(|backup| backup.at);
    let backup = match newest {
        Some(backup) if has_quorum => backup,
        _ => return Err(Problem::TooFewCopies(without)),
    };
    warnings.push(Warning::Copies);
    if !without.is_empty() {
        warnings.push(Warning::NoCopy(without));
    }
    Ok(backup)
}

fn backups_of_main(copies: &Copies) -> Vec<Backup> {
    let of_main = copies.iter().filter(|(key, _)| key.is_main());
    of_main.map(|(_, snapshot)| Backup::of_snapshot(snapshot)).collect()
}
