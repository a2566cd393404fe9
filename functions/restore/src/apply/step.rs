//! Decides the next step of a restore.
//!
//! A control-plane node that finds no etcd volume waits for one (etcd-manager, `pkg/volumes/boot.go`). Therefore etcd
//! starts when the new volumes get their tags.

use std::collections::{BTreeMap, BTreeSet};

use etcd_backup_core::backup::Backup;
use etcd_backup_core::cluster::tags::{NAME, Tags, UNUSED};
use etcd_backup_core::cluster::{SnapshotState, Volume, VolumeState, has_etcd_tag, is_quorum};
use etcd_backup_core::ids::{EtcdClusterName, MAIN, MemberKey};
use etcd_backup_core::restore::{Creation, Leftovers, Problem, Restore, Stage, Step, Wait};
use etcd_backup_core::settings::Settings;
use etcd_backup_core::state_store::SPEC;
use jiff::{SignedDuration, Timestamp};

use crate::inventory::Inventory;
use crate::obstacles::check_duplicates;
use crate::tags::Origin;

/// EC2 may not show a new volume or snapshot at once. If it isn't shown after this time, it no longer exists.
const SHOWN_AFTER: SignedDuration = SignedDuration::from_mins(5);
/// EC2 deletes a new volume if it can't use the KMS key. One that it has shown, and then not for this time, is gone.
const VANISHED_AFTER: SignedDuration = SignedDuration::from_secs(30);
/// EC2 nearly always lists a new volume or snapshot after this time. A cancelled restore waits this long for them.
const USUALLY_SHOWN_AFTER: SignedDuration = SignedDuration::from_secs(15);
/// After this time without progress, a restore stops waiting for the last control-plane nodes, for kops's backups, or
/// for a deletion.
const WAIT_MAX: SignedDuration = SignedDuration::from_mins(10);
/// The longest wait for etcd, because control-plane nodes that are replaced again and again look like progress.
///
/// It is longer than the two hours for which a problem can stop a restore.
const STARTING_MAX: SignedDuration = SignedDuration::from_mins(150);

/// Decides the next step from the record, the cluster's resources, and the time.
///
/// # Errors
///
/// If control-plane nodes would find a volume that the restore doesn't know, and that no other restore has made.
pub fn next(restore: &Restore, inventory: &Inventory, settings: &Settings, now: Timestamp) -> Result<Step, Problem> {
    if let Some((_, cancelled_at)) = restore.cancelled {
        return Ok(clean_up(restore, inventory, cancelled_at, now));
    }
    if !restore.is_drill {
        if let Some(step) = meet_other_restores(restore, inventory) {
            return Ok(step);
        }
        let is_own = |id: &_| restore.has_volume(id);
        check_duplicates(&restore.plan, inventory, is_own, settings)?;
    }
    let step = create_volumes(restore, inventory, now)
        .or_else(|| hide_old_volumes(restore, inventory))
        .or_else(|| terminate_control_plane(restore, inventory))
        .or_else(|| snapshot_old_volumes(restore, inventory))
        .or_else(|| restore.start_etcd(&inventory.volumes))
        .unwrap_or_else(|| await_etcd(restore, inventory, now));
    Ok(step)
}

/// The next step of a cancelled restore. Its inventory has only what has the tag [`UNUSED`] with its own id.
fn clean_up(restore: &Restore, inventory: &Inventory, cancelled_at: Timestamp, now: Timestamp) -> Step {
    let left = leftovers(restore, inventory);
    let is_stuck = restore.step == Some(Step::Delete(left.clone())) && now >= restore.progressed_at + WAIT_MAX;
    if is_stuck || left.is_empty() && now >= cancelled_at + USUALLY_SHOWN_AFTER {
        Step::End(left)
    } else {
        Step::Delete(left)
    }
}

/// The volumes and snapshots that a restore may delete.
pub fn leftovers(restore: &Restore, inventory: &Inventory) -> Leftovers {
    let is_own = |tags: &Tags| tags.get(UNUSED).map(String::as_str) == Some(restore.id().as_str());
    let volumes = inventory.volumes.iter().filter(|volume| is_own(&volume.tags));
    // A snapshot that a restore has written has no source volume, so it looks like a copy.
    let written = inventory.snapshots.iter().filter(|snapshot| snapshot.is_copy());
    let snapshots = written.filter(|snapshot| is_own(&snapshot.tags));
    Leftovers {
        volumes: volumes.map(|volume| volume.id.clone()).collect(),
        snapshots: snapshots.map(|snapshot| snapshot.id.clone()).collect(),
    }
}

