//! Databases as files, with gzip and with the checksum that `etcdctl` and kops put behind them.

use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::{mem, panic, thread};

use aws_lc_rs::digest::{Context, SHA256};
use etcd_data::ReadError;
use etcd_data::database::{Database, FILE_BYTES_MAX, used_bytes};
use flate2::read::MultiGzDecoder;

/// In a snapshot by `etcdctl` and in a backup of kops, the SHA-256 of the database is behind it.
const CHECKSUM_BYTES: u64 = 32;
/// The size of a database is a multiple of this. So etcd can tell whether a checksum follows.
const SECTOR_BYTES: u64 = 512;
const GZIP: [u8; 2] = [0x1f, 0x8b];
/// Formats that people pack snapshots in: where a file has which bytes, the name, and the command that unpacks it.
const PACKED: [(u64, &[u8], &str, &str); 5] = [
    (0, b"PK\x03\x04", "zip", "unzip"),
    (0, b"\x28\xb5\x2f\xfd", "zstd", "zstd -d"),
    (0, b"\xfd7zXZ", "xz", "xz -d"),
    (0, b"BZh", "bzip2", "bzip2 -d"),
    (257, b"ustar", "tar", "tar -xf"),
];
/// bbolt makes a file up to 16 MiB larger than the pages that it uses. This is twice that.
const UNUSED_BYTES_MAX: u64 = 32 << 20;

/// Opens a person's file: a snapshot by `etcdctl`, or a database. Either may be compressed with gzip, as kops does.
pub fn open(path: &Path) -> Result<Database, ReadError> {
    let file = open_regular(path)?;
    if has_at(&file, 0, &GZIP) {
        return Database::open(receive(MultiGzDecoder::new(file))?.file);
    }
    used_bytes(&file).ok_or_else(|| not_a_database(&file))?;
    if file.metadata()?.len() % SECTOR_BYTES != CHECKSUM_BYTES {
        return Database::open(file);
    }
    // The checksum takes as long as the list of keys, which nearly each command needs.
    thread::scope(|scope| {
        let verified = scope.spawn(|| Hasher::copy(&file, u64::MAX, io::sink())?.verify());
        let database = Database::open(file.try_clone()?).map(Database::with_index);
        verified.join().unwrap_or_else(|panic| panic::resume_unwind(panic))?;
        database
    })
}

/// A database in a temporary file.
pub(crate) struct Copied {
    pub file: File,
    /// In hexadecimal digits.
    pub sha256: String,
    had_checksum: bool,
}

/// Copies the database in a person's file, so that it can't change during a restore. All its pages must be there.
pub(crate) fn copy(path: &Path) -> Result<Copied, ReadError> {
    let original = open_regular(path)?;
    let copied = if has_at(&original, 0, &GZIP) { receive(MultiGzDecoder::new(original)) } else { receive(original) }?;
    if used_bytes(&copied.file) > Some(copied.file.metadata()?.len()) {
        return Err(incomplete());
    }
    Ok(copied)
}

fn open_regular(path: &Path) -> Result<File, ReadError> {
    if path.is_dir() {
        return Err(ReadError::Unreadable(directory_advice(path)));
    }
    // Opening a pipe would wait, and a database can't be read from one.
    if !path.metadata()?.is_file() {
        return Err(ReadError::Unreadable("It isn't a regular file.".into()));
    }
    Ok(File::open(path)?)
}

fn has_at(file: &File, offset: u64, mark: &[u8]) -> bool {
    let mut own = vec![0; mark.len()];
    file.read_exact_at(&mut own, offset).is_ok() && own == mark
}

fn directory_advice(directory: &Path) -> String {
    let usual = ["member/snap/db", "snap/db", "db", "etcd.backup.gz"].map(|name| directory.join(name));
    match usual.iter().find(|file| file.is_file()) {
        Some(file) => format!("It is a directory. Name this file in it: {}", file.display()),
        None => "It is a directory. Name a file: a snapshot, or member/snap/db in etcd's data directory.".to_owned(),
    }
}

/// Writes a database as `etcdctl snapshot save` does. Returns how many bytes that are.
pub fn write_snapshot(database: &Database, target: &mut File) -> io::Result<u64> {
    let file = database.file();
    let bytes = file.metadata()?.len() / SECTOR_BYTES * SECTOR_BYTES;
    let checksum = Hasher::copy(file, bytes, &mut *target)?.sectors.finish();
    target.write_all(checksum.as_ref())?;
    Ok(bytes + CHECKSUM_BYTES)
}

