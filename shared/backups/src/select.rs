//! Chooses the backup that a selector asks for.
//!
//! The rules are in [`etcd_backup_core::backup`]; this reads what they ask for.

use etcd_backup_aws::ec2;
use etcd_backup_core::backup::{
    Backup, BackupError, BackupMetadata, BackupSource, BackupWarning, Backups, Doubt, Doubtful, Next, NoBackup,
    NoReplay, Reason, Replaced, Selector, SetAside, Verification,
};
use etcd_backup_core::cluster::tags::{CLUSTER, DLM_POLICY, RESTORE, WRITTEN_FOR, cluster_of};
use etcd_backup_core::cluster::{Cluster, Snapshot, SnapshotState, has_etcd_tag};
use etcd_backup_core::format::Truncated;
use etcd_backup_core::ids::{BackupId, RestoreId};
use etcd_backup_core::state_store::{ArchivedFiles, BackupStore, StateStore};
use etcd_backup_kubernetes::selection::Selection;
use etcd_backup_records::RecordsError;
use itertools::Itertools;
use jiff::{SignedDuration, Timestamp};

use crate::catalog::{Catalog, eligible, is_from_before};
use crate::open::OpenBackup;
use crate::trashcan;

/// Without stamps in Leases, a replay lacks the last 35 seconds. If it lacks more than this, that is a warning.
const LACKING_MAX: SignedDuration = SignedDuration::from_mins(1);
/// The search for a loss skips this many older backups that are too large for the disk. Then it fails.
const TOO_LARGE_MAX: usize = 3;
/// So many backups are tried to find out which Kubernetes cluster a file would replace.
const COMPARED_MAX: usize = 3;

/// The backup to use.
#[derive(Debug)]
pub struct Choice {
    /// Which one it is, and its data.
    pub opened: OpenBackup,
    /// What people should know about the choice.
    pub warnings: Vec<BackupWarning>,
}

/// Chooses and opens the good backup with the newest data, or the one that the selector asks for.
///
/// # Errors
///
/// If there is no good backup, or if it is doubtful and the selector doesn't ask for it.
pub async fn choose(catalog: &mut Catalog<'_>, selector: &Selector) -> Result<Choice, BackupError> {
    loop {
        let (mut choice, improved) = best(catalog, selector).await?;
        // Other backups may be read now, and the disk may only have room for one.
        let backup = choice.opened.backup.clone();
        let metadata = choice.opened.metadata.clone();
        catalog.kept = Some(choice.opened);
        let mut warnings = doubts(catalog, selector, improved.as_ref().unwrap_or(&backup)).await?;
        warnings.append(&mut choice.warnings);
        warnings.extend(other_encryption_keys(catalog, &metadata).await?);
        let opened = catalog.open(&backup).await?;
        if let Some(opened) = opened.filter(|opened| opened.metadata == metadata) {
            return replayed(catalog, Choice { opened, warnings }, selector.at(), Selection::default()).await;
        }
    }
}

/// The backup that [`choose`] would take without a selector. It relies on earlier reads, and opens none again.
pub async fn pick(catalog: &mut Catalog<'_>) -> Result<(Backup, BackupMetadata, Vec<BackupWarning>), BackupError> {
    let allowed = catalog.read_newest(|all| eligible(all, None)).await?;
    let Next::Take(backup, metadata) = allowed.newest() else {
        return Err(why_none(&allowed, catalog, &Selector::Latest));
    };
    Ok((backup.clone(), metadata.clone(), doubts(catalog, &Selector::Latest, backup).await?))
}

/// Like [`choose`], but doesn't ask whether etcd had lost its data before that backup.
///
/// A replayed state may lack the objects that aren't in `part`.
pub async fn newest(catalog: &mut Catalog<'_>, selector: &Selector, part: Selection) -> Result<Choice, BackupError> {
    let (base, _) = best(catalog, selector).await?;
    replayed(catalog, base, selector.at(), part).await
}

