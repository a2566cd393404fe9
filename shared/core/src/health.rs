//! The health of a cluster: what each member lacks, which etcd clusters have a quorum, and whether the cluster is lost.
//!
//! A record says what was intended. Whoever tells people about a cluster, or restores one unasked, asks [`Health`].
//!
//! Most rules here are about one accident. `kops update cluster` replaces a lost volume with a blank one that has the
//! same tags (<https://github.com/kubernetes/kops/issues/6735>), so in EC2 the cluster looks healthy again. The volume
//! is *filled* when its member has joined again, and has got the data from the others. Only backups show that.

mod replacements;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;
use jiff::{SignedDuration, Timestamp};

pub use self::replacements::unread_replacements;
use crate::backup::{Backup, BackupSource, Backups, TAKEN_TOGETHER, Unusable, Verification};
use crate::cluster::tags::{REPLACED_BY, RESTORE, UNUSED, is_of_pod, owner};
use crate::cluster::{Cluster, ControlPlaneNode, Volume, VolumeState, by_member, has_etcd_tag, is_quorum};
use crate::ids::{ClusterName, EtcdClusterName, InstanceId, MAIN, MemberKey, VolumeId};
use crate::state::{ClusterState, Uncertainty, VolumeFault};
use crate::state_store::{Deletion, StateStore};

/// The least time to attach and fill a blank volume (an estimate). Two that are created closer together count as a
/// lost quorum, and not as two repairs. Test: `the_volumes_show_the_state`.
const FILLED_AFTER: SignedDuration = SignedDuration::from_mins(2);
/// The most time to replace a node and fill its blank volume (an estimate). An earlier backup without the data would
/// be a false alarm, so only a later one counts. Test: `only_evidence_shows_that_a_volume_is_filled`.
const FILLED_WITHIN: SignedDuration = SignedDuration::from_mins(30);
/// How long a new volume needs proof that it is filled: two daily checks. Without a limit, the doubt would return when
/// DLM deletes the snapshot that was the proof. Test: `only_evidence_shows_that_a_volume_is_filled`.
const READ_WITHIN: SignedDuration = SignedDuration::from_hours(48);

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
    /// The members that an earlier look has found, if there was one. They stand in for a spec that can't be read.
    pub last_members: &'a [MemberKey],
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
    /// Whether most nodes of `main` are gone or stopped.
    lacks_nodes: bool,
    state: ClusterState,
    bad_backups: Vec<(Backup, Verification)>,
    listed_members: Vec<String>,
}

/// A member of an etcd cluster.
#[derive(Clone, Debug)]
pub struct Member {
    pub key: MemberKey,
    /// Its volume. If it has several, this is the one that lacks the least.
    pub volume: Option<VolumeId>,
    /// Why etcd can't run on that volume.
    pub fault: Option<VolumeFault>,
    /// Whether it has a volume, but none with an etcd tag. A running etcd goes on, but a new node won't find it.
    pub is_untagged: bool,
    pub filling: Filling,
    /// For `main`, those of its volumes that were created blank when the cluster had data, and aren't known to be filled.
    pub blank_volumes: Vec<VolumeId>,
    /// Whether it doesn't count for the quorum, because etcd has removed it, or hasn't yet filled its new volume.
    is_outside: bool,
}

/// Whether etcd has filled a volume that was created blank, when the cluster already had data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Filling {
    /// etcd has filled it, or the volume was never blank while the cluster had data.
    Done,
    /// No backup that was read shows whether etcd has filled it.
    Unproven,
    /// A backup shows that it was still blank after `FILLED_WITHIN`. Before kops 1.35.2, it stays blank until a
    /// person acts (<https://github.com/kubernetes-sigs/etcd-manager/pull/54>).
    Stuck,
}

/// What the backups show about the data on a volume.
enum Evidence {
    HasData,
    StillBlank,
    /// The volume was created blank, and nothing that was read shows whether etcd has filled it.
    Inconclusive,
}

impl Member {
    /// Whether it has a volume with data, attached or not.
    pub fn has_data(&self) -> bool {
        self.fault.is_none_or(|fault| fault == VolumeFault::Detached)
    }

