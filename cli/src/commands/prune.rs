//! `etcd-backup prune`
//!
//! It always runs here, with the person's own credentials, so that no function needs the right to delete a backup of etcd.

use std::cell::Cell;

use clap::Args;
use etcd_backup_aws::ec2;
use etcd_backup_backups::prune::{self, Item, Leftovers, PruneReason, Recorded, Refusal, Request, Resource};
use etcd_backup_backups::{Catalog, select};
use etcd_backup_core::advice::advice;
use etcd_backup_core::backup::{Accepted, Backup, BackupError, Selector, Verification};
use etcd_backup_core::cluster::{Volume, has_etcd_tag};
use etcd_backup_core::error::{AwsError, ErrorKind};
use etcd_backup_core::event::{Action, Event};
use etcd_backup_core::format::{count, short_list, utc};
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::response::Status;
use etcd_backup_core::shell::{Shell, ShellCommand};
use etcd_backup_core::state::ClusterState;
use etcd_backup_core::state_store::{Keys, ListedKeys};
use itertools::Itertools;
use jiff::{Span, SpanRelativeTo, Timestamp};
use serde_json::{Value, json};

use crate::args::ClusterArgs;
use crate::client::{Client, Function};
use crate::error::{Exit, Failure};
use crate::ui::table;

#[derive(Args)]
pub struct Arguments {
    #[command(flatten)]
    of: ClusterArgs,
    /// Keep all that is newer than this, for example 30d or 12h. By default, what a restore leaves stays for 14d
    #[arg(long, value_name = "AGE", value_parser = age)]
    older_than: Option<Age>,
    /// The cluster was deleted, so also delete its last backups
    #[arg(long)]
    deleted: bool,
    /// Only show what would be deleted
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Delete without asking
    #[arg(long, short)]
    yes: bool,
}

#[derive(Clone)]
struct Age {
    /// As the person has typed it.
    text: String,
    /// The time that is this long ago.
    since: Timestamp,
}

fn age(text: &str) -> Result<Age, &'static str> {
    let span = text.parse::<Span>().ok().filter(|span| !span.is_negative() && !text.contains(':'));
    // People mean months by 3m. As minutes, it would delete the rollback of yesterday's restore.
    let has_m = text.split(|c: char| !c.is_alphabetic()).any(|unit| unit == "m");
    let span = span.filter(|span| !has_m || span.get_hours() > 0);
    let duration = span.and_then(|span| span.to_duration(SpanRelativeTo::days_are_24_hours()).ok());
    let since = duration.and_then(|duration| Timestamp::now().checked_sub(duration).ok());
    Ok(Age {
        text: text.to_owned(),
        since: since.ok_or("expected an age in hours, days or weeks, like 12h, 30d or 4w. For 3 months, write 90d")?,
    })
}

impl Arguments {
    /// The same command, without `--dry-run` and `--yes`.
    fn command(&self, is_deleted: bool, shell: &Shell) -> ShellCommand {
        let prune = ShellCommand::new("etcd-backup prune").arg(&self.of.cluster);
        let age = self.older_than.as_ref().map(|age| &age.text);
        shell.with_place(prune.optional("--older-than", age).flag("--deleted", is_deleted))
    }
}

/// What one look at the cluster has found.
struct Plan {
    delete: Vec<Item>,
    keep: Vec<Item>,
    /// The good backup that is newer than all that is deleted. `None` for a deleted cluster.
    backup: Option<Backup>,
    etcd_volumes: Vec<Volume>,
    /// Why snapshots of root volumes are kept that might otherwise go.
    lack: Option<AwsError>,
}

