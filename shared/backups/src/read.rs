//! Copies the database of a backup to a temporary file without a name, and finds out what is in it.

use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use etcd_backup_aws::{Aws, s3};
use etcd_backup_core::backup::{CLOCK_SKEW_MAX, Facts, Fault};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::folder::{BACKUP, Folder};
use etcd_backup_core::ids::{SnapshotId, is_valid_name};
use etcd_backup_core::state_store::version;
use etcd_backup_kubernetes::contents::Contents;
use etcd_backup_kubernetes::object::{Unreadable, check};
use etcd_data::ReadError;
use etcd_data::database::{Database, FILE_BYTES_MAX, Summary, begins_like_database};
use etcd_data::volume::{VolumeInfo, copy_database};
use flate2::read::GzDecoder;
use jiff::Timestamp;
use sha2::{Digest, Sha256};
use tokio::task::spawn_blocking;

use crate::objects::Objects;
use crate::snapshot_volume::SnapshotVolume;
use crate::state_store::etcd_version;

/// In a snapshot by `etcdctl` and in a backup of kops, the SHA-256 of the database is behind it.
const CHECKSUM_BYTES: u64 = 32;
/// The size of a database is a multiple of this. So etcd can tell whether a checksum follows.
const SECTOR_BYTES: u64 = 512;
const GZIP: [u8; 2] = [0x1f, 0x8b];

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
        ..VolumeInfo::default()
    };
    let file = s3::download(aws, &folder.location, &format!("{name}/etcd.backup.gz")).await?;
    Ok(in_thread(move || examine(unpack_kops_backup(file?)?, info, at)).await?)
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

/// Opens a person's file: a snapshot by `etcdctl`, or a database. Either may be compressed with gzip, as kops does.
pub fn file(path: &Path) -> Result<Database, ReadError> {
    // Opening a pipe would wait, and a database can't be read from one.
    if !path.metadata()?.is_file() {
        return Err(ReadError::Unreadable("It isn't a regular file.".into()));
    }
    let (mut file, mut start) = (File::open(path)?, [0; 2]);
    if file.read_exact_at(&mut start, 0).is_ok() && start == GZIP {
        file = decompress(file)?;
    }
    if !begins_like_database(&file) {
        return Err(not_a_database());
    }
    if file.metadata()?.len() % SECTOR_BYTES == CHECKSUM_BYTES {
        verify_checksum(&file)?;
    }
    Database::open(file)
}

/// Writes a database as `etcdctl snapshot save` does.
pub fn write_snapshot(database: &Database, target: &mut File) -> io::Result<()> {
    let mut file = database.file();
    let bytes = file.metadata()?.len() / SECTOR_BYTES * SECTOR_BYTES;
    let checksum = sha256_of_start(file, bytes)?;
    file.rewind()?;
    io::copy(&mut file.take(bytes), target)?;
    target.write_all(&checksum)?;
    target.sync_all()
}

fn unpack_kops_backup(compressed: File) -> Result<File, ReadError> {
    let file = decompress(compressed)?;
    file.set_len(verify_checksum(&file)?)?;
    Ok(file)
}

/// A small file can have gigabytes of zeros. So this stops early unless the data begins like a database.
fn decompress(compressed: File) -> Result<File, ReadError> {
    let (mut data, file) = (GzDecoder::new(compressed), tempfile::tempfile()?);
    let mut copy = |bytes_max| {
        let mut target = io::BufWriter::with_capacity(1 << 20, &file);
        match io::copy(&mut (&mut data).take(bytes_max), &mut target) {
            Ok(_) => Ok(target.flush()?),
            // If the disk is full, the backup may still be good.
            Err(error) if error.raw_os_error().is_some() => Err(error.into()),
            Err(_) => Err(incomplete()),
        }
    };
    copy(1 << 20)?;
    if !begins_like_database(&file) {
        return Err(not_a_database());
    }
    copy(FILE_BYTES_MAX)?;
    Ok(file)
}

/// Checks the checksum behind a database. Returns the size of the database in bytes.
fn verify_checksum(file: &File) -> Result<u64, ReadError> {
    let bytes = file.metadata()?.len().saturating_sub(CHECKSUM_BYTES);
    let mut checksum = [0; CHECKSUM_BYTES as usize];
    file.read_exact_at(&mut checksum, bytes)?;
    if sha256_of_start(file, bytes)? != checksum {
        return Err(incomplete());
    }
    Ok(bytes)
}

fn incomplete() -> ReadError {
    ReadError::Damaged("The file is incomplete, or has a wrong checksum.".into())
}

fn not_a_database() -> ReadError {
    ReadError::Damaged("The file isn't a database of etcd.".into())
}

/// Reads the whole database of a backup that was taken at this time.
pub(crate) fn examine(file: File, info: VolumeInfo, at: Timestamp) -> Result<Opened, ReadError> {
    let (size_bytes, sha256) = (file.metadata()?.len(), sha256(&file)?);
    let database = Database::open(file)?;
    let (summary, mut broken) = (database.summary()?, 0);
    let contents = Contents::read(&database, at + CLOCK_SKEW_MAX, |_, stored| {
        broken += usize::from(check(stored) == Err(Unreadable::Broken));
    })?;
    if !contents.has_kubernetes {
        let message = "Kubernetes isn't in the database: it has no namespace kube-system.";
        return Err(ReadError::Damaged(message.to_owned()));
    }
    let objects = Objects::new(&contents);
    let short_name = |name: &String| name.strip_prefix("etcd-").unwrap_or(name).to_owned();
    let members = summary.members.iter().map(short_name);
    let mut facts = Facts {
        data_at: contents.written_at.unwrap_or(at),
        has_leases: contents.has_leases,
        keys: contents.keys,
        fault: alarm(&summary, &info).or((broken > 0).then_some(Fault::BrokenObjects(broken))),
        encryption_keys: contents
            .encryption_keys
            .into_iter()
            .filter(|name| is_valid_name(name))
            .collect(),
        member_ids: summary.member_ids.clone(),
        revision: summary.revision,
        kubernetes_id: contents.kubernetes_id,
        kubernetes_version: objects.kubernetes_version.clone(),
        namespaces: contents.namespaces,
        pods: contents.pods,
        secrets: contents.secrets,
        members: members.filter(|name| is_valid_name(name)).collect(),
        etcd_version: info.etcd_version.as_deref().and_then(version),
        size_bytes,
        is_volume_full: info.is_full,
        sha256,
    };
    // Data that this project has restored is no older than its restore.
    facts.data_at = facts
        .data_at
        .max(facts.restored_at().unwrap_or_default())
        .min(at);
    Ok(Opened {
        facts,
        objects,
        database,
    })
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

/// The SHA-256 of a whole file, in hexadecimal digits.
pub fn sha256(file: &File) -> io::Result<String> {
    sha256_of_start(file, u64::MAX).map(hex::encode)
}

fn sha256_of_start(mut file: &File, bytes: u64) -> io::Result<[u8; 32]> {
    let mut hasher = Hasher::default();
    file.rewind()?;
    io::copy(
        &mut io::BufReader::with_capacity(1 << 20, file.take(bytes)),
        &mut hasher,
    )?;
    Ok(hasher.0.finalize().into())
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
