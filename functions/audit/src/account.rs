//! Reads the resources of the account, and prepares them for the checks.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use etcd_backup_aws::dlm::{self, Policies, Policy};
use etcd_backup_aws::{Aws, ec2, masters, s3, sns};
use etcd_backup_backups::records::{Records, Remembered};
use etcd_backup_core::cluster::{Snapshot, Volume, clusters, has_etcd_tag};
use etcd_backup_core::command::{Command, Commands};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::event::{Action, Event};
use etcd_backup_core::ids::{ClusterName, VolumeId};
use etcd_backup_core::schedule::{INTERVALS_HOURS, SnapshotSchedule, read_time};
use etcd_backup_core::settings::Settings;
use etcd_backup_core::tags::{
    DLM_POLICY, ETCD, Membership, OFF, REPLACED_BY, Tags, cluster_of, owner,
};
use futures::future::join_all;
use itertools::Itertools;
use jiff::Timestamp;
use serde::Serialize;

use crate::cluster::ClusterBackups;
use crate::finding::{Finding, Kind};

#[derive(Debug, Default)]
pub struct Account {
    pub policies: Policies,
    /// Why the DLM policies are unknown.
    pub dlm_failure: Option<AwsError>,
    /// The etcd volumes, all other volumes that DLM takes snapshots of, and the volumes that restores replaced.
    pub volumes: Vec<Volume>,
    /// The snapshots of etcd volumes, and all other snapshots that DLM took.
    pub snapshots: Vec<Snapshot>,
    /// The clusters that have autoscaling groups of masters. Nothing else may be left of a lost one.
    pub with_masters: BTreeSet<ClusterName>,
    /// The records of restores and checks, and what is known about backups.
    pub records: BTreeMap<ClusterName, Remembered>,
}

impl Account {
    pub async fn read(aws: &Aws, settings: &Settings) -> Result<Self, AwsError> {
        let etcd = format!("{ETCD}*");
        let targets = settings.target_tags.iter().map(|(key, _)| key.as_str());
        let volumes = ec2::has_tag_key(targets.chain([&etcd, REPLACED_BY]));
        // A snapshot may have lost its etcd tag, but nobody can remove the tags of DLM.
        let snapshots = ec2::has_tag_key([&etcd, DLM_POLICY]);
        let (policies, volumes, snapshots, with_masters, records) = tokio::join!(
            dlm::policies(aws),
            ec2::volumes(aws, volumes),
            ec2::snapshots(aws, snapshots, Some(ec2::PAGE_SIZE)),
            masters::clusters(aws),
            Records::new(aws, settings).all(),
        );
        Ok(Self {
            // Without the policies, everything else can still be checked.
            dlm_failure: policies.as_ref().err().cloned(),
            policies: policies.unwrap_or_default(),
            volumes: volumes?,
            snapshots: snapshots?,
            with_masters: with_masters?,
            records: records?,
        })
    }

    /// Removes all resources that don't belong to these clusters.
    pub fn retain_clusters(&mut self, clusters: &BTreeSet<ClusterName>) {
        let is_wanted = |tags: &Tags| {
            let owner = owner(tags).map(|(cluster, _)| cluster);
            let cluster = owner.or_else(|| cluster_of(tags));
            cluster.is_some_and(|cluster| clusters.contains(&cluster))
        };
        self.volumes.retain(|volume| is_wanted(&volume.tags));
        self.snapshots.retain(|snapshot| is_wanted(&snapshot.tags));
        self.with_masters
            .retain(|cluster| clusters.contains(cluster));
        self.records.retain(|cluster, _| clusters.contains(cluster));
    }

    /// The DLM policy that takes the snapshots.
    pub fn policy(&self) -> Option<&Policy> {
        self.policies.ours.first()
    }

    /// The DLM policy that takes the snapshots, if converge manages it.
    pub fn adopted_policy(&self) -> Option<&Policy> {
        self.policy().filter(|policy| policy.is_adopted())
    }

    /// Whether our DLM policy has taken a snapshot.
    fn has_taken(&self, snapshot: &Snapshot) -> bool {
        let policy = self.policy();
        policy.is_some_and(|policy| snapshot.tags.get(DLM_POLICY) == Some(&policy.id))
    }

