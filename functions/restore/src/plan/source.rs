//! Finds the data for a plan, and reads as much of it as the plan's purpose needs.

use etcd_backup_aws::Aws;
use etcd_backup_backups::select::{Choice, choose, from_file, pick, rollback};
use etcd_backup_backups::{Catalog, OpenBackup, eligible, state_store};
use etcd_backup_core::backup::{Accepted, Backup, BackupError, BackupMetadata, BackupSource, BackupWarning, Next};
use etcd_backup_core::cluster::Cluster;
use etcd_backup_core::event::Event;
use etcd_backup_core::ids::MAIN;
use etcd_backup_core::restore::{DataToWrite, Drift, Problem, Warning};
use etcd_backup_core::state_store::{SPEC, Spec, version};
use jiff::Timestamp;

use super::{DataSource, Purpose, copy};
use crate::context::Context;
use crate::drift::drift;

/// With `awaits_download`, a temporary failure of the state store is an error, so that the plan is repeated.
pub(super) async fn read(
    context: Context<'_>,
    catalog: &mut Catalog<'_>,
    event: &Event,
    purpose: Purpose,
    awaits_download: bool,
) -> Result<(DataSource, Vec<Warning>, Option<OpenBackup>), Problem> {
    if matches!(purpose, Purpose::Check | Purpose::Watch { .. }) {
        catalog.read_replacements().await;
    }
    let read = match purpose {
        Purpose::Restore | Purpose::Drill | Purpose::Check => read_source(context, catalog, event).await,
        Purpose::Watch { trusted_since } => watched_source(context, catalog, event, trusted_since).await,
        Purpose::Recheck => known_source(context.aws, catalog).await.map(|source| (source, Vec::new(), None)),
    };
    // After a failed download, `read` may have an older backup, or a false `NoBackup`. If it has one of kops, that was
    // read before the failure, and another attempt might not get it again.
    let is_of_kops =
        matches!(&read, Ok((DataSource::Backup(backup, _), ..)) if backup.base().source == BackupSource::StateStore);
    if awaits_download
        && !is_of_kops
        && let Some(error) = catalog.state_store.outage()
    {
        return Err(error.clone().into());
    }
    if let Err(problem) = &read
        && problem.outage().is_some()
        && matches!(purpose, Purpose::Check | Purpose::Watch { .. })
    {
        doubt_without_snapshots(catalog).await?;
    }
    read
}

/// Chooses the snapshots to copy, or chooses and opens the backup.
async fn read_source(
    context: Context<'_>,
    catalog: &mut Catalog<'_>,
    event: &Event,
) -> Result<(DataSource, Vec<Warning>, Option<OpenBackup>), Problem> {
    let aws = context.aws;
    if event.copy {
        let copies = match event.named_restore() {
            Some(id) => copy::of_rollback(rollback(catalog, id).await?),
            None => copy::newest(event, &catalog.snapshots, &catalog.backups),
        };
        let warnings = copy::warnings(event, &copies, &catalog.backups);
        return Ok((DataSource::Copies(copies), warnings, None));
    }
    let Choice { opened, warnings } = match &event.file {
        Some(path) => from_file(catalog, path).await?,
        None => {
            let choice = choose(catalog, &event.selector()).await;
            if event.options().is_empty() {
                let chosen = choice.as_ref().map(|choice| (&choice.opened.backup, &choice.warnings[..]));
                update_accepted(context, catalog, chosen).await?;
            }
            choice?
        }
    };
    catalog.check_room(&opened).await?;
    let drift = drift(aws, &event.cluster, &opened.contents, opened.metadata.data_at);
    let (etcd_version, drift) = tokio::join!(etcd_version(aws, catalog), drift);
    let data = DataToWrite { metadata: opened.metadata.clone(), etcd_version: etcd_version?, drift: drift? };
    let source = DataSource::Backup(opened.backup.clone(), Box::new(data));
    Ok((source, warnings.into_iter().map(Warning::Backup).collect(), Some(opened)))
}

/// Like [`read_source`], but doesn't open a backup again that is from `trusted_since` or later.
async fn watched_source(
    context: Context<'_>,
    catalog: &mut Catalog<'_>,
    event: &Event,
    trusted_since: Timestamp,
) -> Result<(DataSource, Vec<Warning>, Option<OpenBackup>), Problem> {
    let picked = pick(catalog).await;
    // If a new backup can't be read, the chosen one may have the same problem.
    if let Ok((backup, ..)) = &picked
        && (backup.at < trusted_since || catalog.has_at_hand(backup) || catalog.backups.has_unreadable())
    {
        return read_source(context, catalog, event).await;
    }
    update_accepted(context, catalog, picked.as_ref().map(|(backup, _, warnings)| (backup, &warnings[..]))).await?;
    let (backup, metadata, warnings) = picked?;
    let source = unopened_source(context.aws, catalog, backup, metadata).await?;
    Ok((source, warnings.into_iter().map(Warning::Backup).collect(), None))
}

