//! Says what has changed between two times. Nothing else walks through backups.
//!
//! The timeline goes forward, step by step. A step ends in the next snapshot whose write-ahead log (WAL) replays. If no
//! log does, it ends in the next backup, and its changes are the difference between the two.

mod logs;
mod step;

use std::collections::VecDeque;
use std::sync::Arc;

use etcd_backup_core::backup::{Backup, BackupError, BackupMetadata, NoReplay, Selector, Unusable};
use etcd_backup_kubernetes::clock::When;
use etcd_data::ReadError;
use etcd_data::database::Database;
use itertools::Itertools;
use jiff::{SignedDuration, Timestamp};

use self::logs::Logs;
pub use self::step::{Difference, StoredChange, TimelineStep};
use crate::catalog::{Catalog, is_from_before};
use crate::open::OpenBackup;
use crate::replay::Replay;
use crate::select::stored;

const DEFAULT_SPAN: SignedDuration = SignedDuration::from_hours(1);

/// The changes of a cluster between two times.
#[derive(Debug)]
pub struct Timeline {
    /// When the wanted time begins.
    pub since: Timestamp,
    /// When the wanted time ends.
    pub until: Timestamp,
    /// When the newest completed backup was taken.
    pub newest_at: Option<Timestamp>,
    /// When the time begins that the steps so far have covered. A step without a log counts as a whole.
    pub from: Timestamp,
    pub to: Timestamp,
    /// The times without a log. What came and went between two of their backups is unseen.
    pub gaps: Vec<When>,
    /// Why the logs of the latest gap have failed, if there were any to try.
    pub no_replay: Option<NoReplay>,
    /// The backups of the wanted time that can't be used.
    pub unusable: Unusable,
    /// The time of the state in which the last step has ended.
    reached: Timestamp,
    /// The backups that may have a later state, the earliest first.
    ahead: VecDeque<Backup>,
    logs: Logs,
}

/// The state in which a timeline ends.
#[derive(Debug)]
pub enum LastState {
    Backup(Arc<Database>),
    /// The state at this revision.
    Replayed(Box<Replay>, u64),
}

impl Timeline {
    /// Reads nothing yet. By default, it ends with the newest backup, and begins an hour before its end.
    pub fn new(catalog: &Catalog, since: Option<Timestamp>, until: Option<Timestamp>) -> Self {
        let all = catalog.backups.all.iter().chain(&catalog.rollbacks);
        let completed = all.filter(|backup| !backup.is_pending && is_from_before(backup, None));
        let ahead: VecDeque<Backup> = completed.sorted_by_key(|backup| (backup.at, &backup.id)).cloned().collect();
        let newest_at = ahead.back().map(|newest| newest.at);
        let until = until.or(newest_at.filter(|at| since < Some(*at))).unwrap_or_else(Timestamp::now);
        let since = since.unwrap_or_else(|| until.checked_sub(DEFAULT_SPAN).unwrap_or(Timestamp::MIN));
        Self {
            since,
            until,
            newest_at,
            from: since,
            to: since,
            gaps: Vec::new(),
            no_replay: None,
            unusable: Unusable::default(),
            reached: Timestamp::MIN,
            ahead,
            logs: Logs::default(),
        }
    }

    /// Passes each step to `visit`, the earliest first. Before each one, `progress` gets the number of backups left.
    ///
    /// # Errors
    ///
    /// If there is no good backup at all, after a temporary failure of EBS, and if the disk is too small.
    pub async fn walk(
        &mut self,
        catalog: &mut Catalog<'_>,
        progress: impl Fn(usize),
        mut visit: impl FnMut(TimelineStep) -> Result<(), ReadError>,
    ) -> Result<LastState, BackupError> {
        let mut base = Box::pin(self.first_base(catalog)).await?;
        // The snapshots for rollbacks are only added now. A restore has discarded their data, so none may be the base.
        catalog.backups.add(catalog.rollbacks.clone());
        let began_at = base.backup.at.min(self.since);
        self.pass(&base.backup, base.metadata.state_at(base.backup.at));
        self.from = self.since.max(self.reached);

        let last = loop {
            progress(self.ahead.iter().filter(|backup| backup.at <= self.until).count());
            if self.is_finished() {
                break LastState::Backup(base.database);
            }
            let mut replay = match Box::pin(self.logs.replay(catalog, &base, &self.ahead, self.until)).await? {
                Ok(replay) => replay,
                Err(why) => {
                    base = self.compare(catalog, base, why, &mut visit).await?;
                    continue;
                }
            };
            // The log's member may have been cut off long before its snapshot.
            let data = BackupMetadata { data_at: replay.ends_at(), ..base.metadata };
            drop(base.database);
            let step = TimelineStep::Log { replay: &replay, since: self.since, until: self.until };
            visit(step).map_err(|error| catalog.disk_error(error))?;
            self.pass(&replay.log, data.state_at(replay.log.at));
            let next = if self.is_finished() { None } else { Box::pin(catalog.open_log(&mut replay)).await? };
            let Some(next) = next else {
                replay.copy = None;
                let revision = replay.clock.last_made_by(self.until).min(replay.last());
                break LastState::Replayed(Box::new(replay), revision);
            };
            base = next;
        };

        self.to = self.to.max(self.until).min(self.reached);
        self.from = self.from.min(self.to);
        let (backups, wanted) = (&catalog.backups, began_at..=self.until.max(self.to));
        let has_failed = |one: &Backup| wanted.contains(&one.at) && !one.is_pending && backups.metadata(one).is_none();
        self.unusable = backups.filter(has_failed).unusable(None);
        Ok(last)
    }

