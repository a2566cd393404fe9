//! What the audit itself needs: a cluster, not too many of them, and its records.

use etcd_backup_core::advice::advice;
use etcd_backup_core::cluster::tags::OFF;
use itertools::chain;

use super::apply::to_clusters;
use crate::facts::cluster::AuditedCluster;
use crate::model::cause::Cause;
use crate::model::finding::Finding;
use crate::track::Context;

/// The functions have the memory and the time for so many clusters: see `make bench ONLY='large_audit morning'`.
const CLUSTERS_MAX: usize = 500;

pub fn findings(context: &Context) -> Vec<Finding> {
    Vec::from_iter(chain!(
        cluster_missing(context),
        too_many_clusters(context),
        to_clusters(context, accepted_unreadable)
    ))
}

/// A stack or a pipeline in the wrong Region would otherwise pass for ever.
fn cluster_missing(context: &Context) -> Option<Finding> {
    if !(context.clusters.is_empty() && context.deleted.is_empty() && context.off.is_empty()) {
        return None;
    }
    let message = format!("No clusters were found in {}, so nothing is protected there.", context.shell.region);
    Some(if context.settings.is_local() {
        Finding::critical(Cause::NoCluster, message, "Name the Region of your clusters with --region.")
    } else {
        // A stack may be deployed before its first cluster.
        Finding::warning(Cause::NoCluster, message, "Deploy the stack in the account and Region of your clusters.")
    })
}

fn too_many_clusters(context: &Context) -> Option<Finding> {
    let count = Some(context.clusters.len()).filter(|count| *count > CLUSTERS_MAX && !context.settings.is_local())?;
    let message = format!(
        "The stack looks after {count} clusters, and supports {CLUSTERS_MAX}. With more, checks and locks may be late, \
         and the audit may run out of memory."
    );
    let next_step = format!(
        "If a cluster needs no backups, add the tag {OFF}=off to cloudLabels in its kops spec, and apply that. Or move \
         clusters to another account."
    );
    Some(Finding::warning(Cause::TooManyClusters, message, next_step))
}

/// No check replaces this record, because it might accept an emptied etcd.
fn accepted_unreadable(context: &Context, cluster: &AuditedCluster) -> Option<Finding> {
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
    Some(Finding::critical(Cause::AcceptedUnreadable, message, next_step))
}
