//! Whether a cluster can be restored. The cluster's line, its findings and the first line all come from this.
//!
//! The latest check says what a restore would have answered then. What the audit sees now overrules that.

use etcd_backup_core::backup::{Backup, BackupError, Doubtful, NoBackup};
use etcd_backup_core::error::ErrorKind;
use etcd_backup_core::ids::MAIN;
use etcd_backup_core::restore::{Check, Plan, Problem};
use etcd_backup_core::state_store::{Risk, StateStoreError};

use super::Context;
use crate::cluster::ClusterBackups;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    Yes,
    /// This is always a critical finding.
    No(Refusal),
    Unknown(Gap),
}

/// Why a cluster can't be restored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    DrillFailed,
    KeyUnusable,
    Problem(Box<Problem>),
}

/// Why it is unknown whether a cluster can be restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::Display)]
pub enum Gap {
    #[strum(to_string = "there is no recent check")]
    NoCheck,
    #[strum(to_string = "the latest check has failed")]
    CheckFailed,
    #[strum(to_string = "things have changed since the latest check")]
    CheckOutdated,
    #[strum(to_string = "etcd may have begun anew since the latest check. A plan finds out")]
    NewEtcd,
    #[strum(to_string = "nobody has read any of the backups that are left. A plan reads them")]
    AllUnread,
    #[strum(to_string = "the first snapshots aren't due yet")]
    FirstBackup,
    #[strum(to_string = "there is no snapshot, and the state store is unknown")]
    NoStateStore,
    #[strum(to_string = "there is no snapshot, and the state store could not be read")]
    StateStoreUnread,
}

impl Verdict {
    pub fn of(context: &Context, cluster: &ClusterBackups) -> Self {
        if !cluster.exists(context.now) {
            return Self::Unknown(Gap::NoCheck);
        }
        if let Some(deletion) = cluster.deletion() {
            return Self::refused(Problem::Deleted(deletion.clone().into()));
        }
        if cluster.failed_drill().is_some() {
            return Self::No(Refusal::DrillFailed);
        }
        if let Some(problem) = present_obstacle(context, cluster) {
            return Self::refused(problem);
        }
        let Some(check) = cluster.recent_check(context.now) else {
            return Self::Unknown(Gap::NoCheck);
        };
        match &check.outcome {
            Ok(plan) => Self::after_good_check(context, cluster, plan),
            Err(problem) => Self::after_failed_check(context, cluster, check, problem),
        }
    }

    fn after_good_check(context: &Context, cluster: &ClusterBackups, plan: &Plan) -> Self {
        if cluster.unusable_key().is_some() {
            return Self::No(Refusal::KeyUnusable);
        }
        if has_new_etcd(context, cluster, plan) {
            return Self::Unknown(Gap::NewEtcd);
        }
        if has_new_duplicate(cluster, plan) {
            return Self::Unknown(Gap::CheckOutdated);
        }
        let backups = cluster.backups(context.now);
        let is_good = |backup: &Backup| backup.id == plan.backup.id || cluster.is_good(&backup.id);
        let audits_earlier_time = context.now < plan.began_at;
        if audits_earlier_time || backups.iter().any(is_good) {
            return Self::Yes;
        }
        if !backups.is_empty() {
            return Self::Unknown(Gap::AllUnread);
        }
        if cluster.state_store.failure.is_some() {
            return Self::Unknown(Gap::StateStoreUnread);
        }
        let why = NoBackup {
            has_volumes: !cluster.etcd.volumes.is_empty(),
            lacks_state_store: cluster.state_store.searched.is_empty(),
            state_store_warnings: cluster.state_store.warnings.clone(),
            ..NoBackup::default()
        };
        Self::refused(BackupError::NoBackup(why.into()).into())
    }

