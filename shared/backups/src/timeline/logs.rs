//! Finds the next snapshot whose write-ahead log (WAL) replays onto a backup.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use etcd_backup_core::backup::{Backup, BackupError, BackupSource, NoReplay, TAKEN_TOGETHER};
use etcd_backup_core::ids::BackupId;
use etcd_data::volume::first_log_index;
use itertools::Itertools;
use jiff::Timestamp;

use crate::catalog::Catalog;
use crate::ebs_reader::EbsReader;
use crate::error::OpenError;
use crate::open::OpenBackup;
use crate::replay::Replay;

/// So many snapshots of each volume are tried. If a log is damaged in one of them, it may be good in the next.
const SNAPSHOTS_MAX: usize = 3;

/// What is known about the logs. One that has failed may reach back to a later backup, so it is tried again.
#[derive(Debug, Default)]
pub(super) struct Logs {
    failed: BTreeSet<BackupId>,
    /// Where each log begins. `None` if it is missing, or can't be read.
    first_indexes: BTreeMap<BackupId, Option<u64>>,
}

impl Logs {
    /// Replays the log of one of the backups `ahead`, which are in the order of their times.
    ///
    /// The error has a reason if a log was tried.
    pub(super) async fn replay(
        &mut self,
        catalog: &mut Catalog<'_>,
        base: &OpenBackup,
        ahead: &VecDeque<Backup>,
        until: Timestamp,
    ) -> Result<Result<Replay, Option<NoReplay>>, BackupError> {
        let mut failure = None;
        for position in 0..SNAPSHOTS_MAX {
            let mut logs = Vec::new();
            for log in of_each_volume(ahead, position, &base.backup) {
                // The log of a restored volume may fit, but it lacks the changes that the restore has discarded.
                if !catalog.rollbacks.contains(log) && catalog.backups.is_restored_between(&ahead[0], log) {
                    continue;
                }
                let is_first_try = position == 0 && !self.failed.contains(&log.id);
                if is_first_try || self.may_reach(catalog, base, log).await? {
                    logs.push(log);
                }
            }
            if logs.is_empty() {
                continue;
            }
            match Replay::find(catalog.aws, base, logs.clone(), until).await? {
                Ok(replay) => return Ok(Ok(replay)),
                Err(why) => failure = failure.or(Some(why)),
            }
            self.failed.extend(logs.into_iter().map(|log| log.id.clone()));
        }
        Ok(Err(failure))
    }

    /// Whether this log may reach back to `base`. Its first index is cached, so this is cheaper than a replay.
    async fn may_reach(
        &mut self,
        catalog: &mut Catalog<'_>,
        base: &OpenBackup,
        log: &Backup,
    ) -> Result<bool, BackupError> {
        if let BackupId::Snapshot(id) = &log.id
            && !self.first_indexes.contains_key(&log.id)
        {
            let first = match EbsReader::read(catalog.aws, id, |volume| first_log_index(volume)).await {
                Err(OpenError::Aws(error)) if error.is_transient => return Err(error.into()),
                first => first.ok().flatten(),
            };
            self.first_indexes.insert(log.id.clone(), first);
        }
        let applied = base.database.summary().map_err(|error| catalog.disk_error(error))?.applied_index;
        if self.first_indexes.get(&log.id).copied().flatten().is_none_or(|first| first.saturating_sub(1) > applied) {
            return Ok(false);
        }
        let later = catalog.metadata(log).await?;
        Ok(later.is_some_and(|later| later.is_same_etcd(&base.metadata) && later.revision >= base.metadata.revision))
    }
}

/// The snapshot at this position among those of each volume, in the order in which to try them.
///
/// That of the base's own volume comes first. Of the others in a run, the last one has the most changes.
fn of_each_volume<'a>(ahead: &'a VecDeque<Backup>, position: usize, base: &Backup) -> Vec<&'a Backup> {
    let snapshots = ahead.iter().filter(|backup| matches!(backup.source, BackupSource::Volume(_)));
    let by_volume = snapshots.into_group_map_by(|snapshot| &snapshot.source);
    let mut logs = by_volume.values().filter_map(|snapshots| snapshots.get(position).copied()).collect_vec();
    logs.sort_by_key(|log| (log.at, &log.id));
    let run = logs.iter().take_while(|log| log.at < logs[0].at + TAKEN_TOGETHER).count();
    logs[..run].reverse();
    logs.sort_by_key(|log| log.source != base.source);
    logs
}
