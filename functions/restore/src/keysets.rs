//! Remembers the keysets that the state store has of a cluster, so that the loss of one is noticed.

use etcd_backup_backups::Catalog;
use etcd_backup_core::cluster::Cluster;
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::restore::{Keysets, Record, Restore};
use etcd_backup_core::state_store::Keys;
use jiff::Timestamp;

use crate::context::Context;

/// Those of the stored keysets that the state store should have.
pub fn expected(stored: Keysets, restores: &Record<Restore>, catalog: &Catalog) -> Keysets {
    let etcd = Cluster::find(&catalog.cluster, &catalog.volumes, []);
    stored.still_expected(restores, catalog.backups.accepted.as_ref(), &etcd)
}

/// Adds the new keysets of a listing to the expected ones. If that fails, the next review does it.
pub async fn note(context: Context<'_>, cluster: &ClusterName, expected: &Keysets, keys: &Keys) {
    let Some(next) = expected.with(keys, Timestamp::now()) else { return };
    // A person may have accepted the loss of one since the record was read.
    let change = |stored: Keysets| if stored.noted_at == expected.noted_at { next.clone() } else { stored };
    if let Err(error) = context.records.change_keysets(cluster, change).await {
        tracing::warn!(%cluster, %error, "new keysets aren't remembered");
    }
}