pub async fn run(arguments: Arguments, client: &Client<'_>) -> Result<Exit, Failure> {
    let (ui, cluster) = (client.ui, &arguments.of.cluster);
    client.if_interrupted.set("Nothing was deleted.");
    // Both looks use the same time, so that no retention ends between them.
    let request = Request {
        cluster: cluster.clone(),
        now: Timestamp::now(),
        before: arguments.older_than.as_ref().map(|age| age.since),
        is_deleted: arguments.deleted,
        only: None,
    };
    let plan = client.during("Reading the backups", make_plan(&request, &arguments, client)).await?;
    let mut text = plan.text(cluster);
    let again = arguments.command(arguments.deleted, &client.local_shell());
    if plan.delete.is_empty() || arguments.dry_run || !arguments.yes && !ui.can_ask() {
        if !plan.delete.is_empty() {
            text += &format!("\n\nNothing has been deleted. To delete them:\n{again}");
            // No printed line deletes the last backups of a cluster without the question.
            text += if ui.can_ask() || arguments.deleted { "" } else { " --yes" };
        }
        ui.result(&plan.response(cluster, &[], &[], &text), &text);
        return Ok(Exit::Success);
    }

    ui.beside_result(&text);
    if !arguments.yes {
        ui.confirm("To delete them", cluster).await?;
    }
    let fresh = client.during("Looking at the cluster again", make_plan(&request, &arguments, client)).await?;
    if (&fresh.delete, &fresh.etcd_volumes) != (&plan.delete, &plan.etcd_volumes) {
        let message =
            advice!("Nothing was deleted, because the cluster has changed meanwhile. Try again:").command(again);
        return Err(Failure::new(ErrorKind::PlanOutdated, message));
    }

    client.if_interrupted.set("Not everything was deleted. To finish, run the same command again.");
    let (deleted, failed) = delete(&plan.delete, client).await;
    let mut text = format!("Deleted {} of {cluster}.", amount(deleted.iter().copied()));
    for (_, same) in failed.iter().into_group_map_by(|(_, error)| &error.code).into_iter().sorted_by_key(|it| it.0) {
        text += &format!("\n\nNot deleted: {}\n{}", same.iter().map(|(id, _)| id).join(" "), same[0].1);
    }
    text.extend(plan.lack.iter().map(held));
    if !failed.is_empty() {
        text += &format!("\n\n{}", advice!("When that is solved, try again:").command(again).topic("costs"));
    }
    ui.note("");
    ui.result(&plan.response(cluster, &deleted, &failed, &text), &text);
    Ok(Exit::Failed.when(!failed.is_empty()))
}

/// Reads the cluster, and as many backups as the decision asks for.
async fn make_plan(request: &Request, arguments: &Arguments, client: &Client<'_>) -> Result<Plan, Failure> {
    let (aws, cluster) = (&client.aws, &arguments.of.cluster);
    let (plan, shell) = (Event::new(Action::Plan, cluster), client.local_shell());
    let failure = |error: BackupError| Failure::from(error.error(&plan.request(&shell)));

    let mut catalog = Catalog::new(aws, client.settings().await?, cluster).await.map_err(failure)?;
    let has_unfinished_restore = has_unfinished_restore(cluster, client).await?;
    let of_stack = client.list_in_stack(cluster).await;
    // `--local` works without the stack, but doesn't overrule it.
    let counts = of_stack.has_answered() || !shell.is_local;
    catalog.backups.accepted = match of_stack.record(|it| &it.accepted) {
        Err(_) if counts => Some(Accepted::unreadable()),
        _ => client.accepted_in(&of_stack).or(catalog.backups.accepted),
    };
    let promised = match of_stack.record(|it| &it.promised) {
        Err(why) if request.keeps_promises() && counts => {
            let message =
                advice!("Nothing of {cluster} is deleted, because the stack can't say which snapshots must stay:");
            return Err(Failure::new(ErrorKind::AwsError, message.then(why)));
        }
        promised => promised.ok().flatten().unwrap_or_default(),
    };
    if shell.state.is_none() {
        catalog.state_store.keys = match of_stack.record(|it| &it.keys_written_at) {
            Ok(Some(written_at)) => Keys::Listed(ListedKeys { written_at, ..ListedKeys::default() }),
            Err(why) if counts => Keys::Unlisted(AwsError::permanent("asking the stack for the keys", why.to_string())),
            _ => Keys::NoStateStore,
        };
    }
    // The chosen backup is still read here, because the deletions rely on it.
    for (id, metadata) in of_stack.record(|it| &it.newest).ok().flatten().unwrap_or_default() {
        catalog.backups.known.entry(id).or_insert(Verification::Good(metadata));
    }
    let leftovers = Leftovers::read(&catalog, &etcd_backup_aws::locks::all(&client.aws).await?).await?;
    let chosen = if request.is_deleted {
        Ok(None)
    } else {
        select::choose(&mut catalog, &Selector::Latest).await.map(|choice| Some(choice.opened.backup))
    };
    let recorded = Recorded { has_unfinished_restore, promised };
    let backup = chosen.as_ref().ok().and_then(Option::as_ref);
    match (leftovers.judge(&mut catalog, request, &recorded, backup).await.map_err(failure)?, &chosen) {
        (Err((Refusal::NoGoodBackup, _)), Err(error)) => {
            Err(failure(error.clone()).after("Nothing is deleted without a good backup."))
        }
        (Err((refusal, state)), _) => Err(refused(refusal, &state, arguments, client)),
        (Ok(items), _) => {
            let is_held = items.iter().any(|item| item.reason == PruneReason::KeysUnknown);
            let lack = prune::keys_written_at(&catalog).err().filter(|_| is_held).cloned();
            let (delete, keep) = items.into_iter().partition(Item::is_deleted);
            let of_etcd = leftovers.volumes.into_iter().filter(|volume| has_etcd_tag(&volume.tags));
            let etcd_volumes = of_etcd.sorted_by_key(|volume| volume.id.clone()).collect();
            Ok(Plan { delete, keep, backup: backup.cloned(), etcd_volumes, lack })
        }
    }
}

