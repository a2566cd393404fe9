//! Chooses the backup with the newest data.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};

use super::accepted::Accepted;
use super::{Backup, BackupMetadata, BackupSource, RENEWED_WITHIN, Reason, Unusable, Verification};
use crate::cluster::Cluster;
use crate::ids::BackupId;

/// A faulty copy loses against a sound one that is at most this much older. Without a limit, one broken object
/// could cost days of changes.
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
    /// When the oldest of them was created, if all were created blank.
    pub volumes_created_at: Option<Timestamp>,
    /// The times of other restores that have left a trace. At each of them, etcd went on with other data.
    pub restores: Vec<Timestamp>,
    /// Whose data the cluster should have. `None` before the first check, and usually without a stack.
    pub accepted: Option<Accepted>,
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

impl Backups {
    /// No backups yet, but what the volumes of a cluster say about its past.
    pub fn of_volumes(etcd: &Cluster) -> Self {
        Self { volumes_restored_at: etcd.restored_at(), volumes_created_at: etcd.created_blank_at(), ..Self::default() }
    }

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
    pub fn good(&self) -> impl Iterator<Item = (&Backup, &BackupMetadata)> + Clone {
        self.all.iter().filter_map(|backup| Some((backup, self.metadata(backup)?)))
    }

    /// The good backup with the latest state of the accepted cluster, of those that were read.
    pub fn newest_accepted(&self, now: Timestamp) -> Option<Candidate<'_>> {
        let accepted = self.good().filter(|(backup, _)| !backup.is_from_future(now) && !self.is_foreign(backup));
        accepted.max_by_key(|(backup, data)| (data.state_at(backup.at), backup.at))
    }

    /// Whether a backup is completed, and nobody has tried to read it.
    pub fn is_unread(&self, backup: &Backup) -> bool {
        !backup.is_pending && !self.known.contains_key(&backup.id)
    }

    /// The backups without those from before a deletion that a person has accepted.
    pub fn since_deletion(&self) -> Self {
        self.filter(|backup| Some(backup.at) > self.deleted_at())
    }

    /// The time of the deletion that a person has accepted.
    pub fn deleted_at(&self) -> Option<Timestamp> {
        self.accepted.as_ref()?.deleted_at()
    }

    pub fn is_damaged(&self, backup: &Backup) -> bool {
        matches!(self.known.get(&backup.id), Some(Verification::Damaged(_)))
    }

    pub fn is_quarantined(&self, backup: &Backup) -> bool {
        self.known.get(&backup.id) == Some(&Verification::Damaged(Reason::Quarantined))
    }

    pub fn is_unreadable(&self, backup: &Backup) -> bool {
        matches!(self.known.get(&backup.id), Some(Verification::Unreadable(_)))
    }

    /// Whether S3 has refused to read it, because it is archived.
    pub fn is_archived(&self, backup: &Backup) -> bool {
        self.known.get(&backup.id) == Some(&Verification::Unreadable(Reason::Archived))
    }

    /// Whether an attempt to read a backup has failed, for another reason than the archive.
    pub fn has_unreadable(&self) -> bool {
        self.known.values().any(|found| matches!(found, Verification::Unreadable(why) if *why != Reason::Archived))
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
        let sound = if metadata.fault.is_some() { self.recent_sound_copy(&candidates) } else { None };
        let (backup, metadata) = sound.unwrap_or((backup, metadata));
        Next::Take(backup, metadata)
    }

    /// The best sound candidate, unless all of them are much older than a faulty one.
    fn recent_sound_copy<'a>(&self, candidates: &[Candidate<'a>]) -> Option<Candidate<'a>> {
        let mut sound = candidates.to_vec();
        sound.retain(|(_, metadata)| metadata.fault.is_none());
        // The clock of any one member may be wrong, so the times don't choose among the sound ones.
        let time = |copies: &[Candidate]| copies.iter().map(|(backup, data)| self.changed_at(backup, data)).max();
        let is_recent = time(&sound)? + SOUND_WITHIN >= time(candidates)?;
        if is_recent { with_newest_data(&sound) } else { None }
    }

    /// When the data in a backup has last changed, to compare it with other copies.
    ///
    /// All copies have the same dead Leases. The first backup that has reached its revision then gives the time.
    pub fn changed_at(&self, backup: &Backup, data: &BackupMetadata) -> Timestamp {
        if !data.has_dead_leases {
            return data.data_at;
        }
        let has_reached = |(one, other): &Candidate| {
            other.is_same_etcd(data) && other.revision >= data.revision && !self.is_restored_between(one, backup)
        };
        self.good().filter(has_reached).map(|(one, _)| one.at).fold(backup.at, Ord::min)
    }

    /// The newest good snapshot of each member, and the newest good backup of kops. `Err` is the next one to read.
    pub(super) fn candidates(&self) -> Result<Vec<Candidate<'_>>, &Backup> {
        // Later entries replace earlier ones, so this has the oldest backup of each source.
        let source_began_at = BTreeMap::from_iter(self.all.iter().map(|one| (&one.source, one.at)));
        let mut failures: BTreeMap<&BackupSource, usize> = BTreeMap::new();
        let mut candidates: Vec<Candidate> = Vec::new();
        for backup in &self.all {
            let failures = failures.entry(&backup.source).or_default();
            let supersedes_it = |&later: &Candidate| self.supersedes(later, source_began_at[&later.0.source], backup);
            if *failures >= failures_max(backup, &candidates) || candidates.iter().any(supersedes_it) {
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
    /// Data that a restore has discarded may have the higher revision, and must not win for that. `source_began_at` is the
    /// time of the first backup of the candidate's source. Test: `a_restore_discards_what_was_before_it`.
    fn supersedes(&self, (later, metadata): Candidate, source_began_at: Timestamp, older: &Backup) -> bool {
        let older_may_be_sounder = metadata.fault.is_some() && later.at <= older.at + SOUND_WITHIN;
        let is_next_of_source = later.source == older.source && !older_may_be_sounder;
        // Two volumes that a member has at the same time are in the same runs, so neither hides the other.
        let is_on_next_volume = later.member.is_some()
            && later.member == older.member
            && source_began_at > older.at
            && later.at > older.at + TAKEN_TOGETHER;
        // Volumes that somebody has created from old snapshots discard nothing until etcd has run on them.
        let created_at = self.volumes_restored_at.filter(|at| *at <= later.at);
        let has_run = metadata.data_at > created_at.unwrap_or_default().max(older.at) + RENEWED_WITHIN;
        let is_on_new_volume = is_on_next_volume || self.is_restored_between(older, later);
        is_next_of_source || is_on_new_volume && has_run || is_between(self.known_restores(later), older, later)
    }

    /// Whether a restore has discarded the data of one backup before the other one was taken.
    pub fn is_restored_between(&self, older: &Backup, later: &Backup) -> bool {
        is_between(self.known_restores(later).chain(self.volumes_restored_at), older, later)
    }

    /// The times of the restores that this project has made. The revision in a backup shows one of them.
    fn known_restores(&self, backup: &Backup) -> impl Iterator<Item = Timestamp> {
        self.restores.iter().copied().chain(self.metadata(backup).and_then(BackupMetadata::restored_at))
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

fn is_between(mut restores: impl Iterator<Item = Timestamp>, older: &Backup, later: &Backup) -> bool {
    restores.any(|at| older.at < at && at <= later.at)
}

/// After this many bad backups of its source, a backup isn't read. kops makes 96 a day, and each may take minutes.
///
/// The limit is low if a candidate has newer data. If none has, it is high, to get past days of bad backups.
/// Test: `the_good_backup_with_the_newest_data_is_chosen`.
fn failures_max(backup: &Backup, candidates: &[Candidate]) -> usize {
    let has_newer_data = |(_, metadata): &Candidate| metadata.has_leases && metadata.data_at >= backup.at;
    if candidates.iter().any(has_newer_data) { 3 } else { 200 }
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
