//! What an audit has read, as plain data, and what it must read next.

pub mod channel;
pub mod listing;
pub mod replica;
pub mod wanted;

use std::collections::{BTreeMap, BTreeSet};

use etcd_backup_aws::control_plane::ControlPlane;
use etcd_backup_core::cluster::tags::DLM_POLICY;
use etcd_backup_core::cluster::{ResourceTags, Snapshot, SnapshotState, Volume, clusters, has_etcd_tag};
use etcd_backup_core::dlm::runs::NEXT_RUN_WITHIN;
use etcd_backup_core::dlm::{DuplicateTag, ENABLED, Policies, Policy, Stop, duplicate_tags};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::lock::Locks;
use etcd_backup_core::state_store::StateStore;
use etcd_backup_records::{RecordsError, Remembered};
use itertools::{Itertools, chain};
use jiff::Timestamp;

use self::channel::Channel;
use self::listing::{Listing, is_sign_of_cluster, was_checked_lately};
use self::replica::Replica;
use crate::memory::Memory;
use crate::model::request::Request;
use crate::model::source::Source;

/// The answers to the calls that list the whole account at once, however many clusters it has.
pub struct Lists {
    pub policies: Result<Policies, AwsError>,
    pub volumes: Result<Vec<Volume>, AwsError>,
    pub snapshots: Result<Vec<Snapshot>, AwsError>,
    pub locks: Result<Locks, AwsError>,
    pub with_control_plane: Result<BTreeMap<ClusterName, i32>, AwsError>,
    pub records: Result<BTreeMap<ClusterName, Remembered>, AwsError>,
}

#[derive(Debug, Default)]
pub struct Account {
    /// The clusters to audit. If it is empty, all are.
    pub named: BTreeSet<ClusterName>,
    /// The sources of the account that could not be read. Their fields are empty.
    pub failures: BTreeMap<Source, AwsError>,
    pub policies: Policies,
    /// The tags that stop a policy which takes etcd volumes. They are from all volumes, even if only some clusters are audited.
    pub duplicate_tags: Vec<DuplicateTag>,
    /// Whether our policy misses an etcd volume of any cluster, even if only some clusters are audited.
    pub has_untargeted_volume: bool,
    /// The latest stop of our policy, if the policy has taken no snapshot of any cluster since.
    pub dlm_stop: Option<Stop>,
    /// The etcd volumes, all other volumes that DLM takes snapshots of, and those that restores created or replaced.
    pub volumes: Vec<Volume>,
    /// The snapshots of etcd volumes, and all other snapshots that DLM took.
    pub snapshots: Vec<Snapshot>,
    pub locks: Locks,
    /// All clusters that have autoscaling groups of control-plane nodes, and how many nodes those should have.
    ///
    /// Nothing else may be left of a lost cluster.
    pub with_control_plane: BTreeMap<ClusterName, i32>,
    /// The records of restores and checks, and what is known about backups.
    pub records: BTreeMap<ClusterName, Remembered>,
    /// What earlier audits have noted.
    pub memory: Memory,
    /// Why that is unknown.
    pub memory_failure: Option<RecordsError>,
    pub state_stores: BTreeMap<ClusterName, StateStore>,
    /// Only for the clusters whose state store has one in the setting `Replica`.
    pub replicas: BTreeMap<ClusterName, Result<Replica, AwsError>>,
    /// The nodes of the clusters that lack an attached etcd volume, and what is attached to them.
    pub control_planes: BTreeMap<ClusterName, Result<ControlPlane, AwsError>>,
    /// The volumes of the newest snapshots of members that no tag gives a volume, if they still exist.
    pub untagged: Vec<Volume>,
    /// Whether each bucket of the state stores keeps old versions of files.
    pub versioning: BTreeMap<String, Result<bool, AwsError>>,
    pub channel: Channel,
}

