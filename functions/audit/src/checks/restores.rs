//! The checks of restores, of the daily check that plans one, and of drills.

use etcd_backup_core::backup::{BackupError, BackupWarning, COMPARED_WITHIN};
use etcd_backup_core::cluster::tags::RESTORE;
use etcd_backup_core::error::ErrorKind;
use etcd_backup_core::format::{NO_KOPS, sanitize, utc};
use etcd_backup_core::restore::{Action, Check, Event, Plan, Problem, Restore, Warning};
use etcd_backup_core::state::is_waiting;
use jiff::Timestamp;

use super::losses::keep_snapshot;
use crate::cluster::{CHECKED_WITHIN, ClusterBackups};
use crate::context::{Context, Gap, Refusal, Verdict};
use crate::finding::{Finding, Kind};

/// This looks at all records, because nothing else may be left of a cluster during its restore.
pub fn restore_unfinished(context: &Context) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (cluster, records) in &context.account.records {
        let Some(restore) = records.restores.unfinished() else {
            continue;
        };
        let found = context.clusters.get(cluster);
        let is_down = found.is_some_and(|found| found.state().is_down() || found.is_down_by_restore());
        // Only a stack has a schedule that resumes it.
        let is_at_work =
            restore.is_running() && (!context.settings.is_local() || records.restores.is_locked(context.now));
        if !restore.is_overdue(context.now) && (is_at_work || !is_down) {
            continue;
        }
        let message = format!(
            "The restore {} of {cluster} began at {} and is unfinished.{} {}",
            restore.id(),
            utc(restore.started_at),
            found.map(if_down).unwrap_or_default(),
            problem_of(context, restore).unwrap_or_default()
        );
        let status = context.shell.etcd_backup("status", cluster);
        let next_step = format!("See how to finish the restore. Until then, {NO_KOPS}:\n{status}");
        let finding = Finding::critical(Kind::RestoreUnfinished, message.trim_end(), next_step);
        findings.push(finding.of_cluster(cluster));
    }
    findings
}

/// A restore that only the volumes show, because it is over, or because its record is somewhere else.
pub fn down_by_restore(context: &Context, cluster: &ClusterBackups) -> Option<Finding> {
    if !cluster.is_down_by_restore() || cluster.last_restore.is_some_and(Restore::is_unfinished) {
        return None;
    }
    let name = &cluster.name;
    let waiting = cluster.all_volumes().filter(|volume| is_waiting(volume)).max_by_key(|volume| volume.created);
    let restore = waiting.map_or("A restore".to_owned(), |new| format!("The restore {}", sanitize(&new.tags[RESTORE])));
    let worker = if context.settings.is_local() { "this computer" } else { "the stack" };
    let message = format!("{restore} of {name} is unfinished, and {worker} doesn't work on it.{}", if_down(cluster));
    let next_step = format!(
        "If somebody has begun the restore elsewhere, they can resume it there. Otherwise restore the cluster again. \
         Until that is done, {NO_KOPS}. First see what a restore would do:\n{}",
        context.shell.plan(name)
    );
    Some(Finding::critical(Kind::RestoreUnfinished, message, next_step))
}

/// A further sentence if the cluster is down.
fn if_down(cluster: &ClusterBackups) -> String {
    let state = cluster.state();
    if state.is_down() { format!(" {}", state.text()) } else { String::new() }
}

fn problem_of(context: &Context, restore: &Restore) -> Option<String> {
    let problem = restore.problem.as_ref()?;
    Some(problem.text(&restore.plan.event, context.shell))
}

/// Says why the latest drill has failed, in the words of AWS, or what it could not delete.
pub fn drill_failed(context: &Context, cluster: &ClusterBackups) -> Option<Finding> {
    if !cluster.exists(context.now) {
        return None;
    }
    let drill = cluster.last_drill()?;
    let name = &cluster.name;
    let at = utc(drill.started_at);
    let leftovers = drill
        .warnings
        .iter()
        .find(|warning| matches!(warning, Warning::NotDeleted(..)))
        .map(|one| format!(" {}", one.text(&drill.plan.event, context.shell)));
    let next_step = format!(
        "Look at the policies of your organization, the KMS keys and the quotas. Then repeat the drill:\n{}",
        context.shell.etcd_backup("drill", name)
    );
    if cluster.failed_drill().is_none() {
        let message = format!("No further drill of {name} begins by itself after that of {at}.{}", leftovers?);
        return Some(Finding::warning(Kind::NotRestorable, message, next_step));
    }
    let message = format!(
        "{name} can't be restored, because its drill of {at} has failed: {}{}",
        problem_of(context, drill).unwrap_or("It made no progress for two hours.".to_owned()),
        leftovers.unwrap_or_default()
    );
    Some(Finding::critical(Kind::NotRestorable, message, next_step))
}

