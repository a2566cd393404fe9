//! Whether a cluster can be restored.
//!
//! The function `restore` finds that out with a plan, and records it as the cluster's check. This only reports that
//! check. What the audit sees now can turn a yes into a no, but never a no into a yes.

use etcd_backup_core::advice::{Advice, advice};
use etcd_backup_core::backup::back_up_first;
use etcd_backup_core::error::ErrorKind;
use etcd_backup_core::format::{list, utc};
use etcd_backup_core::ids::MAIN;
use etcd_backup_core::restore::{Check, Plan, Problem};
use etcd_backup_core::schedule::Job;
use etcd_backup_core::shell::ShellCommand;
use etcd_backup_core::state_store::StateStoreError;
use jiff::Timestamp;

use super::apply::to_clusters;
use crate::facts::cluster::{AuditedCluster, CHECK_VALID_FOR};
use crate::model::cause::Cause;
use crate::model::finding::Finding;
use crate::model::source::EC2;
use crate::model::source::Source::{Checks, Keys, Snapshots, StateStore};
use crate::rules::locks;
use crate::track::Context;

pub fn findings(context: &Context) -> Vec<Finding> {
    to_clusters(context, finding)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Yes,
    /// The cluster has a critical finding that says why.
    No,
    /// With the reason, which follows "because".
    Unknown(&'static str),
}

impl Verdict {
    const INCONCLUSIVE: Self = Self::Unknown("the latest check could not finish");

    /// `has_obstacle` is true if a finding prevents a restore, whatever the check has found.
    pub fn of(context: &Context, cluster: &AuditedCluster, has_obstacle: bool) -> Self {
        if !context.sources.has_all(&None, EC2) {
            Self::Unknown("EC2 has not answered")
        } else if has_obstacle {
            Self::No
        } else {
            of_records(context, cluster).0
        }
    }

    pub fn is_restorable(self) -> Option<bool> {
        match self {
            Self::Yes => Some(true),
            Self::No => Some(false),
            Self::Unknown(_) => None,
        }
    }
}

/// What the records say of a cluster, and the finding that explains it.
fn of_records(context: &Context, cluster: &AuditedCluster) -> (Verdict, Option<Finding>) {
    let (verdict, finding) = by_latest_check(context, cluster);
    match crashed(context, cluster) {
        Some(crash) if verdict != Verdict::No => (Verdict::INCONCLUSIVE, Some(crash)),
        _ => (verdict, finding),
    }
}

/// That finding. A doubtful backup was read, so only the others need the list of snapshots.
fn finding(context: &Context, cluster: &AuditedCluster) -> Option<Finding> {
    let has_evidence = cluster.doubt().is_some() || cluster.loss.is_some() || context.account.has(Snapshots);
    has_evidence.then(|| of_records(context, cluster).1)?
}

pub fn recent_check<'a>(context: &Context, cluster: &AuditedCluster<'a>) -> Option<&'a Check> {
    cluster.check().filter(|check| context.now <= check.began_at + CHECK_VALID_FOR)
}

fn by_latest_check(context: &Context, cluster: &AuditedCluster) -> (Verdict, Option<Finding>) {
    if let Some(finding) = lost_data(context, cluster) {
        return (Verdict::No, Some(finding));
    } else if cluster.has_never_run {
        return (Verdict::Unknown("its etcd has never run"), None);
    }
    let Some(check) = recent_check(context, cluster) else {
        return (Verdict::Unknown("there is no recent check"), not_checked(context, cluster));
    };
    if context.now.as_second() < check.began_at.as_second() && cluster.backups.is_empty() {
        return (Verdict::Unknown("it has no backup from before that time"), None);
    }
    let runs_on_blank_since = cluster.etcd.created_blank_at().filter(|_| !cluster.health.needs_restore(&MAIN.into()));
    let is_of_earlier_etcd = check.outcome.is_ok() && runs_on_blank_since.is_some_and(|at| !check.covers(at));
    if is_of_earlier_etcd || context.is_name_reused(cluster) {
        return (Verdict::Unknown("no backup of its new etcd has been read yet"), None);
    }
    match (check.is_restorable(), &check.outcome) {
        (Some(true), Ok(plan)) => match no_backup_left(context, cluster, check) {
            Some(finding) => (Verdict::No, Some(finding)),
            None if cluster.records.and_then(|it| it.accepted.as_ref()).is_some_and(|it| it.is_unreadable) => {
                (Verdict::Unknown("the record of its data can't be read"), None)
            }
            None => (Verdict::Yes, bad_backups(context, cluster, plan)),
        },
        (None, _) => (Verdict::INCONCLUSIVE, Some(inconclusive(context, cluster, check))),
        (_, Err(problem)) if awaits_first_snapshots(context, cluster, problem) => {
            (Verdict::Unknown("the first snapshots aren't due yet"), None)
        }
        (_, Err(problem)) if is_repaired(context, cluster, problem) => {
            (Verdict::Unknown("no check has run since its problem was solved"), None)
        }
        (_, Err(problem)) if problem.is_protokube() => {
            (Verdict::Unknown("protokube's snapshots can't be read"), Some(run_by_protokube(cluster)))
        }
        _ => (Verdict::No, Some(refused(context, cluster, check))),
    }
}