/// Opens a file, and compares it with the present Kubernetes cluster.
pub async fn from_file(catalog: &mut Catalog<'_>, path: &str) -> Result<Choice, BackupError> {
    let opened = catalog.open_file(path).await?;
    let own = &opened.metadata;
    let present = present_cluster(catalog).await.unwrap_or_default();
    // The disk may only have room for the file and the new database.
    catalog.kept = None;
    let ids = own.kubernetes_id.as_ref().zip(present.kubernetes_id.as_ref());
    let is_same =
        ids.map_or(own.is_same_etcd(&present) && !own.is_other_cluster(&present), |(own, present)| own == present);
    let warnings = [
        (!is_same).then_some(BackupWarning::OtherCluster { is_certain: ids.is_some() }),
        own.fault.map(BackupWarning::Faulty),
        opened.contents.written_at.is_none().then_some(BackupWarning::TimeOfFile),
        keys_missing_in(&present, own),
    ];
    Ok(Choice { opened, warnings: warnings.into_iter().flatten().collect() })
}

/// What is in the latest good backup. This never fails, because a file is the way out if backups can't be read.
async fn present_cluster(catalog: &mut Catalog<'_>) -> Option<BackupMetadata> {
    let completed = catalog.backups.filter(|backup| !backup.is_pending && is_from_before(backup, None));
    for backup in completed.all.iter().take(COMPARED_MAX) {
        if let Ok(Some(metadata)) = catalog.metadata(backup).await {
            return Some(metadata.clone());
        }
    }
    None
}

/// The state at a time after a backup.
///
/// If etcd's write-ahead log (WAL) doesn't give it, this is that backup, with the reason.
async fn replayed(
    catalog: &Catalog<'_>,
    mut base: Choice,
    at: Option<Timestamp>,
    part: Selection,
) -> Result<Choice, BackupError> {
    let base_at = base.opened.backup.at;
    // No log goes on from a database in the trashcan.
    let is_last = matches!(base.opened.backup.source, BackupSource::Trashcan(_));
    let Some(at) = at.filter(|at| *at > base.opened.metadata.state_at(base_at) && !is_last) else {
        return Ok(base);
    };
    let logs = catalog.logs_after(at);
    let why = match catalog.replay(&base.opened, logs, at).await? {
        Ok(replay) => {
            let first = base.opened.metadata.revision;
            let revision = replay.clock.revision_at(at).unwrap_or(first);
            let reached = replay.clock.time_of(revision);
            if reached + LACKING_MAX < at && !replay.history.changes().is_empty() {
                base.warnings.push(BackupWarning::ReplayEndsEarly(reached));
            }
            if revision == first {
                return Ok(base);
            }
            let log = replay.log.id.clone();
            match replay.open_part(revision, part).await {
                Ok(opened) => return Ok(Choice { opened, ..base }),
                Err(error) => NoReplay::Failed([(log, error.to_string())].into_iter().collect()),
            }
        }
        Err(why) => why,
    };
    base.warnings.push(BackupWarning::NoReplay(base_at, why));
    Ok(base)
}

