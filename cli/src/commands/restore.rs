//! `etcd-backup restore`

use clap::Args;
use etcd_backup_core::advice::advice;
use etcd_backup_core::error::ErrorKind;
use etcd_backup_core::event::{Action, Event};
use etcd_backup_core::format::{utc, with_age};
use etcd_backup_core::ids::{BackupId, ClusterName, RestoreId};
use etcd_backup_core::response::Status;
use etcd_backup_core::restore::{Problem, Stage, Warning};
use etcd_backup_core::shell::{Shell, ShellCommand};
use jiff::Timestamp;
use serde_json::json;
use tokio::time::timeout;

use crate::args::{ClusterArgs, absolute_path, restore_id, time};
use crate::client::{ANSWERED_WITHIN, Client};
use crate::error::{Exit, Failure};
use crate::watch;

#[derive(Args)]
pub struct Arguments {
    #[command(flatten)]
    of: ClusterArgs,
    /// Use the state at this time: 2026-11-22T14:02:11Z, '2026-11-22 14:02', 14:02:11 or '90m ago', in UTC
    #[arg(long, value_name = "TIME", value_parser = time::parse_past, conflicts_with = "backup")]
    at: Option<Timestamp>,
    /// Use this backup. To roll back a restore, give that restore's id
    #[arg(long, value_name = "ID")]
    backup: Option<BackupId>,
    /// Use this file: from download or etcdctl, or kops's etcd.backup.gz. The work is done here, as with --local
    #[arg(long, value_name = "PATH", value_parser = absolute_path, conflicts_with_all = ["at", "backup", "copy", "id"])]
    pub file: Option<String>,
    /// Copy the volumes from their snapshots as they are, unchecked. Afterwards, all nodes must be replaced
    #[arg(long)]
    copy: bool,
    /// Create the volumes of a member in this availability zone, for example a=eu-west-2a
    #[arg(long, value_name = "MEMBER=ZONE", value_parser = member_and_zone)]
    zone: Vec<(String, String)>,
    /// Encrypt the new volumes with this KMS key
    #[arg(long, value_name = "KEY")]
    kms_key: Option<String>,
    /// Apply this plan, or resume this restore
    #[arg(long, value_parser = restore_id, conflicts_with_all = ["at", "backup", "copy", "zone", "kms_key"])]
    id: Option<RestoreId>,
    /// Only show the plan
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Restore without asking
    #[arg(long, short)]
    yes: bool,
}

fn member_and_zone(text: &str) -> Result<(String, String), &'static str> {
    let (member, zone) = text.split_once('=').ok_or("expected a member and its zone, for example a=eu-west-2a")?;
    Ok((member.to_owned(), zone.to_owned()))
}

