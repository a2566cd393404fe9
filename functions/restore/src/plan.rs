//! Makes a plan. This file reads the backup and the cluster, and [`decide()`] turns that into a plan without any call.

mod copy;
mod decide;
mod hold;
mod members;
mod permissions;
mod repeat;
mod situation;
mod source;
mod survivors;
#[cfg(test)]
mod tests;
mod volumes;
mod zones;

use std::collections::{BTreeMap, BTreeSet};

use etcd_backup_aws::{Aws, dlm, ec2, kms};
use etcd_backup_backups::{Catalog, OpenBackup, state_store};
use etcd_backup_core::cluster::tags::WRITTEN_FOR;
use etcd_backup_core::error::ErrorKind;
use etcd_backup_core::event::{Action, Event};
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::record::Record;
use etcd_backup_core::restore::{Check, Plan, Problem, Restore, Warning};
use etcd_backup_core::state::ClusterState;
use etcd_backup_core::state_store::Spec;
use itertools::Itertools;
use jiff::{SignedDuration, Timestamp};

pub use self::copy::may_copy_unasked;
pub use self::decide::decide;
pub use self::situation::{DataSource, Situation};
use crate::context::{Context, unless_asleep};
use crate::inventory::Inventory;
use crate::{keysets, obstacles};

/// New control-plane nodes can't boot without the state store, so it costs no time to wait for it a little.
const STATE_STORE_AWAITED: SignedDuration = SignedDuration::from_mins(1);
/// One download that gets no answer outlasts that minute, so a restore waits this long for such a spec. A check and a
/// drill don't, because a daily run has no time for it.
const SPEC_AWAITED: SignedDuration = SignedDuration::from_mins(5);

/// Makes a plan, and keeps it in the record of plans, so that somebody can apply it.
pub async fn make_and_keep(context: Context<'_>, event: &Event) -> Result<(Plan, Option<OpenBackup>), Problem> {
    let (plan, backup) = make(context, event).await?;
    context.with_retry(|| context.records.add_plan(&plan)).await?;
    Ok((plan, backup))
}

/// Makes a plan with the options of an event. Also returns the data of its backup, unless volumes are copied.
///
/// # Errors
///
/// If anything that is known would prevent the restore.
pub async fn make(context: Context<'_>, event: &Event) -> Result<(Plan, Option<OpenBackup>), Problem> {
    let (check, backup) = check(context, event).await?;
    Ok((check.outcome?, backup))
}

/// Like [`make`], but a refusal is an outcome. Without options, that outcome is recorded as the cluster's check.
///
/// # Errors
///
/// If there is no such cluster, or if the check can't be recorded.
pub async fn check(context: Context<'_>, event: &Event) -> Result<(Check, Option<OpenBackup>), Problem> {
    let purpose = match event.action {
        Action::Drill => Purpose::Drill,
        Action::Check => Purpose::Check,
        _ => Purpose::Restore,
    };
    check_for(context, event, purpose).await
}

/// Like [`check`], for the schedule. If the chosen backup is from `trusted_since` or later, an earlier read is enough.
///
/// The plan then lacks the drift and the data, so it must not be applied.
pub async fn check_by_schedule(
    context: Context<'_>,
    cluster: &ClusterName,
    last: Option<&Check>,
    trusted_since: Timestamp,
) -> Result<(Check, Option<OpenBackup>), Problem> {
    // Only the data at hand shows whether any other refusal still holds, for example for lack of room on the disk.
    let is_about_data = |problem: &Problem| matches!(problem.kind(), ErrorKind::BackupDoubtful | ErrorKind::NoBackup);
    let may_trust = last.is_some_and(|last| last.outcome.as_ref().err().is_none_or(is_about_data));
    let purpose = if may_trust { Purpose::Watch { trusted_since } } else { Purpose::Check };
    check_for(context, &Event::new(Action::Check, cluster), purpose).await
}