/// Like [`stored`], unless etcd-manager has replaced that etcd since, and its trashcan has later changes.
///
/// In that case, the second value is the stored backup that the choice improves on, if there is one.
async fn best(catalog: &mut Catalog<'_>, selector: &Selector) -> Result<(Choice, Option<Backup>), BackupError> {
    if let Some(id @ BackupId::Trashcan(..)) = selector.id() {
        let opened = named_in_trashcan(catalog, selector, id).await?;
        return Ok((
            Choice { warnings: Vec::from_iter(opened.metadata.fault.map(BackupWarning::Faulty)), opened },
            None,
        ));
    }
    let mut choice = stored(catalog, selector).await;
    let base = choice.as_ref().ok().map(|choice| choice.opened.backup.clone());
    let Some(replaced) = replaced_etcd(catalog, selector, &choice).await? else { return Ok((choice?, None)) };
    let named = named(catalog, selector.id()).await?;
    let allow = |all: &Backups| match selector.id() {
        Some(_) => all.filter(|backup| named.contains(&backup.id)),
        None => eligible(all, None),
    };
    if allow(&catalog.backups).has_new_etcd_after(&replaced) {
        // The disk may only have room for one.
        catalog.kept = choice.ok().map(|choice| choice.opened);
        // For a time, the later snapshots are still unread.
        let snapshots = catalog.read_newest(allow).await?.with_trashcan(&replaced, Timestamp::now());
        if let Some(found) = trashcan::find(catalog, snapshots, &replaced, selector.at()).await?
            && let Some(opened) = catalog.open(&found).await?
        {
            let allowed = allow(&catalog.backups).filter(|one| is_from_before(one, selector.at()));
            return Ok((with_warnings(opened, &allowed, catalog, selector), base));
        }
        // A snapshot may have turned out to be unreadable.
        choice = stored(catalog, selector).await;
    }
    let mut choice = choice?;
    let lacks_snapshot = *selector == Selector::Latest && lacks_snapshot_of_loss(catalog, &choice.opened.backup);
    choice.warnings.extend(lacks_snapshot.then_some(BackupWarning::TrashcanNotTaken));
    Ok((choice, None))
}

/// The etcd whose last changes would be better than what [`stored`] has returned.
async fn replaced_etcd(
    catalog: &mut Catalog<'_>,
    selector: &Selector,
    stored: &Result<Choice, BackupError>,
) -> Result<Option<Replaced>, BackupError> {
    Ok(match (stored, selector.id()) {
        (Ok(Choice { opened, .. }), None) if !catalog.backups.is_doubtful(&opened.backup) => {
            Some(Replaced::of_backup(&opened.backup, &opened.metadata))
        }
        (Err(BackupError::NoBackup(_)), None) => catalog.backups.replaced_without_backup(),
        // The snapshots for a rollback also have the trashcans.
        (Err(BackupError::NoBackup(_)), Some(id @ BackupId::Restore(_))) => {
            let ids = named(catalog, Some(id)).await?;
            let at = catalog.backups.all.iter().rfind(|one| ids.contains(&one.id)).map(|first| first.at);
            match catalog.read_newest(|all| eligible(all, at)).await?.newest() {
                Next::Take(backup, data) => Some(Replaced::of_backup(backup, data)),
                _ => catalog.backups.replaced_without_backup(),
            }
        }
        _ => None,
    })
}

async fn named_in_trashcan(
    catalog: &mut Catalog<'_>,
    selector: &Selector,
    id: &BackupId,
) -> Result<OpenBackup, BackupError> {
    let snapshot = id.stored_in().cloned().map(BackupId::Snapshot);
    named(catalog, snapshot.as_ref()).await?;
    let snapshot = catalog.backups.all.iter().find(|one| Some(&one.id) == snapshot.as_ref());
    let snapshot = snapshot.ok_or_else(|| BackupError::UnknownBackup(id.clone(), None))?;
    let backup = Backup { id: id.clone(), source: BackupSource::Trashcan(snapshot.clone().into()), ..snapshot.clone() };
    let opened = catalog.open(&backup).await?;
    opened.ok_or_else(|| why_none(&Backups { all: vec![backup], ..catalog.backups.clone() }, catalog, selector))
}

fn lacks_snapshot_of_loss(catalog: &Catalog, last_good: &Backup) -> bool {
    let etcd = Cluster::find(&catalog.cluster, &catalog.volumes, []);
    eligible(&catalog.backups, None).lacks_snapshot_of_loss(last_good, etcd.volumes_of_main())
}

/// Like [`newest`], but never replays the WAL, and doesn't look into trashcans.
pub(crate) async fn stored(catalog: &mut Catalog<'_>, selector: &Selector) -> Result<Choice, BackupError> {
    let named = named(catalog, selector.id()).await?;
    // A named backup that was bad is read again, because somebody may have repaired it.
    catalog.backups.known.retain(|id, found| matches!(found, Verification::Good(_)) || !named.contains(id));
    let allow = |all: &Backups| match selector.id() {
        Some(_) => all.filter(|backup| named.contains(&backup.id)),
        None => eligible(all, selector.at()),
    };
    let (allowed, opened) = catalog.open_newest(allow).await?;
    let opened = opened.ok_or_else(|| why_none(&allowed, catalog, selector))?;
    Ok(with_warnings(opened, &allowed, catalog, selector))
}

