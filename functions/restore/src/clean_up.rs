//! Deletes the expired snapshots of root volumes that are gone, because DLM never does.
//!
//! `prune` decides what may go. This only takes the part of it that is certainly of a control-plane node's root volume.

use std::collections::HashSet;

use etcd_backup_aws::dlm::Policy;
use etcd_backup_aws::ec2;
use etcd_backup_backups::prune::{Leftovers, PruneReason, Recorded, Request, Resource};
use etcd_backup_backups::{Catalog, select};
use etcd_backup_core::backup::{BackupError, TAKEN_TOGETHER};
use etcd_backup_core::cluster::Snapshot;
use etcd_backup_core::cluster::tags::{INSTANCE_GROUP, NAME, OURS};
use etcd_backup_core::ids::{ClusterName, SnapshotId};
use etcd_backup_core::restore::Problem;
use etcd_backup_core::settings::Settings;
use jiff::Timestamp;

use crate::context::Context;
use crate::locks::KnownLocks;

/// The EBS CSI driver adds this tag to the disk of each pod.
const OF_CSI_DRIVER: &str = "ebs.csi.aws.com/cluster";

/// Counts each deleted snapshot in `deleted`, so that the number is also right after an error.
pub async fn root_snapshots(
    context: Context<'_>,
    cluster: &ClusterName,
    locks: &mut KnownLocks,
    deleted: &mut usize,
) -> Result<(), Problem> {
    let mut catalog = Catalog::new(context.aws, context.settings, cluster).await?;
    if let Some(error) = catalog.records_failure.take() {
        return Err(error.into());
    }
    let (leftovers, now) = (Leftovers::read(&catalog, locks.all(context.aws).await?).await?, Timestamp::now());
    let expired = expired_roots(&leftovers, cluster, context.settings, now);
    if expired.is_empty() || catalog.backups.is_accepted_unreadable() {
        return Ok(());
    }
    let (restores, ledger) = tokio::try_join!(context.records.restores(cluster), context.records.ledger(cluster))?;
    let promised = ledger.promised(now).map(|(id, _)| id.clone()).collect();
    let recorded = Recorded { has_unfinished_restore: restores.unfinished().is_some(), promised };
    let chosen = match select::pick(&mut catalog).await {
        // The check reports these.
        Err(BackupError::NoBackup(_) | BackupError::Doubtful(_)) => return Ok(()),
        picked => picked?.0,
    };
    let request = Request { cluster: cluster.clone(), now, before: None, is_deleted: false };
    let mut refusal = None;
    for item in leftovers.judge(&mut catalog, &request, &recorded, Some(&chosen)).await?.unwrap_or_default() {
        if let (Resource::Snapshot(id), PruneReason::Orphaned) = (&item.id, item.reason)
            && expired.contains(id)
        {
            match ec2::delete_snapshot(context.aws, id).await {
                Ok(()) => {
                    tracing::info!(snapshot = %id, "root snapshot deleted");
                    *deleted += 1;
                }
                Err(error) if error.is_transient => return Err(error.into()),
                // For example, an image is based on it. The others can still go.
                Err(error) => refusal = Some(error),
            }
        }
    }
    refusal.map_or(Ok(()), |error| Err(error.into()))
}

/// The snapshots that the managed policy has taken of root volumes which are gone, and that are past their retention.
fn expired_roots<'a>(
    leftovers: &'a Leftovers,
    cluster: &ClusterName,
    settings: &Settings,
    now: Timestamp,
) -> HashSet<&'a SnapshotId> {
    let Leftovers { policies, snapshots, volumes, .. } = leftovers;
    if !policies.ours.first().is_some_and(Policy::is_adopted) {
        return HashSet::new();
    }
    // A tool may have copied a node's tags to another disk. Then an earlier snapshot may still show what that is.
    let others = snapshots.iter().filter(|one| !is_of_root_volume(one, cluster)).map(|one| &one.volume_id);
    let spared = HashSet::<_>::from_iter(others.chain(volumes.iter().map(|volume| &volume.id)));
    let expired = policies.orphans(snapshots, |_| None).into_iter().filter(|(one, orphan)| {
        // `prune` keeps the keys of an earlier cluster when it judges its etcd snapshots, which may be a little later.
        let age = now.duration_since(one.started) - TAKEN_TOGETHER;
        // Somebody may have lowered the policy's retention, or converge hasn't raised it yet.
        let wanted = settings.schedules().find(|schedule| schedule.has_taken(one));
        let retention =
            wanted.map(|wanted| wanted.interval() * wanted.retain_count).unwrap_or_default().max(orphan.retention);
        policies.is_of_present_policy(one) && !spared.contains(&one.volume_id) && age > retention
    });
    expired.map(|(snapshot, _)| &snapshot.id).collect()
}

/// Whether a snapshot has the tags that kops gives to the root volume of a control-plane node, and none of another disk.
fn is_of_root_volume(snapshot: &Snapshot, cluster: &ClusterName) -> bool {
    let tags = &snapshot.tags;
    snapshot.is_of_root()
        && tags.contains_key(INSTANCE_GROUP)
        && tags.get(NAME).is_some_and(|name| name.ends_with(&format!(".masters.{cluster}")))
        && !tags.keys().any(|key| key == OF_CSI_DRIVER || key.starts_with(OURS))
}
