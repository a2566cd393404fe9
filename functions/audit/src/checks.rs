//! The checks: one pure function per kind of finding.

mod etcd;
mod snapshots;
mod volumes;

use std::cmp::Reverse;

use etcd_backup_aws::dlm::{ENABLED, Policy, keep_or_adopt};
use etcd_backup_core::backup::COMPARED_WITHIN;
use etcd_backup_core::cluster::Volume;
use etcd_backup_core::error::ErrorKind;
use etcd_backup_core::event::{Action, Event};
use etcd_backup_core::folder::Risk;
use etcd_backup_core::problem::Problem;
use etcd_backup_core::record::Record;
use etcd_backup_core::restore::Restore;
use etcd_backup_core::schedule::utc;
use etcd_backup_core::settings::DLM_POLICY_DESCRIPTION;
use etcd_backup_core::tags::owner;
use etcd_backup_core::text::NO_KOPS;
use etcd_backup_core::warning::{Doubtful, Warning};
use itertools::Itertools;

use crate::account::Context;
use crate::causes;
use crate::cluster::{CHECKED_WITHIN, ClusterBackups, Loss};
use crate::finding::{Finding, Kind, Severity};

/// One finding for each cause, the worst first.
pub fn findings(context: &Context) -> Vec<Finding> {
    let mut findings = causes::one_for_each(symptoms(context));
    findings.sort_by_key(|finding| (Reverse(finding.severity), finding.kind));
    findings
}

/// All that is wrong with each volume and member, the worst first.
pub fn symptoms(context: &Context) -> Vec<Finding> {
    let mut findings = Vec::new();
    findings.extend(policy_missing(context));
    findings.extend(policy_unmanaged(context));
    findings.extend(bucket_unversioned(context));
    for records in context.account.records.values() {
        findings.extend(restore_unfinished(context, &records.restores));
    }
    for volume in context.account.etcd_volumes() {
        findings.extend(volumes::volume_not_targeted(context, volume));
        findings.extend(volumes::volume_tag_wrong(context, volume));
        findings.extend(volumes::volume_would_be_deleted(context, volume));
    }
    findings.extend(snapshots::snapshot_tag_wrong(context));
    for cluster in context.clusters.values() {
        findings.extend(volumes::volume_missing(context, cluster));
        findings.extend(drill_failed(context, cluster));
        if cluster.etcd.volumes.is_empty() {
            // volume_missing says if it has no backup either.
            if cluster.has_masters
                && cluster.is_restorable(context.now) == Some(false)
                && cluster.failed_drill().is_none()
                && !cluster.backups(context.now).is_empty()
            {
                findings.extend(not_restorable(context, cluster));
            }
            continue;
        }
        findings.extend(volumes::volume_duplicated(context, cluster));
        // In an account where nothing was ever set up, the missing policy is the one finding.
        if !context.settings.is_local()
            || context.account.policy().is_some()
            || other_policy(context).is_some()
        {
            findings.extend(snapshots::snapshot_missing(context, cluster));
        }
        findings.extend(snapshots::retention_wrong(context, cluster));
        findings.extend(state_store_unsafe(context, cluster));
        findings.extend(etcd::etcd_warning(context, cluster));
        findings.extend(not_restorable(context, cluster));
    }
    // This leaves out clusters that aren't audited.
    findings.retain(|finding| {
        let cluster = finding.cluster.as_ref();
        cluster.is_none_or(|cluster| !context.off.contains(cluster))
    });
    for finding in &mut findings {
        wait_for_safe_state_store(context, finding);
    }
    findings.sort_by_cached_key(|finding| {
        let (cluster, etcd_cluster) = (finding.cluster.clone(), finding.etcd_cluster.clone());
        let is_other = etcd_cluster.as_ref().is_some_and(|name| !name.is_main());
        let place = (cluster, is_other, etcd_cluster, finding.member.clone());
        (Reverse(finding.severity), finding.kind, place)
    });
    findings
}

