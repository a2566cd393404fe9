//! Decides which changes are made now, and which wait for a person's consent.
//!
//! Consent is needed to adopt resources, to shorten a retention, to let snapshots leave the account or the Region, and
//! to change the limits of a role that others may use. It is the event `apply` with the id of the present plan.
//!
//! [`etcd_backup_core::dlm`] says what shortens a retention, because the audit reports that, too.

use etcd_backup_aws::dlm;
use etcd_backup_core::advice::advice;
use etcd_backup_core::dlm::ENABLED;
use etcd_backup_core::format::sanitize;
use etcd_backup_core::settings::Settings;
use serde::{Deserialize, Serialize};

use crate::actual::Actual;
use crate::desired::{Desired, names_others};
use crate::differences::{Operation, Resource, ResourceChange, changes};
use crate::memory::Parameters;

const ADOPTION: &str = "converge adopts resources that existed before it. If Terraform manages them, first remove them \
    from its state. From then on, converge corrects them every hour";
const SECOND_POLICY: &str = "converge takes snapshots beside the other DLM policy, so volumes may get each one twice.";

/// An event that a person wrote.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Event {
    /// `None` does the same as a schedule.
    pub action: Option<Action>,
    /// The plan that `apply` agrees to.
    pub plan_id: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    /// Make the changes.
    Apply,
    /// Only list them.
    Plan,
}

/// Who looks after the snapshots of etcd volumes in this account.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ownership {
    /// converge does. A person has agreed once, or it only has to create what is missing.
    Managed,
    /// Resources with our names would have to change, or somebody else's policy is disabled.
    ///
    /// A person must agree.
    NeedsConsent,
    /// Somebody else's DLM policy takes the snapshots. One of ours would double them.
    OtherPolicy,
}

/// What an invocation does.
#[derive(Debug)]
pub struct Decision {
    pub action: Action,
    pub ownership: Ownership,
    pub desired: Desired,
    /// What `action` makes or lists.
    pub changes: Vec<ResourceChange>,
    /// What needs consent, as sentences.
    pub needs_consent: Vec<String>,
    /// Whether this invocation gives consent.
    pub has_consent: bool,
    /// The id of all changes, including those that need consent.
    pub plan_id: String,
    /// Whether the role has our IAM policy and trusts others than DLM, but has another boundary, so it stays that way.
    pub is_role_open: bool,
}