/// Whether the audit sees itself that an obstacle is gone. What it reads now outranks an earlier check.
fn is_repaired(context: &Context, cluster: &AuditedCluster, problem: &Problem) -> bool {
    use StateStoreError::{Empty, NoBucket, NoPrivateKeys, Several};
    match problem {
        Problem::StateStore(Empty(_) | NoBucket(_) | NoPrivateKeys(_) | Several(_)) => {
            context.sources.has_all(&Some(cluster.name.clone()), &[StateStore, Keys])
                && cluster.state_store.check_boot().is_ok()
        }
        Problem::VolumeWouldBeDeleted(id, _) => cluster
            .volumes()
            .any(|volume| volume.id == *id && volume.attachment.as_ref().is_none_or(|it| !it.delete_on_termination)),
        _ => false,
    }
}

/// The check has shown that a restore would fail.
fn refused(context: &Context, cluster: &AuditedCluster, check: &Check) -> Finding {
    let found = advice!("The check of {} found that {}", utc(check.began_at), cluster.name);
    // Only a person knows whether the earlier cluster is needed. Its backups must last until somebody has decided.
    if let Some(doubt) = cluster.doubt().filter(|doubt| !doubt.is_rival) {
        let message = found.and("may have lost its data:").then(doubt.refusal(&check.event.request(context.shell)));
        let message = message.then(locks::long_lock(cluster).map(|line| line.trim_start().to_owned()));
        let keep = doubt.earlier.as_ref().and_then(|earlier| locks::keep_snapshot(context, cluster, earlier.at));
        return data_loss(context, cluster, message, keep.unwrap_or_default()).shown_at(doubt.backup.at);
    }
    let problem = check.outcome.as_ref().err();
    let (why, next_step) = match problem {
        Some(problem @ Problem::Duplicates(_)) => (
            Some(problem.stored_text(&check.event, context.shell)),
            advice!("To make that plan:").command(context.shell.plan(&cluster.name)),
        ),
        _ => (check.failure_text(context.shell), check_again(context, cluster)),
    };
    let cause = match problem {
        Some(problem) if let Some(error) = problem.aws_error() => {
            Cause::CallRefused(error.operation.clone(), error.code.clone())
        }
        Some(problem) => Cause::Refusal(problem.kind()),
        None => Cause::KmsKey,
    };
    Finding::critical(cause, found.and("can't be restored:").then(why), next_step).shown_at(check.began_at)
}

/// The check was refused, but a restore with `copy` may work.
fn run_by_protokube(cluster: &AuditedCluster) -> Finding {
    let message = format!(
        "protokube runs the etcd of {}, so its snapshots are neither verified nor locked, and an emptied etcd may go \
         unnoticed.",
        cluster.name
    );
    let next_step = "Upgrade the cluster to etcd-manager. Until then, a restore copies the snapshots unchecked.";
    Finding::warning(Cause::Protokube, message, next_step)
}

/// Whether the problem only means that no run of DLM was due, or has been completed, since the deployment, the new volumes or the restore.
fn awaits_first_snapshots(context: &Context, cluster: &AuditedCluster, problem: &Problem) -> bool {
    let is_pending = || {
        let mut deadlines = context.tracked(cluster).deadlines.iter().filter(|(key, _)| key.is_main());
        deadlines.any(|(key, it)| it.last.is_none() && !it.is_passed && cluster.pending_by_dlm(key, None).is_some())
    };
    // A backup that exists must be readable.
    matches!(problem, Problem::Backup(error) if error.kind() == ErrorKind::NoBackup && !error.is_unreadable())
        && !context.settings.is_local()
        && !cluster.etcd.volumes.is_empty()
        && (context.last_change(cluster, cluster.volumes()) > context.due_run || is_pending())
}

/// A backup shows that etcd has lost its data. A check that was refused for that knows more about it.
fn lost_data(context: &Context, cluster: &AuditedCluster) -> Option<Finding> {
    let has_doubt = cluster.doubt().is_some() && recent_check(context, cluster).is_some();
    let loss = cluster.loss.as_ref().filter(|_| !has_doubt)?;
    let message = loss.text(&cluster.name).then(locks::long_lock(cluster).map(|line| line.trim_start().to_owned()));
    let next_step = advice!("See whether your data is there. With several control-plane nodes, ask a few times:")
        .command(ShellCommand::new("kubectl get namespace kube-system"))
        .then(
            "Your data is gone if each answer is NotFound, or shows a namespace that is younger than the data that you \
             expect.",
        )
        .then(cluster.lacks_snapshot_of_loss.then(|| back_up_first(&cluster.name, context.shell)))
        .then("This shows how to restore it:")
        .command(context.shell.plan(&cluster.name))
        .then(loss.has_kubernetes.then(|| context.shell.offer_accept(&cluster.name)));
    Some(data_loss(context, cluster, message, next_step).shown_at(loss.backup.at))
}

