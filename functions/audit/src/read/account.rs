//! Reads everything that the audit looks at. The whole account is listed at once, however many clusters it has.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use etcd_backup_aws::control_plane::{self, ControlPlane};
use etcd_backup_aws::{Aws, dlm, ec2, locks, s3};
use etcd_backup_backups::state_store;
use etcd_backup_core::backup::TAKEN_TOGETHER;
use etcd_backup_core::cluster::tags::{DLM_POLICY, ETCD, REPLACED_BY, RESTORE, WRITTEN_FOR};
use etcd_backup_core::cluster::{
    Cluster, ResourceTags, Snapshot, SnapshotState, Volume, clusters, has_etcd_tag, is_quorum,
};
use etcd_backup_core::dlm::runs::NEXT_RUN_WITHIN;
use etcd_backup_core::dlm::{DuplicateTag, ENABLED, Policies, Policy, Stop, duplicate_tags, target_keys};
use etcd_backup_core::error::{AwsError, Error};
use etcd_backup_core::health::awaits_etcd_tag;
use etcd_backup_core::ids::{ClusterName, VolumeId};
use etcd_backup_core::lock::Locks;
use etcd_backup_core::settings::Settings;
use etcd_backup_core::state_store::StateStore;
use etcd_backup_records::{Records, RecordsError, Remembered};
use itertools::{Itertools, chain};
use jiff::{SignedDuration, Timestamp};

use crate::memory::Memory;
use crate::model::source::Source;
use crate::read::bounded::each;
use crate::read::channel::Channel;
use crate::read::replica::Replica;

/// A deleted cluster is audited for this time after its last backup or check, so that the finding outlasts a long
/// weekend. Then the audit gives up on it.
/// Test: `test_a_lost_cluster_keeps_its_backups_and_its_finding_over_the_weekend`.
const AUDITED_AFTER_DELETION: SignedDuration = SignedDuration::from_hours(4 * 24);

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

/// What the lists of the account have of one cluster.
#[derive(Debug)]
pub struct Listed<'a> {
    pub etcd: Cluster<'a>,
    /// Its volumes, also those without an etcd tag.
    pub volumes: Vec<&'a Volume>,
    /// How many control-plane nodes its autoscaling groups should have. `None` if it has no groups.
    pub desired_nodes: Option<i32>,
    pub records: Option<&'a Remembered>,
}

impl Listed<'_> {
    /// Whether it has volumes or autoscaling groups, or has lost them in the last days.
    pub fn exists(&self, now: Timestamp) -> bool {
        !self.etcd.volumes.is_empty()
            || self.desired_nodes.is_some()
            || self.volumes.iter().copied().any(is_sign_of_cluster)
            || self.etcd.latest_snapshots().any(|last| self.is_recent_trace(last.started, now))
            || self.records.is_some_and(|records| was_checked_lately(records, now))
    }

    /// Whether a backup of this time keeps a deleted cluster in the audit. One from before an accepted deletion doesn't.
    pub fn is_recent_trace(&self, at: Timestamp, now: Timestamp) -> bool {
        now.duration_since(at) <= AUDITED_AFTER_DELETION && Some(at) > self.records.and_then(Remembered::deleted_at)
    }

    /// Whether somebody has switched its audit off. Without volumes, the record knows a tag that the snapshots may lack.
    pub fn is_off(&self) -> bool {
        let was_off = self.records.and_then(|records| records.daily_run.latest()).is_some_and(|run| run.is_off);
        self.etcd.is_off() || self.etcd.volumes_of_main().next().is_none() && was_off
    }

    /// Whether its groups want no node, although one has its volumes.
    fn may_be_in_standby(&self) -> bool {
        self.desired_nodes == Some(0) && self.etcd.volumes_of_main().any(|volume| volume.attachment.is_some())
    }

    /// The volumes that the newest snapshots are of, for each member that has none, in an etcd cluster without a quorum.
    fn last_volumes(&self) -> impl Iterator<Item = &VolumeId> {
        let etcd = &self.etcd;
        let lost = etcd.etcd_clusters().into_iter().filter_map(|name| etcd.members.get(&name)).flat_map(|members| {
            let lost = members.iter().filter(|key| !etcd.volumes.contains_key(key)).collect_vec();
            if is_quorum(members.len() - lost.len(), members.len()) { Vec::new() } else { lost }
        });
        lost.filter_map(|key| etcd.snapshots.get(key)).flat_map(|all| last_run(all)).map(|snapshot| &snapshot.volume_id)
    }

    /// Whether an etcd cluster or a member has no volume with its etcd tag, or none that is attached although it should be.
    fn lacks_volume(&self) -> bool {
        let etcd = &self.etcd;
        let wants_nodes = self.desired_nodes > Some(0);
        let has_volume =
            |key| etcd.volumes.get(key).into_iter().flatten().any(|one| one.attachment.is_some() || !wants_nodes);
        etcd.etcd_clusters()
            .iter()
            .any(|name| etcd.members.get(name).is_none_or(|members| !members.iter().all(has_volume)))
    }
}

