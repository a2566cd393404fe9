//! Decides whether a cluster's check may no longer be true, so that the schedule repeats it.

use etcd_backup_core::backup::{Backup, BackupError, Backups};
use etcd_backup_core::cluster::Volume;
use etcd_backup_core::restore::{Check, Problem};
use jiff::{SignedDuration, Timestamp};

/// The time to wait after a read or a check that has shown nothing.
pub const REPEATED_AFTER: SignedDuration = SignedDuration::from_hours(1);
/// If the evidence hasn't come within this time, only the daily runs go on looking for it.
const EVIDENCE_AWAITED: SignedDuration = SignedDuration::from_hours(24);

/// What a job has seen since the check.
pub enum Sign<'a> {
    /// The hourly read has the completed backups.
    Read {
        backups: &'a Backups,
        /// The one that stands for the present, unless the check has seen it.
        newest: Option<&'a Backup>,
        /// The first snapshot of the present volumes, if it was read just now.
        first_snapshot: Option<&'a Backup>,
    },
    /// The review has the changes that only a newer backup can settle.
    Changes {
        /// Those of `main`.
        volumes: &'a [Volume],
        /// When the newest blank volume of another etcd cluster was created.
        other_created_at: Option<Timestamp>,
        /// When etcd-manager has created a new etcd, or somebody has restored data that the stack doesn't know.
        began_anew_at: Option<Timestamp>,
    },
}

pub fn is_stale(check: &Check, sign: Sign, now: Timestamp) -> bool {
    match sign {
        Sign::Read { backups, newest, first_snapshot } => {
            may_be_solved(check, backups, now)
                || has_got_snapshot(check, backups)
                || first_snapshot.is_some() && backups.disagreeing_sources() != Ok(None)
                || first_snapshot.into_iter().chain(newest).any(|backup| is_surprise(check, backups, backup))
        }
        Sign::Changes { volumes, other_created_at, began_anew_at } => {
            let is_recent = |time: Timestamp| now < time + EVIDENCE_AWAITED;
            let has_unfilled_member = check.outcome.as_ref().is_ok_and(|plan| plan.has_unfilled_member);
            has_unfilled_member && volumes.iter().any(|volume| is_recent(volume.created))
                || other_created_at.is_some_and(|at| is_recent(at) && (has_unfilled_member || check.began_at < at))
                || began_anew_at.is_some_and(|at| is_recent(at) && !check.covers(at))
        }
    }
}

/// Whether the alert has asked for a snapshot that exists now. It must offer the database in its trashcan instead.
fn has_got_snapshot(check: &Check, backups: &Backups) -> bool {
    matches!(&check.outcome, Err(Problem::Backup(BackupError::Doubtful(loss))) if loss.lacks_snapshot)
        && backups.all.iter().any(|one| one.id.snapshot().is_some() && one.at > check.began_at)
}

/// Whether a hold, or a refusal for the backups, may have ended, although the newest backup doesn't show that.
fn may_be_solved(check: &Check, backups: &Backups, now: Timestamp) -> bool {
    now >= check.began_at + REPEATED_AFTER
        && match &check.outcome {
            // The alert must not offer a backup that has expired.
            Err(Problem::Backup(BackupError::Doubtful(loss))) => {
                backups.all.is_empty()
                    || loss.earlier.as_ref().is_some_and(|earlier| !backups.all.contains(earlier.listed()))
            }
            Err(Problem::Backup(_)) => true,
            Ok(plan) => {
                backups.good().next().is_none()
                    || !plan.preventable_holds.is_empty()
                    || !plan.bad_backups.is_empty() && backups.has_unreadable()
            }
            Err(_) => false,
        }
}

/// Whether a backup that the check hasn't seen may change its outcome.
fn is_surprise(check: &Check, backups: &Backups, newest: &Backup) -> bool {
    let data = backups.metadata(newest);
    match &check.outcome {
        // A loss may last for weeks.
        Err(Problem::Backup(BackupError::Doubtful(loss))) => data.is_some_and(|data| {
            let is_third_cluster = backups.metadata(&loss.backup).is_some_and(|lost| data.is_other_cluster(lost));
            is_third_cluster || !backups.is_doubtful(newest)
        }),
        Err(Problem::Backup(_)) => data.is_some(),
        outcome => data.is_none_or(|data| {
            let plan = outcome.as_ref().ok();
            let alarm = plan.and_then(|plan| plan.metadata()?.alarm());
            let was_bad = plan.is_some_and(|plan| plan.bad_backups.backups().any(|bad| bad.source == newest.source));
            // Without a UID, only data of the same etcd shows the next loss for certain.
            let accepted = backups.accepted_cluster().and_then(|accepted| accepted.data.as_ref());
            let is_new_etcd = accepted.is_some_and(|own| !data.can_compare_uid(own) && !data.is_same_etcd(own));
            backups.is_doubtful(newest)
                || is_new_etcd
                || data.fault.is_some()
                || data.is_stale(newest.at)
                || data.alarm() != alarm
                || was_bad
        }),
    }
}
