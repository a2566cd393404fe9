//! Chooses the backup with the newest data, and finds out whether it is doubtful.
//!
//! A backup is *doubtful* if earlier ones have another Kubernetes cluster. After etcd was emptied
//! (<https://github.com/kubernetes/kops/issues/16416>), the newest backup is intact, but has an empty cluster.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};

use super::{Backup, BackupMetadata, Source, Unusable, Verification};
use crate::ids::BackupId;

/// A backup is compared with those from this time before it. Without a limit, a cluster that was created again on
/// purpose would stay doubtful. Test: `a_backup_of_another_kubernetes_cluster_is_doubtful`.
pub const COMPARED_WITHIN: SignedDuration = SignedDuration::from_hours(7 * 24);
/// A faulty copy loses against a sound one that is at most this much older. Without a limit, one broken object
/// could cost days of changes. Test: `test_a_faulty_copy_is_a_warning_if_the_sound_ones_are_much_older`.
const SOUND_WITHIN: SignedDuration = SignedDuration::from_hours(1);
/// Snapshots of different volumes within this time are from the same run. They don't start in the same second, and
/// this is half of DLM's shortest interval. Test: `each_day_one_good_snapshot_is_locked`.
pub const TAKEN_TOGETHER: SignedDuration = SignedDuration::from_mins(30);

/// A good backup that may have the newest data.
type Candidate<'a> = (&'a Backup, &'a BackupMetadata);

/// The backups of a cluster.
#[derive(Clone, Debug, Default)]
pub struct Backups {
    /// All of them, newest first.
    pub all: Vec<Backup>,
    /// The result of each backup that was read, now or by an earlier invocation.
    pub known: BTreeMap<BackupId, Verification>,
    /// When the members' volumes were created, if they were created from snapshots.
    pub volumes_restored_at: Option<Timestamp>,
    /// The times of other restores that have left a trace. At each of them, etcd went on with other data.
    pub restores: Vec<Timestamp>,
    /// A Kubernetes cluster that a check has found replaced by another one. If it comes back, its new backups aren't
    /// doubtful, even if its old ones are gone.
    pub missed: Option<BackupMetadata>,
}

/// What to do next to choose a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Next<'a> {
    /// Read this one, and then choose again.
    Read(&'a Backup),
    /// This one has the newest data.
    Take(&'a Backup, &'a BackupMetadata),
    /// There is no good one.
    Nothing,
}

