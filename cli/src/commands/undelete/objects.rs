//! Collects the objects that `undelete` chooses from: those that were deleted in some time, or those of one state.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use etcd_backup_backups::timeline::{Timeline, TimelineStep};
use etcd_backup_kubernetes::clock::When;
use etcd_backup_kubernetes::key::Key;
use etcd_backup_kubernetes::selection::{Selection, Survey};
use etcd_backup_kubernetes::stamps::Stamps;
use etcd_backup_kubernetes::undelete::{
    Deleted, Deletion, Found, Volume, is_being_deleted, is_referred_to, namespace_key, needs, select, watches,
};
use etcd_data::ReadError;
use etcd_data::database::{Database, Keys, Position};
use jiff::Timestamp;

use crate::error::Failure;
use crate::reader::{Cluster, State};
use crate::span::Span;

/// Where the value of an object is.
#[derive(Clone, Copy, Debug)]
pub enum Place {
    /// In the database of the one state, or of the last one.
    Database(Position),
    /// In the temporary file with the deleted objects.
    File { offset: u64, bytes: usize },
}

type Places = BTreeMap<Box<[u8]>, Place>;

pub struct Objects {
    pub origin: ObjectOrigin,
    places: Places,
    /// What the last state has of the deleted keys, and of those that they may refer to.
    last: Places,
    database: Arc<Database>,
}

pub enum ObjectOrigin {
    State(Box<State>),
    Span(Box<Deletions>),
}

/// What was deleted in some time.
pub struct Deletions {
    pub timeline: Timeline,
    pub by_key: BTreeMap<Box<[u8]>, Deletion<Place>>,
    /// When the cluster was restored.
    pub restores: Vec<When>,
    pub terminating: Vec<Terminating>,
    /// The keys of the last state whose objects are being deleted.
    going: BTreeSet<Box<[u8]>>,
    /// The values, because they may not fit into memory.
    file: File,
}

/// A namespace that is being deleted in the last state, and still has claims, or objects that the person asks for.
pub struct Terminating {
    pub name: String,
    pub since: Timestamp,
    /// The names of the claims whose disks Kubernetes is going to delete, with their volumes.
    pub disks_to_save: Vec<(String, Volume)>,
}

/// What the last state has under a key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum AtEnd {
    Gone,
    Going,
    Exists,
}

impl Objects {
    pub fn in_state(state: State, selection: &Selection) -> Result<Self, ReadError> {
        Ok(Self {
            places: places(state.database.live(&|key| needs(selection, key))?),
            last: Places::new(),
            database: Arc::clone(&state.database),
            origin: ObjectOrigin::State(Box::new(state)),
        })
    }

