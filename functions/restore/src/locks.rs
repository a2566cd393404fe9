//! Locks a good snapshot after each daily check. [`decide`] says which one, and for how long.

mod decide;

use etcd_backup_aws::{Aws, dlm, locks};
use etcd_backup_backups::Catalog;
use etcd_backup_core::cluster::Cluster;
use etcd_backup_core::cluster::tags::DLM_POLICY;
use etcd_backup_core::dlm::SCHEDULE_NAME;
use etcd_backup_core::error::AwsError;
use etcd_backup_core::ids::{BackupId, ClusterName, SnapshotId};
use etcd_backup_core::lock::{LONG_LOCK_DAYS, Lock, LockMode};
use etcd_backup_core::restore::{Kept, Locking, Problem};
use jiff::Timestamp;
use tokio::time::timeout;

use self::decide::{Situation, Step};
use crate::Context;

/// Locks the snapshot that is due, if any, and adds the outcome to the cluster's latest check.
///
/// # Errors
///
/// Only if the record can't be read or saved.
pub async fn lock_and_record(context: Context<'_>, cluster: &ClusterName, has_groups: bool) -> Result<(), Problem> {
    let Some(mode) = context.settings.snapshot_lock else {
        return Ok(());
    };
    let mut checks = context.records.checks(cluster).await?;
    let Some(check) = checks.entries.last_mut() else {
        return Ok(());
    };
    let before = check.locking.kept.clone();
    let work = Box::pin(lock(context, cluster, has_groups, mode, before.as_ref()));
    // The rest of the time is for a drill.
    let outcome = timeout(context.time_left() / 2, work).await;
    let too_slow = |_| Err(AwsError::transient("Locking", "the invocation had too little time left").into());
    let locking = match outcome.unwrap_or_else(too_slow) {
        Ok(kept) => Locking { kept: kept.or(before), failure: None },
        Err(problem) => Locking { kept: before, failure: Some(problem) },
    };
    if locking != check.locking {
        check.locking = locking;
        context.save_with_retry(&checks).await?;
    }
    Ok(())
}

/// Returns the snapshot if it is the last good one before a loss.
async fn lock(
    context: Context<'_>,
    cluster: &ClusterName,
    has_groups: bool,
    mode: LockMode,
    kept: Option<&Kept>,
) -> Result<Option<Kept>, Problem> {
    let aws = context.aws;
    let policies = dlm::policies(aws).await?;
    let Some(policy) = policies.ours.first().filter(|policy| policy.is_adopted()) else {
        return Ok(None);
    };
    let mut catalog = Catalog::new(aws, context.settings, cluster).await?;
    if catalog.snapshots.is_empty() || Cluster::find(cluster, &catalog.volumes, &catalog.snapshots).is_off() {
        return Ok(None);
    }
    let daily = catalog
        .snapshots
        .iter()
        .filter(|one| one.tags.get(DLM_POLICY) == Some(&policy.id) && one.schedule() == Some(SCHEDULE_NAME))
        .map(|one| BackupId::Snapshot(one.id.clone()))
        .collect();
    loop {
        // A person may have locked a snapshot while the last one was read.
        let locks = locks::all(aws).await?;
        let situation = Situation {
            backups: &catalog.backups,
            daily: &daily,
            retention: policy.retention(SCHEDULE_NAME),
            is_lost: has_groups && !catalog.has_volumes,
            locks: &locks,
            kept,
            mode,
            now: Timestamp::now(),
        };
        let keep = |snapshot| Kept { snapshot, at: Timestamp::now() };
        match situation.next_step() {
            Step::Read(backup) => {
                catalog.metadata(&backup).await?;
            }
            Step::Lock { snapshot, mode, days } => {
                set_lock(aws, &snapshot, mode, days, locks.get(&snapshot)).await?;
                return Ok((days == LONG_LOCK_DAYS).then(|| keep(snapshot)));
            }
            Step::AlreadyKept(snapshot) => return Ok(Some(keep(snapshot))),
            Step::Nothing => return Ok(None),
        }
    }
}

async fn set_lock(
    aws: &Aws,
    snapshot: &SnapshotId,
    mode: LockMode,
    days: i32,
    before: Option<&Lock>,
) -> Result<(), AwsError> {
    if let Err(error) = locks::lock(aws, snapshot, mode, days).await {
        // If an answer was lost, the SDK has repeated the call. A lock in the mode `compliance` may refuse that.
        let now = locks::all(aws).await.unwrap_or_default();
        if now.get(snapshot).is_none_or(|lock| Some(lock) == before) {
            return Err(error);
        }
    }
    tracing::info!(%snapshot, %mode, days, "snapshot locked");
    Ok(())
}
