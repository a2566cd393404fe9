//! Decides which snapshot to lock, and for how long.

use std::collections::BTreeSet;

use etcd_backup_core::backup::{Backup, BackupSource, Backups, Doubt, Next, STALE_AFTER, TAKEN_TOGETHER, Unusable};
use etcd_backup_core::cluster::is_quorum;
use etcd_backup_core::ids::{BackupId, SnapshotId};
use etcd_backup_core::lock::{DAILY_LOCK_DAYS, LockMode, Locks, days};
use etcd_backup_core::schedule::LongLock;
use itertools::Itertools;
use jiff::{SignedDuration, Timestamp};

/// A cluster whose snapshots may be locked.
pub struct Lockable<'a> {
    /// Without the history, because a cluster that was replaced on purpose is no loss.
    pub backups: &'a Backups,
    /// The snapshots that the main schedule of our DLM policy has taken.
    pub daily: &'a BTreeSet<BackupId>,
    /// How long DLM keeps the snapshots of that schedule.
    pub retention: Option<SignedDuration>,
    /// The scheduled time of DLM's latest run that has taken its snapshots, or must have. Without a good snapshot since then, the
    /// cluster has had a loss. `None` if DLM owes no run since a change, so that any good snapshot rules out a loss.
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

/// Whether the cluster has lost its volumes or its data.
enum Loss {
    /// Read this backup, and then ask again. On a usual day, it is one of the newest snapshots.
    Read(Backup),
    No,
    /// With the last good snapshot from before, if one is left.
    Yes(Option<Backup>),
}

