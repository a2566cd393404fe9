//! Decides whether etcd has lost its data. The audit, the plan and `accept` all ask here.

use std::collections::BTreeSet;

use itertools::Itertools;
use jiff::Timestamp;

use super::selection::Backups;
use super::{Backup, BackupSource, Reason, STALE_AFTER, Verification};
use crate::advice::{Advice, advice};
use crate::cluster::is_quorum;
use crate::format::utc;
use crate::ids::{BackupId, ClusterName, time_of_kops_backup};
use crate::state_store::KopsBackup;

/// A backup which shows that etcd no longer has the data of the accepted cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loss {
    pub backup: Backup,
    /// Whether Kubernetes has begun anew. Only then is there a cluster that a person could accept.
    pub has_kubernetes: bool,
}

impl Loss {
    pub fn text(&self, cluster: &ClusterName) -> Advice {
        let what =
            if self.has_kubernetes { "belongs to another Kubernetes cluster" } else { "has no namespace kube-system" };
        advice!("etcd of {cluster} may have lost its data: its backup from {} {what}.", utc(self.backup.at))
    }
}

impl Backups {
    /// kops's newest backup, or the newest snapshots of most members, have another cluster or no `kube-system`.
    ///
    /// Only backups count that are later than the choice of the accepted cluster, and were read. A blank or damaged one
    /// says nothing. If the other source shows that etcd has served the accepted data since, the loss is over.
    pub fn loss(&self, now: Timestamp) -> Option<Loss> {
        let accepted = self.accepted_cluster()?;
        let unlisted = self.unlisted_of_kops();
        let all = self.all.iter().chain(&unlisted).filter(|one| !one.is_from_future(now));
        let telling = all.clone().filter(|one| self.metadata(one).is_some() || self.lacks_kubernetes(one));
        let is_lost = |one: &&Backup| {
            let is_explained = self.lacks_kubernetes(one) && self.volumes_restored_at > Some(one.at);
            one.at > accepted.since && (self.lacks_kubernetes(one) || self.is_foreign(one)) && !is_explained
        };
        let served_until = |one: &Backup| Some(one.served_until(self.metadata(one).filter(|_| !self.is_foreign(one))?));

        let voters = self.voters(accepted.data.iter().flat_map(|data| &data.members));
        let of_voters = telling.clone().filter(|one| one.member.as_deref().is_some_and(|name| voters.contains(name)));
        let of_members = of_voters.unique_by(|one| &one.member).collect_vec();
        let of_kops = telling.into_iter().find(|one| one.source == BackupSource::StateStore);

        // While kops makes backups, they are never much older than a snapshot.
        let last_of_kops =
            all.into_iter().find(|one| one.source == BackupSource::StateStore).map(|one| one.at + STALE_AFTER);
        let served_since = of_members.iter().filter(|one| served_until(one) > last_of_kops).count();
        let by_kops = of_kops.filter(is_lost).filter(|_| !is_quorum(served_since, voters.len()));
        let lost = of_members.into_iter().filter(is_lost).collect_vec();
        let by_members = lost
            .first()
            .copied()
            .filter(|newest| is_quorum(lost.len(), voters.len()) && of_kops.and_then(served_until) <= Some(newest.at));
        let backup = by_kops.into_iter().chain(by_members).max_by_key(|one| one.at)?;
        Some(Loss { backup: backup.clone(), has_kubernetes: !self.lacks_kubernetes(backup) })
    }

    /// Whether a person may accept the cluster of a doubtful backup. One emptied member is no new cluster.
    pub fn has_new_cluster(&self, now: Timestamp) -> bool {
        self.accepted_cluster().is_none() || self.loss(now).is_some_and(|loss| loss.has_kubernetes)
    }

    /// Whether a backup has an intact database without the namespace `kube-system`.
    pub fn lacks_kubernetes(&self, backup: &Backup) -> bool {
        matches!(self.known.get(&backup.id), Some(Verification::Damaged(Reason::NoKubernetes(_))))
    }

    /// The members that have snapshots, without those that etcd no longer lists, or that a rebuild has left out.
    fn voters<'a>(&self, listed: impl Iterator<Item = &'a String>) -> BTreeSet<&str> {
        let since_created = self.all.iter().filter(|one| Some(one.at) >= self.volumes_created_at);
        let all = BTreeSet::from_iter(since_created.filter_map(|one| one.member.as_deref()));
        let listed = BTreeSet::from_iter(listed.filter_map(|name| all.get(name.as_str()).copied()));
        if listed.is_empty() { all } else { listed }
    }

    /// While none of kops's backups is listed, those that were read before, newest first.
    fn unlisted_of_kops(&self) -> Vec<Backup> {
        let with_time = |id: &BackupId| match id {
            BackupId::Kops(name) => {
                Some(Backup::of_kops(KopsBackup { id: id.clone(), at: time_of_kops_backup(name)? }))
            }
            _ => None,
        };
        let is_listed = self.all.iter().any(|one| one.source == BackupSource::StateStore);
        self.known.keys().rev().take_while(|_| !is_listed).filter_map(with_time).collect()
    }
}
