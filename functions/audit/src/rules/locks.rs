//! The rule about snapshot locks, and what other findings say about them.

use etcd_backup_core::advice::{Advice, advice};
use etcd_backup_core::backup::{Backup, TAKEN_TOGETHER};
use etcd_backup_core::cluster::tags::DLM_POLICY;
use etcd_backup_core::format::utc;
use etcd_backup_core::lock::{LONG_LOCK_DAYS, Lock, LockMode};
use etcd_backup_core::schedule::Job;
use etcd_backup_core::shell::ShellCommand;
use jiff::{SignedDuration, Timestamp};

use super::apply::to_clusters;
use crate::facts::cluster::{AuditedCluster, CHECK_VALID_FOR};
use crate::model::cause::Cause;
use crate::model::finding::Finding;
use crate::track::Context;

/// A temporary failure is only a finding after this time.
const LOCK_AWAITED: SignedDuration = SignedDuration::from_hours(2);

pub fn findings(context: &Context) -> Vec<Finding> {
    to_clusters(context, lock_failed)
}

fn lock_failed(context: &Context, cluster: &AuditedCluster) -> Option<Finding> {
    context.settings.snapshot_lock?;
    let run = cluster.records?.daily_run.latest().filter(|run| context.now <= run.began_at + CHECK_VALID_FOR)?;
    let lock = &run.jobs[Job::Lock];
    let is_lasting = lock.failure.as_ref().is_some_and(|failure| !failure.is_temporary)
        || lock.failing_since.is_some_and(|since| context.now > since + LOCK_AWAITED);
    let why = lock.why_undone().filter(|_| is_lasting)?;
    let message = format!("The check of {} could not lock a snapshot of {}:\n{why}", utc(run.began_at), cluster.name);
    Some(Finding::warning(Cause::NotLocked, message, "When that is solved, a snapshot is locked within an hour."))
}

/// A further line about the newest snapshot that has a long lock.
pub fn long_lock(cluster: &AuditedCluster) -> Option<String> {
    let mut locked = cluster.backups.iter().filter_map(|backup| Some((cluster.lock(backup)?, backup)));
    let (lock, backup) = locked.find(|(lock, _)| lock.is_long())?;
    Some(format!("\nThe snapshot {} of {} is locked until {}.", backup.id, utc(backup.at), utc(lock.until)))
}

/// The long lock of a deleted cluster, or why it has none and how to set it.
pub fn after_deletion(context: &Context, cluster: &AuditedCluster) -> Option<Advice> {
    if let Some(line) = long_lock(cluster) {
        return Some(line.trim_start().into());
    }
    let why = cluster.records?.daily_run.latest()?.jobs[Job::Lock].why_undone()?.lines().next()?;
    let last = cluster.backups.iter().find(|one| one.id.snapshot().is_some())?;
    let command = lock_command(context, last, LockMode::Governance.for_long_lock(cluster.lock(last))?);
    Some(advice!("No snapshot has the long lock: {why}\nTo lock the last one yourself:").command(command))
}

fn lock_command(context: &Context, snapshot: &Backup, mode: LockMode) -> ShellCommand {
    let lock = context.shell.aws("ec2 lock-snapshot").option("--snapshot-id", &snapshot.id);
    lock.option("--lock-mode", mode).option("--lock-duration", LONG_LOCK_DAYS)
}

/// How to keep the last snapshot from this time or before.
///
/// `None` if one of its run has a long lock, or if DLM won't delete it: DLM hasn't taken it, or its volume is gone.
pub fn keep_snapshot(context: &Context, cluster: &AuditedCluster, until: Timestamp) -> Option<Advice> {
    let backups = &cluster.backups;
    let mut snapshots = backups.iter().filter(|one| one.id.snapshot().is_some() && one.at <= until);
    let last = snapshots.clone().next()?;
    let snapshot = cluster.etcd.snapshots.values().flatten().find(|one| Some(&one.id) == last.id.snapshot())?;
    let may_be_deleted =
        snapshot.tags.contains_key(DLM_POLICY) && cluster.volumes().any(|one| one.id == snapshot.volume_id);
    if !may_be_deleted
        || snapshots.any(|one| one.at + TAKEN_TOGETHER >= last.at && cluster.lock(one).is_some_and(Lock::is_long))
    {
        return None;
    }
    let mode = LockMode::Governance.for_long_lock(cluster.lock(last))?;
    Some(
        advice!("Until you have decided, keep DLM from deleting the last snapshot from before:")
            .command(lock_command(context, last, mode)),
    )
}
