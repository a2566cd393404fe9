//! Takes the steps of a restore, and writes their results to it.
//!
//! [`step::next`] chooses the step. This file decides what the answers of AWS mean: whether a restore goes on without a
//! rollback, whether etcd has the restored data, and when a refused deletion is given up.
//!
//! The function's role may only use a volume that has one of certain tags, and IAM may see a change of tags late. So
//! a volume always gets the next such tag before it loses the last one.

use std::collections::BTreeSet;

use etcd_backup_aws::{control_plane, ec2};
use etcd_backup_backups::{Catalog, OpenBackup};
use etcd_backup_core::backup::{Backup, BackupError, Verification};
use etcd_backup_core::cluster::Volume;
use etcd_backup_core::cluster::tags::{
    NAME, REPLACED_BY, RESTORE, RESTORE_MEMBER, ROLE_CONTROL_PLANE, ROLE_MASTER, Tags, UNUSED, WRITTEN_FOR,
};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::ids::{MemberKey, SnapshotId, VolumeId};
use etcd_backup_core::restore::{Leftovers, Problem, Restore, Stage, Step, Wait, Warning};
use jiff::{SignedDuration, Timestamp};
use uuid::Uuid;

use super::{step, write};
use crate::context::Context;
use crate::inventory::Inventory;
use crate::tags;

/// EC2 stops listing what was deleted within this time.
const UNLISTED_WITHIN: SignedDuration = SignedDuration::from_mins(1);

/// Asks AWS to make the changes of a step. Adds the results to the restore, also those from before an error.
///
/// `backup` is the data of the backup, if this invocation has read it already.
pub async fn take(
    context: Context<'_>,
    step: Step,
    restore: &mut Restore,
    inventory: &Inventory,
    backup: Option<OpenBackup>,
) -> Result<(), Problem> {
    let aws = context.aws;
    let now = Timestamp::now();
    match step {
        Step::TakeOver(volumes) => restore.taken_over.extend(volumes),
        Step::Write(members) => write::snapshots(context, restore, &members, backup).await?,
        Step::ReadBack(member) => write::read_back(aws, restore, &member).await?,
        Step::Create(members) => create_volumes(context, restore, &members).await?,
        Step::ReportFailed(members) => {
            restore.give_up_volumes(&members, now);
            let failed = restore.plan.new_volumes().filter(|(key, _)| members.contains(key));
            let kms_keys = failed.filter_map(|(_, new)| new.key_arn()).map(str::to_owned).collect();
            return Err(Problem::VolumesFailed(members, kms_keys));
        }
        Step::RemoveUnusedTag(volumes) => {
            for volume in &volumes {
                ec2::change_tags(aws, volume, &[UNUSED], &Tags::new()).await?;
            }
        }
        Step::AddName(volumes) => {
            for (volume, mut tags) in planned_tags(restore, &volumes) {
                tags.retain(|key, _| key == NAME);
                ec2::change_tags(aws, volume, &[], &tags).await?;
            }
        }
        Step::Untag(volumes) => {
            for old in volumes.iter().filter_map(|id| inventory.volume(id)) {
                untag(context, restore, old).await?;
            }
        }
        Step::RecordControlPlane(nodes) => restore.control_plane_nodes = Some(nodes),
        Step::Terminate(nodes) => control_plane::terminate(aws, &nodes).await?,
        Step::Snapshot(volumes) => snapshot_old_volumes(context, restore, &volumes).await?,
        Step::Tag(volumes) => {
            for (volume, tags) in planned_tags(restore, &volumes) {
                tag(context, volume, tags, inventory).await?;
            }
        }
        Step::Retire(volumes) => retire(context, restore, &volumes, inventory).await?,
        Step::Confirm(backup) => {
            restore.healthy = has_new_revision(context, restore, &backup).await?;
            if restore.healthy == Some(false) {
                restore.warnings.push(Warning::OtherData);
            }
            restore.has_read_backup = true;
        }
        Step::Finish { silent } => {
            if !silent.is_empty() {
                restore.healthy = Some(false);
                restore.warnings.push(Warning::NoBackupByKops(silent));
            }
            finish(restore, inventory);
        }
        Step::GiveUp => restore.begin_stage(Stage::Replaced, now),
        Step::Delete(leftovers) => delete(context, restore, leftovers).await?,
        Step::End(leftovers) => restore.end(leftovers, None, now),
        Step::Wait(Wait::Attachment(_)) => {
            restore.empty_groups = inventory.empty_groups(restore.plan.members.keys()).collect();
        }
        Step::Wait(Wait::Volumes(_)) => {
            for new in restore.volumes.values_mut().filter(|new| step::volume_of(new, inventory).is_some()) {
                new.shown_at = Some(now);
            }
        }
        Step::Wait(_) => {}
    }
    Ok(())
}