/// Fails if kops's backups show a loss. While EBS is down, they can't show that a restore would work.
async fn doubt_without_snapshots(catalog: &mut Catalog<'_>) -> Result<(), BackupError> {
    let backups = &catalog.backups;
    catalog.backups = backups.filter(|backup| backup.source == BackupSource::StateStore || !backups.is_unread(backup));
    match pick(catalog).await {
        Err(loss @ BackupError::Doubtful(_)) => Err(loss),
        _ => Ok(()),
    }
}

/// Records what a check has learned about the accepted cluster.
async fn update_accepted(
    context: Context<'_>,
    catalog: &mut Catalog<'_>,
    choice: Result<(&Backup, &[BackupWarning]), &BackupError>,
) -> Result<(), Problem> {
    let may_hide_loss = |warning: &BackupWarning| matches!(warning, BackupWarning::OlderUnreadable(_));
    let (sound, doubtful) = match choice {
        _ if catalog.backups.is_accepted_unreadable() => return Ok(()),
        // This computer may not look again for months, and would then doubt a cluster that the stack has accepted.
        Ok(_) if context.settings.is_local() && catalog.backups.accepted.is_none() => return Ok(()),
        Ok((backup, warnings)) if !warnings.iter().any(may_hide_loss) => (Some(backup), None),
        Err(BackupError::Doubtful(loss)) if !loss.is_rival => (loss.earlier.as_ref(), Some(&loss.backup)),
        // The catalog may have noted an emptied etcd.
        Err(BackupError::NoBackup(_)) if catalog.backups.accepted_cluster().is_some() => (None, None),
        _ => return Ok(()),
    };
    // If a name is used again, the newest backup is that of a dead cluster until the new etcd has one.
    let etcd = Cluster::find(&catalog.cluster, &catalog.volumes, []);
    let is_dead = |chosen: &Backup| chosen.is_from_before_name_reuse(&etcd, &catalog.state_store);
    if catalog.backups.accepted_cluster().is_none() && doubtful.or(sound).is_some_and(is_dead) {
        return Ok(());
    }
    // The record is gone, and the backups that would show the loss may be too old by now.
    if catalog.backups.accepted.is_none()
        && doubtful.is_none()
        && let Some(Err(Problem::Backup(BackupError::Doubtful(loss)))) =
            context.records.check(&catalog.cluster).await?.map(|check| check.outcome)
        && !loss.is_rival
        && !is_dead(&loss.backup)
    {
        context.records.mark_accepted_as_lost(&catalog.cluster).await?;
        catalog.backups.accepted = Some(Accepted::unreadable());
    } else if let Some(accepted) = catalog.backups.accepted_after_check(sound, doubtful) {
        context.records.set_accepted(&catalog.cluster, &accepted).await?;
    }
    Ok(())
}

/// The backup with the newest data of those that were read before.
async fn known_source(aws: &Aws, catalog: &mut Catalog<'_>) -> Result<DataSource, Problem> {
    let known = eligible(&catalog.backups, None).filter(|backup| !catalog.backups.is_unread(backup));
    let Next::Take(backup, metadata) = known.newest() else {
        return Err(BackupError::NoBackup(Box::default()).into());
    };
    unopened_source(aws, catalog, backup.clone(), metadata.clone()).await
}

async fn unopened_source(
    aws: &Aws,
    catalog: &mut Catalog<'_>,
    backup: Backup,
    metadata: BackupMetadata,
) -> Result<DataSource, Problem> {
    let data = DataToWrite { metadata, etcd_version: etcd_version(aws, catalog).await?, drift: Drift::default() };
    Ok(DataSource::Backup(backup, Box::new(data)))
}

/// The version of etcd that control-plane nodes start now. The chosen backup may be from before an upgrade.
async fn etcd_version(aws: &Aws, catalog: &mut Catalog<'_>) -> Result<String, Problem> {
    let store = &catalog.state_store;
    if let Some(main) = store.backup_store(&MAIN.into())
        && main.files.contains(SPEC)
        && let Ok(Some(version)) = state_store::etcd_version(aws, main, SPEC).await
    {
        return Ok(version);
    }
    let main = store.spec.as_ref().and_then(Spec::main);
    if let Some(version) = main.and_then(|main| version(main.version.as_ref()?)) {
        return Ok(version);
    }
    for backup in catalog.backups.all.clone() {
        let metadata = match catalog.metadata(&backup).await {
            Err(BackupError::DiskTooSmall(_)) => continue,
            metadata => metadata?,
        };
        if let Some(version) = metadata.and_then(|metadata| metadata.etcd_version.clone()) {
            return Ok(version);
        }
    }
    Err(catalog.state_store.failure.clone().map_or(Problem::EtcdVersionUnknown, Problem::Aws))
}
