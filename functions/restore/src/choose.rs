//! Chooses the backup to restore.

use etcd_backup_aws::backups::Listing;
use etcd_backup_aws::{Aws, ec2};
use etcd_backup_core::backup::{Backup, Backups, Doubt, Next, Verdict};
use etcd_backup_core::bail;
use etcd_backup_core::cluster::{Snapshot, SnapshotState};
use etcd_backup_core::corrections::create_tags;
use etcd_backup_core::error::{Error, ErrorKind, other_places};
use etcd_backup_core::ids::{BackupId, ClusterName, RestoreId, SnapshotId};
use etcd_backup_core::restore_event::{Action, Event};
use etcd_backup_core::restore_record::{Record, Restore};
use etcd_backup_core::tags::{CLUSTER, Tags, cluster_of};
use jiff::Timestamp;

use crate::{copy, tags};

/// Chooses the good backup with the newest data. Chooses none while EC2 is writing a snapshot that may be this one.
///
/// `named` has the backups that the field `backup` of the event stands for.
///
/// # Errors
///
/// If there is no good backup, or if it is doubtful and the event doesn't ask for it.
pub async fn backup(
    event: &Event,
    named: &[BackupId],
    listing: &mut Listing<'_>,
    restore: &mut Restore,
) -> Result<(), Error> {
    let is_allowed = |backup: &Backup, _: Option<&str>| match event.backup {
        Some(_) => named.contains(&backup.id),
        None => event.at.is_none_or(|at| backup.at <= at),
    };
    let allowed = listing.read_newest(is_allowed).await?;
    let is_awaited = |backup: &Backup| backup.is_pending && named.contains(&backup.id);
    let (backup, facts) = match allowed.newest(Timestamp::now()) {
        Next::Take(backup, facts) => (backup, facts),
        Next::Nothing if !allowed.all.iter().any(is_awaited) => {
            return Err(no_backup(event, &allowed, listing));
        }
        _ => return Ok(()),
    };
    let (at, warnings) = (backup.at, &mut restore.warnings);
    if event.backup.is_none() {
        match doubt(event, backup, listing).await? {
            Some(doubt) if event.at.is_none() => bail!(
                BackupDoubtful,
                "{doubt}\nTo restore the newest backup all the same:\n{}",
                event.with_backup(&backup.id).command()
            ),
            doubt => warnings.extend(doubt),
        }
        let unread = listing.backups.filter(|older| {
            let verdict = listing.backups.known.get(&older.id);
            older.at < at && matches!(verdict, Some(Verdict::Unreadable(_)))
        });
        warnings.extend(unread.unusable(None).map(|reasons| {
            format!("Check the contents. etcd may have lost its data before this backup, and older ones can't be read:\n{reasons}")
        }));
    } else if listing.backups.is_doubtful(backup) {
        warnings.push(backup.doubt_warning());
    }
    if let Some(unusable) = allowed.unusable(Some(backup)) {
        warnings.push(format!(
            "The backup of {at} is used, because newer ones can't be:\n{unusable}"
        ));
    }
    (restore.backup, restore.facts) = (Some(backup.clone()), Some(facts.clone()));
    Ok(())
}

/// Reads older backups until it is clear whether they belong to the same Kubernetes cluster. If not, says what to do.
async fn doubt(
    event: &Event,
    backup: &Backup,
    listing: &mut Listing<'_>,
) -> Result<Option<String>, Error> {
    let instead = loop {
        match listing.backups.doubt(backup) {
            Doubt::Unknown(older) => drop(listing.facts(&older.clone()).await?),
            Doubt::No => return Ok(None),
            Doubt::Yes(None) => break "There is no good backup of the earlier cluster.".to_owned(),
            Doubt::Yes(Some(earlier)) => {
                let Backup { at, id, .. } =
                    newest_of_same_cluster(earlier.clone(), listing).await?;
                let command = event.with_backup(&id).command();
                break format!(
                    "To restore the last backup of the earlier cluster, from {at}:\n{command}"
                );
            }
        }
    };
    Ok(Some(format!("{} {instead}", backup.doubt_warning())))
}

/// The backup with the newest data of a Kubernetes cluster. Its last backup may be of a member that was cut off.
async fn newest_of_same_cluster(last: Backup, listing: &mut Listing<'_>) -> Result<Backup, Error> {
    let own = listing.backups.kubernetes_id(&last).map(str::to_owned);
    let is_same = |backup: &Backup, id: Option<&str>| {
        backup.at <= last.at && (id.is_none() || id == own.as_deref())
    };
    match listing.read_newest(is_same).await?.newest(Timestamp::now()) {
        Next::Take(backup, _) => Ok(backup.clone()),
        _ => Ok(last),
    }
}