/// The choice of a backup instead of the other allowed ones.
fn with_warnings(opened: OpenBackup, allowed: &Backups, catalog: &Catalog, selector: &Selector) -> Choice {
    let mut warnings = Vec::from_iter(opened.metadata.fault.map(BackupWarning::Faulty));
    let ignored: Truncated<_, _> =
        catalog.backups.all.iter().filter(|other| !is_from_before(other, None)).map(|other| other.id.clone()).collect();
    if !ignored.is_empty() && *selector == Selector::Latest {
        warnings.push(BackupWarning::FromFuture(ignored));
    }
    let passed_over = allowed.unusable(Some(&opened.backup));
    if !passed_over.is_empty() {
        warnings.push(BackupWarning::PassedOver(opened.backup.at, passed_over));
    }
    let archived = newest_archived(allowed, catalog).filter(|(backup, _)| backup.at > opened.backup.at);
    warnings.extend(archived.map(|(_, files)| BackupWarning::Archived(files)));
    Choice { opened, warnings }
}

/// The newest backup that can't be read because it is archived, and its files that S3 must restore.
fn newest_archived<'a>(allowed: &'a Backups, catalog: &Catalog) -> Option<(&'a Backup, ArchivedFiles)> {
    let backup = allowed.all.iter().find(|backup| allowed.is_archived(backup))?;
    Some((backup, catalog.state_store.archived_files(&backup.id))).filter(|(_, files)| !files.is_empty())
}

/// The problem if none of the allowed backups is good.
fn why_none(allowed: &Backups, catalog: &Catalog, selector: &Selector) -> BackupError {
    if let Some(newest) = allowed.all.first()
        && let BackupId::Snapshot(id) = &newest.id
        && newest.is_pending
        && selector.id().is_some()
    {
        return BackupError::SnapshotPending(id.clone());
    }
    if let Some((backup, files)) = newest_archived(allowed, catalog).filter(|_| *selector != Selector::Latest) {
        return BackupError::BackupArchived(backup.id.clone(), files);
    }
    let is_of_deleted =
        |one: &Backup| is_from_before(one, selector.at()) && Some(one.at) <= catalog.backups.deleted_at();
    BackupError::NoBackup(Box::new(NoBackup {
        is_named: selector.id().is_some(),
        unusable: allowed.unusable(None),
        has_unreadable: allowed.has_unreadable() || allowed.all.iter().any(|backup| allowed.is_archived(backup)),
        set_aside: SetAside::find(&catalog.snapshots, selector.at()),
        has_volumes: catalog.has_volumes,
        has_only_history: allowed.all.is_empty() && catalog.backups.all.iter().any(is_of_deleted),
        lacks_state_store: catalog.state_store.searched.is_empty(),
        state_store_failure: catalog.state_store.failure.clone(),
        state_store_warnings: catalog.state_store.warnings.clone(),
        is_protokube: *selector == Selector::Latest && is_run_by_protokube(allowed, &catalog.state_store),
    }))
}

/// Whether each member's newest snapshot is protokube's, and nothing suggests an upgrade to etcd-manager since.
///
/// An upgraded cluster still has such snapshots, and a copy of them would lose all later changes.
fn is_run_by_protokube(backups: &Backups, store: &StateStore) -> bool {
    let of_protokube = Verification::Unreadable(Reason::Protokube);
    let newest = backups.all.iter().filter(|one| !one.is_pending).unique_by(|one| &one.member).collect_vec();
    let has_store_problem = store.failure.is_some() || !store.warnings.is_empty();
    let has_files_of_newer_kops = store.spec.is_some() || store.backup_stores.iter().any(BackupStore::exists);
    !newest.is_empty()
        && newest.iter().all(|one| backups.known.get(&one.id) == Some(&of_protokube))
        && !has_store_problem
        && !has_files_of_newer_kops
        && backups.accepted_cluster().is_none()
}

