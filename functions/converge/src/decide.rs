//! Decides which changes are made now, and which wait for a person's consent.
//!
//! The event `apply` is that consent. It is needed to adopt resources, to shorten a retention, to let snapshots leave
//! the account or the Region, and to change the limits of a role that others may use.

use etcd_backup_aws::dlm::ENABLED;
use etcd_backup_core::advice::advice;
use etcd_backup_core::format::sanitize;
use etcd_backup_core::settings::Settings;

use crate::desired::Desired;
use crate::differences::{Operation, Resource, ResourceChange, changes};
use crate::{Action, Actual, Ownership};

const ADOPTION: &str = "converge adopts resources that existed before it. If Terraform manages them, first remove them \
    from its state. From then on, converge corrects them every hour, and only DLM can use the role.";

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
    /// Whether this invocation gives it.
    pub has_consent: bool,
}

pub fn decide(
    settings: &Settings,
    partition: &str,
    account: &str,
    actual: &Actual,
    requested: Option<Action>,
) -> Decision {
    let policy = actual.dlm_policies.first();
    let kept = policy.map_or_else(|| settings.clone(), |policy| policy.keeping_retention(settings));
    let mut with_consent = Desired::new(settings, partition, account, actual, true);
    let mut without_consent = Desired::new(&kept, partition, account, actual, false);
    let mut all_changes = changes(settings, actual, &with_consent);
    let mut safe_changes = changes(settings, actual, &without_consent);
    let ownership = ownership(actual, &all_changes);

    let mut needs_consent = Vec::from_iter((ownership == Ownership::NeedsConsent).then(|| ADOPTION.to_owned()));
    needs_consent.extend(policy.iter().flat_map(|policy| policy.awaiting_consent(settings)));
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
    if !with_consent.may_change_role && all_changes.iter().any(is_of_role) {
        all_changes.retain(|change| !is_of_role(change));
        let warning = advice!(
            "The role {} isn't as DLM needs it, but converge may not change a role with another permissions boundary. \
             Set the stack's parameter PermissionsBoundary to that boundary.",
            settings.role_name
        )
        .topic("security");
        without_consent.warnings.push(warning.to_string());
        with_consent.warnings.push(warning.to_string());
    }

    let only_waits = ownership != Ownership::Managed || (safe_changes.is_empty() && !needs_consent.is_empty());
    let (action, desired, changes) = match requested {
        Some(action) => (action, with_consent, all_changes),
        None if only_waits => (Action::Plan, with_consent, all_changes),
        None => (Action::Apply, without_consent, safe_changes),
    };
    Decision { action, ownership, desired, changes, needs_consent, has_consent: requested == Some(Action::Apply) }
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
