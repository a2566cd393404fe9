//! Decides which snapshot to lock, and for how long.

use std::collections::BTreeSet;

use etcd_backup_core::backup::{Backup, BackupMetadata, Backups, Doubt, Next, TAKEN_TOGETHER, Unusable};
use etcd_backup_core::ids::{BackupId, SnapshotId};
use etcd_backup_core::lock::{DAILY_LOCK_DAYS, LockMode, Locks, days};
use etcd_backup_core::restore::LongLock;
use jiff::{SignedDuration, Timestamp};

/// A cluster whose snapshots may be locked.
pub struct Lockable<'a> {
    pub backups: &'a Backups,
    /// The snapshots that the main schedule of our DLM policy has taken.
    pub daily: &'a BTreeSet<BackupId>,
    /// How long DLM keeps the snapshots of that schedule.
    pub retention: Option<SignedDuration>,
    /// The scheduled time of DLM's latest run that must have begun by now. Without a good snapshot since then, the
    /// cluster has had a loss. `None` if the DLM policy has changed since, so that any good snapshot rules out a loss.
    pub snapshot_due_since: Option<Timestamp>,
    pub locks: &'a Locks,
    /// The long lock of an earlier daily run. It may have ended since.
    pub last_long_lock: Option<&'a LongLock>,
    pub mode: LockMode,
    pub now: Timestamp,
}

#[derive(Debug, PartialEq, Eq)]
pub enum LockStep {
    /// Read this backup, and then decide again.
    Read(Backup),
    DailyLock {
        snapshot: SnapshotId,
        days: i32,
    },
    LongLock {
        snapshot: SnapshotId,
        mode: LockMode,
    },
    /// The last good snapshot before a loss has a lock that ours could only shorten.
    AlreadyLongLocked(SnapshotId),
    /// All of the newest daily snapshots are damaged or unreadable, but a later snapshot is good.
    NoneGood(Unusable),
    Nothing,
}