/// Whether a backup belongs to the same Kubernetes cluster as those before it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Doubt<'a> {
    /// Read this one first.
    Unknown(&'a Backup),
    /// It is the same cluster, or there is nothing to compare it with.
    No,
    /// It is another cluster. This is the last good backup of the earlier cluster.
    Yes(Option<&'a Backup>),
}

impl Backups {
    /// Adds backups, and puts them in the right order.
    pub fn add(&mut self, backups: Vec<Backup>) {
        self.all.extend(backups);
        self.all.sort_by(|a, b| (b.at, &b.id).cmp(&(a.at, &a.id)));
    }

    /// Those that meet a condition.
    pub fn filter(&self, condition: impl Fn(&Backup) -> bool) -> Self {
        let mut backups = self.clone();
        backups.all.retain(condition);
        backups
    }

    /// What is in a backup, if it is known to be good.
    pub fn metadata(&self, backup: &Backup) -> Option<&BackupMetadata> {
        match self.known.get(&backup.id)? {
            Verification::Good(metadata) => Some(metadata),
            _ => None,
        }
    }

    /// The backups that are known to be good, newest first.
    pub fn good(&self) -> impl Iterator<Item = (&Backup, &BackupMetadata)> {
        self.all.iter().filter_map(|backup| Some((backup, self.metadata(backup)?)))
    }

    pub fn is_damaged(&self, backup: &Backup) -> bool {
        matches!(self.known.get(&backup.id), Some(Verification::Damaged(_)))
    }

    /// Whether an attempt to read a backup has failed.
    pub fn has_unreadable(&self) -> bool {
        self.known.values().any(|verification| matches!(verification, Verification::Unreadable(_)))
    }

    /// Finds the good backup with the newest data.
    ///
    /// The time of a backup doesn't tell how old its data is: a member that was cut off on Monday has Monday's data in
    /// today's snapshot. So all candidates must be read first.
    /// Test: `the_good_backup_with_the_newest_data_is_chosen`.
    pub fn newest(&self) -> Next<'_> {
        let candidates = match self.candidates() {
            Ok(candidates) => candidates,
            Err(unread) => return Next::Read(unread),
        };
        let Some((backup, metadata)) = with_newest_data(&candidates) else {
            return Next::Nothing;
        };
        let sound = if metadata.fault.is_some() { recent_sound_copy(&candidates) } else { None };
        let (backup, metadata) = sound.unwrap_or((backup, metadata));
        Next::Take(backup, metadata)
    }

    /// The newest good snapshot of each member, and the newest good backup of kops. `Err` is the next one to read.
    fn candidates(&self) -> Result<Vec<Candidate<'_>>, &Backup> {
        // Later entries replace earlier ones, so this has the oldest backup of each source.
        let first_at = BTreeMap::from_iter(self.all.iter().map(|one| (&one.source, one.at)));
        let mut failures: BTreeMap<&Source, usize> = BTreeMap::new();
        let mut candidates: Vec<Candidate> = Vec::new();
        for backup in &self.all {
            let failures = failures.entry(&backup.source).or_default();
            let replaces_it = |&later: &Candidate| self.replaces(later, first_at[&later.0.source], backup);
            if *failures >= failures_max(backup, &candidates) || candidates.iter().any(replaces_it) {
                continue;
            }
            match self.known.get(&backup.id) {
                Some(Verification::Good(metadata)) => candidates.push((backup, metadata)),
                Some(_) => *failures += 1,
                // A snapshot can be pending for hours, while the cluster is down.
                None if backup.is_pending => {}
                None => return Err(backup),
            }
        }
        Ok(candidates)
    }

    /// Whether a candidate takes the place of an older backup.
    ///
    /// Data that a restore has discarded may have the higher revision, and must not win for that. `first_at` is the
    /// time of the first backup of the candidate's source. Test: `a_restore_discards_what_was_before_it`.
    fn replaces(&self, (later, metadata): Candidate, first_at: Timestamp, older: &Backup) -> bool {
        let is_next_of_source =
            later.source == older.source && (metadata.fault.is_none() || later.at > older.at + SOUND_WITHIN);
        // Two volumes that a member has at the same time are in the same runs, so neither hides the other.
        let is_on_next_volume = later.member.is_some()
            && later.member == older.member
            && first_at > older.at
            && later.at > older.at + TAKEN_TOGETHER;
        is_next_of_source || is_on_next_volume || self.is_restored_between(older, later)
    }

    /// Whether a restore has discarded the data of one backup before the other one was taken.
    pub fn is_restored_between(&self, older: &Backup, later: &Backup) -> bool {
        let own = self.metadata(later).and_then(BackupMetadata::restored_at);
        let mut restores = self.restores.iter().copied().chain(self.volumes_restored_at).chain(own);
        restores.any(|at| older.at < at && at <= later.at)
    }

    /// A recent candidate that belongs to another Kubernetes cluster than this backup, so that one of them is wrong.
    ///
    /// Otherwise a stranger's volume with a member's tags could supply the data for a restore.
    /// Test: `test_snapshots_of_a_strangers_volume_are_doubtful`.
    pub fn rival(&self, backup: &Backup) -> Option<&Backup> {
        let own = self.metadata(backup)?;
        let is_rival = |(other, metadata): &Candidate| {
            other.at + COMPARED_WITHIN >= backup.at && self.is_compared(own, other) && own.is_other_cluster(metadata)
        };
        Some(self.candidates().ok()?.into_iter().find(is_rival)?.0)
    }

    /// Finds out whether another Kubernetes cluster was there before this backup.
    ///
    /// This is the case after etcd lost its data and began anew, or after the cluster was deleted and created again
    /// with the same name. If the oldest backup of the week shows another cluster, a binary search finds the loss,
    /// because there may be hundreds to read. Test: `a_backup_of_another_kubernetes_cluster_is_doubtful`.
    pub fn doubt(&self, backup: &Backup) -> Doubt<'_> {
        let Some(own) = self.metadata(backup) else {
            return Doubt::No;
        };
        let is_unread = |older: &Backup| !older.is_pending && !self.known.contains_key(&older.id);
        // The backups that are good or may be, newest first.
        let mut older = Vec::from_iter(self.all.iter().filter(|one| one.at < backup.at && self.is_compared(own, one)));
        older.retain(|older| is_unread(older) || self.metadata(older).is_some());
        let is_of_week = |older: &&Backup| backup.at.duration_since(older.at) <= COMPARED_WITHIN;

        let oldest_of_week = older.iter().copied().take_while(is_of_week).last();
        if let Some(unread) = oldest_of_week.filter(|oldest| is_unread(oldest)) {
            return Doubt::Unknown(unread);
        }
        if !self.is_doubtful(backup) {
            return Doubt::No;
        }
        // A restore may have brought the earlier cluster back, so that it has newer backups than before its first loss.
        // Test: `after_a_second_loss_the_backups_since_the_restore_are_read`.
        let first_since_restore = older.iter().copied().take_while(|one| !self.is_restored_between(one, backup)).last();
        if let Some(unread) = first_since_restore.filter(is_of_week).filter(|first| is_unread(first)) {
            return Doubt::Unknown(unread);
        }
        self.last_before_loss(own, &older)
    }

    /// Bisects the `older` backups for the last good one of another Kubernetes cluster than `own`.
    fn last_before_loss<'a>(&self, own: &BackupMetadata, older: &[&'a Backup]) -> Doubt<'a> {
        let is_of_earlier_cluster = |older: &&Backup| {
            self.metadata(older).is_some_and(|metadata| own.is_other_cluster(metadata)) && !self.is_doubtful(older)
        };
        let known = older.iter().position(is_of_earlier_cluster).unwrap_or(older.len());
        let unread_after: Vec<_> = older[..known].iter().rev().take_while(|one| self.metadata(one).is_none()).collect();
        match unread_after.get(unread_after.len() / 2) {
            Some(middle) => Doubt::Unknown(middle),
            None => Doubt::Yes(older.get(known).copied()),
        }
    }

    /// Whether a backup's Kubernetes cluster has taken the place of another one in the 7 days before it.
    ///
    /// A cluster that was there first and has come back isn't doubtful, or its next restore would be refused.
    /// Test: `a_backup_of_another_kubernetes_cluster_is_doubtful`.
    pub fn is_doubtful(&self, backup: &Backup) -> bool {
        let is_back = |own: &BackupMetadata| self.missed.as_ref().is_some_and(|missed| !own.is_other_cluster(missed));
        let Some(own) = self.metadata(backup).filter(|own| !is_back(own)) else {
            return false;
        };
        let older = self.all.iter().filter(|older| older.at < backup.at && self.is_compared(own, older));
        let good: Vec<_> = older.filter_map(|older| Some((older.at, self.metadata(older)?))).collect();
        let last_own = good.iter().rposition(|(_, metadata)| !own.is_other_cluster(metadata));
        let before_own = good.get(last_own.map_or(0, |last| last + 1));
        before_own.is_some_and(|(at, _)| backup.at.duration_since(*at) <= COMPARED_WITHIN)
    }

    /// Whether another backup can make this data doubtful.
    ///
    /// Somebody who has restored a Kubernetes cluster wants it, whatever was there before. So a restored etcd is only
    /// compared with itself. The time isn't enough for that, because the old etcd runs on while a restore begins.
    /// Test: `a_restored_etcd_is_only_compared_with_itself`.
    fn is_compared(&self, own: &BackupMetadata, other: &Backup) -> bool {
        let may_be_same_etcd = || self.metadata(other).is_none_or(|other| other.is_same_etcd(own));
        own.restored_at().is_none_or(|at| at <= other.at && may_be_same_etcd())
    }

    /// The backups that aren't good, or are faulty, and may have newer data than `than`.
    pub fn unusable(&self, than: Option<&Backup>) -> Unusable {
        let chosen = than.and_then(|than| self.metadata(than));
        let unusable = self.all.iter().filter_map(|backup| {
            let is_later = than.is_none_or(|than| (backup.at, &backup.id) > (than.at, &than.id));
            let verification = self.known.get(&backup.id);
            let is_listed = match verification {
                Some(Verification::Good(metadata)) => {
                    let is_ahead =
                        |chosen: &BackupMetadata| metadata.is_same_etcd(chosen) && metadata.revision > chosen.revision;
                    metadata.fault.is_some() && (is_later || chosen.is_some_and(is_ahead))
                }
                Some(_) => is_later,
                None => is_later && backup.is_pending,
            };
            is_listed.then(|| (backup.clone(), verification.cloned()))
        });
        Unusable(unusable.collect())
    }
}

