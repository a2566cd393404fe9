//! Decides whether a plan may be applied although nobody has read it.

use etcd_backup_core::backup::{Backup, BackupWarning, Backups, STALE_AFTER, Source, TAKEN_TOGETHER, Verification};
use etcd_backup_core::cluster::SnapshotState::Pending;
use etcd_backup_core::ids::MAIN;
use etcd_backup_core::restore::{Hold, Plan, Warning};
use etcd_backup_core::state::ClusterState;
use etcd_backup_core::state_store::StateStoreWarning;
use itertools::Itertools;
use jiff::{SignedDuration, Timestamp};

use super::situation::Situation;

/// A damaged backup never gets better, so a restore only waits for a person if it loses more than hourly snapshots do.
const DAMAGE_ALLOWED: SignedDuration = SignedDuration::from_hours(1);
const CLOCK_ERROR_ALLOWED: SignedDuration = SignedDuration::from_mins(1);

/// The first reason to hold a plan. Those that only stop the event come last.
pub fn first(plan: &Plan, situation: &Situation) -> Option<Hold> {
    let mut of_warnings = plan.warnings.iter().filter_map(|warning| of_warning(plan, warning, &situation.backups));
    of_warnings
        .next()
        .or_else(|| clock_behind(plan, situation))
        .or_else(|| newer_backups(plan, situation))
        .or_else(|| pending_snapshot(plan, situation))
        .or_else(|| not_lost(plan, situation))
}

/// This names each warning, so that whoever adds one has to decide whether it holds a plan.
fn of_warning(plan: &Plan, warning: &Warning, backups: &Backups) -> Option<Hold> {
    match warning {
        Warning::AcceptedUnreadable => Some(Hold::AcceptedUnreadable),
        Warning::AlreadyRestored(..) => Some(Hold::AlreadyRestored),
        Warning::SameBackup(_) => Some(Hold::SameBackup),
        Warning::Discarded(_) => Some(Hold::Discarded),
        Warning::Untagged(id) => Some(Hold::Untagged(id.clone())),
        Warning::KeysetsMissing(_) => Some(Hold::KeysetsMissing),
        // Whoever names a backup has chosen its data.
        Warning::Backup(warning) => of_backup_warning(warning, backups).filter(|_| plan.event.backup.is_none()),
        Warning::StateStore(
            // `newer_backups` judges these.
            StateStoreWarning::Unread(_)
            | StateStoreWarning::SpecUnread(_)
            // Nothing is known to be wrong, and a lost cluster must not wait for that.
            | StateStoreWarning::PrivateKeysUnknown(_)
            | StateStoreWarning::SpecInvalid(_)
            | StateStoreWarning::BackupsElsewhere(..)
            | StateStoreWarning::BackupStore(_)
            | StateStoreWarning::CopyRead(..)
            | StateStoreWarning::CopyWithoutBackups(..)
            | StateStoreWarning::OriginalUnread(..),
        )
        | Warning::ImageUnchecked(_)
        | Warning::DlmUnread(_)
        // No other data would be better, and a person can solve these afterwards.
        | Warning::OlderThanSpec(_)
        | Warning::NewerThanSpec(_)
        | Warning::NoEncryptionConfig(_)
        | Warning::OldEncryptionKey(_)
        | Warning::NewKeys
        | Warning::NoNode(_)
        | Warning::MoreNodes(_)
        | Warning::NoCapacity(_)
        | Warning::UnknownEtcdCluster(_)
        | Warning::EncryptionDiffers(_)
        | Warning::TagsDropped(_)
        | Warning::TagsDemanded(_)
        // Copies are only used if somebody asks for them, or if nothing else can be read.
        | Warning::OlderCopies
        | Warning::Copies
        | Warning::CopiesNotGood(_)
        | Warning::NoCopy(_)
        // The restore fails before it touches the cluster.
        | Warning::KeyUnusable(..)
        // Applying a plan has its own rules for an unfinished restore.
        | Warning::TakesOver(_)
        | Warning::Unfinished { .. }
        // No plan has these.
        | Warning::NoRollback(..)
        | Warning::NotAttached(..)
        | Warning::NoBackupByKops(_)
        | Warning::OtherData
        | Warning::NotDeleted(..) => None,
    }
}

fn of_backup_warning(warning: &BackupWarning, backups: &Backups) -> Option<Hold> {
    match warning {
        BackupWarning::Doubtful(_) => Some(Hold::Doubtful),
        BackupWarning::OlderUnreadable(_) => {
            // Another member's snapshot of the same run shows the same data.
            let has_twin = |one: &Backup| backups.good().any(|(good, _)| good.at.duration_since(one.at).abs() <= TAKEN_TOGETHER);
            let mut unreadable = backups.all.iter().filter(|one| matches!(backups.known.get(&one.id), Some(Verification::Unreadable(_))));
            unreadable.any(|one| !has_twin(one)).then_some(Hold::MayBeEmptied)
        }
        // `newer_backups` and `clock_behind` judge these.
        BackupWarning::PassedOver(..)
        | BackupWarning::FromFuture(_)
        // No sound backup has newer data.
        | BackupWarning::Faulty(_)
        // Somebody has named the time or the file.
        | BackupWarning::NoReplay(..)
        | BackupWarning::ReplayEndsEarly(_)
        | BackupWarning::OtherEncryptionKeys(_)
        | BackupWarning::EncryptionKeysUnchecked(_)
        | BackupWarning::OtherCluster { .. }
        | BackupWarning::TimeOfFile => None,
    }
}

