//! What an event asks the audit for.

use std::collections::BTreeSet;

use etcd_backup_aws::function::{Invocation, is_from_aws};
use etcd_backup_core::bail;
use etcd_backup_core::error::{Error, read_event};
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::shell::Shell;
use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;
use serde_json::Value;

/// EC2 only shows the present, so an audit of an earlier time would miss the snapshots that DLM has deleted since.
const PAST_MAX: SignedDuration = SignedDuration::from_hours(1);

/// An event that a person or a dashboard wrote.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AuditEvent {
    /// The time to audit, instead of now.
    now: Option<Timestamp>,
    /// The clusters to audit. An empty list means all clusters.
    clusters: BTreeSet<ClusterName>,
    alert: Mode,
    /// CloudWatch adds this field if the event comes from the widget of a dashboard.
    #[serde(rename = "widgetContext")]
    widget: Option<Value>,
}

/// What an audit sends. It is the field `alert` of an event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "Value")]
pub enum Mode {
    Nothing,
    /// All findings, for the daily list or a person. It has no record, and pages nobody.
    #[default]
    All,
    /// The new findings, and the ends of incidents.
    Changes,
}

impl TryFrom<Value> for Mode {
    type Error = &'static str;

    fn try_from(value: Value) -> Result<Self, Self::Error> {
        match value {
            Value::Bool(false) => Ok(Self::Nothing),
            Value::Bool(true) => Ok(Self::All),
            _ if value == "changes" => Ok(Self::Changes),
            _ => Err(r#"expected true, false or "changes""#),
        }
    }
}

pub struct Request {
    /// The time to audit, in whole seconds.
    pub now: Timestamp,
    /// `false` if the event names that time. The audit then sends no alert, and writes no metrics.
    pub is_present: bool,
    /// The clusters to audit. If it is empty, all are.
    pub clusters: BTreeSet<ClusterName>,
    pub mode: Mode,
    /// What CloudWatch says about the widget of a dashboard, if the event comes from one.
    pub widget: Option<Value>,
    /// Makes the commands in findings.
    pub shell: Shell,
}

impl Request {
    /// # Errors
    ///
    /// If the event isn't valid.
    pub fn new(invocation: &Invocation) -> Result<Self, Error> {
        let event = parse(&invocation.event)?;
        let now = event.now.unwrap_or(invocation.now);
        if now < invocation.now - PAST_MAX {
            bail!(
                InvalidEvent,
                "now: this is over an hour ago, and EC2 only shows the present. For earlier days, use etcd-backup report, \
                 or the event {{\"action\":\"report\"}}"
            );
        }
        // The dashboard would join a command and its event in one line.
        let has_events = invocation.shell.has_events && event.widget.is_none();
        Ok(Self {
            now: Timestamp::from_second(now.as_second()).unwrap_or(now),
            is_present: event.now.is_none(),
            clusters: event.clusters,
            mode: event.alert,
            widget: event.widget,
            shell: Shell { has_events, ..invocation.shell.clone() },
        })
    }

    /// Whether a person only looks at the present, so that no message is sent.
    pub fn only_looks(&self) -> bool {
        self.mode == Mode::Nothing && self.is_present || self.widget.is_some()
    }
}

pub fn parse(event: &Value) -> Result<AuditEvent, Error> {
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
