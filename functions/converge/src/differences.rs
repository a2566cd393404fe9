//! Compares the actual resources with the desired ones.

use std::fmt;

use aws_sdk_dlm::types::Tag;
use etcd_backup_core::dlm::{
    DLM_POLICY_DESCRIPTION, ENABLED, HOURLY_SCHEDULE_NAME, MANAGED_BY, Policy, SCHEDULE_NAME, our_schedule, pairs,
};
use etcd_backup_core::format::{list, sanitize};
use etcd_backup_core::settings::Settings;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::actual::Actual;
use crate::desired::{Desired, IAM_POLICY_NAME};

/// A resource that has to be created or updated.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ResourceChange {
    pub operation: Operation,
    pub resource: Resource,
    pub name: String,
    /// Empty if the resource doesn't exist, except for a new IAM policy of an existing role.
    pub differences: Vec<Difference>,
}

impl fmt::Display for ResourceChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { operation, resource, name, .. } = self;
        write!(f, "  {operation} {resource} \"{name}\"")?;
        for Difference { field, actual, desired } in &self.differences {
            write!(f, "\n    {field}: {actual} → {desired}")?;
        }
        Ok(())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Operation {
    Create,
    Update,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum Resource {
    IamRole,
    IamPolicy,
    IamAttachment,
    DlmPolicy,
}

/// A field of a resource that has to change.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Difference {
    pub field: String,
    pub actual: String,
    pub desired: String,
}

/// The fields that this function controls, with their values as text.
type Fields = Vec<(String, String)>;

/// Lists the changes in the order in which they have to be made.
pub fn changes(settings: &Settings, actual: &Actual, desired: &Desired) -> Vec<ResourceChange> {
    let role = actual.role.as_ref().map(|role| {
        let boundary = &desired.permissions_boundary;
        let actual_boundary = boundary.as_ref().and(role.permissions_boundary.as_ref());
        differences(role_fields(&role.trust, actual_boundary), role_fields(&desired.trust, boundary.as_ref()))
    });
    let is_attached = actual.role.is_some() && actual.attached_policies.contains(&desired.iam_policy_arn);
    let attachment = format!("{}/{IAM_POLICY_NAME}", settings.role_name);
    let dlm_policy = actual.dlm_policies.first().map(|policy| policy_differences(policy, desired));
    let changes = [
        change(Resource::IamRole, &settings.role_name, role),
        iam_policy_change(actual, desired),
        change(Resource::IamAttachment, &attachment, is_attached.then(Vec::new)),
        change(Resource::DlmPolicy, DLM_POLICY_DESCRIPTION, dlm_policy),
    ];
    changes.into_iter().flatten().collect()
}

/// The change of the IAM policy, with the present and the desired document.
///
/// The comparison ignores [`Desired::unused_actions`]. The text has them, because a change writes them too.
fn iam_policy_change(actual: &Actual, desired: &Desired) -> Option<ResourceChange> {
    let without_unused = |document| normalized(document, &desired.unused_actions);
    let operation = match &actual.iam_policy {
        None => Operation::Create,
        Some(document) if without_unused(document) == without_unused(&desired.iam_policy) => return None,
        Some(_) => Operation::Update,
    };
    let document = Difference {
        field: "document".to_owned(),
        actual: text(actual.iam_policy.as_ref().map(|document| normalized(document, &[]))),
        desired: normalized(&desired.iam_policy, &[]).to_string(),
    };
    let creates_both = actual.iam_policy.is_none() && actual.role.is_none();
    let differences = if creates_both { Vec::new() } else { vec![document] };
    Some(ResourceChange { operation, resource: Resource::IamPolicy, name: IAM_POLICY_NAME.to_owned(), differences })
}

/// `differences` is `None` if the resource doesn't exist.
fn change(resource: Resource, name: &str, differences: Option<Vec<Difference>>) -> Option<ResourceChange> {
    let operation = match &differences {
        None => Operation::Create,
        Some(differences) if differences.is_empty() => return None,
        Some(_) => Operation::Update,
    };
    Some(ResourceChange { operation, resource, name: name.to_owned(), differences: differences.unwrap_or_default() })
}

fn differences(actual: Fields, desired: Fields) -> Vec<Difference> {
    actual
        .into_iter()
        .zip(desired)
        .filter(|((_, actual), (_, desired))| actual != desired)
        .map(|((field, actual), (_, desired))| Difference { field, actual, desired })
        .collect()
}

