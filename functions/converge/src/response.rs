//! The response to an invocation.

use aws_sdk_dlm::types::Schedule;
use etcd_backup_core::advice::{Advice, advice};
use etcd_backup_core::dlm::{DLM_POLICY_DESCRIPTION, Destination, ERROR, Policy, keep_or_adopt, pairs};
use etcd_backup_core::format::{count, sanitize};
use etcd_backup_core::lock::{DAILY_LOCK_DAYS, LONG_LOCK_DAYS, LockMode};
use etcd_backup_core::shell::{Shell, ShellCommand};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::actual::Actual;
use crate::decide::{Action, Decision, Event, Ownership};
use crate::desired::Desired;
use crate::differences::ResourceChange;

const DELETIONS_WILL_BEGIN: &str = "\n\nWhen converge manages the policy, a stack will also begin to delete its snapshots \
    of control-plane root volumes that no longer exist, once they are past the retention of their schedule. That includes \
    those that exist today, and no snapshot of etcd. The stack's parameter DeleteRootSnapshots changes this.";

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Response {
    action: Action,
    pub outcome: Outcome,
    /// The id that `apply` needs, if changes are only listed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub plan_id: Option<String>,
    /// `None` if the policy doesn't exist yet.
    policy_id: Option<String>,
    role_arn: String,
    changes: Vec<ResourceChange>,
    pub(crate) warnings: Vec<String>,
    /// Whether something waits for a person's consent. Then the text has the command for that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_decision: bool,
    /// What the policy does, unless changes are only listed. It is a part of the text.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub summary: String,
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
    /// Whether nothing was changed, or only the state of the DLM policy.
    pub(crate) fn only_enables(&self) -> bool {
        self.changes.iter().all(|change| matches!(&change.differences[..], [only] if only.field == "state"))
    }

    pub(crate) fn new(
        decision: Decision,
        event: &Event,
        actual: &Actual,
        policy_id: Option<String>,
        shell: &Shell,
    ) -> Self {
        let Decision { action, ownership, desired, changes, needs_consent, has_consent, plan_id, .. } = decision;
        let (outcome, heading) = match action {
            _ if changes.is_empty() && needs_consent.is_empty() => (Outcome::Unchanged, "Nothing to change."),
            // A new rule to copy or share needs no change if an earlier rule has given the role its permission.
            Action::Apply if changes.is_empty() => (Outcome::Changed, "Your consent is recorded."),
            Action::Plan if changes.is_empty() => {
                (Outcome::Drifted, "DLM already follows a rule that nobody has agreed to.")
            }
            Action::Apply => (Outcome::Changed, "Changed:"),
            Action::Plan => (Outcome::Drifted, "To change:"),
        };
        let has_drifted = outcome == Outcome::Drifted;
        let mut text = heading.to_owned();
        if has_drifted && event.action == Some(Action::Apply) {
            text = format!("Nothing was changed, because {}\n\n{text}", why_not_applied(event, &plan_id));
        }
        for change in &changes {
            text += &format!("\n{change}");
        }
        let summary = policy_id.as_ref().filter(|_| !has_drifted).map_or_default(|id| summary(id, &desired));
        if !summary.is_empty() {
            text += &format!("\n\n{summary}");
        }
        let warnings = [warnings(actual, shell), desired.warnings].concat();
        for warning in &warnings {
            text += &format!("\n\nWarning: {warning}");
        }
        let ours = actual.dlm_policies.first();
        if action == Action::Plan && ours.is_none_or(|policy| !policy.is_adopted()) {
            text.extend(desired.snapshot_lock.map(locks_will_begin));
            text.extend((desired.deletes_root_snapshots && ours.is_some()).then_some(DELETIONS_WILL_BEGIN));
        }
        let needs_decision = !has_consent && !needs_consent.is_empty();
        let sentences = needs_consent.join("\n- ");
        // A schedule names no action, and its text may become an alert. With the event that agrees in an alert, one paste
        // could adopt Terraform's policy or lower a retention.
        let command = if event.action.is_some() { offer_to_apply(&plan_id, shell) } else { shell.converge() };
        let command = (!shell.will_apply).then_some(command);
        if needs_decision {
            text += &format!("\n\n{}", ask_for_consent(&sentences, ownership, actual, command));
        } else if !sentences.is_empty() {
            text += &format!("\n\nYou have agreed to this:\n- {sentences}");
        } else if has_drifted && let Some(command) = command {
            text += &format!("\n\n{}", advice!("To make these changes, run this on a terminal:").command(command));
        }
        let (plan_id, role_arn) = (has_drifted.then_some(plan_id), desired.role_arn);
        Self { action, outcome, plan_id, policy_id, role_arn, changes, warnings, needs_decision, summary, text }
    }
}