impl Lockable<'_> {
    /// Usually, one of the newest daily snapshots gets the daily lock.
    ///
    /// If DLM's latest run has left only bad or doubtful snapshots, or none, this counts as a loss: the last good
    /// snapshot gets the long lock, before DLM deletes it. Test: `after_a_loss_the_last_good_snapshot_is_locked_once`.
    pub fn next_step(&self) -> LockStep {
        let step = match self.look_for_loss() {
            Loss::Read(backup) => Some(LockStep::Read(backup)),
            Loss::No => self.daily_lock(),
            Loss::Yes(last_good) => last_good.and_then(|backup| self.long_lock(&backup)),
        };
        step.unwrap_or(LockStep::Nothing)
    }

    /// Whether our schedules have taken no snapshot since the last long lock, and etcd still has its data.
    pub fn has_lock_for_outage(&self, last_by_dlm: Option<Timestamp>) -> bool {
        let backups = self.backups;
        let read = backups.all.iter().filter(|one| one.member.is_some() && !one.is_pending && !backups.is_unread(one));
        let newest = read.unique_by(|one| &one.member).collect_vec();
        let bad = newest.iter().filter(|one| backups.is_damaged(one) || backups.is_doubtful(one));
        self.last_long_lock.is_some_and(|lock| Some(lock.at) > last_by_dlm)
            && backups.loss(self.now).is_none()
            && !is_quorum(bad.count(), newest.len())
    }

    /// There is a loss unless a snapshot since the due run has the present data, or may still turn out so.
    ///
    /// The snapshots of an emptied etcd are good too, and so are those of a member that was cut off before. They would
    /// get the lock in place of those with the newest data.
    fn look_for_loss(&self) -> Loss {
        let backups = self.backups;
        let doubt = match self.completed_where(|backup| !backups.is_unread(backup)).newest() {
            Next::Take(newest, _) => backups.search_for_loss(newest),
            _ => Doubt::No,
        };
        let good = backups.good().map(|(one, _)| one).filter(|one| !one.is_from_future(self.now));
        // kops backs up what etcd serves. If that is another cluster, a member's snapshot needs evidence of its own.
        let serves_other =
            good.clone().find(|one| one.source == BackupSource::StateStore).is_some_and(|one| backups.is_doubtful(one));
        let state_at = |one: &Backup| match backups.metadata(one) {
            Some(data) if serves_other && one.may_be_cut_off(data) => data.data_at,
            data => data.map_or(one.at, |data| data.state_at(one.at)),
        };
        let trusted = good.clone().filter(|one| !backups.is_doubtful(one));
        let newest_data_at = trusted.clone().map(state_at).max();
        let lost_by = match doubt {
            Doubt::Read(backup) => return Loss::Read(backup),
            Doubt::Yes(None) => return Loss::Yes(None),
            Doubt::Yes(Some(_)) => good
                .filter(|one| backups.is_doubtful(one))
                .map(|one| one.at)
                .filter(|at| Some(*at) > newest_data_at)
                .min(),
            Doubt::No => None,
        };
        let may_have_data = |one: &Backup| {
            let is_known = backups.metadata(one).is_some();
            one.id.snapshot().is_some()
                && !backups.is_doubtful(one)
                && (is_known || lost_by.is_none_or(|at| one.at < at))
        };
        let undoubted = self.completed_where(may_have_data);
        let is_due = |at: Timestamp| self.snapshot_due_since.is_none_or(|since| at >= since);
        // The data of a parked cluster stands still, which is no loss.
        let is_bad = |one: &Backup| backups.is_damaged(one) || backups.is_doubtful(one);
        let is_at_rest = !backups.all.iter().any(|one| is_due(one.at) && is_bad(one));
        let was_up_to_date = |one: &Backup| {
            let mut until_then = trusted.clone().filter(|other| other.at <= one.at + TAKEN_TOGETHER);
            until_then.all(|other| state_at(other) <= state_at(one) + STALE_AFTER)
        };
        let has_present_data =
            |one: &Backup| is_due(state_at(one)) || is_at_rest && is_due(one.at) && was_up_to_date(one);
        let has_served_since = |one: &Backup| backups.is_quarantined(one) && newest_data_at > Some(one.at);
        let others = backups.all.iter().filter(|one| one.is_pending && may_have_data(one) || has_served_since(one));
        if undoubted.good().map(|(one, _)| one).chain(others).any(has_present_data) {
            return Loss::No;
        }
        match undoubted.newest() {
            Next::Read(backup) => Loss::Read(backup.clone()),
            Next::Take(last_good, _) => Loss::Yes(Some(last_good.clone())),
            Next::Nothing => Loss::Yes(None),
        }
    }

    /// Gives the long lock to a snapshot, but only once for each loss.
    ///
    /// Otherwise the next daily run would renew a lock that has ended, or that an administrator has removed.
    fn long_lock(&self, backup: &Backup) -> Option<LockStep> {
        let metadata = self.backups.metadata(backup)?;
        if self.last_long_lock.is_some_and(|lock| lock.is_for_loss_after(backup, metadata)) {
            return None;
        }
        let snapshot = backup.id.snapshot()?.clone();
        Some(match self.mode.for_long_lock(self.locks.get(&snapshot)) {
            Some(mode) => LockStep::LongLock { snapshot, mode },
            None => LockStep::AlreadyLongLocked(snapshot),
        })
    }

    /// Locks a snapshot of the latest daily run. It is read first, because a lock on a damaged one protects nothing.
    ///
    /// Test of each rule here: `each_day_one_good_snapshot_is_locked`.
    fn daily_lock(&self) -> Option<LockStep> {
        let backups = self.backups;
        let read_snapshots = self.completed_where(|one| one.id.snapshot().is_some() && !backups.is_unread(one));
        let mut run = self.completed_where(|one| self.daily.contains(&one.id) && !backups.is_quarantined(one)).all;
        let run_at = run.first()?.at;
        run.retain(|backup| backup.at + TAKEN_TOGETHER >= run_at);

        // Good hourly snapshots must not hide that nothing was locked.
        let is_bad = |backup: &Backup| !backups.is_unread(backup) && backups.metadata(backup).is_none();
        if run.iter().all(is_bad) && read_snapshots.good().any(|(later, _)| later.at > run_at) {
            let why = run.iter().map(|backup| (backup.clone(), backups.known[&backup.id].clone()));
            return Some(LockStep::NoneGood(why.collect()));
        }
        run.retain(|backup| !is_bad(backup) && !backups.is_doubtful(backup));
        // The member with the newest data comes first, because another one may be cut off or faulty.
        if let Next::Take(best, _) = read_snapshots.newest() {
            run.sort_by_key(|backup| backup.source != best.source);
        }
        self.lock_first_of(&run)
    }

    /// Reads or locks the first of these snapshots that has no lock, unless a good one has a lock already.
    fn lock_first_of(&self, snapshots: &[Backup]) -> Option<LockStep> {
        let is_locked = |backup: &Backup| backup.id.snapshot().is_some_and(|id| self.locks.contains_key(id));
        if snapshots.iter().any(|backup| is_locked(backup) && !self.backups.is_unread(backup)) {
            return None;
        }
        let backup = snapshots.iter().find(|backup| !is_locked(backup))?;
        let days = self.daily_lock_days(backup)?;
        if self.backups.is_unread(backup) {
            return Some(LockStep::Read(backup.clone()));
        }
        Some(LockStep::DailyLock { snapshot: backup.id.snapshot()?.clone(), days })
    }

    /// For how many days a snapshot may be locked. `None` if the retention is unknown, or too short for a lock.
    ///
    /// DLM never deletes a snapshot that is still locked when its retention ends. It would cost money for ever, so the
    /// lock ends a day earlier.
    /// Test: `each_day_one_good_snapshot_is_locked`.
    fn daily_lock_days(&self, backup: &Backup) -> Option<i32> {
        let latest_end = backup.at + self.retention? - days(1);
        (1..=DAILY_LOCK_DAYS).rfind(|count| self.now + days(*count) <= latest_end)
    }

    /// The backups that meet a condition, without those that are pending or have a time in the future.
    fn completed_where(&self, condition: impl Fn(&Backup) -> bool) -> Backups {
        self.backups.filter(|backup| !backup.is_pending && !backup.is_from_future(self.now) && condition(backup))
    }
}

#[cfg(test)]
mod tests {
    use etcd_backup_core::backup::{Accepted, BackupMetadata, Verification};
    use etcd_backup_core::lock::{LONG_LOCK_DAYS, Lock};

