//! Decides what a new volume is like: like the old one, or else as kops's spec says, or else like its snapshots.

use std::collections::{BTreeMap, BTreeSet};

use etcd_backup_core::cluster::tags::{Tags, is_needed_by_kops};
use etcd_backup_core::cluster::{Encryption, Snapshot, Volume, VolumeKind, has_etcd_tag};
use etcd_backup_core::dlm::duplicate_keys;
use etcd_backup_core::ids::MemberKey;
use etcd_backup_core::restore::{NewVolume, Replacement, Warning};
use etcd_backup_core::state_store::MemberSpec;
use itertools::{Itertools, chain};

use super::situation::{DataSource, Situation};
use crate::tags;

/// The size and the type that kops gives to an etcd volume by default.
const SIZE_GIB: i32 = 20;
const VOLUME_TYPE: &str = "gp3";
/// kops uses these if its spec has less, or nothing.
const IO_IOPS_MIN: i32 = 100;
const GP3_IOPS_MIN: i32 = 3000;
const GP3_THROUGHPUT_MIN: i32 = 125;

/// The new volume of a member. `members` are all that get a control-plane node.
pub fn new_volume(situation: &Situation, key: &MemberKey, old: Option<&Volume>, members: &[&MemberKey]) -> NewVolume {
    let snapshot = situation.cluster().snapshots.get(key).map(|all| all[0]);
    let copy_of = situation.copies().and_then(|copies| copies.get(key));
    let (mut kind, tags) = match old {
        Some(old) => (old.kind.clone(), Tags::clone(&old.tags)),
        None => {
            let tags = snapshot.map_or_default(|snapshot| Tags::clone(&snapshot.tags));
            (kind_of_lost_volume(situation.member_spec(key), snapshot), tags)
        }
    };
    if let Some(copied) = copy_of {
        kind.size_gib = kind.size_gib.max(copied.size_gib);
    }
    let tags = match situation.spec() {
        Some(spec) => tags::with_labels(tags, &spec.cloud_labels),
        None => tags,
    };
    let cluster = &situation.event.cluster;
    let tags = without_tags_of_dlm(situation, tags::of_member(tags, cluster, key, members, situation.settings));
    let (tags, dropped_tags) = split_inherited(situation, key, tags);
    NewVolume {
        kind,
        encryption: encryption(situation, key, old, snapshot),
        tags,
        dropped_tags,
        rollback_needs_dropped_tags: false,
        copy_of: copy_of.map(|copied| copied.id.clone()),
    }
}

/// The tags that a member's new volume inherits, and the others.
///
/// A clean-up tool's mark would get the new volume deleted, however old the mark is. `kops update cluster` removes
/// undeclared tags too.
fn split_inherited(situation: &Situation, key: &MemberKey, tags: Tags) -> (Tags, Tags) {
    let oldest = situation.cluster().snapshots.get(key).and_then(|all| all.last().copied());
    let volumes = situation.volumes().into_values().flatten().collect_vec();
    // Without a spec, a tag counts as a cloud label if it is old, or else if all volumes have it.
    let is_label = |key: &String, value: &String| match (situation.spec(), oldest) {
        (Some(spec), _) => spec.cloud_labels.contains_key(key),
        (None, Some(oldest)) => oldest.tags.get(key) == Some(value),
        (None, None) => volumes.iter().all(|volume| volume.tags.get(key) == Some(value)),
    };
    tags.into_iter()
        .partition(|(key, value)| tags::is_always_inherited(key, situation.settings) || is_label(key, value))
}

/// See [`Plan::kept_tags`](etcd_backup_core::restore::Plan::kept_tags).
pub fn kept_tags(situation: &Situation, members: &BTreeMap<MemberKey, Replacement>) -> BTreeSet<String> {
    let keys = members.values().filter_map(|member| member.new.as_ref()).flat_map(|new| new.tags.keys());
    keys.filter(|key| situation.spec().is_none() && !tags::is_always_inherited(key, situation.settings))
        .cloned()
        .collect()
}

