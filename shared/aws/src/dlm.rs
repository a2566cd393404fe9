//! DLM (Amazon Data Lifecycle Manager): reads and changes the policy that takes the snapshots.

use aws_config::retry::RetryConfig;
use aws_lambda_events::eventbridge::EventBridgeEvent;
use aws_lc_rs::digest::{SHA256, digest};
use aws_sdk_dlm::types::{
    LifecyclePolicy, LifecyclePolicySummary, PolicyDetails, ResourceTypeValues, Schedule, SettablePolicyStateValues,
};
use etcd_backup_core::cluster::tags::Tags;
use etcd_backup_core::dlm::{DLM_POLICY_DESCRIPTION, ENABLED, ERROR, MANAGED_BY, Policies, Policy, is_ours};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::format::sanitize;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::Aws;
use crate::ec2::timestamp;
use crate::error::{aws_error, incomplete, none_if};

/// The id by which a person agrees to a plan of converge. It is a hash of the plan, so nothing has to be stored.
///
/// It has 128 bits, so that somebody who can edit the DLM policy can't find two plans with the same id.
pub fn plan_id(plan: &str) -> String {
    let hash = digest(&SHA256, plan.as_bytes());
    format!("c-{}", hex::encode(&hash.as_ref()[..16]))
}

/// Reads the policies of the Region that have schedules for volumes. One that is deleted meanwhile is left out.
pub async fn policies(aws: &Aws) -> Result<Policies, AwsError> {
    let listed = summaries(aws).await?;
    let (ours, others): (Vec<_>, Vec<_>) = listed.iter().partition(|summary| {
        let managed_by = summary.tags().and_then(|tags| tags.get(MANAGED_BY.0));
        is_ours(managed_by) || summary.description() == Some(DLM_POLICY_DESCRIPTION)
    });
    let ids = listed.iter().filter_map(|summary| summary.policy_id.clone()).collect();
    let mut found = Policies { ids, ..Policies::default() };
    for summary in ours {
        found.ours.extend(policy(aws, summary).await?);
    }
    found.ours.sort_by_key(|policy| (!policy.is_adopted(), policy.created));
    if found.ours.first().is_none_or(|ours| ours.state != ENABLED) {
        for summary in others {
            found.others.extend(policy(aws, summary).await?);
        }
    }
    Ok(found)
}

/// Reads all policies of the Region that have schedules for volumes, whoever manages them.
pub async fn all_policies(aws: &Aws) -> Result<Vec<Policy>, AwsError> {
    let mut found = Vec::new();
    for summary in summaries(aws).await? {
        found.extend(policy(aws, &summary).await?);
    }
    Ok(found)
}

async fn summaries(aws: &Aws) -> Result<Vec<LifecyclePolicySummary>, AwsError> {
    let listed = aws.dlm().get_lifecycle_policies().send().await.map_err(aws_error("dlm:GetLifecyclePolicies"))?;
    Ok(listed.policies.unwrap_or_default())
}

/// DLM's event when a policy changes its state.
///
/// Source: EBS user guide, "Monitor your policies using CloudWatch Events".
#[derive(Debug, Deserialize, Serialize)]
struct StateChange {
    /// The ARN of the policy.
    policy_id: String,
    state: String,
    /// Why DLM has stopped the policy.
    cause: Option<String>,
}

/// Why DLM has stopped a policy. `None` unless the event is DLM's report of that.
pub fn reported_cause(event: &Value, policy: &Policy) -> Option<String> {
    let StateChange { policy_id, state, cause } = EventBridgeEvent::deserialize(event).ok()?.detail;
    (state == ERROR && policy_id.ends_with(&policy.id)).then(|| sanitize(cause.as_deref().unwrap_or("no cause given")))
}

/// Reads a policy. Returns `None` if it is gone, or has no schedules for volumes, because DLM can't change that.
async fn policy(aws: &Aws, summary: &LifecyclePolicySummary) -> Result<Option<Policy>, AwsError> {
    const OPERATION: &str = "dlm:GetLifecyclePolicy";
    let id = summary.policy_id().unwrap_or_default();
    let answer = aws.dlm().get_lifecycle_policy().policy_id(id).send().await.map_err(aws_error(OPERATION));
    let Some(answer) = none_if("ResourceNotFoundException", answer)? else {
        return Ok(None);
    };
    let policy = answer.policy.and_then(read_policy).ok_or_else(|| incomplete(OPERATION))?;
    let is_for_volumes = policy.details.resource_types().contains(&ResourceTypeValues::Volume);
    Ok((is_for_volumes && !policy.details.schedules().is_empty()).then_some(policy))
}

