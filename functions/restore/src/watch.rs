//! The hourly read: one backup shows whether the cluster's check is still true.
//!
//! A check reads the newest backup of each member. That is only repeated if this one read has a surprise.

use etcd_backup_backups::{Catalog, eligible};
use etcd_backup_core::backup::{Backup, BackupError, Backups, Source};
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::restore::{Check, Problem};
use jiff::{SignedDuration, Timestamp};

use crate::context::Context;

/// The time to wait after a read that has shown nothing.
pub const REPEATED_AFTER: SignedDuration = SignedDuration::from_hours(1);
/// S3 charges nothing for the bytes, so kops's backup is read unless a snapshot is this much newer.
const KOPS_PREFERRED_WITHIN: SignedDuration = SignedDuration::from_mins(20);
/// The schedule runs once a minute, and must not miss the backup of the full hour.
const EARLY: SignedDuration = SignedDuration::from_mins(1);

/// The outcome of a read.
pub struct Watched {
    pub needs_check: bool,
    pub next_read_at: Timestamp,
}

/// Reads the newest backup, unless anybody has read one of the last hour.
///
/// # Errors
///
/// Only if AWS fails temporarily. The check reports any other failure.
pub async fn read(context: Context<'_>, cluster: &ClusterName, check: Option<&Check>) -> Result<Watched, Problem> {
    match attempt(context, cluster, check).await {
        Err(problem) if problem.outage().is_none() => {
            Ok(Watched { needs_check: true, next_read_at: Timestamp::now() + REPEATED_AFTER })
        }
        watched => watched,
    }
}

async fn attempt(context: Context<'_>, cluster: &ClusterName, check: Option<&Check>) -> Result<Watched, Problem> {
    let mut catalog = Catalog::new(context.aws, context.settings, cluster).await?;
    if let Some(error) = catalog.records_failure.take() {
        return Err(error.into());
    }
    let now = Timestamp::now();
    let newest = choose(&completed(&catalog.backups), now).cloned();
    let was_unread = newest.as_ref().is_some_and(|newest| catalog.backups.is_unread(newest));
    if let Some(newest) = newest.as_ref().filter(|_| was_unread)
        && let Some(opened) = catalog.open(newest).await?
    {
        catalog.check_room(&opened).await?;
    }
    let backups = completed(&catalog.backups);
    let needs_check = check.is_none_or(|check| {
        let unseen = newest.as_ref().filter(|newest| was_unread || newest.at > check.began_at);
        may_be_solved(check, &backups, now) || unseen.is_some_and(|newest| is_surprise(check, &backups, newest))
    });
    let next_read_at = match newest {
        // Nobody remembers that attempt, so each review would repeat it.
        Some(_) if backups.has_unreadable() => now + REPEATED_AFTER,
        Some(newest) => next_read_at(&backups, &newest),
        None => now,
    };
    Ok(Watched { needs_check, next_read_at })
}

fn completed(backups: &Backups) -> Backups {
    eligible(backups, None).filter(|backup| !backup.is_pending)
}

fn next_read_at(backups: &Backups, read: &Backup) -> Timestamp {
    read.at + read.read_interval(backups.metadata(read)) - EARLY
}

/// The backup that stands for the present: one that was read within its interval, or else the newest.
fn choose(backups: &Backups, now: Timestamp) -> Option<&Backup> {
    let newest = backups.all.first()?;
    let last_read = backups.all.iter().find(|backup| !backups.is_unread(backup));
    let mut recent = backups.all.iter().take_while(|backup| backup.at + KOPS_PREFERRED_WITHIN >= newest.at);
    let of_kops = recent.find(|backup| backup.source == Source::StateStore);
    let is_fresh = |last: &&Backup| now < next_read_at(backups, last) || last.at >= of_kops.unwrap_or(newest).at;
    last_read.filter(is_fresh).or(of_kops).or(Some(newest))
}

/// Whether a refusal for the backups may have ended, although the newest backup doesn't show that.
fn may_be_solved(check: &Check, backups: &Backups, now: Timestamp) -> bool {
    now >= check.began_at + REPEATED_AFTER
        && match &check.outcome {
            // The alert must not offer a backup that has expired.
            Err(Problem::Backup(BackupError::Doubtful(loss))) => {
                backups.all.is_empty() || loss.earlier.as_ref().is_some_and(|earlier| !backups.all.contains(earlier))
            }
            Err(Problem::Backup(_)) => true,
            Ok(plan) => backups.good().next().is_none() || !plan.bad_backups.is_empty() && backups.has_unreadable(),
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
            let was_full = plan.and_then(|plan| plan.metadata()).is_some_and(|chosen| chosen.has_nospace_alarm);
            let was_bad = plan.is_some_and(|plan| plan.bad_backups.backups().any(|bad| bad.source == newest.source));
            backups.is_doubtful(newest)
                || data.fault.is_some()
                || data.is_stale(newest.at)
                || data.has_nospace_alarm != was_full
                || was_bad
        }),
    }
}