async fn create_volumes(
    context: Context<'_>,
    restore: &mut Restore,
    members: &BTreeSet<MemberKey>,
) -> Result<(), Problem> {
    let before = restore.clone();
    for (key, new, creation) in restore.creations(members) {
        let zone = &before.plan.members[key].zone;
        let tags = tags::at_creation(&new.tags, key, &before, context.settings);
        let created = ec2::create_volume(context.aws, new, creation, zone, &tags).await;
        creation.id = created.map_err(Problem::CreationRefused)?;
        creation.asked_at = Timestamp::now();
        if creation.id.is_none() {
            // The next step tries without the initialization rate. Its new client token must be saved first.
            creation.has_initialization_rate = false;
            creation.client_token = Uuid::new_v4();
        }
    }
    Ok(())
}

/// These new volumes, each with the tags of its member.
fn planned_tags<'a>(restore: &'a Restore, volumes: &BTreeSet<VolumeId>) -> Vec<(&'a VolumeId, Tags)> {
    restore
        .plan
        .new_volumes()
        .filter_map(|(key, new)| Some((restore.new_volume(key)?, new.tags.clone())))
        .filter(|(id, _)| volumes.contains(id))
        .collect()
}

/// Removes the tags by which control-plane nodes and DLM find an old volume.
///
/// From then on, only kops's `Name` shows its member. So it gets that first, if it lacks it.
async fn untag(context: Context<'_>, restore: &Restore, old: &Volume) -> Result<(), AwsError> {
    let Context { aws, settings, .. } = context;
    let mut added = tags::of_old_volume(restore.plan.cluster());
    added.extend(tags::missing_name(&old.tags).map(|name| (NAME.to_owned(), name)));
    ec2::change_tags(aws, &old.id, &tags::in_the_way(&old.tags, &added, settings), &added).await?;
    let keys = old.tags.keys().map(String::as_str).filter(|key| settings.is_service_tag(key));
    ec2::change_tags(aws, &old.id, &Vec::from_iter(keys), &Tags::new()).await
}

/// Replaces the tags of the restore on a new volume with those of its member. etcd only starts on it after that.
async fn tag(context: Context<'_>, id: &VolumeId, of_member: Tags, inventory: &Inventory) -> Result<(), AwsError> {
    let Context { aws, settings, .. } = context;
    let (mut optional, needed): (Tags, Tags) =
        of_member.into_iter().partition(|(key, _)| tags::is_optional(key, settings));
    let role = needed.clone().into_iter().find(|(key, _)| [ROLE_MASTER, ROLE_CONTROL_PLANE].contains(&key.as_str()));
    ec2::change_tags(aws, id, &[RESTORE_MEMBER], &Tags::from_iter(role)).await?;
    ec2::change_tags(aws, id, &[RESTORE], &needed).await?;
    // It was created with the optional tags, unless there was no room. No restore stops because of one.
    optional.retain(|key, _| inventory.volume(id).is_some_and(|new| !new.tags.contains_key(key)));
    if let Err(error) = ec2::change_tags(aws, id, &[], &optional).await {
        tracing::warn!("{error}");
    }
    Ok(())
}

/// Takes the snapshots for the rollback.
///
/// If EC2 refuses, the restore continues, because the cluster is down and the volume stays.
async fn snapshot_old_volumes(
    context: Context<'_>,
    restore: &mut Restore,
    volumes: &BTreeSet<VolumeId>,
) -> Result<(), AwsError> {
    for (key, member) in restore.plan.members.clone() {
        for volume in member.old.into_iter().filter(|old| volumes.contains(old)) {
            let tags = tags::of_rollback(&key, restore, context.settings);
            let snapshot = snapshot_with_allowed_tags(context, &volume, tags).await;
            if let Err(error) = snapshot.clone() {
                if error.is_transient && restore.long_outage(Timestamp::now()).is_none() {
                    return Err(error);
                }
                restore.warnings.push(Warning::NoRollback(volume.clone(), error));
            }
            restore.rollback.insert(volume, snapshot.ok());
        }
    }
    Ok(())
}