impl Account {
    pub fn new(lists: Lists) -> Self {
        let mut failures = BTreeMap::new();
        Self {
            policies: or_empty(lists.policies, Source::Dlm, &mut failures),
            volumes: or_empty(lists.volumes, Source::Volumes, &mut failures),
            snapshots: or_empty(lists.snapshots, Source::Snapshots, &mut failures),
            locks: or_empty(lists.locks, Source::Locks, &mut failures),
            with_control_plane: or_empty(lists.with_control_plane, Source::Groups, &mut failures),
            records: or_empty(lists.records, Source::Records, &mut failures),
            failures,
            ..Self::default()
        }
    }

    /// Notes what DLM does for the whole account, and then leaves only what the request is about.
    pub fn narrow(&mut self, request: &Request) {
        self.duplicate_tags = self.stopping_tags();
        self.has_untargeted_volume = !self.is_taken_by_ours();
        self.dlm_stop = self.lasting_stop(request.now).filter(|_| self.ec2_failure().is_none());
        self.channel.only_looks = request.only_looks();
        // The ledgers only count for the present.
        if !request.is_present {
            self.memory = Memory::default();
        }
        if !request.clusters.is_empty() {
            self.retain_clusters(&request.clusters);
        }
    }

    /// See [`Self::duplicate_tags`].
    fn stopping_tags(&self) -> Vec<DuplicateTag> {
        let ours = self.policy().filter(|_| !self.is_taken_by_others());
        let working = Vec::from_iter(chain!(ours, self.other_policies()));
        let of_policy = |policy: &&Policy| {
            let other_policy =
                (working.len() > 1 && ours.is_none_or(|it| it.id != policy.id)).then(|| policy.id.clone());
            let found = duplicate_tags(&policy.details, &self.volumes).into_iter();
            found.map(move |tag| DuplicateTag { other_policy: other_policy.clone(), ..tag })
        };
        working.iter().flat_map(of_policy).unique_by(|tag| tag.key.clone()).collect()
    }

    /// See [`Self::dlm_stop`].
    ///
    /// A stop only counts while a volume is left of which DLM's next run should have taken a snapshot. Otherwise
    /// nothing could show that it has ended, and it would page for a new cluster months later.
    fn lasting_stop(&self, now: Timestamp) -> Option<Stop> {
        let policy = self.policy()?;
        let stop = policy.last_stop(now)?;
        self.volumes
            .iter()
            .find(|volume| policy.targets(&volume.tags) && volume.created <= stop.at + NEXT_RUN_WITHIN)?;
        let mut completed = self.snapshots.iter().filter(|one| one.state == SnapshotState::Completed);
        (!completed.any(|one| one.started > stop.at && self.has_taken(one))).then_some(stop)
    }

    /// Removes all resources that don't belong to these clusters.
    pub fn retain_clusters(&mut self, named: &BTreeSet<ClusterName>) {
        let is_wanted = |tags: &ResourceTags| belongs_to(tags).is_some_and(|cluster| named.contains(&cluster));
        self.volumes.retain(|volume| is_wanted(&volume.tags));
        // A snapshot may lack the tags of its volume.
        let volumes = BTreeSet::from_iter(self.volumes.iter().map(|volume| &volume.id));
        self.snapshots.retain(|snapshot| volumes.contains(&snapshot.volume_id) || is_wanted(&snapshot.tags));
        self.records.retain(|cluster, _| named.contains(cluster));
        self.named = named.clone();
    }

