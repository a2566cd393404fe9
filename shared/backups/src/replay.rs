//! Point-in-time recovery: a backup from before a time, and etcd's write-ahead log (WAL) from a snapshot after it.

use std::collections::BTreeSet;
use std::sync::Arc;

use etcd_backup_aws::Aws;
use etcd_backup_core::backup::{Backup, BackupSource, NoReplay};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::format::sanitize;
use etcd_backup_core::ids::BackupId;
use etcd_backup_kubernetes::clock::Clock;
use etcd_backup_kubernetes::selection::Selection;
use etcd_data::ReadError;
use etcd_data::database::Database;
use etcd_data::history::History;
use etcd_data::volume::{VolumeInfo, copy_database};
use jiff::{SignedDuration, Timestamp};

use crate::ebs_reader::EbsReader;
use crate::error::{OpenError, run_blocking};
use crate::file::sha256;
use crate::open::{KUBE_SYSTEM, OpenBackup, SnapshotCopy, examine};

/// After this many failures, no more snapshots are tried. That is two for each of three members.
const FAILURES_MAX: usize = 6;
/// If the changes in a log end this long before the wanted time, its member may have been cut off.
const SILENCE_MAX: SignedDuration = SignedDuration::from_secs(10);

/// All changes between two backups. It is verified: it ends in exactly the database of the later one.
#[derive(Debug)]
pub struct Replay {
    /// The backup that it begins with.
    pub base: Backup,
    /// The snapshot that has the log.
    pub log: Backup,
    /// The keys and their changes.
    pub history: History,
    /// The times of the changes.
    pub clock: Clock,
    /// The version of etcd that ran at the time of the base.
    etcd_version: Option<String>,
    /// The database of `log`, so that it needn't be read again. It is dropped before another one is read or written.
    pub(crate) copy: Option<SnapshotCopy>,
}

impl Replay {
    /// Replays the log of one of these snapshots onto a base, so that the changes reach `until` if possible.
    ///
    /// The snapshots are tried in their order. A failure says nothing against a backup, so it isn't remembered.
    ///
    /// # Errors
    ///
    /// After a temporary failure of EBS.
    pub(crate) async fn find(
        aws: &Aws,
        base: &OpenBackup,
        logs: Vec<&Backup>,
        until: Timestamp,
    ) -> Result<Result<Self, NoReplay>, AwsError> {
        let mut best = None::<Self>;
        let mut failures = Vec::new();
        // The later snapshots of these volumes would have the same result.
        let mut exhausted = BTreeSet::new();
        for log in logs {
            if log.is_pending || exhausted.contains(&log.source) || failures.len() == FAILURES_MAX {
                continue;
            }
            let result = Self::read(aws, base, log).await;
            if !matches!(
                result,
                Err(OpenError::Data(ReadError::Damaged(_) | ReadError::NoFilesystem | ReadError::NoEtcdData))
            ) {
                exhausted.insert(&log.source);
            }
            match result {
                Ok(replay) if replay.ends_at() + SILENCE_MAX >= until.min(log.at) => {
                    return Ok(Ok(replay));
                }
                Ok(replay) if best.as_ref().map(Self::last) >= Some(replay.last()) => {}
                Ok(replay) => best = Some(Self { copy: None, ..replay }),
                Err(OpenError::Aws(error)) if error.is_transient => return Err(error),
                Err(OpenError::Aws(error)) => failures.push((log.id.clone(), error.into_reason())),
                Err(OpenError::Data(error)) => failures.push((log.id.clone(), sanitize(&error.to_string()))),
            }
        }
        // A log without any change must not hide why those of the other members have failed.
        let best = best.filter(|best| failures.is_empty() || !best.history.changes().is_empty());
        Ok(best.ok_or(NoReplay::Failed(failures.into_iter().collect())))
    }

    /// Replays the log of one snapshot.
    pub(crate) async fn read(aws: &Aws, base: &OpenBackup, log: &Backup) -> Result<Self, OpenError> {
        let BackupId::Snapshot(id) = &log.id else {
            return Err(ReadError::Unsupported("Only snapshots have a log.".to_owned()).into());
        };
        let earlier = Arc::clone(&base.database);
        let base_at = base.metadata.state_at(base.backup.at);
        let log_at = log.at;
        let read = EbsReader::read(aws, id, move |volume| {
            let mut file = tempfile::tempfile()?;
            let info = copy_database(volume, &mut file)?;
            let later = Database::open(file.try_clone()?)?;
            let history = History::read(&earlier, &later, volume, tempfile::tempfile()?)?;
            Ok((Clock::of(&history, base_at, log_at)?, history, SnapshotCopy { file, info }))
        });
        let (clock, history, copy) = read.await?;
        Ok(Self {
            base: base.backup.clone(),
            log: log.clone(),
            history,
            clock,
            etcd_version: base.metadata.etcd_version.clone(),
            copy: Some(copy),
        })
    }

    /// The time of the last change that left a stamp.
    pub(crate) fn ends_at(&self) -> Timestamp {
        self.clock.time_of(self.last())
    }

    /// The revision of the snapshot.
    pub(crate) fn last(&self) -> u64 {
        *self.history.revisions().end()
    }

    /// The state at one of the revisions, as a backup. It has the id of its base.
    pub fn backup_at(&self, revision: u64) -> Backup {
        let base = Box::new(self.base.clone());
        let log = Box::new(self.log.clone());
        Backup {
            id: base.id.clone(),
            at: self.clock.time_of(revision),
            source: BackupSource::Replay { base, log, revision },
            member: None,
            is_pending: false,
        }
    }

    /// Writes the state at one of the revisions to a database, and reads that like any backup.
    pub async fn open(self, revision: u64) -> Result<OpenBackup, ReadError> {
        self.open_part(revision, Selection::default()).await
    }

    /// Like [`Self::open`], but may leave out objects that aren't selected. Then the metadata is only about the rest.
    pub(crate) async fn open_part(self, revision: u64, selection: Selection) -> Result<OpenBackup, ReadError> {
        let backup = self.backup_at(revision);
        drop(self.copy);
        let history = self.history;
        let info = VolumeInfo { etcd_version: self.etcd_version, ..VolumeInfo::default() };
        run_blocking(move || {
            let file = tempfile::tempfile()?;
            let is_needed = selection.needs();
            // Without this namespace, a database counts as damaged.
            let is_kept = |key: &[u8]| is_needed(key) || key == KUBE_SYSTEM;
            history.write_database(history.live_at(revision).filter(|one| is_kept(&one.key)), revision, &file)?;
            drop(history);
            let sha256 = sha256(&file)?;
            examine(backup, file, sha256, info)
        })
        .await
    }
}
