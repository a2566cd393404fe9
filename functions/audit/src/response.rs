//! The result of an audit, and its text, which is also the alert.

use std::collections::{BTreeSet, HashSet};

use etcd_backup_aws::function::Invocation;
use etcd_backup_aws::sns::Alert;
use etcd_backup_core::cluster::tags::{DLM_POLICY, OFF, Tags, cluster_of};
use etcd_backup_core::cluster::{Snapshot, has_etcd_tag};
use etcd_backup_core::format::{count, utc};
use itertools::Itertools;
use jiff::Timestamp;
use serde::Serialize;

use crate::context::{Context, Unchecked};
use crate::finding::{Finding, Kind};
use crate::summary::ClusterSummary;

/// How many clusters, findings and things that weren't looked at the text lists.
const CLUSTERS_MAX: usize = 20;
const UNCHECKED_MAX: usize = 20;
const FINDINGS_MAX: usize = 50;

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
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct OrphanedSnapshots {
    pub count: usize,
    /// The size of their volumes. The snapshots themselves are smaller.
    pub gib: i64,
}

impl Audit {
    /// The response, and the alert with the same text.
    pub(crate) fn new(context: &Context, findings: Vec<Finding>, invocation: &Invocation) -> (Self, Alert) {
        let unchecked = context.unchecked();
        let mut audit = Self {
            audited_at: context.now,
            worst: findings.first().map_or("ok", |one| one.severity.into()),
            alerted: false,
            clusters: context.clusters.values().map(|cluster| ClusterSummary::new(context, cluster)).collect(),
            orphaned_snapshots: orphaned_snapshots(context, &findings),
            findings,
            unchecked: unchecked.iter().map(|one| one.text(context)).collect(),
            text: String::new(),
        };
        let subject = invocation.subject(&audit.headline(&unchecked));
        let alert = Alert { text: audit.what_was_found(&subject), next_steps: audit.next_steps(), subject };
        audit.text = alert.plain_text();
        (audit, alert)
    }

    /// How bad it is, and where: `CRITICAL: snapshot missing for k8s.mycompany.tld`.
    fn headline(&self, unchecked: &[Unchecked]) -> String {
        let Some(worst) = self.findings.first() else {
            return if let Some(down) = self.clusters.iter().find(|cluster| cluster.down.is_some()) {
                format!("No findings, but {} is down", down.cluster)
            } else if unchecked.iter().any(Unchecked::leaves_doubt) {
                "No findings, but not everything could be checked".to_owned()
            } else {
                "OK: no findings".to_owned()
            };
        };
        let severe = self.findings.iter().filter(|finding| finding.severity == worst.severity).collect_vec();
        let what = if severe.iter().all(|finding| finding.kind == worst.kind) {
            worst.title()
        } else {
            format!("{} findings", severe.len())
        };
        let clusters: BTreeSet<_> =
            severe.iter().flat_map(|finding| finding.cluster.iter().chain(&finding.clusters)).collect();
        let for_clusters = match (clusters.first(), clusters.len()) {
            (None, _) => String::new(),
            (Some(only), 1) => format!(" for {only}"),
            (_, count) => format!(" for {count} clusters"),
        };
        format!("{}: {what}{for_clusters}", self.worst.to_uppercase())
    }