pub fn decide(settings: &Settings, partition: &str, account: &str, actual: &Actual, event: &Event) -> Decision {
    let policy = actual.dlm_policies.first();
    let kept = policy.map_or_else(|| settings.clone(), |policy| policy.keeping_retention(settings));
    let mut with_consent = Desired::new(settings, partition, account, actual, true);
    let mut without_consent = Desired::new(&kept, partition, account, actual, false);
    let mut all_changes = changes(settings, actual, &with_consent);
    let mut safe_changes = changes(settings, actual, &without_consent);
    let ownership = ownership(actual, &all_changes);

    let mut needs_consent = Vec::from_iter((ownership == Ownership::OtherPolicy).then(|| SECOND_POLICY.to_owned()));
    let has_resources = policy.is_some() || actual.role.is_some() || actual.iam_policy.is_some();
    if ownership == Ownership::NeedsConsent || ownership == Ownership::OtherPolicy && has_resources {
        needs_consent.push(if with_consent.may_change_role {
            format!("{ADOPTION}, and only DLM can use the role.")
        } else {
            format!("{ADOPTION}, except the role, which has another permissions boundary.")
        });
    }
    needs_consent.extend(policy.iter().flat_map(|policy| policy.awaiting_consent(settings)).map(|one| one.to_string()));
    let granted = with_consent.export_actions.iter().filter(|action| !without_consent.export_actions.contains(action));
    needs_consent.extend(granted.map(|action| format!("DLM's role gets the permission {action}.")));
    if let Some(boundary) = &with_consent.permissions_boundary
        && with_consent.permissions_boundary != without_consent.permissions_boundary
    {
        let name = sanitize(boundary.rsplit('/').next().unwrap_or_default());
        needs_consent.push(format!("DLM's role gets the permissions boundary {name}, which limits all its policies."));
    }

    let is_of_role = |change: &ResourceChange| matches!(change.resource, Resource::IamRole | Resource::IamAttachment);
    safe_changes.retain(|change| without_consent.may_change_role || !is_of_role(change));
    let is_role_open = !with_consent.may_change_role
        && actual.attached_policies.contains(&with_consent.iam_policy_arn)
        && actual.role.as_ref().is_some_and(|role| names_others(&role.trust));
    if !with_consent.may_change_role && all_changes.iter().any(is_of_role) {
        all_changes.retain(|change| !is_of_role(change));
        let warning = role_warning(&settings.role_name, is_role_open);
        without_consent.warnings.push(warning.clone());
        with_consent.warnings.push(warning);
    }

    // The changes don't list all values of a resource that is created, so the desired values count, too.
    let policy_id = policy.map(|policy| &policy.id);
    let plan_id = dlm::plan_id(&format!("{:?}", (policy_id, &all_changes, &needs_consent, &with_consent)));
    let has_consent = event.plan_id.as_ref() == Some(&plan_id);
    let only_shows = match event.action {
        Some(Action::Plan) => true,
        Some(Action::Apply) => event.plan_id.is_some() || !needs_consent.is_empty(),
        None => ownership != Ownership::Managed || (safe_changes.is_empty() && !needs_consent.is_empty()),
    };
    let (action, desired, changes) = if has_consent {
        (Action::Apply, with_consent, all_changes)
    } else if only_shows {
        (Action::Plan, with_consent, all_changes)
    } else {
        (Action::Apply, without_consent, safe_changes)
    };
    Decision { action, ownership, desired, changes, needs_consent, has_consent, plan_id, is_role_open }
}

/// Whether the parameters have changed, and nobody has edited anything: the last ones would need no change.
pub fn has_only_new_parameters(
    last: &Parameters,
    settings: &Settings,
    partition: &str,
    account: &str,
    actual: &Actual,
) -> bool {
    let present = Parameters::of(settings);
    let Decision { action, changes, .. } =
        decide(&last.in_settings(settings), partition, account, actual, &Event::default());
    let is_due_to_role = |change: &ResourceChange| match change.resource {
        Resource::IamRole | Resource::IamAttachment => true,
        Resource::IamPolicy => false,
        Resource::DlmPolicy => matches!(&change.differences[..], [only] if only.field == "execution_role_arn"),
    };
    let is_explained = |change| last.role != present.role && is_due_to_role(change);
    *last != present && (action == Action::Plan || changes.iter().all(is_explained))
}

/// The warning about a role that differs, and that converge may not change.
fn role_warning(name: &str, is_role_open: bool) -> String {
    // A new `RoleName` would end the alert about an open role, but leave that role open.
    let warning = if is_role_open {
        advice!(
            "The trust policy of the role {name} names others than DLM, but converge may not change a role with \
             another permissions boundary. Unless they need the role, remove them in IAM."
        )
    } else {
        advice!(
            "The role {name} isn't as DLM needs it, but converge may not change a role with another permissions \
             boundary. If DLM works, you can leave it. Otherwise give the stack's parameter RoleName a new name, and \
             converge creates a role of its own. That role gets none of this one's other policies, and by default may \
             not use KMS."
        )
    };
    warning.topic("security").into()
}

fn ownership(actual: &Actual, changes: &[ResourceChange]) -> Ownership {
    let is_harmless = |change: &ResourceChange| match change.resource {
        // A role without any policy is left over from a first run that was interrupted.
        Resource::IamAttachment => actual.attached_policies.is_empty(),
        _ => change.operation == Operation::Create,
    };
    let others = &actual.other_policies;
    match actual.dlm_policies.first() {
        Some(policy) if policy.is_adopted() => Ownership::Managed,
        _ if others.iter().any(|other| other.state == ENABLED) => Ownership::OtherPolicy,
        None if others.is_empty() && changes.iter().all(is_harmless) => Ownership::Managed,
        _ => Ownership::NeedsConsent,
    }
}
