//! Decides whether a plan may be applied although nobody has read it.
//!
//! It is held if it knows a way to better data, or says that the cluster may not start.

use etcd_backup_core::backup::{Backup, BackupSource, BackupWarning, Backups, STALE_AFTER, TAKEN_TOGETHER};
use etcd_backup_core::cluster::SnapshotState::Pending;
use etcd_backup_core::cluster::is_quorum;
use etcd_backup_core::health::Health;
use etcd_backup_core::ids::MAIN;
use etcd_backup_core::restore::{Hold, Plan, Warning};
use etcd_backup_core::state::ClusterState;
use etcd_backup_core::state_store::StateStoreWarning;
use itertools::Itertools;
use jiff::{SignedDuration, Timestamp};

use super::situation::Situation;
use super::survivors;

/// A damaged backup never gets better, so a restore only waits for a person if it loses more than hourly snapshots do.
const DAMAGE_ALLOWED: SignedDuration = SignedDuration::from_hours(1);
const CLOCK_ERROR_ALLOWED: SignedDuration = SignedDuration::from_mins(1);

/// The first reason to hold a plan. Those that only stop the event come last.
pub fn first(plan: &Plan, situation: &Situation, health: &Health) -> Option<Hold> {
    // Whoever names a backup or a file has chosen the data.
    let is_named = plan.event.backup.is_some() || plan.event.file.is_some();
    let of_warning = |warning| match meaning(warning, plan, situation) {
        Meaning::BetterData(hold) if !is_named => Some(hold),
        Meaning::MayHarm(hold) => Some(hold),
        _ => None,
    };
    let first = plan.warnings.iter().find_map(of_warning);
    first
        .or_else(|| clock_behind(plan, situation).or_else(|| newer_backups(plan, situation)).filter(|_| !is_named))
        .or_else(|| pending_snapshot(plan, situation))
        .or_else(|| survivors::without_snapshot(plan, situation, health).cloned().map(Hold::Survivor))
        .or_else(|| not_lost(plan, situation))
}

/// The holds that would also stop the restore of the lost cluster, and that a person can end before that.
pub fn preventable(plan: &Plan, situation: &Situation) -> Vec<(Hold, Warning)> {
    let holds = plan.warnings.iter().filter_map(|warning| match meaning(warning, plan, situation) {
        Meaning::BetterData(hold) | Meaning::MayHarm(hold) => Some((hold, warning.clone())),
        Meaning::Note => None,
    });
    let is_preventable = |(hold, _): &(Hold, Warning)| match hold {
        Hold::NewerVersion | Hold::EncryptionKey | Hold::Faulty | Hold::MayBeEmptied => true,
        // The audit sees these itself, and sooner.
        Hold::AcceptedUnreadable
        | Hold::KeysetsMissing
        | Hold::UnreadBackups
        | Hold::Damaged(..)
        | Hold::Doubtful
        | Hold::Untagged(_)
        | Hold::TrashcanNotTaken
        | Hold::NoCapacity
        // These end with time, with the loss, or only with a restore.
        | Hold::Volume(_)
        | Hold::OtherVolume
        | Hold::PendingSnapshot(_)
        | Hold::AlreadyRestored
        | Hold::SameBackup
        | Hold::Discarded
        | Hold::ClockBehind
        | Hold::Survivor(_)
        | Hold::LogNotTaken
        | Hold::OlderCopies => false,
    };
    holds.filter(is_preventable).unique_by(|(hold, _)| <&str>::from(hold)).collect()
}

/// What a warning says about a plan.
enum Meaning {
    /// There is a way to better data.
    BetterData(Hold),
    /// The cluster may not start, or the restore may undo more than the person knows.
    MayHarm(Hold),
    /// It says neither, or only that something is unknown. A lost cluster must not wait for that.
    Note,
}

