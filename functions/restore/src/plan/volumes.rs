//! Decides what a new volume is like: like the old one, or else as kops's spec says, or else like its snapshots.

use std::collections::BTreeMap;

use etcd_backup_core::cluster::{Encryption, Snapshot, Volume, VolumeKind, clusters, has_etcd_tag};
use etcd_backup_core::ids::{BackupId, MemberKey};
use etcd_backup_core::plan::{NewVolume, Replacement};
use etcd_backup_core::state_store::MemberSpec;
use etcd_backup_core::tags::Tags;
use etcd_backup_core::warning::Warning;
use itertools::Itertools;

use super::{Situation, Source};
use crate::tags;

/// The size and the type that kops gives to an etcd volume by default.
const SIZE_GIB: i32 = 20;
const VOLUME_TYPE: &str = "gp3";

/// The new volume of a member. `members` are all that get a master.
pub fn new_volume(
    situation: &Situation,
    key: &MemberKey,
    old: Option<&Volume>,
    members: &[&MemberKey],
) -> NewVolume {
    let Situation {
        event,
        settings,
        inventory,
        ..
    } = situation;
    let etcd = clusters(&[], &inventory.snapshots)
        .remove(&event.cluster)
        .unwrap_or_default();
    let snapshot = etcd.snapshots.get(key).map(|newest_first| newest_first[0]);
    let spec = situation.spec().and_then(|spec| spec.member(key));
    let copy_of = situation.copies().and_then(|copies| copies.get(key));

    let mut kind = old.map_or_else(
        || kind_of_lost_volume(spec, snapshot),
        |old| old.kind.clone(),
    );
    kind.size_gib = kind
        .size_gib
        .max(copy_of.map_or(0, |copied| copied.size_gib));
    let tags = old.map_or_else(
        || tags_of_lost_volume(situation, snapshot),
        |old| old.tags.clone(),
    );
    let own = old
        .map(|old| &old.encryption)
        .into_iter()
        .chain(snapshot.map(|snapshot| &snapshot.encryption));
    NewVolume {
        kind,
        encryption: encryption(situation, key, own.flatten().next(), old.is_some()),
        tags: tags::of_member(tags, &event.cluster, key, members, settings),
        copy_of: copy_of.map(|copied| copied.id.clone()),
    }
}

fn kind_of_lost_volume(spec: Option<&MemberSpec>, snapshot: Option<&Snapshot>) -> VolumeKind {
    let spec = spec.cloned().unwrap_or_default();
    let sizes = spec
        .volume_size
        .into_iter()
        .chain(snapshot.map(|snapshot| snapshot.size_gib));
    VolumeKind {
        // Somebody may have enlarged the volume by hand.
        size_gib: sizes.max().unwrap_or(SIZE_GIB),
        volume_type: spec.volume_type.unwrap_or(VOLUME_TYPE.to_owned()),
        iops: spec.volume_iops,
        throughput: spec.volume_throughput,
    }
}

fn tags_of_lost_volume(situation: &Situation, snapshot: Option<&Snapshot>) -> Tags {
    let mut tags = snapshot.map_or_else(Tags::new, |snapshot| (*snapshot.tags).clone());
    for (added_by_dlm, _) in &situation.settings.tags_to_add {
        tags.remove(added_by_dlm);
    }
    tags
}

/// The encryption of a member's new volume. `own` is that of its old volume or its snapshot.
///
/// The volumes have all Secrets of the cluster. So they are encrypted unless something shows that they weren't.
fn encryption(
    situation: &Situation,
    key: &MemberKey,
    own: Option<&Encryption>,
    has_old_volume: bool,
) -> Option<Encryption> {
    let Situation {
        event, inventory, ..
    } = situation;
    if let Some(key) = &event.kms_key_id {
        return Some(with_key(situation, Some(key)));
    }
    let of_backup = backup_snapshot(situation)
        .filter(|_| key.is_main())
        .map(|snapshot| &snapshot.encryption);
    if let Some(known) = own.or(of_backup.and_then(Option::as_ref)) {
        return Some(known.clone());
    }
    if let Some(spec) = situation.spec().and_then(|spec| spec.member(key)) {
        // The spec only says what a volume is like if none is left.
        return encryption_in_spec(situation, spec).filter(|_| !has_old_volume);
    }
    let volumes = inventory
        .volumes_by_member(&event.cluster)
        .into_values()
        .flatten();
    let snapshots = inventory
        .snapshots
        .iter()
        .filter(|snapshot| has_etcd_tag(&snapshot.tags));
    let others = volumes
        .map(|volume| &volume.encryption)
        .chain(snapshots.map(|snapshot| &snapshot.encryption));
    match others
        .chain(of_backup)
        .find_or_first(|encryption| encryption.is_some())
    {
        Some(like_others) => like_others.clone(),
        None => Some(with_key(situation, None)),
    }
}

fn backup_snapshot<'a>(situation: &'a Situation) -> Option<&'a Snapshot> {
    let Source::Backup { backup, .. } = &situation.source else {
        return None;
    };
    let mut snapshots = situation.inventory.snapshots.iter();
    snapshots.find(|snapshot| matches!(&backup.id, BackupId::Snapshot(id) if *id == snapshot.id))
}

fn encryption_in_spec(situation: &Situation, spec: &MemberSpec) -> Option<Encryption> {
    spec.encrypted_volume
        .then(|| with_key(situation, spec.kms_key_id.as_ref()))
}

/// The encryption with a key that may be named by its id or an alias, or with the account's default key.
fn with_key(situation: &Situation, key: Option<&String>) -> Encryption {
    let kms_key_arn = key.map(|key| situation.key_arns.get(key).unwrap_or(key).clone());
    Encryption { kms_key_arn }
}

/// A warning if new volumes are encrypted in another way than kops's spec says.
pub fn encryption_warning(
    situation: &Situation,
    members: &BTreeMap<MemberKey, Replacement>,
) -> Option<Warning> {
    let spec = situation.spec()?;
    let differs = |key: &MemberKey, new: &NewVolume| match (
        &new.encryption,
        encryption_in_spec(situation, spec.member(key)?),
    ) {
        (Some(planned), Some(wanted)) => Some(wanted.kms_key_arn.is_some() && *planned != wanted),
        (planned, wanted) => Some(planned.is_some() != wanted.is_some()),
    };
    let different = members.iter().filter(|(key, member)| {
        member.new.as_ref().and_then(|new| differs(key, new)) == Some(true)
    });
    let keys = different.map(|(key, _)| key.clone()).collect_vec();
    (!keys.is_empty()).then_some(Warning::EncryptionDiffers(keys))
}
