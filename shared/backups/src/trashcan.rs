//! Finds and opens the databases in etcd-manager's trashcan. They are never among a catalog's backups, because they
//! say nothing about the etcd that runs.

use etcd_backup_core::backup::{Backup, BackupError, Replaced};
use etcd_backup_core::ids::BackupId;
use etcd_data::trashcan;
use jiff::Timestamp;

use crate::catalog::Catalog;
use crate::ebs_reader::EbsReader;
use crate::error::OpenError;

/// So many databases are read from one trashcan. Usually only one is of the right member.
const READ_MAX: usize = 2;

/// The best database in the trashcans of these snapshots, if one has more than the `replaced` etcd's last backup.
///
/// # Errors
///
/// If AWS fails temporarily. A snapshot that may not be read counts as unreadable from then on.
pub(crate) async fn find(
    catalog: &mut Catalog<'_>,
    snapshots: Vec<Backup>,
    replaced: &Replaced,
    until: Option<Timestamp>,
) -> Result<Option<Backup>, BackupError> {
    let mut found = Vec::new();
    for snapshot in snapshots {
        let (BackupId::Snapshot(id), ids) = (&snapshot.id, replaced.data.member_ids.clone()) else { continue };
        let tokens = match EbsReader::read(catalog.aws, id, move |volume| trashcan::tokens(volume, &ids)).await {
            Ok(tokens) => tokens,
            Err(OpenError::Data(_)) => continue,
            Err(error) => {
                catalog.note(&snapshot, Err(error)).await?;
                continue;
            }
        };
        for entry in tokens.iter().filter_map(|token| snapshot.in_trashcan(token, snapshot.at)).take(READ_MAX) {
            if let Some(data) = catalog.metadata(&entry).await?.filter(|data| replaced.is_improved_by(data)) {
                found.push((data.revision, Backup { at: data.data_at, ..entry }));
                break;
            }
        }
    }
    found.retain(|(_, backup)| until.is_none_or(|until| backup.at <= until));
    let best = found.into_iter().max_by_key(|(revision, backup)| (*revision, catalog.has_at_hand(backup)));
    Ok(best.map(|(_, backup)| backup))
}