/// Of two restores of a cluster, the later one wins. They may have no record in common, so only their volumes tell.
fn meet_other_restores(restore: &Restore, inventory: &Inventory) -> Option<Step> {
    let mut superseded = BTreeMap::new();
    for volume in inventory.volumes.iter().filter(|volume| !restore.has_volume(&volume.id)) {
        match Origin::of(&volume.tags) {
            // The answer to `CreateVolume` was lost. The call is idempotent, so the next attempt gets this volume.
            Some(origin) if origin.restore == *restore.id() && restore.new_volume(&origin.member).is_none() => {}
            Some(origin) if (origin.started_at, &origin.restore) > (restore.started_at, restore.id()) => {
                return Some(Step::GiveUp);
            }
            Some(origin) => {
                superseded.insert(volume.id.clone(), origin.member);
            }
            // kops only creates blank volumes, so another restore has made this one, and has started etcd on it.
            None if volume.is_from_snapshot && restore.plan.control_plane_finds(volume) => {
                return Some(Step::GiveUp);
            }
            None => {}
        }
    }
    (!superseded.is_empty()).then_some(Step::TakeOver(superseded))
}

/// The next step until all new volumes exist. These steps change nothing that the cluster uses.
fn create_volumes(restore: &Restore, inventory: &Inventory, now: Timestamp) -> Option<Step> {
    if let Some(unwritten) = members_where(restore, |new| new.snapshot.is_none()) {
        return Some(Step::Write(unwritten));
    }
    if let Some(failed) = members_where(restore, |new| has_failed(restore, new, inventory, now)) {
        return Some(Step::ReportFailed(failed));
    }
    let is_pending =
        |new: &Creation| new.id.is_none() && snapshot_state(new, inventory) != Some(SnapshotState::Completed);
    if let Some(pending) = members_where(restore, is_pending) {
        return Some(Step::Wait(Wait::Snapshots(pending)));
    }
    if let Some(mut unverified) = members_where(restore, |new| new.unverified.is_some()) {
        return unverified.pop_first().map(Step::ReadBack);
    }
    if let Some(uncreated) = members_where(restore, |new| new.id.is_none()) {
        return Some(Step::Create(uncreated));
    }
    let creating = members_where(restore, |new| !volume_of(new, inventory).is_some_and(is_usable));
    creating.map(|creating| Step::Wait(Wait::Volumes(creating)))
}

/// The next step until control-plane nodes find no old volume, and the new ones can't be deleted.
fn hide_old_volumes(restore: &Restore, inventory: &Inventory) -> Option<Step> {
    let is_unused = |new: &Volume| new.tags.contains_key(UNUSED);
    if let Some(unused) = inventory.ids_where(restore.new_volumes(), is_unused) {
        return Some(Step::RemoveUnusedTag(unused));
    }
    // A volume gets no `Name` if its other tags reach EC2's limit of 50.
    let named = restore
        .plan
        .new_volumes()
        .filter(|(_, new)| new.tags.contains_key(NAME))
        .filter_map(|(key, _)| restore.new_volume(key));
    if let Some(unnamed) = inventory.ids_where(named, |new| !new.tags.contains_key(NAME)) {
        return Some(Step::AddName(unnamed));
    }
    inventory.ids_where(restore.old_volumes(), |old| has_etcd_tag(&old.tags)).map(Step::Untag)
}

/// The next step until all old control-plane nodes are gone.
fn terminate_control_plane(restore: &Restore, inventory: &Inventory) -> Option<Step> {
    let Some(mut old_nodes) = restore.control_plane_nodes.clone() else {
        let all = inventory.control_plane_nodes.keys().cloned().collect();
        return Some(Step::RecordControlPlane(all));
    };
    // A control-plane node with an old volume must be terminated, too, even if it was launched later.
    let holder = |id| Some(inventory.volume(id)?.attachment.clone()?.instance);
    old_nodes.extend(restore.old_volumes().filter_map(holder));
    old_nodes.retain(|node| inventory.control_plane_nodes.contains_key(node));
    let mut running = old_nodes.clone();
    running.retain(|node| !inventory.control_plane_nodes[node].is_terminating);
    if !running.is_empty() {
        return Some(Step::Terminate(running));
    }
    (!old_nodes.is_empty()).then_some(Step::Wait(Wait::Termination(old_nodes)))
}

/// The next step until there is a rollback.
fn snapshot_old_volumes(restore: &Restore, inventory: &Inventory) -> Option<Step> {
    let unsaved = restore
        .plan
        .members
        .iter()
        .filter(|(key, _)| key.is_main())
        .flat_map(|(_, member)| &member.old)
        .filter(|id| !restore.rollback.contains_key(id));
    // While etcd starts, old volumes lose the tag of their restore. A staged one would then seem to have data.
    if restore.stage == Stage::StartingEtcd {
        return None;
    }
    let has_data = |old: &Volume| is_usable(old) && !old.is_staged();
    inventory.ids_where(unsaved, has_data).map(Step::Snapshot)
}