/// This names each warning, so that whoever adds one has to decide what it means.
fn meaning(warning: &Warning, plan: &Plan, situation: &Situation) -> Meaning {
    use Meaning::{BetterData, MayHarm, Note};
    match warning {
        Warning::AcceptedUnreadable => MayHarm(Hold::AcceptedUnreadable),
        Warning::AlreadyRestored(..) => MayHarm(Hold::AlreadyRestored),
        Warning::SameBackup(_) => MayHarm(Hold::SameBackup),
        Warning::Untagged(id) => MayHarm(Hold::Untagged(id.clone())),
        Warning::KeysetsMissing(_) => MayHarm(Hold::KeysetsMissing),
        Warning::NewerThanSpec(_) => MayHarm(Hold::NewerVersion),
        Warning::CopiesNotGood(_) | Warning::Backup(BackupWarning::Faulty(_)) => MayHarm(Hold::Faulty),
        Warning::NoEncryptionConfig(_)
        | Warning::OldEncryptionKey(_)
        | Warning::Backup(BackupWarning::OtherEncryptionKeys(_) | BackupWarning::EncryptionKeysUnchecked(_)) => {
            MayHarm(Hold::EncryptionKey)
        }
        Warning::NoCapacity(_) if lacks_nodes(plan) => MayHarm(Hold::NoCapacity),

        Warning::Backup(BackupWarning::TrashcanNotTaken) => BetterData(Hold::TrashcanNotTaken),
        Warning::Discarded(_) => BetterData(Hold::Discarded),
        Warning::Backup(BackupWarning::Doubtful(_)) => BetterData(Hold::Doubtful),
        Warning::Backup(BackupWarning::NoReplay(_, why)) if why.may_end() => BetterData(Hold::LogNotTaken),
        Warning::Backup(BackupWarning::OlderUnreadable(_)) if has_unreadable_run(&situation.backups) => {
            BetterData(Hold::MayBeEmptied)
        }
        Warning::StateStore(warning) if hides_newer_backups(warning, plan, situation) => {
            BetterData(Hold::UnreadBackups)
        }
        Warning::OlderCopies if is_younger_than_copy(situation) => BetterData(Hold::OlderCopies),

        // `newer_backups` and `clock_behind` look at the backups themselves.
        Warning::Backup(
            BackupWarning::PassedOver(..)
            | BackupWarning::FromFuture(_)
            | BackupWarning::OlderUnreadable(_)
            | BackupWarning::NoReplay(..)
            | BackupWarning::ReplayEndsEarly(_)
            | BackupWarning::OtherCluster { .. }
            | BackupWarning::Archived(_)
            | BackupWarning::TimeOfFile,
        )
        | Warning::StateStore(_)
        | Warning::ImageUnchecked(_)
        | Warning::DlmUnread(_)
        | Warning::Emptied(_)
        | Warning::OlderThanSpec(_)
        | Warning::NewKeys
        | Warning::NoNode(_)
        | Warning::MoreNodes(_)
        | Warning::NoCapacity(_)
        | Warning::UnknownEtcdCluster(_)
        | Warning::EncryptionDiffers(_)
        | Warning::TagsDropped(_)
        | Warning::TagsDemanded(_)
        | Warning::OlderCopies
        | Warning::Copies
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
        | Warning::NotDeleted(..) => Note,
    }
}

/// Whether the members whose groups launch a node are no quorum.
fn lacks_nodes(plan: &Plan) -> bool {
    let members = plan.new_volumes().filter(|(key, _)| key.is_main()).count();
    let lacking = plan.warnings.iter().filter(|warning| matches!(warning, Warning::NoCapacity(_))).count();
    !is_quorum(members.saturating_sub(lacking), members)
}

/// Whether a backup can't be read, and no good one of the same run shows the same data.
fn has_unreadable_run(backups: &Backups) -> bool {
    let has_twin =
        |one: &Backup| backups.good().any(|(good, _)| good.at.duration_since(one.at).abs() <= TAKEN_TOGETHER);
    backups.all.iter().any(|one| backups.is_unreadable(one) && !backups.is_archived(one) && !has_twin(one))
}