/// This is no error, because each error of converge sets off an alarm.
fn why_not_applied(event: &Event, plan_id: &str) -> String {
    match event.plan_id {
        Some(_) => "the plan is outdated. Here is the present one.".to_owned(),
        None => format!("the event names no plan. To agree to this one, add \"plan_id\": \"{plan_id}\" to the event."),
    }
}

/// What the policy does, now that it is as desired. This includes what an adopted policy has kept.
fn summary(policy_id: &str, desired: &Desired) -> String {
    let tags = pairs(desired.details.target_tags());
    let tags = Vec::from_iter(tags.iter().map(|(key, value)| sanitize(&format!("{key}={value}"))));
    let number = desired.volume_count.map_or("all".to_owned(), |number| format!("{number},"));
    let mut rows = vec![
        ("Policy", format!("{DLM_POLICY_DESCRIPTION} ({policy_id}), enabled")),
        ("Volumes", format!("{number} with the tag {}", tags.join(" or "))),
    ];
    rows.extend(desired.details.schedules().iter().filter_map(schedule_row));
    rows.extend(Destination::all(&desired.details).iter().map(|destination| ("Rule", destination.to_string())));
    rows.push(("Role", desired.role_arn.rsplit('/').next().unwrap_or_default().to_owned()));
    rows.iter().map(|(label, text)| format!("  {label:7}  {text}")).collect::<Vec<_>>().join("\n")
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
        "\n\nWhen converge manages the policy, a stack will begin to lock snapshots in the mode {mode}. Each day, it \
         locks one snapshot of each cluster for up to {DAILY_LOCK_DAYS} days. It locks the last good snapshot for \
         {LONG_LOCK_DAYS} days after a loss, after a deletion that nobody accepts, or after one day without DLM's \
         snapshots. Nobody can delete a snapshot while it is locked. The stack's parameter SnapshotLock changes this."
    )
}

/// The command, and the event that makes the changes of this plan without asking.
fn offer_to_apply(plan_id: &str, shell: &Shell) -> Advice {
    let event = json!({"action": Action::Apply, "plan_id": plan_id});
    shell.offer(ShellCommand::new("etcd-backup converge"), [("converge", event)])
}

fn ask_for_consent(sentences: &str, ownership: Ownership, actual: &Actual, command: Option<Advice>) -> Advice {
    let other_role = "If other volumes need the role, don't agree. Deploy a stack with another RoleName instead.";
    advice!("This waits for your consent:\n- {sentences}")
        .then((actual.role.is_some() && actual.dlm_policies.is_empty()).then_some(other_role))
        .then(command.map(|command| advice!("To agree, run this on a terminal:").command(command)))
        .topic(if ownership == Ownership::Managed { "settings" } else { "migrate-from-terraform" })
}

fn warnings(actual: &Actual, shell: &Shell) -> Vec<String> {
    let mut warnings = Vec::new();
    for Policy { id, state, .. } in &actual.other_policies {
        let advice = keep_or_adopt(shell, id);
        // converge only sees its target tags, which may be those of an EKS cluster.
        warnings.push(format!("Another DLM policy may be for these volumes. Its state is {state}. {advice}"));
    }
    let [ours, others @ ..] = &actual.dlm_policies[..] else {
        return warnings;
    };
    if ours.state == ERROR {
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