/// After this many bad backups of its source, a backup isn't read. kops makes 96 a day, and each may take minutes.
///
/// The limit is low if a candidate has newer data. If none has, it is high, to get past days of bad backups.
/// Tests: `the_good_backup_with_the_newest_data_is_chosen`,
/// `test_many_backups_of_blank_volumes_only_make_a_plan_take_longer`.
fn failures_max(backup: &Backup, candidates: &[Candidate]) -> usize {
    let has_newer_data = |(_, metadata): &Candidate| metadata.has_leases && metadata.data_at >= backup.at;
    if candidates.iter().any(has_newer_data) { 3 } else { 200 }
}

/// The best sound candidate, unless all of them are much older than a faulty one.
fn recent_sound_copy<'a>(candidates: &[Candidate<'a>]) -> Option<Candidate<'a>> {
    let mut sound = candidates.to_vec();
    sound.retain(|(_, metadata)| metadata.fault.is_none());
    // The clock of any one member may be wrong, so the times don't choose among the sound ones.
    // Test: `test_the_sound_copies_that_replace_a_faulty_one_are_compared_by_revision`.
    let time = |copies: &[Candidate]| copies.iter().map(|(_, metadata)| metadata.data_at).max();
    let is_recent = time(&sound)? + SOUND_WITHIN >= time(candidates)?;
    if is_recent { with_newest_data(&sound) } else { None }
}