    /// Walks through the changes in `span`, and collects the objects that were deleted.
    pub async fn deleted_in(
        span: &Span,
        cluster: &mut Cluster<'_>,
        selection: &Selection,
        survey: &mut Survey<'_>,
    ) -> Result<Self, Failure> {
        let file = tempfile::tempfile().map_err(ReadError::from)?;
        let mut end = 0;
        let mut keep = |stored: &[u8]| {
            let offset = end;
            file.write_all_at(stored, offset)?;
            end += stored.len() as u64;
            Ok(Place::File { offset, bytes: stored.len() })
        };
        let mut deleted = Deleted::new(selection);
        let mut restores = Vec::new();
        let fold = |step: TimelineStep| {
            if let TimelineStep::Restored(when) = step {
                restores.push(when);
                deleted.restart();
            }
            step.survey(survey)?;
            step.for_each_change(&|key| watches(selection, key), |change| {
                deleted.add(change.key, change.values(), change.when, &mut keep)
            })
        };
        let (timeline, last) = span.walk(cluster, fold).await?;

        let by_key = deleted.deletions;
        let is_wanted = |key: &[u8]| is_referred_to(key) || by_key.contains_key(key);
        let may_go_later = |stored: &[u8]| {
            let namespace = Key::parse(stored).filter(|key| selection.may_match(key)).and_then(|key| key.namespace);
            let may_be_going = |name| selection.namespace.is_some() || by_key.contains_key(&*namespace_key(name));
            namespace.is_some_and(may_be_going) && !by_key.contains_key(stored)
        };
        let is_claim = |key: &[u8]| Key::parse(key).is_some_and(|key| key.is_claim());
        let database = last.database(&|key| is_wanted(key) || may_go_later(key) || is_claim(key))?;
        let last = database.live(&is_wanted)?;
        let mut going = BTreeSet::new();
        let mut terminating = Vec::new();
        for (key, position) in &last {
            let value = database.value(position)?;
            if !is_being_deleted(&value) {
                continue;
            }
            going.insert(key.clone());
            if let Some(namespace @ Key { name, .. }) = Key::parse(key).filter(|key| key.is_namespace(key.name))
                && selection.namespace.as_ref().map_or(by_key.contains_key(key), |asked| asked == name)
                && let Some(since) = Stamps::of(&value).deleted
            {
                let is_inside = |key: &[u8]| Key::parse(key).is_some_and(|key| key.namespace == Some(name));
                let left = database.live(&|key| is_inside(key) && may_go_later(key))?;
                let found = select(selection, true, &left, &last, &|position| database.value(position), &|_| false)?;
                let has_objects = !found.offers.is_empty() || !found.left_out.is_empty();
                let claims = database.live(&|key| is_inside(key) && is_claim(key))?;
                let is_asked_for = selection.namespace.is_some()
                    || (selection.matches(&namespace, "Namespace") && selection.matches_labels(&value));
                if has_objects || (!claims.is_empty() && is_asked_for) {
                    let disks_to_save = disks_to_save(&claims, &last, &database)?;
                    terminating.push(Terminating { name: name.to_owned(), since, disks_to_save });
                }
            }
        }
        Ok(Self {
            places: by_key.iter().map(|(key, deletion)| (key.clone(), deletion.position)).collect(),
            last: places(last),
            database,
            origin: ObjectOrigin::Span(Box::new(Deletions { timeline, by_key, restores, terminating, going, file })),
        })
    }

    pub fn select(&self, selection: &Selection, with_secrets: bool) -> Result<Found<'_, Place>, ReadError> {
        let is_deleted = |place: &Place| matches!(place, Place::File { .. });
        select(selection, with_secrets, &self.places, &self.last, &|place| self.read(place), &is_deleted)
    }

    pub fn read(&self, place: &Place) -> Result<Vec<u8>, ReadError> {
        match (*place, &self.origin) {
            (Place::Database(position), _) => self.database.value(&position),
            (Place::File { offset, bytes }, ObjectOrigin::Span(deletions)) => {
                let mut value = vec![0; bytes];
                deletions.file.read_exact_at(&mut value, offset)?;
                Ok(value)
            }
            (Place::File { .. }, ObjectOrigin::State(_)) => unreachable!("the objects of a state are in its database"),
        }
    }

    /// `None` for one state.
    pub fn deletions(&self) -> Option<&Deletions> {
        match &self.origin {
            ObjectOrigin::State(_) => None,
            ObjectOrigin::Span(deletions) => Some(deletions),
        }
    }

    /// What the last state has under a deleted key, or under one that objects refer to. `None` for one state.
    pub fn at_end(&self, key: &[u8]) -> Option<AtEnd> {
        Some(if self.deletions()?.going.contains(key) {
            AtEnd::Going
        } else if self.last.contains_key(key) {
            AtEnd::Exists
        } else {
            AtEnd::Gone
        })
    }
}

/// See [`Terminating::disks_to_save`]. `others` has the volumes of the claims.
///
/// The claims count as being deleted, although Kubernetes only marks them when all pods of their namespace are gone
/// (`OrderedNamespaceDeletion`). Then it is too late for their disks.
fn disks_to_save(claims: &Keys, others: &Keys, database: &Database) -> Result<Vec<(String, Volume)>, ReadError> {
    let of_claims: HashSet<&Position> = claims.values().collect();
    let read = |position: &Position| database.value(position);
    let is_deleted = |position: &Position| of_claims.contains(position);
    let found = select(&Selection::default(), false, claims, others, &read, &is_deleted)?;
    Ok(found.disks_to_save.into_iter().map(|(claim, volume)| (claim.name.to_owned(), volume)).collect())
}

fn places(keys: Keys) -> Places {
    keys.into_iter().map(|(key, position)| (key, Place::Database(position))).collect()
}
