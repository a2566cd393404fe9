//! The search in etcd's log, which also has the objects that were deleted between two backups.

use std::iter::successors;

use etcd_backup_backups::catalog::Catalog;
use etcd_backup_backups::replay::{Replay, logs_after};
use etcd_backup_core::backup::{Backup, Source, TAKEN_TOGETHER};
use etcd_backup_kubernetes::undelete::with_deleted;
use etcd_data::ReadError;
use etcd_data::database::Database;
use etcd_data::history::Version;
use itertools::Itertools;
use jiff::Timestamp;

use super::{ALL_SEARCHED_WITHIN, Objects, Search, failure, open_at};
use crate::Failure;
use crate::source::State;

impl Search<'_> {
    /// Looks for newer objects than those of the backups, which had them last at the time `found_at`.
    ///
    /// It replays the latest steps from one snapshot to the next, and the step in which the objects have vanished.
    pub(super) async fn in_logs(
        &mut self,
        catalog: &mut Catalog<'_>,
        at: Option<Timestamp>,
        found_at: Option<Timestamp>,
    ) -> Result<(), Failure> {
        let times = step_times(&catalog.backups.all, at);
        for (&until, &from) in times.iter().tuple_windows() {
            let is_last = found_at >= Some(from);
            if found_at > Some(until) || at.is_some() && found_at == at {
                break;
            }
            if !is_last && times[0].duration_since(until) >= ALL_SEARCHED_WITHIN {
                continue;
            }
            // The later the base, the less of the log is needed.
            let from = found_at
                .filter(|found| is_last && *found < until)
                .unwrap_or(from);
            let Some((base, opened)) = open_at(catalog, from, |_| true).await? else {
                break;
            };
            // The other members' snapshots of the same run are a little earlier.
            let earliest = (until - TAKEN_TOGETHER).max(until - until.duration_since(base.at) / 2);
            let mut logs = logs_after(catalog, earliest);
            logs.sort_by_key(|log| (log.at < until, log.at.duration_since(until).abs()));
            let replay = Replay::find(catalog, (&base, &opened), logs, until).await;
            match replay.map_err(|error| failure(catalog, error.into()))? {
                Ok(replay) => {
                    if let Some(objects) = self.in_replay(&replay, at)? {
                        self.newest = Some(objects);
                        break;
                    }
                }
                Err(why) => drop(self.no_replay.get_or_insert((base.at, why))),
            }
            if is_last {
                break;
            }
        }
        Ok(())
    }

    fn in_replay(
        &mut self,
        replay: &Replay,
        at: Option<Timestamp>,
    ) -> Result<Option<Objects>, Failure> {
        let Replay { history, clock, .. } = replay;
        let end = at.and_then(|at| clock.revision_at(at));
        let end = end.unwrap_or(*history.revisions().end());
        // The log may be of a member that was cut off.
        let found = self
            .newest
            .as_ref()
            .and_then(|found| found.state.facts.as_ref());
        if found.is_some_and(|found| found.revision > end) {
            return Ok(None);
        }
        // If the objects existed at the time that the person asks for, nothing is added to them.
        if at.is_some_and(|at| at <= replay.log.at)
            && let Some(objects) = self.objects_in(state(replay, history.live_at(end), end)?)?
        {
            return Ok(Some(objects));
        }
        let versions = with_deleted(history, end, self.selection)?;
        let state = state(replay, versions.iter().map(|(version, _)| *version), end)?;
        let deleted = versions
            .iter()
            .filter_map(|(version, began)| Some((version.revision, clock.time_of((*began)?))));
        Ok(self.objects_in(state)?.map(|objects| Objects {
            deleted_at: deleted.collect(),
            ..objects
        }))
    }
}

/// Where the steps begin and end, the newest first. Members' snapshots are seconds apart, so it stays with one volume.
fn step_times(all: &[Backup], at: Option<Timestamp>) -> Vec<Timestamp> {
    let is_snapshot = |backup: &&Backup| matches!(backup.source, Source::Volume(_));
    let newest = all.iter().find(is_snapshot).map(|backup| backup.at);
    let before = |until: &Timestamp| {
        let log = all.iter().filter(is_snapshot).find(|log| log.at == *until);
        let mut earlier = all.iter().filter(|backup| backup.at < *until);
        let of_same_volume = |backup: &&Backup| log.is_some_and(|log| log.source == backup.source);
        let base = earlier.clone().find(of_same_volume);
        let base = base.or_else(|| earlier.clone().find(is_snapshot));
        Some(base.or_else(|| earlier.next())?.at)
    };
    successors(at.or(newest), before).collect()
}

/// A state with these versions of a replay.
fn state<'a>(
    replay: &Replay,
    versions: impl Iterator<Item = &'a Version>,
    end: u64,
) -> Result<State, ReadError> {
    let file = tempfile::tempfile()?;
    replay.history.write_database(versions, end, &file)?;
    let backup = replay.backup_at(end);
    Ok(State {
        database: Database::open(file)?,
        name: State::name_of(&backup),
        backup: Some(backup),
        facts: None,
    })
}
