//! The response to an invocation.

use aws_sdk_dlm::types::Schedule;
use etcd_backup_aws::dlm::{Policy, pairs};
use etcd_backup_core::advice::Advice;
use etcd_backup_core::dlm::{DLM_POLICY_DESCRIPTION, keep_or_adopt};
use etcd_backup_core::format::{count, sanitize};
use etcd_backup_core::lock::{DAILY_LOCK_DAYS, LONG_LOCK_DAYS, LockMode};
use etcd_backup_core::shell::Shell;
use serde::{Deserialize, Serialize};

use crate::desired::Desired;
use crate::differences::{Operation, ResourceChange};
use crate::{Action, Actual, Ownership};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Response {
    action: Action,
    pub outcome: Outcome,
    /// `None` if the policy doesn't exist yet.
    policy_id: Option<String>,
    role_arn: String,
    changes: Vec<ResourceChange>,
    warnings: Vec<String>,
    /// Whether a person must first decide about resources that existed before. Then the text has the command for that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_decision: bool,
    /// The same as text, for people.
    pub text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    Unchanged,
    Changed,
    Drifted,
}

impl Response {
    /// Whether everything that was changed was missing before.
    pub(crate) fn only_creates(&self) -> bool {
        self.changes.iter().all(|change| change.operation == Operation::Create)
    }

    pub(crate) fn new(
        action: Action,
        ownership: Ownership,
        actual: &Actual,
        desired: Desired,
        policy_id: Option<String>,
        changes: Vec<ResourceChange>,
        shell: &Shell,
    ) -> Self {
        let (outcome, heading) = match action {
            _ if changes.is_empty() => (Outcome::Unchanged, "Nothing to change."),
            Action::Apply => (Outcome::Changed, "Changed:"),
            Action::Plan => (Outcome::Drifted, "To change:"),
        };
        let mut text = heading.to_owned();
        for change in &changes {
            text += &format!("\n{change}");
        }
        if let Some(id) = policy_id.as_ref().filter(|_| outcome != Outcome::Drifted) {
            text += &format!("\n{}", overview(id, &desired));
        }
        let warnings = [warnings(actual, shell), desired.warnings].concat();
        for warning in &warnings {
            text += &format!("\n\nWarning: {warning}");
        }
        if let Some(mode) = desired.snapshot_lock
            && action == Action::Plan
            && actual.dlm_policies.first().is_some_and(|policy| !policy.is_adopted())
        {
            text += &locks_will_begin(mode);
        }
        if outcome == Outcome::Drifted && ownership == Ownership::NeedsConsent {
            text += &format!(
                "\n\nNothing has been changed, because some resources existed before converge. {}",
                how_to_adopt(shell)
            );
            if actual.role.is_some() && actual.dlm_policies.is_empty() {
                text += "\nIf other volumes need the role, set the stack's parameter RoleName to a new name instead.";
            }
            text = Advice::from(text).topic("migrate-from-terraform").into();
        }
        let needs_decision =
            outcome == Outcome::Drifted && (ownership == Ownership::NeedsConsent || !actual.other_policies.is_empty());
        Self { action, outcome, policy_id, role_arn: desired.role_arn, changes, warnings, needs_decision, text }
    }
}

/// What the policy does, now that it is as desired. This includes what an adopted policy has kept.
fn overview(policy_id: &str, desired: &Desired) -> String {
    let tags = pairs(desired.details.target_tags());
    let tags = Vec::from_iter(tags.iter().map(|(key, value)| sanitize(&format!("{key}={value}"))));
    let number = desired.volume_count.map_or("all".to_owned(), |number| format!("{number},"));
    let mut rows = vec![
        ("Policy", format!("{DLM_POLICY_DESCRIPTION} ({policy_id}), enabled")),
        ("Volumes", format!("{number} with the tag {}", tags.join(" or "))),
    ];
    rows.extend(desired.details.schedules().iter().filter_map(schedule_row));
    rows.push(("Role", desired.role_arn.rsplit('/').next().unwrap_or_default().to_owned()));
    rows.iter().map(|(label, text)| format!("\n  {label:7}  {text}")).collect()
}

fn schedule_row(schedule: &Schedule) -> Option<(&'static str, String)> {
    let (create, retain) = (schedule.create_rule()?, schedule.retain_rule()?);
    let kept = match (retain.interval(), retain.interval_unit()) {
        (Some(age @ 1..), Some(unit)) => {
            format!("kept for {}", count(age as usize, unit.as_str().to_lowercase().trim_end_matches('s')))
        }
        _ => format!("{} kept", retain.count().unwrap_or_default()),
    };
    Some(match (create.interval(), create.times()) {
        (Some(1), _) => ("Hourly", kept),
        (Some(24), [time]) => ("Daily", format!("at {time} UTC, {kept}")),
        (Some(hours), _) => ("Every", format!("{hours} hours, {kept}")),
        (None, _) => ("At", format!("{}, {kept}", sanitize(create.cron_expression()?))),
    })
}

fn locks_will_begin(mode: LockMode) -> String {
    format!(
        "\n\nWhen converge manages the policy, a stack will begin to lock snapshots in the mode {mode}: one of each \
         cluster every day for up to {DAILY_LOCK_DAYS} days, and the last good one after a loss for {LONG_LOCK_DAYS} \
         days. Nobody can delete a snapshot while it is locked. The stack's parameter SnapshotLock changes this."
    )
}

/// How to allow the changes of resources that existed before.
fn how_to_adopt(shell: &Shell) -> String {
    format!(
        "If Terraform manages them, first remove them from its state. Then let converge make the changes. From then on, it \
         corrects these resources every hour, and only DLM can use the role:\n{}",
        shell.converge_and_apply()
    )
}

fn warnings(actual: &Actual, shell: &Shell) -> Vec<String> {
    let mut warnings = Vec::new();
    for Policy { id, state, .. } in &actual.other_policies {
        let advice = keep_or_adopt(shell, id);
        warnings.push(format!("There is another DLM policy for these volumes. Its state is {state}. {advice}"));
    }
    let [ours, others @ ..] = &actual.dlm_policies[..] else {
        return warnings;
    };
    if ours.state == "ERROR" {
        warnings.push(format!(
            "DLM had stopped the policy {}: {}. If the cause is still there, DLM will stop it again.",
            ours.id,
            ours.status_message.trim_end_matches('.')
        ));
    }
    if !others.is_empty() {
        let others: Vec<_> = others.iter().map(|policy| policy.id.as_str()).collect();
        warnings.push(format!(
            "Other DLM policies look like {}, and may take a second snapshot of every volume: {}. Delete those \
             that you don't need.",
            ours.id,
            others.join(", ")
        ));
    }
    warnings
}