/// A warning if objects are encrypted with a key that the newest backup doesn't use, because it may be gone.
async fn other_encryption_keys(
    catalog: &mut Catalog<'_>,
    chosen: &BackupMetadata,
) -> Result<Option<BackupWarning>, BackupError> {
    if chosen.encryption_keys.is_empty() {
        return Ok(None);
    }
    let all = match catalog.read_newest(|all| eligible(all, None)).await {
        Err(BackupError::DiskTooSmall(_)) => {
            return Ok(Some(BackupWarning::EncryptionKeysUnchecked(chosen.encryption_keys.clone())));
        }
        all => all?,
    };
    let Next::Take(_, newest) = all.newest() else {
        return Ok(None);
    };
    Ok(keys_missing_in(newest, chosen))
}

fn keys_missing_in(newest: &BackupMetadata, chosen: &BackupMetadata) -> Option<BackupWarning> {
    // Without any Secret, the newest backup doesn't show which keys the API server has.
    if newest.secrets == 0 && newest.encryption_keys.is_empty() {
        return None;
    }
    let mut names = chosen.encryption_keys.clone();
    names.retain(|name| !newest.encryption_keys.contains(name));
    (!names.is_empty()).then_some(BackupWarning::OtherEncryptionKeys(names))
}

/// Finds out whether a backup is doubtful. That is an error, unless the selector names the backup or its time.
async fn doubts(
    catalog: &mut Catalog<'_>,
    selector: &Selector,
    backup: &Backup,
) -> Result<Vec<BackupWarning>, BackupError> {
    // The history isn't doubtful, but it may be an emptied etcd.
    let of_history = catalog.backups.is_foreign(backup).then_some(BackupWarning::OtherCluster { is_certain: true });
    // Without an earlier backup, a database in the trashcan is only chosen if it is of the accepted etcd.
    if selector.id().is_some() || matches!(backup.source, BackupSource::Trashcan(_)) {
        let warning = catalog.backups.is_doubtful(backup).then(|| BackupWarning::Doubtful(Doubtful::new(backup)));
        return Ok(Vec::from_iter(warning.or(of_history)));
    }
    let mut warnings = match find_loss(catalog, backup, selector.at()).await? {
        Some(doubtful) if selector.at().is_none() => {
            let lacks_data = catalog.health().await.map_or(!catalog.has_volumes, |health| health.lacks_data());
            let is_unacceptable = lacks_data || !catalog.backups.has_new_cluster(Timestamp::now());
            return Err(BackupError::Doubtful(Doubtful { is_unacceptable, ..doubtful }.into()));
        }
        doubtful => Vec::from_iter(doubtful.map(BackupWarning::Doubtful).or(of_history)),
    };
    // Without an accepted cluster, only the older backups would show a loss.
    let unreadable = catalog.backups.since_deletion().filter(|older| {
        older.at < backup.at && catalog.backups.is_unreadable(older) && !catalog.backups.is_archived(older)
    });
    if !unreadable.all.is_empty() && catalog.backups.accepted_cluster().is_none() {
        warnings.push(BackupWarning::OlderUnreadable(unreadable.unusable(None)));
    }
    Ok(warnings)
}

