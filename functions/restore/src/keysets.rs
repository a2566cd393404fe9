//! Remembers the keysets that the state store has of a cluster, so that the loss of one is noticed.

use etcd_backup_backups::Catalog;
use etcd_backup_core::cluster::{Cluster, Volume};
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::record::Record;
use etcd_backup_core::restore::{Keysets, Plan, Problem, Restore, Warning};
use etcd_backup_core::state_store::{Keys, StateStore, StateStoreError};
use jiff::Timestamp;

use crate::context::Context;

/// Those of the stored keysets that the state store should have.
pub fn expected(stored: Keysets, restores: &Record<Restore>, catalog: &Catalog) -> Keysets {
    let etcd = Cluster::find(&catalog.cluster, &catalog.volumes, []);
    stored.still_expected(restores, catalog.backups.accepted.as_ref(), &etcd)
}

/// Notes what a listing shows of the keysets. If that fails, the next review does it.
pub async fn note(context: Context<'_>, cluster: &ClusterName, expected: &Keysets, store: &StateStore) {
    // Of several state stores, the listed one may be another cluster's.
    let Some(next) = expected.with(&store.keys, Timestamp::now()).filter(|_| store.found_in.len() < 2) else { return };
    // A person may have accepted the loss of one since the record was read.
    let change = |stored: Keysets| if stored.noted_at == expected.noted_at { next.clone() } else { stored };
    if let Err(error) = context.records.change_keysets(cluster, change).await {
        tracing::warn!(%cluster, %error, "the keysets aren't remembered");
    }
}

/// Fails if a keyset is missing that the plan hasn't named. Nobody has agreed to replace the nodes without it.
pub async fn check_as_planned(
    context: Context<'_>,
    plan: &Plan,
    volumes: &[Volume],
    keys: &Keys,
) -> Result<(), Problem> {
    let (records, cluster) = (context.records, plan.cluster());
    let (stored, (restores, accepted)) =
        tokio::try_join!(records.keysets(cluster), records.restores_and_accepted(cluster))?;
    let expected = stored.still_expected(&restores, accepted.as_ref(), &Cluster::find(cluster, volumes, []));
    let mut missing = expected.missing(keys).unwrap_or_default();
    for warning in &plan.warnings {
        if let Warning::KeysetsMissing(named) = warning {
            missing.gone.retain(|name| !named.gone.contains(name));
            missing.replaced.retain(|name, etag| named.replaced.get(name) != Some(etag));
        }
    }
    missing.if_any().map_or(Ok(()), |missing| Err(StateStoreError::KeysetsMissing(missing).into()))
}
