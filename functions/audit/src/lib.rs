//! `audit` checks whether every cluster could be restored, and sends an alert if not.
//!
//! Each folder is a layer, and only imports those before it: `model`, `memory`, `account`, `facts`, `track`, `rules` and
//! `output`. They are pure, like `decision`, which joins them. Only `read`, `send` and `reports` call AWS.
//!
//! The audit doesn't plan a restore. It reports the check that the restore function has recorded.

mod account;
mod decision;
mod facts;
mod memory;
mod model;
mod output;
mod read;
mod reports;
mod rules;
mod send;
#[cfg(test)]
mod tests;
mod track;

use etcd_backup_aws::Aws;
use etcd_backup_aws::function::Invocation;
use etcd_backup_core::error::Error;
use etcd_backup_core::settings::Settings;
use jiff::Timestamp;
use serde::Serialize;

use self::decision::Decision;
pub use self::model::kind::Severity;
use self::model::request::Request;
use self::output::calendar;
pub use self::output::report::{Day, Report};
pub use self::output::response::{Audit, Paragraph, Worst};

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
    let request = Request::new(&invocation)?;
    let account = read::account(&aws, &settings, &request).await?;
    let mut decision = Decision::new(&account, &settings, &request, &invocation)?;
    if let Some(widget) = &request.widget {
        return Ok(Response::Widget(calendar::html(&decision.context, &decision.results, widget["theme"] == "dark")));
    }
    let outcomes = send::all(&aws, &mut decision).await;
    let (audit, metrics) = decision.finish(outcomes, Timestamp::now())?;
    // Only CloudWatch reads these lines.
    for line in metrics {
        println!("{line}");
    }
    Ok(Response::Audit(audit))
}