/// The volume that kops would create. Source: kops, `pkg/model/master_volumes.go`.
fn kind_of_lost_volume(spec: Option<&MemberSpec>, snapshot: Option<&Snapshot>) -> VolumeKind {
    let in_spec = spec.map(|spec| spec.volume_size.filter(|size| *size != 0).unwrap_or(SIZE_GIB));
    // Somebody may have enlarged the volume by hand.
    let size_gib = in_spec.max(snapshot.map(|snapshot| snapshot.size_gib)).unwrap_or(SIZE_GIB);
    let spec = spec.cloned().unwrap_or_default();
    let volume_type = spec.volume_type.unwrap_or(VOLUME_TYPE.to_owned());
    let (iops, throughput) = match volume_type.as_str() {
        "io1" | "io2" => (spec.volume_iops.max(Some(IO_IOPS_MIN)), None),
        "gp3" => (spec.volume_iops.max(Some(GP3_IOPS_MIN)), spec.volume_throughput.max(Some(GP3_THROUGHPUT_MIN))),
        _ => (None, None),
    };
    VolumeKind { size_gib, volume_type, iops, throughput }
}

/// Removes the tags whose keys DLM adds to snapshots, because a volume with such a tag stops the whole policy.
///
/// The settings count too, because converge may not have made its policy yet.
fn without_tags_of_dlm(situation: &Situation, mut tags: Tags) -> Tags {
    let of_policies = situation.dlm_policies.iter().flat_map(|policy| duplicate_keys(&policy.details, &tags));
    let of_settings = situation.settings.tags_to_add.iter().map(|(key, _)| key.as_str());
    let added = chain!(of_policies, of_settings).collect_vec();
    tags.retain(|key, _| is_needed_by_kops(key) || !added.contains(&key.as_str()));
    tags
}

/// The encryption of a member's new volume. `snapshot` is the member's newest one.
///
/// The volumes have all Secrets of the cluster. So they are encrypted unless something shows that they weren't.
fn encryption(
    situation: &Situation,
    key: &MemberKey,
    old: Option<&Volume>,
    snapshot: Option<&Snapshot>,
) -> Option<Encryption> {
    if let Some(key) = &situation.event.kms_key_id {
        return Some(with_key(situation, Some(key)));
    }
    let backup = if key.is_main() { backup_snapshot(situation) } else { None };
    let of_backup = backup.filter(|backup| !backup.is_unfinished_copy()).map(|backup| &backup.encryption);
    let own = chain!(old.map(|volume| &volume.encryption), snapshot.map(|snapshot| &snapshot.encryption), of_backup);
    if let Some(known) = own.flatten().next() {
        return Some(known.clone());
    }
    if let Some(spec) = situation.member_spec(key) {
        // The spec only says what a volume is like if none is left.
        return if old.is_none() { encryption_in_spec(situation, spec) } else { None };
    }
    let volumes = situation.volumes().into_values().flatten();
    let snapshots = situation
        .inventory
        .snapshots
        .iter()
        .filter(|snapshot| has_etcd_tag(&snapshot.tags) && !snapshot.is_unfinished_copy());
    let others =
        chain!(volumes.map(|volume| &volume.encryption), snapshots.map(|snapshot| &snapshot.encryption), of_backup);
    match others.find_or_first(|encryption| encryption.is_some()) {
        Some(like_others) => like_others.clone(),
        None => Some(with_key(situation, None)),
    }
}

fn backup_snapshot<'a>(situation: &'a Situation) -> Option<&'a Snapshot> {
    let DataSource::Backup(backup, _) = &situation.source else {
        return None;
    };
    situation.inventory.snapshots.iter().find(|snapshot| backup.id.stored_in() == Some(&snapshot.id))
}

fn encryption_in_spec(situation: &Situation, spec: &MemberSpec) -> Option<Encryption> {
    spec.encrypted_volume.then(|| with_key(situation, spec.kms_key_id.as_ref()))
}

/// The encryption with a key that may be named by its id or an alias, or with the account's default key.
fn with_key(situation: &Situation, key: Option<&String>) -> Encryption {
    let kms_key_arn = key.map(|key| situation.key_arns.get(key).unwrap_or(key).clone());
    Encryption { kms_key_arn }
}

/// A warning if new volumes are encrypted in another way than kops's spec says.
pub fn encryption_warning(situation: &Situation, members: &BTreeMap<MemberKey, Replacement>) -> Option<Warning> {
    let differs = |key: &MemberKey| {
        let wanted = encryption_in_spec(situation, situation.member_spec(key)?);
        Some(match (&members[key].new.as_ref()?.encryption, wanted) {
            (Some(planned), Some(wanted)) => wanted.kms_key_arn.is_some() && *planned != wanted,
            (planned, wanted) => planned.is_some() != wanted.is_some(),
        })
    };
    let different = members.keys().filter(|key| differs(key) == Some(true));
    let keys = different.cloned().collect_vec();
    (!keys.is_empty()).then_some(Warning::EncryptionDiffers(keys))
}
