//! `audit` checks whether every cluster could be restored, and sends an alert if not.
//!
//! It reads the resources of the account, checks them with the functions in [`checks`], and publishes one alert.

mod account;
mod alert;
mod calendar;
mod causes;
mod checks;
mod cluster;
mod finding;
mod metrics;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use etcd_backup_aws::function::{Invocation, is_from_aws};
use etcd_backup_aws::{Aws, sns};
use etcd_backup_core::error::{Error, read_event};
use etcd_backup_core::event::{Action, Event};
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::problem::Problem;
use etcd_backup_core::report::drill_seconds;
use etcd_backup_core::settings::Settings;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use account::{Account, Context, OrphanedSnapshots};
use cluster::ClusterBackups;
use finding::Finding;

/// An event that a person or a dashboard wrote.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct AuditEvent {
    /// The time to audit, instead of now.
    now: Option<Timestamp>,
    /// The clusters to audit. An empty list means all clusters.
    clusters: BTreeSet<ClusterName>,
    /// `false` sends no message to the alert topic.
    alert: Option<bool>,
    /// CloudWatch adds this field if the event comes from the widget of a dashboard.
    #[serde(rename = "widgetContext")]
    widget: Option<Value>,
}

#[derive(Debug, Serialize)]
#[serde(untagged)]
pub enum Answer {
    /// For a schedule or a person.
    Audit(Audit),
    /// HTML or Markdown for a CloudWatch dashboard.
    Widget(String),
}

/// The result of an audit.
#[derive(Debug, Serialize)]
pub struct Audit {
    audited_at: Timestamp,
    worst: &'static str,
    alerted: bool,
    clusters: Vec<ClusterSummary>,
    findings: Vec<Finding>,
    orphaned_snapshots: OrphanedSnapshots,
    /// What could not be checked, and why.
    #[serde(skip)]
    unchecked: Vec<String>,
    text: String,
}

#[derive(Debug, Serialize)]
struct ClusterSummary {
    cluster: ClusterName,
    volumes: usize,
    backups: usize,
    latest_backup: Option<Timestamp>,
    oldest_backup: Option<Timestamp>,
    /// `None` if nobody has checked that for two days.
    restorable: Option<bool>,
    last_drill: Option<LastDrill>,
}

#[derive(Debug, Serialize)]
struct LastDrill {
    at: Timestamp,
    /// How long it took until all volumes were available. `None` if it has failed.
    seconds: Option<i64>,
}

/// Handles an invocation.
///
/// # Errors
///
/// If the event isn't valid, or if AWS refuses a call. This includes the call that publishes the alert.
pub async fn handle(aws: Aws, settings: Settings, invocation: Invocation) -> Result<Answer, Error> {
    if invocation.event["describe"] == true {
        return Ok(Answer::Widget(calendar::DOCUMENTATION.to_owned()));
    }
    let event = read(&invocation.event)?;
    let mut account = Account::read(&aws, &settings).await?;
    let all_names = account.with_masters.iter().cloned().collect();
    if !event.clusters.is_empty() {
        account.retain_clusters(&event.clusters);
    }
    let now = event.now.unwrap_or(invocation.now);
    let now = Timestamp::from_second(now.as_second()).unwrap_or(now);
    let mut context = Context::new(&settings, &invocation.commands, now, &account);
    let mut asked = event.clusters.iter();
    if let Some(unknown) =
        asked.find(|name| !context.clusters.contains_key(name) && !context.off.contains(name))
    {
        return Err(Problem::ClusterNotFound(all_names)
            .error(&Event::new(Action::Plan, unknown), &invocation.commands));
    }
    context.read_more(&aws).await;
    let findings = checks::findings(&context);
    if let Some(widget) = event.widget {
        let html = calendar::html(&context, &findings, widget["theme"] == "dark");
        return Ok(Answer::Widget(html));
    }

    let mut audit = Audit::new(&context, findings);
    let alert = alert::alert(&audit, &invocation);
    audit.text = alert.plain_text();
    if event.now.is_some() {
        // The question was about another time, so this is no news.
        return Ok(Answer::Audit(audit));
    }
    // Only CloudWatch reads these lines. In the command, they would spoil its output.
    if !settings.is_local() {
        for line in metrics::lines(&audit, event.clusters.is_empty()) {
            println!("{line}");
        }
    }
    if let Some(topic_arn) = &settings.alert_topic_arn
        && !audit.findings.is_empty()
        && event.alert != Some(false)
    {
        sns::publish(&aws, topic_arn, &alert).await?;
        audit.alerted = true;
    }
    Ok(Answer::Audit(audit))
}

fn read(event: &Value) -> Result<AuditEvent, Error> {
    if is_from_aws(event) {
        return Ok(AuditEvent::default());
    }
    let mut event = event.clone();
    if let Some(fields) = event
        .as_object_mut()
        .filter(|fields| fields.contains_key("widgetContext"))
    {
        // Ignore unknown fields, because CloudWatch may add some.
        fields.retain(|name, _| ["now", "clusters", "widgetContext"].contains(&name.as_str()));
    }
    read_event(&event)
}

impl ClusterSummary {
    fn new(cluster: &ClusterBackups, now: Timestamp) -> Self {
        let backups = cluster.backups(now);
        Self {
            cluster: cluster.name.clone(),
            volumes: cluster.volumes().count(),
            backups: backups.len(),
            latest_backup: backups.iter().map(|backup| backup.at).max(),
            oldest_backup: backups.iter().map(|backup| backup.at).min(),
            restorable: cluster.is_restorable(now),
            last_drill: cluster.last_drill().map(|drill| LastDrill {
                at: drill.started_at,
                seconds: drill_seconds(drill),
            }),
        }
    }
}

impl Audit {
    fn new(context: &Context, findings: Vec<Finding>) -> Self {
        let clusters = context
            .clusters
            .values()
            .map(|cluster| ClusterSummary::new(cluster, context.now));
        Self {
            audited_at: context.now,
            worst: findings
                .first()
                .map_or("ok", |finding| finding.severity.into()),
            alerted: false,
            clusters: clusters.collect(),
            orphaned_snapshots: context.orphaned_snapshots(&findings),
            findings,
            unchecked: context.unchecked.clone(),
            text: String::new(),
        }
    }
}
