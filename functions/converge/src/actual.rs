//! Reads the resources as they are in AWS.

use etcd_backup_aws::iam::{self, Role};
use etcd_backup_aws::{Aws, dlm};
use etcd_backup_core::cluster::tags;
use etcd_backup_core::dlm::{Policy, pairs};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::settings::Settings;
use serde_json::Value;

#[derive(Clone, Debug)]
pub struct Actual {
    pub role: Option<Role>,
    /// The ARNs of the policies that are attached to the role.
    pub attached_policies: Vec<String>,
    pub iam_policy: Option<Value>,
    /// The first one is ours. The others have the same tag or description.
    pub dlm_policies: Vec<Policy>,
    /// If ours takes no snapshots: the DLM policies of other people for etcd volumes.
    pub other_policies: Vec<Policy>,
}

pub async fn read(aws: &Aws, settings: &Settings, iam_policy_arn: &str) -> Result<Actual, AwsError> {
    let (role, attached_policies, iam_policy, policies) = tokio::try_join!(
        iam::role(aws, &settings.role_name),
        iam::attached_policies(aws, &settings.role_name),
        iam::policy_document(aws, iam_policy_arn),
        dlm::policies(aws),
    )?;
    let mut other_policies = policies.others;
    other_policies.retain(|other| is_for_etcd(settings, other));
    Ok(Actual { role, attached_policies, iam_policy, other_policies, dlm_policies: policies.ours })
}

/// Whether a policy has a target tag that etcd volumes have.
pub fn is_for_etcd(settings: &Settings, policy: &Policy) -> bool {
    let keys = [tags::CLUSTER, tags::ROLE_MASTER, tags::ROLE_CONTROL_PLANE];
    pairs(policy.details.target_tags()).iter().any(|tag| {
        settings.target_tags.contains(tag)
            || keys.contains(&tag.0.as_str())
            || tag.0.starts_with(tags::ETCD)
            || tag.0.starts_with(tags::CLUSTER_OWNED)
    })
}