async fn check_for(
    context: Context<'_>,
    event: &Event,
    purpose: Purpose,
) -> Result<(Check, Option<OpenBackup>), Problem> {
    let event = event.as_plan();
    let began_at = Timestamp::now();
    let attempt = || Box::pin(attempt(context, &event, purpose, began_at));
    let (outcome, backup) = match unless_asleep(context.with_retry(attempt)).await {
        Ok((plan, backup)) => (Ok(plan), backup),
        Err(problem) if problem.kind() == ErrorKind::ClusterNotFound => return Err(problem),
        Err(problem) => (Err(problem), None),
    };
    let check = Check { event, began_at, outcome };
    // The last check may be the only sign that a deleted cluster has existed, so looking at it must not replace that.
    if check.event.options().is_empty() && !matches!(check.outcome, Err(Problem::Deleted(_))) {
        context.with_retry(|| context.records.set_check(&check)).await?;
    }
    match &check.outcome {
        Ok(plan) => tracing::info!(restore = %plan.id, backup = %plan.backup.id, "plan made"),
        Err(problem) => tracing::info!(error = ?problem.kind(), "plan refused"),
    }
    Ok((check, backup))
}

/// Whether a check would still fail as it did. This reads no backup, and records nothing.
///
/// A cause such as a deregistered image may last for days, and each new check would read the newest backups.
pub async fn still_fails(context: Context<'_>, check: &Check) -> bool {
    let (event, began_at) = (check.event.clone(), Timestamp::now());
    let outcome = Box::pin(attempt(context, &event, Purpose::Recheck, began_at)).await.map(|(plan, _)| plan);
    check.fails_like(&Check { event, began_at, outcome })
}

/// What a plan is made for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Restore,
    Drill,
    Check,
    /// See [`check_by_schedule`].
    Watch {
        trusted_since: Timestamp,
    },
    /// To see whether a refusal still holds. It relies on what was found in earlier backups, so it must not be applied.
    Recheck,
}

async fn attempt(
    context: Context<'_>,
    event: &Event,
    purpose: Purpose,
    began_at: Timestamp,
) -> Result<(Plan, Option<OpenBackup>), Problem> {
    let Context { aws, settings, .. } = context;
    // This is decided now, because reading a backup may take longer than the whole wait.
    let awaits_download = Timestamp::now() < began_at + STATE_STORE_AWAITED;
    // No restore can begin beside an unfinished one whose record can't be read.
    let (restores, stored_keysets, catalog) = tokio::join!(
        context.records.restores(&event.cluster),
        context.records.keysets(&event.cluster),
        Catalog::new(aws, settings, &event.cluster)
    );
    let (restores, mut catalog, stored_keysets) = (restores?, catalog?, stored_keysets?);
    let awaits_spec = purpose == Purpose::Restore && Timestamp::now() < began_at + SPEC_AWAITED;
    check_listing(&mut catalog, awaits_download, awaits_spec).await?;
    let keysets = keysets::expected(stored_keysets, &restores, &catalog);
    keysets::note(context, &event.cluster, &keysets, &catalog.state_store).await;
    // Without the right state store, its backups can't be trusted, and a missing backup has a misleading reason.
    catalog.state_store.check_boot()?;

    let (source, mut warnings, backup) = source::read(context, &mut catalog, event, purpose, awaits_download).await?;
    if let (Some(last), Some(opened)) = (restores.done().next_back(), &backup)
        && event.wants_newest()
        && last.has_discarded(&opened.backup)
    {
        warnings.insert(0, Warning::Discarded(Box::new(last.plan.event.clone())));
    }
    warnings.splice(..0, keysets.missing(&catalog.state_store.keys).map(Warning::KeysetsMissing));
    // An idle restore isn't replaced. It ends before this plan is applied.
    let replaced = restores.unfinished().filter(|_| purpose != Purpose::Drill && !restores.is_idle(Timestamp::now()));
    warnings.extend(replaced.map(|other| Warning::Unfinished {
        id: other.id().clone(),
        started_by: other.started_by.clone(),
        backup: other.plan.backup.id.clone(),
        backup_at: other.plan.backup.at,
    }));

    let situation = read_situation(context, event, purpose, catalog, restores, source, warnings).await?;
    let mut plan = decide(&situation, began_at, Timestamp::now())?;
    let of_image =
        obstacles::check_control_plane(context, &plan, &situation.inventory, |id| plan.has_volume(id)).await?;
    plan.warnings.extend(of_image);
    permissions::check_volumes(aws, &mut plan, &situation).await?;
    let of_key = permissions::key_warning(aws, &plan, &situation.inventory.snapshots).await;
    plan.warnings.splice(..0, of_key);
    plan.warnings.sort_by_key(|warning| warning.unfinished_restore().is_none());
    Ok((plan, backup))
}

