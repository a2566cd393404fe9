//! Prepares the resources of the account for the checks.

mod unchecked;
mod verdict;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::OnceLock;

use etcd_backup_aws::{Aws, s3, sns};
use etcd_backup_core::cluster::{Snapshot, Volume, clusters};
use etcd_backup_core::dlm::SnapshotSchedule;
use etcd_backup_core::ids::{ClusterName, VolumeId};
use etcd_backup_core::settings::Settings;
use etcd_backup_core::shell::Shell;
use etcd_backup_core::state::ClusterState;
use etcd_backup_core::state_store;
use futures::future::join_all;
use itertools::Itertools;
use jiff::Timestamp;

pub use self::unchecked::Unchecked;
pub use self::verdict::{Gap, Refusal, Verdict};
use crate::account::{Account, belongs_to};
use crate::cluster::{ClusterBackups, shows_cluster};

/// Everything that the checks need.
#[derive(Debug)]
pub struct Context<'a> {
    pub settings: &'a Settings,
    /// Makes the commands in findings.
    pub shell: &'a Shell,
    /// The time to audit. It may be in the past.
    pub now: Timestamp,
    pub account: &'a Account,
    /// The main schedule and the hourly one, as they are in the DLM policy.
    pub schedules: Vec<SnapshotSchedule>,
    /// The main schedule. If the DLM policy lacks it, this is the one in the settings.
    pub daily: SnapshotSchedule,
    /// The scheduled time of its latest run that must have taken snapshots by now.
    pub due_run: Timestamp,
    pub clusters: BTreeMap<ClusterName, ClusterBackups<'a>>,
    /// The clusters that aren't audited.
    pub off: BTreeSet<ClusterName>,
    /// The snapshots that our DLM policy took, by volume.
    taken: HashMap<&'a VolumeId, Vec<&'a Snapshot>>,
    /// The buckets of state stores that keep no old versions of files.
    pub unversioned: BTreeSet<String>,
    /// What could not be read, or is left out.
    pub unread: Vec<Unchecked>,
    verdicts: OnceLock<BTreeMap<ClusterName, Verdict>>,
}

impl<'a> Context<'a> {
    pub fn new(settings: &'a Settings, shell: &'a Shell, now: Timestamp, account: &'a Account) -> Self {
        let is_past = |snapshot: &&Snapshot| snapshot.started <= now;
        let snapshots = account.snapshots.iter().filter(is_past);
        let mut found = clusters(&account.volumes, snapshots);
        for name in &account.with_control_plane {
            found.entry(name.clone()).or_default();
        }
        let mut volumes = account.volumes.iter().into_group_map_by(|volume| belongs_to(&volume.tags));
        let shown = volumes.iter().filter(|(_, all)| all.iter().copied().any(shows_cluster));
        for name in shown.flat_map(|(name, _)| name) {
            found.entry(name.clone()).or_default();
        }
        let (off, clusters): (BTreeMap<_, _>, _) = found
            .into_iter()
            .map(|(name, etcd)| {
                let own = volumes.remove(&Some(name.clone())).unwrap_or_default();
                (name.clone(), ClusterBackups::new(name, etcd, own, account, now))
            })
            .partition(|(_, cluster)| cluster.etcd.is_off());

        let taken = account.snapshots.iter().filter(|one| account.has_taken(one));
        let daily = account.actual(&settings.daily).unwrap_or(settings.daily);
        Self {
            settings,
            shell,
            now,
            account,
            schedules: settings.schedules().filter_map(|schedule| account.actual(schedule)).collect(),
            daily,
            due_run: daily.due_run(now),
            clusters,
            unread: left_out(account, off.keys()),
            verdicts: OnceLock::new(),
            off: off.into_keys().collect(),
            taken: taken.into_group_map_by(|snapshot| &snapshot.volume_id),
            unversioned: BTreeSet::new(),
        }
    }

    /// Whether a cluster can be restored. Only ask after [`Self::read_more`].
    pub fn verdict(&self, name: &ClusterName) -> Option<&Verdict> {
        let judge = |cluster: &ClusterBackups| (cluster.name.clone(), Verdict::of(self, cluster));
        self.verdicts.get_or_init(|| self.clusters.values().map(judge).collect()).get(name)
    }

