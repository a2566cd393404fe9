//! Decides the next step of a restore.
//!
//! A master that finds no etcd volume waits for one (etcd-manager, `pkg/volumes/boot.go`). Therefore etcd starts when the new
//! volumes get their tags.

use std::collections::{BTreeMap, BTreeSet};

use etcd_backup_core::cluster::{SnapshotState, Volume, VolumeState};
use etcd_backup_core::error::Error;
use etcd_backup_core::ids::{EtcdClusterName, InstanceId, MemberKey, VolumeId};
use etcd_backup_core::restore_record::{NewVolume, Restore, Stage};
use etcd_backup_core::settings::Settings;
use etcd_backup_core::tags::NAME;
use etcd_backup_core::text::list;
use itertools::Itertools;
use jiff::{SignedDuration, Timestamp};

use crate::inventory::Inventory;
use crate::refuse::check_duplicates;

/// EC2 may not show a new volume or snapshot at once. If it isn't shown after this time, it no longer exists.
const SHOWN_AFTER: SignedDuration = SignedDuration::from_mins(5);
/// After this time, the restore is done if a quorum has its volumes. The other zones probably have no capacity.
const WAIT_FOR_LAST: SignedDuration = SignedDuration::from_mins(10);
/// Usually, instances are terminated within two minutes.
const TERMINATED_WITHIN: SignedDuration = SignedDuration::from_mins(10);

/// A step of a restore. Every step can be repeated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Choose and read a backup, and plan the restore.
    Prepare,
    /// Write snapshots with the new data of these members.
    Write(BTreeSet<MemberKey>),
    /// Create the volumes of these members.
    Create(BTreeSet<MemberKey>),
    /// Report that EC2 could not create the snapshots or volumes of these members.
    ReportFailed(BTreeSet<MemberKey>),
    /// Wait for this, and then decide again.
    Wait(String),
    /// Add the `Name` to these new volumes. From now on, `kops update cluster` finds two volumes with the same name, and
    /// stops with an error.
    AddName(BTreeSet<VolumeId>),
    /// Remove the tags from these old volumes by which masters find them.
    Untag(BTreeSet<VolumeId>),
    /// Write to the record which masters to terminate.
    RecordMasters(BTreeSet<InstanceId>),
    /// Terminate these masters. Their autoscaling groups replace them.
    Terminate(BTreeSet<InstanceId>),
    /// Take snapshots of these old volumes, which nobody writes to any more.
    Snapshot(BTreeSet<VolumeId>),
    /// Add all tags to these new volumes. Masters attach them, and etcd starts.
    Tag(BTreeSet<VolumeId>),
    /// Remove the `Name` from these old volumes.
    RemoveName(BTreeSet<VolumeId>),
    /// The restore is done, although no master has attached the volumes of these members.
    Finish(BTreeSet<MemberKey>),
}

impl Step {
    /// The stage that the step belongs to. `None` for the current one.
    pub fn stage(&self) -> Option<Stage> {
        match self {
            Self::Write(_) | Self::Create(_) => Some(Stage::CreatingVolumes),
            Self::AddName(_)
            | Self::Untag(_)
            | Self::RecordMasters(_)
            | Self::Terminate(_)
            | Self::Snapshot(_) => Some(Stage::ReplacingMasters),
            Self::Tag(_) | Self::RemoveName(_) => Some(Stage::StartingEtcd),
            Self::Prepare | Self::ReportFailed(_) | Self::Wait(_) | Self::Finish(_) => None,
        }
    }
}

/// Decides the next step from the record, the cluster's resources, and the time.
///
/// # Errors
///
/// [`etcd_backup_core::error::ErrorKind::MemberDuplicated`] if there is another volume with the tags of a member.
pub fn next(
    restore: &Restore,
    inventory: &Inventory,
    settings: &Settings,
    now: Timestamp,
) -> Result<Step, Error> {
    if restore.stage == Stage::Reading {
        return Ok(Step::Prepare);
    }
    check_duplicates(restore, inventory, settings)?;
    let step = create_volumes(restore, inventory, now)
        .or_else(|| replace_masters(restore, inventory, now))
        .unwrap_or_else(|| start_etcd(restore, inventory, now));
    Ok(step)
}

/// The next step until all new volumes exist. These steps change nothing that the cluster uses.
fn create_volumes(restore: &Restore, inventory: &Inventory, now: Timestamp) -> Option<Step> {
    if let Some(unwritten) = members_where(restore, |new| new.snapshot.is_none()) {
        return Some(Step::Write(unwritten));
    }
    if let Some(failed) = members_where(restore, |new| has_failed(new, inventory, now)) {
        return Some(Step::ReportFailed(failed));
    }
    if let Some(uncreated) = members_where(restore, |new| new.id.is_none()) {
        let snapshots = inventory.snapshots.iter();
        let completed = snapshots.filter(|found| found.state == SnapshotState::Completed);
        let (completed, all) = (completed.count(), uncreated.len());
        if completed >= all {
            return Some(Step::Create(uncreated));
        }
        return Some(Step::Wait(format!(
            "EC2 has completed {completed} of {all} new snapshots. This usually takes a few minutes"
        )));
    }
    let all = restore.new_volumes().count();
    let usable = inventory.ids_where(restore.new_volumes(), is_usable);
    let usable = usable.map_or(0, |usable| usable.len());
    (usable < all).then(|| Step::Wait(format!("EC2 has created {usable} of {all} new volumes")))
}