    /// The newest data from before the wanted time, or else the first good backup after its beginning.
    async fn first_base(&mut self, catalog: &mut Catalog<'_>) -> Result<OpenBackup, BackupError> {
        let (_, mut base) = catalog.open_newest(|all| all.filter(|one| is_from_before(one, Some(self.since)))).await?;
        let mut later = self.ahead.iter().filter(|backup| backup.at > self.since);
        while base.is_none()
            && let Some(backup) = later.next()
        {
            base = catalog.open(backup).await?;
        }
        let base = match base {
            Some(base) => base,
            // This says why there is none.
            None => stored(catalog, &Selector::Latest).await?.opened,
        };
        self.ahead.retain(|backup| backup.at >= base.backup.at);
        Ok(base)
    }

    /// Takes the step to the next backup without a log. Returns the base of the next step.
    async fn compare(
        &mut self,
        catalog: &mut Catalog<'_>,
        base: OpenBackup,
        why: Option<NoReplay>,
        visit: &mut impl FnMut(TimelineStep) -> Result<(), ReadError>,
    ) -> Result<OpenBackup, BackupError> {
        // If S3 fails, the catalog gives up kops's backups.
        let backup = self.ahead.pop_front().filter(|backup| catalog.backups.all.contains(backup));
        let Some(backup) = backup else { return Ok(base) };
        let Some(next) = Box::pin(catalog.open(&backup)).await? else { return Ok(base) };
        let is_behind = next.metadata.revision < base.metadata.revision;
        let is_restored = has_other_members(&base.metadata, &next.metadata)
            || is_behind
                && !catalog.rollbacks.contains(&backup)
                && catalog.backups.is_restored_between(&base.backup, &backup);
        if is_behind && !is_restored {
            return Ok(base);
        }
        let when = When { at: self.reached, until: Some(backup.at) };
        self.pass(&backup, next.metadata.state_at(backup.at));
        if backup.at <= self.since {
            return Ok(next);
        }
        (self.from, self.to) = (self.from.min(when.at), self.reached);
        let step = if is_restored {
            TimelineStep::Restored(when)
        } else {
            if next.metadata.revision > base.metadata.revision {
                let continued = self.gaps.pop_if(|gap| gap.until >= Some(when.at));
                self.gaps.push(When { at: continued.map_or(when.at, |gap| gap.at), ..when });
                self.no_replay = why.or(self.no_replay.take());
            }
            TimelineStep::Compared([&base.database, &next.database], when)
        };
        visit(step).map_err(|error| catalog.disk_error(error))?;
        Ok(next)
    }

    /// Moves on to a backup, which has the state of this time.
    fn pass(&mut self, backup: &Backup, state_at: Timestamp) {
        self.reached = self.reached.max(state_at);
        let is_passed = |other: &Backup| other.source == backup.source && (other.at < backup.at || other == backup);
        self.ahead.retain(|other| other.at >= self.reached && !is_passed(other));
    }

    fn is_finished(&self) -> bool {
        self.ahead.front().is_none_or(|next| self.reached >= self.until && next.at > self.until)
    }
}

impl LastState {
    /// A database that has at least the wanted keys.
    pub fn database(self, is_wanted: &dyn Fn(&[u8]) -> bool) -> Result<Arc<Database>, ReadError> {
        match self {
            Self::Backup(database) => Ok(database),
            Self::Replayed(replay, revision) => {
                let file = tempfile::tempfile()?;
                let versions = replay.history.live_at(revision).filter(|version| is_wanted(&version.key));
                replay.history.write_database(versions, revision, &file)?;
                Ok(Arc::new(Database::open(file)?))
            }
        }
    }
}

/// Whether etcd was restored or recreated between two backups.
fn has_other_members(earlier: &BackupMetadata, later: &BackupMetadata) -> bool {
    // The database that a restore writes has no members until etcd has started.
    if earlier.member_ids.is_empty() && later.member_ids.is_empty() {
        return earlier.restored_at() != later.restored_at();
    }
    !earlier.is_same_etcd(later)
}
