//! Applies a rule to each cluster or to each volume.

use etcd_backup_core::cluster::Volume;

use crate::facts::cluster::AuditedCluster;
use crate::model::finding::Finding;
use crate::track::Context;

pub fn to_clusters<Findings: IntoIterator<Item = Finding>>(
    context: &Context,
    rule: impl Fn(&Context, &AuditedCluster) -> Findings,
) -> Vec<Finding> {
    let own = |cluster| rule(context, cluster).into_iter().map(|finding| finding.of_cluster(&cluster.name));
    context.clusters.values().flat_map(own).collect()
}

/// To each etcd volume, except a detached duplicate.
pub fn to_volumes(context: &Context, rule: fn(&Context, &Volume) -> Option<Finding>) -> Vec<Finding> {
    let volumes = context.account.etcd_volumes().filter(|volume| !context.is_detached_duplicate(volume));
    volumes.filter_map(|volume| Some(rule(context, volume)?.of_volume(volume))).collect()
}
