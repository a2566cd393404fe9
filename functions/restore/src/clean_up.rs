//! Deletes the expired snapshots of root volumes that are gone, because DLM never does.
//!
//! It only handles rolling updates: the nodes that were replaced while the cluster had its present volumes and keys.
//! Their snapshots have no key that the cluster lacks now. `prune` has a veto, and handles all others.

mod decide;

use etcd_backup_aws::ec2;
use etcd_backup_backups::prune::{self, Leftovers, Recorded, Refusal, Request, Resource};
use etcd_backup_backups::{Catalog, select};
use etcd_backup_core::backup::BackupError;
use etcd_backup_core::cluster::Cluster;
use etcd_backup_core::dlm::clean_up::CleanUp;
use etcd_backup_core::error::AwsError;
use etcd_backup_core::event::{Action, Event};
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::restore::Problem;
use etcd_backup_core::shell::Shell;
use jiff::Timestamp;

use crate::context::Context;
use crate::keysets;
use crate::locks::KnownLocks;

/// Why expired snapshots are left.
pub enum Stop {
    /// A fact is unknown on which a reason to keep them depends.
    Unread(Problem),
    Unsafe(Refusal),
    NotDeleted(AwsError),
}

impl<T: Into<Problem>> From<T> for Stop {
    fn from(error: T) -> Self {
        Self::Unread(error.into())
    }
}

impl Stop {
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Unread(problem) => problem.outage().is_some(),
            Self::Unsafe(_) => false,
            Self::NotDeleted(error) => error.is_transient,
        }
    }

    /// It follows "because".
    pub fn text(&self, cluster: &ClusterName, shell: &Shell) -> String {
        let why = match self {
            Self::Unread(problem) => problem.text(&Event::new(Action::Check, cluster), shell).beginning().into(),
            Self::Unsafe(refusal) => refusal.to_string(),
            Self::NotDeleted(error) => return error.to_string(),
        };
        format!("the clean-up is held: {why}")
    }
}

/// Counts each deleted snapshot in `deleted`, so that the number is also right after an error.
pub async fn root_snapshots(
    context: Context<'_>,
    cluster: &ClusterName,
    locks: &mut KnownLocks,
    deleted: &mut usize,
) -> Result<(), Stop> {
    let mut catalog = Catalog::new(context.aws, context.settings, cluster).await?;
    if let Some(error) = catalog.records_failure.take() {
        return Err(error.into());
    }
    let (leftovers, now) = (Leftovers::read(&catalog, locks.all(context.aws).await?).await?, Timestamp::now());
    let clean_up =
        CleanUp::new(cluster, &Cluster::find(cluster, &catalog.volumes, []), &leftovers.policies, context.settings);
    let expired = decide::expired(&leftovers, &clean_up, now);
    if expired.is_empty() {
        return Ok(());
    }
    let records = context.records;
    let (restores, ledger, stored) =
        tokio::try_join!(records.restores(cluster), records.ledger(cluster), records.keysets(cluster))?;
    prune::keys_written_at(&catalog).map_err(AwsError::clone)?;
    let (store, expected) = (&catalog.state_store, keysets::expected(stored, &restores, &catalog));
    let expired = decide::with_present_keys(expired, &leftovers, &clean_up, store, &expected, now)?;
    if expired.is_empty() {
        return Ok(());
    }
    let expired = expired.into_iter().map(|snapshot| Resource::Snapshot(snapshot.id.clone())).collect();
    let promised = ledger.promised(now).map(|(id, _)| id.clone()).collect();
    let recorded = Recorded { has_unfinished_restore: restores.unfinished().is_some(), promised };
    let chosen = match select::pick(&mut catalog).await {
        Err(BackupError::NoBackup(_) | BackupError::Doubtful(_)) => None,
        picked => Some(picked?.0),
    };
    let request = Request { cluster: cluster.clone(), now, before: None, is_deleted: false, only: Some(expired) };
    let items = leftovers.judge(&mut catalog, &request, &recorded, chosen.as_ref()).await?;
    let items = items.map_err(|(refusal, _)| Stop::Unsafe(refusal))?;
    // A download may have failed meanwhile.
    prune::keys_written_at(&catalog).map_err(AwsError::clone)?;
    let mut outcome = Ok(());
    for id in decide::deleted(&items) {
        match ec2::delete_snapshot(context.aws, id).await {
            Ok(()) => {
                tracing::info!(snapshot = %id, "root snapshot deleted");
                *deleted += 1;
            }
            Err(error) if error.is_transient => return Err(Stop::NotDeleted(error)),
            // For example, an image is based on it. The others can still go.
            Err(error) => outcome = Err(Stop::NotDeleted(error)),
        }
    }
    outcome
}
