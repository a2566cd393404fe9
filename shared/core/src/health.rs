//! The health of a cluster: what each member lacks, which etcd clusters have a quorum, and whether the cluster is lost.
//!
//! A record says what was intended. Whoever tells people about a cluster, or restores one unasked, asks [`Health`].

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;
use jiff::{SignedDuration, Timestamp};

use crate::backup::{Backup, Backups, Source, TAKEN_TOGETHER, Verification};
use crate::cluster::tags::{Membership, REPLACED_BY, RESTORE, UNUSED, is_of_pod, owner};
use crate::cluster::{Cluster, ControlPlaneNode, Volume, VolumeState, by_member, has_etcd_tag, is_quorum};
use crate::ids::{ClusterName, EtcdClusterName, InstanceId, MAIN, MemberKey, VolumeId};
use crate::state::{ClusterState, Lack, Uncertainty};
use crate::state_store::{Deletion, StateStore};

/// A control-plane node needs at least this time to attach a blank volume, and etcd to fill it.
const FILLED_AFTER: SignedDuration = SignedDuration::from_mins(2);

/// What EC2 and the state store show of a cluster.
pub struct Observation<'a> {
    pub name: &'a ClusterName,
    /// Its volumes, and all that its control-plane nodes have attached, whatever their tags are.
    pub volumes: Vec<&'a Volume>,
    /// Its volumes and snapshots that have an etcd tag.
    pub etcd: &'a Cluster<'a>,
    pub nodes: &'a BTreeMap<InstanceId, ControlPlaneNode>,
    /// Whether it has an autoscaling group of control-plane nodes.
    pub has_groups: bool,
    pub state_store: &'a StateStore,
    pub backups: &'a Backups,
    pub now: Timestamp,
}

/// What follows from an [`Observation`].
#[derive(Clone, Debug)]
pub struct Health {
    /// The members of each etcd cluster. There are none if nothing is left that names them.
    etcd_clusters: BTreeMap<EtcdClusterName, Vec<Member>>,
    is_between_volumes: bool,
    state: ClusterState,
}

/// A member of an etcd cluster.
#[derive(Clone, Debug)]
pub struct Member {
    pub key: MemberKey,
    /// Its volume. If it has several, this is the one that lacks the least.
    pub volume: Option<VolumeId>,
    /// Why etcd can't run on that volume.
    pub lack: Option<Lack>,
    /// Whether it has a volume, but none with an etcd tag. A running etcd goes on, but a new node won't find it.
    pub is_untagged: bool,
    /// Whether it was just added. It only counts for the quorum when etcd has filled its volume.
    is_joining: bool,
}

impl Member {
    /// Whether it has a volume with data, attached or not.
    pub fn has_data(&self) -> bool {
        self.lack.is_none_or(|lack| lack == Lack::Detached)
    }

    fn has_tagged_volume(&self) -> bool {
        self.volume.is_some() && !self.is_untagged
    }
}

impl Health {
    pub fn of(observed: &Observation) -> Self {
        let etcd_clusters: BTreeMap<_, _> =
            observed.etcd_clusters().into_iter().map(|name| (name.clone(), observed.members(&name))).collect();
        let is_between_volumes = observed.volumes.iter().copied().any(is_waiting)
            && etcd_clusters.values().any(|members| !members.is_empty() && !most(members, Member::has_tagged_volume));
        let state = observed.state(&etcd_clusters[&MAIN.into()]);
        Self { etcd_clusters, is_between_volumes, state }
    }

    /// The state of the etcd cluster `main`.
    pub fn state(&self) -> &ClusterState {
        &self.state
    }

    /// The etcd clusters that the cluster should have, `main` first.
    pub fn etcd_clusters(&self) -> impl Iterator<Item = &EtcdClusterName> {
        self.etcd_clusters.keys().sorted_by_key(|name| !name.is_main())
    }

    pub fn members(&self, etcd_cluster: &EtcdClusterName) -> &[Member] {
        self.etcd_clusters.get(etcd_cluster).map_or(&[], Vec::as_slice)
    }

    pub fn all_members(&self) -> impl Iterator<Item = &Member> {
        self.etcd_clusters().flat_map(|etcd_cluster| self.members(etcd_cluster))
    }

    /// Whether most members of an etcd cluster have an attached volume with data.
    pub fn has_quorum(&self, etcd_cluster: &EtcdClusterName) -> bool {
        most(self.members(etcd_cluster), |member| member.lack.is_none())
    }

    /// Whether an etcd cluster would lack its quorum even if all its volumes were attached.
    pub fn needs_restore(&self, etcd_cluster: &EtcdClusterName) -> bool {
        let may_be_filled = etcd_cluster.is_main() && matches!(self.state, ClusterState::Unknown(_));
        !may_be_filled && !most(self.members(etcd_cluster), Member::has_data)
    }

