//! The rules about the DLM policy.

use etcd_backup_core::advice::{Advice, advice};
use etcd_backup_core::dlm::{
    DLM_POLICY_DESCRIPTION, ENABLED, ERROR, HOURLY_SCHEDULE_NAME, Policy, SCHEDULE_NAME, SCHEDULES_MAX, keep_or_adopt,
    our_schedule,
};
use etcd_backup_core::format::{count, sanitize, short_list, utc};
use itertools::{Itertools, chain};

use crate::facts::cluster::AuditedCluster;
use crate::model::cause::Cause;
use crate::model::effect::Effect;
use crate::model::finding::Finding;
use crate::model::source::Source::Volumes;
use crate::track::Context;

pub fn findings(context: &Context) -> Vec<Finding> {
    Vec::from_iter(chain!(
        policy_missing(context),
        policy_unmanaged(context),
        age_too_short(context),
        no_room_for_schedule(context),
        retention_too_short_for_locks(context)
    ))
}

/// This also names the clusters that lack snapshots because of it.
fn policy_missing(context: &Context) -> Option<Finding> {
    let account = context.account;
    // Without a cluster, the person has probably named the wrong Region.
    let is_needless = context.is_unprepared() && context.clusters.is_empty();
    // Other policies are only read while ours is stopped, so they would make the finding for a stop come and go.
    let has_other_policy = context.is_taken_by_others && account.dlm_stop.is_none();
    let may_have_other = !account.has(Volumes) && !account.policies.others.is_empty();
    if has_other_policy || may_have_other || is_needless {
        return None;
    }
    let mut message = match account.policy() {
        None => format!(
            "Nothing takes snapshots of {} etcd volumes, because Data Lifecycle Manager (DLM) has no policy \
             \"{DLM_POLICY_DESCRIPTION}\".",
            if account.other_policies().is_empty() { "the" } else { "some" }
        ),
        Some(policy) if policy.state == ENABLED => {
            let stop = account.dlm_stop.as_ref()?;
            format!(
                "DLM has stopped the policy {} with an error: {}. converge enabled it again at {}, but it has taken no \
                 snapshot since.",
                policy.id,
                sanitize(stop.cause.trim_end_matches('.')),
                utc(stop.at)
            )
        }
        // `volume_stops_dlm` reports the tag. converge enables the policy each hour, so this finding would come and go.
        Some(policy) if policy.state == ERROR && account.is_stopped_by_tag() => return None,
        Some(policy) => {
            let why = policy.status_message.trim_end_matches('.');
            let why = if why.is_empty() || why == policy.state { String::new() } else { format!(" {why}.") };
            format!("The DLM policy {} takes no snapshots, because its state is {}.{why}", policy.id, policy.state)
        }
    };
    let has_gap = |cluster: &&AuditedCluster| {
        cluster
            .etcd
            .volumes
            .keys()
            .any(|key| context.tracked(cluster).deadlines.get(key).is_some_and(|one| one.is_late(context.now)))
    };
    let clusters = Vec::from_iter(context.clusters.values().filter(has_gap).map(|cluster| cluster.name.clone()));
    if !clusters.is_empty() {
        message += &format!("\nNo snapshot since the run of {}: {}.", utc(context.due_run), short_list(&clusters, 10));
    }
    let converge = |text: &str| advice!("{text}:").command(context.shell.converge());
    let role = &context.settings.role_name;
    let next_step = match account.policy() {
        Some(policy) if policy.state == ENABLED => "Solve that error. DLM's next snapshot ends this finding.".into(),
        Some(_) => converge("Enable the DLM policy"),
        None if context.settings.is_local() => {
            converge(&format!("Create it, unless other volumes use the role {role}"))
        }
        None => converge(&format!(
            "Create it. If other volumes use the role {role}, first give the parameter RoleName another name"
        )),
    };
    // Without a stack, nobody has asked for snapshots.
    let finding = if context.settings.is_local() { Finding::warning } else { Finding::critical };
    let finding = finding(Cause::NoPolicy, message, next_step);
    Some(if clusters.len() > 1 { Finding { clusters, ..finding } } else { finding })
}

/// Other policies take the snapshots of etcd volumes. A restore finds those, but they get no locks.
fn other_policies(context: &Context) -> Option<Finding> {
    let account = context.account;
    let ids = account.other_policies().into_iter().map(|policy| policy.id.as_str()).collect_vec();
    let (message, next_step) = match ids[..] {
        [] => return None,
        [id] if context.is_taken_by_others && account.policy().is_none_or(|ours| ours.state != ENABLED) => (
            format!("The DLM policy {id} takes snapshots of all etcd volumes, but converge doesn't manage it."),
            keep_or_adopt(context.shell, id),
        ),
        _ => {
            let volumes = account.etcd_volumes().filter(|volume| account.other_policy_of(volume).is_some());
            let clusters = volumes.filter_map(|volume| volume.tags.cluster()).unique().sorted();
            let message = format!(
                "Only DLM policies that converge doesn't manage take snapshots of etcd volumes of {}: {}. A restore \
                 finds these snapshots, but they get no locks.",
                short_list(clusters, 10),
                short_list(&ids, 10)
            );
            let next_step = advice!(
                "Keep these policies as they are, or let the stack's policy take the volumes. For that, the stack's \
                 parameter TargetTags needs a tag that they have. To see what converge would change:"
            );
            (message, next_step.command(context.shell.converge()))
        }
    };
    Some(Finding::warning(Cause::OtherPolicies(ids.join(",")), message, next_step))
}