    /// The named clusters, or else all that have left a trace. Snapshots from after `now` are left out.
    pub fn clusters(&self, now: Timestamp) -> BTreeMap<ClusterName, Listing<'_>> {
        let mut etcd = clusters(&self.volumes, self.snapshots.iter().filter(|snapshot| snapshot.started <= now));
        let mut volumes = self.volumes.iter().into_group_map_by(|volume| belongs_to(&volume.tags));
        let mut names = self.named.clone();
        if names.is_empty() {
            let shown = volumes.iter().filter(|(_, all)| all.iter().copied().any(is_sign_of_cluster));
            let checked = self.records.iter().filter(|(_, records)| was_checked_lately(records, now));
            names.extend(chain!(etcd.keys(), self.with_control_plane.keys()).cloned());
            names.extend(chain!(shown.flat_map(|(name, _)| name), checked.map(|(name, _)| name)).cloned());
        }
        let listed = |name: ClusterName| {
            let listed = Listing {
                etcd: etcd.remove(&name).unwrap_or_default(),
                volumes: volumes.remove(&Some(name.clone())).unwrap_or_default(),
                desired_nodes: self.with_control_plane.get(&name).copied(),
                records: self.records.get(&name),
            };
            (name, listed)
        };
        names.into_iter().map(listed).collect()
    }

    /// Whether a source of the account was read.
    pub fn has(&self, source: Source) -> bool {
        !self.failures.contains_key(&source)
    }

    /// Why the volumes or the snapshots are unknown. Most rules need both.
    pub fn ec2_failure(&self) -> Option<&AwsError> {
        self.failures.get(&Source::Volumes).or(self.failures.get(&Source::Snapshots))
    }

    /// Whether a cluster that isn't listed may still exist.
    pub fn may_miss_clusters(&self) -> bool {
        self.ec2_failure().is_some() || !self.has(Source::Groups) || !self.has(Source::Records)
    }

    /// Our DLM policy, in whichever state it is.
    pub fn policy(&self) -> Option<&Policy> {
        self.policies.ours.first()
    }

    /// Our DLM policy, if converge manages it.
    pub fn adopted_policy(&self) -> Option<&Policy> {
        self.policy().filter(|policy| policy.is_adopted())
    }

    /// Somebody else's policy that backs up a volume, if ours takes no snapshots of it.
    pub fn other_policy_of(&self, volume: &Volume) -> Option<&Policy> {
        let is_ours = || self.policy().is_some_and(|ours| ours.state == ENABLED && ours.targets(&volume.tags));
        self.policies.others.iter().find(|policy| policy.backs_up(&volume.tags)).filter(|_| !is_ours())
    }

    /// The other policies on which etcd volumes depend.
    pub fn other_policies(&self) -> Vec<&Policy> {
        let all = self.etcd_volumes().filter_map(|volume| self.other_policy_of(volume));
        all.unique_by(|policy| &policy.id).sorted_by_key(|policy| &policy.id).collect()
    }

    /// Whether there are etcd volumes, and other policies back up all of them.
    pub fn is_taken_by_others(&self) -> bool {
        self.etcd_volumes().next().is_some() && self.etcd_volumes().all(|one| self.other_policy_of(one).is_some())
    }

    /// Whether our policy targets all etcd volumes.
    fn is_taken_by_ours(&self) -> bool {
        self.etcd_volumes().all(|volume| self.policy().is_some_and(|ours| ours.targets(&volume.tags)))
    }

    /// Whether a finding says that DLM takes no snapshots: `policy_missing`, or `volume_tag_wrong` for a duplicate tag.
    pub fn is_dlm_stopped(&self) -> bool {
        let has_no_policy = self.policy().is_none_or(|policy| policy.state != ENABLED) && !self.is_taken_by_others();
        has_no_policy && self.has(Source::Dlm) || self.dlm_stop.is_some() || self.is_stopped_by_tag()
    }

    /// Whether a duplicate tag stops our policy, or another one that takes all etcd volumes.
    pub fn is_stopped_by_tag(&self) -> bool {
        self.duplicate_tags.iter().any(|tag| tag.other_policy.is_none())
    }

    /// Whether our DLM policy has taken a snapshot.
    pub fn has_taken(&self, snapshot: &Snapshot) -> bool {
        self.policy().is_some_and(|policy| snapshot.tags.get(DLM_POLICY) == Some(&policy.id))
    }

    pub fn etcd_volumes(&self) -> impl Iterator<Item = &Volume> {
        self.volumes.iter().filter(|volume| has_etcd_tag(&volume.tags))
    }
}

/// What a source has given. If it has failed, this notes that.
fn or_empty<T: Default>(read: Result<T, AwsError>, source: Source, failures: &mut BTreeMap<Source, AwsError>) -> T {
    read.map_err(|error| failures.insert(source, error)).unwrap_or_default()
}

/// The cluster of a volume or snapshot, even if it is no member's.
pub fn belongs_to(tags: &ResourceTags) -> Option<ClusterName> {
    tags.owner().map(|(cluster, _)| cluster).or_else(|| tags.cluster())
}