    /// Whether a restore has taken away the old volumes of any etcd cluster, and hasn't given it the new ones.
    pub fn is_between_volumes(&self) -> bool {
        self.is_between_volumes || matches!(self.state, ClusterState::BetweenVolumes { .. })
    }
}

/// Whether the members that meet a condition are a quorum.
fn most(members: &[Member], condition: impl Fn(&Member) -> bool) -> bool {
    let voters = members.iter().filter(|member| !member.is_joining);
    is_quorum(voters.clone().filter(|member| condition(member)).count(), voters.count())
}

/// Whether a restore has begun to touch the cluster, and hasn't given this new volume to its member yet.
///
/// A restore removes the tag `UNUSED` just before it touches the cluster. To start etcd, it removes `RESTORE`, and then
/// adds the etcd tag.
pub fn is_waiting(volume: &Volume) -> bool {
    let tags = &volume.tags;
    if tags.contains_key(RESTORE) {
        return !tags.contains_key(UNUSED);
    }
    volume.is_from_snapshot && volume.attachment.is_none() && !has_etcd_tag(tags) && owner(tags).is_some()
}

impl<'a> Observation<'a> {
    fn state(&self, main: &[Member]) -> ClusterState {
        let has_quorum = most(main, |member| member.lack.is_none());
        if self.volumes.iter().copied().any(is_waiting) && !most(main, Member::has_tagged_volume) {
            return ClusterState::BetweenVolumes { are_old_attached: has_quorum };
        }
        if has_quorum {
            let in_use = main.iter().filter(|member| member.lack.is_none());
            let newest = self.state_store.backup_store(&MAIN.into()).and_then(|store| store.newest_backup(self.now));
            return ClusterState::InUse {
                volumes: in_use.filter_map(|member| member.volume.clone()).collect(),
                backed_up_at: newest.map(|backup| backup.at),
            };
        }
        if let Some(volume) = self.volumes.iter().find(|volume| self.is_unexplained(volume)) {
            return ClusterState::Unknown(Uncertainty::Untagged(volume.id.clone()));
        }
        if main.iter().all(|member| member.volume.is_none()) {
            let deletion = Deletion { files: self.state_store.files(), has_backup: !self.backups.all.is_empty() };
            return if self.has_groups { ClusterState::Lost } else { ClusterState::Deleted(deletion.into()) };
        }
        let maybe_filled = self.maybe_filled(main);
        if most(main, |member| {
            member.lack.is_none() || member.volume.as_ref().is_some_and(|id| maybe_filled.contains(id))
        }) {
            return ClusterState::Unknown(Uncertainty::Unread(maybe_filled));
        }
        let voters = main.iter().filter(|member| !member.is_joining);
        ClusterState::NoQuorum(voters.filter_map(|member| Some((member.key.clone(), member.lack?))).collect())
    }

    /// The etcd clusters that kops's spec has, or else those that have volumes or recent snapshots.
    fn etcd_clusters(&self) -> BTreeSet<EtcdClusterName> {
        match &self.state_store.spec {
            Some(spec) => spec.etcd_clusters.iter().map(|etcd| etcd.name.clone()).collect(),
            None => self.etcd.etcd_clusters(),
        }
    }

    fn members(&self, etcd_cluster: &EtcdClusterName) -> Vec<Member> {
        let mut volumes = by_member(self.name, self.volumes.iter().copied());
        volumes.retain(|key, _| key.etcd_cluster == *etcd_cluster);
        // etcd has never run on a volume that still has the tag of its restore.
        volumes.values_mut().for_each(|own| own.retain(|volume| !volume.tags.contains_key(RESTORE)));
        let all = volumes.values().flatten().copied().collect_vec();
        for key in self.member_keys(etcd_cluster, &all) {
            volumes.entry(key).or_default();
        }
        let member = |(key, own): (MemberKey, Vec<&Volume>)| {
            let best = own.iter().map(|volume| (self.lack(&key, volume, &all), &volume.id)).min();
            Member {
                volume: best.map(|(_, id)| id.clone()),
                lack: best.map_or(Some(Lack::NoVolume), |(lack, _)| lack),
                is_untagged: !own.is_empty() && !own.iter().any(|volume| has_etcd_tag(&volume.tags)),
                is_joining: matches!(own[..], [only] if self.is_joining(&key, only, &all)),
                key,
            }
        };
        volumes.into_iter().map(member).collect()
    }

    /// The members that the tags of these volumes name. Without such tags, kops's spec or the snapshots name them.
    ///
    /// The volumes come first, because the spec may have more members than a restore could start.
    fn member_keys(&self, etcd_cluster: &EtcdClusterName, volumes: &[&Volume]) -> BTreeSet<MemberKey> {
        let memberships = volumes.iter().filter_map(|volume| Membership::of(&volume.tags)?.ok());
        let mut keys = BTreeSet::from_iter(memberships.flat_map(|membership| membership.all_members));
        keys.retain(|key| key.etcd_cluster == *etcd_cluster);
        if keys.is_empty()
            && let Some(spec) = self.state_store.spec.as_ref().and_then(|spec| spec.etcd_cluster(etcd_cluster))
        {
            keys.extend(spec.etcd_members.iter().map(|member| MemberKey::new(etcd_cluster.as_str(), &member.name)));
        }
        if keys.is_empty() { self.etcd.members.get(etcd_cluster).cloned().unwrap_or_default() } else { keys }
    }