/// Says why a cluster can't be restored, or why that is in doubt.
///
/// If it can't, this finding is critical, or `is_critical` is true for the kind of another one that says why.
pub fn not_restorable(
    context: &Context,
    cluster: &ClusterBackups,
    is_critical: impl Fn(Kind) -> bool,
) -> Option<Finding> {
    let name = &cluster.name;
    let event = Event::new(Action::Plan, name);
    let check = cluster.recent_check(context.now);
    let warning = |message, next_step| Some(Finding::warning(Kind::NotRestorable, message, next_step));
    match context.verdict(name)? {
        // `drill_failed` reports it.
        Verdict::No(Refusal::DrillFailed) => None,
        Verdict::No(Refusal::KeyUnusable) => {
            let why = cluster.unusable_key()?.text(&event, context.shell);
            let message = format!("The check has planned a restore of {name}. {why}");
            Some(Finding::critical(Kind::NotRestorable, message, check_again(context, cluster)))
        }
        Verdict::No(Refusal::Problem(problem)) => {
            let is_reported = own_kind(context, cluster, problem).is_some_and(is_critical);
            (!is_reported).then(|| refused(context, cluster, &event, problem))
        }
        Verdict::Unknown(Gap::NoStateStore) => warning(
            format!("It is unknown whether {name} can be restored, because kops's backups weren't searched."),
            "Name kops's state store with --state or KOPS_STATE_STORE, and run the audit again.".to_owned(),
        )
        .map(|finding| finding.shared("no state store", "")),
        // volume_missing reports a lost cluster.
        _ if cluster.etcd.volumes.is_empty() => None,
        Verdict::Yes => old_backup(context, cluster, check?.outcome.as_ref().ok()?, check?.began_at),
        Verdict::Unknown(Gap::NoCheck) => not_checked(context, cluster),
        Verdict::Unknown(Gap::CheckFailed) => {
            let why = check?.outcome.as_ref().err()?.text(&event, context.shell);
            warning(
                format!("The latest check could not plan a restore of {name}: {why}"),
                check_again(context, cluster),
            )
        }
        Verdict::Unknown(_) => None,
    }
}

/// The kind of the finding that has the same cause as a problem.
fn own_kind(context: &Context, cluster: &ClusterBackups, problem: &Problem) -> Option<Kind> {
    match problem.kind() {
        _ if matches!(problem, Problem::Deleted(_)) => Some(Kind::VolumeMissing),
        ErrorKind::MemberDuplicated => Some(Kind::VolumeDuplicated),
        ErrorKind::VolumeWouldBeDeleted => Some(Kind::VolumeWouldBeDeleted),
        ErrorKind::StateStoreUnsafe => Some(Kind::StateStoreUnsafe),
        ErrorKind::NoBackup if cluster.etcd.volumes.is_empty() && cluster.backups(context.now).is_empty() => {
            Some(Kind::VolumeMissing)
        }
        _ => None,
    }
}

fn not_checked(context: &Context, cluster: &ClusterBackups) -> Option<Finding> {
    context.settings.records.as_ref()?;
    let last_change = context.last_change(cluster, cluster.volumes());
    let name = &cluster.name;
    let plan = context.shell.plan(&cluster.name);
    let message = format!(
        "Nobody has checked for two days whether {name} could be restored. The function restore does this once a day."
    );
    let next_step = format!("Check it now. If that fails, the error says why:\n{plan}");
    let is_due = context.now.duration_since(last_change) > CHECKED_WITHIN;
    is_due.then(|| Finding::warning(Kind::NotRestorable, message, next_step).shared("no check", plan))
}

/// The check has made a plan, but its backup is old.
fn old_backup(context: &Context, cluster: &ClusterBackups, plan: &Plan, checked_at: Timestamp) -> Option<Finding> {
    let name = &cluster.name;
    let next_step = check_again(context, cluster);
    let text = |warning: &Warning| warning.text(&plan.event, context.shell);
    // Otherwise nobody would hear of it until DLM has deleted the last good backup.
    let why =
        text(plan.warnings.iter().find(|warning| matches!(warning, Warning::Backup(BackupWarning::PassedOver(..))))?);
    let message = format!("{name} has no good backup of the last two days. {why}");
    // A restore makes its backup the newest data, however old that is.
    let restored_at = cluster.restored_at().max(cluster.etcd.restored_at());
    let newest = plan.backup.at.max(restored_at.unwrap_or_default());
    let is_old = checked_at.duration_since(newest) > CHECKED_WITHIN;
    is_old.then(|| Finding::warning(Kind::NotRestorable, message, next_step))
}

/// A restore would end with this problem.
fn refused(context: &Context, cluster: &ClusterBackups, event: &Event, problem: &Problem) -> Finding {
    let name = &cluster.name;
    let plan = context.shell.plan(name);
    // Without a stack, the command has just made the check.
    let has_found_it = |check: &&Check| check.outcome.as_ref() == Err(problem) && !context.settings.is_local();
    let mut next_step = match cluster.check.as_ref().filter(has_found_it) {
        Some(check) => {
            format!("The check of {} found this. Solve it, and check it again:\n{plan}", utc(check.began_at))
        }
        None => check_again(context, cluster),
    };
    let text = problem.text(event, context.shell);
    let mut message = format!("{name} can't be restored: {text}");
    // Only a person knows whether the earlier cluster is needed. Its backups must last until somebody has decided that.
    if let Problem::Backup(BackupError::Doubtful(doubtful)) = problem
        && !doubtful.is_rival
    {
        let earlier = doubtful.earlier.as_ref();
        message += &format!(
            "\nIf the cluster was made again on purpose, nothing is wrong. In either case, this finding ends with the \
             first daily check after {}.",
            utc(earlier.unwrap_or(&doubtful.backup).at + COMPARED_WITHIN)
        );
        let keep = earlier.and_then(|earlier| keep_snapshot(context, cluster, earlier.at));
        next_step.insert_str(0, &keep.unwrap_or_default());
    }
    let finding = Finding::critical(Kind::NotRestorable, message, next_step);
    match (problem.aws_error(), problem) {
        (Some(error), _) => finding.shared(format!("{} {:?}", error.operation, error.code), plan),
        (_, Problem::StateStore(_)) if cluster.state_store.failure.is_some() => finding.shared("state store", plan),
        _ => finding,
    }
}

fn check_again(context: &Context, cluster: &ClusterBackups) -> String {
    let plan = context.shell.plan(&cluster.name);
    format!("Solve the problem above, and check it again:\n{plan}")
}