    pub fn etcd_volumes(&self) -> impl Iterator<Item = &Volume> {
        self.volumes
            .iter()
            .filter(|volume| has_etcd_tag(&volume.tags))
    }

    /// A schedule as it is in the DLM policy. If it keeps snapshots by age, its count is 0.
    fn actual(&self, schedule: &SnapshotSchedule) -> Option<SnapshotSchedule> {
        let found = dlm::our_schedule(self.policy()?.details.schedules(), schedule.name)?;
        let rule = found.create_rule()?;
        Some(SnapshotSchedule {
            name: schedule.name,
            interval_hours: rule
                .interval()
                .filter(|hours| INTERVALS_HOURS.contains(hours))?,
            start_time: read_time(rule.times().first()?)?,
            retain_count: found.retain_rule()?.count().unwrap_or(0),
        })
    }
}

/// Whether a volume's tags are malformed, or contradict each other or its `Name`.
pub fn has_wrong_tags(volume: &Volume) -> bool {
    let Some(Ok(membership)) = Membership::of(&volume.tags) else {
        return has_etcd_tag(&volume.tags);
    };
    owner(&volume.tags) != Some((membership.cluster, membership.key))
}

/// The number and size of snapshots that DLM will never delete.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct OrphanedSnapshots {
    pub count: usize,
    /// The size of their volumes. The snapshots themselves are smaller.
    pub gib: i64,
}

/// Everything that the checks need.
#[derive(Debug)]
pub struct Context<'a> {
    pub settings: &'a Settings,
    /// Makes the commands in findings.
    pub commands: &'a Commands,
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
    /// The snapshots that our DLM policy took, by volume. They include those from after `now`, because DLM has deleted
    /// others for them.
    pub policy_snapshots: HashMap<&'a VolumeId, Vec<&'a Snapshot>>,
    /// The buckets of state stores that keep no old versions of files.
    pub unversioned: BTreeSet<String>,
    /// What could not be checked, and why.
    pub unchecked: Vec<String>,
}

impl<'a> Context<'a> {
    /// Prepares the resources of an account for the checks.
    pub fn new(
        settings: &'a Settings,
        commands: &'a Commands,
        now: Timestamp,
        account: &'a Account,
    ) -> Self {
        let is_past = |snapshot: &&Snapshot| snapshot.started <= now;
        let snapshots = account.snapshots.iter().filter(is_past);
        let mut found = clusters(&account.volumes, snapshots);
        for name in &account.with_masters {
            found.entry(name.clone()).or_default();
        }
        let (off, clusters): (BTreeMap<_, _>, _) = found
            .into_iter()
            .map(|(name, etcd)| (name.clone(), ClusterBackups::new(name, etcd, account, now)))
            .partition(|(_, cluster)| cluster.is_off());

        let mut unchecked = Vec::new();
        for name in off.keys() {
            unchecked.push(format!(
                "{name} is not audited, because its volumes have the tag {OFF}=off."
            ));
        }
        for (name, _) in account
            .records
            .iter()
            .filter(|(_, records)| records.is_incomplete)
        {
            unchecked.push(format!(
                "A record of {name} can't be read, so findings may ignore its restores."
            ));
        }
        if let Some(error) = &account.dlm_failure {
            unchecked.push(format!("The DLM policy was not checked, because {error}"));
        }
        let taken_by_policy = account
            .snapshots
            .iter()
            .filter(|snapshot| account.has_taken(snapshot));
        let daily = account.actual(&settings.daily).unwrap_or(settings.daily);
        Self {
            settings,
            commands,
            now,
            account,
            schedules: settings
                .schedules()
                .filter_map(|schedule| account.actual(schedule))
                .collect(),
            daily,
            due_run: daily.due_run(now),
            clusters,
            off: off.into_keys().collect(),
            policy_snapshots: taken_by_policy.into_group_map_by(|snapshot| &snapshot.volume_id),
            unversioned: BTreeSet::new(),
            unchecked,
        }
    }

    /// The command for an action of the function `restore`, without options.
    pub fn command(&self, action: Action, cluster: &ClusterName) -> Command {
        self.commands.send(&Event::new(action, cluster))
    }