/// While a file is missing in the state store, kops, Terraform or new masters may empty a healthy etcd. So no other advice
/// may lead to them.
fn wait_for_safe_state_store(context: &Context, finding: &mut Finding) {
    use Kind::{NotRestorable, RestoreUnfinished, VolumeDuplicated, VolumeMissing};
    if matches!(
        finding.kind,
        VolumeMissing | VolumeDuplicated | RestoreUnfinished | NotRestorable
    ) && let Some(name) = &finding.cluster
        && let Some(cluster) = context.clusters.get(name)
        && let problems = cluster.store_problems(context.now)
        && problems.iter().any(|found| found.risk() != Risk::None)
    {
        finding.next_step = format!(
            "First solve state_store_unsafe of {name}, because anything else could empty etcd. Then ask again:\n{}",
            context.commands.audit(Some(name))
        );
    }
}

/// Another policy that takes snapshots of all etcd volumes, if there are any.
fn other_policy<'a>(context: &'a Context) -> Option<&'a Policy> {
    context.account.etcd_volumes().next()?;
    let mut others = context.account.policies.others.iter();
    others.find(|policy| {
        let mut volumes = context.account.etcd_volumes();
        policy.state == ENABLED && volumes.all(|volume| policy.targets(&volume.tags))
    })
}

fn policy_missing(context: &Context) -> Option<Finding> {
    if context.account.dlm_failure.is_some() || other_policy(context).is_some() {
        return None;
    }
    let message = match context.account.policy() {
        None if context.settings.is_local() => format!(
            "Nothing takes snapshots of the etcd volumes, because Data Lifecycle Manager has no policy \"{DLM_POLICY_DESCRIPTION}\". \
             kops's own backups can be restored all the same. Snapshots add a second copy, and the history."
        ),
        None => format!("The DLM policy \"{DLM_POLICY_DESCRIPTION}\" doesn't exist."),
        Some(policy) if policy.state == ENABLED => return None,
        Some(policy) => format!(
            "The DLM policy {} takes no snapshots, because its state is {}. {}",
            policy.id, policy.state, policy.status_message
        ),
    };
    let mut next_step = format!(
        "Create or enable the DLM policy:\n{}",
        context.commands.converge_and_apply()
    );
    if context.settings.is_local() {
        next_step += "\nOr deploy the stack, which also checks the backups every day and sends alerts. See docs/deploy.md.";
    }
    Some(Finding::new(
        Kind::PolicyMissing,
        message.trim_end(),
        next_step,
    ))
}

fn policy_unmanaged(context: &Context) -> Vec<Finding> {
    if let Some(Policy { id, .. }) = other_policy(context) {
        let message = format!(
            "The DLM policy {id} takes snapshots of all etcd volumes, but converge doesn't manage it."
        );
        let next_step = keep_or_adopt(context.commands, id);
        return vec![Finding::new(Kind::PolicyUnmanaged, message, next_step)];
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
            context.commands.converge(),
            context.commands.converge_and_apply()
        );
        findings.push(Finding::new(Kind::PolicyUnmanaged, message, next_step));
    }
    for other in others {
        let message = format!(
            "There is another DLM policy for the etcd volumes: {}. {} is enough.",
            other.id, policy.id
        );
        let next_step = format!(
            "If nobody needs {}, delete it. Its snapshots stay:\n{}",
            other.id,
            context
                .commands
                .aws("dlm delete-lifecycle-policy")
                .option("--policy-id", &other.id)
        );
        findings.push(Finding::new(Kind::PolicyUnmanaged, message, next_step));
    }
    findings
}

fn restore_unfinished(context: &Context, record: &Record<Restore>) -> Option<Finding> {
    let restore = record
        .latest()
        .filter(|restore| restore.is_overdue(context.now))?;
    let (cluster, id, started) = (
        restore.plan.cluster(),
        restore.id(),
        utc(restore.started_at),
    );
    let problem = restore
        .problem
        .as_ref()
        .map(|problem| problem.text(&restore.plan.event, context.commands));
    let problem = problem.unwrap_or_default();
    let message =
        format!("The restore {id} of {cluster} began at {started} and is unfinished. {problem}");
    let next_step = format!(
        "See how to finish the restore. Until then, {NO_KOPS}:\n{}",
        context.command(Action::Status, cluster)
    );
    let finding = Finding::new(Kind::RestoreUnfinished, message.trim_end(), next_step);
    Some(finding.of_cluster(cluster))
}

