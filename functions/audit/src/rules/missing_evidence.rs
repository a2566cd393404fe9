//! The evidence that a cluster lacks although the sources were read. The audit then doesn't say "OK".

use etcd_backup_core::dlm::ScheduleKind;
use etcd_backup_core::format::utc;
use etcd_backup_core::health::{Filling, Member};
use etcd_backup_core::state::{ClusterState, VolumeFault};
use etcd_backup_core::state_store::BackupStore;
use jiff::Timestamp;

use super::state_store::active_stores;
use crate::facts::cluster::AuditedCluster;
use crate::memory::deadline::Deadline;
use crate::track::Context;

/// Sentences about members whose state is unknown.
pub fn of_members(cluster: &AuditedCluster) -> Vec<String> {
    match cluster.health.state() {
        state @ ClusterState::Unknown(_) => vec![format!("{}: {}", cluster.name, state.text())],
        ClusterState::InUse { .. } => cluster.health.all_members().filter_map(|one| of_member(cluster, one)).collect(),
        _ => Vec::new(),
    }
}

/// A note if a member's volume is detached, or is new and not known to have data. Both are usual for some minutes.
fn of_member(cluster: &AuditedCluster, member: &Member) -> Option<String> {
    let (name, key) = (&cluster.name, &member.key);
    let matters = !cluster.awaits_start(&key.etcd_cluster);
    match (member.filling, member.fault) {
        (Filling::Unproven, _) | (Filling::Done, Some(VolumeFault::Blank)) => {
            Some(format!("{key} of {name} has a new volume, and no backup shows yet that it has data."))
        }
        (_, Some(fault @ VolumeFault::Detached)) if matters => Some(format!("{key} of {name} {fault}.")),
        _ => None,
    }
}

/// A note if etcd has just started.
pub fn of_start(context: &Context, cluster: &AuditedCluster) -> Option<String> {
    let is_unproven = |store: &BackupStore| {
        let attached_since = cluster.attached_since(&store.etcd_cluster).map(Timestamp::as_second);
        store.newest_backup(context.now).map(|backup| backup.at.as_second()) < attached_since
    };
    let is_unproven = active_stores(context, cluster).any(is_unproven);
    is_unproven.then(|| format!("{} has just started, and no backup of kops shows yet that etcd works.", cluster.name))
}

/// A note if etcd-manager may still be copying a backup into a new etcd.
pub fn of_quarantine(cluster: &AuditedCluster) -> Option<String> {
    let at =
        cluster.data.quarantined.as_ref().map(|snapshot| snapshot.at).filter(|at| Some(*at) > cluster.restored_at())?;
    Some(format!(
        "etcd-manager had quarantined etcd of {} at {}, and no backup shows yet that it serves again.",
        cluster.name,
        utc(at)
    ))
}

/// A note after a restore that the stack doesn't know.
pub fn of_restore(cluster: &AuditedCluster) -> Option<String> {
    cluster.records?.unknown_restore_at(&cluster.etcd)?;
    Some(format!("{} was restored, and no backup shows yet which data it has.", cluster.name))
}

/// A note if a command to restore a backup is gone, and may have been applied.
pub fn of_command(cluster: &AuditedCluster) -> Option<String> {
    cluster.command()?.gone_at?;
    Some(format!("A command to restore {} is gone, and no backup shows yet whether it was applied.", cluster.name))
}

/// A note if a snapshot is missing, but perhaps only because the DLM policy has changed.
pub fn of_snapshots(context: &Context, cluster: &AuditedCluster) -> Option<String> {
    let (run, tracked) = (context.due_run, context.tracked(cluster));
    let is_excused = |(key, deadline): (_, &Deadline)| {
        deadline.is_postponed_beyond(run) && cluster.volume_since(key).is_some_and(|since| since <= run)
    };
    let has_changed = context.account.policy()?.modified + context.daily.interval() > run;
    (has_changed && tracked.schedules.contains_key(&ScheduleKind::Daily) && tracked.deadlines.iter().any(is_excused))
        .then(|| {
            format!("{} has no snapshot since {}, perhaps because the DLM policy has changed.", cluster.name, utc(run))
        })
}
