//! Decides which database in etcd-manager's trashcan is better than the last good backup.
//!
//! A trashcan has the last change of an etcd that was replaced. It may also have data that a person has discarded, and
//! half-filled copies with a higher revision and a later time. Both have other member ids.

use itertools::Itertools;
use jiff::Timestamp;

use super::selection::Backups;
use super::{Backup, BackupMetadata, BackupSource, Verification};
use crate::cluster::{CLOCK_SKEW_MAX, Volume, VolumeState};
use crate::ids::BackupId;

/// The etcd that is looked for.
#[derive(Clone, Debug)]
pub struct Replaced {
    pub data: BackupMetadata,
    /// It still had that data at this time.
    seen_at: Timestamp,
    /// Whether a good backup has that data, so that only a higher revision is a gain.
    has_backup: bool,
}

impl Replaced {
    pub fn of_backup(backup: &Backup, data: &BackupMetadata) -> Self {
        Self { data: data.clone(), seen_at: data.state_at(backup.at), has_backup: true }
    }

    pub fn is_improved_by(&self, found: &BackupMetadata) -> bool {
        // All keys of an etcd may have been deleted before etcd-manager replaced it.
        let is_same = found.is_same_etcd(&self.data) && !found.is_other_cluster(&self.data);
        is_same && found.fault.is_none() && (!self.has_backup || found.revision > self.data.revision)
    }
}

impl Backup {
    /// The database with this token in the trashcan of this snapshot. Its time is that of its last change.
    pub fn in_trashcan(&self, token: &str, changed_at: Timestamp) -> Option<Self> {
        let id = BackupId::in_trashcan(self.id.snapshot()?, token)?;
        Some(Self { id, at: changed_at, source: BackupSource::Trashcan(self.clone().into()), ..self.clone() })
    }

    /// The backup that a listing has of it.
    pub fn listed(&self) -> &Self {
        match &self.source {
            BackupSource::Trashcan(snapshot) => snapshot,
            _ => self,
        }
    }
}

impl Backups {
    /// The etcd of the accepted record, for a cluster that has no good backup.
    pub fn replaced_without_backup(&self) -> Option<Replaced> {
        let accepted = self.accepted_cluster()?;
        Some(Replaced { data: accepted.data.clone()?, seen_at: accepted.data_seen_at, has_backup: false })
    }

    /// Whether a backup shows that etcd-manager has started a new etcd, or may have.
    pub fn shows_new_etcd(&self, backup: &Backup) -> bool {
        self.is_quarantined(backup) || self.lacks_kubernetes(backup) || self.is_doubtful(backup)
    }

    /// Whether a backup that was read shows a new etcd in the place of this one.
    pub fn has_new_etcd_after(&self, replaced: &Replaced) -> bool {
        self.all.iter().any(|one| self.follows(one, replaced))
    }

    fn follows(&self, backup: &Backup, replaced: &Replaced) -> bool {
        backup.at + CLOCK_SKEW_MAX >= replaced.seen_at && self.shows_new_etcd(backup)
    }

    /// The snapshots in whose trashcan an etcd may be: the newest one of each volume, if it shows a new etcd.
    pub fn with_trashcan(&self, replaced: &Replaced, now: Timestamp) -> Vec<Backup> {
        let completed = self.all.iter().filter(|one| one.id.snapshot().is_some() && !one.is_pending);
        let newest = completed.filter(|one| !one.is_from_future(now)).unique_by(|one| &one.source);
        newest.filter(|one| self.follows(one, replaced)).cloned().collect()
    }

    /// The good databases that were found in the trashcans of these backups.
    pub fn found_in_trashcans(&self) -> Vec<Backup> {
        let found = self.known.iter().filter_map(|(id, verification)| {
            let (BackupId::Trashcan(_, token), Verification::Good(data)) = (id, verification) else {
                return None;
            };
            self.all.iter().find(|one| one.id.snapshot() == id.stored_in())?.in_trashcan(token, data.data_at)
        });
        found.collect()
    }

