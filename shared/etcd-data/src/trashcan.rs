//! Reads the databases that etcd-manager has moved out of the way before it started a new etcd.
//!
//! It renames `/data/<token>` to `/data-trashcan/<token>`, and never deletes that. Nothing marks a database there as
//! complete, half-filled or discarded, so only its member ids tell whose it is.
//!
//! Source: etcd-manager, `pkg/etcd/etcdserver.go`.

use std::cmp::Reverse;
use std::io::Write;

use crate::ReadError;
use crate::ext4::{Ext4, ReadVolume};
use crate::log::member_id;
use crate::volume::{DIRECTORIES_MAX, VolumeInfo, database_in};

const TRASHCAN: &str = "/data-trashcan";
/// So many logs are looked into. Each costs a block of the snapshot.
const LOGS_MAX: usize = 64;

/// The tokens of the databases that may be of one of these members, the likeliest first.
///
/// The first record of a write-ahead log (WAL) names its member. A database whose log can't be read may be of anybody.
///
/// # Errors
///
/// If the volume can't be accessed, or the trashcan itself is damaged. A damaged entry is left out.
pub fn tokens(volume: &dyn ReadVolume, member_ids: &[u64]) -> Result<Vec<String>, ReadError> {
    let ext4 = Ext4::open(volume)?;
    let Some(trashcan) = ext4.find(TRASHCAN)? else { return Ok(Vec::new()) };
    let mut found = Vec::new();
    for (token, _) in ext4.names(&trashcan)?.into_iter().take(DIRECTORIES_MAX) {
        match database_in(&ext4, &format!("{TRASHCAN}/{token}")) {
            Err(error @ ReadError::Unreadable(_)) => return Err(error),
            database => found.extend(database.ok().flatten().map(|file| (Reverse(file.modified), token))),
        }
    }
    found.sort();
    let newest = found.into_iter().take(LOGS_MAX);
    let mut found = Vec::from_iter(newest.map(|(_, token)| (member_id(&ext4, &format!("{TRASHCAN}/{token}")), token)));
    found.retain(|(id, _)| id.is_none_or(|id| member_ids.contains(&id)));
    found.sort_by_key(|(id, _)| id.is_none());
    Ok(found.into_iter().map(|(_, token)| token).collect())
}

/// Copies the database with this token to a file. The number is the time of its last write, in seconds since 1970.
///
/// # Errors
///
/// [`ReadError::Damaged`] if the trashcan has no such database.
pub fn copy_database(
    volume: &dyn ReadVolume,
    token: &str,
    target: &mut dyn Write,
) -> Result<(VolumeInfo, u32), ReadError> {
    let (ext4, directory) = (Ext4::open(volume)?, format!("{TRASHCAN}/{token}"));
    let database =
        database_in(&ext4, &directory)?.ok_or_else(|| ReadError::damaged(format!("{directory} has no database.")))?;
    // `/state` and the free space are those of the later etcd.
    let info = VolumeInfo { member_id: member_id(&ext4, &directory), ..VolumeInfo::default() };
    ext4.copy(&database, target)?;
    Ok((info, database.modified))
}