/// The next step until etcd is healthy. etcd-manager backs up each etcd cluster within a minute after it has started.
fn await_etcd(restore: &Restore, inventory: &Inventory, now: Timestamp) -> Step {
    let has_waited = matches!(restore.step, Some(Step::Wait(Wait::Attachment(_) | Wait::Backups(_))));
    let gives_up_at = (restore.progressed_at + WAIT_MAX).min(restore.stage_began_at + STARTING_MAX);
    let is_late = has_waited && now >= gives_up_at;
    let unattached = unattached(restore, inventory);
    let mut backups = backups_since_start(restore, inventory, now);
    // Without backups that could show a failure, only a quorum of attached volumes ends the restore.
    let awaits_nodes = !unattached.is_empty() && (!is_late || backups.is_empty() && !has_quorum(restore, &unattached));
    let silent: BTreeSet<EtcdClusterName> =
        backups.iter().filter(|(_, backup)| backup.is_none()).map(|(name, _)| name.clone()).collect();
    let is_s3_down = inventory.state_store.outage().is_some() && restore.plan.data.is_some();
    match backups.remove(&MAIN.into()).flatten() {
        // etcd only needs most of its members, so this doesn't wait for the last node.
        Some(backup) if silent.is_empty() && !restore.has_read_backup => Step::Confirm(backup),
        _ if awaits_nodes && restore.healthy != Some(false) => Step::Wait(Wait::Attachment(unattached)),
        _ if restore.has_read_backup => Step::Finish { silent: BTreeSet::new() },
        _ if !is_late && !silent.is_empty() => Step::Wait(Wait::Backups(silent)),
        _ if !is_late && is_s3_down => Step::Wait(Wait::Backups([MAIN.into()].into())),
        _ => Step::Finish { silent },
    }
}

/// The members whose new volume no control-plane node has attached.
pub fn unattached(restore: &Restore, inventory: &Inventory) -> BTreeSet<MemberKey> {
    let is_attached = |new: &Creation| {
        volume_of(new, inventory).is_some_and(|new| inventory.attachment_to_control_plane(new).is_some())
    };
    members_where(restore, |new| !is_attached(new)).unwrap_or_default()
}

/// Whether most members of `main` have their volumes.
///
/// The other etcd clusters may be guessed from snapshots, so control-plane nodes may never look for their volumes.
fn has_quorum(restore: &Restore, unattached: &BTreeSet<MemberKey>) -> bool {
    let main = restore.volumes.keys().filter(|key| key.is_main());
    is_quorum(main.clone().filter(|key| !unattached.contains(key)).count(), main.count())
}

/// The etcd clusters that kops will back up, each with its newest backup since etcd was started.
///
/// Empty if `main` gets none.
fn backups_since_start(
    restore: &Restore,
    inventory: &Inventory,
    now: Timestamp,
) -> BTreeMap<EtcdClusterName, Option<Backup>> {
    let mut newest = BTreeMap::new();
    for name in restore.plan.etcd_clusters() {
        if let Some(store) = inventory.state_store.backup_store(name)
            && store.files.contains(SPEC)
        {
            let is_new = |backup: &Backup| backup.at > restore.stage_began_at;
            newest.insert(name.clone(), store.newest_backup(now).map(Backup::of_kops).filter(is_new));
        }
    }
    if restore.plan.data.is_none() || !newest.contains_key(&MAIN.into()) {
        newest.clear();
    }
    newest
}

fn is_usable(volume: &Volume) -> bool {
    volume.state == VolumeState::Usable
}

/// The members whose new volumes meet a condition. `None` if there are none.
fn members_where(restore: &Restore, condition: impl Fn(&Creation) -> bool) -> Option<BTreeSet<MemberKey>> {
    let keys: BTreeSet<MemberKey> =
        restore.volumes.iter().filter(|(_, new)| condition(new)).map(|(key, _)| key.clone()).collect();
    (!keys.is_empty()).then_some(keys)
}

/// The new volume, if EC2 shows it.
pub fn volume_of<'a>(new: &Creation, inventory: &'a Inventory) -> Option<&'a Volume> {
    inventory.volume(new.id.as_ref()?)
}

fn snapshot_state(new: &Creation, inventory: &Inventory) -> Option<SnapshotState> {
    let snapshot = inventory.snapshots.iter().find(|snapshot| Some(&snapshot.id) == new.snapshot.as_ref())?;
    Some(snapshot.state)
}

/// Whether a new volume or its snapshot has failed or no longer exists.
fn has_failed(restore: &Restore, new: &Creation, inventory: &Inventory, now: Timestamp) -> bool {
    let has_error = match new.id {
        Some(_) => volume_of(new, inventory).map(|volume| volume.state == VolumeState::Error),
        None => snapshot_state(new, inventory).map(|state| state == SnapshotState::Error),
    };
    let is_awaited = matches!(restore.step, Some(Step::Wait(Wait::Volumes(_))));
    let has_vanished = is_awaited && new.shown_at.is_some_and(|at| now > at + VANISHED_AFTER);
    has_error.unwrap_or(has_vanished || now > new.asked_at + SHOWN_AFTER)
}
