//! Remembers the keysets that the state store has of a cluster, so that the loss of one is noticed.

use etcd_backup_backups::Catalog;
use etcd_backup_core::cluster::{Cluster, Volume};
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::restore::{Keysets, Plan, Problem, Record, Restore, Warning};
use etcd_backup_core::state_store::{Keys, StateStoreError};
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

/// Fails if a keyset is gone that the plan hasn't named. Nobody has agreed to replace the nodes without it.
pub async fn check_as_planned(
    context: Context<'_>,
    plan: &Plan,
    volumes: &[Volume],
    keys: &Keys,
) -> Result<(), Problem> {
    let (records, cluster) = (context.records, plan.cluster());
    let (stored, (restores, accepted)) =
        tokio::try_join!(records.keysets(cluster), records.restores_and_accepted(cluster))?;
    let mut expected = stored.still_expected(&restores, accepted.as_ref(), &Cluster::find(cluster, volumes, []));
    for warning in &plan.warnings {
        if let Warning::KeysetsMissing(named) = warning {
            expected.folders.retain(|folder| !named.0.contains(folder));
        }
    }
    expected.missing(keys).map_or(Ok(()), |missing| Err(StateStoreError::KeysetsMissing(missing).into()))
}
