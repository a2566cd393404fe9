//! The changes in one step of a timeline: those in a log, or the difference between two databases.

use etcd_backup_kubernetes::clock::When;
use etcd_backup_kubernetes::compare::{Version, is_other_object};
use etcd_backup_kubernetes::key::Key;
use etcd_backup_kubernetes::selection::Survey;
use etcd_backup_kubernetes::undelete::is_being_deleted;
use etcd_data::ReadError;
use etcd_data::database::{Database, Position};
use itertools::Itertools;
use jiff::Timestamp;

use crate::replay::Replay;

/// What has happened from one backup to a later one.
#[derive(Debug)]
pub enum TimelineStep<'a> {
    /// A log has each change. Only those of the wanted time count.
    Log { replay: &'a Replay, since: Timestamp, until: Timestamp },
    /// There are only the earlier and the later database.
    Compared([&'a Database; 2], When),
    /// etcd was restored or recreated, so the two aren't compared.
    Restored(When),
}

/// A change of one object. If a key gets another object, that is two changes: a deletion and a creation.
#[derive(Debug)]
pub struct StoredChange<'a> {
    /// It must not be logged.
    pub key: &'a [u8],
    /// The object before and after. `None` if it doesn't exist.
    pub versions: [Option<Version>; 2],
    pub when: When,
    /// `None` without a log.
    pub revision: Option<u64>,
}

impl StoredChange<'_> {
    /// The stored values before and after.
    pub fn values(&self) -> [Option<&[u8]>; 2] {
        self.versions.each_ref().map(|version| Some(version.as_ref()?.stored.as_slice()))
    }
}

impl TimelineStep<'_> {
    /// Shows a survey the objects of this step, also those that haven't changed.
    pub fn survey(&self, survey: &mut Survey) -> Result<(), ReadError> {
        match self {
            Self::Log { replay: Replay { history, .. }, .. } => {
                let versions = history.live_at(*history.revisions().start()).chain(history.changes());
                let mut existing = versions.filter(|version| !version.is_deletion());
                existing.try_for_each(|version| survey.add(&version.key, || history.value(version)))
            }
            Self::Compared(databases, _) => databases.iter().try_for_each(|database| survey.add_database(database)),
            Self::Restored(_) => Ok(()),
        }
    }

    /// Passes the changes of the wanted keys to `visit`, the earliest first. Only one is in memory at a time.
    pub fn for_each_change(
        &self,
        is_wanted: &dyn Fn(&Key) -> bool,
        mut visit: impl FnMut(StoredChange) -> Result<(), ReadError>,
    ) -> Result<(), ReadError> {
        match *self {
            Self::Log { replay: Replay { history, clock, .. }, since, until } => {
                for change in history.changes() {
                    let at = clock.time_of(change.revision);
                    let is_in_time = (since.as_second()..=until.as_second()).contains(&at.as_second());
                    if !is_in_time || !Key::parse(&change.key).is_some_and(|key| is_wanted(&key)) {
                        continue;
                    }
                    let [old, new] = [history.previous(change), Some(change)].map(|side| {
                        let side = side.filter(|side| !side.is_deletion())?;
                        Some(history.value(side).map(|stored| Version { revision: side.revision, stored }))
                    });
                    let versions = [old.transpose()?, new.transpose()?];
                    let (when, revision) = (When { at, until: None }, Some(change.revision));
                    for versions in split(is_replaced(&versions), versions) {
                        visit(StoredChange { key: &change.key, versions, when, revision })?;
                    }
                }
            }
            Self::Compared(databases, when) => {
                for difference in Difference::between(databases, is_wanted)? {
                    visit(StoredChange {
                        key: &difference.key,
                        versions: difference.read(databases)?,
                        when,
                        revision: None,
                    })?;
                }
            }
            Self::Restored(_) => {}
        }
        Ok(())
    }
}

/// An object that differs between two databases.
#[derive(Debug)]
pub struct Difference {
    /// It must not be logged.
    pub key: Box<[u8]>,
    positions: [Option<Position>; 2],
}

impl Difference {
    /// Goes through the wanted keys of both databases. Only the values of one key are in memory at a time.
    ///
    /// The objects whose deletion has begun come first, because that may be the cause of the other differences.
    pub fn between(databases: [&Database; 2], is_wanted: &dyn Fn(&Key) -> bool) -> Result<Vec<Self>, ReadError> {
        let is_wanted = |key: &[u8]| Key::parse(key).is_some_and(|key| is_wanted(&key));
        let [before, after] = databases.map(|database| database.index(&is_wanted));
        let (before, after) = (before?, after?);
        let mut different = Vec::from_iter(before.iter().map(|(key, _)| key).filter(|key| after.get(key).is_none()));
        let changed = after.iter().filter(|(key, new)| before.get(key).is_none_or(|old| !old.has_value_of(new)));
        different.extend(changed.map(|(key, _)| key));
        let (mut begun, mut others) = (Vec::new(), Vec::new());
        for key in different.into_iter().sorted_unstable() {
            let positions = [&before, &after].map(|index| index.get(key).copied());
            let difference = Self { key: key.into(), positions };
            let versions = difference.read(databases)?;
            let has_begun = matches!(&versions, [Some(_), Some(new)] if is_being_deleted(&new.stored));
            let list = if has_begun { &mut begun } else { &mut others };
            list.extend(
                split(is_replaced(&versions), positions)
                    .map(|positions| Self { key: difference.key.clone(), positions }),
            );
        }
        begun.append(&mut others);
        Ok(begun)
    }

    /// The object in the earlier and in the later database. `None` if it isn't there.
    pub fn read(&self, databases: [&Database; 2]) -> Result<[Option<Version>; 2], ReadError> {
        let [old, new] = [0, 1].map(|side| {
            let position = self.positions[side].as_ref()?;
            Some(databases[side].value(position).map(|stored| Version { revision: position.revision, stored }))
        });
        Ok([old.transpose()?, new.transpose()?])
    }
}

fn is_replaced(versions: &[Option<Version>; 2]) -> bool {
    matches!(versions, [Some(old), Some(new)] if is_other_object(&old.stored, &new.stored))
}

/// A deletion and a creation if the object is replaced, and otherwise the one change.
fn split<T>(is_replaced: bool, [old, new]: [Option<T>; 2]) -> impl Iterator<Item = [Option<T>; 2]> {
    let changes = if is_replaced { vec![[old, None], [None, new]] } else { vec![[old, new]] };
    changes.into_iter()
}