    fn has_tagged_volume(&self) -> bool {
        self.volume.is_some() && !self.is_untagged
    }
}

impl Health {
    pub fn of(observed: &Observation) -> Self {
        // After an accepted deletion, the blank volumes are those of a new cluster, and have replaced nothing.
        let backups = &observed.backups.since_deletion();
        let observed = Observation { backups, volumes: observed.volumes.clone(), ..*observed };
        let listed_members = observed.listed_members();
        let members = |name: EtcdClusterName| {
            let members = observed.members(&name);
            (name.clone(), if name.is_main() { observed.by_list_of_etcd(members, &listed_members) } else { members })
        };
        let etcd_clusters = BTreeMap::from_iter(observed.etcd_clusters().into_iter().map(members));
        let is_between_volumes = observed.volumes.iter().copied().any(awaits_etcd_tag)
            && etcd_clusters
                .values()
                .any(|members| !members.is_empty() && !are_quorum(members, Member::has_tagged_volume));
        let main = &etcd_clusters[&MAIN.into()];
        let state = observed.state(main);
        let bad_backups = main
            .iter()
            .filter_map(|member| observed.bad_snapshot(member))
            .chain(observed.unreadable_kops_backup())
            .collect();
        let lacks_nodes = matches!(state, ClusterState::InUse { .. } | ClusterState::NoQuorum(_))
            && !are_quorum(main, |member| member.fault.is_none() && !observed.is_on_stopped_node(member));
        Self { etcd_clusters, is_between_volumes, lacks_nodes, state, bad_backups, listed_members }
    }

    /// The members of `main` by etcd's own list. If there are none, only the volumes show who counts for the quorum.
    pub fn listed_members(&self) -> &[String] {
        &self.listed_members
    }

