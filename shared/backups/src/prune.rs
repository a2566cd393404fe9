//! Finds the snapshots and volumes that nobody needs any more, for the command `prune` and for the daily run.

mod decide;
mod roots;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use etcd_backup_aws::{dlm, ec2};
use etcd_backup_core::backup::{Backup, BackupError, Replaced};
use etcd_backup_core::cluster::tags::WRITTEN_FOR;
use etcd_backup_core::cluster::{Snapshot, Volume};
use etcd_backup_core::dlm::Policies;
use etcd_backup_core::error::AwsError;
use etcd_backup_core::ids::SnapshotId;
use etcd_backup_core::lock::Locks;
use etcd_backup_core::state::ClusterState;
use itertools::Itertools;
use jiff::Timestamp;

use self::decide::{Decision, Facts, decide};
pub use self::decide::{Item, PruneReason, Refusal, Request, Resource};
pub use self::roots::Roots;
use crate::{Catalog, trashcan};

/// What may be left over of a cluster, and what keeps it.
pub struct Leftovers {
    pub policies: Policies,
    pub snapshots: Vec<Snapshot>,
    /// The cluster's volumes, and all others of which it has a snapshot.
    pub volumes: Vec<Volume>,
    pub locks: Locks,
}

/// What the records say.
pub struct Recorded {
    pub has_unfinished_restore: bool,
    /// The snapshots that the audit would miss.
    pub promised: BTreeSet<SnapshotId>,
}

impl Leftovers {
    /// `locks` are those of the Region.
    pub async fn read(catalog: &Catalog<'_>, locks: &Locks) -> Result<Self, AwsError> {
        let (aws, cluster) = (catalog.aws, &catalog.cluster);
        // The catalog needn't have the snapshots of root volumes, nor the written ones.
        let (policies, of_roles, written, of_cluster) = tokio::try_join!(
            dlm::policies(aws),
            ec2::control_plane_snapshots(aws, cluster),
            ec2::snapshots(aws, ec2::has_tag(WRITTEN_FOR, cluster.as_str()), None),
            ec2::cluster_volumes(aws, cluster),
        )?;
        let snapshots = [of_roles, written, catalog.snapshots.clone()].concat();
        let snapshots = snapshots.into_iter().unique_by(|it| it.id.clone()).collect_vec();
        let volumes = ec2::volumes_by_id(aws, &snapshots.iter().map(|snapshot| &snapshot.volume_id).collect()).await?;
        let volumes = volumes.into_iter().chain(of_cluster).unique_by(|it| it.id.clone()).collect();
        let locks = snapshots.iter().filter_map(|one| Some((one.id.clone(), *locks.get(&one.id)?))).collect();
        Ok(Self { policies, snapshots, volumes, locks })
    }

    /// What happens to each of them, or why nothing may be deleted. This reads as many backups as the decision asks for.
    ///
    /// `chosen` is the backup that a plan would choose now, unless there is no good one, or it is doubtful.
    pub async fn judge(
        &self,
        catalog: &mut Catalog<'_>,
        request: &Request,
        recorded: &Recorded,
        chosen: Option<&Backup>,
    ) -> Result<Result<Vec<Item>, (Refusal, ClusterState)>, BackupError> {
        let health = catalog.health().await?;
        let mut searched = BTreeMap::new();
        loop {
            let facts = Facts {
                state: health.state().clone(),
                has_unfinished_restore: recorded.has_unfinished_restore,
                chosen: chosen.filter(|_| catalog.backups.loss(request.now).is_none()),
                backups: &catalog.backups,
                policies: &self.policies,
                volumes: &self.volumes,
                snapshots: &self.snapshots,
                locks: &self.locks,
                promised: &recorded.promised,
                keys_written_at: keys_written_at(catalog),
                searched: &searched,
            };
            match decide(request, &facts) {
                Decision::Read(backup) => drop(catalog.metadata(&backup).await?),
                Decision::Search { snapshot, last } => {
                    let (ids, data) = ((snapshot.id.clone(), last.id.clone()), catalog.backups.metadata(&last));
                    let replaced = Replaced::of_backup(&last, &data.cloned().unwrap_or_default());
                    searched.insert(ids, trashcan::find(catalog, vec![snapshot], &replaced, None).await?.is_some());
                }
                Decision::Refuse(refusal) => return Ok(Err((refusal, facts.state))),
                Decision::Prune(items) => return Ok(Ok(items)),
            }
        }
    }
}

/// When the oldest private key in the state store was written, if there is any.
///
/// # Errors
///
/// If that is unknown, or which Kubernetes clusters the backups have. Then any root snapshot may have the last old keys.
pub fn keys_written_at<'a>(catalog: &'a Catalog) -> Result<Option<Timestamp>, &'a AwsError> {
    let store = &catalog.state_store;
    let written_at = store.keys.written_at()?;
    // The spec says where kops's backups are.
    let lack = store.failure.as_ref().or_else(|| store.errors().find(|error| error.is_transient));
    lack.or(catalog.verifications_failure.as_ref()).map_or(Ok(written_at), Err)
}
