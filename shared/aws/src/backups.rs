//! Lists the backups of a cluster, reads them, and remembers what was found.
//!
//! It never logs or stores a key or a value from etcd.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek};
use std::sync::Arc;

use etcd_backup_core::backup::{Backup, Backups, Facts, Next, Source, Verdict};
use etcd_backup_core::cluster::{Snapshot, clusters};
use etcd_backup_core::error::{AwsError, Error};
use etcd_backup_core::ids::{BackupId, ClusterName, EtcdClusterName, MAIN};
use etcd_backup_core::settings::Settings;
use etcd_backup_core::state_store::Folder;
use etcd_data::ReadError;
use etcd_data::database::Database;
use etcd_data::volume::{Member, copy_database};
use flate2::read::GzDecoder;
use jiff::Timestamp;
use sha2::{Digest, Sha256};
use tokio::task::spawn_blocking;

use crate::error::lasting_error;
use crate::snapshot_volume::SnapshotVolume;
use crate::{Aws, dynamodb, ec2, s3};

/// etcd's quota unless configured otherwise.
const QUOTA_BYTES: u64 = 2 << 30;
/// In a backup of kops, the SHA-256 of the database is behind it.
const CHECKSUM_BYTES: u64 = 32;
/// The etcd clusters that kops can create.
const ETCD_CLUSTERS: [&str; 4] = [MAIN, "events", "cilium", "leases"];

/// The backups of a cluster, and where they come from.
#[derive(Debug)]
pub struct Listing<'a> {
    aws: &'a Aws,
    settings: &'a Settings,
    cluster: ClusterName,
    /// The backups whose verdicts are from this invocation.
    read_now: Vec<BackupId>,
    /// The database of the backup that was read last.
    last_read: Option<(BackupId, Database)>,
    pub backups: Backups,
    /// All snapshots of the cluster.
    pub snapshots: Vec<Snapshot>,
    /// The folders of its etcd clusters in the state store. Only that of `main` may be empty.
    pub folders: Vec<Folder>,
    /// Why the state store can't be read.
    pub failure: Option<AwsError>,
}

impl<'a> Listing<'a> {
    /// Lists the backups of a cluster.
    ///
    /// # Errors
    ///
    /// If there is no trace of the cluster: no backup, no snapshot and no volume.
    pub async fn new(
        aws: &'a Aws,
        settings: &'a Settings,
        cluster: &ClusterName,
    ) -> Result<Self, Error> {
        let etcd_clusters = ETCD_CLUSTERS.map(EtcdClusterName::from).into();
        let (snapshots, folders) = tokio::join!(
            ec2::cluster_snapshots(aws, cluster),
            s3::folders(aws, &settings.state_stores, cluster, &etcd_clusters),
        );
        let failure = folders.as_ref().err().cloned();
        let (snapshots, mut folders) = (snapshots?, folders.unwrap_or_default());
        folders.retain(|folder| folder.exists() || folder.is_main());
        let etcd = clusters(&[], &snapshots).remove(cluster);
        let mut backups = Backups::default();
        backups.add(Backup::of_cluster(&etcd.unwrap_or_default(), &folders));
        if let Some(table) = &settings.restores_table {
            backups.known = dynamodb::known_backups(aws, table, cluster).await?;
        }
        let has_backup = !snapshots.is_empty() || !backups.all.is_empty();
        if !has_backup && ec2::cluster_volumes(aws, cluster).await?.is_empty() {
            // The state store may be all that is left of the cluster.
            return Err(failure.map_or_else(|| Error::cluster_not_found(cluster), Error::from));
        }
        Ok(Self {
            aws,
            settings,
            cluster: cluster.clone(),
            read_now: Vec::new(),
            last_read: None,
            backups,
            snapshots,
            folders,
            failure,
        })
    }

    /// A line for the end of a message if the state store can't be read. Otherwise it is empty.
    pub fn failure_note(&self) -> String {
        let note = |error| format!("\nThe backups of kops can't be read, because {error}");
        self.failure.as_ref().map_or_else(String::new, note)
    }