    /// The volumes of `main` that have data, if too few of them run for a quorum.
    pub fn survivors(&self) -> impl Iterator<Item = &VolumeId> {
        let (main, has_stopped) = (self.members(&MAIN.into()), self.needs_restore(&MAIN.into()) || self.lacks_nodes);
        main.iter().filter(move |one| has_stopped && one.has_data() && !one.is_outside).flat_map(|one| &one.volume)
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

    /// Whether the member of an existing volume no longer counts, because kops has removed it.
    pub fn is_removed(&self, key: &MemberKey) -> bool {
        self.etcd_clusters.get(&key.etcd_cluster).is_some_and(|members| members.iter().all(|one| one.key != *key))
    }

    /// Whether most members of an etcd cluster have an attached volume with data.
    pub fn has_quorum(&self, etcd_cluster: &EtcdClusterName) -> bool {
        are_quorum(self.members(etcd_cluster), |member| member.fault.is_none())
    }

    /// Whether an etcd cluster would lack its quorum even if all its volumes were attached.
    ///
    /// For `main`, never while its state is unknown, because the advice to restore could destroy an etcd that runs.
    /// Test: `a_cluster_is_never_lost_whichever_tags_its_attached_volumes_lack`.
    pub fn needs_restore(&self, etcd_cluster: &EtcdClusterName) -> bool {
        let may_be_filled = etcd_cluster.is_main() && matches!(self.state, ClusterState::Unknown(_));
        !may_be_filled && !are_quorum(self.members(etcd_cluster), Member::has_data)
    }

    /// Whether most members of `main` lack their data, or may. `accept` refuses such a cluster.
    pub fn lacks_data(&self) -> bool {
        self.needs_restore(&MAIN.into()) || matches!(self.state, ClusterState::Unknown(_))
    }

    /// Whether `main` has no quorum, but would have one if control-plane nodes attached its volumes.
    pub fn only_lacks_nodes(&self) -> bool {
        matches!(self.state, ClusterState::NoQuorum(_)) && !self.needs_restore(&MAIN.into())
    }

    /// Whether most members are known to have data. [`Self::needs_restore`] also counts those that probably have.
    ///
    /// Otherwise one lost member would look harmless although a second one is damaged.
    pub fn has_proven_quorum(&self, etcd_cluster: &EtcdClusterName) -> bool {
        let is_damaged = |member: &Member| {
            let own = member.volume.clone().map(BackupSource::Volume);
            self.bad_backups
                .iter()
                .any(|(one, found)| Some(&one.source) == own.as_ref() && matches!(found, Verification::Damaged(_)))
        };
        are_quorum(self.members(etcd_cluster), |member| {
            member.has_data() && member.filling == Filling::Done && !is_damaged(member)
        })
    }

    /// The members whose new volume isn't known to have data.
    pub fn unfilled(&self) -> impl Iterator<Item = &Member> {
        self.all_members().filter(|member| member.filling != Filling::Done)
    }

    /// For each member of `main` that should have data, the newest snapshot that was read, unless that is good.
    ///
    /// It also has kops's newest backup, if that can't be read.
    pub fn bad_backups(&self) -> Unusable {
        self.bad_backups.iter().cloned().collect()
    }

    /// Whether a restore has taken away the old volumes of any etcd cluster, and hasn't given it the new ones.
    pub fn is_between_volumes(&self) -> bool {
        self.is_between_volumes || matches!(self.state, ClusterState::BetweenVolumes { .. })
    }
}

/// Whether the members that meet a condition are a quorum.
fn are_quorum(members: &[Member], condition: impl Fn(&Member) -> bool) -> bool {
    let voters = members.iter().filter(|member| !member.is_outside);
    is_quorum(voters.clone().filter(|member| condition(member)).count(), voters.count())
}

/// Whether a restore has begun to touch the cluster, and hasn't given this new volume to its member yet.
///
/// A restore removes the tag `UNUSED` just before it touches the cluster. To start etcd, it removes `RESTORE`, and then
/// adds the etcd tag. If it dies in between, only these tags show that the cluster is down because of a restore.
pub fn awaits_etcd_tag(volume: &Volume) -> bool {
    let tags = &volume.tags;
    if tags.contains_key(RESTORE) {
        return !tags.contains_key(UNUSED);
    }
    volume.is_from_snapshot && volume.attachment.is_none() && !has_etcd_tag(tags) && owner(tags).is_some()
}

impl<'a> Observation<'a> {
    fn state(&self, main: &[Member]) -> ClusterState {
        let has_quorum = are_quorum(main, |member| member.fault.is_none());
        if self.volumes.iter().copied().any(awaits_etcd_tag) && !are_quorum(main, Member::has_tagged_volume) {
            return ClusterState::BetweenVolumes { are_old_attached: has_quorum };
        }
        if has_quorum {
            let in_use = main.iter().filter(|member| member.fault.is_none());
            let newest = self.state_store.backup_store(&MAIN.into()).and_then(|store| store.newest_backup(self.now));
            return ClusterState::InUse {
                volumes: in_use.filter_map(|member| member.volume.clone()).collect(),
                backed_up_at: newest.map(|backup| backup.at),
            };
        }
        if let Some(volume) = self.volumes.iter().find(|volume| self.is_unexplained(volume)) {
            return ClusterState::Unknown(Uncertainty::Untagged(volume.id.clone()));
        }
        // A lost cluster is restored without a question, but a left-over volume may have newer data than any backup.
        let has_left_over = self.etcd.volumes_of_main().any(|volume| self.is_left_over(volume));
        if main.iter().all(|member| member.volume.is_none()) && !has_left_over {
            let deletion = Deletion { files: self.state_store.files(), has_backup: !self.backups.all.is_empty() };
            return if self.has_groups { ClusterState::Lost } else { ClusterState::Deleted(deletion.into()) };
        }
        let unread_replacements = self.unread_replacements(main);
        if are_quorum(main, |member| {
            member.fault.is_none() || member.volume.as_ref().is_some_and(|id| unread_replacements.contains(id))
        }) {
            return ClusterState::Unknown(Uncertainty::Unread(unread_replacements));
        }
        let voters = main.iter().filter(|member| !member.is_outside);
        ClusterState::NoQuorum(voters.filter_map(|member| Some((member.key.clone(), member.fault?))).collect())
    }