/// The error if no allowed backup is good. It has the reasons, and a command that may help.
fn no_backup(event: &Event, allowed: &Backups, listing: &Listing) -> Error {
    let cluster = &event.cluster;
    let mut lines = vec![match (&event.backup, event.at) {
        (Some(id), _) => format!("The backup {id} of {cluster} isn't good."),
        (None, Some(at)) => format!("{cluster} has no good backup from {at} or before."),
        (None, None) => format!("{cluster} has no good backup."),
    }];
    lines.extend(allowed.unusable(None));
    if allowed.has_unreadable() {
        lines.push(copy::offer(event));
    } else {
        lines.push(other_places(cluster));
    }
    let kind = match event.backup {
        Some(_) => ErrorKind::BackupDamaged,
        None => ErrorKind::NoBackup,
    };
    Error::new(kind, lines.join("\n") + &listing.failure_note())
}

/// The backups that the field `backup` of an event stands for. Adds them to the listing if it lacks them.
pub async fn named(
    aws: &Aws,
    event: &Event,
    listing: &mut Listing<'_>,
    restores: &Record,
) -> Result<Vec<BackupId>, Error> {
    let (cluster, Some(id)) = (&event.cluster, &event.backup) else {
        return Ok(Vec::new());
    };
    if listing.backups.all.iter().any(|backup| backup.id == *id) {
        return Ok(vec![id.clone()]);
    }
    // EC2 would take `*` and `?` for wildcards.
    let is_snapshot = id.as_str().starts_with("snap-") && !id.as_str().contains(['*', '?']);
    let wanted = match event.named_restore() {
        Some(restore) => saved_by(&restore, restores)?,
        None => Vec::from_iter(is_snapshot.then(|| id.as_str().into())),
    };
    let mut found = ec2::snapshots_by_id(aws, &wanted).await?;
    if found.iter().any(Snapshot::is_usable) {
        found.retain(Snapshot::is_usable);
    }
    if found.is_empty() {
        bail!(
            InvalidEvent,
            "backup: {cluster} has no backup {id}, or this account may not use it. To see all backups:\n{}{}",
            Action::List.command(cluster),
            listing.failure_note()
        );
    }
    for snapshot in &found {
        check_readable(snapshot, cluster, &aws.region())?;
    }
    let backups: Vec<Backup> = found.iter().map(Backup::of_snapshot).collect();
    let ids = backups.iter().map(|backup| backup.id.clone()).collect();
    listing.backups.add(backups);
    listing.snapshots.extend(found);
    Ok(ids)
}

/// The snapshots that a restore has taken of the volumes that it replaced.
fn saved_by(id: &RestoreId, restores: &Record) -> Result<Vec<SnapshotId>, Error> {
    let restore = restores.find(id).ok_or_else(|| restores.not_found(id))?;
    let saved: Vec<SnapshotId> = restore.saved.values().flatten().cloned().collect();
    if saved.is_empty() {
        bail!(
            NoBackup,
            "{id} has taken no snapshots of old volumes, so it can't be taken back. A restore takes them after it has \
             terminated the masters, if there are old volumes. If a later restore has replaced it, name that one."
        );
    }
    Ok(saved)
}

/// Checks that the function can read a snapshot that a person has named.
fn check_readable(snapshot: &Snapshot, cluster: &ClusterName, region: &str) -> Result<(), Error> {
    let (id, owner) = (&snapshot.id, cluster_of(&snapshot.tags));
    if [SnapshotState::Error, SnapshotState::Archived].contains(&snapshot.state) {
        bail!(
            InvalidEvent,
            "backup: {id} has failed or is archived. If it is archived, restore it first:\n\
             aws ec2 restore-snapshot-tier --region {region} --snapshot-id {id} --permanent-restore"
        );
    }
    if owner.as_ref() == Some(cluster) {
        return Ok(());
    }
    let tag = Tags::from([(CLUSTER.to_owned(), cluster.to_string())]);
    let mut tagged = (*snapshot.tags).clone();
    tagged.extend(tag.clone());
    // An original may be the only backup of another cluster, so it must keep its tags.
    if (owner.is_none() || snapshot.is_copy()) && cluster_of(&tagged).is_some() {
        bail!(
            InvalidEvent,
            "backup: {id} may only be read if a tag names its cluster. Add the tag, and try again:\n{}",
            create_tags(region, id.as_str(), &tag)
        );
    }
    bail!(
        InvalidEvent,
        "backup: {id} belongs to another cluster. To restore its data, copy it, and try again with the id of the copy:\n\
         aws ec2 copy-snapshot --region {region} --source-region {region} --source-snapshot-id {id} {}",
        tags::cli_option(cluster)
    )
}