/// Reads backups until it is clear whether one is doubtful or has a rival, and which backup to offer instead.
async fn find_loss(
    catalog: &mut Catalog<'_>,
    backup: &Backup,
    at: Option<Timestamp>,
) -> Result<Option<Doubtful>, BackupError> {
    if let Err(unread) = catalog.backups.disagreeing_sources().map_err(Backup::clone) {
        catalog.metadata(&unread).await?;
    }
    if let Ok(Some((of_kops, snapshot))) = catalog.backups.disagreeing_sources() {
        return Ok(Some(Doubtful { earlier: Some(snapshot.clone()), is_rival: true, ..Doubtful::new(of_kops) }));
    }
    let mut too_large = 0;
    let last_before_loss = loop {
        match catalog.backups.search_for_loss(backup) {
            Doubt::Read(older) => match catalog.metadata(&older).await {
                Ok(_) => {}
                Err(BackupError::DiskTooSmall(_)) if too_large < TOO_LARGE_MAX => too_large += 1,
                Err(error) => return Err(error),
            },
            Doubt::No => {
                let allowed = eligible(&catalog.backups, at);
                let pair = |doubtful, other: &Backup, is_rival| Doubtful {
                    earlier: Some(other.clone()),
                    is_rival,
                    ..Doubtful::new(doubtful)
                };
                let rivals = allowed.rival(backup).map(|rival| pair(backup, rival, true));
                let loss = allowed.loss(Timestamp::now()).filter(|it| it.has_kubernetes && at.is_none());
                let doubtful = allowed.doubtful_candidate().or(loss.as_ref().map(|loss| &loss.backup));
                return match (rivals, doubtful) {
                    (None, Some(doubtful)) => {
                        with_last_change(catalog, pair(doubtful, backup, false), at).await.map(Some)
                    }
                    (rivals, _) => Ok(rivals),
                };
            }
            Doubt::Yes(last) => break last,
        }
    };
    let earlier = match last_before_loss {
        Some(last) => Some(newest_of_same_cluster(catalog, last, at).await?),
        None => None,
    };
    let is_restored = is_from_unknown_restore(&catalog.backups, backup, earlier.as_ref());
    with_last_change(catalog, Doubtful { earlier, is_restored, ..Doubtful::new(backup) }, at).await.map(Some)
}

/// Offers the earlier cluster's database in the trashcan instead of its last backup, or asks for a snapshot of it.
async fn with_last_change(
    catalog: &mut Catalog<'_>,
    mut loss: Doubtful,
    at: Option<Timestamp>,
) -> Result<Doubtful, BackupError> {
    loss.lacks_snapshot = loss.earlier.as_ref().is_some_and(|earlier| lacks_snapshot_of_loss(catalog, earlier));
    let replaced = match &loss.earlier {
        Some(earlier) => catalog.backups.metadata(earlier).map(|data| Replaced::of_backup(earlier, data)),
        None => catalog.backups.replaced_without_backup(),
    };
    if let Some(replaced) = replaced {
        let snapshots = eligible(&catalog.backups, None).with_trashcan(&replaced, Timestamp::now());
        loss.earlier = trashcan::find(catalog, snapshots, &replaced, at).await?.or(loss.earlier);
    }
    Ok(loss)
}

/// Whether a doubtful backup's cluster came with restored volumes, after the accepted cluster was last seen.
///
/// It didn't if it was doubtful before, because then somebody may have restored the emptied etcd by mistake.
fn is_from_unknown_restore(backups: &Backups, doubtful: &Backup, earlier: Option<&Backup>) -> bool {
    let (Some(accepted), Some(restored_at), Some(own)) =
        (&backups.accepted, backups.volumes_restored_at, backups.metadata(doubtful))
    else {
        return false;
    };
    let last_seen_at = earlier.map_or(accepted.data_seen_at, |one| one.at.max(accepted.data_seen_at));
    let mut before = backups.good().filter(|(one, _)| one.at < restored_at && backups.is_doubtful(one));
    (last_seen_at..doubtful.at).contains(&restored_at) && before.all(|(_, data)| data.is_other_cluster(own))
}

/// The backup with the newest data of a Kubernetes cluster.
///
/// Its last backup before the loss may be of a member that was cut off, and other members may have kept their data.
async fn newest_of_same_cluster(
    catalog: &mut Catalog<'_>,
    last: Backup,
    at: Option<Timestamp>,
) -> Result<Backup, BackupError> {
    let own = catalog.backups.metadata(&last).cloned().unwrap_or_default();
    let of_same_cluster = |all: &Backups| {
        eligible(all, at).filter(|backup| match all.metadata(backup) {
            Some(metadata) => !metadata.is_other_cluster(&own) && !all.is_doubtful(backup),
            None => backup.at <= last.at,
        })
    };
    match catalog.read_newest(of_same_cluster).await?.newest() {
        Next::Take(backup, _) => Ok(backup.clone()),
        _ => Ok(last),
    }
}