pub async fn run(arguments: Arguments, client: &Client<'_>) -> Result<Exit, Failure> {
    let ui = client.ui;
    client.if_interrupted.set("This command has changed nothing.");
    if let Some(at) = arguments.at {
        let time = with_age(at, Timestamp::now());
        ui.note(&format!("Looking for the state at {time}."));
    }
    if arguments.file.is_some() {
        client.check_stack_is_idle(&arguments.of.cluster).await?;
    }
    let only_shows = arguments.dry_run || !arguments.yes && !ui.can_ask();
    client.will_apply.set(!only_shows);
    let mut offered = if let Some(id) = &arguments.id {
        named(&arguments.of.cluster, id, client).await?
    } else {
        let what = "Reading the backup, and making a plan";
        let plan = plan_or_unfinished(&arguments, client);
        client.during(what, plan).await?
    };
    // If the restore stops, its status must have the command that resumes it.
    client.will_apply.set(false);
    let can_be_applied = offered.stage == Stage::Planned && offered.problem.is_none() || offered.stage.is_unfinished();
    if !can_be_applied {
        if let (Stage::Planned, Some(kind), Some(problem)) = (offered.stage, offered.problem_type, &offered.problem) {
            return Err(Failure::verbatim(kind, problem.clone()));
        }
        ui.status(&offered);
        return Ok(watch::exit_code(&offered));
    }
    if offered.stage == Stage::Planned {
        warn_or_refuse_if_unfinished(&mut offered, arguments.yes, client).await?;
    }
    // A job that is run again must not discard the changes since its first restore. With `--id`, it means this plan.
    if let Some(at) = offered.already_restored_at.filter(|_| arguments.yes && arguments.id.is_none()) {
        let message = advice!(
            "{} was already restored, at {}, so --yes is refused for 24 hours. Nothing has been changed. To restore it \
             anyway, leave out --yes, and answer the question.",
            offered.cluster,
            utc(at)
        );
        return Err(Failure::new(ErrorKind::AlreadyRestored, message));
    }
    if let Some(why) = offered.held_because.as_ref().filter(|_| arguments.yes && arguments.id.is_none()) {
        // The plan has left out the command that applies it.
        ui.status(&named(&offered.cluster, &offered.restore_id, client).await?);
        ui.note(&format!("\nThe restore has not begun, because {why}. Read the plan before you apply it."));
        return Ok(Exit::Failed);
    }
    if only_shows {
        ui.status(&offered);
        if arguments.id.is_some() && !arguments.dry_run {
            ui.note("\nNothing was done, because there is no terminal to ask you. In a script, add --yes.");
        }
        return Ok(Exit::Success);
    }

    if arguments.yes {
        ui.preview(&offered);
        ui.note(if offered.stage == Stage::Planned { "" } else { "\nThis command resumes it now.\n" });
    } else {
        ui.describe(&offered);
        let purpose = if offered.stage == Stage::Planned { "To restore" } else { "To resume this restore" };
        ui.confirm(purpose, &offered.cluster).await?;
    }
    // The stack may have begun a restore since the plan.
    if offered.options.contains_key("file") {
        client.check_stack_is_idle(&offered.cluster).await?;
    }
    let status = watch::apply(&offered, client).await?;
    ui.note("");
    ui.status(&status);
    Ok(watch::exit_code(&status))
}

/// Keeps a plan from replacing a restore unnoticed. With `--local`, the plan doesn't know the stack's record.
///
/// People add `--local` if the stack doesn't work, so this doesn't wait long for it.
async fn warn_or_refuse_if_unfinished(plan: &mut Status, is_unasked: bool, client: &Client<'_>) -> Result<(), Failure> {
    let event = Event::new(Action::Status, &plan.cluster);
    if client.shell().is_local
        && !plan.options.contains_key("file")
        && let Ok(answer) = timeout(ANSWERED_WITHIN, client.unfinished_in_stack(&plan.cluster)).await
        && let Some(other) = answer?
    {
        let shell = client.aws.shell();
        if is_unasked {
            refuse_if_at_work(&other, &shell)?;
        }
        let Status { restore_id: id, started_by, backup, .. } = other;
        // If that restore has volumes, the plan has named it without these details.
        plan.warnings.retain(|warning| *warning != Warning::TakesOver(id.clone()).text(&event, &shell));
        let warning = Warning::Unfinished { id, started_by, backup: backup.id, backup_at: backup.at };
        plan.warnings.insert(0, warning.text(&event, &shell));
        plan.text = format!("Warning: {}\n\n{}", plan.warnings[0], plan.text);
    }
    if !is_unasked {
        return Ok(());
    }
    match watch::repeat_if_lost(&event, client).await {
        Err(failure) if failure.is(ErrorKind::RestoreNotFound) => {}
        latest => refuse_if_at_work(&latest?, &client.shell())?,
    }
    refuse_if_elsewhere(plan, client).await
}

