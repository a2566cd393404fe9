//! Each test starts with correct resources, changes one thing, and compares the plan of `converge`.

mod random;

use aws_sdk_dlm::types::{CreateRule, CrossRegionCopyRule, Parameters, PolicyDetails, RetainRule, Schedule, Tag};
use etcd_backup_aws::iam::Role;
use etcd_backup_core::dlm::{DLM_POLICY_DESCRIPTION, ENABLED, MANAGED_BY, Policy};
use etcd_backup_core::settings::Settings;
use etcd_backup_core::shell::Shell;
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::actual::{Actual, is_for_etcd};
use crate::decide::{Action, Decision, Event, Ownership, decide};
use crate::desired::Desired;
use crate::response::Response;

const PLAN: Event = Event { action: Some(Action::Plan), plan_id: None };

fn settings() -> Settings {
    Settings::read(&|_| None).unwrap()
}

fn desired(actual: &Actual) -> Desired {
    Desired::new(&settings(), "aws", "123456789012", actual, true)
}

fn decision(settings: &Settings, actual: &Actual) -> Decision {
    decide(settings, "aws", "123456789012", actual, &PLAN)
}

fn nothing() -> Actual {
    Actual { role: None, attached_policies: vec![], iam_policy: None, dlm_policies: vec![], other_policies: vec![] }
}

/// Everything as it should be.
fn converged() -> Actual {
    let desired = desired(&nothing());
    let created = Timestamp::UNIX_EPOCH;
    Actual {
        role: Some(Role {
            arn: desired.role_arn.clone(),
            trust: desired.trust,
            permissions_boundary: desired.permissions_boundary,
        }),
        attached_policies: vec![desired.iam_policy_arn],
        iam_policy: Some(desired.iam_policy),
        dlm_policies: vec![Policy {
            id: "policy-0a".to_owned(),
            description: DLM_POLICY_DESCRIPTION.to_owned(),
            state: ENABLED.to_owned(),
            status_message: String::new(),
            created,
            modified: created,
            role_arn: desired.role_arn,
            tags: [(MANAGED_BY.0.to_owned(), MANAGED_BY.1.to_owned())].into(),
            details: desired.details,
        }],
        other_policies: vec![],
    }
}

fn other_policy() -> Policy {
    Policy { id: "policy-0b".to_owned(), ..converged().dlm_policies.remove(0) }
}

/// The text of a plan after a change, as it stands above the question.
fn plan(change: impl FnOnce(&mut Actual)) -> String {
    let mut actual = converged();
    change(&mut actual);
    plan_with(&settings(), &actual)
}

fn plan_with(settings: &Settings, actual: &Actual) -> String {
    let shell = Shell { will_apply: true, ..Shell::new("eu-west-2".to_owned()) };
    Response::new(decision(settings, actual), &PLAN, actual, None, &shell).text
}

fn plan_for_policy(change: impl FnOnce(&mut Policy)) -> String {
    plan(|actual| change(&mut actual.dlm_policies[0]))
}

fn plan_for_schedule(change: impl FnOnce(&mut Schedule)) -> String {
    plan_for_policy(|policy| change(&mut schedules(&mut policy.details)[0]))
}

fn schedules(details: &mut PolicyDetails) -> &mut Vec<Schedule> {
    details.schedules.as_mut().unwrap()
}