/// The database in `etcd.backup.gz`.
pub(crate) fn unpack_kops_backup(compressed: File) -> Result<Copied, ReadError> {
    let copied = receive(MultiGzDecoder::new(compressed))?;
    if copied.had_checksum { Ok(copied) } else { Err(incomplete()) }
}

/// Copies a database to a temporary file. If a checksum follows, this verifies it, and leaves it out.
///
/// A small file can unpack to gigabytes of zeros. So this only reads as much as the first pages say that there is.
fn receive(mut data: impl Read) -> Result<Copied, ReadError> {
    let file = tempfile::tempfile()?;
    let mut hasher = Hasher::new(&file);
    let mut copy = |bytes_max| {
        let mut target = io::BufWriter::with_capacity(1 << 20, &mut hasher);
        match io::copy(&mut (&mut data).take(bytes_max), &mut target) {
            Ok(_) => Ok(target.flush()?),
            // If the disk is full, the backup may still be good.
            Err(error) if error.raw_os_error().is_some() => Err(error.into()),
            Err(_) => Err(incomplete()),
        }
    };
    copy(1 << 20)?;
    let used = used_bytes(&file).ok_or_else(|| not_a_database(&file))?;
    copy(used.saturating_add(UNUSED_BYTES_MAX).min(FILE_BYTES_MAX))?;
    let had_checksum = !hasher.rest.is_empty();
    if had_checksum {
        hasher.verify()?;
        file.set_len(file.metadata()?.len() - CHECKSUM_BYTES)?;
    }
    let sha256 = hex::encode(hasher.sectors.finish());
    Ok(Copied { file, sha256, had_checksum })
}

fn incomplete() -> ReadError {
    ReadError::Damaged("The file is incomplete, or has a wrong checksum.".into())
}

fn not_a_database(file: &File) -> ReadError {
    ReadError::Damaged(match PACKED.iter().find(|(offset, mark, ..)| has_at(file, *offset, mark)) {
        Some((.., format, command)) => format!(
            "The file is packed with {format}. Unpack it with {command}. Then name the snapshot, or the file \
             member/snap/db."
        ),
        None => "The file isn't a database of etcd.".to_owned(),
    })
}

/// The SHA-256 of a whole file, in hexadecimal digits.
pub fn sha256(file: &File) -> io::Result<String> {
    Hasher::copy(file, u64::MAX, io::sink()).map(Hasher::finish)
}

/// Computes the SHA-256 of what is written through it.
pub struct Hasher<W> {
    target: W,
    sectors: Context,
    /// What follows the last whole sector. It isn't hashed yet, because it may be the checksum.
    rest: Vec<u8>,
}

impl<W: Write> Hasher<W> {
    pub fn new(target: W) -> Self {
        Self { target, sectors: Context::new(&SHA256), rest: Vec::new() }
    }

    /// Copies the first `bytes` of a file to `target`, and returns the hasher that has seen them.
    fn copy(mut file: &File, bytes: u64, target: W) -> io::Result<Self> {
        let mut hasher = Self::new(target);
        file.rewind()?;
        io::copy(&mut io::BufReader::with_capacity(128 << 10, file.take(bytes)), &mut hasher)?;
        Ok(hasher)
    }

    /// Checks that the data has ended with its checksum.
    fn verify(&self) -> Result<(), ReadError> {
        if self.sectors.clone().finish().as_ref() == self.rest { Ok(()) } else { Err(incomplete()) }
    }

    /// The SHA-256 of all data, in hexadecimal digits.
    pub fn finish(mut self) -> String {
        self.sectors.update(&self.rest);
        hex::encode(self.sectors.finish())
    }
}

impl<W: Write> Write for Hasher<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.target.write_all(bytes)?;
        let in_last_sector = (self.rest.len() + bytes.len()) % SECTOR_BYTES as usize;
        let (whole, rest) = bytes.split_at(bytes.len().saturating_sub(in_last_sector));
        if !whole.is_empty() {
            self.sectors.update(&mem::take(&mut self.rest));
            self.sectors.update(whole);
        }
        self.rest.extend_from_slice(rest);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.target.flush()
    }
}