    /// Reads what isn't in the account's resources: more about each cluster, and whether anybody would get the alert.
    pub async fn read_more(&mut self, aws: &Aws) {
        let clusters = self.clusters.values_mut();
        let existing = clusters.filter(|cluster| cluster.exists(self.now));
        let failures =
            join_all(existing.map(|cluster| cluster.read_more(aws, self.settings))).await;
        self.unchecked.extend(failures.into_iter().flatten());
        let clusters = self.clusters.values();
        let stores = clusters.flat_map(|cluster| &cluster.state_store.found_in);
        for store in stores.unique_by(|store| &store.bucket).collect_vec() {
            match s3::keeps_versions(aws, store).await {
                Ok(true) => {}
                Ok(false) => drop(self.unversioned.insert(store.bucket.to_string())),
                Err(error) => self.unchecked.push(format!(
                    "The versioning of the bucket {} was not checked, because {error}",
                    store.bucket
                )),
            }
        }
        if let Some(topic) = &self.settings.alert_topic_arn
            && sns::has_no_subscriber(aws, topic).await
        {
            self.unchecked.push(format!(
                "Nobody gets the alerts, because nobody is subscribed to their topic. Subscribe, and confirm the e-mail:\n{}",
                self.commands.aws("sns subscribe").option("--topic-arn", topic).words(r#"--protocol email --notification-endpoint "$YOUR_ADDRESS""#)
            ));
        }
    }

    /// The snapshots that DLM will never delete.
    ///
    /// They may include snapshots of the masters' root volumes, because kops adds the role tag to these, too.
    pub fn orphaned_snapshots(&self, findings: &[Finding]) -> OrphanedSnapshots {
        let (account, settings) = (self.account, self.settings);
        let is_managed = |tags: &Tags| has_etcd_tag(tags) || settings.targets(tags);
        let managed: HashSet<_> = account
            .volumes
            .iter()
            .filter(|volume| is_managed(&volume.tags))
            .map(|volume| &volume.id)
            .collect();
        let schedules = account.policy().map(|policy| policy.details.schedules());
        let has_lost_schedule = |snapshot: &Snapshot| {
            let mut schedules = schedules.into_iter().flatten();
            account.has_taken(snapshot)
                && !schedules.any(|schedule| schedule.name() == snapshot.schedule())
        };
        // After a loss, these are the backups.
        let losses = findings
            .iter()
            .filter(|found| matches!(found.kind, Kind::VolumeMissing | Kind::NotRestorable));
        let lost = BTreeSet::from_iter(losses.flat_map(|found| &found.cluster));
        let is_needed = |tags: &Tags| {
            !lost.is_empty() && cluster_of(tags).is_some_and(|cluster| lost.contains(&cluster))
        };
        let orphaned = account.snapshots.iter().filter(|snapshot| {
            snapshot.tags.contains_key(DLM_POLICY)
                && (!managed.contains(&snapshot.volume_id) || has_lost_schedule(snapshot))
                && is_managed(&snapshot.tags)
                && !snapshot.is_copy()
                && !is_needed(&snapshot.tags)
        });
        OrphanedSnapshots {
            count: orphaned.clone().count(),
            gib: orphaned.map(|snapshot| i64::from(snapshot.size_gib)).sum(),
        }
    }
}

/// How many of a schedule's last runs have left a usable snapshot, of as many runs as it keeps.
pub fn runs_with_snapshot<'a>(
    schedule: &SnapshotSchedule,
    now: Timestamp,
    snapshots: impl Iterator<Item = &'a &'a Snapshot>,
) -> i32 {
    let first_run = schedule.first_kept_run(now);
    let runs: BTreeSet<Timestamp> = snapshots
        .filter(|snapshot| snapshot.is_usable() && snapshot.started >= first_run)
        .filter(|snapshot| snapshot.schedule() == Some(schedule.name))
        .map(|snapshot| schedule.latest_run(snapshot.started))
        .collect();
    // If the next run has begun, DLM may already have deleted the snapshot of the first one.
    (runs.len() as i32).min(schedule.retain_count)
}
