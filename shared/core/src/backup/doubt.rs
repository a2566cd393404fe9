//! Decides whether a backup is doubtful, and finds the last backup from before the loss.
//!
//! After etcd was emptied (<https://github.com/kubernetes/kops/issues/16416>), the newest backup is intact, but has
//! another, empty Kubernetes cluster. [`Backups::is_doubtful`] decides this, and [`Backups::rival`] whether members
//! disagree while no cluster is accepted.

use std::collections::BTreeMap;

use itertools::Itertools;
use jiff::SignedDuration;

use super::accepted::Accepted;
use super::selection::{Backups, TAKEN_TOGETHER};
use super::{Backup, BackupMetadata, BackupSource, Reason, Verification};
use crate::cluster::{Cluster, is_quorum};
use crate::ids::MAIN;
use crate::state_store::StateStore;

/// While no cluster is accepted, a backup is compared with those from this time before it. Without a limit, the first
/// check would accept a cluster that was replaced months ago. After a longer gap, a name counts as used again.
const COMPARED_WITHIN: SignedDuration = SignedDuration::from_hours(7 * 24);

/// How far the search for a loss before a backup has got.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Doubt {
    /// Read this backup, and then ask again.
    Read(Backup),
    /// The backup isn't doubtful.
    No,
    /// The backup is doubtful. This is the last good backup from before the loss, if one is left.
    Yes(Option<Backup>),
}

impl Backup {
    /// Whether it is of a cluster that is long gone, and a new cluster on blank volumes has the same name.
    ///
    /// If so, the first check doesn't accept that cluster, and the audit reports no loss. With a looser rule, the check
    /// would accept no cluster after a loss, and a later check would accept an empty etcd.
    /// Test: `blank_volumes_took_the_place_of_those_with_the_data`.
    pub fn is_from_before_name_reuse(&self, etcd: &Cluster, state_store: &StateStore) -> bool {
        let Some(blank_at) = etcd.created_blank_at() else {
            return false;
        };
        // If `etcd-cluster-created` is older than the volumes, etcd-manager starts no new etcd, and waits for a restore.
        let file_written_at = state_store.backup_store(&MAIN.into()).and_then(|store| store.created_at);
        self.at + COMPARED_WITHIN < blank_at && file_written_at.is_none_or(|at| at >= blank_at)
    }
}

impl Backups {
    /// Whether a backup has another Kubernetes cluster than the name should have. `false` if it wasn't read.
    ///
    /// Test: `a_later_backup_of_another_cluster_is_doubtful_and_an_earlier_one_is_history`.
    pub fn is_doubtful(&self, backup: &Backup) -> bool {
        let Some(data) = self.metadata(backup) else {
            return false;
        };
        match self.accepted_cluster() {
            Some(accepted) => backup.at > accepted.since && accepted.is_foreign(data),
            None => self.follows_other_cluster(backup, data),
        }
    }

    /// Whether a backup is known to have another Kubernetes cluster than the accepted one, whenever it was taken.
    pub fn is_foreign(&self, backup: &Backup) -> bool {
        self.accepted.as_ref().zip(self.metadata(backup)).is_some_and(|(accepted, data)| accepted.is_foreign(data))
    }

    /// The backups without the history: those of other clusters from before the accepted cluster was chosen.
    ///
    /// An unread backup counts like the nearest later good one of its source, or all of the history would be read.
    pub fn without_history(&self) -> Self {
        let mut backups = self.since_deletion();
        let Some(accepted) = self.accepted_cluster() else {
            return backups;
        };
        let mut is_source_foreign = BTreeMap::new();
        backups.all.retain(|backup| {
            if let Some(data) = self.metadata(backup).filter(|_| backup.at <= accepted.since) {
                is_source_foreign.insert(backup.source.clone(), accepted.is_foreign(data));
            }
            is_source_foreign.get(&backup.source) != Some(&true)
        });
        backups
    }