/// Takes a snapshot. If that is denied, tries without the optional tags, because an organization may also forbid those.
async fn snapshot_with_allowed_tags(
    context: Context<'_>,
    volume: &VolumeId,
    all: Tags,
) -> Result<SnapshotId, AwsError> {
    let mut needed = all.clone();
    needed.retain(|key, _| !tags::is_optional(key, context.settings));
    match ec2::create_snapshot(context.aws, volume, &all).await {
        Err(error) if needed != all && ec2::is_forbidden(&error) => {
            ec2::create_snapshot(context.aws, volume, &needed).await
        }
        answer => answer,
    }
}

/// Removes the last tags by which kops and plans find old volumes, and adds a tag that says by what they were replaced.
async fn retire(
    context: Context<'_>,
    restore: &Restore,
    volumes: &BTreeSet<VolumeId>,
    inventory: &Inventory,
) -> Result<(), AwsError> {
    let planned = restore.plan.members.iter().flat_map(|(key, member)| member.old.iter().map(move |old| (old, key)));
    let all = planned.chain(&restore.taken_over);
    for (old, key) in Vec::from_iter(all.filter(|(old, _)| volumes.contains(old))) {
        let replaced_by = restore.new_volume(key).map_or(restore.id().as_str(), VolumeId::as_str);
        let tags = Tags::from([(REPLACED_BY.to_owned(), replaced_by.to_owned())]);
        let mut deleted = vec![RESTORE_MEMBER];
        deleted
            .extend(inventory.volume(old).iter().flat_map(|old| tags::in_the_way(&old.tags, &tags, context.settings)));
        ec2::change_tags(context.aws, old, &deleted, &tags).await?;
        ec2::change_tags(context.aws, old, &[NAME, RESTORE, WRITTEN_FOR], &Tags::new()).await?;
    }
    Ok(())
}

/// Whether a backup that kops has made since the restore has its revision. `None` if the backup can't be read.
async fn has_new_revision(context: Context<'_>, restore: &Restore, backup: &Backup) -> Result<Option<bool>, Problem> {
    let _turn = write::DISK.lock().await;
    let mut catalog = Catalog::new(context.aws, context.settings, restore.plan.cluster()).await?;
    match catalog.metadata(backup).await {
        Err(BackupError::DiskTooSmall(_) | BackupError::DiskFailed(_)) => {
            return Ok(None);
        }
        read => read?,
    };
    Ok(match catalog.backups.known.get(&backup.id) {
        Some(Verification::Good(metadata)) => Some(metadata.revision >= restore.revision),
        Some(Verification::Damaged(_)) => Some(false),
        _ => None,
    })
}

fn finish(restore: &mut Restore, inventory: &Inventory) {
    for key in step::unattached(restore, inventory) {
        let zone = restore.plan.members[&key].zone.clone();
        restore.warnings.push(Warning::NotAttached(key, zone));
    }
    // A plan doesn't know whether the account encrypts all new volumes by default.
    let is_encrypted = |key| restore.new_volume(key).and_then(|id| inventory.volume(id)?.encryption.as_ref()).is_some();
    let by_default = restore.plan.new_volumes().filter(|(key, new)| new.encryption.is_none() && is_encrypted(key));
    let keys = Vec::from_iter(by_default.map(|(key, _)| key.clone()));
    let warning = Warning::EncryptionDiffers(keys.clone());
    if !keys.is_empty() && !restore.plan.warnings.contains(&warning) {
        restore.warnings.push(warning);
    }
    restore.begin_stage(Stage::Done, Timestamp::now());
}

/// Deletes as much as possible. If EC2 refuses something for good, the restore ends with a warning about that.
///
/// A refusal alone shows nothing. IAM also denies a second deletion, because what is gone has no tags.
async fn delete(context: Context<'_>, restore: &mut Restore, all: Leftovers) -> Result<(), AwsError> {
    let mut left = Leftovers::default();
    let mut errors = Vec::new();
    for id in all.volumes {
        if let Err(error) = ec2::delete_volume(context.aws, &id).await {
            left.volumes.insert(id);
            errors.push(error);
        }
    }
    for id in all.snapshots {
        if let Err(error) = ec2::delete_snapshot(context.aws, &id).await {
            left.snapshots.insert(id);
            errors.push(error);
        }
    }
    let now = Timestamp::now();
    let is_still_listed = now >= restore.progressed_at + UNLISTED_WITHIN;
    if is_still_listed && !errors.is_empty() && !errors.iter().any(|error| error.is_transient) {
        restore.end(left, errors.pop(), now);
    }
    Ok(())
}