    use etcd_backup_core::backup::Reason;

    use super::*;

    const NOW: Timestamp = Timestamp::constant(1_795_332_600, 0);
    const HOUR: SignedDuration = SignedDuration::from_hours(1);

    /// Daily snapshots, newest first, of members that are separated by spaces. The newest are an hour old.
    ///
    /// `A` and `B` are good and belong to the Kubernetes cluster with this id, and `a` has data that is 10 days old.
    /// `H` is an hourly `A`. `x` is damaged, `?` was never read, `p` is pending, and `-` doesn't exist.
    ///
    /// `facts` are words: the days of the retention; `kept`, for a long lock of two days ago; `accepted`, if `A` is the
    /// accepted cluster; and a lock of `0-0` or `0-1` that began yesterday, as in `0-1:governance:7`.
    fn with_lockable<T>(members: &str, facts: &str, ask: impl FnOnce(&Lockable) -> T) -> T {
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
                    'q' => Some(Verification::Damaged(Reason::Quarantined)),
                    'x' => Some(Verification::Damaged(String::new().into())),
                    _ => Some(Verification::Good(metadata)),
                };
                backups.known.extend(verification.map(|verification| (id.clone(), verification)));
                daily.extend((letter != 'H').then(|| id.clone()));
                let source = BackupSource::Volume(member.to_string().into());
                let member = facts.contains("accepted").then(|| member.to_string().into());
                backups.add(vec![Backup { id, at, source, member, is_pending: letter == 'p' }]);
            }
        }
        if facts.contains("accepted") {
            let data = BackupMetadata { kubernetes_id: Some("1".to_owned()), ..BackupMetadata::default() };
            backups.accepted = Some(Accepted::new(NOW - days(30), &data));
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
        ask(&lockable)
    }

    fn step(members: &str, facts: &str) -> String {
        with_lockable(members, facts, |lockable| match lockable.next_step() {
            LockStep::Read(backup) => format!("read {}", backup.id),
            LockStep::DailyLock { snapshot, days } => format!("{snapshot}:{}:{days}", lockable.mode),
            LockStep::LongLock { snapshot, mode } => format!("{snapshot}:{mode}:{LONG_LOCK_DAYS}"),
            LockStep::AlreadyLongLocked(snapshot) => format!("{snapshot} is kept"),
            LockStep::NoneGood(_) => "none is good".to_owned(),
            LockStep::Nothing => "nothing".to_owned(),
        })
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
            ("H?A", "", "read 0-1"),
            ("HA BA", "", "nothing"),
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

    fn with_backup_of_kops(backups: &Backups, data: BackupMetadata) -> Backups {
        let (mut backups, id) = (backups.clone(), BackupId::Kops("kops".into()));
        backups.known.insert(id.clone(), Verification::Good(data));
        backups.add(vec![Backup { id, at: NOW, source: BackupSource::StateStore, member: None, is_pending: false }]);
        backups
    }

    #[test]
    fn a_run_during_a_quarantine_is_only_a_loss_until_etcd_serves_again() {
        assert_eq!(step("qA qA", ""), "0-1:governance:90");
        assert_eq!(step("Hq Hq", ""), "nothing");
        let after_backup_of_kops = with_lockable("qA qA", "", |it| {
            let data = BackupMetadata { data_at: NOW, ..it.backups.good().next().unwrap().1.clone() };
            Lockable { backups: &with_backup_of_kops(it.backups, data), ..*it }.next_step()
        });
        assert!(matches!(after_backup_of_kops, LockStep::DailyLock { snapshot, .. } if snapshot.as_str() == "0-1"));
    }

    #[test]
    fn one_long_lock_lasts_for_an_outage_of_dlm_unless_the_data_is_lost() {
        for (members, facts, days_since_dlm, expected) in [
            ("A A A", "accepted kept", 3, true),
            ("A A A", "accepted", 3, false),
            ("A A A", "accepted kept", 1, false),
            ("x A A", "accepted kept", 3, true),
            ("x x A", "accepted kept", 3, false),
            ("B B A", "accepted kept", 3, false),
        ] {
            let found = with_lockable(members, facts, |it| it.has_lock_for_outage(Some(NOW - days(days_since_dlm))));
            assert_eq!(found, expected, "{members}, {facts}, {days_since_dlm}");
        }
        // Only kops has seen the new etcd.
        let by_kops = with_lockable("-A -A -A", "accepted kept", |it| {
            let data = BackupMetadata { kubernetes_id: Some("2".to_owned()), ..BackupMetadata::default() };
            Lockable { backups: &with_backup_of_kops(it.backups, data), ..*it }.has_lock_for_outage(None)
        });
        assert!(!by_kops);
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
            ("pBA", "", "0-2:governance:90"),
            // One member was cut off before, and its new snapshots have old data.
            ("xA aa", "", "0-1:governance:90"),
            ("BA aa", "", "0-1:governance:90"),
            ("aa aa", "", "0-0:governance:7"),
            ("xa aa", "", "1-0:governance:90"),
            // Without an accepted cluster, only the last week is compared.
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