    /// Like [`Self::is_doubtful`], but first asks for the backups that must be read to know it, and to find the loss.
    pub fn search_for_loss(&self, backup: &Backup) -> Doubt {
        let Some(data) = self.metadata(backup) else {
            return Doubt::No;
        };
        let present = self.without_history();
        let older = present.comparable_before(backup, data).collect_vec();
        let of_week = || older.iter().copied().take_while(|one| backup.at <= one.at + COMPARED_WITHIN);
        let unread = |one: &&Backup| self.is_unread(one);
        // Without an accepted cluster, the oldest backup of the week shows which cluster was there before.
        if let (None, Some(oldest)) = (self.accepted_cluster(), of_week().last().filter(unread)) {
            return Doubt::Read(oldest.clone());
        }
        if !self.is_doubtful(backup) {
            return Doubt::No;
        }
        // A restore may have brought the data back after an earlier loss. The backups since then have the newest data.
        // Test: `after_a_second_loss_the_backups_since_the_restore_are_read`.
        let since_last_restore = of_week().take_while(|one| !self.is_restored_between(one, backup));
        match since_last_restore.last().filter(unread) {
            Some(oldest) => Doubt::Read(oldest.clone()),
            None => self.last_before_loss(backup, data, &older),
        }
    }

    /// Searches the `older` backups, which are newest first, for the last one from before a doubtful backup's loss.
    fn last_before_loss(&self, doubtful: &Backup, after_loss: &BackupMetadata, older: &[&Backup]) -> Doubt {
        let is_before_loss = |one: &Backup| {
            let is_earlier_cluster = |data| self.accepted_cluster().is_some() || after_loss.is_other_cluster(data);
            self.metadata(one).is_some_and(is_earlier_cluster) && !self.is_doubtful(one)
        };
        let Some(newest_proven) = older.iter().position(|one| is_before_loss(one)) else {
            // The backup in which a check has last seen the accepted cluster has expired. The next older one is likely
            // to have that cluster, too.
            let seen_at = self.accepted_cluster().map(|accepted| accepted.data_seen_at);
            let likely = older.iter().find(|one| self.is_unread(one) && Some(one.at) <= seen_at);
            let oldest = older.last().filter(|one| self.is_unread(one));
            return likely.or(oldest).copied().cloned().map_or(Doubt::Yes(None), Doubt::Read);
        };
        match self.bisect(&[&[doubtful], &older[..=newest_proven]].concat(), |_, earlier| is_before_loss(earlier)) {
            Some(middle) => Doubt::Read(middle.clone()),
            None => Doubt::Yes(Some(older[newest_proven].clone())),
        }
    }

