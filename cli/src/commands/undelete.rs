//! `etcd-backup undelete`
//!
//! It prints the objects that were deleted in some time for `kubectl create`, or else those of one state.

mod deletions;
mod not_found;
mod objects;
mod report;

use std::io::{self, IsTerminal};

use clap::Args;
use etcd_backup_core::error::ErrorKind;
use etcd_backup_kubernetes::selection::{Selection, Survey};

use self::objects::Objects;
use self::report::Report;
use crate::args::{FileOrCluster, Format, ObjectArgs, wrong_usage};
use crate::error::{Exit, Failure};
use crate::reader::{Offers, Purpose, Reader};
use crate::span::Span;
use crate::ui::print;

#[derive(Args)]
pub struct Arguments {
    #[command(flatten)]
    objects: ObjectArgs,
    #[command(flatten)]
    span: Span,
}

pub async fn run(Arguments { objects: arguments, span }: Arguments, reader: &Reader<'_>) -> Result<Exit, Failure> {
    let (ui, of) = (reader.ui, &arguments.of);
    let selection = &arguments.which.selection();
    let command = arguments.command("undelete");
    let mut survey = Survey::new(selection);
    let (objects, cluster) = match &of.source {
        FileOrCluster::Cluster(name) if of.moment.is_newest() => {
            span.check();
            let offers = Offers::several_backups(span.add_to(command), name, &arguments.which);
            let mut cluster = reader.cluster(name, offers).await?;
            (Objects::deleted_in(&span, &mut cluster, selection, &mut survey).await?, Some(cluster))
        }
        _ if span.since.or(span.until).is_some() => {
            wrong_usage("--since and --until can't be used with --at, --backup or a file")
        }
        _ if selection.is_everything() => wrong_usage(
            "with --at, --backup or a file, name a namespace with -n, labels with -l, or a kind like deployments",
        ),
        _ => {
            let state = reader.open(of, command, Purpose::Look(Selection::default())).await?;
            survey.add_database(&state.database)?;
            (Objects::in_state(state, selection)?, None)
        }
    };
    if objects.deletions().is_none_or(|deletions| deletions.timeline.from < deletions.timeline.to) {
        reader.check(&survey)?;
    }
    let explain = || {
        if let (Some(deletions), Some(cluster)) = (objects.deletions(), &cluster) {
            span.explain(&deletions.timeline, cluster);
        }
    };

    let found = &objects.select(selection, arguments.secrets)?;
    let (shell, cluster) = (reader.shell(), cluster.as_ref());
    let report = Report { arguments: &arguments, selection, shell, cluster, objects: &objects, found };
    if let Some(failure) = report.failure() {
        explain();
        return Err(failure);
    }
    let prepared = found.offers.iter().map(|offer| {
        let object = offer.prepare(&objects.read(offer.position)?);
        object.map_err(|error| Failure::new(ErrorKind::BackupDamaged, format!("An object is {error}.")))
    });
    if ui.format == Format::Json {
        ui.list(prepared)?;
    } else {
        for object in prepared {
            print("---");
            ui.object(&object?);
        }
    }
    ui.note(&report.headline());
    explain();
    ui.note(&report.text(io::stdout().is_terminal()));
    report.warnings().for_each(|text| ui.warning(&text));
    Ok(Exit::Success)
}