/// A backup is ignored because it is from the future, and by AWS's own time too. So it wasn't a node that misdated it.
fn clock_behind(plan: &Plan, situation: &Situation) -> Option<Hold> {
    let of_kops = situation.inventory.state_store.backup_store(&MAIN.into()).and_then(|store| store.future_written_at);
    let ignored =
        situation.backups.all.iter().filter(|one| one.at > plan.backup.at && one.is_from_future(plan.began_at));
    let by_aws = ignored.filter_map(|one| if one.id.snapshot().is_some() { Some(one.at) } else { of_kops }).max()?;
    let is_named = plan.event.backup.is_some() || plan.event.file.is_some();
    (!is_named && by_aws > plan.made_at + CLOCK_ERROR_ALLOWED).then_some(Hold::ClockBehind)
}

/// Backups that should have newer data than the chosen one, and can't be read or are damaged.
fn newer_backups(plan: &Plan, situation: &Situation) -> Option<Hold> {
    let (event, backups, store) = (&plan.event, &situation.backups, &situation.inventory.state_store);
    let metadata = plan.metadata().filter(|_| event.backup.is_none() && event.file.is_none())?;
    let state_at = metadata.state_at(plan.backup.at);
    let asked_for = || backups.all.iter().filter(|one| event.at.is_none_or(|at| one.at <= at));
    // etcd only changes with a quorum. So if most members have a good snapshot, those of the others have nothing newer.
    let good = asked_for().filter(|one| one.member.is_some() && backups.metadata(one).is_some());
    let settled_at =
        good.unique_by(|one| &one.member).nth(metadata.members.len() / 2).map(|one| one.at + TAKEN_TOGETHER);
    let after = |margin: SignedDuration| {
        let newer = asked_for().filter(move |one| one.at > state_at + margin);
        newer.filter(|one| {
            one.member.is_none() || Some(one.at) > settled_at && !is_of_later_blank(one, state_at, situation)
        })
    };
    // Of a blank volume that was deleted again, only this shows: it has followed another one since, and not by a restore.
    let was_blank = |one: &Backup| {
        matches!(&one.source, Source::Volume(id) if situation.inventory.volume(id).is_none())
            && backups.all.iter().any(|other| other.member == one.member && other.source != one.source)
            && backups.all.iter().all(|other| other.source != one.source || other.at > plan.backup.at)
            && !backups.is_restored_between(&plan.backup, one)
    };
    // A failed download is a failure too, but then the cluster's files were found.
    let is_unlisted = store.failure.is_some() && store.found_in.is_empty();
    // Only the spec says where kops keeps its backups.
    let lacks_spec = |warning: &_| matches!(warning, StateStoreWarning::SpecUnread(Some(error)) if error.is_transient);
    // The margin keeps one member's unreadable snapshot of the same run from holding up a restore.
    let is_unreadable = |one: &Backup| matches!(backups.known.get(&one.id), Some(Verification::Unreadable(_)));
    if is_unlisted || store.warnings.iter().any(lacks_spec) || after(STALE_AFTER).any(is_unreadable) {
        return Some(Hold::UnreadBackups);
    }
    let damaged = after(DAMAGE_ALLOWED).find(|one| backups.is_damaged(one) && !was_blank(one))?;
    Some(Hold::Damaged(state_at, damaged.at))
}

/// Whether a snapshot is of a volume that kops has created blank since that time. It never had the data.
fn is_of_later_blank(backup: &Backup, since: Timestamp, situation: &Situation) -> bool {
    let Source::Volume(id) = &backup.source else { return false };
    situation.inventory.volume(id).is_some_and(|volume| !volume.is_from_snapshot && volume.created >= since)
}

/// A cluster that is in use always has newer data than the backup, so its pending snapshots are no news.
fn pending_snapshot(plan: &Plan, situation: &Situation) -> Option<Hold> {
    let counts = match plan.state {
        ClusterState::Lost => true,
        ClusterState::InUse { .. } => false,
        _ => plan.event.wants_newest(),
    };
    let of_main = situation.cluster().snapshots.into_iter().filter(|(key, _)| counts && key.is_main());
    let unread = of_main.flat_map(|(_, all)| all).find(|snapshot| {
        snapshot.started >= plan.backup.at
            && (snapshot.state == Pending || snapshot.started >= plan.began_at)
            && !is_of_later_blank(&Backup::of_snapshot(snapshot), plan.backup.at, situation)
    })?;
    Some(Hold::PendingSnapshot(unread.id.clone()))
}

fn not_lost(plan: &Plan, situation: &Situation) -> Option<Hold> {
    let mut of_main = situation.volumes().into_iter().filter(|(key, _)| key.is_main()).flat_map(|(_, all)| all);
    let with_data = of_main.find(|volume| !volume.is_staged()).map(|volume| Hold::Volume(volume.id.clone()));
    (plan.state != ClusterState::Lost).then(|| with_data.unwrap_or(Hold::OtherVolume))
}
