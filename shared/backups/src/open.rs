//! Copies the database of a backup to a temporary file without a name, and finds out what is in it.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use etcd_backup_aws::{Aws, s3};
use etcd_backup_core::backup::{Backup, BackupMetadata, BackupSource, Fault};
use etcd_backup_core::cluster::CLOCK_SKEW_MAX;
use etcd_backup_core::ids::{BackupId, SnapshotId, is_valid_name};
use etcd_backup_core::state_store::{BACKUP, BACKUP_DATA, BackupStore, minor_version, version};
use etcd_backup_kubernetes::contents::Contents;
use etcd_backup_kubernetes::object::{Unreadable, check};
use etcd_data::database::{Database, Summary};
use etcd_data::volume::{VolumeInfo, copy_database};
use etcd_data::{ReadError, trashcan};
use jiff::Timestamp;

use crate::ebs_reader::EbsReader;
use crate::error::{OpenError, run_blocking};
use crate::file::{self, Hasher, unpack_kops_backup};
use crate::state_store::etcd_version;

/// The key of the namespace that each Kubernetes cluster has.
pub(crate) const KUBE_SYSTEM: &[u8] = b"/registry/namespaces/kube-system";

/// A good backup, on the disk.
#[derive(Debug)]
pub struct OpenBackup {
    pub backup: Backup,
    /// What is remembered about it.
    pub metadata: BackupMetadata,
    /// Its nodes and volumes.
    pub contents: Contents,
    /// The file is gone when the last clone is dropped.
    pub database: Arc<Database>,
}

/// The database of a snapshot in a temporary file, before it is examined.
#[derive(Debug)]
pub(crate) struct SnapshotCopy {
    pub file: File,
    pub info: VolumeInfo,
}

impl SnapshotCopy {
    pub(crate) async fn open(self, backup: Backup) -> Result<OpenBackup, OpenError> {
        let opened = run_blocking(move || {
            let sha256 = file::sha256(&self.file)?;
            examine(backup, self.file, sha256, self.info)
        });
        Ok(opened.await?)
    }
}

/// Opens the current database of a snapshot, or the one in its trashcan that the backup's id names.
pub(crate) async fn snapshot(aws: &Aws, id: &SnapshotId, backup: Backup) -> Result<OpenBackup, OpenError> {
    EbsReader::read(aws, id, move |volume| {
        let file = tempfile::tempfile()?;
        let mut hasher = Hasher::new(&file);
        let BackupId::Trashcan(_, token) = &backup.id else {
            let info = copy_database(volume, &mut hasher)?;
            let sha256 = hasher.finish();
            return examine(backup, file, sha256, info);
        };
        let (info, modified) = trashcan::copy_database(volume, token, &mut hasher)?;
        let sha256 = hasher.finish();
        let mut opened = examine(Backup { at: backup.listed().at, ..backup }, file, sha256, info)?;
        opened.metadata.etcd_version = opened.database.summary()?.etcd_version;
        // If all objects are encrypted, only the file has a time.
        let of_file = Timestamp::constant(modified.into(), 0).min(opened.backup.at);
        opened.metadata.data_at = opened.contents.written_at.unwrap_or(of_file);
        opened.backup.at = opened.metadata.data_at;
        Ok(opened)
    })
    .await
}

pub(crate) async fn kops_backup(aws: &Aws, store: &BackupStore, backup: Backup) -> Result<OpenBackup, OpenError> {
    let name = &backup.id;
    let info = VolumeInfo {
        etcd_version: etcd_version(aws, store, &format!("{name}{BACKUP}")).await?,
        ..VolumeInfo::default()
    };
    let file = s3::download(aws, &store.location, &format!("{name}{BACKUP_DATA}")).await?;
    let opened = run_blocking(move || {
        let copied = unpack_kops_backup(file?)?;
        examine(backup, copied.file, copied.sha256, info)
    });
    Ok(opened.await?)
}