/// Asks the stack, and the file on this computer. With `--local`, the stack needn't answer.
async fn has_unfinished_restore(cluster: &ClusterName, client: &Client<'_>) -> Result<bool, Failure> {
    let is_unfinished = |response: Result<Option<Status>, Failure>| match response {
        Ok(status) => Ok(status.is_some_and(|status| status.stage.is_unfinished())),
        Err(failure) if failure.is(ErrorKind::RestoreNotFound) => Ok(false),
        Err(failure) => Err(failure),
    };
    let status = json!(Event::new(Action::Status, cluster));
    let of_stack = match is_unfinished(client.status_in_stack(&status).await) {
        Err(_) if client.local_shell().is_local => false,
        answer => answer?,
    };
    let read = |response| Function::Restore.read(response);
    Ok(of_stack || is_unfinished(client.handle_here(Function::Restore, status).await.and_then(read))?)
}

fn refused(refusal: Refusal, state: &ClusterState, arguments: &Arguments, client: &Client<'_>) -> Failure {
    let (cluster, shell) = (&arguments.of.cluster, &client.local_shell());
    let elsewhere = match state {
        ClusterState::Deleted(deletion) => deletion.other_region(),
        _ => None,
    };
    let (kind, why) = match (&refusal, elsewhere) {
        (Refusal::Deleted, Some(region)) => {
            let there = Shell { region: region.to_string(), ..shell.clone() };
            (
                ErrorKind::ClusterNotFound,
                advice!("it is in {region}. Try again there:").command(arguments.command(false, &there)),
            )
        }
        (Refusal::NotInUse, _) => (
            ErrorKind::InvalidEvent,
            advice!("{refusal} {} To see what to do:", state.text()).command(shell.audit(Some(cluster))),
        ),
        (Refusal::Deleted, _) => (
            ErrorKind::InvalidEvent,
            advice!("only its last backups are left in {}. If you never want it back, add --deleted:", shell.region)
                .command(arguments.command(true, shell)),
        ),
        (Refusal::NotDeleted, _) => (ErrorKind::InvalidEvent, advice!("{refusal} {}", state.text())),
        (Refusal::RestoreUnfinished, _) => (
            ErrorKind::RestoreInProgress,
            advice!("{refusal} To see how far it is:").command(shell.etcd_backup("status", cluster)),
        ),
        (Refusal::VolumeWaits(volume), _) => (ErrorKind::RestoreInProgress, shell.volume_waits(cluster, volume)),
        (Refusal::NoGoodBackup, _) => (ErrorKind::NoBackup, advice!("{refusal}")),
        (Refusal::AcceptedUnreadable, _) => {
            (ErrorKind::RecordUnreadable, advice!("{refusal} To see what to do:").command(shell.audit(Some(cluster))))
        }
        (Refusal::BackupTooOld(at), _) => (
            ErrorKind::NoBackup,
            advice!("that would delete data newer than its last good backup, from {}. First take a backup:", utc(*at))
                .command(shell.etcd_backup("backup", cluster)),
        ),
    };
    Failure::new(kind, advice!("Nothing of {cluster} is deleted, because").and(why).topic("costs"))
}