/// Within one etcd, the highest revision wins. Between different etcds, the later data wins.
///
/// A wrong clock can make the data of a member that was cut off look newest. Test: `within_one_etcd_no_clock_is_asked`.
fn with_newest_data<'a>(candidates: &[Candidate<'a>]) -> Option<Candidate<'a>> {
    let is_behind = |own: &BackupMetadata| {
        candidates.iter().any(|(_, other)| other.is_same_etcd(own) && other.revision > own.revision)
    };
    let winners = candidates.iter().filter(|(_, metadata)| !is_behind(metadata));
    winners.max_by_key(|(backup, metadata)| (metadata.data_at, backup.at, &backup.id)).copied()
}

#[cfg(test)]
mod tests {
    use jiff::ToSpan;

    use super::*;
    use crate::backup::Fault;

    const NOW: Timestamp = Timestamp::constant(1_795_332_600, 0);

    /// Daily backups, newest first, of several sources that are separated by spaces.
    ///
    /// `A` and `B` are good and belong to the Kubernetes cluster with this id. `a` is the same with data that is 10
    /// days old, and `f` is a faulty `A`. `x` is damaged, `!` can't be read, `?` was never read, `p` is pending, and
    /// `-` doesn't exist.
    fn backups(sources: &str) -> Backups {
        let mut all = Vec::new();
        let mut known = BTreeMap::new();
        for (source, backups) in (0_i64..).zip(sources.split(' ')) {
            for (day, backup) in (0_i64..).zip(backups.chars()) {
                let id = BackupId::Snapshot(format!("{source}-{day}").into());
                let at = NOW - (24 * day).hours() - source.minutes();
                let metadata = |age: i64| {
                    let cluster = if backup == 'B' { 2 } else { 1 };
                    let data_at = at - (24 * age).hours() - 5.seconds();
                    Verification::Good(BackupMetadata {
                        data_at,
                        has_leases: true,
                        revision: data_at.as_second() as u64,
                        kubernetes_id: Some(cluster.to_string()),
                        member_ids: vec![cluster],
                        fault: (backup == 'f').then_some(Fault::Corrupt),
                        ..BackupMetadata::default()
                    })
                };
                let verification = match backup {
                    '-' => continue,
                    '?' | 'p' => None,
                    'x' => Some(Verification::Damaged("a reason".to_owned())),
                    '!' => Some(Verification::Unreadable("a reason".to_owned())),
                    'a' => Some(metadata(10)),
                    _ => Some(metadata(0)),
                };
                known.extend(verification.map(|verification| (id.clone(), verification)));
                let member = Some(source.to_string().into());
                let source = Source::Volume(source.to_string().into());
                let is_pending = backup == 'p';
                all.push(Backup { id, at, source, member, is_pending });
            }
        }
        let mut backups = Backups { known, ..Backups::default() };
        backups.add(all);
        backups
    }

