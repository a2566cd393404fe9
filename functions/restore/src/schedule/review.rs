//! The review follows a cluster's state store, and finds out whether its check may no longer be true.

use etcd_backup_backups::state_store;
use etcd_backup_core::cluster::Cluster;
use etcd_backup_core::ids::MAIN;
use etcd_backup_core::restore::{Check, Problem};
use etcd_backup_core::schedule::{DailyRun, Job};
use jiff::Timestamp;

use super::ec2::unknown_restore_started_at;
use super::next::ScheduledCluster;
use super::{command, log_failure};
use crate::context::Context;
use crate::stale::{Sign, is_stale};
use crate::{keysets, plan};

/// Returns whether the cluster needs a new check.
pub async fn run(context: Context<'_>, cluster: &ScheduledCluster, run: &mut DailyRun) -> bool {
    let ScheduledCluster { name, records, .. } = cluster;
    let (Some(in_ec2), Some(check)) = (cluster.in_ec2.as_ref().filter(|it| !it.is_off), &records.check) else {
        return false;
    };
    let is_checked = cluster.has_attempted(Job::Check);
    if is_checked && !matches!(check.outcome, Err(Problem::StateStore(_))) && run.command.is_none() {
        return false;
    }
    let store = state_store::list(context.aws, context.settings, name).await;
    let (etcd, main) = (Cluster::find(name, &in_ec2.volumes, []), store.backup_store(&MAIN.into()));
    if let Some(main) = main {
        let followed = command::follow(context, name, records.command(&etcd), main.has_command());
        log_failure(followed.await.map(|command| run.command = command));
    }
    if is_checked {
        return false;
    }
    keysets::note(context, name, &records.keysets(), &store).await;
    let created_at = main.and_then(|main| main.created_at).max(etcd.created_blank_at());
    let began_anew_at = created_at.max(unknown_restore_started_at(name, records, in_ec2));
    let sign = Sign::Changes { volumes: &in_ec2.volumes, other_created_at: in_ec2.other_created_at, began_anew_at };
    is_stale(check, sign, Timestamp::now()) || is_solved(context, check).await
}

/// Whether a check has failed for another cause than its backups, and that cause is gone.
///
/// The audit sees some causes itself, such as a wrong state store, and reports them in place of the refused check.
/// Once the cause is gone, a stale refusal would send a new alert.
async fn is_solved(context: Context<'_>, check: &Check) -> bool {
    let is_of_backups = matches!(check.outcome, Err(Problem::Backup(_)));
    !is_of_backups && check.is_restorable() != Some(true) && !plan::still_fails(context, check).await
}