    /// The next backup to read in a binary search for a change of the Kubernetes cluster. There may be hundreds.
    ///
    /// `backups` are good or unread, and newest first. `is_change` gets a good backup and the next older good one.
    pub fn bisect<'a>(
        &self,
        backups: &[&'a Backup],
        is_change: impl Fn(&Backup, &Backup) -> bool,
    ) -> Option<&'a Backup> {
        let good = backups.iter().positions(|backup| self.metadata(backup).is_some());
        let has_gap_with_change =
            |&(later, earlier): &(usize, usize)| later + 1 < earlier && is_change(backups[later], backups[earlier]);
        let (later, earlier) = good.tuple_windows().find(has_gap_with_change)?;
        Some(backups[later.midpoint(earlier)])
    }

    /// A recent candidate of another Kubernetes cluster than the chosen one. Nothing shows which of them is right.
    ///
    /// This is for a name without an accepted cluster. Otherwise a stranger's volume with a member's tags could supply
    /// the data for a restore. Test: `candidates_of_different_kubernetes_clusters_are_rivals`.
    pub fn rival(&self, chosen: &Backup) -> Option<&Backup> {
        let own = self.metadata(chosen).filter(|_| self.accepted_cluster().is_none())?;
        let is_rival = |(other, data): &(&Backup, &BackupMetadata)| {
            chosen.at <= other.at + COMPARED_WITHIN && self.is_comparable(own, other) && own.is_other_cluster(data)
        };
        Some(self.candidates().ok()?.into_iter().find(is_rival)?.0)
    }

    /// kops's newest backup and the newest snapshot, if the state store seems to be that of another cluster.
    ///
    /// Then no snapshot has the cluster of kops's backups, although one etcd has made those before and after a snapshot.
    ///
    /// # Errors
    ///
    /// The snapshot that must be read to know it.
    pub fn disagreeing_sources(&self) -> Result<Option<(&Backup, &Backup)>, &Backup> {
        let good = self.good().filter(|(backup, _)| Some(backup.at) > self.deleted_at());
        let (of_kops, snapshots): (Vec<_>, Vec<_>) =
            good.partition(|(backup, _)| backup.source == BackupSource::StateStore);
        let (Some(&(newest, own)), Some(&(snapshot, _))) = (of_kops.first(), snapshots.first()) else {
            return Ok(None);
        };
        let is_other = |data: &BackupMetadata| data.is_other_cluster(own) || own.is_other_cluster(data);
        if !snapshots.iter().all(|(_, data)| is_other(data)) {
            return Ok(None);
        }
        let first = of_kops.iter().rfind(|(_, data)| data.is_same_etcd(own) && !is_other(data));
        let span = first.map_or(newest.at, |(first, _)| first.at)..newest.at;
        let is_meanwhile = |one: &&Backup| {
            one.source != BackupSource::StateStore && span.contains(&one.at) && !self.is_restored_between(one, newest)
        };
        match self.all.iter().find(|one| is_meanwhile(one) && !one.is_pending) {
            _ if snapshots.iter().any(|(one, _)| is_meanwhile(one)) => Ok(Some((newest, snapshot))),
            Some(unread) if self.is_unread(unread) => Err(unread),
            _ => Ok(None),
        }
    }

    /// The newest backup of a member or of kops, if it is doubtful although others still have the accepted cluster.
    ///
    /// Otherwise one emptied member would go unnoticed. The data has only come back if all the others are later, and
    /// kops's backup or most members have data from after it.
    pub fn doubtful_candidate(&self) -> Option<&Backup> {
        self.accepted_cluster()?;
        let (doubtful, accepted): (Vec<_>, Vec<_>) =
            self.candidates().ok()?.into_iter().partition(|(one, _)| self.is_doubtful(one));
        let is_later = |one: &Backup, other: &Backup| {
            let is_same_run = one.member.is_some() && other.member.is_some() && one.at <= other.at + TAKEN_TOGETHER;
            one.at > other.at && !is_same_run
        };
        let is_over = |loss: &Backup| {
            let since = accepted.iter().filter(|(one, data)| data.state_at(one.at) > loss.at).collect_vec();
            let members = since.iter().filter_map(|(one, _)| one.member.as_ref()).unique().count();
            accepted.iter().all(|(one, _)| is_later(one, loss))
                && since.iter().any(|(one, data)| one.member.is_none() || is_quorum(members, data.member_count()))
        };
        doubtful.into_iter().map(|(one, _)| one).find(|loss| !accepted.is_empty() && !is_over(loss))
    }

    /// The record after a check. `undoubted` is the newest backup that isn't doubtful, and `doubtful` a later one that is.
    ///
    /// The first check accepts the cluster of `undoubted`. A later check never accepts another one.
    pub fn accepted_after_check(&self, undoubted: Option<&Backup>, doubtful: Option<&Backup>) -> Option<Accepted> {
        let mut accepted = self.accepted.clone();
        if let Some((backup, data)) = undoubted.and_then(|backup| Some((backup, self.metadata(backup)?))) {
            // A member that was cut off has the earlier cluster in snapshots from after the loss, too.
            let since = doubtful.map_or(backup.at, |later| backup.at.min(later.at - SignedDuration::from_secs(1)));
            accepted.get_or_insert_with(|| Accepted::new(since, data)).refresh(backup.at, data);
        }
        if let Some(data) = doubtful.and_then(|backup| self.metadata(backup)) {
            accepted.as_mut()?.add_foreign(data);
        }
        accepted
    }

    /// Notes each etcd that has followed the accepted one without `kube-system`, because Kubernetes will begin anew in it.
    ///
    /// If its objects are encrypted, nothing else may tell that cluster from the accepted one.
    pub fn note_emptied_etcds(&mut self) {
        let Some(Accepted { since, data: Some(own), foreign_member_ids, .. }) = &mut self.accepted else { return };
        for backup in self.all.iter().filter(|backup| backup.at > *since) {
            if let Some(Verification::Damaged(Reason::NoKubernetes(ids))) = self.known.get(&backup.id)
                && !ids.iter().any(|id| own.member_ids.contains(id))
            {
                foreign_member_ids.extend(ids);
            }
        }
    }

    /// The record with the figures of a newer backup, if the estimate for an encrypted UID needs them.
    pub fn accepted_after_read(&self, backup: &Backup) -> Option<Accepted> {
        let (mut accepted, data) = (self.accepted_cluster()?.clone(), self.metadata(backup)?);
        let own = accepted.data.as_ref().filter(|own| !data.can_compare_uid(own))?;
        let is_newer = data.is_same_etcd(own) && data.revision > own.revision && backup.at > accepted.data_seen_at;
        (is_newer && !accepted.is_foreign(data)).then(|| accepted.refresh(backup.at, data))?;
        Some(accepted)
    }

    /// The record, unless it has no cluster.
    pub fn accepted_cluster(&self) -> Option<&Accepted> {
        self.accepted.as_ref().filter(|accepted| accepted.data.is_some())
    }

    /// Whether the record of the accepted cluster exists, and can't be read.
    pub fn is_accepted_unreadable(&self) -> bool {
        self.accepted.as_ref().is_some_and(|accepted| accepted.is_unreadable)
    }

    /// Whether a backup's cluster has taken the place of another one in the 7 days before the backup.
    ///
    /// It hasn't if it was there first, and has come back. Test: `without_a_record_the_last_week_is_compared`.
    fn follows_other_cluster(&self, backup: &Backup, own: &BackupMetadata) -> bool {
        let good = self.comparable_before(backup, own).filter_map(|older| Some((older.at, self.metadata(older)?)));
        let oldest_first = good.collect_vec().into_iter().rev();
        let predecessor = oldest_first.take_while(|(_, data)| own.is_other_cluster(data)).last();
        predecessor.is_some_and(|(at, _)| backup.at <= at + COMPARED_WITHIN)
    }

    /// The good or unread backups before this one that may show a loss, newest first.
    fn comparable_before(&self, backup: &Backup, own: &BackupMetadata) -> impl Iterator<Item = &Backup> {
        let older = self.all.iter().filter(|one| one.at < backup.at && Some(one.at) > self.deleted_at());
        older.filter(|one| self.is_comparable(own, one) && (self.is_unread(one) || self.metadata(one).is_some()))
    }

    /// Whether data is compared with another backup.
    ///
    /// Somebody who has restored a cluster wants it, whatever was there before. Without a record, only the revision
    /// shows that restore, and the restored etcd is only compared with itself. The time isn't enough, because the old
    /// etcd runs on while a restore begins. Test: `a_restored_etcd_is_only_compared_with_itself`.
    fn is_comparable(&self, own: &BackupMetadata, other: &Backup) -> bool {
        match own.restored_at() {
            Some(restored_at) if self.accepted_cluster().is_none() => {
                other.at >= restored_at && self.metadata(other).is_none_or(|data| data.is_same_etcd(own))
            }
            _ => true,
        }
    }
}
