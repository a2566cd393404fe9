//! Finds out whether the Leases in a backup are a clock.
//!
//! Kubernetes can keep its Leases in another etcd cluster. The old ones then stay in `main`, and its data seems stale.

use super::selection::Backups;
use super::{Backup, BackupMetadata, STALE_AFTER, Verification};
use crate::ids::BackupId;

/// A member makes some writes after its last Lease, so one interval isn't enough.
const INTERVALS: usize = 2;

impl Backups {
    /// Marks the Leases of a backup as dead if they are, and those of all other backups that have them.
    ///
    /// They are dead if the revision has grown in successive intervals, while they stood still. Returns what it has marked.
    ///
    /// # Errors
    ///
    /// The backup that must be read to know it.
    pub fn mark_dead_leases(&mut self, backup: &Backup) -> Result<Vec<BackupId>, Backup> {
        let Some(own) = self.metadata(backup).filter(|own| own.is_stale(backup.at)).cloned() else {
            return Ok(Vec::new());
        };
        let has_them = |other: &BackupMetadata| other.is_same_etcd(&own) && other.data_at == own.data_at;
        if !self.good().any(|(_, other)| other.has_dead_leases && has_them(other)) {
            let mut later = (backup, &own);
            for _ in 0..INTERVALS {
                match self.interval_before(later.0, &own)? {
                    Some(earlier) if has_them(earlier.1) && earlier.1.revision < later.1.revision => later = earlier,
                    _ => return Ok(Vec::new()),
                }
            }
        }
        let mark = |(id, verification): (&BackupId, &mut Verification)| match verification {
            Verification::Good(data) if data.has_leases && has_them(data) => {
                (data.has_leases, data.has_dead_leases) = (false, true);
                Some(id.clone())
            }
            _ => None,
        };
        Ok(self.known.iter_mut().filter_map(mark).collect())
    }

    /// An earlier backup of the same source, from after the last Lease. One that was read before costs nothing.
    ///
    /// Members may differ by some writes, so only one source shows that a revision has grown.
    fn interval_before(
        &self,
        later: &Backup,
        data: &BackupMetadata,
    ) -> Result<Option<(&Backup, &BackupMetadata)>, Backup> {
        let is_earlier = |one: &&Backup| {
            one.source == later.source && !one.is_pending && (data.data_at..=later.at - STALE_AFTER).contains(&one.at)
        };
        let mut earlier = self.all.iter().filter(is_earlier);
        match earlier.clone().find_map(|one| Some((one, self.metadata(one)?))) {
            None => earlier.next().filter(|one| self.is_unread(one)).map_or(Ok(None), |unread| Err(unread.clone())),
            known => Ok(known),
        }
    }
}

#[cfg(test)]
mod tests {
    use jiff::{SignedDuration, Timestamp};

    use super::*;
    use crate::backup::BackupSource;

    /// Each word is a backup, oldest first, with the minutes since the Leases stopped and its revision. `?` is unread.
    fn judged(words: &str) -> String {
        let mut backups = Backups::default();
        for (minutes, revision) in words.split(' ').filter_map(|word| word.split_once(':')) {
            let at = Timestamp::UNIX_EPOCH + SignedDuration::from_mins(minutes.parse().unwrap());
            let id = BackupId::Kops(minutes.into());
            let data =
                |revision| BackupMetadata { revision, has_leases: true, member_ids: vec![1], ..Default::default() };
            backups
                .known
                .extend(revision.parse().ok().map(|revision| (id.clone(), Verification::Good(data(revision)))));
            backups.add(vec![Backup { id, at, source: BackupSource::StateStore, member: None, is_pending: false }]);
        }
        match backups.mark_dead_leases(&backups.all[0].clone()) {
            Ok(marked) => format!("{} dead", marked.len()),
            Err(unread) => format!("read {}", unread.id),
        }
    }

    #[test]
    fn leases_are_dead_after_two_intervals_of_writes() {
        for (backups, expected) in [
            ("1:1 16:2 31:3", "3 dead"),
            ("1:1 16:2 31:2", "0 dead"),
            ("1:1 16:1 31:2", "0 dead"),
            ("16:2 31:3", "0 dead"),
            ("10:1 20:2 30:3", "0 dead"),
            ("1:? 16:? 31:3", "read 16"),
            ("1:? 16:2 31:3", "read 1"),
            ("1:1 61:2 106:? 121:3", "3 dead"),
            // The data of a parked cluster stands still, which one read shows.
            ("1:? 16:3 31:3", "0 dead"),
        ] {
            assert_eq!(judged(backups), expected, "{backups}");
        }
    }
}
