//! `audit` checks whether every cluster could be restored, and sends an alert if not.
//!
//! Each folder is a layer, and only imports those before it: `model`, `memory`, `read`, `facts`, `track`, `rules` and
//! `output`. The audit doesn't plan a restore. It reports the check that the function `restore` has recorded.

mod alerts;
mod facts;
mod memory;
mod model;
mod output;
mod read;
mod reports;
mod rules;
#[cfg(test)]
mod tests;
mod track;

use std::collections::BTreeSet;

use etcd_backup_aws::Aws;
use etcd_backup_aws::function::{Invocation, is_from_aws};
use etcd_backup_core::backup::{BackupError, Request, Selector};
use etcd_backup_core::bail;
use etcd_backup_core::error::{Error, read_event};
use etcd_backup_core::format::Truncated;
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::settings::Settings;
use etcd_backup_core::shell::{Shell, ShellCommand};
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use self::alerts::Mode;
use self::facts::Facts;
pub use self::model::kind::Severity;
pub use self::output::report::{Day, Report};
pub use self::output::response::{Audit, Paragraph, Worst};
use self::output::{calendar, metrics, text};
use self::read::account::Account;
use self::track::Context;

/// EC2 only shows the present, so an audit of an earlier time would miss the snapshots that DLM has deleted since.
const PAST_MAX: SignedDuration = SignedDuration::from_hours(1);

/// An event that a person or a dashboard wrote.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct AuditEvent {
    /// The time to audit, instead of now.
    now: Option<Timestamp>,
    /// The clusters to audit. An empty list means all clusters.
    clusters: BTreeSet<ClusterName>,
    alert: Mode,
    /// CloudWatch adds this field if the event comes from the widget of a dashboard.
    #[serde(rename = "widgetContext")]
    widget: Option<Value>,
}

#[derive(Debug, Serialize)]
#[serde(untagged)]
pub enum Response {
    /// For a schedule or a person.
    Audit(Audit),
    Report(Report),
    /// HTML or Markdown for a CloudWatch dashboard.
    Widget(String),
}

/// Handles an invocation.
///
/// # Errors
///
/// If the event isn't valid, or if AWS refuses a call. This includes the call that publishes the alert.
pub async fn handle(aws: Aws, settings: Settings, invocation: Invocation) -> Result<Response, Error> {
    if invocation.event["describe"] == true {
        return Ok(Response::Widget(calendar::DOCUMENTATION.to_owned()));
    }
    if invocation.event.get("action").is_some() {
        return Ok(Response::Report(reports::handle(&aws, &settings, &invocation).await?));
    }
    let event = parse(&invocation.event)?;
    let now = event.now.unwrap_or(invocation.now);
    if now < invocation.now - PAST_MAX {
        bail!(
            InvalidEvent,
            "now: this is over an hour ago, and EC2 only shows the present. For earlier days, use etcd-backup report, \
             or the event {{\"action\":\"report\"}}"
        );
    }
    let now = Timestamp::from_second(now.as_second()).unwrap_or(now);
    let mut account = Account::read(&aws, &settings, &event.clusters, now, event.now.is_none()).await?;
    account.channel.only_looks = event.alert == Mode::Nothing && event.now.is_none() || event.widget.is_some();
    // The dashboard would join a command and its event in one line.
    let shell = Shell { has_events: invocation.shell.has_events && event.widget.is_none(), ..invocation.shell.clone() };
    let context = Context::new(Facts::new(&settings, &shell, now, &account));
    let results = rules::run(&context);
    match account.ec2_failure() {
        None => event.clusters.iter().try_for_each(|name| check_name(&context, name))?,
        // A pipeline must not pass, and the calendar would be empty.
        Some(error) if event.widget.is_some() || event.alert != Mode::Changes && !results.has_any_critical() => {
            return Err(error.clone().into());
        }
        Some(_) => {}
    }
    if let Some(widget) = event.widget {
        return Ok(Response::Widget(calendar::html(&context, &results, widget["theme"] == "dark")));
    }

    let mut audit = Audit::new(&context, &results);
    // With `now`, the audit isn't about the present, so it sends no alert and writes no metrics.
    if event.now.is_none() {
        let sender = alerts::Sender { aws: &aws, context: &context, results: &results, invocation: &invocation };
        let told = sender.send(event.alert, &mut audit).await?;
        let newly_sent = told.as_ref().map(|told| &told.critical[..]);
        // Only CloudWatch reads these lines. They come last, so that the alarm NoAudit notices alerts that keep failing.
        // So that alarm also tells of an audit that is blind, or that can't remember for how long it has been.
        let is_remembered = told.as_ref().map_or(account.memory_failure.is_none(), |told| told.is_remembered);
        if !settings.is_local()
            && (account.ec2_failure().is_none() && is_remembered || newly_sent.is_some_and(|sent| !sent.is_empty()))
        {
            for line in metrics::lines(&audit, event.clusters.is_empty(), newly_sent, Timestamp::now()) {
                println!("{line}");
            }
        }
    }
    Ok(Response::Audit(text::with_screen(audit, &context, &invocation.account)))
}

/// Fails if there is no trace of a cluster that the event names, or if it is in another Region.
fn check_name(context: &Context, name: &ClusterName) -> Result<(), Error> {
    let Some(cluster) = context.clusters.get(name).or(context.deleted.get(name)) else {
        return Ok(());
    };
    let has_no_trace = !cluster.exists && cluster.etcd.snapshots.is_empty() && cluster.backups.is_empty();
    if !has_no_trace && cluster.deletion().is_none_or(|deletion| deletion.other_region().is_none()) {
        return Ok(());
    }
    let others = Truncated::from_iter(context.account.with_control_plane.keys().cloned());
    let command = ShellCommand::new("etcd-backup audit").arg(name);
    let request = Request { cluster: name, selector: Selector::Latest, command, event: None, shell: context.shell };
    Err(BackupError::not_found(&cluster.state_store, others).error(&request))
}

fn parse(event: &Value) -> Result<AuditEvent, Error> {
    if is_from_aws(event) {
        return Ok(AuditEvent::default());
    }
    let mut event = event.clone();
    if let Some(fields) = event.as_object_mut().filter(|fields| fields.contains_key("widgetContext")) {
        // Ignore unknown fields, because CloudWatch may add some.
        fields.retain(|name, _| ["now", "clusters", "widgetContext"].contains(&name.as_str()));
    }
    let event: AuditEvent = read_event(&event)?;
    if event.alert == Mode::Changes && (event.now.is_some() || !event.clusters.is_empty()) {
        bail!(InvalidEvent, "alert: \"changes\" audits all clusters as they are now. Leave out clusters and now");
    }
    Ok(event)
}