fn role_fields(trust: &Value, permissions_boundary: Option<&String>) -> Fields {
    vec![
        ("trust_policy".to_owned(), normalized(trust, &[]).to_string()),
        ("permissions_boundary".to_owned(), text(permissions_boundary)),
    ]
}

/// Brings IAM documents with the same meaning into the same form, so that they can be compared.
///
/// The order of a list doesn't matter, a list with one element means the same as the element, and a `Sid` is only a
/// name. The `unused` actions are left out.
fn normalized(document: &Value, unused: &[&str]) -> Value {
    match document {
        Value::Array(values) => {
            let is_used = |value: &&Value| value.as_str().is_none_or(|text| !unused.contains(&text));
            let mut values: Vec<_> = values.iter().filter(is_used).map(|value| normalized(value, unused)).collect();
            values.sort_by_key(Value::to_string);
            if values.len() == 1 { values.remove(0) } else { Value::Array(values) }
        }
        Value::Object(fields) => fields
            .iter()
            .filter(|(name, _)| *name != "Sid")
            .map(|(name, value)| (name.clone(), normalized(value, unused)))
            .collect(),
        other => other.clone(),
    }
}

/// Compares everything in the policy. The list of fields is only for people.
fn policy_differences(actual: &Policy, desired: &Desired) -> Vec<Difference> {
    let mut wanted = Policy {
        description: DLM_POLICY_DESCRIPTION.to_owned(),
        state: ENABLED.to_owned(),
        role_arn: desired.role_arn.clone(),
        details: desired.details.clone(),
        ..actual.clone()
    };
    let (tag, value) = MANAGED_BY;
    wanted.tags.insert(tag.to_owned(), value.to_owned());
    let mut differences = differences(policy_fields(actual), policy_fields(&wanted));
    if differences.is_empty() && wanted != *actual {
        differences.push(Difference {
            field: "policy_details".to_owned(),
            actual: "other values".to_owned(),
            desired: "as configured".to_owned(),
        });
    }
    differences
}

fn policy_fields(policy: &Policy) -> Fields {
    let details = &policy.details;
    let tag = MANAGED_BY.0;
    let mut fields = vec![
        (format!("tag {tag}"), text(policy.tags.get(tag).map(|value| sanitize(value)))),
        ("description".to_owned(), sanitize(&policy.description)),
        ("state".to_owned(), policy.state.clone()),
        ("execution_role_arn".to_owned(), policy.role_arn.clone()),
        ("target_tags".to_owned(), tag_list(details.target_tags())),
    ];
    for name in [SCHEDULE_NAME, HOURLY_SCHEDULE_NAME] {
        let schedule = our_schedule(details.schedules(), name);
        let create = schedule.and_then(|schedule| schedule.create_rule());
        let interval = create.and_then(|rule| rule.interval());
        let times = create.map(|rule| rule.times().join(", "));
        let cron_expression = create.and_then(|rule| rule.cron_expression()).map(sanitize);
        let retain = schedule.and_then(|schedule| schedule.retain_rule());
        let copy_tags = schedule.and_then(|schedule| schedule.copy_tags());
        let tags_to_add = schedule.map(|schedule| schedule.tags_to_add());
        let of_schedule = [
            ("create_rule.interval", text(interval)),
            ("create_rule.times", text(times)),
            ("create_rule.cron_expression", text(cron_expression)),
            ("retain_rule.count", text(retain.and_then(|rule| rule.count()))),
            ("retain_rule.interval", text(retain.and_then(|rule| rule.interval()))),
            ("retain_rule.interval_unit", text(retain.and_then(|rule| rule.interval_unit()))),
            ("copy_tags", text(copy_tags)),
            ("tags_to_add", tag_list(tags_to_add.unwrap_or_default())),
        ];
        fields.extend(of_schedule.map(|(field, value)| (format!("{name}, {field}"), value)));
    }
    fields
}

fn tag_list(tags: &[Tag]) -> String {
    text(Some(list(pairs(tags).into_iter().map(|(key, value)| sanitize(&format!("{key}={value}"))))))
}

fn text(value: Option<impl ToString>) -> String {
    value.map(|value| value.to_string()).filter(|text| !text.is_empty()).unwrap_or_else(|| "(none)".to_owned())
}
