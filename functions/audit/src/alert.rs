//! Writes the alert. The answer has the same text.

use std::collections::BTreeSet;

use etcd_backup_aws::function::Invocation;
use etcd_backup_aws::sns::Alert;
use etcd_backup_core::schedule::utc;
use etcd_backup_core::tags::OFF;
use etcd_backup_core::text::{count, duration};
use jiff::Timestamp;

use crate::account::OrphanedSnapshots;
use crate::finding::{Finding, Kind};
use crate::{Audit, ClusterSummary, LastDrill};

/// How many clusters and findings the text lists.
const CLUSTERS_MAX: usize = 100;
const FINDINGS_MAX: usize = 50;

/// The alert about an audit. Without findings it isn't sent, but its text is in the answer.
pub fn alert(audit: &Audit, invocation: &Invocation) -> Alert {
    let subject = invocation.subject(&summary(audit));
    let mut text = format!("{subject}, audited at {}\n", utc(audit.audited_at));
    for cluster in audit.clusters.iter().take(CLUSTERS_MAX) {
        let (name, volumes) = (&cluster.cluster, count(cluster.volumes, "volume"));
        let verdict = verdict(cluster, audit.audited_at);
        let oldest = cluster.oldest_backup.filter(|_| cluster.backups > 1);
        let oldest = oldest.map(|at| format!(", the oldest from {}", utc(at)));
        text += &format!(
            "\n{name}: {verdict}\n  {volumes}, {}{}",
            backups(cluster),
            oldest.unwrap_or_default()
        );
    }
    text += &more(audit.clusters.len(), CLUSTERS_MAX, "clusters");
    for unchecked in &audit.unchecked {
        text += &format!("\n{unchecked}");
    }
    if let OrphanedSnapshots {
        count: count @ 1..,
        gib,
    } = audit.orphaned_snapshots
    {
        text += &format!(
            "\nDLM will never delete {count} snapshots ({gib} GiB), because their volumes or schedules no longer exist or \
             were replaced."
        );
    }

    let mut next_steps: Vec<String> = Vec::new();
    if !audit.findings.is_empty() {
        text.push('\n');
    }
    for finding in audit.findings.iter().take(FINDINGS_MAX) {
        let (severity, kind): (&str, &str) = (finding.severity.into(), finding.kind.into());
        text += &format!("\n{} {kind}: {}", severity.to_uppercase(), finding.message);
        if !next_steps.contains(&finding.next_step) {
            next_steps.push(finding.next_step.clone());
        }
    }
    let lacks_backups = |finding: &Finding| {
        let mut empty = audit.clusters.iter().filter(|one| one.backups == 0);
        matches!(
            finding.kind,
            Kind::SnapshotMissing | Kind::VolumeNotTargeted
        ) || matches!(finding.kind, Kind::NotRestorable | Kind::PolicyMissing)
            && empty.any(|one| {
                finding
                    .cluster
                    .as_ref()
                    .is_none_or(|name| *name == one.cluster)
            })
    };
    if audit.findings.iter().any(lacks_backups) {
        next_steps.push(format!(
            "If a cluster has no backups on purpose, add the tag {OFF}=off to its etcd volumes, with kops's cloudLabels."
        ));
    }
    text += &more(audit.findings.len(), FINDINGS_MAX, "findings");
    Alert {
        subject,
        text,
        next_steps,
    }
}

/// How bad it is, and where: `CRITICAL: snapshot missing for k8s.mycompany.tld`.
fn summary(audit: &Audit) -> String {
    let Some(worst) = audit.findings.first() else {
        return "OK: no findings".to_owned();
    };
    let findings = audit.findings.iter();
    let severe = Vec::from_iter(findings.filter(|finding| finding.severity == worst.severity));
    let what = if severe.iter().all(|finding| finding.kind == worst.kind) {
        <&str>::from(worst.kind).replace('_', " ")
    } else {
        format!("{} findings", severe.len())
    };
    let clusters: BTreeSet<_> = severe.iter().flat_map(|finding| &finding.cluster).collect();
    let for_clusters = match (clusters.first(), clusters.len()) {
        (None, _) => String::new(),
        (Some(only), 1) => format!(" for {only}"),
        (_, count) => format!(" for {count} clusters"),
    };
    format!("{}: {what}{for_clusters}", audit.worst.to_uppercase())
}

/// What people want to know first: whether a cluster can be restored, how much would be lost, and when the last drill was.
pub fn verdict(summary: &ClusterSummary, now: Timestamp) -> String {
    let age = |time| duration(now.duration_since(time));
    let lost = summary
        .latest_backup
        .map(|at| format!(", which would lose the last {}", age(at)));
    let restorable = match summary.restorable {
        Some(true) => format!("can be restored{}", lost.unwrap_or_default()),
        Some(false) => "can't be restored".to_owned(),
        None => "no recent check shows whether it can be restored".to_owned(),
    };
    match &summary.last_drill {
        Some(LastDrill {
            at,
            seconds: Some(_),
        }) => format!("{restorable}. The last drill passed {} ago", age(*at)),
        Some(LastDrill { at, seconds: None }) => {
            format!("{restorable}. The last drill failed {} ago", age(*at))
        }
        None => format!("{restorable}. No drill yet"),
    }
}

/// `13 backups, the latest from 2026-11-22 06:04 UTC`
pub fn backups(summary: &ClusterSummary) -> String {
    match (summary.backups, summary.latest_backup) {
        (_, None) => "no backup".to_owned(),
        (1, Some(only)) => format!("1 backup, from {}", utc(only)),
        (count, Some(latest)) => format!("{count} backups, the latest from {}", utc(latest)),
    }
}

fn more(count: usize, shown: usize, what: &str) -> String {
    if count > shown {
        format!("\n… and {} more {what}", count - shown)
    } else {
        String::new()
    }
}
