//! `undelete`: finds the last state of some objects in the backups and in etcd's log, and prints them for `kubectl create`.

mod advice;
mod log;

use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use etcd_backup_backups::catalog::Catalog;
use etcd_backup_backups::read::Opened;
use etcd_backup_core::backup::{Backup, Next};
use etcd_backup_core::command::Commands;
use etcd_backup_core::error::ErrorKind;
use etcd_backup_core::event::{Action, Event};
use etcd_backup_core::ids::{BackupId, ClusterName};
use etcd_backup_core::problem::{Problem, state_store_note};
use etcd_backup_core::text::{list, short_list, shown};
use etcd_backup_core::warning::NoReplay;
use etcd_backup_kubernetes::selection::Selection;
use etcd_backup_kubernetes::undelete::{Found, needs, select};
use etcd_data::database::Position;
use itertools::Itertools;
use jiff::{SignedDuration, Timestamp};

use self::advice::Advice;
use crate::source::{OfSource, Reader, Source, State, Which, wrong_usage};
use crate::ui::{Ui, print};
use crate::{Exit, Failure, Format};

/// Of the backups from this time before the newest, none is skipped. Objects may have existed for only some minutes.
const ALL_SEARCHED_WITHIN: SignedDuration = SignedDuration::from_hours(2);
/// How many kinds an error lists.
const KINDS_MAX: usize = 100;

#[derive(Args)]
pub struct Arguments {
    #[command(flatten)]
    of: OfSource,
    #[command(flatten)]
    which: Which,
    /// Print Secrets, too. Helm keeps its releases in Secrets
    #[arg(long)]
    secrets: bool,
}

pub async fn run(arguments: Arguments, reader: &Reader<'_>, ui: &Ui) -> Result<Exit, Failure> {
    let selection = &arguments.which.selection()?;
    if selection.namespace.is_none() && !selection.has_kinds() {
        wrong_usage("name a namespace with -n, or a kind like deployments");
    }
    let mut search = Search {
        selection,
        with_secrets: arguments.secrets,
        searched: BTreeMap::new(),
        kinds: BTreeSet::new(),
        has_recreated: false,
        newest: None,
        no_replay: None,
    };
    let OfSource { source, at, backup } = &arguments.of;
    let objects = if let (Source::Cluster(cluster), None) = (source, backup) {
        search.in_backups(cluster, *at, reader, ui).await?
    } else {
        let state = reader.open(source, *at, backup.clone()).await?;
        let place = format!("in {}.", state.name);
        search
            .objects_in(state)?
            .ok_or_else(|| search.not_found(&place))?
    };

    let (found, state) = (&search.select(&objects)?, &objects.state);
    let prepared = found.offers.iter().map(|offer| {
        let object = offer.prepare(&state.database.value(offer.position)?);
        object.map_err(|error| {
            Failure::new(ErrorKind::BackupDamaged, format!("An object is {error}."))
        })
    });
    if ui.format == Format::Json {
        ui.list(prepared)?;
    } else {
        for object in prepared {
            print("---");
            ui.object(&object?);
        }
    }
    let advice = Advice {
        arguments: &arguments,
        selection,
        reader,
        state,
        found,
        deleted_at: &objects.deleted_at,
    };
    ui.note(&advice.text());
    for warning in advice.warnings() {
        ui.warning(&warning);
    }
    Ok(Exit::Success)
}

/// A state of the cluster, and where the objects are in it.
struct Objects {
    state: State,
    positions: BTreeMap<Box<[u8]>, Position>,
    /// When the deletions of objects from etcd's log began, by the revisions of the objects.
    deleted_at: BTreeMap<u64, Timestamp>,
}

/// The search for the newest backup that has the namespace, and one of the objects that the person has named.
struct Search<'a> {
    selection: &'a Selection,
    with_secrets: bool,
    /// The times of the backups that lack the objects.
    searched: BTreeMap<BackupId, Timestamp>,
    /// The kinds of objects that they have instead.
    kinds: BTreeSet<String>,
    /// Whether they have such objects, but only ones that Kubernetes creates again.
    has_recreated: bool,
    /// The newest objects so far.
    newest: Option<Objects>,
    /// The newest backup that etcd's log couldn't be replayed onto, and why.
    no_replay: Option<(Timestamp, NoReplay)>,
}