    /// The etcd clusters that kops's spec has, or else those that have volumes or recent snapshots.
    fn etcd_clusters(&self) -> BTreeSet<EtcdClusterName> {
        match &self.state_store.spec {
            Some(spec) => spec.etcd_clusters.iter().map(|etcd| etcd.name.clone()).collect(),
            // Only the spec shows that an etcd cluster without volumes should have some.
            None if self.state_store.is_spec_unread() => {
                let had = |key: &&MemberKey| self.last_members.is_empty() || self.last_members.contains(key);
                let keys =
                    self.etcd.volumes.keys().chain(self.etcd.snapshots.keys().filter(had)).chain(self.last_members);
                let is_known =
                    |name: &EtcdClusterName| name.is_main() || keys.clone().any(|key| key.etcd_cluster == *name);
                self.etcd.etcd_clusters().into_iter().filter(is_known).collect()
            }
            None => self.etcd.etcd_clusters(),
        }
    }

    fn members(&self, etcd_cluster: &EtcdClusterName) -> Vec<Member> {
        let mut volumes = by_member(self.name, self.volumes.iter().copied());
        volumes.retain(|key, _| key.etcd_cluster == *etcd_cluster);
        volumes.values_mut().for_each(|own| own.retain(|volume| !volume.is_staged()));
        let all = volumes.values().flatten().copied().collect_vec();
        let current = all.iter().copied().filter(|volume| !self.is_left_over(volume)).collect_vec();
        let named = self.member_keys(etcd_cluster, &current);
        // Drop a member that only has left-over volumes. If a current volume names it, only the spec has shrunk so far.
        volumes.retain(|key, own| named.contains(key) || own.is_empty() || own.iter().any(|one| current.contains(one)));
        for key in named {
            volumes.entry(key).or_default();
        }
        let member = |(key, own): (MemberKey, Vec<&Volume>)| {
            let best = own.iter().map(|volume| (self.fault(&key, volume, &all), &volume.id)).min();
            Member {
                volume: best.map(|(_, id)| id.clone()),
                fault: best.map_or(Some(VolumeFault::NoVolume), |(fault, _)| fault),
                is_untagged: !own.is_empty() && !own.iter().any(|volume| has_etcd_tag(&volume.tags)),
                filling: match own[..] {
                    [only] => self.filling(&key, only, &all),
                    _ => Filling::Done,
                },
                blank_volumes: own
                    .iter()
                    .filter(|volume| key.is_main() && !matches!(self.evidence(&key, volume, &all), Evidence::HasData))
                    .map(|volume| volume.id.clone())
                    .collect(),
                is_outside: matches!(own[..], [only] if self.is_joining(&key, only, &all)),
                key,
            }
        };
        volumes.into_iter().map(member).collect()
    }

    /// etcd's own list of the members of `main`, from the newest data. It is empty if that is of another etcd.
    fn listed_members(&self) -> Vec<String> {
        let Some((backup, data)) = self.backups.newest_accepted(self.now) else { return Vec::new() };
        // The tags of the other volumes also name a member that has lost its own.
        let memberships = self.etcd.volumes_of_main().filter_map(|volume| volume.tags.membership()?.ok());
        let keys = self.etcd.volumes.keys().chain(memberships.flat_map(|tag| &tag.all_members)).collect_vec();
        let is_named = |name: &String| keys.iter().any(|key| key.is_main() && key.member == *name);
        // A restore gives etcd the members of its volumes.
        let is_of_volumes =
            data.members.iter().any(is_named) && Some(data.state_at(backup.at)) >= self.etcd.restored_at();
        if is_of_volumes { data.listed_members(self.volumes.iter().copied()) } else { Vec::new() }
    }