    /// Why etcd can't run on a member's volume, if anything shows that. `all` are the volumes of its etcd cluster.
    fn lack(&self, key: &MemberKey, volume: &Volume, all: &[&Volume]) -> Option<Lack> {
        if volume.state == VolumeState::Error {
            Some(Lack::Failed)
        } else if self.is_blank(key, volume, all) {
            Some(Lack::Blank)
        } else if volume.attachment.is_none() {
            Some(Lack::Detached)
        } else {
            None
        }
    }

    /// Whether a volume was created blank when the cluster already had data, and no backup shows that etcd has filled it.
    ///
    /// Only the backups of `main` are read, so no other volume is known to be blank.
    fn is_blank(&self, key: &MemberKey, volume: &Volume, all: &[&Volume]) -> bool {
        let backups = self.backups;
        let is_late = backups.all.iter().any(|backup| backup.at < volume.created)
            || all.iter().any(|other| other.created + TAKEN_TOGETHER < volume.created);
        let has_good_snapshot = self.snapshots_of(volume).any(|snapshot| backups.metadata(snapshot).is_some());
        // kops only makes a backup while etcd has a quorum.
        let has_had_quorum = backups.all.iter().any(|backup| {
            backup.source == Source::StateStore
                && backup.at > volume.created
                && !matches!(backups.known.get(&backup.id), Some(Verification::Damaged(_)))
        });
        key.is_main() && !volume.is_from_snapshot && is_late && !has_good_snapshot && !has_had_quorum
    }

    /// Whether a member was added to a running etcd, which hasn't filled its volume yet.
    ///
    /// Then other members have snapshots from before its volume was created. It has none, and etcd had fewer members.
    fn is_joining(&self, key: &MemberKey, volume: &Volume, all: &[&Volume]) -> bool {
        let is_older = |backup: &&Backup| backup.at < volume.created;
        let mut older = self.backups.all.iter().filter(is_older);
        let before = older.clone().find_map(|backup| self.backups.metadata(backup));
        self.is_blank(key, volume, all)
            && before.is_none_or(|metadata| metadata.member_ids.len() < all.len())
            && all.iter().any(|other| other.id != volume.id && self.snapshots_of(other).any(|one| is_older(&one)))
            && !older.any(|backup| backup.member.as_ref() == Some(&key.member))
    }

    /// The attached blank volumes that etcd may have filled without anything showing it.
    ///
    /// etcd fills a volume from the other members, so that only works for one after the other. kops's backups would
    /// show it.
    fn maybe_filled(&self, main: &[Member]) -> BTreeSet<VolumeId> {
        let blank = main.iter().filter(|member| member.lack == Some(Lack::Blank));
        let volumes =
            blank.filter_map(|member| self.volumes.iter().find(|one| Some(&one.id) == member.volume.as_ref()));
        let is_unread =
            |volume: &Volume| self.snapshots_of(volume).all(|one| !self.backups.known.contains_key(&one.id));
        let unread = volumes
            .filter(|volume| volume.attachment.is_some() && is_unread(volume))
            .sorted_by_key(|volume| volume.created)
            .collect_vec();
        let are_apart = unread.iter().tuple_windows().all(|(a, b)| a.created + FILLED_AFTER < b.created);
        if main.len() == 1 || !are_apart || self.state_store.backup_store(&MAIN.into()).is_some() {
            return BTreeSet::new();
        }
        unread.iter().map(|volume| volume.id.clone()).collect()
    }

    /// Whether a control-plane node has attached a volume on which etcd may run, although it is no member's.
    ///
    /// The volumes of a launch template, such as the root volume, are deleted with their node. An etcd volume isn't.
    fn is_unexplained(&self, volume: &Volume) -> bool {
        let tags = &volume.tags;
        let Some(attachment) = volume.attachment.as_ref().filter(|to| self.nodes.contains_key(&to.instance)) else {
            return false;
        };
        let was_of_etcd = has_etcd_tag(tags) || self.snapshots_of(volume).next().is_some();
        let has_other_use = attachment.delete_on_termination || is_of_pod(tags);
        let is_of_member = owner(tags).is_some_and(|(cluster, _)| cluster == *self.name);
        !is_of_member && !tags.contains_key(REPLACED_BY) && (was_of_etcd || !has_other_use)
    }

    fn snapshots_of(&self, volume: &Volume) -> impl Iterator<Item = &'a Backup> {
        self.backups.all.iter().filter(|backup| matches!(&backup.source, Source::Volume(id) if *id == volume.id))
    }
}
