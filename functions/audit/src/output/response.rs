//! The result of an audit.

use std::collections::BTreeSet;
use std::fmt;

use etcd_backup_core::advice::Advice;
use etcd_backup_core::cluster::tags::{Tags, cluster_of};
use etcd_backup_core::ids::{ClusterName, EtcdClusterName, VolumeId};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::model::finding::Finding;
use crate::model::kind::{Kind, Severity};
use crate::model::source::Source::Dlm;
use crate::output::summary::{CLUSTERS_MAX, ClusterSummary};
use crate::output::unchecked::{self, Note};
use crate::rules::Results;
use crate::rules::surplus::possibly_lost;
use crate::track::Context;

/// The result of an audit.
#[derive(Debug, Serialize, Deserialize)]
pub struct Audit {
    pub(crate) audited_at: Timestamp,
    pub worst: Worst,
    pub(crate) alerted: bool,
    pub(crate) clusters: Vec<ClusterSummary>,
    /// The worst first.
    #[serde(skip)]
    pub(crate) findings: Vec<Finding>,
    #[serde(rename = "findings")]
    pub(super) shown_findings: Vec<ShownFinding>,
    /// What was not looked at.
    pub(crate) unchecked: Vec<Note>,
    pub(crate) orphaned_snapshots: OrphanedSnapshots,
    pub text: String,
    /// `text` in parts, so that a terminal can highlight the findings. Empty if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub paragraphs: Vec<Paragraph>,
    /// The table of `text` for a terminal that has no room for it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) narrow_table: String,
    /// Whether something that wasn't checked may hide a finding.
    #[serde(skip)]
    pub(crate) lacks_evidence: bool,
}

/// What the response has of a [`Finding`].
#[derive(Debug, Serialize, Deserialize)]
pub struct ShownFinding {
    severity: Severity,
    kind: Kind,
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster: Option<ClusterName>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    clusters: Vec<ClusterName>,
    #[serde(skip_serializing_if = "Option::is_none")]
    etcd_cluster: Option<EtcdClusterName>,
    #[serde(skip_serializing_if = "Option::is_none")]
    member: Option<SmolStr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    volume_id: Option<VolumeId>,
    message: Advice,
}

impl From<Finding> for ShownFinding {
    fn from(finding: Finding) -> Self {
        let Finding { cause, severity, cluster, clusters, etcd_cluster, member, volume_id, message, .. } = finding;
        Self { severity, kind: cause.kind(), cluster, clusters, etcd_cluster, member, volume_id, message }
    }
}

/// The severity of the worst finding, if there is any.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Worst {
    Ok,
    Warning,
    Critical,
}

impl Worst {
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Paragraph {
    Finding { severity: Severity, heading: String, text: Advice },
    Other(String),
}

impl From<String> for Paragraph {
    fn from(text: String) -> Self {
        Self::Other(text)
    }
}

impl fmt::Display for Paragraph {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Finding { heading, text, .. } => write!(f, "{heading}\n{text}"),
            Self::Other(text) => f.write_str(text),
        }
    }
}

/// The number and size of snapshots that DLM will never delete.
#[derive(Debug, Serialize, Deserialize)]
pub struct OrphanedSnapshots {
    pub count: usize,
    /// The size of their volumes. The snapshots themselves are smaller.
    pub gib: i64,
    /// The clusters with one that is old enough for `prune`.
    #[serde(skip)]
    pub clusters: BTreeSet<ClusterName>,
}

impl Audit {
    /// It has no text yet.
    pub(crate) fn new(context: &Context, results: &Results) -> Self {
        let missing = unchecked::missing_evidence(context, results);
        let lacks_evidence = !missing.is_empty();
        let summary = |(name, cluster)| ClusterSummary::new(context, cluster, results.verdicts[name]);
        Self {
            audited_at: context.now,
            worst: match results.findings.first().map(|one| one.severity) {
                None => Worst::Ok,
                Some(Severity::Warning) => Worst::Warning,
                Some(Severity::Critical) => Worst::Critical,
            },
            alerted: false,
            clusters: context.clusters.iter().map(summary).collect(),
            findings: results.findings.clone(),
            shown_findings: results.findings.iter().cloned().map(ShownFinding::from).collect(),
            unchecked: missing.into_iter().chain(unchecked::notes(context)).collect(),
            orphaned_snapshots: orphaned_snapshots(context, &results.findings),
            text: String::new(),
            paragraphs: Vec::new(),
            narrow_table: String::new(),
            lacks_evidence,
        }
    }

    /// Takes the narrow table if the other one needs more than so many columns.
    pub fn fit(&mut self, columns: usize) {
        let (narrow, wide) =
            (std::mem::take(&mut self.narrow_table), self.text.split("\n\n").nth(1).unwrap_or_default());
        let mut rows = wide.lines().take(1 + self.clusters.len().min(CLUSTERS_MAX));
        if !narrow.is_empty() && rows.any(|row| row.len() > columns) {
            self.text = self.text.replacen(wide, &narrow, 1);
            if let Some(table) = self.paragraphs.get_mut(1) {
                *table = narrow.into();
            }
        }
    }
}

/// They may include snapshots of the control-plane nodes' root volumes, because kops adds the role tag to these, too.
fn orphaned_snapshots(context: &Context, findings: &[Finding]) -> OrphanedSnapshots {
    let lost = possibly_lost(findings);
    let is_needed = |tags: &Tags| !lost.is_empty() && cluster_of(tags).is_some_and(|cluster| lost.contains(&cluster));
    let mut orphaned = Vec::from_iter(context.orphans.values().flatten());
    orphaned.retain(|(one, _)| context.account.has(Dlm) && !is_needed(&one.tags));
    OrphanedSnapshots {
        count: orphaned.len(),
        clusters: context.expired_orphans.keys().filter(|name| !lost.contains(name)).cloned().collect(),
        gib: orphaned.iter().map(|(one, _)| i64::from(one.size_gib)).sum(),
    }
}