    #[test]
    fn the_good_backup_with_the_newest_data_is_chosen() {
        for (sources, expected) in [
            ("AAA", "take 0-0"),
            ("?AA", "read 0-0"),
            // The next older one of the same source is a candidate.
            ("xAA", "take 0-1"),
            ("xx!A", "take 0-3"),
            ("!?A", "read 0-1"),
            // A member was cut off. The others were lost two days ago.
            ("aaa --A", "take 1-2"),
            ("aaa --?", "read 1-2"),
            ("aaa", "take 0-0"),
            // No clock is trusted, so all members are read.
            ("A ?? ??", "read 1-0"),
            ("A A? A?", "take 0-0"),
            ("A xxx?", "take 0-0"),
            ("a xxx?", "read 1-3"),
            // A faulty copy only wins if all sound ones are much older.
            ("f A", "take 1-0"),
            ("f a", "take 0-0"),
            ("fA", "take 0-0"),
            // Nobody waits for a snapshot that EC2 is still writing.
            ("pA", "take 0-1"),
            ("ppA", "take 0-2"),
            ("-pA", "take 0-2"),
            ("xx", "nothing"),
            ("-", "nothing"),
        ] {
            assert_eq!(next(&backups(sources)), expected, "{sources}");
        }
    }

    fn next(backups: &Backups) -> String {
        match backups.newest() {
            Next::Read(backup) => format!("read {}", backup.id),
            Next::Take(backup, _) => format!("take {}", backup.id),
            Next::Nothing => "nothing".to_owned(),
        }
    }

