//! The result of an audit.

use std::collections::{BTreeSet, HashMap};

use etcd_backup_core::cluster::tags::{Tags, cluster_of};
use etcd_backup_core::ids::ClusterName;
use itertools::Itertools;
use jiff::Timestamp;
use serde::Serialize;

use crate::checks::Results;
use crate::context::Context;
use crate::finding::{Finding, Kind};
use crate::summary::ClusterSummary;
use crate::{text, unchecked};

/// The result of an audit.
#[derive(Debug, Serialize)]
pub struct Audit {
    pub(crate) audited_at: Timestamp,
    pub(crate) worst: &'static str,
    pub(crate) alerted: bool,
    pub(crate) clusters: Vec<ClusterSummary>,
    /// The worst first.
    pub(crate) findings: Vec<Finding>,
    /// What was not looked at.
    pub(crate) unchecked: Vec<String>,
    pub(crate) orphaned_snapshots: OrphanedSnapshots,
    pub(crate) text: String,
}

/// The number and size of snapshots that DLM will never delete.
#[derive(Debug, Serialize)]
pub struct OrphanedSnapshots {
    pub count: usize,
    /// The size of their volumes. The snapshots themselves are smaller.
    pub gib: i64,
    /// The clusters with one that is old enough for `prune`.
    #[serde(skip)]
    pub clusters: BTreeSet<ClusterName>,
}

impl Audit {
    /// `account` is the id of the AWS account.
    pub(crate) fn new(context: &Context, results: &Results, account: &str) -> Self {
        let doubts = unchecked::doubts(context, results);
        let has_doubts = !doubts.is_empty();
        let summary = |(name, cluster)| ClusterSummary::new(context, cluster, results.verdicts[name]);
        let mut audit = Self {
            audited_at: context.now,
            worst: results.findings.first().map_or("ok", |one| one.severity.into()),
            alerted: false,
            clusters: context.clusters.iter().map(summary).collect(),
            findings: results.findings.clone(),
            unchecked: [doubts, unchecked::notes(context)].concat(),
            orphaned_snapshots: orphaned_snapshots(context, &results.findings),
            text: String::new(),
        };
        audit.text = text::screen(&audit, context, has_doubts, account);
        audit
    }
}

/// They may include snapshots of the control-plane nodes' root volumes, because kops adds the role tag to these, too.
fn orphaned_snapshots(context: &Context, findings: &[Finding]) -> OrphanedSnapshots {
    let account = context.account;
    let volumes: HashMap<_, _> = account.volumes.iter().map(|volume| (&volume.id, volume)).collect();
    // After a loss, these are the backups.
    let losses = findings.iter().filter(|found| matches!(found.kind, Kind::VolumeMissing | Kind::NotRestorable));
    let lost = BTreeSet::from_iter(losses.flat_map(Finding::all_clusters));
    let is_needed = |tags: &Tags| !lost.is_empty() && cluster_of(tags).is_some_and(|cluster| lost.contains(&cluster));
    let orphaned = account
        .snapshots
        .iter()
        .filter(|one| account.dlm_failure.is_none() && !is_needed(&one.tags))
        .filter_map(|one| Some((one, account.policies.orphan(one, volumes.get(&one.volume_id).copied())?)))
        .collect_vec();
    let expired = orphaned.iter().filter(|(one, orphan)| {
        context.now.duration_since(one.started) > orphan.retention && !account.locks.contains_key(&one.id)
    });
    OrphanedSnapshots {
        count: orphaned.len(),
        clusters: expired.filter_map(|(one, _)| cluster_of(&one.tags)).collect(),
        gib: orphaned.iter().map(|(one, _)| i64::from(one.size_gib)).sum(),
    }
}