/// Fails if the listing of the backups is incomplete, and is worth repeating, or if the cluster was deleted.
async fn check_listing(catalog: &mut Catalog<'_>, awaits_download: bool, awaits_spec: bool) -> Result<(), Problem> {
    if let Some(error) = catalog.records_failure.take() {
        return Err(error.into());
    }
    // This includes kops's spec, which has the type of the volumes and the place of the backups.
    if awaits_download && let Some(error) = catalog.state_store.errors().find(|error| error.is_transient) {
        return Err(error.clone().into());
    }
    if awaits_spec && let Some(error) = catalog.state_store.unanswered_spec() {
        return Err(error.clone().into());
    }
    if !catalog.has_volumes
        && let ClusterState::Deleted(deletion) = catalog.health().await?.state()
    {
        return Err(Problem::Deleted(deletion.clone()));
    }
    Ok(())
}

/// Reads the cluster as it is after its backup was chosen.
async fn read_situation<'a>(
    context: Context<'a>,
    event: &'a Event,
    purpose: Purpose,
    catalog: Catalog<'_>,
    restores: Record<Restore>,
    source: DataSource,
    mut warnings: Vec<Warning>,
) -> Result<Situation<'a>, Problem> {
    let Context { aws, settings, .. } = context;
    // Reading the backup may have taken minutes. Meanwhile, somebody may have taken a snapshot of the last volume, and
    // deleted the volume.
    let (inventory, dlm_policies) = tokio::join!(Inventory::read(aws, &event.cluster), dlm::all_policies(aws));
    warnings.extend(dlm_policies.as_ref().err().cloned().map(Warning::DlmUnread));
    let mut inventory = inventory?;
    let later = ec2::cluster_snapshots(aws, &event.cluster).await?;
    // The later state counts, because a copy only shows its encryption when it is completed.
    let snapshots = later.into_iter().chain(catalog.snapshots);
    inventory.snapshots = snapshots.unique_by(|snapshot| snapshot.id.clone()).collect();
    // A drill of a replica must show that it needs nothing of the original.
    inventory.state_store = if purpose == Purpose::Drill {
        catalog.state_store
    } else {
        state_store::of_nodes(aws, catalog.state_store).await
    };
    let of_main = inventory.snapshots.iter().filter(|one| one.is_usable() && one.may_be_of_main());
    let (listed, unlisted): (BTreeSet<_>, _) =
        of_main.map(|snapshot| &snapshot.volume_id).partition(|id| inventory.volume(id).is_some());
    let mut snapshotted_volumes = ec2::volumes_by_id(aws, &unlisted).await?;
    snapshotted_volumes.extend(listed.into_iter().filter_map(|id| inventory.volume(id)).cloned());
    let mut written = Vec::new();
    if purpose == Purpose::Restore && inventory.volumes.iter().any(|volume| volume.is_from_snapshot) {
        written = ec2::snapshots(aws, ec2::has_tag(WRITTEN_FOR, event.cluster.as_str()), None).await?;
    }
    let mut situation = Situation {
        earlier_plans: Vec::new(),
        written,
        event,
        settings,
        snapshotted_volumes,
        restores,
        backups: catalog.backups,
        source,
        warnings,
        key_arns: key_arns(aws, event, inventory.state_store.spec.as_ref()).await?,
        dlm_policies: dlm_policies.unwrap_or_default(),
        inventory,
    };
    if purpose == Purpose::Restore && situation.health(Timestamp::now()).survivors().next().is_some() {
        situation.earlier_plans = context.records.plans(&event.cluster).await?.entries;
    }
    Ok(situation)
}

/// The ARNs of the KMS keys that the event and the spec name, because EBS accepts nothing else.
async fn key_arns(aws: &Aws, event: &Event, spec: Option<&Spec>) -> Result<BTreeMap<String, String>, Problem> {
    let mut arns = BTreeMap::new();
    let keys = spec
        .iter()
        .flat_map(|spec| &spec.etcd_clusters)
        .flat_map(|etcd| &etcd.etcd_members)
        .filter_map(|member| member.kms_key_id.as_ref());
    for key in keys.filter(|key| !key.contains(":key/")).unique().collect_vec() {
        // If the key is needed and can't be used, EBS says so later.
        arns.extend(kms::key_arn(aws, key).await.map(|arn| (key.clone(), arn)));
    }
    if let Some(key) = &event.kms_key_id {
        arns.insert(key.clone(), kms::key_arn(aws, key).await?);
    }
    Ok(arns)
}
