//! Copies the database out of a volume that etcd-manager has set up.
//!
//! The file `/state` names a cluster token, and `/data/<token>` is the current data directory. Restores by etcd-manager
//! leave old directories in `/data-trashcan`, or in `/data` if moving them failed.
//!
//! Source: etcd-manager, `pkg/etcd/etcdserver.go`, `pkg/apis/etcd/etcdapi.proto` (`EtcdState`).

use std::io::Write;

use prost::Message;

use crate::ReadError;
pub use crate::ext4::ReadVolume;
use crate::ext4::{Ext4, Inode, Kind};
use crate::log::{first_index, member_id};
use crate::messages::EtcdState;

/// A state file has about 200 bytes for each member.
const STATE_BYTES_MAX: u64 = 16 * 1024;
/// Each restore by etcd-manager leaves one more data directory.
pub(crate) const DIRECTORIES_MAX: usize = 1000;

/// What a volume shows of the running etcd.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VolumeInfo {
    /// The version of etcd that etcd-manager starts. `None` if `/state` is missing or incomplete.
    pub etcd_version: Option<String>,
    /// Whether the volume is full, so that etcd stops at its next write.
    pub is_full: bool,
    /// The id of the member whose volume it is. `None` if its write-ahead log (WAL) can't be read.
    pub member_id: Option<u64>,
}

/// Copies the current database to a file.
///
/// # Errors
///
/// [`ReadError::Damaged`] if the volume has no database, and [`ReadError::Unsupported`] if the volume has
/// an unknown format, or if it isn't clear which database is the current one. [`ReadError::Quarantined`] if that
/// database may be incomplete.
pub fn copy_database(volume: &dyn ReadVolume, target: &mut dyn Write) -> Result<VolumeInfo, ReadError> {
    let ext4 = Ext4::open(volume)?;
    let state = read_state(&ext4)?;
    if state.as_ref().is_some_and(|state| state.quarantined) {
        return Err(ReadError::Quarantined);
    }
    let (directory, database) = find_database(&ext4, state.as_ref())?;
    // The database comes last, because it pushes the directories out of a reader's cache.
    let info = VolumeInfo {
        etcd_version: state.map(|state| state.etcd_version),
        is_full: ext4.is_full()?,
        member_id: member_id(&ext4, &directory),
    };
    ext4.copy(&database, target)?;
    Ok(info)
}

/// The index at which the write-ahead log (WAL) on a volume begins. `None` if it has no log.
pub fn first_log_index(volume: &dyn ReadVolume) -> Result<Option<u64>, ReadError> {
    let ext4 = Ext4::open(volume)?;
    first_index(&ext4, &data_directory(&ext4)?)
}

/// The path of the current data directory.
pub(crate) fn data_directory(ext4: &Ext4) -> Result<String, ReadError> {
    Ok(find_database(ext4, read_state(ext4)?.as_ref())?.0)
}

/// Returns the path of the current data directory, and its database.
fn find_database(ext4: &Ext4, state: Option<&EtcdState>) -> Result<(String, Inode), ReadError> {
    let database_in =
        |directory: &str| Ok::<_, ReadError>(database_in(ext4, directory)?.map(|file| (directory.to_owned(), file)));
    if let Some(state) = state {
        let directory = format!("/data/{}", state.cluster.cluster_token);
        return database_in(&directory)?.ok_or_else(|| {
            ReadError::damaged(format!("/state names the data directory {directory}, which has no database."))
        });
    }
    let mut databases = Vec::new();
    if let Some(data) = ext4.find("/data")? {
        for (name, _) in ext4.names(&data)?.into_iter().take(DIRECTORIES_MAX) {
            databases.extend(database_in(&format!("/data/{name}"))?);
        }
    }
    match databases.len() {
        1 => Ok(databases.remove(0)),
        0 if ext4.find("/var/etcd")?.is_some() => Err(ReadError::Protokube),
        0 => Err(ReadError::NoEtcdData),
        _ => Err(ReadError::unsupported("/state is missing or incomplete, and there are several databases.")),
    }
}

pub(crate) fn database_in(ext4: &Ext4, directory: &str) -> Result<Option<Inode>, ReadError> {
    Ok(ext4.find(&format!("{directory}/member/snap/db"))?.filter(|found| found.kind == Kind::File))
}

/// Returns `None` if `/state` is missing, or incomplete after a crash.
///
/// etcd-manager doesn't sync that file to the disk.
fn read_state(ext4: &Ext4) -> Result<Option<EtcdState>, ReadError> {
    let is_possible = |file: &Inode| file.kind == Kind::File && file.size_bytes <= STATE_BYTES_MAX;
    let mut message = Vec::new();
    if let Some(file) = ext4.find("/state")?.filter(is_possible) {
        ext4.copy(&file, &mut message)?;
    }
    Ok(EtcdState::decode(&*message).ok().filter(|state| {
        let token = &state.cluster.cluster_token;
        !token.is_empty() && !token.contains('/') && !state.etcd_version.is_empty()
    }))
}
