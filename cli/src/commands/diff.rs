//! `etcd-backup diff`

use clap::Args;
use etcd_backup_backups::timeline::Difference;
use etcd_backup_core::shell::ShellCommand;
use etcd_backup_kubernetes::compare::{Change, Filter};
use etcd_backup_kubernetes::key::Key;
use etcd_backup_kubernetes::selection::{Selection, Survey};
use etcd_data::ReadError;
use etcd_data::database::Database;

use crate::args::{FileOrCluster, Moment, ResourceArgs, wrong_usage};
use crate::error::{Exit, Failure};
use crate::reader::{Offers, Purpose, Reader, State};
use crate::ui::changes::{Details, Extra};

#[derive(Args)]
#[command(override_usage = "etcd-backup diff CLUSTER --from <TIME|ID> [OPTIONS] [KINDS [NAMES]...]\n       \
                      etcd-backup diff FILE FILE [OPTIONS] [KINDS [NAMES]...]")]
pub struct Arguments {
    /// A kops cluster, or the paths of two files with a / in them
    #[arg(value_parser = FileOrCluster::parse)]
    source: FileOrCluster,
    #[command(flatten)]
    which: ResourceArgs,
    /// The earlier backup: its id, or a time such as '90m ago'
    #[arg(long, value_name = "TIME", value_parser = Moment::parse)]
    from: Option<Moment>,
    /// The later backup: its id or a time. The default is the newest
    #[arg(long, value_name = "TIME", value_parser = Moment::parse)]
    to: Option<Moment>,
    #[command(flatten)]
    details: Details,
}

pub async fn run(mut arguments: Arguments, reader: &Reader<'_>) -> Result<Exit, Failure> {
    let (selection, before, after) = open(&mut arguments, reader).await?;
    let ui = reader.ui;
    let details = &arguments.details;
    let filter = details.filter(selection);
    ui.note(&format!("From {}\nto   {}", before.name, after.name));
    if let (Some(before), Some(after)) = (&before.backup, &after.backup)
        && before.at > after.at
    {
        ui.warning("--from is later than --to, so what was deleted is shown as created.");
    }
    let databases = [&*before.database, &*after.database];
    let mut survey = Survey::new(&filter.selection);
    databases.into_iter().try_for_each(|database| survey.add_database(database))?;
    reader.check(&survey)?;
    let mut changes = compare(databases, &filter)?;
    changes.sort_unstable_by(|(one, _), (other, _)| one.order().cmp(&other.order()));
    filter.fold(&mut changes);
    if changes.is_empty() {
        details.say_no_changes(ui);
    }
    let items = changes.into_iter().map(|(change, difference)| {
        let patch = details.patch(&filter, &change, || difference.read(databases))?;
        Ok((change, Extra { origin: None, patch }))
    });
    details.print(items, None, &filter, ui)?;
    Ok(Exit::Success)
}

/// Opens both sides. It also reads the selection, because a second file takes the place of the kinds.
async fn open(arguments: &mut Arguments, reader: &Reader<'_>) -> Result<(Selection, State, State), Failure> {
    let which = &mut arguments.which;
    match (&arguments.source, &arguments.from, arguments.to.take()) {
        (FileOrCluster::Cluster(name), Some(from), to) => {
            let selection = which.selection();
            let to = to.unwrap_or_default();
            let command = which
                .add_to(ShellCommand::new("etcd-backup diff").arg(name))
                .optional("--from", from.value())
                .optional("--to", to.value());
            let offers = Offers::several_backups(arguments.details.add_to(command), name, which);
            let cluster = &mut reader.cluster(name, offers).await?;
            let before = cluster.open(from, Purpose::Look(selection.clone())).await?;
            Ok((selection.clone(), before, cluster.open(&to, Purpose::Look(selection)).await?))
        }
        (FileOrCluster::File(earlier), None, None) => {
            let Some(Ok(FileOrCluster::File(later))) = which.kinds.as_deref().map(FileOrCluster::parse) else {
                wrong_usage("expected the paths of two files, for example ./before.db ./after.db")
            };
            which.kinds = (!which.names.is_empty()).then(|| which.names.remove(0));
            let selection = which.selection();
            let (before, after) = reader.open_files(earlier, &later).await?;
            Ok((selection, before, after))
        }
        (FileOrCluster::Cluster(_), None, _) => wrong_usage(
            "expected a cluster with --from TIME or --from ID, or two paths with a /, for example ./before.db \
             ./after.db",
        ),
        (FileOrCluster::File(_), ..) => {
            wrong_usage("--from and --to are for a cluster. To compare files, name two of them")
        }
    }
}

fn compare(databases: [&Database; 2], filter: &Filter) -> Result<Vec<(Change, Difference)>, ReadError> {
    let mut changes = Vec::new();
    for difference in Difference::between(databases, &|key| filter.may_show(key))? {
        let [old, new] = difference.read(databases)?.map(|version| Some(version?.stored));
        let change = Key::parse(&difference.key).and_then(|key| filter.change(&key, old.as_deref(), new.as_deref()));
        changes.extend(change.map(|change| (change, difference)));
    }
    Ok(changes)
}