/// Says what the latest check has found: what a restore would answer.
fn not_restorable(context: &Context, cluster: &ClusterBackups) -> Option<Finding> {
    context.settings.records.as_ref()?;
    let (name, now) = (&cluster.name, context.now);
    let plan = context.command(Action::Plan, name);
    let policy = context.account.policy().map(|policy| policy.created);
    let volumes = cluster.volumes().map(|volume| volume.created);
    let last_change = volumes
        .chain(policy)
        .chain(cluster.restored_at())
        .max()
        .unwrap_or_default();
    let last_check = cluster.check.as_ref().map(|check| check.began_at);
    if now.duration_since(last_check.unwrap_or_default()) > CHECKED_WITHIN {
        let message = format!(
            "Nobody has checked for two days whether {name} could be restored. The function restore does this once a day."
        );
        let next_step = format!("Check it now. If that fails, the answer says why:\n{plan}");
        let finding = Finding::new(Kind::NotRestorable, message, next_step).of_cluster(name);
        let is_due = now.duration_since(last_change) > CHECKED_WITHIN;
        return is_due.then(|| finding.with_severity(Severity::Warning));
    }
    let (check, next_step) = (
        cluster.check.as_ref()?,
        format!("Solve the problem above, and check it again:\n{plan}"),
    );
    let event = Event::new(Action::Plan, name);
    if let Some(warning) = cluster.unusable_key() {
        let text = warning.text(&event, context.commands);
        let message = format!("The check has planned a restore of {name}. {text}");
        let finding = Finding::new(Kind::NotRestorable, message, next_step).of_cluster(name);
        // A drill has failed for the same reason.
        return cluster.failed_drill().is_none().then_some(finding);
    }
    let problem = match &check.outcome {
        Err(problem) => problem,
        Ok(plan) => {
            // Otherwise nobody would hear of it until DLM has deleted the last good backup.
            let passed_over = plan
                .warnings
                .iter()
                .find(|warning| matches!(warning, Warning::PassedOver(..)))?;
            let message = format!(
                "{name} has no good backup of the last two days. {}",
                passed_over.text(&event, context.commands)
            );
            let finding = Finding::new(Kind::NotRestorable, message, next_step).of_cluster(name);
            // A restore makes its backup the newest data, however old that is.
            let restored_at = cluster.restored_at().max(cluster.etcd.restored_at());
            let newest = plan.backup.at.max(restored_at.unwrap_or_default());
            let is_old = check.began_at.duration_since(newest) > CHECKED_WITHIN;
            return is_old.then(|| finding.with_severity(Severity::Warning));
        }
    };
    // There can't be a backup before the first run. But one that exists must be readable.
    let awaits_backup = last_change > context.due_run
        && !context.settings.is_local()
        && !matches!(problem, Problem::NoBackup(why) if why.has_unreadable);
    let severity = match problem.kind() {
        ErrorKind::NoBackup if awaits_backup => return None,
        ErrorKind::BackupDoubtful if cluster.restored_at() > Some(context.due_run) => return None,
        ErrorKind::NoBackup | ErrorKind::BackupDoubtful | ErrorKind::BackupDamaged => {
            Severity::Critical
        }
        // These have findings of their own.
        ErrorKind::MemberDuplicated | ErrorKind::VolumeWouldBeDeleted => return None,
        ErrorKind::StateStoreUnsafe if !state_store_unsafe(context, cluster).is_empty() => {
            return None;
        }
        _ => Severity::Warning,
    };
    let message = format!(
        "{name} can't be restored: {}",
        problem.text(&event, context.commands)
    );
    let mut finding = Finding::new(Kind::NotRestorable, message, next_step);
    if let Some(doubtful) = cluster.doubt() {
        add_advice_on_doubt(context, cluster, doubtful, &mut finding);
    }
    Some(finding.of_cluster(name).with_severity(severity))
}

/// Only a person knows whether the earlier cluster is needed. Its backups must last until somebody has decided that.
fn add_advice_on_doubt(
    context: &Context,
    cluster: &ClusterBackups,
    doubtful: &Doubtful,
    finding: &mut Finding,
) {
    if doubtful.is_rival {
        return;
    }
    let earlier = doubtful.earlier.as_ref();
    let last = earlier.unwrap_or(&doubtful.backup).at;
    finding.message += &format!(
        "\nIf the cluster was made again on purpose, nothing is wrong. In either case, this finding ends with the first daily \
         check after {}.",
        utc(last + COMPARED_WITHIN)
    );
    let keep = earlier.and_then(|earlier| volumes::keep_snapshot(context, cluster, earlier.at));
    finding.next_step.insert_str(0, &keep.unwrap_or_default());
}