    /// Takes the vote from the members that etcd has removed. Those that it has never listed may have joined since, so
    /// they only lose it while the listed ones are a quorum.
    fn by_list_of_etcd(&self, mut members: Vec<Member>, listed: &[String]) -> Vec<Member> {
        let is_listed = |member: &Member| listed.iter().any(|name| *name == member.key.member);
        let running = members.iter().filter(|member| is_listed(member) && member.fault.is_none());
        let has_quorum = is_quorum(running.count(), listed.len());
        let was_listed = |member: &Member| {
            let volume = self.volumes.iter().find(|volume| Some(&volume.id) == member.volume.as_ref());
            let mut since = self.backups.good().filter(|(one, _)| volume.is_some_and(|volume| one.at > volume.created));
            // Until etcd has filled a new volume, it lists the member that had the lost one.
            member.has_data()
                && member.filling == Filling::Done
                && since.any(|(_, data)| data.members.iter().any(|name| *name == member.key.member))
        };
        for member in members.iter_mut().filter(|member| !listed.is_empty() && !is_listed(member)) {
            member.is_outside |= has_quorum && member.fault.is_some() || was_listed(member);
        }
        members
    }

    /// Whether kops has left a volume behind, detached and with its old tags, when it removed the volume's member.
    ///
    /// Such volumes would look like a lost quorum for ever, and would hide a loss. A spec that has none of the members
    /// in the tag may be of another cluster. Test: `a_removed_member_does_not_count`.
    fn is_left_over(&self, volume: &Volume) -> bool {
        let (Some(spec), Some(Ok(tag))) = (&self.state_store.spec, volume.tags.membership()) else {
            return false;
        };
        let is_in_spec = |key| spec.member(key).is_some();
        // Only kops's backups show whether the removal has cost etcd its quorum.
        let sees_backups = self.state_store.backup_store(&MAIN.into()).is_some();
        sees_backups && volume.attachment.is_none() && !is_in_spec(&tag.key) && tag.all_members.iter().any(is_in_spec)
    }

    /// The members that the tags of these volumes name. Without such tags, kops's spec or the snapshots name them.
    ///
    /// The volumes come first. The spec may have members that a restore could not start, which would count as lost.
    /// Test: `the_spec_only_names_the_members_if_no_volume_does`.
    fn member_keys(&self, etcd_cluster: &EtcdClusterName, volumes: &[&Volume]) -> BTreeSet<MemberKey> {
        let memberships = volumes.iter().filter_map(|volume| volume.tags.membership()?.ok());
        let mut keys = BTreeSet::from_iter(memberships.flat_map(|membership| membership.all_members.clone()));
        keys.retain(|key| key.etcd_cluster == *etcd_cluster);
        if keys.is_empty()
            && let Some(spec) = self.state_store.spec.as_ref().and_then(|spec| spec.etcd_cluster(etcd_cluster))
        {
            keys.extend(spec.etcd_members.iter().map(|member| MemberKey::new(etcd_cluster.as_str(), &member.name)));
        }
        if keys.is_empty() { self.etcd.members.get(etcd_cluster).cloned().unwrap_or_default() } else { keys }
    }

    /// Why etcd can't run on a member's volume, if anything shows that. `all` are the volumes of its etcd cluster.
    fn fault(&self, key: &MemberKey, volume: &Volume, all: &[&Volume]) -> Option<VolumeFault> {
        if volume.state == VolumeState::Error {
            Some(VolumeFault::Failed)
        } else if self.is_blank(key, volume, all) {
            Some(VolumeFault::Blank)
        } else if volume.attachment.is_none() {
            Some(VolumeFault::Detached)
        } else {
            None
        }
    }

    /// Whether a volume counts as blank.
    fn is_blank(&self, key: &MemberKey, volume: &Volume, all: &[&Volume]) -> bool {
        // kops only makes a backup while etcd answers with its members (etcd-manager, `pkg/controller/controller.go`).
        let shows_quorum = |backup: &Backup| {
            backup.source == BackupSource::StateStore && backup.at > volume.created && !self.backups.is_damaged(backup)
        };
        match self.evidence(key, volume, all) {
            Evidence::HasData => false,
            Evidence::StillBlank => true,
            // Otherwise a running etcd whose members were replaced one by one would seem to need a restore.
            Evidence::Inconclusive => key.is_main() && !self.backups.all.iter().any(shows_quorum),
        }
    }

