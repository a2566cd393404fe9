//! The resources as they should be.

use aws_sdk_dlm::types::{
    CreateRule, IntervalUnitValues, PolicyDetails, ResourceTypeValues, RetainRule, RetentionIntervalUnitValues,
    Schedule, Tag,
};
use etcd_backup_core::dlm::{
    HOURLY_SCHEDULE_NAME, SCHEDULES_MAX, SnapshotSchedule, TIME_FORMAT, may_shorten_retention, our_schedule, pairs,
};
use etcd_backup_core::lock::LockMode;
use etcd_backup_core::settings::Settings;
use serde_json::{Value, json};

use crate::actual::Actual;

/// The name of the IAM policy that allows DLM to take snapshots.
pub const IAM_POLICY_NAME: &str = "dlm-policy";

const DLM_SERVICE: &str = "dlm.amazonaws.com";

/// The policy that AWS maintains for DLM's roles. `template.yaml` demands it as the boundary, unless another is set.
const DEFAULT_BOUNDARY: &str = "service-role/AWSDataLifecycleManagerServiceRole";

/// The actions with which snapshots leave the Region or the account.
const EXPORT_ACTIONS: [&str; 2] = ["ec2:CopySnapshot", "ec2:ModifySnapshotAttribute"];

/// The resources as they should be in AWS.
#[derive(Debug)]
pub struct Desired {
    /// The ARN of the role that DLM assumes.
    pub role_arn: String,
    /// The document that says who may assume the role.
    pub trust: Value,
    /// The ARN of the role's permissions boundary. With `None`, it stays as it is.
    pub permissions_boundary: Option<String>,
    /// IAM only lets the function change a role that has the stack's boundary.
    pub may_change_role: bool,
    /// The ARN of the IAM policy that is attached to the role.
    pub iam_policy_arn: String,
    pub iam_policy: Value,
    /// The IAM actions for features that the DLM policy doesn't use. An adopted IAM policy may lack them.
    pub unused_actions: Vec<&'static str>,
    /// Those of [`EXPORT_ACTIONS`] that are in the IAM policy.
    pub export_actions: Vec<&'static str>,
    /// What the DLM policy does.
    pub details: PolicyDetails,
    /// How the daily check locks the policy's snapshots, once converge manages it.
    pub snapshot_lock: Option<LockMode>,
    /// Whether the daily run deletes the policy's expired snapshots of root volumes, once converge manages it.
    pub deletes_root_snapshots: bool,
    /// How many volumes have one of the target tags. `None` if they weren't listed.
    pub volume_count: Option<usize>,
    /// What can't be as configured, and what people should know about the changes.
    pub warnings: Vec<String>,
}

impl Desired {
    /// Applies the settings to the actual resources. Everything else stays as it is.
    pub fn new(settings: &Settings, partition: &str, account: &str, actual: &Actual, has_consent: bool) -> Self {
        let policy = actual.dlm_policies.first();
        let mut warnings = Vec::new();
        let details = policy_details(settings, policy.map(|policy| policy.details.clone()), has_consent, &mut warnings);
        let mut actions = actions(&details);
        // The role keeps the export actions that it has, because a stack in another Region may need them.
        actions.retain(|(action, is_used)| {
            !EXPORT_ACTIONS.contains(action) || *is_used && has_consent || allows(actual.iam_policy.as_ref(), action)
        });
        let permissions_boundary = boundary(settings, partition, account, actual, has_consent, &mut warnings);
        let may_change_role = permissions_boundary.is_some()
            || settings.permissions_boundary.as_deref() == Some("none")
            || settings.is_local();
        let iam_policy_arn = iam_policy_arn(partition, account, IAM_POLICY_NAME);
        let lacks_permissions = !may_change_role && !actual.attached_policies.contains(&iam_policy_arn);
        Self {
            role_arn: match (&actual.role, policy) {
                (_, Some(policy)) if lacks_permissions => policy.role_arn.clone(),
                (Some(role), _) => role.arn.clone(),
                (None, _) => format!("arn:{partition}:iam::{account}:role/{}", settings.role_name),
            },
            trust: trust(partition, account),
            permissions_boundary,
            may_change_role,
            iam_policy_arn,
            iam_policy: iam_policy(partition, &actions),
            unused_actions: actions.iter().filter(|(_, is_used)| !is_used).map(|(action, _)| *action).collect(),
            export_actions: actions
                .iter()
                .map(|(action, _)| *action)
                .filter(|one| EXPORT_ACTIONS.contains(one))
                .collect(),
            details,
            snapshot_lock: settings.snapshot_lock,
            deletes_root_snapshots: settings.deletes_root_snapshots,
            volume_count: None,
            warnings,
        }
    }
}

