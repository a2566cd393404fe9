//! The option `copy`: if the data can't be read or written, each member gets a volume from its own snapshot.

use std::collections::{BTreeMap, BTreeSet};

use etcd_backup_aws::backups::Listing;
use etcd_backup_core::backup::Backup;
use etcd_backup_core::bail;
use etcd_backup_core::cluster::{Snapshot, SnapshotState, clusters};
use etcd_backup_core::error::Error;
use etcd_backup_core::ids::{MemberKey, SnapshotId};
use etcd_backup_core::restore_event::Event;
use etcd_backup_core::restore_record::{Record, Restore};
use etcd_backup_core::text::list;

use crate::decide::plan_outdated;

const WARNING: &str = "The volumes are copied as they are. A member whose copy is older than the others may never serve. \
                       Afterwards, every node must be replaced, because it ignores changes.";

/// The advice in errors to use this option.
pub fn offer(event: &Event) -> String {
    let copy = Event {
        copy: true,
        backup: event.named_restore().and(event.backup.clone()),
        ..event.clone()
    };
    format!(
        "If this can't be solved, copy the volumes as they are. Afterwards, all nodes must be replaced:\n{}",
        copy.command()
    )
}

/// Chooses the snapshots to copy, unless a plan has done that. The newest one of `main` counts as the backup.
pub fn choose(restore: &mut Restore, listing: &Listing, restores: &Record) -> Result<(), Error> {
    let (snapshots, backups) = (&listing.snapshots, &listing.backups);
    if restore.copies.is_empty() {
        restore.copies = snapshot_of_each_member(&restore.event, snapshots, restores);
    }
    let mut of_main = Vec::new();
    for (key, id) in &restore.copies {
        let Some(snapshot) = snapshots.iter().find(|snapshot| snapshot.id == *id) else {
            return Err(plan_outdated(
                restore,
                "has a snapshot that no longer exists",
            ));
        };
        of_main.extend(key.is_main().then(|| Backup::of_snapshot(snapshot)));
    }
    // Somebody may have read them before.
    if let Some(reasons) = backups
        .filter(|backup| of_main.contains(backup))
        .unusable(None)
    {
        restore.warnings.push(format!(
            "These snapshots aren't good. To copy older ones, add \"at\":\n{reasons}"
        ));
    }
    let doubtful = of_main.iter().find(|backup| backups.is_doubtful(backup));
    restore.warnings.extend(doubtful.map(Backup::doubt_warning));
    restore.backup = of_main.into_iter().max_by_key(|backup| backup.at);
    Ok(())
}

/// Each member's newest snapshot, or the one that the named restore has taken.
fn snapshot_of_each_member(
    event: &Event,
    snapshots: &[Snapshot],
    restores: &Record,
) -> BTreeMap<MemberKey, SnapshotId> {
    if let Some(named) = event.named_restore().and_then(|id| restores.find(&id)) {
        let saved = named.members.iter().filter_map(|(key, member)| {
            let saved = member
                .old
                .iter()
                .find_map(|id| named.saved.get(id)?.clone());
            Some((key.clone(), saved?))
        });
        return saved.collect();
    }
    let allowed = snapshots.iter().filter(|snapshot| {
        let is_early_enough = event.at.is_none_or(|at| snapshot.started <= at);
        is_early_enough && snapshot.state == SnapshotState::Completed
    });
    let etcd = clusters(&[], allowed).remove(&event.cluster);
    let of_members = etcd.unwrap_or_default().snapshots.into_iter();
    of_members
        .map(|(key, newest_first)| (key, newest_first[0].id.clone()))
        .collect()
}

/// Checks that most members of `main` have a snapshot to copy, and adds the warnings.
pub fn check(restore: &mut Restore, members: &BTreeSet<MemberKey>) -> Result<(), Error> {
    let has_copy = |key: &&MemberKey| restore.copies.contains_key(key);
    let (with, without): (Vec<_>, Vec<_>) = members.iter().partition(has_copy);
    let of_main = |keys: &[&MemberKey]| keys.iter().filter(|key| key.is_main()).count();
    let missing = format!("There is no snapshot of {}", list(&without));
    if of_main(&with) <= of_main(&without) {
        bail!(NoBackup, "{missing}, so etcd can't start from copies.");
    }
    restore.warnings.push(WARNING.to_owned());
    if !without.is_empty() {
        restore
            .warnings
            .push(format!("{missing}, so etcd starts without them."));
    }
    Ok(())
}