/// The finding that a cluster has other data, or may have. After `accept`, the next loss is news at once.
fn data_loss(context: &Context, cluster: &AuditedCluster, message: Advice, next_step: Advice) -> Finding {
    Finding::critical(Cause::DataLoss { accepted_at: context.accepted_at(&cluster.name) }, message, next_step)
}

fn no_backup_left(context: &Context, cluster: &AuditedCluster, check: &Check) -> Option<Finding> {
    if !cluster.backups.is_empty() || cluster.has_unlisted_backups {
        return None;
    }
    let name = &cluster.name;
    let message = format!("{name} has no good backup any more. The check of {} still found one.", utc(check.began_at));
    let next_step = advice!("Take snapshots now:").command(context.shell.etcd_backup("backup", name));
    // The next check is refused with the same cause, so the finding isn't sent twice.
    Some(Finding::critical(Cause::Refusal(ErrorKind::NoBackup), message, next_step))
}

/// The check has passed, but only thanks to other backups.
fn bad_backups(context: &Context, cluster: &AuditedCluster, plan: &Plan) -> Option<Finding> {
    if plan.bad_backups.is_empty() {
        return None;
    }
    let (at, name) = (utc(plan.began_at), &cluster.name);
    let members = Vec::from_iter(plan.bad_backups.backups().map(|backup| backup.member.clone()));
    let sources =
        list(members.iter().map(|one| one.as_ref().map_or("kops".to_owned(), |name| format!("{MAIN}/{name}"))));
    let message =
        format!("The check of {at} could not use the newest backups of {name} from {sources}:\n{}", plan.bad_backups);
    Some(Finding::warning(Cause::BadBackups(members), message, check_again(context, cluster)))
}

/// AWS has failed temporarily, so the check shows nothing.
fn inconclusive(context: &Context, cluster: &AuditedCluster, check: &Check) -> Finding {
    let why = check.failure_text(context.shell).unwrap_or_default();
    let message = advice!("The check of {} has failed for {}:", utc(check.began_at), cluster.name).then(why);
    Finding::warning(Cause::CheckUnknown, message, check_now(context, cluster))
}

/// An attempt of the check is over, and no check was recorded since it began.
fn crashed(context: &Context, cluster: &AuditedCluster) -> Option<Finding> {
    let record = &cluster.records?.daily_run;
    let jobs = &record.latest()?.jobs;
    let attempts = &jobs[Job::Check];
    let began_at = attempts.failing_since?;
    let checked_at = cluster.check().map_or(Timestamp::MIN, |check| check.began_at);
    // The lease belongs to the job that has begun last.
    let has_lease =
        record.is_leased(context.now) && Job::ALL.iter().all(|job| jobs[*job].attempted_at <= Some(began_at));
    if has_lease || checked_at >= began_at {
        return None;
    }
    let message = format!(
        "The check of {} has crashed for {}, or has run out of time. The log of the function restore says why.",
        utc(began_at),
        cluster.name
    );
    Some(Finding::warning(Cause::CheckCrashed, message, check_now(context, cluster)))
}

fn not_checked(context: &Context, cluster: &AuditedCluster) -> Option<Finding> {
    context.settings.records.as_ref()?;
    let is_due = context.now.duration_since(context.last_change(cluster, cluster.volumes())) > CHECK_VALID_FOR;
    // volume_missing reports a lost cluster.
    let is_reported = context.sources.is_long_lacking(&Some(cluster.name.clone()), Checks);
    if !is_due || is_reported || cluster.etcd.volumes.is_empty() {
        return None;
    }
    let message = format!("{} has no check of the last two days, although one is due each day.", cluster.name);
    let has_worked = cluster.records.is_some_and(|records| records.daily_run.latest().is_some());
    let finding = if has_worked { Finding::critical } else { Finding::warning };
    Some(finding(Cause::NoCheck, message, check_now(context, cluster)))
}

fn check_now(context: &Context, cluster: &AuditedCluster) -> Advice {
    advice!("Check it now:").command(context.shell.audit(Some(&cluster.name)))
}

pub fn check_again(context: &Context, cluster: &AuditedCluster) -> Advice {
    advice!("When that is solved, check again:").command(context.shell.audit(Some(&cluster.name)))
}
