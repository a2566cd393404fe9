//! The alerts that the function sends: if a schedule or DLM invoked it, and if a person has agreed to a change.

use etcd_backup_aws::function::Invocation;
use etcd_backup_aws::sns::{Alert, Matter, Urgency};
use etcd_backup_aws::{Aws, dlm};
use etcd_backup_core::advice::{Advice, advice};
use etcd_backup_core::dlm::runs::NEXT_RUN_WITHIN;
use etcd_backup_core::dlm::{DuplicateTag, ENABLED, ERROR, Policy};
use etcd_backup_core::format::reported;
use etcd_backup_core::settings::Settings;
use etcd_backup_records::Outbox;
use jiff::tz::TimeZone;

use crate::actual::Actual;
use crate::decide::Ownership;
use crate::response::{Outcome, Response};

const DECIDE: &str = "Decide as described above. Until then, this alert comes once a day.";

/// What an invocation has found, beside its response.
pub struct News<'a> {
    pub ownership: Ownership,
    pub is_role_open: bool,
    /// See [`crate::decide::has_only_new_parameters`].
    pub has_only_new_parameters: bool,
    pub duplicate_tags: &'a [DuplicateTag],
}

/// The alert about a change or a stop of DLM, or the daily one about what converge may not correct.
pub fn alert(
    invocation: &Invocation,
    settings: &Settings,
    news: &News,
    actual: &Actual,
    response: &Response,
) -> Option<Alert> {
    let News { ownership, is_role_open, duplicate_tags, .. } = *news;
    let policy = actual.dlm_policies.first();
    let cause = policy.and_then(|policy| dlm::reported_cause(&invocation.event, policy));
    let stopped = policy.filter(|policy| cause.is_some() || policy.state == ERROR);
    // Only the first stop is sent, or DLM's failures would cause an alert each hour. The audit pages once.
    let last_stop = stopped.and_then(|policy| policy.last_stop(invocation.now));
    let stops_again = last_stop.is_some_and(|last| invocation.now.duration_since(last.at) < NEXT_RUN_WITHIN);
    if (stops_again || !duplicate_tags.is_empty()) && ownership == Ownership::Managed && response.only_enables() {
        return None;
    }
    let takes_snapshots = policy.is_some_and(|policy| policy.state == ENABLED);
    // This runs every hour, but one alert a day is enough.
    let is_hour_of_alert = TimeZone::UTC.to_datetime(invocation.now).hour() == settings.daily.start_time.hour();
    if ownership == Ownership::NeedsConsent && !takes_snapshots && is_hour_of_alert {
        return Some(nothing_takes_snapshots(invocation, response));
    }
    let heading = match cause {
        // DLM's event may arrive after the policy was enabled again.
        Some(cause) => format!("DLM reports that it had stopped: {cause}"),
        None if response.outcome == Outcome::Changed && policy.is_none() => {
            return Some(policy_was_created(invocation, response));
        }
        None if response.outcome != Outcome::Changed => {
            // The audit reports what waits in the DLM policy, but it doesn't read IAM.
            let only_role_waits =
                response.needs_decision && policy.is_some_and(|ours| ours.awaiting_consent(settings).is_empty());
            return if !is_hour_of_alert || !policy.is_some_and(Policy::is_adopted) {
                None
            } else if only_role_waits {
                Some(role_waits(invocation, response))
            } else {
                is_role_open.then(|| role_is_open(invocation, response))
            };
        }
        None if news.has_only_new_parameters => return Some(parameters_were_applied(invocation, response)),
        None => "The etcd backup was not as configured.".to_owned(),
    };
    let text = format!("{heading}\n\n{}", response.text);
    Some(match stopped {
        Some(policy) => dlm_has_stopped(invocation, policy, text),
        None => settings_were_changed(invocation, text),
    })
}