    /// Everything that was not looked at.
    pub fn unchecked(&self) -> Vec<Unchecked> {
        let mut unchecked = self.unread.clone();
        let gone = self.clusters.values().filter(|cluster| !cluster.exists(self.now));
        unchecked.extend(gone.map(|cluster| Unchecked::DeletedLongAgo(cluster.name.clone())));
        let mut by_gap: BTreeMap<_, Vec<_>> = BTreeMap::new();
        let mut with_unread = Vec::new();
        for (name, cluster) in self.clusters.iter().filter(|(_, cluster)| cluster.exists(self.now)) {
            let store = &cluster.state_store;
            unchecked.extend(store.failure.clone().map(|error| Unchecked::StateStore(name.clone(), error)));
            unchecked.extend(store.warnings.iter().map(|one| Unchecked::PartOfStateStore(name.clone(), one.clone())));
            if let Some(since) = cluster.blank_since() {
                unchecked.push(Unchecked::BackupsSince(name.clone(), since));
            } else if matches!(cluster.state(), ClusterState::Unknown(_)) {
                unchecked.push(Unchecked::State(name.clone()));
            }
            match self.verdict(name) {
                Some(Verdict::Unknown(gap)) => by_gap.entry(*gap).or_default().push(name.clone()),
                Some(Verdict::Yes) if cluster.is_newest_unread() => with_unread.push(name.clone()),
                _ => {}
            }
        }
        unchecked.extend((!with_unread.is_empty()).then_some(Unchecked::NewestBackups(with_unread)));
        unchecked.extend(by_gap.into_iter().map(|(gap, names)| Unchecked::Restore(names, gap)));
        unchecked
    }

    /// Whether there is neither a stack nor a DLM policy, as for a new user.
    pub fn is_unprepared(&self) -> bool {
        self.settings.is_local() && self.account.working_policy().is_none()
    }

    /// The snapshots that our DLM policy took of a volume. They include those from after `now`, because DLM has deleted
    /// others for them.
    pub fn taken_of(&self, volume: &Volume) -> &[&'a Snapshot] {
        self.taken.get(&volume.id).map_or(&[], Vec::as_slice)
    }

    /// When one of these volumes or the DLM policy was created, or the cluster was restored.
    ///
    /// No backup is due before then.
    pub fn last_change(&self, cluster: &ClusterBackups, volumes: impl Iterator<Item = &'a Volume>) -> Timestamp {
        let policy = self.account.policy().map(|policy| policy.created);
        volumes.map(|volume| volume.created).chain(policy).chain(cluster.restored_at()).max().unwrap_or_default()
    }

    /// Reads what isn't in the account's resources: more about each cluster, and whether anybody would get the alert.
    pub async fn read_more(&mut self, aws: &Aws) {
        if self.settings.state_stores.is_empty() {
            self.unread.push(Unchecked::Everywhere(state_store::Unchecked::StateStore));
        }
        let existing = self.clusters.values_mut().filter(|cluster| cluster.exists(self.now));
        let read = async |cluster: &mut ClusterBackups<'a>| {
            let error = cluster.read_more(aws, self.settings, &self.account.ownerless).await.err()?;
            Some(Unchecked::Leftovers(cluster.name.clone(), error))
        };
        let failures = join_all(existing.map(read)).await;
        self.unread.extend(failures.into_iter().flatten());
        let stores = self.clusters.values().flat_map(|cluster| &cluster.state_store.found_in);
        for store in stores.unique_by(|store| &store.bucket).collect_vec() {
            match s3::keeps_versions(aws, store).await {
                Ok(true) => {}
                Ok(false) => {
                    self.unversioned.insert(store.bucket.to_string());
                }
                Err(error) => self.unread.push(Unchecked::Versioning(store.bucket.to_string(), error)),
            }
        }
        if let Some(topic) = &self.settings.alert_topic_arn {
            match sns::subscribers(aws, topic).await {
                Some(sns::Subscribers::Nobody) => self.unread.push(Unchecked::NoSubscriber(topic.clone())),
                Some(sns::Subscribers::Unconfirmed) => self.unread.push(Unchecked::SubscriptionUnconfirmed),
                Some(sns::Subscribers::Confirmed) | None => {}
            }
        }
    }
}

/// What can't be checked in an account. `off` are the clusters that aren't audited.
fn left_out<'a>(account: &Account, off: impl Iterator<Item = &'a ClusterName>) -> Vec<Unchecked> {
    let incomplete = account.records.iter().filter(|(_, all)| all.is_incomplete);
    off.cloned()
        .map(Unchecked::Off)
        .chain(incomplete.map(|(name, _)| Unchecked::Record(name.clone())))
        .chain(account.dlm_failure.clone().map(Unchecked::Policy))
        .chain(account.locks_failure.clone().map(Unchecked::Locks))
        .collect()
}
