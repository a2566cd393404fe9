//! `etcd-backup history`

use std::ops::RangeInclusive;

use clap::Args;
use etcd_backup_backups::catalog::Catalog;
use etcd_backup_backups::replay::Replay;
use etcd_backup_backups::walk::{Gap, Walk, newest_snapshot_at};
use etcd_backup_core::command::{Command, Commands};
use etcd_backup_core::event::{Action, Event};
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::text::with_age;
use etcd_backup_core::warning::NoReplay;
use etcd_backup_kubernetes::compare::{Change, Filter, Verb, Version};
use etcd_backup_kubernetes::key::Key;
use etcd_backup_kubernetes::stamps::Stamps;
use etcd_data::ReadError;
use jiff::{SignedDuration, Timestamp};

use super::changes::{Details, Item, Origin};
use super::cluster_name;
use crate::source::{Reader, Which, wrong_usage};
use crate::ui::Ui;
use crate::{Exit, Failure, time};

const DEFAULT_SPAN: SignedDuration = SignedDuration::from_hours(1);

#[derive(Args)]
pub struct Arguments {
    /// The name of the kops cluster
    #[arg(value_parser = cluster_name)]
    cluster: ClusterName,
    #[command(flatten)]
    which: Which,
    /// Begin at this time. The default is an hour before the end
    #[arg(long, value_name = "TIME", value_parser = time::parse)]
    since: Option<Timestamp>,
    /// End at this time. The default is the newest snapshot
    #[arg(long, value_name = "TIME", value_parser = time::parse)]
    until: Option<Timestamp>,
    #[command(flatten)]
    details: Details,
}

/// Whoever has waited for `backup` needs no advice to run it.
const JUST_TAKEN: SignedDuration = SignedDuration::from_mins(5);

/// A change with its origin and its patch.
type Found = (Change, (Origin, Option<String>));

pub async fn run(arguments: Arguments, reader: &Reader<'_>, ui: &Ui) -> Result<Exit, Failure> {
    let (cluster, details) = (&arguments.cluster, &arguments.details);
    let (filter, now) = (
        details.filter(arguments.which.selection()?),
        Timestamp::now(),
    );
    let latest = arguments.until.map_or(now, |until| until.min(now));
    if arguments.since.is_some_and(|since| since > latest) {
        wrong_usage("--since must be in the past, and before --until");
    }
    let mut catalog = reader.catalog(cluster).await?;
    let account = reader.account().await;
    let commands = account.commands();
    let newest = newest_snapshot_at(&catalog)
        .filter(|at| arguments.until.is_none() && arguments.since < Some(*at));
    let until = newest.unwrap_or(latest);
    let hour_before = until.checked_sub(DEFAULT_SPAN).unwrap_or(Timestamp::MIN);
    let since = arguments.since.unwrap_or(hour_before);
    ui.note(&format!(
        "From {}\nto   {}",
        with_age(since, now),
        with_age(until, now)
    ));

    // Nobody knows what has happened in a gap, so the changes between gaps are folded apart.
    let mut spans: Vec<Vec<Found>> = Vec::new();
    let mut walk = Walk::new(&catalog, since, until);
    loop {
        let next = ui.during(
            "Replaying etcd's log",
            &account.aws,
            walk.next(&mut catalog),
        );
        let next = next
            .await
            .map_err(|problem| problem.error(&Event::new(Action::Plan, cluster), &commands));
        let Some((replay, from)) = next? else { break };
        spans.resize_with(walk.gaps.len() + 1, Vec::new);
        let seconds = from.as_second()..=until.as_second();
        spans[walk.gaps.len()].extend(changes(&replay, seconds, &filter, details)?);
    }
    for span in &mut spans {
        filter.fold_history(span);
    }
    let has_no_changes = !spans.is_empty() && spans.iter().all(Vec::is_empty);
    let items = spans
        .into_iter()
        .flatten()
        .map(|(change, (origin, patch))| {
            let origin = Some(origin);
            Ok(Item {
                change,
                origin,
                patch,
            })
        });
    details.print(items, &filter, ui)?;
    if has_no_changes {
        details.say_no_changes(ui);
    }
    for gap in &walk.gaps {
        explain(gap, &arguments.which, &catalog, &commands, ui);
    }
    let pending = catalog
        .backups
        .all
        .iter()
        .find(|backup| backup.is_pending && backup.at > until);
    if let Some(pending) = pending.filter(|_| newest.is_some()) {
        let why = NoReplay::Pending(pending.id.clone()).text(cluster, &commands);
        ui.warning(&format!("Later changes aren't shown. {why}"));
    } else if newest.is_some_and(|at| at + JUST_TAKEN < now) && catalog.has_volumes {
        let backup = commands.send(&Event::new(Action::Backup, cluster));
        ui.note(&format!("This ends with the newest completed snapshot. To see later changes, first run:\n{backup}"));
    }
    Ok(Exit::Success)
}

/// The changes that are worth showing. `seconds` count from 1970.
fn changes(
    Replay { history, clock, .. }: &Replay,
    seconds: RangeInclusive<i64>,
    filter: &Filter,
    details: &Details,
) -> Result<Vec<Found>, ReadError> {
    let mut found = Vec::new();
    for version in history.changes() {
        let (revision, at) = (version.revision, clock.time_of(version.revision));
        let key = Key::parse(&version.key)
            .filter(|key| seconds.contains(&at.as_second()) && filter.may_show(key));
        let Some(key) = key else { continue };
        let [old, new] = [history.previous(version), Some(version)].map(|side| {
            let side = side.filter(|side| !side.is_deletion())?;
            let revision = side.revision;
            Some(
                history
                    .value(side)
                    .map(|stored| Version { revision, stored }),
            )
        });
        let versions = [old.transpose()?, new.transpose()?];
        let [old, new] = versions
            .each_ref()
            .map(|side| Some(side.as_ref()?.stored.as_slice()));
        let Some(change) = filter.change(&key, old, new) else {
            continue;
        };
        let [old, new] = [old, new].map(|side| side.map(Stamps::of).unwrap_or_default());
        let by = new
            .manager_since(&old)
            .filter(|_| change.change != Verb::Deleted);
        let patch = details.patch(filter, &change, || Ok(versions))?;
        found.push((change, (Origin { at, revision, by }, patch)));
    }
    Ok(found)
}

/// Says why changes are missing, and how to compare the backups around that time.
fn explain(gap: &Gap, which: &Which, catalog: &Catalog, commands: &Commands, ui: &Ui) {
    let Gap { from, to, why } = gap;
    let Some(why) = why else {
        return ui.note(&format!(
            "Changes before {to:.0} are unknown, because there is no good backup from before then."
        ));
    };
    let why = why.text(&catalog.cluster, commands);
    let mut text = format!("The changes from {from:.0} to {to:.0} are not shown. {why}");
    let completed = catalog.backups.all.iter().filter(|one| !one.is_pending);
    let times = completed.map(|one| one.at);
    let before = times.clone().filter(|at| at <= from).max();
    if before.is_some() && times.clone().any(|at| at > *from) {
        let words = which.kinds.iter().chain(&which.names);
        let diff = words
            .fold(
                Command::new("etcd-backup diff").arg(&catalog.cluster),
                Command::arg,
            )
            .optional(
                "-n",
                which.namespace.as_ref().filter(|_| !which.all_namespaces),
            )
            .optional("--from", before)
            .optional("--to", times.filter(|at| at >= to).min());
        text += &format!(
            "\nTo compare the backups around that time:\n{}",
            commands.with_place(diff)
        );
    }
    ui.warning(&text);
}
