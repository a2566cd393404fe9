//! `undelete` reads deleted Kubernetes objects from a backup of etcd, so that a person can create them again.
//!
//! Objects may be confidential. Only the answer has them. Logs and errors never have a name or a value.

mod answer;
mod claimed_volume;
mod key;
mod objects;
mod stored;

use std::collections::{BTreeMap, BTreeSet};

use etcd_backup_aws::Aws;
use etcd_backup_aws::function::Invocation;
use etcd_backup_backups::catalog::Catalog;
use etcd_backup_core::backup::{Backup, Next};
use etcd_backup_core::bail;
use etcd_backup_core::error::{Error, ErrorKind, read_event};
use etcd_backup_core::event::{self, Action};
use etcd_backup_core::ids::{BackupId, ClusterName};
use etcd_backup_core::problem::state_store_note;
use etcd_backup_core::settings::Settings;
use etcd_backup_core::text::list;
use etcd_data::ReadError;
use etcd_data::database::Database;
use itertools::Itertools;
use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;
use serde_json::Value;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::answer::Answer;
use crate::key::Key;
use crate::objects::{BYTES_MAX, NEEDED_BY_OTHERS, has_any, has_live_namespace, is_of_interest};
use crate::stored::kind_of;

/// The time reserved for the answer.
const RESERVE: SignedDuration = SignedDuration::from_secs(10);
/// Of the backups from this time before the newest, none is skipped. Objects may have existed for only some minutes.
const ALL_SEARCHED_WITHIN: SignedDuration = SignedDuration::from_hours(2);
/// The memory that the stored objects may take. Prepared objects take a third more.
const MIB_MAX: usize = 256;

/// An event that a person wrote.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Event {
    cluster: ClusterName,
    /// `""` for objects without a namespace, and `None` for the `kinds` in all namespaces.
    namespace: Option<String>,
    /// For example `Deployment`. An empty list means all kinds.
    #[serde(default)]
    kinds: Vec<String>,
    /// An empty list means all names.
    #[serde(default)]
    names: Vec<String>,
    /// The newest backup at or before this time, instead of the newest of all.
    at: Option<Timestamp>,
    /// Whether to return Secrets, too.
    #[serde(default)]
    secrets: bool,
}

impl Event {
    fn read(event: &Value) -> Result<Self, Error> {
        let event: Self = read_event(event)?;
        if event.namespace.is_none() && event.kinds.is_empty() {
            bail!(
                InvalidEvent,
                "namespace: expected a value. It may only be left out if the event has kinds"
            );
        }
        Ok(event)
    }

    fn asks_for_kind(&self, kind: &str) -> bool {
        self.kinds.is_empty()
            || self
                .kinds
                .iter()
                .any(|asked| asked.eq_ignore_ascii_case(kind))
    }

    fn asks_for_name(&self, name: &str) -> bool {
        self.names.is_empty() || self.names.iter().any(|asked| asked == name)
    }

    /// Whether the object with this key must be read.
    ///
    /// This includes the namespace itself, which shows whether it was being deleted, the volumes of its claims, and the
    /// definitions of custom resources.
    fn needs(&self, key: &Key) -> bool {
        let namespace = self.namespace.as_deref();
        let is_in_namespace =
            namespace.is_none_or(|name| key.namespace.unwrap_or_default() == name);
        namespace.is_some_and(|name| key.is_namespace(name))
            || NEEDED_BY_OTHERS.contains(&key.plural)
            || (is_in_namespace && self.asks_for_name(key.name))
    }
}

/// The live objects of a backup that the event needs.
#[derive(Clone, Debug)]
struct Objects {
    id: BackupId,
    at: Timestamp,
    revision: u64,
    /// The stored objects by key. If one is larger than an answer, its value is empty.
    values: BTreeMap<Vec<u8>, Vec<u8>>,
}

/// Handles one invocation.
///
/// # Errors
///
/// If the event isn't valid, if no backup has the namespace, or if the answer would be too large.
pub async fn handle(aws: Aws, settings: Settings, invocation: Invocation) -> Result<Answer, Error> {
    let event = Event::read(&invocation.event)?;
    let time_left = invocation.deadline.duration_since(invocation.now) - RESERVE;
    let mut search = Search {
        event: &event,
        listing: Catalog::new(&aws, &settings, &event.cluster)
            .await
            .map_err(|problem| {
                problem.error(
                    &event::Event::new(Action::Plan, &event.cluster),
                    &invocation.commands,
                )
            })?,
        searched: BTreeMap::new(),
        kinds: BTreeSet::new(),
        found: None,
    };
    let searched = timeout(time_left.unsigned_abs(), search.run()).await;
    let note = state_store_note(search.listing.state_store.failure.as_ref());
    // If the search has ended early, the objects may be older than necessary. That is better than none.
    if let Some(objects) = &search.found {
        let mut answer = Answer::new(&event, objects)?;
        answer.text += &note;
        return Ok(answer);
    }
    let mut error = match searched {
        Ok(Err(error)) => error,
        Err(_) if search.searched.is_empty() => {
            bail!(AwsError, "There was not enough time to read a backup.")
        }
        _ => search.not_found(),
    };
    error.message += &note;
    Err(error)
}