/// Whether kops has, or may have, newer backups than the plan has seen. A copy of volumes can't use them.
fn hides_newer_backups(warning: &StateStoreWarning, plan: &Plan, situation: &Situation) -> bool {
    let store = &situation.inventory.state_store;
    let Some(metadata) = plan.metadata() else { return false };
    match warning {
        // A failed download has this warning too, but then the cluster's files were found.
        StateStoreWarning::Unread(_) => store.found_in.is_empty(),
        // Only the spec says where kops keeps its backups.
        StateStoreWarning::SpecUnread(Some(error)) => error.is_transient,
        // The inventory has the original's backups, if they can be listed.
        StateStoreWarning::CopyRead(..) => {
            let original = store.backup_store(&MAIN.into());
            let newest =
                original.and_then(|main| main.backups().rfind(|one| one.at <= plan.event.at.unwrap_or(plan.began_at)));
            newest.is_some_and(|newest| {
                newest.at > metadata.state_at(plan.backup.at)
                    && situation.backups.all.iter().all(|one| one.id != newest.id)
            })
        }
        warning => warning.hides_backups(),
    }
}

/// Whether kops has created the volumes of `main` after a copy of a snapshot was made.
fn is_younger_than_copy(situation: &Situation) -> bool {
    let created_at = situation.cluster().created_blank_at();
    situation
        .inventory
        .snapshots
        .iter()
        .any(|one| one.is_copy() && one.may_be_of_main() && Some(one.started) < created_at)
}

/// A backup is ignored because it is from the future, and by AWS's own time too. So it wasn't a node that misdated it.
fn clock_behind(plan: &Plan, situation: &Situation) -> Option<Hold> {
    let of_kops = situation.inventory.state_store.backup_store(&MAIN.into()).and_then(|store| store.future_written_at);
    let ignored =
        situation.backups.all.iter().filter(|one| one.at > plan.backup.at && one.is_from_future(plan.began_at));
    let by_aws = ignored.filter_map(|one| if one.id.snapshot().is_some() { Some(one.at) } else { of_kops }).max()?;
    (by_aws > plan.made_at + CLOCK_ERROR_ALLOWED).then_some(Hold::ClockBehind)
}

/// Backups that should have newer data than the chosen one, and can't be read or are damaged.
fn newer_backups(plan: &Plan, situation: &Situation) -> Option<Hold> {
    let (event, backups, metadata) = (&plan.event, &situation.backups, plan.metadata()?);
    let state_at = metadata.state_at(plan.backup.at);
    let asked_for = || backups.all.iter().filter(|one| event.at.is_none_or(|at| one.at <= at));
    // etcd only changes with a quorum. So if most members have a good snapshot, those of the others have nothing newer.
    let good = asked_for().filter(|one| one.member.is_some() && backups.metadata(one).is_some());
    let settled_at = good
        .unique_by(|one| &one.member)
        .nth(metadata.members.iter().unique().count() / 2)
        .map(|one| one.at + TAKEN_TOGETHER);
    let after = |margin: SignedDuration| {
        let newer = asked_for().filter(move |one| one.at > state_at + margin);
        newer.filter(|one| {
            one.member.is_none() || Some(one.at) > settled_at && !is_of_later_blank(one, state_at, situation)
        })
    };
    // Of a blank volume that was deleted again, only this shows: it has followed another one since, and not by a restore.
    let was_blank = |one: &Backup| {
        matches!(&one.source, BackupSource::Volume(id) if situation.inventory.volume(id).is_none())
            && backups.all.iter().any(|other| other.member == one.member && other.source != one.source)
            && backups.all.iter().all(|other| other.source != one.source || other.at > plan.backup.at)
            && !backups.is_restored_between(&plan.backup, one)
    };
    // The margin keeps one member's unreadable snapshot of the same run from holding up a restore.
    if after(STALE_AFTER).any(|one| backups.is_unreadable(one)) {
        return Some(Hold::UnreadBackups);
    }
    // The trashcan has all that there was before the new etcd.
    let is_replaced = |one| matches!(plan.backup.source, BackupSource::Trashcan(_)) && backups.shows_new_etcd(one);
    let damaged = after(DAMAGE_ALLOWED).find(|one| backups.is_damaged(one) && !was_blank(one) && !is_replaced(one))?;
    Some(Hold::Damaged(state_at, damaged.at))
}

/// Whether a snapshot is of a volume that kops has created blank since that time. It never had the data.
fn is_of_later_blank(backup: &Backup, since: Timestamp, situation: &Situation) -> bool {
    let BackupSource::Volume(id) = &backup.source else { return false };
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