/// The newest snapshot of each volume that a member had at its last run. `all` has the newest first.
pub fn last_run<'a>(all: &[&'a Snapshot]) -> Vec<&'a Snapshot> {
    let together = all.iter().copied().take_while(|one| one.started + TAKEN_TOGETHER > all[0].started);
    together.unique_by(|one| &one.volume_id).collect()
}

/// Whether a check has seen the cluster in the last days. If it was wiped with all its snapshots, nothing else shows it.
/// Test: `test_a_cluster_that_is_wiped_with_all_its_snapshots_is_missed_for_four_days`.
fn was_checked_lately(records: &Remembered, now: Timestamp) -> bool {
    let check = records.check.as_ref();
    check.is_some_and(|check| now.as_second() - check.began_at.as_second() < AUDITED_AFTER_DELETION.as_secs())
}

/// Whether a volume shows that its cluster exists, even without an etcd tag, as in the middle of a restore.
fn is_sign_of_cluster(volume: &Volume) -> bool {
    awaits_etcd_tag(volume) || volume.attachment.is_some() && volume.tags.owner().is_some()
}

impl Account {
    /// Reads the account for an audit of the `named` clusters, or of all. The ledgers only count for the present.
    pub async fn read(
        aws: &Aws,
        settings: &Settings,
        named: &BTreeSet<ClusterName>,
        now: Timestamp,
        is_present: bool,
    ) -> Result<Self, Error> {
        let (account, channel) = tokio::join!(Self::list(aws, settings, now), Channel::read(aws, settings));
        let mut account = Self { channel, ..account? };
        if !is_present {
            account.memory = Memory::default();
        }
        account.dlm_stop = account.lasting_stop(now).filter(|_| account.ec2_failure().is_none());
        if !named.is_empty() {
            account.retain_clusters(named);
        }
        if account.ec2_failure().is_none()
            && let Err(error) = account.add_unlisted_snapshots(aws, now).await
        {
            account.failures.insert(Source::Deletions, error);
        }
        let has_volumes = account.has(Source::Volumes);
        let mut clusters = account.clusters(now);
        clusters.retain(|name, listed| !listed.is_off() && (listed.exists(now) || named.contains(name)));
        let incomplete = clusters
            .iter()
            .filter(|(_, listed)| has_volumes && (listed.lacks_volume() || listed.may_be_in_standby()))
            .map(|(name, _)| name);
        let with_groups = clusters.iter().filter(|(_, listed)| has_volumes && listed.desired_nodes.is_some());
        let last_volumes =
            with_groups.flat_map(|(name, listed)| listed.last_volumes().map(move |id| (name.clone(), id)));
        let (with_loss, last_volumes): (BTreeSet<_>, BTreeSet<_>) = last_volumes.unzip();
        let (untagged, state_stores, control_planes) = tokio::join!(
            ec2::volumes_by_id(aws, &last_volumes),
            each(
                clusters
                    .keys()
                    .map(async |name| (name.clone(), state_store::read_with_specs(aws, settings, name).await))
            ),
            each(incomplete.map(async |name| (name.clone(), control_plane::read_by_cluster_tags(aws, name).await))),
        );
        account.state_stores = state_stores.into_iter().collect();
        account.control_planes = control_planes.into_iter().collect();
        match untagged {
            Ok(volumes) => account.untagged = volumes,
            Err(error) => account.control_planes.extend(with_loss.into_iter().map(|name| (name, Err(error.clone())))),
        }
        let stores = account.state_stores.values().flat_map(|store| &store.found_in);
        for store in stores.unique_by(|store| &store.bucket).collect_vec() {
            account.versioning.insert(store.bucket.to_string(), s3::keeps_versions(aws, store).await);
        }
        let replicas = settings.replicas().unwrap_or_default();
        let read = account.state_stores.iter().map(async |(name, store)| {
            // The replica matters most if the state store has lost the cluster's files.
            let (_, replica) =
                replicas.iter().find(|(of, _)| store.found_in.first().is_none_or(|found| found == *of))?;
            Some((name.clone(), Replica::read(aws, replica, name, store, now).await))
        });
        account.replicas = each(read).await.into_iter().flatten().collect();
        Ok(account)
    }

