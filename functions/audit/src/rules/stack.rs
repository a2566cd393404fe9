//! What the audit itself needs: a cluster, not too many of them, and its records.

use etcd_backup_core::advice::advice;
use etcd_backup_core::cluster::tags::OFF;

use crate::facts::cluster::AuditedCluster;
use crate::model::cause::Cause;
use crate::model::finding::{Finding, Kind};
use crate::model::source::Source;
use crate::track::Context;
use crate::track::sources::is_blind;

/// The functions have the memory and the time for so many clusters: see `make bench ONLY='large_audit morning'`.
const CLUSTERS_MAX: usize = 500;

/// A stack or a pipeline in the wrong Region would otherwise pass for ever.
pub fn cluster_missing(context: &Context) -> Option<Finding> {
    if !(context.clusters.is_empty() && context.deleted.is_empty() && context.off.is_empty()) {
        return None;
    }
    let message = format!("No clusters were found in {}, so nothing is protected there.", context.shell.region);
    Some(if context.settings.is_local() {
        Finding::critical(Kind::ClusterMissing, message, "Name the Region of your clusters with --region.")
    } else {
        // A stack may be deployed before its first cluster.
        Finding::warning(Kind::ClusterMissing, message, "Deploy the stack in the account and Region of your clusters.")
    })
}

pub fn too_many_clusters(context: &Context) -> Option<Finding> {
    let count = Some(context.clusters.len()).filter(|count| *count > CLUSTERS_MAX && !context.settings.is_local())?;
    let message = format!(
        "The stack looks after {count} clusters, and supports {CLUSTERS_MAX}. With more, checks and locks may be late, \
         and the audit may run out of memory."
    );
    let next_step = format!(
        "If a cluster needs no backups, add the tag {OFF}=off to cloudLabels in its kops spec, and apply that. Or move \
         clusters to another account."
    );
    Some(Finding::warning(Kind::TooManyClusters, message, next_step))
}

pub fn records_unreadable(context: &Context) -> Option<Finding> {
    let error =
        context.account.records_failure.as_ref().filter(|_| !is_blind(context, &None, |it| *it == Source::Records))?;
    let message = format!("The checks, drills and restores of all clusters are unknown, because {error}");
    let next_step = advice!("When that is solved, audit again:").command(context.shell.audit(None));
    Some(Finding::warning(Kind::NotRestorable, message, next_step))
}

/// No check replaces this record, because it might accept an emptied etcd.
pub fn accepted_unreadable(context: &Context, cluster: &AuditedCluster) -> Option<Finding> {
    cluster.records?.accepted.as_ref().filter(|accepted| accepted.is_unreadable)?;
    let name = &cluster.name;
    let message = format!(
        "The record of the data that {name} should have can't be read. An emptied etcd may go unnoticed, and no \
         restore begins before a person has read its plan."
    );
    let next_step = advice!("See which data it has now, and accept that if it is right:")
        .command(context.shell.etcd_backup("accept", name))
        .then("Otherwise restore an earlier backup:")
        .command(context.shell.etcd_backup("list", name));
    Some(Finding::critical(Kind::NotRestorable, message, next_step).with_cause(Cause::Unreadable))
}
