//! Copies the database of a backup to a temporary file without a name, and finds out what is in it.

use std::fs::File;
use std::io::{self, Read, Seek, Write};

use etcd_backup_aws::{Aws, s3};
use etcd_backup_core::backup::Facts;
use etcd_backup_core::error::AwsError;
use etcd_backup_core::folder::{BACKUP, Folder};
use etcd_backup_core::ids::{SnapshotId, is_valid_name};
use etcd_backup_core::state_store::version;
use etcd_data::ReadError;
use etcd_data::database::Database;
use etcd_data::volume::{VolumeInfo, copy_database};
use flate2::read::GzDecoder;
use jiff::Timestamp;
use sha2::{Digest, Sha256};
use tokio::task::spawn_blocking;

use crate::objects::Objects;
use crate::snapshot_volume::SnapshotVolume;
use crate::state_store::etcd_version;

/// In a backup of kops, the SHA-256 of the database is behind it.
const CHECKSUM_BYTES: u64 = 32;

/// A good backup, on the disk.
#[derive(Debug)]
pub struct Opened {
    /// What is remembered about it.
    pub facts: Facts,
    /// Its nodes and volumes.
    pub objects: Objects,
    /// Its database.
    pub database: Database,
}

/// Why a backup can't be opened.
#[derive(Debug)]
pub enum OpenError {
    /// AWS has refused a call, or hasn't answered.
    Aws(AwsError),
    /// The data isn't good, or the disk is full.
    Data(ReadError),
}

impl From<AwsError> for OpenError {
    fn from(error: AwsError) -> Self {
        Self::Aws(error)
    }
}

impl From<ReadError> for OpenError {
    fn from(error: ReadError) -> Self {
        Self::Data(error)
    }
}

/// Opens a snapshot that was taken at this time.
pub async fn snapshot(aws: &Aws, id: &SnapshotId, at: Timestamp) -> Result<Opened, OpenError> {
    SnapshotVolume::read(aws, id, move |volume| {
        let mut file = tempfile::tempfile()?;
        let info = copy_database(volume, &mut file)?;
        examine(file, info, at)
    })
    .await
}

/// Opens a backup of kops by its name.
pub async fn kops_backup(
    aws: &Aws,
    folder: &Folder,
    name: &str,
    at: Timestamp,
) -> Result<Opened, OpenError> {
    let info = VolumeInfo {
        etcd_version: etcd_version(aws, folder, &format!("{name}{BACKUP}")).await?,
        is_full: false,
    };
    let file = s3::download(aws, &folder.location, &format!("{name}/etcd.backup.gz")).await?;
    Ok(in_thread(move || examine(decompress(file)?, info, at)).await?)
}

/// Does work that takes long on a thread of its own. A panic becomes an error.
pub async fn in_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ReadError> + Send + 'static,
) -> Result<T, ReadError> {
    let bug =
        "It can't be read because of an error in etcd-backup. Please report it, with the log.";
    spawn_blocking(work)
        .await
        .unwrap_or_else(|_panic| Err(ReadError::Unsupported(bug.to_owned())))
}

/// Decompresses a backup of kops, and checks the checksum behind its database.
fn decompress(compressed: File) -> Result<File, ReadError> {
    let damaged = || ReadError::Damaged("The file is incomplete, or has a wrong checksum.".into());
    let mut file = tempfile::tempfile()?;
    let database_bytes = match io::copy(&mut GzDecoder::new(compressed), &mut file) {
        Ok(bytes) => bytes.saturating_sub(CHECKSUM_BYTES),
        // If the disk is full, the backup may still be good.
        Err(error) if error.raw_os_error().is_some() => return Err(error.into()),
        Err(_) => return Err(damaged()),
    };
    let mut checksum = Vec::new();
    file.seek(io::SeekFrom::Start(database_bytes))?;
    file.read_to_end(&mut checksum)?;
    file.set_len(database_bytes)?;
    if sha256(&file)? != hex::encode(checksum) {
        return Err(damaged());
    }
    Ok(file)
}

/// Reads the whole database of a backup that was taken at this time.
fn examine(file: File, info: VolumeInfo, at: Timestamp) -> Result<Opened, ReadError> {
    let (size_bytes, sha256) = (file.metadata()?.len(), sha256(&file)?);
    let database = Database::open(file)?;
    let (contents, objects) = (database.contents()?, Objects::read(&database)?);
    let short_name = |name: &String| name.strip_prefix("etcd-").unwrap_or(name).to_owned();
    let members = contents.members.iter().map(short_name);
    let facts = Facts {
        data_at: contents.renewed_at.unwrap_or(at).min(at),
        revision: contents.revision,
        kubernetes_id: contents.kubernetes_id,
        kubernetes_version: objects.kubernetes_version.clone(),
        namespaces: contents.namespaces,
        pods: contents.pods,
        members: members
            .filter(|name| is_valid_name(name))
            .take(15)
            .collect(),
        etcd_version: info.etcd_version.as_deref().and_then(version),
        size_bytes,
        is_volume_full: info.is_full,
        sha256,
    };
    Ok(Opened {
        facts,
        objects,
        database,
    })
}

/// The SHA-256 of a whole file, in hexadecimal digits.
pub fn sha256(mut file: &File) -> io::Result<String> {
    let mut hasher = Hasher::default();
    file.rewind()?;
    io::copy(
        &mut io::BufReader::with_capacity(1 << 20, file),
        &mut hasher,
    )?;
    Ok(hasher.finish())
}

/// Computes the SHA-256 of what is written to it.
#[derive(Default)]
pub struct Hasher(Sha256);

impl Hasher {
    /// The SHA-256 in hexadecimal digits.
    pub fn finish(self) -> String {
        hex::encode(self.0.finalize())
    }
}

impl Write for Hasher {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