/// The stack's boundary, unless the role must stay with another one or with none.
fn boundary(
    settings: &Settings,
    partition: &str,
    account: &str,
    actual: &Actual,
    has_consent: bool,
    warnings: &mut Vec<String>,
) -> Option<String> {
    let default = iam_policy_arn(partition, "aws", DEFAULT_BOUNDARY);
    let present = actual.role.as_ref().and_then(|role| role.permissions_boundary.as_ref());
    match settings.permissions_boundary.as_deref() {
        Some("none") => {
            if present == Some(&default) {
                warnings.push(format!(
                    "The role {} still has the default permissions boundary, because converge may not remove one. \
                     Remove it in IAM.",
                    settings.role_name
                ));
            }
            None
        }
        Some(name) => {
            let arn = if name.starts_with("arn:") { name.to_owned() } else { iam_policy_arn(partition, account, name) };
            // Any other boundary may be that of a stack in another Region.
            (has_consent || present.is_none_or(|present| [&arn, &default].contains(&present))).then_some(arn)
        }
        None if present.is_some() => (present == Some(&default)).then_some(default),
        None => (has_consent || actual.role.is_none()).then_some(default),
    }
}

/// Whether an IAM policy allows an action by its name, and without any limit.
fn allows(document: Option<&Value>, action: &str) -> bool {
    let statements = document.map_or_default(|document| listed(&document["Statement"]));
    statements.iter().all(|statement| statement["Effect"] == "Allow")
        && statements.iter().any(|statement| {
            listed(&statement["Action"]).contains(&json!(action))
                && listed(&statement["Resource"]).contains(&json!("*"))
                && statement["Condition"].is_null()
        })
}

/// Whether a trust policy has an `Allow` for any other principal than DLM alone.
pub fn names_others(trust: &Value) -> bool {
    let is_only_dlm = |principal: &Value| {
        principal.as_object().is_some_and(|kinds| kinds.keys().all(|kind| kind == "Service"))
            && listed(&principal["Service"]).iter().all(|service| service == DLM_SERVICE)
    };
    let statements = listed(&trust["Statement"]);
    statements.iter().any(|statement| statement["Effect"] == "Allow" && !is_only_dlm(&statement["Principal"]))
}

/// In an IAM document, a single value means the same as a list of one.
fn listed(value: &Value) -> &[Value] {
    value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice)
}

/// The ARN of an IAM policy, whether it exists or not.
pub fn iam_policy_arn(partition: &str, account: &str, name: &str) -> String {
    format!("arn:{partition}:iam::{account}:policy/{name}")
}

/// Only DLM may assume the role, and only for policies of this account. Without the conditions, policies of other
/// accounts could use it (EBS user guide, "IAM service roles for Amazon Data Lifecycle Manager").
fn trust(partition: &str, account: &str) -> Value {
    json!({
        "Version": "2012-10-17",
        "Statement": [{
            "Effect": "Allow",
            "Principal": {"Service": DLM_SERVICE},
            "Action": "sts:AssumeRole",
            "Condition": {
                "StringEquals": {"aws:SourceAccount": account},
                "ArnLike": {"aws:SourceArn": format!("arn:{partition}:dlm:*:{account}:policy/*")},
            },
        }],
    })
}

/// The actions of the AWS managed policy `AWSDataLifecycleManagerServiceRole`, and whether this DLM policy uses each.
fn actions(details: &PolicyDetails) -> Vec<(&'static str, bool)> {
    let any = |has_rule: fn(&Schedule) -> bool| details.schedules().iter().any(has_rule);
    let copies = any(|schedule| !schedule.cross_region_copy_rules().is_empty());
    let shares = any(|schedule| !schedule.share_rules().is_empty());
    let archives = any(|schedule| schedule.archive_rule().is_some());
    let restores_fast = any(|schedule| schedule.fast_restore_rule().is_some());
    let takes_instances = details.resource_types().contains(&ResourceTypeValues::Instance);
    vec![
        ("ec2:CreateSnapshot", true),
        ("ec2:DeleteSnapshot", true),
        ("ec2:DescribeSnapshots", true),
        ("ec2:DescribeVolumes", true),
        ("ec2:CopySnapshot", copies),
        ("ec2:CreateSnapshots", takes_instances),
        ("ec2:DescribeAvailabilityZones", restores_fast),
        ("ec2:DescribeFastSnapshotRestores", restores_fast),
        ("ec2:DescribeInstances", takes_instances),
        ("ec2:DescribeSnapshotAttribute", shares),
        ("ec2:DescribeSnapshotTierStatus", archives),
        ("ec2:DisableFastSnapshotRestores", restores_fast),
        ("ec2:EnableFastSnapshotRestores", restores_fast),
        ("ec2:ModifySnapshotAttribute", shares),
        ("ec2:ModifySnapshotTier", archives),
    ]
}

