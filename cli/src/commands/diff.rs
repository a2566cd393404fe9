//! `etcd-backup diff`

use clap::Args;
use etcd_backup_core::ids::BackupId;
use etcd_backup_kubernetes::compare::{Change, Filter, Version};
use etcd_backup_kubernetes::key::Key;
use etcd_data::ReadError;
use etcd_data::database::{Database, Position};
use itertools::Itertools;
use jiff::Timestamp;

use super::changes::{Details, Item};
use crate::source::{Reader, Source, Which, wrong_usage};
use crate::ui::Ui;
use crate::{Exit, Failure, time};

#[derive(Args)]
#[command(
    override_usage = "etcd-backup diff CLUSTER --from <TIME|ID> [OPTIONS] [KINDS [NAMES]...]\n       \
                      etcd-backup diff FILE FILE [OPTIONS] [KINDS [NAMES]...]"
)]
pub struct Arguments {
    /// A kops cluster, or the paths of two files with a / in them
    #[arg(value_parser = Source::parse)]
    source: Source,
    #[command(flatten)]
    which: Which,
    /// The earlier backup: its id, or a time as for --at
    #[arg(long, value_name = "TIME", value_parser = Moment::parse)]
    from: Option<Moment>,
    /// The later backup: its id or a time. The default is the newest
    #[arg(long, value_name = "TIME", value_parser = Moment::parse)]
    to: Option<Moment>,
    #[command(flatten)]
    details: Details,
}

/// A time or a backup. With neither, it is the newest backup.
#[derive(Clone, Default)]
struct Moment(Option<Timestamp>, Option<BackupId>);

impl Moment {
    fn parse(text: &str) -> Result<Self, String> {
        match (text.parse(), time::parse(text)) {
            (Ok(id), _) => Ok(Self(None, Some(id))),
            (_, Ok(time)) => Ok(Self(Some(time), None)),
            (_, Err(expected)) => Err(format!("{expected}, or the id of a backup")),
        }
    }
}

/// Where an object is in the earlier and in the later database.
type Positions = [Option<Position>; 2];

pub async fn run(arguments: Arguments, reader: &Reader<'_>, ui: &Ui) -> Result<Exit, Failure> {
    let Arguments {
        source,
        mut which,
        from,
        to,
        details,
    } = arguments;
    let (filter, before, after) = match (&source, from, to) {
        (Source::Cluster(cluster), Some(from), to) => {
            let (filter, to) = (details.filter(which.selection()?), to.unwrap_or_default());
            let mut catalog = reader.catalog(cluster).await?;
            let before = reader.open_in(&mut catalog, from.0, from.1).await?;
            (
                filter,
                before,
                reader.open_in(&mut catalog, to.0, to.1).await?,
            )
        }
        (Source::File(_), None, None) => {
            let Some(Ok(later @ Source::File(_))) = which.kinds.as_deref().map(Source::parse)
            else {
                wrong_usage("expected the paths of two files, for example ./before.db ./after.db")
            };
            // The second file has taken the place of the kinds.
            which.kinds = (!which.names.is_empty()).then(|| which.names.remove(0));
            let filter = details.filter(which.selection()?);
            let before = reader.open(&source, None, None).await?;
            (filter, before, reader.open(&later, None, None).await?)
        }
        (Source::Cluster(_), None, _) => wrong_usage(
            "expected a cluster with --from TIME or --from ID, or two paths with a /, for example ./before.db ./after.db",
        ),
        (Source::File(_), ..) => {
            wrong_usage("--from and --to are for a cluster. To compare files, name two of them")
        }
    };
    ui.note(&format!("From {}\nto   {}", before.name, after.name));
    if let (Some(before), Some(after)) = (&before.backup, &after.backup)
        && before.at > after.at
    {
        ui.warning("--from is later than --to, so what was deleted is shown as created.");
    }
    let databases = [&before.database, &after.database];
    let mut changes = compare(databases, &filter)?;
    changes.sort_unstable_by(|(one, _), (other, _)| one.order().cmp(&other.order()));
    filter.fold(&mut changes);
    if changes.is_empty() {
        details.say_no_changes(ui);
    }
    let items = changes.into_iter().map(|(change, positions)| {
        Ok(Item {
            patch: details.patch(&filter, &change, || read(databases, &positions))?,
            origin: None,
            change,
        })
    });
    details.print(items, &filter, ui)?;
    Ok(Exit::Success)
}

/// Goes through the keys of both databases. Only the values of one key are in memory at a time.
fn compare(
    databases: [&Database; 2],
    filter: &Filter,
) -> Result<Vec<(Change, Positions)>, ReadError> {
    let is_wanted = |key: &[u8]| Key::parse(key).is_some_and(|key| filter.may_show(&key));
    let (before, after) = (
        databases[0].live(&is_wanted)?,
        databases[1].live(&is_wanted)?,
    );
    let mut changes = Vec::new();
    for both in before
        .into_iter()
        .merge_join_by(after, |one, other| one.0.cmp(&other.0))
    {
        let positions = both
            .as_ref()
            .map_any(|one| one.1, |other| other.1)
            .left_and_right()
            .into();
        let (key, _) = both.into_left();
        let [old, new] = read(databases, &positions)?.map(|version| Some(version?.stored));
        let change =
            Key::parse(&key).and_then(|key| filter.change(&key, old.as_deref(), new.as_deref()));
        changes.extend(change.map(|change| (change, positions)));
    }
    Ok(changes)
}

fn read(
    databases: [&Database; 2],
    positions: &Positions,
) -> Result<[Option<Version>; 2], ReadError> {
    let [old, new] = [0, 1].map(|side| {
        let version = positions[side].as_ref().map(|position| {
            let revision = position.revision;
            databases[side]
                .value(position)
                .map(|stored| Version { revision, stored })
        });
        version.transpose()
    });
    Ok([old?, new?])
}
