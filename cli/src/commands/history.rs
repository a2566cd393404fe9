//! `etcd-backup history`

use clap::Args;
use etcd_backup_backups::timeline::{LastState, Timeline, TimelineStep};
use etcd_backup_core::format::{sanitize, to_the_second, with_age};
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::shell::ShellCommand;
use etcd_backup_kubernetes::compare::{Change, Filter, Verb};
use etcd_backup_kubernetes::key::Key;
use etcd_backup_kubernetes::selection::Survey;
use etcd_backup_kubernetes::stamps::Stamps;
use etcd_backup_kubernetes::undelete::namespace_key;
use etcd_data::ReadError;
use jiff::{SignedDuration, Timestamp};

use crate::args::{ClusterArgs, ResourceArgs};
use crate::error::{Exit, Failure};
use crate::reader::{Cluster, Offers, Reader};
use crate::span::{Span, late_start};
use crate::ui::changes::{ChangeOrigin, Covered, Details, Extra};

/// If the newest backup is younger than this and has changes, `history` doesn't advise taking another.
const JUST_TAKEN: SignedDuration = SignedDuration::from_mins(5);

#[derive(Args)]
pub struct Arguments {
    #[command(flatten)]
    of: ClusterArgs,
    #[command(flatten)]
    which: ResourceArgs,
    #[command(flatten)]
    span: Span,
    #[command(flatten)]
    details: Details,
}

pub async fn run(arguments: Arguments, reader: &Reader<'_>) -> Result<Exit, Failure> {
    let Arguments { of: ClusterArgs { cluster: name }, which, span, details } = &arguments;
    let ui = reader.ui;
    let filter = details.filter(which.selection());
    span.check();
    let command = span.add_to(which.add_to(ShellCommand::new("etcd-backup history").arg(name)));
    let offers = Offers::several_backups(details.add_to(command), name, which);
    let mut cluster = reader.cluster(name, offers).await?;

    let mut changes = Vec::new();
    let mut survey = Survey::new(&filter.selection);
    let (timeline, last) = span
        .walk(&mut cluster, |step| {
            changes.extend(changes_in(&step, name, &filter, details)?);
            step.survey(&mut survey)
        })
        .await?;
    if timeline.from < timeline.to {
        reader.check(&survey)?;
    }
    filter.fold_history(&mut changes);

    let Timeline { from, to, .. } = timeline;
    ui.note(&format!("From {} to {}", to_the_second(from), with_age(to, Timestamp::now())));
    let times = changes.iter().filter_map(|(_, extra)| Some(extra.origin.as_ref()?.when));
    let width = times.map(|when| when.to_string().len()).max().unwrap_or(0);
    let is_empty = changes.is_empty();
    details.print(changes.into_iter().map(Ok), Some(Covered { from, to, width }), &filter, ui)?;
    if is_empty && from < to {
        match &filter.selection.namespace {
            Some(name) if !has_namespace(last, name)? => {
                ui.note(&format!("No changes. The backups have no namespace {}.", sanitize(name)));
            }
            _ => details.say_no_changes(ui),
        }
    } else if is_empty {
        ui.note("The changes in this time are unknown, because there aren't backups from both before and after it.");
    }
    if let Some(text) = late_start(&timeline, &cluster) {
        ui.note(&text);
    }
    span.explain(&timeline, &cluster);
    if let Some(end) = span.end_of_logs(&timeline) {
        offer_backup(end, is_empty, &cluster);
    }
    Ok(Exit::Success)
}

fn has_namespace(state: LastState, name: &str) -> Result<bool, ReadError> {
    let wanted = namespace_key(name);
    let is_wanted = |key: &[u8]| key == wanted;
    Ok(!state.database(&is_wanted)?.live(&is_wanted)?.is_empty())
}

/// The changes of a step that are worth showing.
fn changes_in(
    step: &TimelineStep,
    cluster: &ClusterName,
    filter: &Filter,
    details: &Details,
) -> Result<Vec<(Change, Extra)>, ReadError> {
    let mut found = Vec::new();
    step.for_each_change(&|key| filter.may_show(key), |stored| {
        let [old, new] = stored.values();
        let Some(change) = Key::parse(stored.key).and_then(|key| filter.change(&key, old, new)) else {
            return Ok(());
        };
        let [old, new] = [old, new].map(|side| side.map_or_default(Stamps::of));
        // Between two backups, several programs may have changed an object.
        let by = new.manager_since(&old).filter(|_| change.change != Verb::Deleted && stored.revision.is_some());
        let origin = Some(ChangeOrigin { when: stored.when, revision: stored.revision, by });
        let patch = details.patch(filter, &change, || Ok(stored.versions))?;
        found.push((change, Extra { origin, patch }));
        Ok(())
    })?;
    match *step {
        TimelineStep::Log { .. } => {}
        // Deletions come first, because a namespace may have been created again.
        TimelineStep::Compared(..) => found.sort_by(|(one, _), (other, _)| {
            let is_other = |change: &Change| change.change != Verb::Deleted;
            (is_other(one), one.order()).cmp(&(is_other(other), other.order()))
        }),
        TimelineStep::Restored(when) => {
            let origin = Some(ChangeOrigin { when, revision: None, by: None });
            found.push((Change::restored(cluster.as_str()), Extra { origin, patch: None }));
        }
    }
    Ok(found)
}

/// Says how to see each change after the end of the last log.
///
/// If no change was found, this also does so right after a backup: the person may have deleted something a moment ago.
fn offer_backup(end: Timestamp, is_empty: bool, Cluster { client, catalog, .. }: &Cluster) {
    let is_being_taken = catalog.backups.all.iter().any(|backup| backup.is_pending && backup.at > end);
    if (is_empty || end + JUST_TAKEN < Timestamp::now()) && catalog.has_volumes && !is_being_taken {
        let why = if is_empty {
            "For a later deletion or change, take a snapshot, and try again:"
        } else {
            "A new snapshot has etcd's log, with each of the latest changes. To take one:"
        };
        client.ui.note(&format!("{why}\n{}", client.shell().etcd_backup("backup", &catalog.cluster)));
    }
}