/// Tells the log and the topic who has agreed to which changes. They are made, so a failure is only logged.
pub async fn announce_consent(aws: &Aws, settings: &Settings, invocation: &Invocation, agreed: &[String]) {
    let (caller, agreed) = (invocation.caller_arn.as_deref(), agreed.join("\n"));
    tracing::info!(reported_caller = caller, agreed, "change agreed");
    let who = caller.map_or_else(|| "Somebody who has reported no ARN".to_owned(), reported);
    let alert = Alert {
        subject: invocation.subject("A change of the etcd backups was agreed"),
        matter: Matter::default(),
        text: format!("{who} has agreed to this:\n{agreed}"),
        next_steps: Vec::new(),
    };
    if let Err(error) = Outbox::of_converge(aws, settings).send(&alert).await {
        tracing::warn!("{error}");
    }
}

fn dlm_has_stopped(invocation: &Invocation, policy: &Policy, text: String) -> Alert {
    let get = invocation.shell.aws("dlm get-lifecycle-policy").option("--policy-id", &policy.id);
    let next_step = if policy.is_adopted() {
        advice!("The policy is enabled again. After DLM's next run, check that it still is:")
    } else {
        advice!(
            "converge doesn't manage this policy, so it hasn't enabled it. Solve the cause, and enable the policy. \
             This shows its state:"
        )
    };
    Alert {
        subject: invocation.subject("CRITICAL: DLM stopped taking etcd snapshots"),
        matter: Matter::alert(Urgency::Critical, "policy_missing"),
        text,
        next_steps: vec![next_step.command(get).topic("policy_missing")],
    }
}

fn parameters_were_applied(invocation: &Invocation, response: &Response) -> Alert {
    Alert {
        subject: invocation.subject("New parameters of the etcd backups were applied"),
        matter: Matter::default(),
        text: format!("The stack has new parameters, and converge has applied them.\n\n{}", response.text),
        next_steps: Vec::new(),
    }
}

fn settings_were_changed(invocation: &Invocation, text: String) -> Alert {
    let next_step = "converge has made the changes above. To keep other values, set them in the stack's parameters.";
    Alert {
        subject: invocation.subject("WARNING: etcd backup settings were changed"),
        matter: Matter::alert(Urgency::Warning, "policy_unmanaged"),
        text,
        next_steps: vec![Advice::from(next_step).topic("settings")],
    }
}

/// Nothing shows whether there was a policy before, so the text must also fit a first deployment.
fn policy_was_created(invocation: &Invocation, response: &Response) -> Alert {
    let next_step = "After a first deployment, there is nothing to do. If an earlier policy was deleted, add your \
        own schedules again, such as a monthly one, and your rules to copy or share snapshots.";
    Alert {
        subject: invocation.subject("A DLM policy for etcd snapshots was created"),
        matter: Matter::default(),
        text: format!(
            "converge has found no DLM policy for kops's tags or for TargetTags, so it has created one. If another \
             policy takes the etcd volumes by a different tag, they now get two sets of snapshots.\n\n{}",
            response.text
        ),
        next_steps: vec![Advice::from(next_step).topic("settings")],
    }
}

fn role_waits(invocation: &Invocation, response: &Response) -> Alert {
    Alert {
        subject: invocation.subject("WARNING: a change of DLM's role needs consent"),
        matter: Matter::alert(Urgency::Warning, "policy_unmanaged"),
        text: response.text.clone(),
        next_steps: vec![DECIDE.into()],
    }
}

fn role_is_open(invocation: &Invocation, response: &Response) -> Alert {
    Alert {
        subject: invocation.subject("WARNING: others can assume DLM's role"),
        matter: Matter::alert(Urgency::Warning, "policy_unmanaged"),
        text: response.warnings.join("\n\n"),
        next_steps: Vec::new(),
    }
}

/// A role or policy with our names belongs to something else, so converge must not change it.
fn nothing_takes_snapshots(invocation: &Invocation, response: &Response) -> Alert {
    Alert {
        subject: invocation.subject("CRITICAL: nothing takes etcd snapshots"),
        matter: Matter::alert(Urgency::Critical, "policy_missing"),
        text: format!(
            "No DLM policy takes snapshots of etcd volumes. converge may not change that, because of something that \
             existed before.\n\n{}",
            response.text
        ),
        next_steps: vec![DECIDE.into()],
    }
}
