//! Which tags of a volume's snapshots are wrong, and whether that hides a snapshot.

use std::collections::BTreeSet;

use etcd_backup_core::backup::TAKEN_TOGETHER;
use etcd_backup_core::cluster::tags::{CLUSTER, ETCD, NAME, ROLE_MASTER, Tags, parse_members};
use etcd_backup_core::cluster::{Snapshot, Volume, WrongTags, has_etcd_tag};
use etcd_backup_core::dlm::our_schedule;
use itertools::Itertools;
use jiff::Timestamp;

use crate::track::Context;

/// Whether wrong tags keep a volume's new snapshot from counting for its member.
pub fn tags_hide_snapshot(context: &Context, volume: &Volume) -> bool {
    // DLM copies the volume's tags, and nobody finds a snapshot with wrong ones.
    is_member_unclear(volume)
        || snapshot_corrections(context, volume).iter().any(|(snapshot, _)| is_new_and_hidden(context, snapshot))
}

pub fn is_new_and_hidden(context: &Context, snapshot: &Snapshot) -> bool {
    snapshot.started >= context.due_run && !snapshot.is_found()
}

/// Whether a volume's tags are malformed, or contradict each other or its `Name`.
fn is_member_unclear(volume: &Volume) -> bool {
    let Some(Ok(membership)) = volume.tags.membership() else {
        return has_etcd_tag(&volume.tags);
    };
    volume.tags.owner() != Some((membership.cluster.clone(), membership.key.clone()))
}

/// A volume's snapshots whose tags should be corrected, newest first, and the right values.
///
/// Other people's schedules may add other tags. So their snapshots only count if no restore finds them and the schedule
/// is gone, as when a migration has renamed it. Test: `tags_of_snapshots_from_other_schedules`.
pub fn snapshot_corrections<'a>(context: &'a Context, volume: &Volume) -> Vec<(&'a Snapshot, Tags)> {
    let Some(policy) = context.account.adopted_policy() else {
        return Vec::new();
    };
    // First the volume's tags must be corrected, because DLM copies them.
    if is_member_unclear(volume) || has_changed_member(context, volume) {
        return Vec::new();
    }
    let is_ours = |one: &Snapshot| context.schedules.iter().any(|schedule| one.schedule() == Some(schedule.name));
    let is_gone = |schedule: &str| our_schedule(policy.details.schedules(), schedule).is_none();
    let is_checked = |one: &Snapshot| is_ours(one) || (one.schedule().is_some_and(is_gone) && !one.is_found());
    let checked = context.taken_of(&volume.id).iter().filter(|one| one.started <= context.now && is_checked(one));
    let mut seen_schedules = BTreeSet::new();
    let mut corrections = Vec::new();
    for (index, &snapshot) in checked.sorted_by_key(|one| one.started).rev().enumerate() {
        let (is_newest, is_found) = (index == 0, snapshot.is_found());
        let is_newest_of_schedule = seen_schedules.insert(snapshot.schedule());
        if !is_found && may_have_been_unused(context, volume, snapshot.started) {
            continue;
        }
        let mut right = tags_to_copy(volume, snapshot);
        if is_found && !is_newest {
            // Don't overwrite its member, or a `Name` such as "before the upgrade". The role tag is never such a label.
            let would_overwrite = |key: &str| key.starts_with(ETCD) || snapshot.tags.contains_key(key);
            right.retain(|key, _| key == ROLE_MASTER || !would_overwrite(key));
        }
        // The setting may have had other tags when an earlier snapshot was taken.
        if is_ours(snapshot) && is_newest_of_schedule && policy.modified <= snapshot.started {
            let added = context.settings.tags_to_add.iter();
            right.extend(added.filter(|(key, value)| snapshot.tags.get(key) != Some(value)).cloned());
        }
        if !right.is_empty() {
            corrections.push((snapshot, right));
        }
    }
    corrections
}

/// Those of kops's four tags in which a snapshot differs from its volume, if the volume's value is the right one.
fn tags_to_copy(volume: &Volume, snapshot: &Snapshot) -> Tags {
    // kops's other tags aren't compared, because an upgrade adds them to the volume.
    let is_compared = |key: &str| [CLUSTER, NAME, ROLE_MASTER].contains(&key) || key.starts_with(ETCD);
    let member = |value| parse_members(value).map(|(member, _)| member);
    let mut right = Tags::new();
    for (key, value) in volume.tags.iter().filter(|(key, _)| is_compared(key)) {
        // The volume may be the one that is wrong, and its mistake must not be copied to a good snapshot.
        let is_copied = match snapshot.tags.get(key) {
            Some(own) if own == value => false,
            // The list of members may have changed since, and `--copy` needs the snapshot's own.
            Some(own) if key.starts_with(ETCD) && member(own) == member(value) => false,
            // A schedule may have added another cluster's name. With the etcd tag, this would become that one's backup.
            Some(_) if key != NAME && !snapshot.is_found() => fit_together(&volume.tags),
            Some(_) => fit_together(&volume.tags) && !fit_together(&snapshot.tags),
            None if key == NAME || key == ROLE_MASTER => fit_together(&volume.tags),
            None => true, // `is_member_unclear` has checked the cluster and the etcd tag.
        };
        if is_copied {
            right.insert(key.clone(), value.clone());
        }
    }
    right
}

/// Whether a volume may have been out of use at a time, because its member had another one then or later.
///
/// With its snapshot of that time tagged, a plan could take the data that a restore by hand has discarded.
fn may_have_been_unused(context: &Context, volume: &Volume, at: Timestamp) -> bool {
    let of_member = volume.tags.owner().and_then(|(name, key)| Some(context.clusters.get(&name)?.snapshots_of(&key)));
    let mut of_others = of_member.into_iter().flatten().filter(|other| other.volume_id != volume.id);
    of_others.any(|other| other.started + TAKEN_TOGETHER >= at)
}

/// Whether the tags of a volume or snapshot show no mistake by themselves.
fn fit_together(tags: &Tags) -> bool {
    WrongTags::find(tags, Vec::new(), &Tags::new()).is_none()
}

/// Whether a volume names another member or cluster than its newest snapshot whose tags fit together.
///
/// With the volume's tags, a restore would no longer find a snapshot for the member whose data it has.
fn has_changed_member(context: &Context, volume: &Volume) -> bool {
    let newest_first = context.taken_of(&volume.id).iter().sorted_by_key(|one| one.started).rev();
    let before = newest_first.filter(|one| fit_together(&one.tags)).find_map(|one| one.tags.owner());
    before.is_some() && before != volume.tags.owner()
}