    pub fn main_folder(&self) -> Option<&Folder> {
        self.folders.iter().find(|folder| folder.is_main())
    }

    /// Reads backups until it is clear which of the allowed ones has the newest data. Returns the allowed ones.
    ///
    /// `is_allowed` also gets the id of the backup's Kubernetes cluster, if it is known.
    pub async fn read_newest(
        &mut self,
        is_allowed: impl Fn(&Backup, Option<&str>) -> bool,
    ) -> Result<Backups, AwsError> {
        loop {
            let all = &self.backups;
            let allowed = all.filter(|backup| is_allowed(backup, all.kubernetes_id(backup)));
            match allowed.newest(Timestamp::now()) {
                Next::Read(backup) => self.read(backup).await?,
                // What makes another backup unreadable may have happened since this one was read.
                Next::Take(backup, _)
                    if allowed.has_unreadable() && !self.read_now.contains(&backup.id) =>
                {
                    self.read(backup).await?
                }
                _ => return Ok(allowed),
            }
        }
    }

    /// The database of a backup. `None` if the backup isn't good.
    pub async fn database(&mut self, backup: &Backup) -> Result<Option<Database>, AwsError> {
        if !matches!(&self.last_read, Some((id, _)) if *id == backup.id) {
            self.read(backup).await?;
        }
        Ok(self.last_read.take().map(|(_, database)| database))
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
    /// After a temporary failure, such as throttling. A missing permission is a verdict.
    async fn read(&mut self, backup: &Backup) -> Result<(), AwsError> {
        // This makes room on the disk.
        self.last_read = None;
        let verdict = match read_database(self, backup).await {
            Ok(Ok((facts, database))) => {
                self.last_read = Some((backup.id.clone(), database));
                Verdict::Good(facts)
            }
            Ok(Err(ReadError::Damaged(reason))) => Verdict::Damaged(reason),
            Ok(Err(error)) => Verdict::Unreadable(error.to_string()),
            Err(error) if error.is_transient => return Err(error),
            Err(error) => Verdict::Unreadable(error.to_string()),
        };
        tracing::info!(backup = %backup.id, is_good = self.last_read.is_some(), "backup read");
        let Backups { all, known, .. } = &mut self.backups;
        // What can't be read now may be readable later. If it was good before, it must not be chosen again.
        let is_final = !matches!(verdict, Verdict::Unreadable(_));
        let outdated = known.extract_if(.., |id, _| {
            let is_gone = self.failure.is_none() && !all.iter().any(|other| other.id == *id);
            if *id == backup.id { !is_final } else { is_gone }
        });
        let outdated: Vec<BackupId> = outdated.map(|(id, _)| id).collect();
        if let Some(table) = &self.settings.restores_table {
            let found = is_final.then_some((&backup.id, &verdict));
            dynamodb::remember(self.aws, table, &self.cluster, found, &outdated).await?;
        }
        self.read_now.push(backup.id.clone());
        known.insert(backup.id.clone(), verdict);
        Ok(())
    }
}

/// Copies the database of a backup to the disk, and reads it. The outer error is about AWS, the inner one about the data.
async fn read_database(
    listing: &Listing<'_>,
    backup: &Backup,
) -> Result<Result<(Facts, Database), ReadError>, AwsError> {
    let (aws, id, at, caller) = (listing.aws, &backup.id, backup.at, Arc::new(()));
    let reading = match &backup.source {
        Source::StateStore => {
            let Some(folder) = listing.main_folder() else {
                let unknown = || lasting_error("s3:GetObject", "no state store is configured");
                return Err(listing.failure.clone().unwrap_or_else(unknown));
            };
            let meta = format!("{id}/_etcd_backup.meta");
            let member = Member {
                etcd_version: s3::etcd_version(aws, folder, &meta).await?,
                is_full: false,
            };
            let file = s3::download(aws, folder, &format!("{id}/etcd.backup.gz")).await?;
            spawn_blocking(move || Ok(decompress(file).and_then(|file| examine(file, member, at))))
        }
        Source::Volume(_) => {
            let volume = SnapshotVolume::open(aws, id.as_str().into(), &caller).await?;
            spawn_blocking(move || {
                let read = || {
                    let mut file = tempfile::tempfile()?;
                    let member = copy_database(&volume, &mut file)?;
                    examine(file, member, at)
                };
                let read = read();
                volume.failure.into_inner().map_or(Ok(read), Err)
            })
        }
    };
    reading.await.unwrap_or_else(|_panic| {
        let message = "It can't be read because of an error in etcd-backup. Please report it, with the function's log.";
        Ok(Err(ReadError::Unsupported(message.to_owned())))
    })
}

/// Decompresses a backup of kops, and checks the checksum behind its database.
fn decompress(compressed: File) -> Result<File, ReadError> {
    let damaged = || ReadError::Damaged("The file is incomplete, or has a wrong checksum.".into());
    let mut file = tempfile::tempfile()?;
    let database_bytes = match io::copy(&mut GzDecoder::new(compressed), &mut file) {
        Ok(bytes) => bytes.saturating_sub(CHECKSUM_BYTES),
        // If the function's disk is full, the backup may still be good.
        Err(error) if error.raw_os_error().is_some() => return Err(error.into()),
        Err(_) => return Err(damaged()),
    };
    file.rewind()?;
    let mut hasher = Sha256::new();
    let mut database = BufReader::with_capacity(1 << 20, (&file).take(database_bytes));
    while let bytes @ [_, ..] = database.fill_buf()? {
        hasher.update(bytes);
        let read = bytes.len();
        database.consume(read);
    }
    let mut checksum = Vec::new();
    file.read_to_end(&mut checksum)?;
    if hasher.finalize()[..] != checksum[..] {
        return Err(damaged());
    }
    file.set_len(database_bytes)?;
    Ok(file)
}

/// Reads the whole database of a backup that was taken at this time.
fn examine(file: File, member: Member, at: Timestamp) -> Result<(Facts, Database), ReadError> {
    let warnings = warnings(file.metadata()?.len(), &member);
    let database = Database::open(file)?;
    let contents = database.contents()?;
    let data_at = contents.renewed_at.unwrap_or(at).min(at);
    let is_same_day = data_at.strftime("%F").to_string() == at.strftime("%F").to_string();
    let time = data_at.strftime(if is_same_day { "%H:%M" } else { "%F %H:%M" });
    let (namespaces, pods) = (contents.namespaces, contents.pods);
    let short_name = |name: &String| name.strip_prefix("etcd-").unwrap_or(name).to_owned();
    let facts = Facts {
        data_at,
        revision: contents.revision,
        kubernetes_id: contents.kubernetes_id,
        contents: format!("{namespaces} namespaces, {pods} pods, data of {time}"),
        members: contents.members.iter().map(short_name).collect(),
        warnings,
        etcd_version: member.etcd_version,
    };
    Ok((facts, database))
}

/// Problems of the running etcd.
fn warnings(size_bytes: u64, member: &Member) -> Vec<String> {
    let mut warnings = Vec::new();
    if size_bytes > QUOTA_BYTES / 10 * 8 {
        let percent = size_bytes * 100 / QUOTA_BYTES;
        warnings.push(format!(
            "The database uses {percent} % of etcd's default quota of 2 GiB. At the quota, etcd refuses all changes. See \
             \"Free space in etcd\" in the documentation."
        ));
    }
    if member.is_full {
        warnings.push(
            "The volume is full, so etcd stops at its next change. Enlarge the volume.".to_owned(),
        );
    }
    if let Some(version @ ("3.5.0" | "3.5.1" | "3.5.2")) = member.etcd_version.as_deref() {
        warnings.push(format!(
            "etcd {version} can lose changes in a crash (etcd's issue 13766). Upgrade etcd."
        ));
    }
    warnings
}