/// Says why the latest drill has failed, in the words of AWS, or what it could not delete.
fn drill_failed(context: &Context, cluster: &ClusterBackups) -> Option<Finding> {
    let (name, drill) = (
        &cluster.name,
        cluster
            .last_drill()
            .filter(|_| cluster.exists(context.now))?,
    );
    let (event, commands, at) = (&drill.plan.event, context.commands, utc(drill.started_at));
    let leftovers = drill
        .warnings
        .iter()
        .find(|warning| matches!(warning, Warning::NotDeleted(..)));
    let leftovers = leftovers.map(|warning| format!(" {}", warning.text(event, commands)));
    let (severity, message) = if cluster.failed_drill().is_some() {
        let problem = drill
            .problem
            .as_ref()
            .map(|problem| problem.text(event, commands));
        let problem = problem.unwrap_or("It made no progress for two hours.".to_owned());
        (
            Severity::Critical,
            format!(
                "{name} can't be restored, because its drill of {at} has failed: {problem}{}",
                leftovers.unwrap_or_default()
            ),
        )
    } else {
        (
            Severity::Warning,
            format!(
                "No further drill of {name} begins by itself after that of {at}.{}",
                leftovers?
            ),
        )
    };
    let next_step = format!(
        "Look at the policies of your organization, the KMS keys and the quotas. Then repeat the drill:\n{}",
        context.command(Action::Drill, name)
    );
    Some(
        Finding::new(Kind::NotRestorable, message, next_step)
            .of_cluster(name)
            .with_severity(severity),
    )
}

fn state_store_unsafe(context: &Context, cluster: &ClusterBackups) -> Vec<Finding> {
    let (name, store, mut findings) = (&cluster.name, &cluster.state_store, Vec::new());
    if let Err(problem) = store.check_boot()
        && store.failure.is_none()
        && !cluster.etcd.volumes.is_empty()
    {
        let message = problem.text(&Event::new(Action::Plan, name), context.commands);
        let next_step = format!(
            "Solve the problem above before anybody replaces a master of {name}, and ask again:\n{}",
            context.commands.audit(Some(name))
        );
        findings.push(Finding::new(Kind::StateStoreUnsafe, message, next_step).of_cluster(name));
        if store.found_in.is_empty() {
            return findings;
        }
    }
    let losses = cluster.losses();
    for problem in cluster.store_problems(context.now) {
        // Without a quorum, etcd-manager makes no backups.
        let is_down = |loss: &Loss| loss.etcd_cluster == problem.etcd_cluster && !loss.has_quorum;
        if problem.risk() != Risk::None || !losses.iter().any(is_down) {
            let next_step = problem.next_step(context.commands);
            let finding = Finding::new(Kind::StateStoreUnsafe, problem.message(), next_step);
            let finding = finding.of_cluster(name).with_cause(problem.cause());
            findings.push(finding.of_etcd_cluster(&problem.etcd_cluster));
        }
    }
    findings
}

fn bucket_unversioned(context: &Context) -> Vec<Finding> {
    let findings = context.unversioned.iter().map(|bucket| {
        let message = format!(
            "The state store's bucket {bucket} has no versioning. kops delete cluster deletes a cluster's private keys, and its \
             snapshots are useless without them."
        );
        let enable = context.commands.s3("s3api put-bucket-versioning").option("--bucket", bucket);
        let next_step = format!(
            "Let the bucket keep old versions. They cost money until a lifecycle rule with NoncurrentVersionExpiration deletes \
             them:\n{}",
            enable.words("--versioning-configuration Status=Enabled")
        );
        let finding = Finding::new(Kind::StateStoreUnsafe, message, next_step).with_severity(Severity::Warning);
        let users = context.clusters.values().filter(|cluster| {
            let mut stores = cluster.state_store.found_in.iter();
            stores.any(|store| store.bucket == *bucket)
        });
        match users.exactly_one() {
            Ok(only) => finding.of_cluster(&only.name),
            Err(_) => finding,
        }
    });
    findings.collect()
}

/// `vol-0a (main/a of k8s.mycompany.tld)`
fn described(volume: &Volume) -> String {
    match owner(&volume.tags) {
        Some((cluster, key)) => format!("{} ({key} of {cluster})", volume.id),
        None => volume.id.to_string(),
    }
}
