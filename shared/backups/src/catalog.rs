//! Lists the backups of a cluster, reads them, and remembers what was found.

use std::collections::BTreeSet;

use etcd_backup_aws::{Aws, ec2, masters};
use etcd_backup_core::backup::{Backup, Backups, Facts, Next, Source, Verdict};
use etcd_backup_core::cluster::{Snapshot, clusters};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::ids::{BackupId, ClusterName, MAIN, MemberKey};
use etcd_backup_core::problem::Problem;
use etcd_backup_core::settings::Settings;
use etcd_backup_core::state_store::StateStore;
use etcd_backup_core::text::shown;
use etcd_data::ReadError;

use crate::read::{self, OpenError, Opened};
use crate::records::Records;
use crate::replay::Replay;
use crate::state_store;

/// A database that is larger than this isn't kept on the disk while another one is read.
const KEPT_BYTES_MAX: u64 = 1 << 30;

/// The backups of a cluster, and where they come from.
#[derive(Debug)]
pub struct Catalog<'a> {
    pub(crate) aws: &'a Aws,
    pub(crate) records: Records<'a>,
    /// Whether this runs in the command, and not in a Lambda function.
    pub(crate) is_local: bool,
    /// The cluster's name.
    pub cluster: ClusterName,
    /// Of the backups that were read, the one that is most likely to be opened next.
    pub(crate) kept: Option<(Backup, Opened)>,
    /// The backups, and what is known about them.
    pub backups: Backups,
    /// Whether `main` still has a volume.
    pub has_volumes: bool,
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
        let (volumes, snapshots, known, state_store) = tokio::join!(
            ec2::cluster_volumes(aws, cluster),
            ec2::cluster_snapshots(aws, cluster),
            records.verdicts(cluster),
            state_store::read(aws, settings, cluster),
        );
        let (volumes, snapshots) = (volumes?, snapshots?);
        let etcd = clusters(&volumes, &snapshots)
            .remove(cluster)
            .unwrap_or_default();
        let has_volumes = etcd.volumes.keys().any(MemberKey::is_main);
        let mut backups = Backups {
            known: known?,
            volumes_restored_at: etcd.restored_at(),
            ..Backups::default()
        };
        backups.add(Backup::of_cluster(&etcd, &state_store.folders));
        if snapshots.is_empty() && backups.all.is_empty() && volumes.is_empty() {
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
            is_local: settings.is_local(),
            cluster: cluster.clone(),
            kept: None,
            has_volumes,
            backups,
            snapshots,
            state_store,
        })
    }

    /// Reads backups until it is clear which of the allowed ones has the newest data. Returns the allowed ones.
    ///
    /// `is_allowed` also gets what is in the backup, if that is known.
    pub async fn read_newest(
        &mut self,
        is_allowed: impl Fn(&Backup, Option<&Facts>) -> bool,
    ) -> Result<Backups, Problem> {
        loop {
            let all = &self.backups;
            let allowed = all.filter(|backup| is_allowed(backup, all.facts(backup)));
            match allowed.newest() {
                Next::Read(backup) => self.read(backup).await?,
                _ => return Ok(allowed),
            }
        }
    }

    /// Opens a backup, whatever is remembered about it. `None` if it isn't good.
    pub async fn open(&mut self, backup: &Backup) -> Result<Option<Opened>, Problem> {
        let opened = self.open_stored(backup.base()).await?;
        let (
            Source::Replay {
                base,
                log,
                revision,
            },
            Some(of_base),
        ) = (&backup.source, &opened)
        else {
            return Ok(opened);
        };
        match Replay::read(self, base, of_base, log).await {
            Ok(replay) if replay.history.revisions().contains(revision) => {
                drop(opened);
                replay
                    .open(*revision)
                    .await
                    .map(Some)
                    .map_err(|error| self.disk_problem(error))
            }
            Err(OpenError::Aws(error)) if error.is_transient => Err(error.into()),
            Err(OpenError::Data(error @ ReadError::DiskFull)) => Err(self.disk_problem(error)),
            _ => Ok(None),
        }
    }

    async fn open_stored(&mut self, backup: &Backup) -> Result<Option<Opened>, Problem> {
        if self
            .kept
            .as_ref()
            .is_none_or(|(kept, _)| kept.id != backup.id)
        {
            self.kept = None;
            self.read(backup).await?;
        }
        Ok(self.kept.take().map(|(_, opened)| opened))
    }

    /// What is in a backup, if it is good. Only reads it if nobody has read it yet.
    pub async fn facts(&mut self, backup: &Backup) -> Result<Option<&Facts>, Problem> {
        if !backup.is_pending && !self.backups.known.contains_key(&backup.id) {
            self.read(backup).await?;
        }
        Ok(self.backups.facts(backup))
    }

    /// Reads a backup, and remembers the verdict.
    ///
    /// # Errors
    ///
    /// After a temporary failure of EBS, such as throttling, and if our own disk fails. A missing permission is a verdict.
    async fn read(&mut self, backup: &Backup) -> Result<(), Problem> {
        self.kept
            .take_if(|(_, kept)| kept.facts.size_bytes > KEPT_BYTES_MAX);
        let mut fetched = self.fetch(backup).await;
        if matches!(fetched, Err(OpenError::Data(ReadError::DiskFull)))
            && self.kept.take().is_some()
        {
            fetched = self.fetch(backup).await;
        }
        let verdict = match fetched {
            Ok(opened) => {
                let facts = opened.facts.clone();
                let is_better = |(kept, other): &(Backup, Opened)| {
                    (facts.revision, backup.at) > (other.facts.revision, kept.at)
                };
                if self.kept.as_ref().is_none_or(is_better) {
                    self.kept = Some((backup.clone(), opened));
                }
                Verdict::Good(facts)
            }
            Err(OpenError::Data(ReadError::Damaged(reason))) => Verdict::Damaged(shown(&reason)),
            Err(OpenError::Data(ReadError::Unsupported(reason))) => {
                Verdict::Unreadable(shown(&reason))
            }
            Err(OpenError::Data(error)) => return Err(self.disk_problem(error)),
            Err(OpenError::Aws(error))
                if error.is_transient && backup.source == Source::StateStore =>
            {
                // If S3 is down, there are still the snapshots.
                self.backups
                    .all
                    .retain(|other| other.source != Source::StateStore || other.id == backup.id);
                Verdict::Unreadable(self.state_store.failure.insert(error).to_string())
            }
            Err(OpenError::Aws(error)) if error.is_transient => return Err(error.into()),
            Err(OpenError::Aws(error)) => Verdict::Unreadable(error.to_string()),
        };
        tracing::info!(backup = %backup.id, is_good = matches!(verdict, Verdict::Good(_)), "backup read");
        Ok(self.remember(&backup.id, verdict).await?)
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
        let Backups { all, known, .. } = &mut self.backups;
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