fn policy_unmanaged(context: &Context) -> Vec<Finding> {
    let mut findings = Vec::from_iter(other_policies(context));
    if context.is_taken_by_others {
        return findings;
    }
    let Some((policy, others)) = context.account.policies.ours.split_first() else {
        return findings;
    };
    // Without a stack, the settings are only the defaults, and nobody has asked to lower a managed retention.
    let waiting = if context.settings.is_local() && policy.is_adopted() {
        policy.destinations_awaiting_consent()
    } else {
        policy.awaiting_consent(context.settings)
    };
    // The changes are the cause, so the finding is sent again if another one begins to wait.
    let ask = |message: String, next_step: Advice| {
        Finding::warning(Cause::Consent(waiting.clone()), message, next_step.command(context.shell.converge()))
    };
    if !policy.is_adopted() {
        let mut message = format!("converge doesn't manage the DLM policy {} yet.", policy.id);
        if !waiting.is_empty() {
            message += &format!(" If you let it, you also agree to this:\n- {}", waiting.iter().join("\n- "));
        }
        let next_step = advice!("See what converge would change. Only agree if Terraform doesn't manage it any more:");
        findings.push(ask(message, next_step));
    } else if !waiting.is_empty() {
        let message = format!("converge waits for your consent. {}", waiting.iter().join(" "));
        let next_step = advice!("See what converge would change. Only agree if that is intended:");
        findings.push(ask(message, next_step).causing(Effect::AwaitsConsent));
    }
    // The other policy may be the only one that takes snapshots of a cluster.
    if context.account.is_dlm_stopped() || context.account.has_untargeted_volume {
        return findings;
    }
    for Policy { id, .. } in others {
        let message = format!("There is another DLM policy for the etcd volumes: {id}. {} is enough.", policy.id);
        let delete = context.shell.aws("dlm delete-lifecycle-policy").option("--policy-id", id);
        let next_step = advice!("If nobody needs {id}, delete it. Its snapshots stay:").command(delete);
        findings.push(Finding::warning(Cause::OtherPolicies(id.clone()), message, next_step));
    }
    findings
}

/// converge doesn't raise an age, because it could never lower it again after a typing error in the settings.
fn age_too_short(context: &Context) -> Vec<Finding> {
    // Without a stack, the settings are only the defaults.
    let policy = context.account.adopted_policy().filter(|_| !context.settings.is_local());
    let findings = context.settings.schedules().filter_map(|wanted| {
        let (name, kept, age) = (wanted.name, wanted.retain_count, policy?.too_short_age(wanted)?);
        let message = format!(
            "The schedule \"{name}\" keeps its snapshots for {age}, which is too short for the {kept} that the \
             settings ask for."
        );
        let cause = Cause::ShortAge(wanted.kind(), policy?.retention(name));
        let next_step = "converge doesn't change a retention by age. Raise it in the DLM policy, or lower the setting.";
        Some(Finding::warning(cause, message, next_step))
    });
    findings.collect()
}

/// Reports a retention that has no room for a daily lock. See `daily_lock_days` in the function restore.
///
/// A lock begins some time after its snapshot, lasts at least a day, and must end a day before DLM's deletion.
fn retention_too_short_for_locks(context: &Context) -> Option<Finding> {
    let stack_wants_locks = context.settings.snapshot_lock.is_some() && !context.settings.is_local();
    // The locks use the policy's retention. A lower setting may still wait for consent.
    let hours = context.account.adopted_policy()?.retention(SCHEDULE_NAME)?.as_hours();
    if !stack_wants_locks || hours > 48 {
        return None;
    }
    let kept = count(hours as usize, "hour");
    let message =
        format!("The schedule \"{SCHEDULE_NAME}\" only keeps its snapshots for {kept}, so none gets a daily lock.");
    // With 3 days, a snapshot that is still pending at the check gets no lock.
    let next_step = "Keep them for at least 4 days, or 9 for locks of 7 days. If the schedule has a retention by age, \
                     raise that in the DLM policy. Otherwise raise the stack's parameter RetainCount: snapshots are \
                     kept for IntervalHours x RetainCount hours.";
    Some(Finding::warning(Cause::TooShortForLocks, message, next_step))
}

/// converge adds a missing schedule within an hour, unless the policy is full. No other rule checks a missing one.
fn no_room_for_schedule(context: &Context) -> Vec<Finding> {
    // Without a stack, the settings are only the defaults.
    let policy = context.account.adopted_policy().filter(|_| !context.settings.is_local());
    let Some(Policy { id, details, .. }) = policy.filter(|one| one.details.schedules().len() >= SCHEDULES_MAX) else {
        return Vec::new();
    };
    let wanted = context.settings.schedules().map(|schedule| (schedule.kind(), schedule.name));
    let findings = wanted.filter(|(_, name)| our_schedule(details.schedules(), name).is_none()).map(|(kind, name)| {
        let message = format!("The DLM policy {id} has no room for the schedule \"{name}\", so DLM doesn't run it.");
        let switch_off = "If you need no hourly snapshots, set the stack's parameter HourlyRetainCount to 0 instead.";
        let next_step = advice!("Remove a schedule that you don't need. prune can then delete its snapshots.")
            .then((name == HOURLY_SCHEDULE_NAME).then_some(switch_off));
        Finding::warning(Cause::NoRoom(kind), message, next_step)
    });
    findings.collect()
}
