//! Writes metrics to the log, in CloudWatch's embedded metric format. This needs no call to AWS and no permission.
//!
//! Source: CloudWatch user guide, "Specification: Embedded metric format".

use etcd_backup_core::ids::ClusterName;
use jiff::Timestamp;
use serde_json::{Map, Value, json};

use crate::model::finding::Finding;
use crate::model::kind::Severity;
use crate::output::response::Audit;

const NEW_CRITICAL: &str = "NewFindingsCritical";

/// Returns a log line for each cluster. If all clusters were audited, there is also one for the whole account.
///
/// `newly_sent` are the new critical findings. Only the audit of every 15 minutes has them, because the alarm
/// NoAudit counts its data points. A pipeline's audit would otherwise keep that alarm quiet while no alert gets through.
pub fn lines(audit: &Audit, has_all_clusters: bool, newly_sent: Option<&[Finding]>, now: Timestamp) -> Vec<String> {
    let mut lines = Vec::new();
    // CloudWatch might reject a line with an invalid name.
    for summary in audit.clusters.iter().filter(|summary| summary.cluster.is_valid()) {
        let name = &summary.cluster;
        let is_own = |finding: &&Finding| finding.all_clusters().any(|one| one == name);
        let mut values = counts(audit.findings.iter().filter(is_own));
        // A metric only costs money in the hours in which it is written.
        let own = newly_sent.unwrap_or_default().iter().filter(is_own).count();
        values.extend((own > 0).then(|| (NEW_CRITICAL.to_owned(), json!(own))));
        if let Some(latest) = summary.latest_backup {
            let hours = audit.audited_at.duration_since(latest).as_secs_f64() / 3600.0;
            values.insert("BackupAgeHours".to_owned(), json!(hours));
        }
        lines.push(line(values, Some(name), now));
    }
    if has_all_clusters {
        let mut values = counts(audit.findings.iter());
        values.extend(newly_sent.map(|sent| (NEW_CRITICAL.to_owned(), json!(sent.len()))));
        lines.push(line(values, None, now));
    }
    lines
}

fn counts<'a>(findings: impl Iterator<Item = &'a Finding>) -> Map<String, Value> {
    let (critical, warnings): (Vec<_>, Vec<_>) = findings.partition(|finding| finding.severity == Severity::Critical);
    Map::from_iter([
        ("FindingsCritical".to_owned(), json!(critical.len())),
        ("FindingsWarning".to_owned(), json!(warnings.len())),
    ])
}

fn line(mut values: Map<String, Value>, cluster: Option<&ClusterName>, now: Timestamp) -> String {
    let metrics = Vec::from_iter(values.keys().map(|name| json!({"Name": name})));
    let dimensions = Vec::from_iter(cluster.map(|_| "Cluster"));
    let metadata = json!({
        "Timestamp": now.as_millisecond(),
        "CloudWatchMetrics": [{"Namespace": "EtcdBackup", "Dimensions": [dimensions], "Metrics": metrics}],
    });
    values.extend(cluster.map(|name| ("Cluster".to_owned(), json!(name))));
    values.insert("_aws".to_owned(), metadata);
    Value::Object(values).to_string()
}
