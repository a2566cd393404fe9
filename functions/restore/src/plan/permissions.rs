//! Asks AWS whether it would let a restore do what a plan says. What can't be asked without doing it, a drill finds.

use std::collections::BTreeSet;
use std::time::Duration;

use etcd_backup_aws::ebs::Ebs;
use etcd_backup_aws::{Aws, ec2, kms};
use etcd_backup_core::cluster::tags::{NAME, REPLACED_BY, RESTORE, RESTORE_MEMBER, UNUSED, WRITTEN_FOR};
use etcd_backup_core::cluster::{Snapshot, SnapshotState};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::ids::{MemberKey, VolumeId};
use etcd_backup_core::restore::{NewVolume, Plan, Problem, Replacement, Restore, Warning};
use etcd_backup_core::settings::Settings;
use futures::future::{join_all, try_join_all};

use super::situation::Situation;
use crate::tags;

/// EC2 may still list a volume for some seconds after its deletion (an estimate).
const LISTED_AFTER_DELETION: Duration = Duration::from_secs(10);

/// Checks that EC2 would create the new volumes with their tags, and that the tags by which control-plane nodes find
/// volumes may be moved. The plan gets a warning about the tags that it drops, or must keep.
pub async fn check_volumes(aws: &Aws, plan: &mut Plan, situation: &Situation<'_>) -> Result<(), Problem> {
    let settings = situation.settings;
    let restore = Restore::new(plan.clone(), plan.made_at);
    let answers = restore.plan.new_volumes().map(|(key, _)| with_demanded_tags(aws, &restore, key, settings));
    let answers = join_all(Vec::from_iter(answers)).await;
    let (mut dropped, mut demanded) = (BTreeSet::new(), BTreeSet::new());
    for ((key, new), answer) in restore.plan.new_volumes().zip(answers) {
        let changed = answer?;
        if changed.is_some() { &mut demanded } else { &mut dropped }.extend(new.dropped_tags.keys().cloned());
        plan.members.extend(changed.map(|member| (key.clone(), member)));
    }
    plan.warnings.extend((!dropped.is_empty()).then(|| Warning::TagsDropped(dropped.into_iter().collect())));
    plan.warnings.extend((!demanded.is_empty()).then(|| Warning::TagsDemanded(demanded.into_iter().collect())));
    // A drill never gets as far as these tags. The new volumes don't exist yet, so the old ones stand in for them.
    let pairs = plan.members.values().flat_map(|member| member.old.iter().map(|old| (old, member.new.as_ref())));
    let dry_runs = pairs.map(async |(id, new)| {
        let mut added = new.map_or_default(|new| new.tags.clone());
        added.retain(|key, _| !tags::is_optional(key, settings));
        added.extend(tags::of_old_volume(plan.cluster()));
        added.insert(REPLACED_BY.to_owned(), id.to_string());
        let present = situation.inventory.volume(id).into_iter().flat_map(|old| old.tags.keys());
        let mut deleted = vec![NAME, RESTORE, RESTORE_MEMBER, UNUSED, WRITTEN_FOR];
        deleted.extend(present.map(String::as_str).filter(|key| settings.is_service_tag(key)));
        match ec2::may_change_tags(aws, id, &deleted, &added).await {
            // The plan is made again, without this volume.
            Err(error) if is_gone(aws, id).await => Err(AwsError { is_transient: true, ..error }),
            answer => answer,
        }
    });
    try_join_all(Vec::from_iter(dry_runs)).await?;
    Ok(())
}

/// IAM refuses a deleted volume, because it sees no tags. That says nothing about the permissions.
async fn is_gone(aws: &Aws, id: &VolumeId) -> bool {
    tokio::time::sleep(LISTED_AFTER_DELETION).await;
    ec2::volumes_by_id(aws, &[id].into()).await.is_ok_and(|found| found.is_empty())
}

/// Gives the dropped tags to a member's new volume, or to the snapshot for its rollback, if EC2 refuses it without them.
///
/// Returns the member if it has done so.
async fn with_demanded_tags(
    aws: &Aws,
    restore: &Restore,
    key: &MemberKey,
    settings: &Settings,
) -> Result<Option<Replacement>, Problem> {
    let planned = restore.plan.members[key].clone();
    let Some(new) = &planned.new else { return Ok(None) };
    let may_help =
        |answer: &Result<(), AwsError>| !new.dropped_tags.is_empty() && answer.as_ref().is_err_and(ec2::is_forbidden);
    let create = async |new: &NewVolume| {
        ec2::may_create_volume(aws, new, &planned.zone, &tags::at_creation(&new.tags, key, restore, settings)).await
    };
    let mut with_all = new.clone();
    let created = create(new).await;
    if may_help(&created) {
        with_all.tags.append(&mut with_all.dropped_tags);
        create(&with_all).await.map_err(Problem::CreationRefused)?;
    } else {
        created.map_err(Problem::CreationRefused)?;
        let Some(old) = planned.old.first().filter(|_| key.is_main() && !new.dropped_tags.is_empty()) else {
            return Ok(None);
        };
        let mut tags = tags::of_rollback(key, restore, settings);
        let is_refused = may_help(&ec2::may_create_snapshot(aws, old, &tags).await);
        tags.extend(new.dropped_tags.clone());
        if !is_refused || ec2::may_create_snapshot(aws, old, &tags).await.is_err() {
            return Ok(None);
        }
        with_all.rollback_needs_dropped_tags = true;
    }
    Ok(Some(Replacement { new: Some(with_all), ..planned }))
}

/// A warning if the new volumes get a KMS key that can't be used. A backup of kops can be read without that key.
pub async fn key_warning(aws: &Aws, plan: &Plan, snapshots: &[Snapshot]) -> Option<Warning> {
    let keys = BTreeSet::from_iter(plan.new_volumes().filter_map(|(_, new)| new.key_arn()));
    if keys.is_empty() {
        return None;
    }
    // Everybody may use the key of AWS, and nobody can disable it. The function may only describe it by this alias.
    let of_aws = kms::key_arn(aws, "alias/aws/ebs").await.ok();
    for key in keys {
        if Some(key) != of_aws.as_deref()
            && let Some(error) = key_refusal(aws, plan, key, snapshots).await
        {
            return Some(Warning::KeyUnusable(key.to_owned(), error.with_key(Some(key))));
        }
    }
    None
}

/// KMS tells whether a key is enabled. Only EBS may use it for us, so only a snapshot shows whether that is allowed.
async fn key_refusal(aws: &Aws, plan: &Plan, key: &str, snapshots: &[Snapshot]) -> Option<AwsError> {
    let of_kms = kms::check_enabled(aws, key).await.err();
    let has_key = |snapshot: &&Snapshot| snapshot.key_arn() == Some(key) && snapshot.state == SnapshotState::Completed;
    let with_key = snapshots.iter().filter(has_key);
    let is_read = with_key.clone().any(|snapshot| plan.backup.id.stored_in() == Some(&snapshot.id));
    // To copy volumes, nothing is read or written.
    if is_read || plan.data.is_none() || of_kms.as_ref().is_some_and(AwsError::is_about_key) {
        return of_kms.filter(AwsError::is_about_key);
    }
    match with_key.max_by_key(|snapshot| snapshot.started) {
        Some(newest) => Ebs::new(aws).try_reading(&newest.id).await.err().filter(AwsError::is_about_key),
        // Reading a written snapshot back needs the same permission, although a policy may allow it only through EC2.
        None => of_kms.filter(|error| error.is("AccessDeniedException")),
    }
}