    fn after_failed_check(context: &Context, cluster: &ClusterBackups, check: &Check, problem: &Problem) -> Self {
        // Without a stack, the command has just made the check.
        let has_stack = !context.settings.is_local();
        Self::Unknown(match problem {
            _ if *problem == Problem::CheckUnfinished || problem.outage().is_some() => Gap::CheckFailed,
            _ if has_stack && is_solved(context, cluster, check, problem) => Gap::CheckOutdated,
            Problem::Backup(BackupError::NoBackup(why))
                if !has_stack && why.lacks_state_store && why.unusable.is_empty() =>
            {
                Gap::NoStateStore
            }
            Problem::Backup(BackupError::Doubtful(doubt)) if is_just_restored(context, cluster, doubt) => {
                Gap::CheckOutdated
            }
            _ if has_stack && awaits_first_snapshots(context, cluster, problem) => Gap::FirstBackup,
            _ => return Self::refused(problem.clone()),
        })
    }

    fn refused(problem: Problem) -> Self {
        Self::No(Refusal::Problem(problem.into()))
    }

    pub fn is_restorable(&self) -> Option<bool> {
        match self {
            Self::Yes => Some(true),
            Self::No(_) => Some(false),
            Self::Unknown(_) => None,
        }
    }
}

/// Whether kops has backed up an etcd that may have begun empty after the check. A plan would doubt that backup.
///
/// It has begun on blank volumes, or etcd-manager has created it anew.
fn has_new_etcd(context: &Context, cluster: &ClusterBackups, plan: &Plan) -> bool {
    let Some(store) = cluster.state_store.backup_store(&MAIN.into()) else {
        return false;
    };
    let Some(etcd_began_at) = cluster.blank_since().max(store.created_at) else {
        return false;
    };
    plan.began_at < etcd_began_at && store.newest_backup(context.now).is_some_and(|newest| newest.at >= etcd_began_at)
}

/// Whether a member has got a second volume after the check.
fn has_new_duplicate(cluster: &ClusterBackups, plan: &Plan) -> bool {
    let mut duplicates = cluster.etcd.volumes.values().filter(|volumes| volumes.len() > 1).flatten();
    duplicates.any(|volume| plan.control_plane_finds(volume) && !plan.has_volume(&volume.id))
}

/// What would stop a restore now, whatever the latest check has found.
fn present_obstacle(context: &Context, cluster: &ClusterBackups) -> Option<Problem> {
    if let Err(error) = cluster.state_store.check_boot() {
        return Some(error.into());
    }
    if let Some(problem) = cluster.store_problems(context.now).into_iter().find(|one| one.risk() == Risk::AnyTime) {
        return Some(StateStoreError::BackupStore(problem.into()).into());
    }
    cluster.volumes().find_map(|volume| {
        let attachment = volume.attachment.as_ref().filter(|attachment| attachment.delete_on_termination)?;
        Some(Problem::VolumeWouldBeDeleted(volume.id.clone(), attachment.clone()))
    })
}

/// Whether the audit sees that the cause of a check's problem is gone.
fn is_solved(context: &Context, cluster: &ClusterBackups, check: &Check, problem: &Problem) -> bool {
    let store = &cluster.state_store;
    match problem {
        Problem::Backup(BackupError::NoBackup(why)) => {
            why.unusable.is_empty() && cluster.backups(context.now).iter().any(|backup| backup.at >= check.began_at)
        }
        Problem::Duplicates(_) => cluster.etcd.volumes.values().all(|volumes| volumes.len() == 1),
        Problem::VolumeWouldBeDeleted(..) => present_obstacle(context, cluster).is_none(),
        Problem::Deleted(_) => cluster.deletion().is_none(),
        Problem::StateStore(_) => !store.found_in.is_empty() && store.check(|_| true, context.now).is_ok(),
        _ => false,
    }
}

/// Whether a restore has ended after the doubtful backup, and no run of DLM was due since.
fn is_just_restored(context: &Context, cluster: &ClusterBackups, doubt: &Doubtful) -> bool {
    let restored_at = cluster.restored_at().max(cluster.etcd.restored_at());
    restored_at.is_some_and(|at| at > context.due_run && at >= doubt.backup.at)
}

/// Whether the problem only means that no run of DLM was due since the deployment, the new volumes or the restore.
fn awaits_first_snapshots(context: &Context, cluster: &ClusterBackups, problem: &Problem) -> bool {
    // A backup that exists must be readable.
    matches!(problem, Problem::Backup(error) if error.kind() == ErrorKind::NoBackup && !error.is_unreadable())
        && !cluster.etcd.volumes.is_empty()
        && context.last_change(cluster, cluster.volumes()) > context.due_run
}