/// Deletes one after the other, and goes on if AWS refuses. Returns what is gone, and what AWS has refused.
async fn delete<'a>(items: &'a [Item], client: &Client<'_>) -> (Vec<&'a Resource>, Vec<(&'a Resource, AwsError)>) {
    let done = Cell::new(0);
    let work = async {
        let (mut deleted, mut failed) = (Vec::new(), Vec::new());
        for Item { id, waits_for_others, .. } in items {
            if *waits_for_others && !failed.is_empty() {
                break;
            }
            let answer = match id {
                Resource::Snapshot(id) => ec2::delete_snapshot(&client.aws, id).await,
                Resource::Volume(id) => ec2::delete_volume(&client.aws, id).await,
            };
            match answer {
                Ok(()) => deleted.push(id),
                Err(error) => failed.push((id, error)),
            }
            done.set(done.get() + 1);
        }
        (deleted, failed)
    };
    client.ui.counting("Deleting", || (done.get(), items.len()), work).await
}

impl Plan {
    fn text(&self, cluster: &ClusterName) -> String {
        let mut text = match self.delete.as_slice() {
            [] => format!("{cluster} has nothing to delete."),
            all => format!("Plan to delete {} of {cluster}.", amount(all.iter().map(|item| &item.id))),
        };
        let rows = [rows("Delete", &self.delete), rows("Keep", &self.keep)].concat();
        if !rows.is_empty() {
            text += &format!("\n\n{}", table(&rows));
        }
        text.extend(self.lack.iter().map(held));
        let Some(newest) = self.delete.iter().map(|item| item.at).max() else {
            return text;
        };
        text += &format!("\n\nThe newest item to delete is from {}.\n", utc(newest));
        text += &match &self.backup {
            Some(Backup { id, at, .. }) => format!("A good backup from {} stays: {id}", utc(*at)),
            None => "The cluster was deleted, so these are its last backups. Without them, and without the private \
                     keys in them, it may never come back."
                .to_owned(),
        };
        if self.delete.iter().any(|item| matches!(item.reason, PruneReason::Replaced | PruneReason::Rollback)) {
            text += "\nYou can then no longer roll back the restores that have replaced these volumes.";
        }
        text
    }

    fn response(
        &self,
        cluster: &ClusterName,
        deleted: &[&Resource],
        failed: &[(&Resource, AwsError)],
        text: &str,
    ) -> Value {
        json!({
            "cluster": cluster,
            "backup": self.backup.as_ref().map(|backup| &backup.id),
            "delete": self.delete,
            "keep": self.keep,
            "deleted": deleted,
            "failed": failed.iter().map(|(id, error)| json!({"id": id, "error": error.to_string()})).collect_vec(),
            "text": text,
        })
    }
}

fn held(error: &AwsError) -> String {
    format!("\n\nThe snapshots of root volumes stay, because {error}")
}

/// A row for each reason. The few snapshots that are kept as an exception are named.
fn rows(label: &str, items: &[Item]) -> Vec<Vec<String>> {
    let by_reason = items.iter().map(|item| (item.reason, &item.id)).into_group_map();
    let row = |(index, (reason, ids)): (usize, (PruneReason, Vec<&Resource>))| {
        let why = match reason {
            PruneReason::OtherCluster | PruneReason::NewestRoot | PruneReason::Keys => {
                format!("{reason}: {}", short_list(&ids, 3))
            }
            _ => reason.to_string(),
        };
        vec![format!("  {}", if index == 0 { label } else { "" }), amount(ids), why]
    };
    by_reason.into_iter().sorted().enumerate().map(row).collect()
}

/// `114 snapshots and 6 volumes`
fn amount<'a>(ids: impl IntoIterator<Item = &'a Resource>) -> String {
    let (volumes, snapshots): (Vec<_>, Vec<_>) = ids.into_iter().partition(|id| matches!(id, Resource::Volume(_)));
    match (snapshots.len(), volumes.len()) {
        (snapshots, 0) => count(snapshots, "snapshot"),
        (0, volumes) => count(volumes, "volume"),
        (snapshots, volumes) => format!("{} and {}", count(snapshots, "snapshot"), count(volumes, "volume")),
    }
}