impl Search<'_> {
    /// The objects in one state. `None` if it isn't from a time when they existed.
    fn objects_in(&mut self, state: State) -> Result<Option<Objects>, Failure> {
        let positions = state.database.live(&|key| needs(self.selection, key))?;
        let objects = Objects {
            state,
            positions,
            deleted_at: BTreeMap::new(),
        };
        let found = self.select(&objects)?;
        if found.is_in_time {
            return Ok(Some(objects));
        }
        self.has_recreated |= found.has_recreated;
        if found.offers.is_empty() && found.left_out.is_empty() {
            self.kinds.extend(found.kinds);
        }
        Ok(None)
    }

    fn select<'a>(&self, objects: &'a Objects) -> Result<Found<'a, Position>, Failure> {
        let read = |position: &Position| objects.state.database.value(position);
        Ok(select(
            self.selection,
            self.with_secrets,
            &objects.positions,
            &read,
        )?)
    }

    async fn in_backups(
        &mut self,
        cluster: &ClusterName,
        at: Option<Timestamp>,
        reader: &Reader<'_>,
        ui: &Ui,
    ) -> Result<Objects, Failure> {
        let mut catalog = reader.catalog(cluster).await?;
        let ended = ui
            .during(
                "Searching the backups",
                None,
                self.go_back(&mut catalog, at),
            )
            .await;
        let note = state_store_note(catalog.state_store.failure.as_ref());
        if !note.is_empty() {
            ui.warning(note.trim_start());
        }
        if let Some((base_at, why)) = &self.no_replay {
            let why = why.text(cluster, &reader.account().await.commands());
            ui.warning(&format!(
                "What happened after the backup of {base_at} is only known from backups. {why}"
            ));
        }
        if let Some(objects) = self.newest.take() {
            if let Err(Failure { error_message, .. }) = ended {
                ui.warning(&format!("A newer backup may have the objects, too. The search has ended early: {error_message}"));
            }
            return Ok(objects);
        }
        ended?;
        if self.searched.is_empty() {
            let when = at
                .map(|at| format!(" at or before {at}"))
                .unwrap_or_default();
            return Err(Failure::new(
                ErrorKind::NoBackup,
                format!("{cluster} has no good backup{when}."),
            ));
        }
        Err(self.not_found(&format!(
            "at the time of these backups: {}. Not all older backups were searched, so if the names are right, add --at with a \
             time at which they existed. If they were created after the newest snapshot, take another one now: it has etcd's log.",
            list(self.searched.values().sorted().rev())
        )))
    }

    /// There may be hundreds of backups. So after the latest ones, this goes back in time with longer and longer steps until it
    /// finds the objects. Then it halves the time in which they were deleted.
    async fn go_back(
        &mut self,
        catalog: &mut Catalog<'_>,
        limit: Option<Timestamp>,
    ) -> Result<(), Failure> {
        let all = catalog.backups.all.iter().map(|backup| backup.at);
        let times = all.filter(|at| limit.is_none_or(|limit| *at <= limit));
        let times = times.dedup().collect_vec();
        let mut left = 0..times.len();
        while !left.is_empty() {
            let next = if self.newest.is_some() {
                left.start.midpoint(left.end)
            } else if times[0].duration_since(times[left.start]) <= ALL_SEARCHED_WITHIN {
                left.start
            } else {
                (2 * left.start).min(left.end) - 1
            };
            match self.objects_at(catalog, times[next]).await? {
                Some(objects) => (left.end, self.newest) = (next, Some(objects)),
                None => left.start = next + 1,
            }
        }
        let found_at = times.get(left.end).copied();
        self.in_logs(catalog, limit, found_at).await
    }

    /// The objects in the newest data from this time or before. `None` if they aren't there.
    async fn objects_at(
        &mut self,
        catalog: &mut Catalog<'_>,
        at: Timestamp,
    ) -> Result<Option<Objects>, Failure> {
        let is_new = |backup: &Backup| !self.searched.contains_key(&backup.id);
        let Some((backup, opened)) = open_at(catalog, at, is_new).await? else {
            return Ok(None);
        };
        let objects = self.objects_in(State::new(backup.clone(), opened))?;
        if objects.is_none() {
            self.searched.insert(backup.id, backup.at);
        }
        Ok(objects)
    }

    /// `place` ends a sentence, and says what was searched.
    fn not_found(&self, place: &str) -> Failure {
        // With names, only the kinds of the objects with these names are known.
        if !self.kinds.is_empty() && !self.selection.has_names() && !self.has_recreated {
            let kinds = short_list(self.kinds.iter().map(|kind| shown(kind)), KINDS_MAX);
            let asked = self.selection.asked().iter().join(" and no ");
            return Failure::new(
                ErrorKind::InvalidEvent,
                format!("There is no {asked}, only {kinds}."),
            );
        }
        let message = if self.has_recreated {
            format!(
                "Kubernetes creates these objects again by itself, like the pods of a Deployment. There were no others {place}"
            )
        } else {
            format!(
                "The namespace, or the objects with these names, didn't exist or were being deleted {place}"
            )
        };
        Failure::new(ErrorKind::NamespaceNotFound, message)
    }
}

/// Opens the backup with the newest data from this time or before, if that one is wanted.
async fn open_at(
    catalog: &mut Catalog<'_>,
    at: Timestamp,
    is_wanted: impl Fn(&Backup) -> bool,
) -> Result<Option<(Backup, Opened)>, Failure> {
    loop {
        let is_allowed = |backup: &Backup, _: Option<&_>| backup.at <= at && !backup.is_pending;
        let allowed = catalog.read_newest(is_allowed).await;
        let allowed = allowed.map_err(|problem| failure(catalog, problem))?;
        let backup = match allowed.newest() {
            Next::Take(backup, _) if is_wanted(backup) => backup,
            _ => return Ok(None),
        };
        // If it can't be read any more, the next round takes another one.
        let opened = catalog.open(backup).await;
        if let Some(opened) = opened.map_err(|problem| failure(catalog, problem))? {
            return Ok(Some((backup.clone(), opened)));
        }
    }
}

/// Reading only fails because of AWS or of the disk, and those texts offer no command.
fn failure(catalog: &Catalog, problem: Problem) -> Failure {
    let event = Event::new(Action::Plan, &catalog.cluster);
    problem.error(&event, &Commands::default()).into()
}