/// Opens a person's file. Its modification time is only used if the data has no timestamp, because copying changes it.
pub(crate) fn local_file(path: &str) -> Result<OpenBackup, ReadError> {
    let now = Timestamp::now();
    let backup = Backup {
        id: BackupId::File(path.into()),
        at: now,
        source: BackupSource::File,
        member: None,
        is_pending: false,
    };
    let path = Path::new(path);
    let copied = file::copy(path)?;
    let mut opened = examine(backup, copied.file, copied.sha256, VolumeInfo::default())?;
    opened.metadata.etcd_version = opened.database.summary()?.etcd_version;
    if opened.contents.written_at.is_none() {
        opened.metadata.data_at = Timestamp::try_from(path.metadata()?.modified()?).unwrap_or(now).min(now);
    }
    opened.backup.at = opened.metadata.data_at;
    Ok(opened)
}

/// Reads the whole database of a backup.
pub(crate) fn examine(backup: Backup, file: File, sha256: String, info: VolumeInfo) -> Result<OpenBackup, ReadError> {
    let size_bytes = file.metadata()?.len();
    let database = Arc::new(Database::open(file)?);
    let at = backup.at;
    let summary = database.summary()?;
    let mut broken = 0;
    let contents = Contents::read(&database, at + CLOCK_SKEW_MAX, |_, stored| {
        broken += usize::from(check(stored) == Err(Unreadable::Broken));
    })?;
    if !contents.has_kubernetes {
        return Err(ReadError::NoKubernetes(summary.member_ids));
    }
    let short_name = |name: &String| name.strip_prefix("etcd-").unwrap_or(name).to_owned();
    let members = summary.members.iter().map(short_name);
    let key_names = contents.encryption_keys.iter().cloned();
    let mut metadata = BackupMetadata {
        data_at: contents.written_at.unwrap_or(at),
        has_leases: contents.has_leases,
        has_dead_leases: false,
        keys: contents.keys,
        fault: alarm(&summary, &info).or((broken > 0).then_some(Fault::BrokenObjects(broken))),
        encryption_keys: key_names.filter(|name| is_valid_name(name)).collect(),
        member_ids: summary.member_ids.clone(),
        revision: summary.revision,
        kubernetes_id: contents.kubernetes_id.clone(),
        installed_at_revision: if contents.kubernetes_id.is_none() { database.created_at(KUBE_SYSTEM)? } else { None },
        kubernetes_version: kubernetes_version(&contents),
        namespaces: contents.namespaces,
        pods: contents.pods,
        secrets: contents.secrets,
        members: members.filter(|name| is_valid_name(name)).collect(),
        etcd_version: info.etcd_version.as_deref().and_then(version),
        size_bytes,
        is_volume_full: info.is_full,
        has_nospace_alarm: summary.has_nospace_alarm,
        has_corrupt_alarm: !summary.corrupt_ids.is_empty(),
        sha256,
    };
    // Data that this project has restored is no older than its restore.
    let restored_at = metadata.restored_at().unwrap_or_default();
    metadata.data_at = metadata.data_at.max(restored_at).min(at);
    Ok(OpenBackup { backup, metadata, contents, database })
}

/// The alarm `CORRUPT` is in the copies of all members, but only the one that it names is wrong.
fn alarm(summary: &Summary, info: &VolumeInfo) -> Option<Fault> {
    match info.member_id {
        _ if summary.corrupt_ids.is_empty() => None,
        Some(own) if summary.corrupt_ids.contains(&own) => Some(Fault::Corrupt),
        Some(_) if !summary.corrupt_ids.contains(&0) => None,
        _ => Some(Fault::MaybeCorrupt),
    }
}

/// The version of the control-plane nodes' kubelets. During an upgrade, this is the lowest one.
pub fn kubernetes_version(contents: &Contents) -> Option<String> {
    contents
        .control_plane_versions
        .iter()
        .rev()
        .filter_map(|text| version(text))
        .min_by_key(|version| minor_version(version))
}