    /// A blank volume doesn't end the alert about a lost one.
    fn filling(&self, key: &MemberKey, volume: &Volume, all: &[&Volume]) -> Filling {
        let is_new = self.now < volume.created + READ_WITHIN;
        match self.evidence(key, volume, all) {
            Evidence::HasData => Filling::Done,
            // An added member waits for a rolling update, and etcd is no weaker than before until then.
            Evidence::StillBlank if is_new && self.is_joining(key, volume, all) => Filling::Unproven,
            Evidence::StillBlank => Filling::Stuck,
            Evidence::Inconclusive if is_new => Filling::Unproven,
            Evidence::Inconclusive if replacements::lacks_snapshot(key, volume, self.etcd, self.backups) => {
                Filling::Unproven
            }
            // DLM has deleted the good snapshot that a check has read. A bad one is in `bad_backups`.
            Evidence::Inconclusive => Filling::Done,
        }
    }

    /// What the backups show about a volume. `all` are the volumes of its etcd cluster.
    ///
    /// The snapshot of a blank volume counts as damaged. It overrules an earlier join, because a member may lose its
    /// data again. Test: `only_evidence_shows_that_a_volume_is_filled`.
    fn evidence(&self, key: &MemberKey, volume: &Volume, all: &[&Volume]) -> Evidence {
        let has_good_snapshot = || self.snapshots_of(volume).any(|one| self.backups.metadata(one).is_some());
        if !key.is_main() {
            return replacements::evidence(key, volume, self.etcd, self.backups);
        } else if !self.is_blank_replacement(volume, all) || has_good_snapshot() {
            return Evidence::HasData;
        }
        let due_at = volume.created + FILLED_WITHIN;
        let lacks_data = |one: &Backup| self.backups.is_damaged(one) && !self.backups.is_quarantined(one);
        let blank = self.snapshots_of(volume).filter(|one| one.at >= due_at && lacks_data(one));
        let last_blank_at = blank.map(|snapshot| snapshot.at).max();
        let good_times = || self.backups.good().map(|(backup, _)| backup.at);
        // A volume's own snapshots outrank the other backups, so it must have none.
        let is_join_overdue = self.snapshots_of(volume).next().is_none()
            && good_times().any(|at| at < volume.created)
            && good_times().any(|at| at >= due_at);
        if self.joined_at(volume) > last_blank_at {
            Evidence::HasData
        } else if last_blank_at.is_some() || is_join_overdue {
            Evidence::StillBlank
        } else {
            Evidence::Inconclusive
        }
    }

    /// Whether a volume was created blank when the cluster already had data.
    ///
    /// A new cluster begins with blank volumes too, but has no older backup or volume.
    /// Tests: `blank_volumes_took_the_place_of_those_with_the_data`, `the_volumes_show_the_state`.
    fn is_blank_replacement(&self, volume: &Volume, all: &[&Volume]) -> bool {
        let has_older_backup = self.backups.all.iter().any(|backup| backup.at < volume.created);
        let has_older_volume = all.iter().any(|other| other.created + TAKEN_TOGETHER < volume.created);
        !volume.is_from_snapshot && (has_older_backup || has_older_volume)
    }

    /// The time of the first backup in which etcd has a member that it lacked before a volume was created.
    ///
    /// A member that has lost its data is removed and added again, so it gets a new id
    /// (<https://github.com/kubernetes-sigs/etcd-manager/pull/54>).
    fn joined_at(&self, volume: &Volume) -> Option<Timestamp> {
        let (_, before) = self.backups.good().find(|(backup, _)| backup.at < volume.created)?;
        let later = self.backups.good().take_while(|(backup, _)| backup.at >= volume.created);
        let with_new_id =
            later.filter(|(_, metadata)| metadata.member_ids.iter().any(|id| !before.member_ids.contains(id)));
        with_new_id.map(|(backup, _)| backup.at).min()
    }

