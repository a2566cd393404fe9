//! What the backups that were read show of a cluster's data, above all its age.

use std::collections::{HashMap, HashSet};

use etcd_backup_core::backup::{Backup, BackupMetadata, BackupSource, Backups, STALE_AFTER};
use etcd_backup_core::ids::BackupId;
use etcd_backup_core::restore::Check;
use jiff::{SignedDuration, Timestamp};

#[derive(Debug, Default)]
pub struct Data {
    /// The time of the newest good data. A stale backup is later than its data.
    pub good_at: Option<Timestamp>,
    /// The newest backups that are clearly later than that, although they were read.
    pub damaged: Option<Backup>,
    pub stale: Option<Backup>,
    /// The newest snapshot of a quarantined etcd, unless a later backup shows that etcd-manager has lifted that.
    pub quarantined: Option<Backup>,
    /// The good backup whose data has changed last. A member that is cut off keeps an alarm that the others have disarmed.
    pub last_changed: Option<Backup>,
    /// The backups that have another cluster's data, and the unread ones that probably are no better.
    pub doubted: HashSet<BackupId>,
    /// How often the schedule reads a backup.
    pub read_interval: SignedDuration,
}

impl Data {
    pub fn new(backups: &Backups, check: Option<&Check>, now: Timestamp) -> Self {
        let all_good = backups.good().filter(|(backup, _)| !backup.is_from_future(now));
        let by_change =
            |(one, data): &(&Backup, &BackupMetadata)| (backups.changed_at(one, data), one.at, data.alarm().is_some());
        let last_changed = all_good.max_by_key(by_change).map(|(backup, _)| backup.clone());
        // etcd-manager makes no backups during a quarantine.
        let is_served = |one: &Backup| one.source == BackupSource::StateStore || backups.metadata(one).is_some();
        let mut since_served =
            backups.all.iter().filter(|one| !one.is_from_future(now)).take_while(|one| !is_served(one));
        let quarantined = since_served.find(|one| backups.is_quarantined(one)).cloned();
        let Some((good, metadata)) = backups.newest_accepted(now) else {
            return Self { quarantined, last_changed, ..Self::default() };
        };
        let good_at = metadata.state_at(good.at);
        let later = || backups.all.iter().filter(|one| one.at > good_at + STALE_AFTER && !one.is_from_future(now));
        // Only the check remembers that a backup can't be read.
        let plan = check.and_then(|check| check.outcome.as_ref().ok());
        // A kind of backup that never could be read stays a warning, because somebody may deny it on purpose.
        let was_readable = |one: &Backup| backups.good().any(|(other, _)| other.source.kind() == one.source.kind());
        let is_unusable = |one: &&Backup| {
            let is_bad = plan.is_some_and(|plan| plan.bad_backups.backups().any(|bad| bad.id == one.id));
            backups.is_damaged(one) || is_bad && was_readable(one)
        };
        let is_stale = |one: &&Backup| backups.metadata(one).is_some_and(|data| data.is_stale(one.at));
        Self {
            good_at: Some(good_at),
            damaged: later().find(is_unusable).cloned(),
            stale: later().find(is_stale).cloned(),
            quarantined,
            last_changed,
            doubted: doubted(backups, good_at, now),
            read_interval: good.read_interval(Some(metadata)),
        }
    }
}

/// Only one backup is read each hour. If that one is bad, the others since the last good one of its source don't count.
fn doubted(backups: &Backups, good_at: Timestamp, now: Timestamp) -> HashSet<BackupId> {
    let is_bad = |one: &Backup| backups.is_damaged(one) || backups.is_foreign(one);
    let has_loss = backups.loss(now).is_some();
    let mut is_source_bad = HashMap::new();
    for read in backups.all.iter().filter(|one| backups.known.contains_key(&one.id)) {
        is_source_bad.entry(&read.source).or_insert(is_bad(read));
    }
    let mut doubted = HashSet::new();
    for backup in backups.all.iter().filter(|one| !one.is_from_future(now)) {
        if backups.metadata(backup).is_some() && !is_bad(backup) {
            is_source_bad.remove(&backup.source);
        } else if backup.at > good_at && (has_loss || is_bad(backup))
            || is_source_bad.get(&backup.source) == Some(&true)
        {
            doubted.insert(backup.id.clone());
        }
    }
    doubted
}
