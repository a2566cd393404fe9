//! The checks of the DLM policy.

use etcd_backup_aws::dlm::{ENABLED, Policy};
use etcd_backup_core::dlm::{DLM_POLICY_DESCRIPTION, keep_or_adopt};

use crate::context::Context;
use crate::finding::{Finding, Kind};

pub fn policy_missing(context: &Context) -> Option<Finding> {
    let account = context.account;
    if account.dlm_failure.is_some() || account.other_policy().is_some() {
        return None;
    }
    let message = match account.policy() {
        // This is the first finding that a new user sees.
        None if context.is_unprepared() => format!(
            "Nothing takes snapshots of the etcd volumes, because Data Lifecycle Manager (DLM) has no policy \
             \"{DLM_POLICY_DESCRIPTION}\". kops's own backups need no setup, but they depend on the state store. \
             Snapshots add a second copy, and the history."
        ),
        None => format!("The DLM policy \"{DLM_POLICY_DESCRIPTION}\" doesn't exist."),
        Some(policy) if policy.state == ENABLED => return None,
        Some(policy) => {
            let why = policy.status_message.trim_end_matches('.');
            let why = if why.is_empty() || why == policy.state { String::new() } else { format!(" {why}.") };
            format!("The DLM policy {} takes no snapshots, because its state is {}.{why}", policy.id, policy.state)
        }
    };
    let converge = context.shell.converge_and_apply();
    let next_step = if !account.duplicate_tags.is_empty() {
        format!("First solve volume_tag_wrong, or DLM stops at its next run. Then enable the DLM policy:\n{converge}")
    } else if context.settings.is_local() {
        format!(
            "There are two ways to get snapshots. Create or enable the DLM policy:\n{converge}\nOr deploy the stack, \
             which also checks the backups every day and sends alerts. See docs/deploy.md."
        )
    } else {
        format!("Create or enable the DLM policy:\n{converge}")
    };
    let next_step = match account.policy() {
        Some(_) => next_step,
        None => format!(
            "{next_step}\nIf other volumes already use the role {}, first set the stack's parameter RoleName to a new name.",
            context.settings.role_name
        ),
    };
    // Without a stack, nobody has asked for snapshots.
    let finding = if context.settings.is_local() { Finding::warning } else { Finding::critical };
    Some(finding(Kind::PolicyMissing, message.trim_end(), next_step))
}

pub fn policy_unmanaged(context: &Context) -> Vec<Finding> {
    if let Some(Policy { id, .. }) = context.account.other_policy() {
        let message =
            format!("The DLM policy {id} takes snapshots of all etcd volumes, but converge doesn't manage it.");
        let next_step = keep_or_adopt(context.shell, id);
        return vec![Finding::warning(Kind::PolicyUnmanaged, message, next_step)];
    }
    let mut findings = Vec::new();
    let Some((policy, others)) = context.account.policies.ours.split_first() else {
        return findings;
    };
    if !policy.is_adopted() {
        let message = format!("converge doesn't manage the DLM policy {} yet.", policy.id);
        let next_step = format!(
            "See what converge would change:\n{}\nThen let it manage the policy. If \
             Terraform manages it, first remove it from Terraform's state:\n{}",
            context.shell.converge(),
            context.shell.converge_and_apply()
        );
        findings.push(Finding::warning(Kind::PolicyUnmanaged, message, next_step));
    }
    for Policy { id, .. } in others {
        let message = format!("There is another DLM policy for the etcd volumes: {id}. {} is enough.", policy.id);
        let delete = context.shell.aws("dlm delete-lifecycle-policy").option("--policy-id", id);
        let next_step = format!("If nobody needs {id}, delete it. Its snapshots stay:\n{delete}");
        findings.push(Finding::warning(Kind::PolicyUnmanaged, message, next_step));
    }
    findings
}