impl Lockable<'_> {
    /// Usually, one of the newest daily snapshots gets the daily lock.
    ///
    /// If DLM's latest run has left only bad or doubtful snapshots, or none, this counts as a loss: the last good
    /// snapshot gets the long lock, before DLM deletes it. Test: `after_a_loss_the_last_good_snapshot_is_locked_once`.
    pub fn next_step(&self) -> LockStep {
        let verified = self.completed_where(|backup| !self.is_unread(backup));
        let undoubted = match self.undoubted_snapshots(&verified) {
            Ok(snapshots) => snapshots,
            Err(unread) => return LockStep::Read(unread.clone()),
        };
        if self.rules_out_loss(&undoubted) {
            return self.daily_lock(&verified).unwrap_or(LockStep::Nothing);
        }
        match undoubted.newest() {
            // This may still rule out a loss. On a usual day, it is the first step.
            Next::Read(backup) => LockStep::Read(backup.clone()),
            Next::Take(last_good, metadata) => self.long_lock(last_good, metadata).unwrap_or(LockStep::Nothing),
            Next::Nothing => LockStep::Nothing,
        }
    }

    /// Whether a snapshot since the due run is known to be good, or is pending and may turn out good.
    /// Test: `each_day_one_good_snapshot_is_locked`.
    fn rules_out_loss(&self, undoubted: &Backups) -> bool {
        let pending = self.backups.all.iter().filter(|backup| backup.is_pending);
        let good = undoubted.good().map(|(backup, _)| backup);
        pending.chain(good).any(|backup| self.snapshot_due_since.is_none_or(|since| backup.at >= since))
    }

    /// The snapshots, without those from after a loss of etcd's data. `Err` is a backup to read first.
    ///
    /// The snapshots of an emptied etcd are good too, and would get the lock in place of those with the data.
    /// Test: `test_three_weeks_after_etcd_was_emptied_its_data_comes_back`.
    fn undoubted_snapshots(&self, verified: &Backups) -> Result<Backups, &Backup> {
        let snapshots = self.completed_where(|backup| backup.id.snapshot().is_some());
        let Next::Take(newest, newest_data) = verified.newest() else {
            return Ok(snapshots);
        };
        match self.backups.doubt(newest) {
            Doubt::Unknown(older) => Err(older),
            Doubt::No => Ok(snapshots),
            Doubt::Yes(last_before_loss) => Ok(snapshots.filter(|backup| {
                last_before_loss.is_some_and(|last| backup.at <= last.at)
                    && snapshots.metadata(backup).is_none_or(|data| newest_data.is_other_cluster(data))
            })),
        }
    }

    /// Gives the long lock to a snapshot, but only once for each loss.
    ///
    /// Otherwise the next daily run would renew a lock that has ended, or that an administrator has removed.
    /// Test: `test_the_last_snapshot_of_a_lost_cluster_is_locked_once_for_each_loss`.
    fn long_lock(&self, backup: &Backup, metadata: &BackupMetadata) -> Option<LockStep> {
        if self.last_long_lock.is_some_and(|lock| lock.is_newer_than_data(backup, metadata)) {
            return None;
        }
        let snapshot = backup.id.snapshot()?.clone();
        Some(match self.mode.for_long_lock(self.locks.get(&snapshot)) {
            Some(mode) => LockStep::LongLock { snapshot, mode },
            None => LockStep::AlreadyLongLocked(snapshot),
        })
    }

    /// Locks one of the newest daily snapshots. `verified` are the backups that were read.
    ///
    /// The snapshot is read first, because a lock on a damaged one protects nothing.
    /// Test of each rule here: `each_day_one_good_snapshot_is_locked`.
    fn daily_lock(&self, verified: &Backups) -> Option<LockStep> {
        let backups = self.backups;
        let verified = verified.filter(|backup| backup.id.snapshot().is_some());
        let mut newest = self.completed_where(|backup| self.daily.contains(&backup.id)).all;
        let taken_at = newest.first()?.at;
        newest.retain(|backup| backup.at + TAKEN_TOGETHER >= taken_at);

        let is_good = |backup: &Backup| backups.metadata(backup).is_some();
        let are_all_bad = newest.iter().all(|backup| !self.is_unread(backup) && !is_good(backup));
        // Good hourly snapshots must not hide that nothing was locked.
        if are_all_bad && verified.good().any(|(later, _)| later.at > taken_at) {
            let why = newest.iter().map(|backup| (backup.clone(), backups.known[&backup.id].clone()));
            return Some(LockStep::NoneGood(why.collect()));
        }
        let (locked, mut unlocked): (Vec<_>, Vec<_>) =
            newest.iter().partition(|backup| backup.id.snapshot().is_some_and(|id| self.locks.contains_key(id)));
        if locked.into_iter().any(is_good) {
            return None;
        }
        // The member with the newest data comes first, because another one may be cut off or faulty.
        if let Next::Take(best, _) = verified.newest() {
            unlocked.sort_by_key(|backup| backup.source != best.source);
        }
        let may_be_locked =
            |backup: &&Backup| self.is_unread(backup) || is_good(backup) && !backups.is_doubtful(backup);
        let backup = unlocked.into_iter().find(may_be_locked)?;
        let days = self.daily_lock_days(backup)?;
        if self.is_unread(backup) {
            return Some(LockStep::Read(backup.clone()));
        }
        Some(LockStep::DailyLock { snapshot: backup.id.snapshot()?.clone(), days })
    }

    /// For how many days a snapshot may be locked. `None` if the retention is unknown, or too short for a lock.
    ///
    /// DLM never deletes a snapshot that is still locked when its retention ends. It would cost money for ever, so the
    /// lock ends a day earlier. Test: `test_only_a_lower_retention_leaves_orphans`.
    fn daily_lock_days(&self, backup: &Backup) -> Option<i32> {
        let latest_end = backup.at + self.retention? - days(1);
        (1..=DAILY_LOCK_DAYS).rfind(|count| self.now + days(*count) <= latest_end)
    }

    /// The backups that meet a condition, without those that are pending or have a time in the future.
    fn completed_where(&self, condition: impl Fn(&Backup) -> bool) -> Backups {
        self.backups.filter(|backup| !backup.is_pending && !backup.is_from_future(self.now) && condition(backup))
    }

    fn is_unread(&self, backup: &Backup) -> bool {
        !self.backups.known.contains_key(&backup.id)
    }
}

#[cfg(test)]
mod tests {
    use etcd_backup_core::backup::{Source, Verification};
    use etcd_backup_core::lock::{LONG_LOCK_DAYS, Lock};
    use itertools::Itertools;

    use super::*;

    const NOW: Timestamp = Timestamp::constant(1_795_332_600, 0);
    const HOUR: SignedDuration = SignedDuration::from_hours(1);