fn iam_policy(partition: &str, actions: &[(&str, bool)]) -> Value {
    let actions = Vec::from_iter(actions.iter().map(|(action, _)| action));
    json!({
        "Version": "2012-10-17",
        "Statement": [
            {"Effect": "Allow", "Action": actions, "Resource": "*"},
            {
                "Effect": "Allow",
                "Action": "ec2:CreateTags",
                "Resource": format!("arn:{partition}:ec2:*::snapshot/*"),
            },
        ],
    })
}

/// Changes only what the settings control. Everything else in an existing policy stays as it is.
fn policy_details(
    settings: &Settings,
    actual: Option<PolicyDetails>,
    has_consent: bool,
    warnings: &mut Vec<String>,
) -> PolicyDetails {
    let new = PolicyDetails::builder().resource_types(ResourceTypeValues::Volume);
    let mut details = actual.unwrap_or(new.build());
    set_tags(&mut details.target_tags, &settings.target_tags);

    let schedules = details.schedules.get_or_insert_default();
    if settings.hourly.is_none() && our_schedule(schedules, HOURLY_SCHEDULE_NAME).is_some() {
        schedules.retain(|schedule| schedule.name() != Some(HOURLY_SCHEDULE_NAME));
        warnings.push(format!(
            "DLM never deletes the snapshots of a schedule that was removed. Delete those of the schedule \
             \"{HOURLY_SCHEDULE_NAME}\" when you don't need them any more."
        ));
    }
    // DLM accepts only one kind of retention in a policy.
    let keeps_by_age =
        schedules.iter().any(|schedule| schedule.retain_rule().is_some_and(|rule| rule.interval().is_some()));
    for wanted in settings.schedules() {
        if our_schedule(schedules, wanted.name).is_none() && schedules.len() < SCHEDULES_MAX {
            schedules.push(Schedule::builder().name(wanted.name).build());
        }
        let Some(schedule) = schedules.iter_mut().find(|found| found.name() == Some(wanted.name)) else {
            warnings.push(format!(
                "The schedule \"{}\" can't be added, because the DLM policy already has {SCHEDULES_MAX} schedules. \
                 Remove one that you don't need.",
                wanted.name
            ));
            continue;
        };
        set_tags(&mut schedule.tags_to_add, &settings.tags_to_add);
        schedule.copy_tags = Some(true);
        if has_consent || !may_shorten_retention(schedule, wanted) {
            set_times(schedule, wanted);
        }
        set_retention(schedule, wanted, keeps_by_age, warnings);
    }
    details
}

fn set_times(schedule: &mut Schedule, wanted: &SnapshotSchedule) {
    let create_rule = schedule.create_rule.get_or_insert_with(|| CreateRule::builder().build());
    create_rule.interval = Some(wanted.interval_hours);
    create_rule.interval_unit = Some(IntervalUnitValues::Hours);
    create_rule.times = Some(vec![wanted.start_time.strftime(TIME_FORMAT).to_string()]);
    create_rule.cron_expression = None;
}

fn set_retention(schedule: &mut Schedule, wanted: &SnapshotSchedule, keeps_by_age: bool, warnings: &mut Vec<String>) {
    let retain_rule = schedule.retain_rule.get_or_insert_with(|| RetainRule::builder().build());
    match (retain_rule.interval, &retain_rule.interval_unit) {
        (Some(age), Some(unit)) if wanted.name != HOURLY_SCHEDULE_NAME => warnings.push(format!(
            "The schedule \"{}\" keeps its snapshots for {age} {} instead of the latest {}. DLM can't change a \
             schedule's retention from an age to a number.",
            wanted.name,
            unit.as_str().to_lowercase(),
            wanted.retain_count
        )),
        (Some(_), Some(_)) => {}
        _ if keeps_by_age && retain_rule.count.is_none() => {
            let days = (wanted.retain_count * wanted.interval_hours + 23) / 24;
            retain_rule.interval = Some(days);
            retain_rule.interval_unit = Some(RetentionIntervalUnitValues::Days);
        }
        _ => retain_rule.count = Some(wanted.retain_count),
    }
}

/// Replaces the tags, unless they are the same in another order.
fn set_tags(tags: &mut Option<Vec<Tag>>, wanted: &[(String, String)]) {
    if pairs(tags.as_deref().unwrap_or_default()) != wanted.iter().cloned().collect() {
        let tag = |(key, value): &(String, String)| Tag::builder().key(key).value(value).build();
        *tags = Some(wanted.iter().map(tag).collect());
    }
}