/// Like [`refuse_if_at_work`], for the restores that the plan only knows by their volumes.
async fn refuse_if_elsewhere(plan: &Status, client: &Client<'_>) -> Result<(), Failure> {
    for id in &plan.other_restores {
        let status = json!(Event::with_id(Action::Status, &plan.cluster, id));
        // With `--local`, it may be one of the stack, which knows whether it has stopped.
        let Ok(Ok(Some(of_stack))) = timeout(ANSWERED_WITHIN, client.status_in_stack(&status)).await else {
            let message = advice!(
                "--yes doesn't replace the restore {id}, which may still be at work with --local or on another \
                 computer. Ask who has begun it. To replace it anyway, leave out --yes, and answer the question."
            );
            return Err(Failure::new(ErrorKind::RestoreInProgress, message));
        };
        refuse_if_at_work(&of_stack, &client.aws.shell())?;
    }
    Ok(())
}

/// `--yes` agrees to a plan that nobody has read, so it must not end the restore of a colleague.
fn refuse_if_at_work(other: &Status, shell: &Shell) -> Result<(), Failure> {
    // The state of the cluster is only missing while somebody works on the restore.
    if other.progress.is_none() || other.cluster_state.is_some() {
        return Ok(());
    }
    let status = shell.with_place(ShellCommand::new("etcd-backup status").arg(&other.cluster));
    let cancel = advice!("To cancel it:").command(shell.etcd_backup("cancel", &other.cluster));
    let message =
        advice!("--yes doesn't replace a restore that is making progress. {}\n\nTo follow it:", other.summary)
            .command(status.words("--watch"))
            .then(if other.stage == Stage::CreatingVolumes { cancel } else { "It is too late to cancel it.".into() })
            .then("To replace it anyway, leave out --yes, and answer the question.");
    Err(Failure::new(ErrorKind::RestoreInProgress, message))
}

/// The status of a plan or a restore.
async fn named(cluster: &ClusterName, id: &RestoreId, client: &Client<'_>) -> Result<Status, Failure> {
    let event = Event::with_id(Action::Status, cluster, id);
    let status: Status = client.send(&event).await?;
    if status.is_drill {
        return Err(Problem::IsDrill(id.clone()).error(&event, &client.shell()).into());
    }
    Ok(status)
}

/// A new plan, unless the same command was interrupted. Then this is the status of its restore.
///
/// If that has stopped with a problem while the old etcd may still run, it is only resumed if a new plan has the same
/// backup. `--dry-run` makes no difference, so that it shows what `--yes` does.
async fn plan_or_unfinished(arguments: &Arguments, client: &Client<'_>) -> Result<Status, Failure> {
    let cluster = &arguments.of.cluster;
    let event = Event {
        at: arguments.at,
        backup: arguments.backup.clone(),
        file: arguments.file.clone(),
        copy: arguments.copy,
        zones: arguments.zone.iter().cloned().collect(),
        kms_key_id: arguments.kms_key.clone(),
        ..Event::new(Action::Plan, cluster)
    };
    let can_resume =
        |latest: &Status| latest.stage.is_unfinished() && latest.problem_type != Some(ErrorKind::PlanOutdated);
    let mut unfinished = match client.send::<Status>(&Event::new(Action::Status, cluster)).await {
        Err(failure) if failure.is(ErrorKind::RestoreNotFound) || failure.is_lost_response() => None,
        latest => Some(latest?).filter(can_resume),
    };
    let may_be_outdated = |status: &Status| status.problem.is_some() && status.stage < Stage::StartingEtcd;
    if let Some(same) = unfinished.take_if(|status| status.options == event.options() && !may_be_outdated(status)) {
        return Ok(same);
    }
    let plan = watch::repeat_if_lost(&event, client).await?;
    // `--at 90m` means a later time in each run.
    let choices = |status: &Status| {
        let mut options = status.options.clone();
        options.remove("at");
        (status.backup.clone(), options)
    };
    let same = unfinished.filter(|unfinished| choices(unfinished) == choices(&plan));
    Ok(same.unwrap_or(plan))
}