#[test]
fn missing_resources_are_created() {
    insta::assert_snapshot!(plan(|_| {}), @"Nothing to change.");
    insta::assert_snapshot!(plan(|actual| actual.role = None), @r#"
    To change:
      create iam-role "dlm-lifecycle-role"
      create iam-attachment "dlm-lifecycle-role/dlm-policy"
    "#);
    insta::assert_snapshot!(plan(|actual| actual.iam_policy = None), @r#"
    To change:
      create iam-policy "dlm-policy"
        document: (none) → {"Statement":[{"Action":"ec2:CreateTags","Effect":"Allow","Resource":"arn:aws:ec2:*::snapshot/*"},{"Action":["ec2:CreateSnapshot","ec2:CreateSnapshots","ec2:DeleteSnapshot","ec2:DescribeAvailabilityZones","ec2:DescribeFastSnapshotRestores","ec2:DescribeInstances","ec2:DescribeSnapshotAttribute","ec2:DescribeSnapshotTierStatus","ec2:DescribeSnapshots","ec2:DescribeVolumes","ec2:DisableFastSnapshotRestores","ec2:EnableFastSnapshotRestores","ec2:ModifySnapshotTier"],"Effect":"Allow","Resource":"*"}],"Version":"2012-10-17"}
    "#);
    insta::assert_snapshot!(plan(|actual| actual.attached_policies.clear()), @r#"
    To change:
      create iam-attachment "dlm-lifecycle-role/dlm-policy"
    "#);
    insta::assert_snapshot!(plan(|actual| actual.dlm_policies.clear()), @r#"
    To change:
      create dlm-policy "etcd data lifecycle policy"

    When converge manages the policy, a stack will begin to lock snapshots in the mode governance. Each day, it locks one snapshot of each cluster for up to 7 days. It locks the last good snapshot for 90 days after a loss, after a deletion that nobody accepts, or after one day without DLM's snapshots. Nobody can delete a snapshot while it is locked. The stack's parameter SnapshotLock changes this.
    "#);
}

#[test]
fn changes_to_the_dlm_policy_are_reverted() {
    insta::assert_snapshot!(plan_for_policy(|policy| policy.state = "DISABLED".to_owned()), @r#"
    To change:
      update dlm-policy "etcd data lifecycle policy"
        state: DISABLED → ENABLED
    "#);
    insta::assert_snapshot!(plan_for_policy(|policy| policy.role_arn = "arn:aws:iam::123456789012:role/x".to_owned()), @r#"
    To change:
      update dlm-policy "etcd data lifecycle policy"
        execution_role_arn: arn:aws:iam::123456789012:role/x → arn:aws:iam::123456789012:role/dlm-lifecycle-role
    "#);
    insta::assert_snapshot!(plan_for_policy(|policy| policy.details.target_tags = None), @r#"
    To change:
      update dlm-policy "etcd data lifecycle policy"
        target_tags: (none) → k8s.io/role/master=1
    "#);
    insta::assert_snapshot!(plan_for_schedule(|schedule| schedule.copy_tags = Some(false)), @r#"
    To change:
      update dlm-policy "etcd data lifecycle policy"
        Daily 2 week etcd snapshots, copy_tags: false → true
    "#);
    insta::assert_snapshot!(plan_for_schedule(|schedule| {
        schedule.tags_to_add = Some(vec![Tag::builder().key("a").value("b").build()]);
        schedule.retain_rule = Some(RetainRule::builder().count(1).build());
    }), @r#"
    To change:
      update dlm-policy "etcd data lifecycle policy"
        Daily 2 week etcd snapshots, retain_rule.count: 1 → 14
        Daily 2 week etcd snapshots, tags_to_add: a=b → SnapshotCreator=DLM
    "#);
    insta::assert_snapshot!(plan_for_schedule(|schedule| {
        schedule.create_rule = Some(CreateRule::builder().cron_expression("cron(0 6 ? * SUN *)").build());
    }), @r#"
    To change:
      update dlm-policy "etcd data lifecycle policy"
        Daily 2 week etcd snapshots, create_rule.interval: (none) → 24
        Daily 2 week etcd snapshots, create_rule.times: (none) → 06:00
        Daily 2 week etcd snapshots, create_rule.cron_expression: cron(0 6 ? * SUN *) → (none)

    This waits for your consent:
    - The settings replace cron(0 6 ? * SUN *) of "Daily 2 week etcd snapshots" by an interval of 24 hours. The present retention can't be worked out, so DLM may delete snapshots sooner.
    More: etcd-backup explain settings
    "#);
}

#[test]
fn a_policy_in_error_is_enabled_with_a_warning() {
    insta::assert_snapshot!(plan_for_policy(|policy| {
        policy.state = "ERROR".to_owned();
        policy.status_message = "Role not found".to_owned();
    }), @r#"
    To change:
      update dlm-policy "etcd data lifecycle policy"
        state: ERROR → ENABLED

    Warning: DLM had stopped the policy policy-0a: Role not found. If the cause is still there, DLM will stop it again.
    "#);
}

#[test]
fn other_policies_with_our_description_are_a_warning() {
    insta::assert_snapshot!(plan(|actual| {
        let second = Policy { id: "policy-0b".to_owned(), ..actual.dlm_policies[0].clone() };
        actual.dlm_policies.push(second);
    }), @r#"
    Nothing to change.

    Warning: Other DLM policies look like policy-0a, and may take a second snapshot of every volume: policy-0b. Delete those that you don't need.
    "#);
}

#[test]
fn iam_documents_are_compared_by_their_meaning() {
    insta::assert_snapshot!(plan(|actual| {
        let document = actual.iam_policy.as_mut().unwrap();
        document["Statement"].as_array_mut().unwrap().reverse();
        document["Statement"][0]["Sid"] = json!("TagSnapshots");
        document["Statement"][0]["Action"] = json!(["ec2:CreateTags"]);
        document["Statement"][1]["Action"].as_array_mut().unwrap().reverse();
    }), @"Nothing to change.");
    insta::assert_snapshot!(plan(|actual| {
        let needed = ["ec2:CreateSnapshot", "ec2:DeleteSnapshot", "ec2:DescribeSnapshots", "ec2:DescribeVolumes"];
        actual.iam_policy.as_mut().unwrap()["Statement"][0]["Action"] = json!(needed);
    }), @"Nothing to change.");
    insta::assert_snapshot!(plan(|actual| {
        actual.iam_policy.as_mut().unwrap()["Statement"][0]["Action"] = json!("ec2:CreateSnapshot");
    }), @r#"
    To change:
      update iam-policy "dlm-policy"
        document: {"Statement":[{"Action":"ec2:CreateSnapshot","Effect":"Allow","Resource":"*"},{"Action":"ec2:CreateTags","Effect":"Allow","Resource":"arn:aws:ec2:*::snapshot/*"}],"Version":"2012-10-17"} → {"Statement":[{"Action":"ec2:CreateTags","Effect":"Allow","Resource":"arn:aws:ec2:*::snapshot/*"},{"Action":["ec2:CreateSnapshot","ec2:CreateSnapshots","ec2:DeleteSnapshot","ec2:DescribeAvailabilityZones","ec2:DescribeFastSnapshotRestores","ec2:DescribeInstances","ec2:DescribeSnapshotAttribute","ec2:DescribeSnapshotTierStatus","ec2:DescribeSnapshots","ec2:DescribeVolumes","ec2:DisableFastSnapshotRestores","ec2:EnableFastSnapshotRestores","ec2:ModifySnapshotTier"],"Effect":"Allow","Resource":"*"}],"Version":"2012-10-17"}
    "#);
    insta::assert_snapshot!(plan(|actual| {
        let trust = &mut actual.role.as_mut().unwrap().trust;
        trust["Statement"][0].as_object_mut().unwrap().remove("Condition");
    }), @r#"
    To change:
      update iam-role "dlm-lifecycle-role"
        trust_policy: {"Statement":{"Action":"sts:AssumeRole","Effect":"Allow","Principal":{"Service":"dlm.amazonaws.com"}},"Version":"2012-10-17"} → {"Statement":{"Action":"sts:AssumeRole","Condition":{"ArnLike":{"aws:SourceArn":"arn:aws:dlm:*:123456789012:policy/*"},"StringEquals":{"aws:SourceAccount":"123456789012"}},"Effect":"Allow","Principal":{"Service":"dlm.amazonaws.com"}},"Version":"2012-10-17"}
    "#);
}

#[test]
fn only_a_configured_permissions_boundary_replaces_another() {
    let mut actual = converged();
    actual.role.as_mut().unwrap().permissions_boundary = Some("arn:aws:iam::123456789012:policy/old".to_owned());
    let mut settings = settings();
    insta::assert_snapshot!(plan_with(&settings, &actual), @"Nothing to change.");
    settings.permissions_boundary = Some("arn:aws:iam::123456789012:policy/old".to_owned());
    insta::assert_snapshot!(plan_with(&settings, &actual), @"Nothing to change.");
    settings.permissions_boundary = Some("new".to_owned());
    insta::assert_snapshot!(plan_with(&settings, &actual), @r#"
    To change:
      update iam-role "dlm-lifecycle-role"
        permissions_boundary: arn:aws:iam::123456789012:policy/old → arn:aws:iam::123456789012:policy/new

    This waits for your consent:
    - DLM's role gets the permissions boundary new, which limits all its policies.
    More: etcd-backup explain settings
    "#);
}

/// A policy with the things that people add to it.
fn rich_details() -> PolicyDetails {
    let mut details = converged().dlm_policies.remove(0).details;
    let copy = CrossRegionCopyRule::builder().target("eu-west-1").encrypted(true).build();
    schedules(&mut details)[0].cross_region_copy_rules = Some(vec![copy]);
    let weekly = CreateRule::builder().cron_expression("cron(0 6 ? * SUN *)").build();
    let years = RetainRule::builder().count(52).build();
    let weekly = Schedule::builder().name("Weekly").create_rule(weekly).retain_rule(years).build();
    schedules(&mut details).insert(0, weekly);
    details.parameters = Some(Parameters::builder().exclude_boot_volume(true).build());
    details
}

#[test]
fn an_adopted_policy_keeps_everything_else() {
    let rich = rich_details();
    let mut actual = converged();
    let details = &mut actual.dlm_policies[0].details;
    *details = rich.clone();
    details.target_tags = None;
    let ours = &mut schedules(details)[1];
    ours.tags_to_add = None;
    ours.copy_tags = None;
    ours.retain_rule = Some(RetainRule::builder().count(3).build());
    assert_eq!(desired(&actual).details, rich);
}

#[test]
fn our_schedules_are_added_if_there_is_room() {
    let plan_with_schedules = |names: &[&str]| {
        let mut actual = converged();
        let details = &mut actual.dlm_policies[0].details;
        let theirs = names.iter().map(|name| Schedule::builder().name(*name).build());
        details.schedules = Some(theirs.collect());
        plan_with(&settings(), &actual)
    };
    insta::assert_snapshot!(plan_with_schedules(&["Weekly", "Monthly"]), @r#"
    To change:
      update dlm-policy "etcd data lifecycle policy"
        Daily 2 week etcd snapshots, create_rule.interval: (none) → 24
        Daily 2 week etcd snapshots, create_rule.times: (none) → 06:00
        Daily 2 week etcd snapshots, retain_rule.count: (none) → 14
        Daily 2 week etcd snapshots, copy_tags: (none) → true
        Daily 2 week etcd snapshots, tags_to_add: (none) → SnapshotCreator=DLM
        Hourly etcd snapshots, create_rule.interval: (none) → 1
        Hourly etcd snapshots, create_rule.times: (none) → 06:30
        Hourly etcd snapshots, retain_rule.count: (none) → 24
        Hourly etcd snapshots, copy_tags: (none) → true
        Hourly etcd snapshots, tags_to_add: (none) → SnapshotCreator=DLM
    "#);
    insta::assert_snapshot!(plan_with_schedules(&["Weekly", "Monthly", "Yearly"]), @r#"
    To change:
      update dlm-policy "etcd data lifecycle policy"
        Daily 2 week etcd snapshots, create_rule.interval: (none) → 24
        Daily 2 week etcd snapshots, create_rule.times: (none) → 06:00
        Daily 2 week etcd snapshots, retain_rule.count: (none) → 14
        Daily 2 week etcd snapshots, copy_tags: (none) → true
        Daily 2 week etcd snapshots, tags_to_add: (none) → SnapshotCreator=DLM

    Warning: The schedule "Hourly etcd snapshots" can't be added, because the DLM policy already has 4 schedules. Remove one that you don't need.
    "#);
}

#[test]
fn the_hourly_schedule_is_removed_if_it_is_switched_off() {
    let settings = Settings::read(&|name| (name == "HOURLY_RETAIN_COUNT").then(|| "0".to_owned()));
    insta::assert_snapshot!(plan_with(&settings.unwrap(), &converged()), @r#"
    To change:
      update dlm-policy "etcd data lifecycle policy"
        Hourly etcd snapshots, create_rule.interval: 1 → (none)
        Hourly etcd snapshots, create_rule.times: 06:30 → (none)
        Hourly etcd snapshots, retain_rule.count: 24 → (none)
        Hourly etcd snapshots, copy_tags: true → (none)
        Hourly etcd snapshots, tags_to_add: SnapshotCreator=DLM → (none)

    Warning: DLM never deletes the snapshots of a schedule that was removed. Delete those of the schedule "Hourly etcd snapshots" when you don't need them any more.

    This waits for your consent:
    - The settings remove the schedule "Hourly etcd snapshots".
    More: etcd-backup explain settings
    "#);
}

#[test]
fn a_schedule_that_keeps_snapshots_by_age_stays_so() {
    insta::assert_snapshot!(plan_for_schedule(|schedule| {
        let weeks = RetainRule::builder().interval(2).interval_unit("WEEKS".into()).build();
        schedule.retain_rule = Some(weeks);
    }), @r#"
    Nothing to change.

    Warning: The schedule "Daily 2 week etcd snapshots" keeps its snapshots for 2 weeks instead of the latest 14. DLM can't change a schedule's retention from an age to a number.
    "#);
}

#[test]
fn the_whole_policy_is_compared() {
    insta::assert_snapshot!(plan_for_schedule(|schedule| {
        schedule.create_rule.as_mut().unwrap().interval_unit = None;
    }), @r#"
    To change:
      update dlm-policy "etcd data lifecycle policy"
        policy_details: other values → as configured
    "#);
    // The order of tags doesn't matter.
    let tags = |name: &str| (name == "TARGET_TAGS").then(|| "a=1,b=2".to_owned());
    let settings = Settings::read(&tags).unwrap();
    let mut actual = converged();
    let [a, b] = ["a", "b"].map(|key| Tag::builder().key(key));
    let reversed = vec![b.value("2").build(), a.value("1").build()];
    actual.dlm_policies[0].details.target_tags = Some(reversed);
    insta::assert_snapshot!(plan_with(&settings, &actual), @"Nothing to change.");
}

#[test]
fn only_the_id_of_the_present_plan_is_consent() {
    let (mut lower, actual) = (settings(), converged());
    lower.daily.retain_count = 7;
    let applied = |plan_id| {
        let found = decide(&lower, "aws", "123456789012", &actual, &Event { action: Some(Action::Apply), plan_id });
        (found.action, found.has_consent)
    };
    assert_eq!(applied(Some(decision(&lower, &actual).plan_id)), (Action::Apply, true));
    assert_eq!(applied(Some(decision(&settings(), &actual).plan_id)), (Action::Plan, false));
    assert_eq!(applied(None), (Action::Plan, false));
}

#[test]
fn nothing_that_exists_is_changed_without_consent() {
    type Change<'a> = &'a dyn Fn(&mut Actual);
    let disabled = |actual: &mut Actual| actual.dlm_policies[0].state = "DISABLED".to_owned();
    let not_adopted = |actual: &mut Actual| actual.dlm_policies[0].tags.clear();
    let no_dlm_policy = |actual: &mut Actual| actual.dlm_policies.clear();
    let not_attached = |actual: &mut Actual| actual.attached_policies.clear();
    let other_trust = |actual: &mut Actual| actual.role.as_mut().unwrap().trust = json!({});
    let other_document = |actual: &mut Actual| actual.iam_policy = Some(json!({}));
    let cases: [(&str, bool, &[Change]); _] = [
        ("nothing exists", true, &[&|actual| *actual = nothing()]),
        ("our policy was changed", true, &[&disabled, &other_trust, &other_document]),
        ("our policy isn't adopted", false, &[&not_adopted]),
        ("it isn't adopted, and the role is missing", false, &[&not_adopted, &|actual| actual.role = None]),
        ("the DLM policy is missing", true, &[&no_dlm_policy]),
        (
            "somebody else's policy has the target tags",
            false,
            &[&no_dlm_policy, &|actual| {
                actual.other_policies = vec![other_policy()];
            }],
        ),
        ("a first run was interrupted", true, &[&no_dlm_policy, &not_attached]),
        (
            "the role has another policy",
            false,
            &[&no_dlm_policy, &|actual| {
                actual.attached_policies = vec!["arn:aws:iam::123456789012:policy/other".to_owned()];
            }],
        ),
        ("the role has another trust policy", false, &[&no_dlm_policy, &not_attached, &other_trust]),
        ("the IAM policy has another document", false, &[&no_dlm_policy, &not_attached, &other_document]),
    ];
    for (case, expected, changes) in cases {
        let mut actual = converged();
        changes.iter().for_each(|change| change(&mut actual));
        let Decision { changes, ownership, .. } = decision(&settings(), &actual);
        assert!(!changes.is_empty(), "{case}");
        assert_eq!(ownership == Ownership::Managed, expected, "{case}");
    }
}

#[test]
fn no_setting_shortens_a_retention_without_consent() {
    let read = |values: [i32; 3]| {
        let names = ["INTERVAL_HOURS", "RETAIN_COUNT", "HOURLY_RETAIN_COUNT"];
        Settings::read(&|name| Some(values[names.iter().position(|one| *one == name)?].to_string())).unwrap()
    };
    let details = |values| decision(&read(values), &nothing()).desired.details;
    let mut actual = converged();
    actual.dlm_policies[0].details = details([12, 28, 24]);
    actual.dlm_policies[0].state = "DISABLED".to_owned();
    for (wanted, meanwhile) in [
        ([12, 30, 48], [12, 30, 48]),
        ([6, 56, 24], [6, 56, 24]),
        ([12, 27, 48], [12, 28, 48]),
        ([12, 30, 23], [12, 30, 24]),
        ([12, 28, 0], [12, 28, 24]),
        ([6, 55, 24], [12, 55, 24]),
        ([1, 28, 24], [12, 28, 24]),
        ([24, 14, 24], [24, 28, 24]),
    ] {
        let decision = decide(&read(wanted), "aws", "123456789012", &actual, &Event::default());
        assert_eq!((decision.action, decision.desired.details), (Action::Apply, details(meanwhile)), "{wanted:?}");
        assert_eq!(decision.needs_consent.is_empty(), wanted == meanwhile, "{wanted:?}");
    }
    let weeks = RetainRule::builder().interval(2).interval_unit("WEEKS".into()).build();
    schedules(&mut actual.dlm_policies[0].details).iter_mut().for_each(|one| one.retain_rule = Some(weeks.clone()));
    assert!(decision(&read([6, 2, 1]), &actual).needs_consent.is_empty());
    let meanwhile = decide(&read([12, 2, 0]), "aws", "123456789012", &actual, &Event::default()).desired;
    assert_eq!(meanwhile.details, actual.dlm_policies[0].details);
}

#[test]
fn a_limited_permission_to_copy_is_never_widened() {
    for (field, value, is_kept) in [
        ("Sid", json!("Copy"), true),
        ("Effect", json!("Deny"), false),
        ("Action", json!("ec2:*"), false),
        ("Resource", json!("arn:aws:ec2:eu-west-1::snapshot/*"), false),
        ("Condition", json!({"StringEquals": {"aws:RequestedRegion": "eu-west-1"}}), false),
    ] {
        let mut statement = json!({"Effect": "Allow", "Action": "ec2:CopySnapshot", "Resource": "*"});
        statement[field] = value;
        let actual = Actual { iam_policy: Some(json!({"Statement": statement})), ..converged() };
        assert_eq!(desired(&actual).iam_policy.to_string().contains("CopySnapshot"), is_kept, "{field}");
    }
}

#[test]
fn only_policies_for_etcd_volumes_prevent_ours() {
    for (key, expected) in [("k8s.io/etcd/main", true), ("KubernetesCluster", true), ("k8s.io/role/node", false)] {
        let mut policy = other_policy();
        policy.details.target_tags = Some(vec![Tag::builder().key(key).value("1").build()]);
        assert_eq!(is_for_etcd(&settings(), &policy), expected, "{key}");
    }
    // A disabled one with our description is no reason to double the snapshots.
    let mut actual = converged();
    actual.dlm_policies[0].tags.clear();
    actual.other_policies = vec![other_policy()];
    assert_eq!(decision(&settings(), &actual).ownership, Ownership::OtherPolicy);
}

#[test]
fn without_consent_the_plan_says_how_to_continue() {
    insta::assert_snapshot!(plan_for_policy(|policy| policy.tags.clear()), @r#"
    To change:
      update dlm-policy "etcd data lifecycle policy"
        tag managed-by: (none) → etcd-backup

    When converge manages the policy, a stack will begin to lock snapshots in the mode governance. Each day, it locks one snapshot of each cluster for up to 7 days. It locks the last good snapshot for 90 days after a loss, after a deletion that nobody accepts, or after one day without DLM's snapshots. Nobody can delete a snapshot while it is locked. The stack's parameter SnapshotLock changes this.

    When converge manages the policy, a stack will also begin to delete its snapshots of control-plane root volumes that no longer exist, once they are past the retention of their schedule. That includes those that exist today, and no snapshot of etcd. The stack's parameter DeleteRootSnapshots changes this.

    This waits for your consent:
    - converge adopts resources that existed before it. If Terraform manages them, first remove them from its state. From then on, converge corrects them every hour, and only DLM can use the role.
    More: etcd-backup explain migrate-from-terraform
    "#);
    insta::assert_snapshot!(plan(|actual| {
        actual.dlm_policies.clear();
        actual.other_policies = vec![other_policy()];
    }), @r#"
    To change:
      create dlm-policy "etcd data lifecycle policy"

    Warning: Another DLM policy may be for these volumes. Its state is ENABLED. Keep policy-0b as it is, or let converge manage it. If other volumes need the policy, keep it as it is. To let converge manage the policy, give it the right description, and see what would change:
    aws dlm update-lifecycle-policy --region eu-west-2 --policy-id policy-0b --description 'etcd data lifecycle policy'
    etcd-backup converge --region eu-west-2

    When converge manages the policy, a stack will begin to lock snapshots in the mode governance. Each day, it locks one snapshot of each cluster for up to 7 days. It locks the last good snapshot for 90 days after a loss, after a deletion that nobody accepts, or after one day without DLM's snapshots. Nobody can delete a snapshot while it is locked. The stack's parameter SnapshotLock changes this.

    This waits for your consent:
    - converge takes snapshots beside the other DLM policy, so volumes may get each one twice.
    - converge adopts resources that existed before it. If Terraform manages them, first remove them from its state. From then on, converge corrects them every hour, and only DLM can use the role.
    If other volumes need the role, don't agree. Deploy a stack with another RoleName instead.
    More: etcd-backup explain migrate-from-terraform
    "#);
}

#[test]
fn sample_events_are_accepted() {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/../../events/converge");
    for file in std::fs::read_dir(folder).unwrap() {
        let path = file.unwrap().path();
        let event: Value = serde_json::from_str(&std::fs::read_to_string(&path).unwrap()).unwrap();
        assert!(super::is_from_aws(&event) || super::read_event::<super::Event>(&event).is_ok(), "{path:?}");
    }
}