    /// Asks for the promised snapshots that the listing lacks by their ids, because AWS doesn't promise a complete one.
    async fn add_unlisted_snapshots(&mut self, aws: &Aws, now: Timestamp) -> Result<(), AwsError> {
        let listed = HashSet::<_>::from_iter(self.snapshots.iter().map(|snapshot| &snapshot.id));
        let is_audited = |name: &ClusterName| self.named.is_empty() || self.named.contains(name);
        let audited = self.memory.all().filter(|(name, _)| name.as_ref().is_some_and(is_audited));
        let promised = audited.flat_map(|(_, notes)| notes.ledger.promised(now)).map(|(id, _)| id);
        let unlisted = promised.filter(|id| !listed.contains(id)).cloned().collect_vec();
        self.snapshots.extend(ec2::snapshots_by_id(aws, &unlisted).await?);
        Ok(())
    }

    /// Reads what isn't about a single cluster.
    async fn list(aws: &Aws, settings: &Settings, now: Timestamp) -> Result<Self, Error> {
        let etcd = format!("{ETCD}*");
        // Without the policies, everything else can still be checked.
        let policies = dlm::policies(aws).await;
        let mut failures = BTreeMap::new();
        let policies = or_empty(policies, Source::Dlm, &mut failures);
        let of_policies = chain!(&policies.ours, &policies.others).flat_map(|policy| target_keys(&policy.details));
        let of_settings = settings.target_tags.iter().map(|(key, _)| key.as_str());
        let volumes = ec2::has_tag_key(
            chain!(of_settings, of_policies, [etcd.as_str(), REPLACED_BY, RESTORE, WRITTEN_FOR]).unique(),
        );
        // A snapshot may have lost its etcd tag, but nobody can remove the tags of DLM.
        let snapshots = ec2::has_tag_key([&etcd, DLM_POLICY]);
        let table = Records::new(aws, settings);
        let (volumes, snapshots, locks, with_control_plane, records, memory) = tokio::join!(
            ec2::volumes(aws, volumes),
            ec2::snapshots(aws, snapshots, Some(ec2::PAGE_SIZE)),
            locks::all(aws),
            control_plane::clusters(aws),
            table.all_with_alerts(),
            Memory::read(table),
        );
        // A loss must also be told while the table can't be read.
        let (records, alerts) = match records {
            Err(RecordsError::Aws(error)) => or_empty(Err(error), Source::Records, &mut failures),
            records => records?,
        };
        let mut account = Self {
            policies,
            volumes: or_empty(volumes, Source::Volumes, &mut failures),
            snapshots: or_empty(snapshots, Source::Snapshots, &mut failures),
            locks: or_empty(locks, Source::Locks, &mut failures),
            with_control_plane: or_empty(with_control_plane, Source::Groups, &mut failures),
            records,
            failures,
            ..Self::default()
        };
        let alerts = if account.has(Source::Records) || memory.is_err() {
            Ok(alerts)
        } else {
            Memory::read_each(table, account.clusters(now).into_keys().collect()).await
        };
        match memory.and_then(|memory| Ok(memory.with_clusters(alerts?))) {
            Ok(memory) => account.memory = memory,
            Err(error) => account.memory_failure = Some(error),
        }
        if account.policy().is_some_and(|ours| ours.state == ENABLED) && !account.is_taken_by_ours() {
            match dlm::all_policies(aws).await {
                Ok(mut all) => {
                    all.retain(|one| account.policies.ours.iter().all(|ours| ours.id != one.id));
                    account.policies.others = all;
                }
                Err(error) => account.policies = or_empty(Err(error), Source::Dlm, &mut account.failures),
            }
        }
        let ours = account.policy().filter(|_| !account.is_taken_by_others());
        let working = Vec::from_iter(chain!(ours, account.other_policies()));
        let of_policy = |policy: &&Policy| {
            let other_policy =
                (working.len() > 1 && ours.is_none_or(|it| it.id != policy.id)).then(|| policy.id.clone());
            let found = duplicate_tags(&policy.details, &account.volumes).into_iter();
            found.map(move |tag| DuplicateTag { other_policy: other_policy.clone(), ..tag })
        };
        account.duplicate_tags = working.iter().flat_map(of_policy).unique_by(|tag| tag.key.clone()).collect();
        account.has_untargeted_volume = !account.is_taken_by_ours();
        Ok(account)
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
    pub fn clusters(&self, now: Timestamp) -> BTreeMap<ClusterName, Listed<'_>> {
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
            let listed = Listed {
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