    fn what_was_found(&self, subject: &str) -> String {
        let mut text = format!("{subject}, at {}\n", utc(self.audited_at));
        let rank = |cluster: &&ClusterSummary| (cluster.restorable != Some(false), cluster.down.is_none());
        for cluster in self.clusters.iter().sorted_by_key(rank).take(CLUSTERS_MAX) {
            let name = &cluster.cluster;
            let volumes = count(cluster.volumes, "volume");
            let status = cluster.status(self.audited_at);
            let backups = match (cluster.backups, cluster.oldest_backup.zip(cluster.latest_backup)) {
                (all @ 2.., Some((oldest, latest))) => format!("{all} backups from {} to {}", utc(oldest), utc(latest)),
                _ => cluster.latest(),
            };
            text += &format!("\n{name}: {status}\n  {volumes}, {backups}");
            text.extend(cluster.down.iter().map(|state| format!("\n  {state}")));
        }
        text += &more(self.clusters.len(), CLUSTERS_MAX, "cluster");
        text.extend(self.unchecked.iter().take(UNCHECKED_MAX).map(|line| format!("\n{line}")));
        text += &more(self.unchecked.len(), UNCHECKED_MAX, "unchecked thing");
        let OrphanedSnapshots { count: orphaned, gib } = self.orphaned_snapshots;
        if orphaned > 0 {
            text += &format!(
                "\nDLM will never delete {} (at most {gib} GiB) of volumes or schedules that are gone or replaced.",
                count(orphaned, "snapshot")
            );
        }
        if !self.findings.is_empty() {
            text.push('\n');
        }
        for finding in self.findings.iter().take(FINDINGS_MAX) {
            let severity: &str = finding.severity.into();
            let kind: &str = finding.kind.into();
            text += &format!("\n{} {kind}: {}", severity.to_uppercase(), finding.message);
        }
        text + &more(self.findings.len(), FINDINGS_MAX, "finding")
    }

    fn next_steps(&self) -> Vec<String> {
        let mut steps = self.findings.iter().take(FINDINGS_MAX).map(|one| one.next_step.clone()).unique().collect_vec();
        if self.findings.iter().any(|one| self.may_be_on_purpose(one)) {
            steps.push(format!(
                "If a cluster has no backups on purpose, add the tag {OFF}=off to its etcd volumes, with kops's \
                 cloudLabels."
            ));
        }
        steps
    }

    /// Whether a cluster that needs no backups would have this finding.
    fn may_be_on_purpose(&self, finding: &Finding) -> bool {
        let is_about = |name| finding.cluster.as_ref().is_none_or(|own| own == name);
        let mut empty = self.clusters.iter().filter(|one| one.backups == 0);
        match finding.kind {
            Kind::SnapshotMissing | Kind::VolumeNotTargeted => true,
            Kind::NotRestorable | Kind::PolicyMissing => empty.any(|one| is_about(&one.cluster)),
            _ => false,
        }
    }
}

fn more(all: usize, shown: usize, noun: &str) -> String {
    if all > shown { format!("\n… and {}", count(all - shown, &format!("more {noun}"))) } else { String::new() }
}

/// They may include snapshots of the control-plane nodes' root volumes, because kops adds the role tag to these, too.
fn orphaned_snapshots(context: &Context, findings: &[Finding]) -> OrphanedSnapshots {
    let account = context.account;
    let settings = context.settings;
    let is_managed = |tags: &Tags| has_etcd_tag(tags) || settings.targets(tags);
    let managed: HashSet<_> =
        account.volumes.iter().filter(|one| is_managed(&one.tags)).map(|volume| &volume.id).collect();
    let schedules = account.policy().map(|policy| policy.details.schedules());
    let has_lost_schedule = |snapshot: &Snapshot| {
        account.has_taken(snapshot)
            && !schedules.into_iter().flatten().any(|schedule| schedule.name() == snapshot.schedule())
    };
    // After a loss, these are the backups.
    let losses = findings.iter().filter(|found| matches!(found.kind, Kind::VolumeMissing | Kind::NotRestorable));
    let lost = BTreeSet::from_iter(losses.flat_map(|found| &found.cluster));
    let is_needed = |tags: &Tags| !lost.is_empty() && cluster_of(tags).is_some_and(|cluster| lost.contains(&cluster));
    let orphaned = account.snapshots.iter().filter(|snapshot| {
        snapshot.tags.contains_key(DLM_POLICY)
            && (!managed.contains(&snapshot.volume_id) || has_lost_schedule(snapshot))
            && is_managed(&snapshot.tags)
            && !snapshot.is_copy()
            && !is_needed(&snapshot.tags)
    });
    OrphanedSnapshots {
        count: orphaned.clone().count(),
        gib: orphaned.map(|snapshot| i64::from(snapshot.size_gib)).sum(),
    }
}