    /// The newest snapshot of a member's volume that was read, if it should be good and isn't.
    ///
    /// A plan only needs one good backup, so nobody would notice that all snapshots are useless.
    fn bad_snapshot(&self, member: &Member) -> Option<(Backup, Verification)> {
        let volume = self.volumes.iter().find(|volume| Some(&volume.id) == member.volume.as_ref())?;
        let mut telling = self.snapshots_of(volume).filter(|one| !self.backups.is_quarantined(one));
        let (snapshot, found) = telling.find_map(|one| Some((one, self.backups.known.get(&one.id)?)))?;
        let is_bad = match found {
            Verification::Good(_) => false,
            Verification::Unreadable(_) => true,
            Verification::Damaged(_) => {
                member.has_data() && snapshot.at >= self.joined_at(volume).unwrap_or(volume.created + FILLED_WITHIN)
            }
        };
        is_bad.then(|| (snapshot.clone(), found.clone()))
    }

    /// kops's newest backup, if it can't be read. A restore would then lose more changes than people expect.
    fn unreadable_kops_backup(&self) -> Option<(Backup, Verification)> {
        let newest = self.backups.all.iter().find(|backup| backup.source == BackupSource::StateStore)?;
        let found = self.backups.known.get(&newest.id).filter(|_| self.state_store.failure.is_none())?;
        matches!(found, Verification::Unreadable(_)).then(|| (newest.clone(), found.clone()))
    }

    /// Whether a member was added to a running etcd, which hasn't filled its volume yet.
    ///
    /// Then other members have snapshots from before its volume was created. It has none, and etcd had fewer members.
    /// Otherwise growing from one member to three would look like a lost quorum.
    /// Test: `the_volumes_show_the_state`.
    fn is_joining(&self, key: &MemberKey, volume: &Volume, all: &[&Volume]) -> bool {
        let is_older = |backup: &&Backup| backup.at < volume.created;
        let mut older = self.backups.all.iter().filter(is_older);
        let before = older.clone().find_map(|backup| self.backups.metadata(backup));
        self.is_blank(key, volume, all)
            && before.is_none_or(|metadata| metadata.member_count() < all.len())
            && all.iter().any(|other| other.id != volume.id && self.snapshots_of(other).any(|one| is_older(&one)))
            && !older.any(|backup| backup.member.as_ref() == Some(&key.member))
    }

    /// The attached blank volumes that etcd may have filled without anything showing it.
    ///
    /// etcd needs a quorum to fill a volume, so it fills one after the other. Without kops's backups, such a repair
    /// looks like a lost quorum, so the state is unknown. Test: `the_volumes_show_the_state`.
    fn unread_replacements(&self, main: &[Member]) -> BTreeSet<VolumeId> {
        let blank = main.iter().filter(|member| member.fault == Some(VolumeFault::Blank));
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
    /// Otherwise a running cluster whose tags were removed would count as lost, and be restored without a question.
    /// Test: `a_cluster_is_never_lost_whichever_tags_its_attached_volumes_lack`.
    fn is_unexplained(&self, volume: &Volume) -> bool {
        let tags = &volume.tags;
        let Some(attachment) = volume.attachment.as_ref().filter(|to| self.nodes.contains_key(&to.instance)) else {
            return false;
        };
        let was_of_etcd = has_etcd_tag(tags) || self.snapshots_of(volume).next().is_some();
        // The volumes of a launch template, such as the root volume, are deleted with their node. An etcd volume isn't.
        // Test: `root_volumes_and_those_of_pods_do_not_hide_a_loss`.
        let has_other_use = attachment.delete_on_termination || is_of_pod(tags);
        let is_of_member = owner(tags).is_some_and(|(cluster, _)| cluster == *self.name);
        !is_of_member && !tags.contains_key(REPLACED_BY) && (was_of_etcd || !has_other_use)
    }

    fn is_on_stopped_node(&self, member: &Member) -> bool {
        let volume = self.volumes.iter().find(|volume| Some(&volume.id) == member.volume.as_ref());
        volume
            .and_then(|volume| self.nodes.get(&volume.attachment.as_ref()?.instance))
            .is_some_and(|node| node.is_stopped)
    }

    fn snapshots_of(&self, volume: &Volume) -> impl Iterator<Item = &'a Backup> {
        self.backups.all.iter().filter(|backup| matches!(&backup.source, BackupSource::Volume(id) if *id == volume.id))
    }
}