    /// Daily snapshots, newest first, of members that are separated by spaces. The newest are an hour old.
    ///
    /// `A` and `B` are good and belong to the Kubernetes cluster with this id, and `a` has data that is 10 days old.
    /// `H` is an hourly `A`. `x` is damaged, `?` was never read, `p` is pending, and `-` doesn't exist.
    ///
    /// `facts` are words: the days of the retention; `kept`, if that was two days ago; and a lock of `0-0` or
    /// `0-1` that began yesterday, as in `0-1:governance:7`.
    fn step(members: &str, facts: &str) -> String {
        let mut backups = Backups::default();
        let mut daily = BTreeSet::new();
        for (member, letters) in (0..).zip(members.split(' ')) {
            for (day, letter) in (0..).zip(letters.chars()).filter(|(_, letter)| *letter != '-') {
                let id = BackupId::Snapshot(format!("{member}-{day}").into());
                let at = NOW - HOUR - days(day) - SignedDuration::from_secs(member);
                let data_at = at - days(if letter == 'a' { 10 } else { 0 });
                let cluster = if letter == 'B' { 2 } else { 1 };
                let metadata = BackupMetadata {
                    data_at,
                    has_leases: true,
                    revision: data_at.as_second().unsigned_abs(),
                    kubernetes_id: Some(cluster.to_string()),
                    member_ids: vec![cluster],
                    ..BackupMetadata::default()
                };
                let verification = match letter {
                    '?' | 'p' => None,
                    'x' => Some(Verification::Damaged(String::new())),
                    _ => Some(Verification::Good(metadata)),
                };
                backups.known.extend(verification.map(|verification| (id.clone(), verification)));
                daily.extend((letter != 'H').then(|| id.clone()));
                let source = Source::Volume(member.to_string().into());
                backups.add(vec![Backup { id, at, source, member: None, is_pending: letter == 'p' }]);
            }
        }
        let since = NOW - days(1);
        let lock = |fact: &str| {
            let (id, mode, count) = fact.split(':').collect_tuple()?;
            Some((id.into(), Lock { mode: mode.parse().ok()?, since, until: since + days(count.parse().ok()?) }))
        };
        let kept = LongLock { snapshot: "any".into(), at: since - days(1) };
        let lockable = Lockable {
            backups: &backups,
            daily: &daily,
            retention: Some(days(facts.split(' ').find_map(|fact| fact.parse().ok()).unwrap_or(14))),
            snapshot_due_since: Some(NOW - HOUR - TAKEN_TOGETHER),
            locks: &facts.split(' ').filter_map(lock).collect(),
            last_long_lock: facts.contains("kept").then_some(&kept),
            mode: LockMode::Governance,
            now: NOW,
        };
        match lockable.next_step() {
            LockStep::Read(backup) => format!("read {}", backup.id),
            LockStep::DailyLock { snapshot, days } => format!("{snapshot}:{}:{days}", lockable.mode),
            LockStep::LongLock { snapshot, mode } => format!("{snapshot}:{mode}:{LONG_LOCK_DAYS}"),
            LockStep::AlreadyLongLocked(snapshot) => format!("{snapshot} is kept"),
            LockStep::NoneGood(_) => "none is good".to_owned(),
            LockStep::Nothing => "nothing".to_owned(),
        }
    }

    #[test]
    fn each_day_one_good_snapshot_is_locked() {
        for (members, facts, expected) in [
            ("AA AA", "", "0-0:governance:7"),
            ("?A ?A", "", "read 0-0"),
            ("xA ?A", "", "read 1-0"),
            ("xA AA", "", "1-0:governance:7"),
            ("aa AA", "", "1-0:governance:7"),
            ("AA AA", "0-1:governance:7", "0-0:governance:7"),
            ("AA AA", "0-0:governance:1", "nothing"),
            ("xA AA", "0-0:governance:7", "1-0:governance:7"),
            ("pA", "", "0-1:governance:7"),
            ("HA", "", "0-1:governance:7"),
            ("H", "", "nothing"),
            ("Hx Hx", "", "none is good"),
            // The lock ends at least a day before DLM's turn.
            ("A", "9", "0-0:governance:7"),
            ("A", "8", "0-0:governance:6"),
            ("A", "3", "0-0:governance:1"),
            ("A", "2", "nothing"),
            ("pA", "3", "nothing"),
        ] {
            assert_eq!(step(members, facts), expected, "{members}, {facts}");
        }
    }

    #[test]
    fn after_a_loss_the_last_good_snapshot_is_locked_once() {
        for (members, facts, expected) in [
            // The volumes are lost.
            ("-HA", "2", "0-1:governance:90"),
            ("-?A", "", "read 0-1"),
            ("-xA", "", "0-2:governance:90"),
            ("-aa -xA", "", "1-2:governance:90"),
            ("-xx", "", "nothing"),
            // The data is destroyed on volumes that stay.
            ("xA xA", "", "0-1:governance:90"),
            // etcd has begun anew.
            ("BAA", "", "0-1:governance:90"),
            ("BBxA", "", "0-3:governance:90"),
            ("B?A", "", "read 0-1"),
            // After a week, the new cluster counts.
            ("BBBBBBBBBA", "", "0-0:governance:7"),
            // No lock gets shorter or weaker.
            ("BA", "0-1:governance:7", "0-1:governance:90"),
            ("BA", "0-1:compliance:7", "0-1:compliance:90"),
            ("BA", "0-1:governance:90", "0-1 is kept"),
            ("BA", "0-1:governance:365", "0-1 is kept"),
            // Somebody has ended the lock. Only a later loss gets another one.
            ("BBA", "kept", "nothing"),
            ("-a", "kept", "nothing"),
            ("-AA", "kept", "0-1:governance:90"),
        ] {
            assert_eq!(step(members, facts), expected, "{members}, {facts}");
        }
    }
}
