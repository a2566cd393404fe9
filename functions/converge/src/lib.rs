//! `converge` makes sure that the DLM policy that takes etcd's snapshots, and its IAM role, match the settings.
//!
//! It reads the actual resources, compares them with the desired ones, and corrects the differences. Some changes
//! wait until a person agrees: see `decide`.

mod actual;
mod alert;
mod apply;
mod decide;
mod desired;
mod differences;
mod memory;
mod response;
mod subscription;
#[cfg(test)]
mod tests;

use decide::{Action, Event};
use desired::{Desired, IAM_POLICY_NAME, iam_policy_arn};
use etcd_backup_aws::function::{Invocation, is_from_aws};
use etcd_backup_aws::{Aws, dlm, ec2};
use etcd_backup_core::bail;
use etcd_backup_core::cluster::Volume;
use etcd_backup_core::dlm::{DuplicateTag, ERROR, Policy, Stop, duplicate_tags, target_keys, targets};
use etcd_backup_core::error::{Error, read_event};
use etcd_backup_core::settings::Settings;
use etcd_backup_core::shell::Shell;
use etcd_backup_records::{CONVERGE, Outbox, Records};
use memory::{Notes, Parameters};
pub use response::{Outcome, Response};

pub async fn handle(aws: Aws, settings: Settings, invocation: Invocation) -> Result<Response, Error> {
    let event = if is_from_aws(&invocation.event) { Event::default() } else { read_event(&invocation.event)? };
    if event.plan_id.is_some() && event.action != Some(Action::Apply) {
        bail!(InvalidEvent, "plan_id: only the action `apply` has this field");
    }
    let records = Records::new(&aws, &settings);
    // The record only serves messages, so the policy is converged without it too.
    let mut record = None;
    if !settings.is_local() && event.action != Some(Action::Plan) {
        record = records.read::<Notes>(CONVERGE).await.inspect_err(|error| tracing::warn!("{error}")).ok();
    }
    let stored = record.as_ref().and_then(|record| record.latest().cloned()).unwrap_or_default();
    let mut notes = stored.clone();
    if record.is_some() {
        let subscribed = subscription::converge(&aws, &settings, &mut notes, invocation.now).await;
        subscribed.unwrap_or_else(|error| tracing::warn!("{error}"));
        Outbox::of_converge(&aws, &settings).flush().await.unwrap_or_else(|error| tracing::warn!("{error}"));
    }
    let response = converge_policy(&aws, &settings, &invocation, &event, &mut notes.applied).await;
    if let Some(mut record) = record.filter(|_| notes != stored) {
        record.entries = vec![notes];
        records.save(&mut record).await.map_or_else(|error| tracing::warn!("{error}"), drop);
    }
    response
}

/// `applied` has the parameters that were applied last, and is kept up to date.
async fn converge_policy(
    aws: &Aws,
    settings: &Settings,
    invocation: &Invocation,
    event: &Event,
    applied: &mut Option<Parameters>,
) -> Result<Response, Error> {
    let partition = &invocation.partition;
    let account = &invocation.account;
    let iam_policy_arn = iam_policy_arn(partition, account, IAM_POLICY_NAME);
    let actual = actual::read(aws, settings, &iam_policy_arn).await?;
    let mut decision = decide::decide(settings, partition, account, &actual, event);
    let has_only_new_parameters = applied
        .as_ref()
        .is_some_and(|last| decide::has_only_new_parameters(last, settings, partition, account, &actual));
    let duplicate_tags = check_volumes(aws, &mut decision.desired, &invocation.shell).await;
    let ours = actual.dlm_policies.first();
    let mut policy_id = ours.map(|policy| policy.id.clone());
    if let Some(policy) = ours {
        let arn = format!("arn:{partition}:dlm:{}:{account}:policy/{}", invocation.shell.region, policy.id);
        // The tags come first. If a later call fails, the scheduled runs continue with the adopted policy.
        if decision.has_consent && !policy.missing_consent_tags().is_empty() {
            dlm::tag_policy(aws, &arn, policy.missing_consent_tags()).await?;
        }
        if decision.action == Action::Apply
            && let Some(stop) = stop_to_record(policy, invocation)
            && let Err(error) = dlm::tag_policy(aws, &arn, stop.tags()).await
        {
            // Enabling the policy matters more.
            tracing::warn!("{error}");
        }
    }
    if decision.action == Action::Apply {
        policy_id = apply::apply(aws, settings, &decision.desired, &decision.changes, policy_id).await?;
        *applied = Some(Parameters::of(settings));
    }
    if decision.has_consent && !decision.needs_consent.is_empty() {
        alert::announce_consent(aws, settings, invocation, &decision.needs_consent).await;
    }
    let (ownership, is_role_open) = (decision.ownership, decision.is_role_open);
    let response = Response::new(decision, event, &actual, policy_id, &invocation.shell);
    let news = alert::News { ownership, is_role_open, has_only_new_parameters, duplicate_tags: &duplicate_tags };
    if is_from_aws(&invocation.event)
        && let Some(alert) = alert::alert(invocation, settings, &news, &actual, &response)
    {
        Outbox::of_converge(aws, settings).send(&alert).await?;
    }
    Ok(response)
}

/// `None` for a [`DuplicateTag`], because the audit finds that cause on the volumes, and would page twice.
fn stop_to_record(policy: &Policy, invocation: &Invocation) -> Option<Stop> {
    let cause = dlm::reported_cause(&invocation.event, policy).unwrap_or_else(|| policy.status_message.clone());
    (policy.state == ERROR && !cause.starts_with("Duplicate tag key")).then_some(Stop { at: invocation.now, cause })
}

/// Finds the tags of volumes that would stop the desired policy, and adds a warning for each.
///
/// The policy is written all the same, so that snapshots begin as soon as the tag is gone.
async fn check_volumes(aws: &Aws, desired: &mut Desired, shell: &Shell) -> Vec<DuplicateTag> {
    let volumes = ec2::volumes(aws, ec2::has_tag_key(target_keys(&desired.details))).await;
    let is_target = |volume: &&Volume| targets(&desired.details, &volume.tags);
    desired.volume_count = volumes.as_ref().ok().map(|volumes| volumes.iter().filter(is_target).count());
    let volumes = volumes.unwrap_or_else(|error| {
        desired.warnings.push(format!("The tags of the volumes were not checked, because {error}"));
        Vec::new()
    });
    let found = duplicate_tags(&desired.details, &volumes);
    desired.warnings.extend(found.iter().map(|tag| format!("{} {}", tag.problem(), tag.next_step(shell))));
    found
}
