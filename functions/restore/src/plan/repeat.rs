//! Notices that a plan repeats a restore: a person has missed its end, or a job runs again.
//!
//! The stack and `--local` don't know each other's records, so volumes and snapshots are asked too.

use etcd_backup_core::cluster::tags::DATA;
use etcd_backup_core::restore::{Plan, Restore, Warning};
use etcd_backup_core::state::ClusterState;
use jiff::SignedDuration;

use super::situation::Situation;

/// For this time after a restore, a new plan mentions it. The command's error `AlreadyRestored` names this time.
const RESTORE_MENTIONED_FOR: SignedDuration = SignedDuration::from_hours(24);

/// A warning if the cluster is in use, and was restored in the last 24 hours, or at any time from the same backup.
pub fn warning(plan: &Plan, situation: &Situation) -> Option<Warning> {
    let is_in_use = matches!(plan.state, ClusterState::InUse { .. });
    let names_unfinished = plan.warnings.iter().any(|warning| warning.unfinished_restore().is_some());
    if !is_in_use || names_unfinished {
        return None;
    }
    recent_restore(plan, situation).or_else(|| same_backup(plan, situation))
}

fn recent_restore(plan: &Plan, situation: &Situation) -> Option<Warning> {
    let restored_at = situation.cluster().restored_at().filter(|at| plan.made_at < *at + RESTORE_MENTIONED_FOR)?;
    // A restore takes the snapshots for its rollback after it has created its volumes. Older ones are of another restore.
    let rolls_it_back = plan.event.named_restore().is_some() && plan.backup.listed().at >= restored_at;
    let creator = situation.restores.latest().filter(|restore| restore.is_in_use(&plan.state));
    (!rolls_it_back).then(|| Warning::AlreadyRestored(restored_at, creator.map(Restore::id).cloned()))
}

fn same_backup(plan: &Plan, situation: &Situation) -> Option<Warning> {
    let sha256 = plan.metadata().map(|metadata| &metadata.sha256);
    // A time may get another backup when its first one has expired.
    let is_same = |other: &Plan| {
        other.backup == plan.backup
            || sha256.is_some() && other.metadata().map(|metadata| &metadata.sha256) == sha256
            || plan.event.at.is_some() && other.event.at == plan.event.at
    };
    let recorded = situation.restores.done().filter(|done| is_same(&done.plan)).map(|done| done.started_at);
    // A restore that was given up may have left its written snapshots, but no volume that is in use.
    let restored =
        situation.cluster().volumes_of_main().filter(|one| one.is_from_snapshot).map(|one| one.created).max();
    let written = situation.written.iter().filter(|one| sha256.is_some() && one.tags.get(DATA) == sha256);
    let written = written.map(|snapshot| snapshot.started).filter(|at| Some(*at) <= restored);
    recorded.chain(written).filter(|at| plan.backup.at <= *at).max().map(Warning::SameBackup)
}