/// The next step until no master uses or finds an old volume, and there is a way back.
fn replace_masters(restore: &Restore, inventory: &Inventory, now: Timestamp) -> Option<Step> {
    // There may be no room for a name.
    let named = restore
        .planned_volumes()
        .filter(|(_, new)| new.tags.contains_key(NAME));
    let named = named.flat_map(|(_, new)| &new.id);
    if let Some(unnamed) = inventory.ids_where(named, |new| !has_name(new)) {
        return Some(Step::AddName(unnamed));
    }
    if let Some(found) = inventory.ids_where(restore.old_volumes(), |old| restore.masters_find(old))
    {
        return Some(Step::Untag(found));
    }
    let Some(mut old_masters) = restore.masters.clone() else {
        let masters = inventory.masters.keys().cloned().collect();
        return Some(Step::RecordMasters(masters));
    };
    // A master with an old volume must be terminated, too, even if it was launched later.
    let holder = |id| Some(inventory.volume(id)?.attachment.clone()?.instance);
    old_masters.extend(restore.old_volumes().filter_map(holder));
    old_masters.retain(|master| inventory.masters.contains_key(master));
    let mut running = old_masters.clone();
    running.retain(|master| !inventory.masters[master].is_terminating);
    if !running.is_empty() {
        return Some(Step::Terminate(running));
    }
    if !old_masters.is_empty() {
        let mut text = format!("EC2 is terminating the old masters {}", list(&old_masters));
        if now >= restore.stage_began_at + TERMINATED_WITHIN {
            text += &format!(
                ". This takes unusually long. To speed it up:\naws ec2 terminate-instances --region {} --force --instance-ids {}",
                inventory.region,
                old_masters.iter().join(" ")
            );
        }
        return Some(Step::Wait(text));
    }
    let main = restore.members.iter().filter(|(key, _)| key.is_main());
    let old = main.flat_map(|(_, member)| &member.old);
    let unsaved = old.filter(|id| !restore.saved.contains_key(id));
    inventory.ids_where(unsaved, is_usable).map(Step::Snapshot)
}

/// The next step until new masters have attached the new volumes.
fn start_etcd(restore: &Restore, inventory: &Inventory, now: Timestamp) -> Step {
    let is_hidden = |new: &Volume| !restore.masters_find(new);
    if let Some(hidden) = inventory.ids_where(restore.new_volumes(), is_hidden) {
        return Step::Tag(hidden);
    }
    if let Some(named) = inventory.ids_where(restore.old_volumes(), has_name) {
        return Step::RemoveName(named);
    }
    let mut unattached = BTreeSet::new();
    let mut counts: BTreeMap<&EtcdClusterName, (usize, usize)> = BTreeMap::new();
    for (key, member) in &restore.members {
        if let Some(volume) = member.new_id().and_then(|id| inventory.volume(id)) {
            let (attached, all) = counts.entry(&key.etcd_cluster).or_default();
            *all += 1;
            if inventory.attachment_to_master(volume).is_some() {
                *attached += 1;
            } else {
                unattached.insert(key.clone());
            }
        }
    }
    let has_quorum = counts.values().all(|(attached, all)| attached * 2 > *all);
    if unattached.is_empty() || has_quorum && now >= restore.stage_began_at + WAIT_FOR_LAST {
        return Step::Finish(unattached);
    }
    let count = |(name, (attached, all))| format!("{attached} of {all} volumes of {name}");
    let zones = unattached.iter().map(|key| &restore.members[key].zone);
    Step::Wait(format!(
        "new masters have attached {}. Those in {} usually follow within 5 minutes",
        list(counts.into_iter().map(count)),
        list(zones.sorted().dedup())
    ))
}

fn has_name(volume: &Volume) -> bool {
    volume.tags.contains_key(NAME)
}

fn is_usable(volume: &Volume) -> bool {
    volume.state == VolumeState::Usable
}

/// The members whose new volumes meet a condition. `None` if there are none.
fn members_where(
    restore: &Restore,
    condition: impl Fn(&NewVolume) -> bool,
) -> Option<BTreeSet<MemberKey>> {
    let found = restore.planned_volumes().filter(|(_, new)| condition(new));
    let keys: BTreeSet<MemberKey> = found.map(|(key, _)| key.clone()).collect();
    (!keys.is_empty()).then_some(keys)
}

/// Whether a new volume or its snapshot has failed or no longer exists.
fn has_failed(new: &NewVolume, inventory: &Inventory, now: Timestamp) -> bool {
    let mut snapshots = inventory.snapshots.iter();
    let has_error = match &new.id {
        Some(id) => inventory
            .volume(id)
            .map(|volume| volume.state == VolumeState::Error),
        None => snapshots
            .find(|snapshot| Some(&snapshot.id) == new.snapshot.as_ref())
            .map(|snapshot| snapshot.state == SnapshotState::Error),
    };
    has_error.unwrap_or(now > new.changed_at + SHOWN_AFTER)
}