    fn metadata<'a>(backups: &'a mut Backups, id: &str) -> &'a mut BackupMetadata {
        match backups.known.get_mut(&BackupId::Snapshot(id.into())) {
            Some(Verification::Good(metadata)) => metadata,
            other => panic!("{id} is {other:?}"),
        }
    }

    #[test]
    fn within_one_etcd_no_clock_is_asked() {
        let mut backups = backups("a A");
        metadata(&mut backups, "0-0").data_at = NOW;
        assert_eq!(next(&backups), "take 1-0");
        metadata(&mut backups, "0-0").member_ids = vec![7];
        assert_eq!(next(&backups), "take 0-0");
    }

    /// Copies of old snapshots are the same etcd, with a lower revision.
    #[test]
    fn a_restore_discards_what_was_before_it() {
        let mut copied = backups("a -A");
        assert_eq!(next(&copied), "take 1-1");
        copied.volumes_restored_at = Some(NOW - 1.hour());
        assert_eq!(next(&copied), "take 0-0");
        copied.known.insert(copied.all[0].id.clone(), Verification::Damaged(String::new()));
        assert_eq!(next(&copied), "take 1-1");

        // The copies are lost, too. Only the tags of their snapshots show that the member had a new volume.
        let mut lost = backups("a -A");
        lost.all[1].member = lost.all[0].member.clone();
        assert_eq!(next(&lost), "take 0-0");
        // The first snapshot of the copy was taken right after the last one of the old volume.
        let mut soon = backups("aa -A");
        soon.all.iter_mut().for_each(|one| one.member = Some("a".into()));
        assert_eq!(next(&soon), "take 0-0");
        // Only the restore itself has left a trace.
        let recorded = Backups { restores: vec![NOW - 1.hour()], ..backups("a -A") };
        assert_eq!(next(&recorded), "take 0-0");
        // A second volume with the member's tags doesn't hide the first one.
        let mut duplicated = backups("aa AA");
        duplicated.all.iter_mut().for_each(|one| one.member = Some("a".into()));
        assert_eq!(next(&duplicated), "take 1-0");
    }

    #[test]
    fn candidates_of_different_kubernetes_clusters_are_rivals() {
        for (sources, expected) in [("BB AA", true), ("AA AA", false), ("B --------A", false)] {
            let backups = backups(sources);
            assert_eq!(backups.rival(&backups.all[0]).is_some(), expected, "{sources}");
        }
    }

    #[test]
    fn an_encrypted_etcd_that_has_begun_anew_is_another_cluster() {
        let encrypted = |member, revision, keys| BackupMetadata {
            member_ids: vec![member],
            revision,
            keys,
            ..BackupMetadata::default()
        };
        for (later, expected) in [
            (encrypted(2, 222, 200), true),
            // Somebody has deleted much.
            (encrypted(1, 222, 200), false),
            // etcd-manager has restored it.
            (encrypted(2, 5000, 4900), false),
        ] {
            assert_eq!(later.is_other_cluster(&encrypted(1, 9_000_000, 5000)), expected, "{later:?}");
        }
    }

    #[test]
    fn a_backup_of_another_kubernetes_cluster_is_doubtful() {
        for (sources, expected) in [
            ("AAAA", "no"),
            ("A", "no"),
            ("A??A", "no"),
            ("A???", "read 0-3"),
            ("A??x", "read 0-2"),
            ("BAAA", "yes, 0-1"),
            ("BBxA", "yes, 0-3"),
            // Half of the unread ones are left each time.
            ("B?????A", "read 0-3"),
            ("B??B??A", "read 0-4"),
            ("B??B?AA", "read 0-4"),
            ("B??BAAA", "yes, 0-4"),
            // Somebody has restored the cluster since.
            ("ABBA", "no"),
            // The loss was over a week ago.
            ("BBBBBBBBBA", "no"),
            ("BBBBBBBBA", "no"),
            ("BBBBBBBA", "yes, 0-7"),
            // Before the loss, kops has made a backup as well.
            ("BB --A", "yes, 1-2"),
        ] {
            let backups = backups(sources);
            let doubt = match backups.doubt(&backups.all[0]) {
                Doubt::Unknown(backup) => format!("read {}", backup.id),
                Doubt::No => "no".to_owned(),
                Doubt::Yes(earlier) => format!("yes, {}", earlier.unwrap().id),
            };
            assert_eq!(doubt, expected, "{sources}");
        }
    }

    #[test]
    fn after_a_second_loss_the_backups_since_the_restore_are_read() {
        let backups = Backups { restores: vec![NOW - 25.hours()], ..backups("B?BA") };
        assert_eq!(backups.doubt(&backups.all[0]), Doubt::Unknown(&backups.all[1]));
    }

    #[test]
    fn a_restored_etcd_is_only_compared_with_itself() {
        for (restored_days_ago, is_same_etcd, expected) in [(365, true, true), (0, true, false), (1, false, false)] {
            let mut backups = backups("BA");
            let restored_at = NOW - (24 * restored_days_ago + 1_i64).hours();
            let newest = metadata(&mut backups, "0-0");
            newest.revision = restored_at.as_microsecond().unsigned_abs();
            newest.member_ids = vec![if is_same_etcd { 1 } else { 2 }];
            assert_eq!(backups.doubt(&backups.all[0]) != Doubt::No, expected, "{restored_days_ago}");
        }
    }

    #[test]
    fn unusable_backups_are_listed_with_the_reason() {
        let backups = backups("xx!xxA");
        insta::assert_snapshot!(backups.unusable(Some(&backups.all[5])), @r"
        0-0 of 2026-11-22T07:30:00Z: a reason
        0-1 of 2026-11-21T07:30:00Z: a reason
        0-2 of 2026-11-20T07:30:00Z: a reason
        and 2 more
        ");
        assert!(backups.unusable(Some(&backups.all[0])).is_empty());
    }
}