/// The search for the newest backup that has the namespace, and one of the names that the event asks for.
struct Search<'a> {
    event: &'a Event,
    listing: Catalog<'a>,
    /// The times of the backups that lack the objects.
    searched: BTreeMap<BackupId, Timestamp>,
    /// The kinds of objects that these backups have.
    kinds: BTreeSet<String>,
    /// The newest objects so far.
    found: Option<Objects>,
}

impl Search<'_> {
    /// There may be hundreds of backups. So after the latest ones, this goes back in time with longer and longer steps until it
    /// finds the objects. Then it halves the time in which they were deleted.
    async fn run(&mut self) -> Result<(), Error> {
        let all = self.listing.backups.all.iter().map(|backup| backup.at);
        let times = all.filter(|at| self.event.at.is_none_or(|limit| *at <= limit));
        let times = times.dedup().collect_vec();
        let mut left = 0..times.len();
        while !left.is_empty() {
            let next = if self.found.is_some() {
                left.start.midpoint(left.end)
            } else if times[0].duration_since(times[left.start]) <= ALL_SEARCHED_WITHIN {
                left.start
            } else {
                (2 * left.start).min(left.end) - 1
            };
            match self.objects_at(times[next]).await? {
                Some(objects) => (left.end, self.found) = (next, Some(objects)),
                None => left.start = next + 1,
            }
        }
        Ok(())
    }

    /// The objects in the newest data from this time or before. `None` if they aren't there.
    async fn objects_at(&mut self, at: Timestamp) -> Result<Option<Objects>, Error> {
        loop {
            let is_allowed =
                |backup: &Backup, _: Option<&str>| backup.at <= at && !backup.is_pending;
            let allowed = self.listing.read_newest(is_allowed).await?;
            let Next::Take(backup, facts) = allowed.newest() else {
                return Ok(None);
            };
            if self.searched.contains_key(&backup.id) {
                return Ok(None);
            }
            // If it can't be read any more, the next round takes another one.
            if let Some(opened) = self.listing.open(backup).await? {
                let found = self
                    .objects_in(backup, facts.revision, opened.database)
                    .await?;
                if found.is_none() {
                    self.searched.insert(backup.id.clone(), backup.at);
                }
                return Ok(found);
            }
        }
    }

    /// Reads the objects that the event needs out of a database. `None` if they aren't there.
    async fn objects_in(
        &mut self,
        backup: &Backup,
        revision: u64,
        database: Database,
    ) -> Result<Option<Objects>, Error> {
        let event = self.event.clone();
        let read = move || {
            let is_needed = |key: &[u8]| Key::parse(key).is_some_and(|key| event.needs(&key));
            let (mut values, mut bytes, mut kinds) = (BTreeMap::new(), 0, BTreeSet::new());
            database.for_each_live(&is_needed, &mut |entry| {
                kinds.extend(kind_of(entry.value));
                if !is_of_interest(&event, entry.key, entry.value) {
                    return Ok(());
                }
                let is_too_large = entry.value.len() > BYTES_MAX / 4 * 3 || bytes > MIB_MAX << 20;
                let value = if is_too_large { &[][..] } else { entry.value };
                bytes += value.len();
                values.insert(entry.key.to_vec(), value.to_vec());
                Ok(())
            })?;
            Ok::<_, ReadError>((values, kinds))
        };
        let (values, kinds) = match spawn_blocking(read).await {
            Ok(Ok(read)) => read,
            Ok(Err(error)) => bail!(NoBackup, "The backup can't be read: {error}"),
            Err(_) => bail!(NoBackup, "The backup can't be read, because of a bug."),
        };
        let objects = Objects {
            id: backup.id.clone(),
            at: backup.at,
            revision,
            values,
        };
        let event = self.event;
        let namespace = event.namespace.as_deref().unwrap_or_default();
        if !has_live_namespace(&objects.values, namespace) {
            return Ok(None);
        }
        if event.names.is_empty() && event.kinds.is_empty() || has_any(event, &objects.values) {
            return Ok(Some(objects));
        }
        self.kinds.extend(kinds);
        Ok(None)
    }

    fn not_found(&self) -> Error {
        let event = self.event;
        if self.searched.is_empty() {
            let when = event.at.map(|at| format!(" at or before {at}"));
            let message = format!(
                "{} has no good backup{}.",
                event.cluster,
                when.unwrap_or_default(),
            );
            return Error::new(ErrorKind::NoBackup, message);
        }
        // With names, only the kinds of the objects with these names are known.
        let unknown = event.kinds.iter().find(|asked| {
            let mut kinds = self.kinds.iter();
            !kinds.any(|kind| kind.eq_ignore_ascii_case(asked))
        });
        if let Some(unknown) = unknown.filter(|_| !self.kinds.is_empty() && event.names.is_empty())
        {
            let kinds = list(&self.kinds);
            let message = format!("kinds: there is no {unknown}, only {kinds}");
            return Error::new(ErrorKind::InvalidEvent, message);
        }
        let message = format!(
            "The namespace, or the objects with these names, didn't exist or were being deleted at the time of these backups: \
             {}. Check the names. Not all older backups were searched, so if the names are right, write a time at which they \
             existed in the field at.",
            list(self.searched.values().sorted().rev())
        );
        Error::new(ErrorKind::NamespaceNotFound, message)
    }
}
