//! The disk for temporary files. A restore needs room on it for the backup, and for the database that it writes.

use std::env;
use std::fs::File;
use std::io;

use etcd_backup_core::problem::{Problem, SmallDisk};
use etcd_backup_kubernetes::key::is_restored;
use etcd_data::ReadError;
use etcd_data::database::written_bytes;

use crate::catalog::Catalog;
use crate::read::{Opened, in_thread};

/// For the empty database of the other etcd clusters, and for the filesystem's own structures.
const RESERVE_BYTES: u64 = 1 << 20;
/// A written database is never this many times as large as its source, however badly its values fit into pages.
const GROWTH_MAX: u64 = 4;

impl Catalog<'_> {
    /// Checks that the new database fits on the disk beside the backup, which is on it already.
    pub async fn check_room(&self, opened: Opened) -> Result<Opened, Problem> {
        let measured = in_thread(move || {
            let (own, free) = (opened.facts.size_bytes, free_bytes(opened.database.file())?);
            if free > own * GROWTH_MAX + RESERVE_BYTES {
                return Ok((opened, None));
            }
            let new = written_bytes(&opened.database, &is_restored)? + RESERVE_BYTES;
            Ok((opened, (new > free).then_some((own + new, own + free))))
        });
        match measured.await.map_err(|error| self.disk_problem(error))? {
            (opened, None) => Ok(opened),
            (_, bytes) => Err(self.too_small(bytes)),
        }
    }

    /// The problem if a temporary file can't be created, written or read. That says nothing about any backup.
    pub fn disk_problem(&self, error: ReadError) -> Problem {
        match error {
            ReadError::DiskFull => self.too_small(None),
            error => Problem::DiskFailed(error.to_string()),
        }
    }

    fn too_small(&self, bytes: Option<(u64, u64)>) -> Problem {
        Problem::DiskTooSmall(Box::new(SmallDisk {
            bytes,
            local_folder: self.is_local.then(|| env::temp_dir().display().to_string()),
            state_store: self.state_store.found_in.first().map(ToString::to_string),
        }))
    }
}

/// The free space on the disk of a file.
fn free_bytes(file: &File) -> io::Result<u64> {
    let disk = rustix::fs::fstatvfs(file)?;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
}
