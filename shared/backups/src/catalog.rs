//! Lists the backups of a cluster, reads them, and remembers what was found.

use std::collections::BTreeSet;

use etcd_backup_aws::{Aws, ec2, masters};
use etcd_backup_core::backup::{Backup, Backups, Facts, Next, Source, Verdict};
use etcd_backup_core::cluster::{Snapshot, clusters};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::ids::{BackupId, ClusterName, MAIN};
use etcd_backup_core::problem::Problem;
use etcd_backup_core::settings::Settings;
use etcd_backup_core::state_store::StateStore;
use etcd_backup_core::text::shown;
use etcd_data::ReadError;

use crate::read::{self, OpenError, Opened};
use crate::records::Records;
use crate::state_store;

/// The backups of a cluster, and where they come from.
#[derive(Debug)]
pub struct Catalog<'a> {
    pub(crate) aws: &'a Aws,
    pub(crate) records: Records<'a>,
    /// The cluster's name.
    pub cluster: ClusterName,
    /// The backups whose verdicts are from this invocation.
    read_now: BTreeSet<BackupId>,
    /// The backup that was read last. There is only room on the disk for one.
    last_read: Option<(BackupId, Opened)>,
    /// The backups, and what is known about them.
    pub backups: Backups,
    /// All snapshots of the cluster.
    pub snapshots: Vec<Snapshot>,
    /// Its files in the state store.
    pub state_store: StateStore,
}

impl<'a> Catalog<'a> {
    /// Lists the backups of a cluster.
    ///
    /// # Errors
    ///
    /// Also if there is no trace of the cluster: no backup, no snapshot, no volume and no autoscaling group of masters.
    pub async fn new(
        aws: &'a Aws,
        settings: &'a Settings,
        cluster: &ClusterName,
    ) -> Result<Self, Problem> {
        let records = Records::new(aws, settings);
        let (snapshots, known, state_store) = tokio::join!(
            ec2::cluster_snapshots(aws, cluster),
            records.verdicts(cluster),
            state_store::read(aws, settings, cluster),
        );
        let (snapshots, mut backups) = (
            snapshots?,
            Backups {
                known: known?,
                ..Backups::default()
            },
        );
        let etcd = clusters(&[], &snapshots)
            .remove(cluster)
            .unwrap_or_default();
        backups.add(Backup::of_cluster(&etcd, &state_store.folders));
        if snapshots.is_empty()
            && backups.all.is_empty()
            && ec2::cluster_volumes(aws, cluster).await?.is_empty()
        {
            let with_masters = masters::clusters(aws).await.unwrap_or_default();
            if !with_masters.contains(cluster) {
                // The state store may be all that is left of the cluster.
                let not_found = Problem::ClusterNotFound(with_masters.into_iter().collect());
                return Err(state_store.failure.map_or(not_found, Problem::Aws));
            }
        }
        Ok(Self {
            aws,
            records,
            cluster: cluster.clone(),
            read_now: BTreeSet::new(),
            last_read: None,
            backups,
            snapshots,
            state_store,
        })
    }

    /// Reads backups until it is clear which of the allowed ones has the newest data. Returns the allowed ones.
    ///
    /// That one is read whatever is remembered about it. `is_allowed` also gets the id of the backup's Kubernetes cluster, if
    /// it is known.
    pub async fn read_newest(
        &mut self,
        is_allowed: impl Fn(&Backup, Option<&str>) -> bool,
    ) -> Result<Backups, AwsError> {
        loop {
            let all = &self.backups;
            let allowed = all.filter(|backup| is_allowed(backup, all.kubernetes_id(backup)));
            match allowed.newest() {
                Next::Read(backup) => self.read(backup).await?,
                Next::Take(backup, _) if !self.read_now.contains(&backup.id) => {
                    self.read(backup).await?
                }
                _ => return Ok(allowed),
            }
        }
    }

    /// Opens a backup, unless it was the last one to be read. `None` if it isn't good.
    pub async fn open(&mut self, backup: &Backup) -> Result<Option<Opened>, AwsError> {
        if !matches!(&self.last_read, Some((id, _)) if *id == backup.id) {
            self.read(backup).await?;
        }
        Ok(self.last_read.take().map(|(_, opened)| opened))
    }

    /// What is in a backup, if it is good. Only reads it if nobody has read it yet.
    pub async fn facts(&mut self, backup: &Backup) -> Result<Option<&Facts>, AwsError> {
        if !backup.is_pending && !self.backups.known.contains_key(&backup.id) {
            self.read(backup).await?;
        }
        Ok(self.backups.facts(backup))
    }

    /// Reads a backup, and remembers the verdict.
    ///
    /// # Errors
    ///
    /// After a temporary failure of EBS, such as throttling. A missing permission is a verdict.
    async fn read(&mut self, backup: &Backup) -> Result<(), AwsError> {
        // This makes room on the disk.
        self.last_read = None;
        let verdict = match self.fetch(backup).await {
            Ok(opened) => {
                let facts = opened.facts.clone();
                self.last_read = Some((backup.id.clone(), opened));
                Verdict::Good(facts)
            }
            Err(OpenError::Data(ReadError::Damaged(reason))) => Verdict::Damaged(shown(&reason)),
            Err(OpenError::Data(error)) => Verdict::Unreadable(shown(&error.to_string())),
            Err(OpenError::Aws(error))
                if error.is_transient && backup.source == Source::StateStore =>
            {
                // If S3 is down, there are still the snapshots.
                self.backups
                    .all
                    .retain(|other| other.source != Source::StateStore || other.id == backup.id);
                Verdict::Unreadable(self.state_store.failure.insert(error).to_string())
            }
            Err(OpenError::Aws(error)) if error.is_transient => return Err(error),
            Err(OpenError::Aws(error)) => Verdict::Unreadable(error.to_string()),
        };
        tracing::info!(backup = %backup.id, is_good = self.last_read.is_some(), "backup read");
        self.read_now.insert(backup.id.clone());
        self.remember(&backup.id, verdict).await
    }

    async fn fetch(&self, backup: &Backup) -> Result<Opened, OpenError> {
        match (&backup.id, self.state_store.folder(&MAIN.into())) {
            (BackupId::Snapshot(id), _) => read::snapshot(self.aws, id, backup.at).await,
            (BackupId::Kops(name), Some(folder)) => {
                read::kops_backup(self.aws, folder, name, backup.at).await
            }
            _ => {
                let unknown = || AwsError::lasting("s3:GetObject", "the state store is unknown");
                Err(self
                    .state_store
                    .failure
                    .clone()
                    .unwrap_or_else(unknown)
                    .into())
            }
        }
    }

    /// Remembers a verdict, and forgets those of backups that no longer exist.
    async fn remember(&mut self, read: &BackupId, verdict: Verdict) -> Result<(), AwsError> {
        let Backups { all, known } = &mut self.backups;
        let listed: BTreeSet<&BackupId> = all.iter().map(|backup| &backup.id).collect();
        let is_listing_complete = self.state_store.failure.is_none();
        // What can't be read now may be readable later. If it was good before, it must not be chosen again.
        let is_final = !matches!(verdict, Verdict::Unreadable(_));
        let outdated = known.extract_if(.., |id, _| {
            if id == read {
                !is_final
            } else {
                is_listing_complete && !listed.contains(id)
            }
        });
        let outdated: Vec<BackupId> = outdated.map(|(id, _)| id).collect();
        let found = is_final.then_some((read, &verdict));
        self.records
            .remember(&self.cluster, found, &outdated)
            .await?;
        known.insert(read.clone(), verdict);
        Ok(())
    }
}