    /// Whether etcd has lost its data since its last good backup, and no snapshot has the trashcan of a volume yet.
    ///
    /// `volumes` are those of `main`. One that was created later never had that data.
    pub fn lacks_snapshot_of_loss<'a>(&self, last_good: &Backup, volumes: impl Iterator<Item = &'a Volume>) -> bool {
        let lost_by = self.all.iter().rfind(|one| one.at > last_good.at && self.shows_new_etcd(one)).map(|one| one.at);
        let had_data = volumes.filter(|volume| volume.state == VolumeState::Usable && volume.created <= last_good.at);
        let sources = had_data.map(|volume| BackupSource::Volume(volume.id.clone())).collect_vec();
        let is_later = |one: &&Backup| sources.contains(&one.source) && !one.is_pending && Some(one.at) >= lost_by;
        let mut later = self.all.iter().filter(is_later);
        // A snapshot may be damaged, or of a member that was cut off. If all are, another one wouldn't help.
        let are_all_taken = later.clone().unique_by(|one| &one.source).count() == sources.len();
        lost_by.is_some() && !are_all_taken && !later.any(|one| self.shows_new_etcd(one) || self.is_unread(one))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::{Accepted, Fault, Reason};
    use crate::cluster::VolumeKind;

    fn at(minute: i64) -> Timestamp {
        Timestamp::from_second(minute * 60).unwrap()
    }

    fn data(cluster: u64) -> BackupMetadata {
        BackupMetadata { kubernetes_id: Some(cluster.to_string()), member_ids: vec![cluster], ..Default::default() }
    }

    /// `a10+` is a good snapshot of the volume `a` from minute 10, and `k` is kops. `e` is emptied, `n` is a new cluster,
    /// `q` is quarantined, `x` is damaged, `p` is pending and `?` is unread.
    fn backups(words: &str) -> Backups {
        let mut backups = Backups { accepted: Some(Accepted::new(at(0), &data(1))), ..Backups::default() };
        for word in words.split(' ') {
            let (of, minute, found) = (&word[..1], &word[1..word.len() - 1], &word[word.len() - 1..]);
            let (id, source) = match of {
                "k" => (BackupId::Kops(word.into()), BackupSource::StateStore),
                _ => (BackupId::Snapshot(word.into()), BackupSource::Volume(of.into())),
            };
            let verification = match found {
                "+" => Some(Verification::Good(data(1))),
                "n" => Some(Verification::Good(data(2))),
                "e" => Some(Verification::Damaged(Reason::NoKubernetes(Vec::new()))),
                "q" => Some(Verification::Damaged(Reason::Quarantined)),
                "x" => Some(Verification::Damaged(Reason::Other(String::new()))),
                _ => None,
            };
            backups.known.extend(verification.map(|verification| (id.clone(), verification)));
            backups.add(vec![Backup {
                id,
                at: at(minute.parse().unwrap()),
                source,
                member: None,
                is_pending: found == "p",
            }]);
        }
        backups
    }

    fn last_good(backups: &Backups) -> &Backup {
        backups.newest_accepted(at(999)).unwrap().0
    }

    #[test]
    fn only_the_newest_snapshot_of_a_volume_with_a_new_etcd_is_searched() {
        for (words, expected) in [
            ("a10+ b10+", ""),
            ("k10+ a20e b20n c20q", "c20q b20n a20e"),
            ("k10+ a20e a30e", "a30e"),
            ("k10+ a20e a30p", "a20e"),
            ("k10+ a20e a30x k40e", ""),
            ("k10+ a20q a30+", ""),
            ("a10e k60+", ""),
        ] {
            let backups = backups(words);
            let found = backups.with_trashcan(&Replaced::of_backup(last_good(&backups), &data(1)), at(999));
            assert_eq!(found.iter().map(|one| &one.id).join(" "), expected, "{words}");
        }
    }

    #[test]
    fn a_database_only_counts_if_it_is_an_intact_and_later_state_of_the_same_etcd() {
        let (backups, with_revision) =
            (backups("k10+"), |cluster, revision| BackupMetadata { revision, ..data(cluster) });
        let replaced = Replaced::of_backup(&backups.all[0], &with_revision(1, 107));
        assert!(replaced.is_improved_by(&with_revision(1, 180)));
        assert!(!replaced.is_improved_by(&with_revision(1, 107)) && !replaced.is_improved_by(&with_revision(2, 643)));
        assert!(!replaced.is_improved_by(&BackupMetadata { fault: Some(Fault::Corrupt), ..with_revision(1, 180) }));
        assert!(!replaced.is_improved_by(&BackupMetadata { member_ids: vec![1], ..with_revision(2, 180) }));
        let accepted = backups.replaced_without_backup().unwrap();
        assert!(accepted.is_improved_by(&data(1)) && !accepted.is_improved_by(&with_revision(2, 334)));
    }

    #[test]
    fn a_loss_needs_a_snapshot_while_a_volume_that_had_the_data_exists() {
        for (words, created, expected) in [
            ("k10+ k20e", 0, true),
            ("k10+ k20n", 0, true),
            ("k10+ k20e a30p", 0, true),
            ("k10+ k20e a15?", 0, true),
            ("k10+ k20e a30?", 0, false),
            ("k10+ a15e k20e", 0, false),
            ("k10+ k20e a30x b30p", 0, true),
            ("k10+ k20e a30x b30x", 0, false),
            ("k10+ k20x", 0, false),
            ("k05e k10+", 0, false),
            ("k10+ k20e", 15, false),
        ] {
            let volumes = ["a", "b"].map(|id| Volume {
                id: id.into(),
                state: VolumeState::Usable,
                created: at(created),
                is_from_snapshot: false,
                zone: String::new(),
                kind: VolumeKind::default(),
                encryption: None,
                attachment: None,
                tags: Default::default(),
            });
            let backups = backups(words);
            assert_eq!(backups.lacks_snapshot_of_loss(last_good(&backups), volumes.iter()), expected, "{words}");
            assert!(!backups.lacks_snapshot_of_loss(last_good(&backups), [].into_iter()));
        }
    }
}
