//! Decides whether an earlier finding is really over.
//!
//! An audit also lacks a finding if a call has failed, if a worse finding hides it, or while something isn't due. So each
//! kind names what must have been seen.

use etcd_backup_core::backup::Verification;
use etcd_backup_core::health::Member;
use etcd_backup_core::ids::MAIN;

use crate::checks::Results;
use crate::checks::snapshots::{gets_snapshots, latest_snapshot};
use crate::checks::state_store::{attached_since, is_overdue};
use crate::cluster::AuditedCluster;
use crate::context::Context;
use crate::finding::{FindingKey, Kind, Severity};
use crate::runs::Runs;
use crate::verdict::Verdict;

/// What it means that an audit lacks a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Absence {
    /// The audit has seen that the cause is gone.
    Proven,
    /// The cause may still be there.
    Unproven,
    /// The audit no longer looks for it: the cluster is excluded, or was deleted or emptied days ago.
    Expired,
}

pub fn judge(context: &Context, results: &Results, key: &FindingKey) -> Absence {
    let is_cluster_good = match key.cluster.as_ref().map(|name| context.clusters.get(name)) {
        Some(None) => return Absence::Expired,
        Some(Some(cluster)) if key.is_data_loss && has_other_data(cluster) => return Absence::Expired,
        Some(Some(cluster)) => is_seen_in_cluster(context, cluster, results.verdicts[&cluster.name], key),
        // A bucket is only looked at if a cluster was found in it.
        None => key.kind != Kind::StateStoreUnsafe || context.clusters.values().all(is_store_read),
    };
    if is_cluster_good && is_seen_in_account(context, key) { Absence::Proven } else { Absence::Unproven }
}

fn is_seen_in_account(context: &Context, key: &FindingKey) -> bool {
    let account = context.account;
    match (key.kind, key.severity) {
        (Kind::PolicyMissing | Kind::VolumeTagWrong, _) => account.dlm_failure.is_none(),
        (Kind::PolicyUnmanaged | Kind::RetentionWrong | Kind::SnapshotTagWrong, _) => {
            account.adopted_policy().is_some()
        }
        (Kind::StateStoreUnsafe, Severity::Warning) => account.versioning.values().all(|read| *read == Ok(true)),
        _ => account.records_failure.is_none(),
    }
}

fn is_seen_in_cluster(context: &Context, cluster: &AuditedCluster, verdict: Verdict, key: &FindingKey) -> bool {
    let health = &cluster.health;
    let are_nodes_unread = context.account.control_planes.get(&cluster.name).is_some_and(Result::is_err);
    // Most checks are silent then.
    if cluster.is_restoring() || cluster.etcd.volumes.is_empty() || are_nodes_unread {
        return false;
    }
    let has_snapshot = |member: &Member| latest_snapshot(cluster, &member.key) >= Some(context.due_run);
    match (key.kind, key.severity) {
        (Kind::StateStoreUnsafe, _) => is_store_read(cluster),
        (Kind::VolumeMissing, _) => health.all_members().all(Member::has_data) && health.unfilled().next().is_none(),
        (Kind::NotRestorable, _) => {
            verdict == Verdict::Yes && is_store_read(cluster) && !health.needs_restore(&MAIN.into())
        }
        (Kind::BackupsStopped, _) => is_store_read(cluster) && has_new_backups(context, cluster),
        (Kind::SnapshotMissing, _) => health.all_members().all(has_snapshot),
        (Kind::RetentionWrong, _) if hides_runs(context, cluster) => false,
        (Kind::RetentionWrong | Kind::SnapshotTagWrong, _) => cluster.volumes().all(|one| gets_snapshots(context, one)),
        (Kind::EtcdWarning, Severity::Critical) => {
            health.has_quorum(&MAIN.into()) && is_store_read(cluster) && has_new_backups(context, cluster)
        }
        (Kind::EtcdWarning, Severity::Warning) => is_store_read(cluster) && are_members_read(cluster),
        (Kind::LockFailed, _) => {
            verdict == Verdict::Yes && cluster.records.is_some_and(|all| all.daily_run.leased_until.is_none())
        }
        (Kind::RestoreUnfinished, _) => cluster.records.is_none_or(|all| !all.are_restores_unreadable),
        // The listings show these.
        (Kind::VolumeDuplicated | Kind::VolumeNotTargeted | Kind::VolumeWouldBeDeleted | Kind::VolumeTagWrong, _) => {
            true
        }
        (Kind::PolicyMissing | Kind::PolicyUnmanaged | Kind::ClusterMissing, _) => true,
    }
}

fn is_store_read(cluster: &AuditedCluster) -> bool {
    cluster.state_store.errors().next().is_none()
}

/// Whether the check has accepted another Kubernetes cluster than earlier backups have, and nobody has restored that.
fn has_other_data(cluster: &AuditedCluster) -> bool {
    let Some(present) = cluster.check().and_then(|check| check.outcome.as_ref().ok()?.metadata()) else {
        return false;
    };
    let mut read = cluster.backups.iter().filter_map(|backup| cluster.verification(&backup.id));
    present.restored_at().is_none()
        && read.any(|one| matches!(one, Verification::Good(other) if present.is_other_cluster(other)))
}

/// Whether it is unknown if the oldest daily runs were due, because the policy has changed since.
fn hides_runs(context: &Context, cluster: &AuditedCluster) -> bool {
    let oldest_kept = context.due_run - context.daily.interval() * context.daily.retain_count;
    context
        .account
        .policy()
        .is_some_and(|policy| policy.modified > oldest_kept.max(context.daily.first_run_after(policy.created)))
        && Runs::of_main(context, cluster).due() < context.daily.retain_count as usize
}

/// Whether kops has backed up each etcd cluster lately, and since its nodes have started.
fn has_new_backups(context: &Context, cluster: &AuditedCluster) -> bool {
    let mut stores = cluster.health.etcd_clusters().filter_map(|name| cluster.state_store.backup_store(name));
    let now = context.now;
    stores.all(|store| {
        !is_overdue(store, now) && store.newest_backup(now).map(|backup| backup.at) >= attached_since(cluster, store)
    })
}

/// Whether the snapshots that the latest check has read of `main` are good, and still exist. DLM soon deletes hourly ones.
fn are_members_read(cluster: &AuditedCluster) -> bool {
    let checked_at = cluster.check().map(|check| check.began_at);
    cluster.health.members(&MAIN.into()).iter().all(|member| {
        let newest = cluster.snapshots_of(&member.key).iter().find(|snapshot| Some(snapshot.started) < checked_at);
        matches!(newest.and_then(|snapshot| cluster.verification_of(snapshot)), Some(Verification::Good(_)))
    })
}