/// The backups that an id stands for. Adds them to the catalog if it lacks them.
async fn named(catalog: &mut Catalog<'_>, id: Option<&BackupId>) -> Result<Vec<BackupId>, BackupError> {
    let Some(id) = id else {
        return Ok(Vec::new());
    };
    if catalog.backups.all.iter().any(|backup| backup.id == *id) {
        return Ok(vec![id.clone()]);
    }
    let found = match id {
        BackupId::Restore(restore) => rollback(catalog, restore).await?,
        BackupId::Snapshot(snapshot) => ec2::snapshots_by_id(catalog.aws, std::slice::from_ref(snapshot)).await?,
        BackupId::Kops(_) | BackupId::File(_) | BackupId::Trashcan(..) => Vec::new(),
    };
    if found.is_empty() {
        let failure = catalog.state_store.failure.clone().map(Box::new);
        return Err(BackupError::UnknownBackup(id.clone(), failure));
    }
    for snapshot in &found {
        check_readable(snapshot, catalog)?;
    }
    let backups: Vec<Backup> = found.iter().map(Backup::of_snapshot).collect();
    let ids = backups.iter().map(|backup| backup.id.clone()).collect();
    let unlisted = backups.into_iter().filter(|backup| !catalog.backups.all.contains(backup)).collect();
    catalog.backups.add(unlisted);
    catalog.snapshots.extend(found);
    Ok(ids)
}

/// The usable snapshots that a restore has taken of the volumes that it replaced.
///
/// Their tags show that, so no record is needed.
///
/// # Errors
///
/// If there are none.
pub async fn rollback(catalog: &Catalog<'_>, id: &RestoreId) -> Result<Vec<Snapshot>, BackupError> {
    let tag = id.to_string();
    let taken = catalog.snapshots.iter().filter(|snapshot| snapshot.tags.get(RESTORE) == Some(&tag));
    // If DLM takes a snapshot of a new volume, it copies the tag of the restore, too.
    let taken = taken.filter(|snapshot| !snapshot.tags.contains_key(DLM_POLICY));
    let usable = Vec::from_iter(taken.filter(|snapshot| snapshot.is_usable()).cloned());
    if !usable.is_empty() {
        return Ok(usable);
    }
    match catalog.records.restores(&catalog.cluster).await {
        Ok(restores) if restores.find(id).is_none() => Err(BackupError::UnknownRestore(id.clone())),
        Err(RecordsError::Aws(error)) => Err(error.into()),
        _ => Err(BackupError::NoRollback(id.clone())),
    }
}

/// Checks that the function may read a snapshot that a person has named.
fn check_readable(snapshot: &Snapshot, catalog: &Catalog) -> Result<(), BackupError> {
    let (id, cluster) = (snapshot.id.clone(), &catalog.cluster);
    let owner = snapshot.tags.cluster();
    if [SnapshotState::Error, SnapshotState::Archived].contains(&snapshot.state) {
        return Err(BackupError::SnapshotArchived(id));
    }
    if owner.as_ref() == Some(cluster) {
        // template.yaml denies the function all others. Without a stack, the person's own permissions count.
        let is_ours = [RESTORE, WRITTEN_FOR].iter().any(|key| snapshot.tags.contains_key(*key));
        let is_allowed = catalog.is_local || is_ours || has_etcd_tag(&snapshot.tags);
        return if is_allowed { Ok(()) } else { Err(BackupError::SnapshotUntagged(id)) };
    }
    let mut tagged = (*snapshot.tags).clone();
    tagged.insert(CLUSTER.to_owned(), cluster.to_string());
    // An original may be the only backup of another cluster, so it must keep its tags.
    if (owner.is_none() || snapshot.is_copy()) && cluster_of(&tagged).is_some() {
        return Err(BackupError::SnapshotUntagged(id));
    }
    Err(BackupError::SnapshotOfOtherCluster(id))
}