fn read_policy(policy: LifecyclePolicy) -> Option<Policy> {
    let created = timestamp(&policy.date_created?)?;
    let modified = policy.date_modified.as_ref().and_then(timestamp);
    let mut details = policy.policy_details?;
    for schedule in details.schedules.iter_mut().flatten() {
        remove_zeros(schedule);
    }
    Some(Policy {
        id: policy.policy_id?,
        description: policy.description.unwrap_or_default(),
        state: policy.state?.as_str().to_owned(),
        status_message: sanitize(policy.status_message.as_deref().unwrap_or_default()),
        created,
        modified: modified.unwrap_or(created),
        role_arn: policy.execution_role_arn?,
        tags: policy.tags.unwrap_or_default().into_iter().collect(),
        details,
    })
}

/// A schedule keeps snapshots by count or by age. DLM returns 0 for the unused field, but doesn't accept 0 in a
/// request. The field in use is 0, too, if the schedule archives its snapshots at once. Then only an age has a unit.
fn remove_zeros(schedule: &mut Schedule) {
    if let Some(rule) = &mut schedule.retain_rule {
        match (rule.count, rule.interval) {
            (Some(1..), Some(0)) => {
                rule.interval = None;
                rule.interval_unit = None;
            }
            (Some(0), Some(0)) if rule.interval_unit.is_none() => rule.interval = None,
            (Some(0), Some(_)) => rule.count = None,
            _ => {}
        }
    }
}

/// Adds tags to a policy.
///
/// # Errors
///
/// `ResourceNotFoundException` if the policy is missing.
pub async fn tag_policy(aws: &Aws, arn: &str, tags: Tags) -> Result<(), AwsError> {
    aws.dlm()
        .tag_resource()
        .resource_arn(arn)
        .set_tags(Some(tags.into_iter().collect()))
        .send()
        .await
        .map(drop)
        .map_err(aws_error("dlm:TagResource"))
}

/// Creates a policy and returns its ID.
///
/// The call has no client token, so the SDK must not repeat it. It might create a second policy, and every volume would
/// get two snapshots.
///
/// # Errors
///
/// If DLM refuses the call or doesn't answer. If it doesn't answer, the policy may exist.
pub async fn create_policy(aws: &Aws, role_arn: &str, details: PolicyDetails) -> Result<String, AwsError> {
    const OPERATION: &str = "dlm:CreateLifecyclePolicy";
    let once = aws_sdk_dlm::config::Builder::new().retry_config(RetryConfig::disabled());
    let created = aws
        .dlm()
        .create_lifecycle_policy()
        .description(DLM_POLICY_DESCRIPTION)
        .execution_role_arn(role_arn)
        .state(SettablePolicyStateValues::Enabled)
        .policy_details(details)
        .tags(MANAGED_BY.0, MANAGED_BY.1)
        .customize()
        .config_override(once)
        .send()
        .await
        .map_err(aws_error(OPERATION))?;
    created.policy_id.ok_or_else(|| incomplete(OPERATION))
}

/// Enables a policy, gives it our description, and replaces its role and details. Its tags stay.
///
/// # Errors
///
/// `ResourceNotFoundException` if the policy is missing, and `InvalidRequestException` if DLM rejects the details.
pub async fn update_policy(aws: &Aws, id: &str, role_arn: &str, details: PolicyDetails) -> Result<(), AwsError> {
    aws.dlm()
        .update_lifecycle_policy()
        .policy_id(id)
        .description(DLM_POLICY_DESCRIPTION)
        .execution_role_arn(role_arn)
        .state(SettablePolicyStateValues::Enabled)
        .policy_details(details)
        .send()
        .await
        .map(drop)
        .map_err(aws_error("dlm:UpdateLifecyclePolicy"))
}
