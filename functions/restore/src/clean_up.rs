//! Deletes the expired snapshots of root volumes that are gone, because DLM never does.
//!
//! It only handles rolling updates: the nodes that were replaced while the cluster had its present volumes and keys.
//! Their snapshots have no key that the cluster lacks now. `prune` has a veto, and handles all others.

use std::collections::HashSet;

use etcd_backup_aws::ec2;
use etcd_backup_backups::prune::{self, Leftovers, PruneReason, Recorded, Refusal, Request, Resource};
use etcd_backup_backups::{Catalog, select};
use etcd_backup_core::backup::BackupError;
use etcd_backup_core::cluster::tags::{INSTANCE_GROUP, NAME, OURS};
use etcd_backup_core::cluster::{Cluster, Snapshot};
use etcd_backup_core::dlm::{HOURLY_SCHEDULE_NAME, Policy, SCHEDULE_NAME};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::event::{Action, Event};
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::restore::{Keysets, Problem};
use etcd_backup_core::settings::Settings;
use etcd_backup_core::shell::Shell;
use etcd_backup_core::state_store::StateStoreError;
use jiff::Timestamp;

use crate::context::Context;
use crate::keysets;
use crate::locks::KnownLocks;

/// The EBS CSI driver adds this tag to the disk of each pod.
const OF_CSI_DRIVER: &str = "ebs.csi.aws.com/cluster";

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
    let mut expired = expired_roots(&leftovers, cluster, context.settings, now);
    let created_at = Cluster::find(cluster, &catalog.volumes, []).volumes_of_main().map(|volume| volume.created).min();
    expired.retain(|snapshot| Some(snapshot.started) > created_at);
    if expired.is_empty() {
        return Ok(());
    }
    let records = context.records;
    let (restores, ledger, stored) =
        tokio::try_join!(records.restores(cluster), records.ledger(cluster), records.keysets(cluster))?;
    let keys_since = has_keys_since(&catalog, &keysets::expected(stored, &restores, &catalog))?;
    expired.retain(|snapshot| Some(snapshot.started) > keys_since);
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
    for item in items {
        if let (Resource::Snapshot(id), PruneReason::Orphaned) = (&item.id, item.reason) {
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
    }
    outcome
}

/// Since when the state store has its present keys. `None` without a state store.
fn has_keys_since(catalog: &Catalog, expected: &Keysets) -> Result<Option<Timestamp>, Problem> {
    let store = &catalog.state_store;
    prune::keys_written_at(catalog).map_err(AwsError::clone)?;
    if let Some(error) = store.encryption_config_error() {
        return Err(error.clone().into());
    }
    store.check_boot()?;
    if let Some(missing) = expected.missing(&store.keys) {
        return Err(StateStoreError::KeysetsMissing(missing).into());
    }
    Ok(store.keys.listed().and_then(|listed| listed.changed_at.max(expected.accepted_at)))
}

/// The snapshots that the stack's schedules have taken of root volumes which are gone, and that are past their retention.
fn expired_roots<'a>(
    leftovers: &'a Leftovers,
    cluster: &ClusterName,
    settings: &Settings,
    now: Timestamp,
) -> Vec<&'a Snapshot> {
    let Leftovers { policies, snapshots, volumes, .. } = leftovers;
    if !policies.ours.first().is_some_and(Policy::is_adopted) {
        return Vec::new();
    }
    // A tool may have copied a node's tags to another disk. Then an earlier snapshot may still show what that is.
    let others = snapshots.iter().filter(|one| !is_of_root_volume(one, cluster)).map(|one| &one.volume_id);
    let spared = HashSet::<_>::from_iter(others.chain(volumes.iter().map(|volume| &volume.id)));
    let expired = policies.orphans(snapshots, |_| None).into_iter().filter(|(one, orphan)| {
        // Somebody may have lowered the policy's retention, or converge hasn't raised it yet.
        let wanted = settings.schedules().find(|schedule| schedule.has_taken(one));
        let retention = wanted.map_or_default(|wanted| wanted.interval() * wanted.retain_count).max(orphan.retention);
        policies.is_of_present_policy(one)
            && matches!(one.schedule(), Some(SCHEDULE_NAME | HOURLY_SCHEDULE_NAME))
            && !spared.contains(&one.volume_id)
            && now.duration_since(one.started) > retention
    });
    expired.map(|(snapshot, _)| snapshot).collect()
}

/// Whether a snapshot has the tags that kops gives to the root volume of a control-plane node, and none of another disk.
fn is_of_root_volume(snapshot: &Snapshot, cluster: &ClusterName) -> bool {
    let tags = &snapshot.tags;
    snapshot.is_of_root()
        && tags.contains_key(INSTANCE_GROUP)
        && tags.get(NAME).is_some_and(|name| name.ends_with(&format!(".masters.{cluster}")))
        && !tags.keys().any(|key| key == OF_CSI_DRIVER || key.starts_with(OURS))
}
