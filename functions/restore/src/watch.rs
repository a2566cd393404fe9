//! The hourly read: one backup shows whether the cluster's check is still true.
//!
//! A check reads the newest backup of each member. That is only repeated if this one read has a surprise.

use etcd_backup_backups::{Catalog, eligible};
use etcd_backup_core::backup::{Backup, BackupSource, Backups};
use etcd_backup_core::cluster::Volume;
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::restore::{Check, Problem};
use jiff::{SignedDuration, Timestamp};

use crate::context::Context;
use crate::stale::{REPEATED_AFTER, Sign, is_stale};

/// S3 charges nothing for the bytes, so kops's backup is read unless a snapshot is this much newer.
const KOPS_PREFERRED_WITHIN: SignedDuration = SignedDuration::from_mins(20);
/// The schedule runs once a minute, and must not miss the backup of the full hour.
const EARLY: SignedDuration = SignedDuration::from_mins(1);

/// The outcome of a read.
pub struct Watched {
    pub needs_check: bool,
    /// `None` if there is no backup.
    pub again_at: Option<Timestamp>,
    /// etcd's own list of members, if the backup is good.
    pub members: Option<Vec<String>>,
}

/// Reads the newest backup, unless anybody has read one of the last hour. If it `is_urgent`, any new one of kops is read.
///
/// # Errors
///
/// Only if AWS fails temporarily, and the other source has no backup to read instead. The check reports any other failure.
pub async fn read(
    context: Context<'_>,
    cluster: &ClusterName,
    check: Option<&Check>,
    is_urgent: bool,
) -> Result<Watched, Problem> {
    match attempt(context, cluster, check, is_urgent).await {
        Err(problem) if problem.outage().is_none() => {
            Ok(Watched { needs_check: true, again_at: Some(Timestamp::now() + REPEATED_AFTER), members: None })
        }
        watched => watched,
    }
}

async fn attempt(
    context: Context<'_>,
    cluster: &ClusterName,
    check: Option<&Check>,
    is_urgent: bool,
) -> Result<Watched, Problem> {
    let mut catalog = Catalog::new(context.aws, context.settings, cluster).await?;
    if let Some(error) = catalog.records_failure.take() {
        return Err(error.into());
    }
    let now = Timestamp::now();
    let all = completed(&catalog.backups);
    let urgent = all.all.iter().find(|one| is_of_kops(one)).filter(|one| is_urgent && all.is_unread(one));
    let mut newest = urgent.or_else(|| choose(&all, now)).cloned();
    let was_unread = newest.as_ref().is_some_and(|newest| catalog.backups.is_unread(newest));
    let mut has_failed = false;
    if let Some(first) = newest.clone().filter(|_| was_unread)
        && let Err(problem) = open(&mut catalog, &first).await
    {
        let others = completed(&catalog.backups).filter(|other| is_of_kops(other) != is_of_kops(&first));
        let is_recent = |other: &&Backup| now < other.at + other.read_interval(others.metadata(other)) * 2;
        let other = choose(&others, now).filter(is_recent).filter(|_| problem.outage().is_some()).ok_or(problem)?;
        if catalog.backups.is_unread(other) {
            open(&mut catalog, other).await?;
        }
        // A check can pass without kops's backups, and then names them. Without the snapshots, it would show nothing.
        (newest, has_failed) = (Some(other.clone()), is_of_kops(&first));
    }
    // Only a snapshot shows that kops's backups are those of these volumes. If EBS is down, the next read tries again.
    let mut first = first_snapshot(check, &completed(&catalog.backups), &catalog.volumes).cloned();
    if let Some(snapshot) = &first
        && catalog.metadata(snapshot).await.is_err()
    {
        first = None;
    }
    catalog.read_replacements().await;
    let backups = completed(&catalog.backups);
    let unseen = newest.as_ref().filter(|newest| was_unread || check.is_some_and(|check| newest.at > check.began_at));
    let sign = Sign::Read { backups: &backups, newest: unseen, first_snapshot: first.as_ref() };
    let needs_check = has_failed || check.is_none_or(|check| is_stale(check, sign, now));
    if let Some(accepted) = newest.as_ref().and_then(|newest| backups.accepted_after_read(newest)) {
        context.records.set_accepted(cluster, &accepted).await?;
    }
    let data = newest.as_ref().and_then(|newest| backups.metadata(newest));
    let members = data.map(|data| data.listed_members(catalog.volumes.iter()));
    let again_at = newest.map(|newest| {
        // Nobody remembers a failed attempt, so each review would repeat it.
        if backups.has_unreadable() { now + REPEATED_AFTER } else { next_read_at(&backups, &newest) }
    });
    Ok(Watched { needs_check, again_at, members })
}

/// Fails if the backup's source is down, or if a restore wouldn't fit on the disk.
async fn open(catalog: &mut Catalog<'_>, backup: &Backup) -> Result<(), Problem> {
    match catalog.open(backup).await? {
        Some(opened) => Ok(catalog.check_room(&opened).await?),
        None => catalog.state_store.outage().filter(|_| is_of_kops(backup)).map_or(Ok(()), |it| Err(it.clone().into())),
    }
}

fn completed(backups: &Backups) -> Backups {
    eligible(backups, None).filter(|backup| !backup.is_pending)
}

fn is_of_kops(backup: &Backup) -> bool {
    backup.source == BackupSource::StateStore
}

/// The pause between paid reads only counts if there is nothing else to read.
fn next_read_at(backups: &Backups, read: &Backup) -> Timestamp {
    let paid = backups.metadata(read).filter(|_| !backups.all.iter().any(is_of_kops));
    read.at + read.read_interval(paid) - EARLY
}

/// The backup that stands for the present: one that was read in the last hour, or else the newest that may be read.
fn choose(backups: &Backups, now: Timestamp) -> Option<&Backup> {
    let mut read = backups.all.iter().filter(|backup| !backups.is_unread(backup));
    let last_read = read.clone().next();
    let is_paused = |paid: &Backup| now < paid.at + paid.read_interval(backups.metadata(paid)) - EARLY;
    let may_pay = !read.find(|backup| !is_of_kops(backup)).is_some_and(is_paused);
    let mut allowed = backups.all.iter().filter(|backup| may_pay || is_of_kops(backup)).peekable();
    let Some(&newest) = allowed.peek() else { return last_read };
    let mut recent = allowed.take_while(|backup| backup.at + KOPS_PREFERRED_WITHIN >= newest.at);
    let next = recent.find(|backup| is_of_kops(backup)).unwrap_or(newest);
    let is_fresh = |last: &&Backup| now < last.at + REPEATED_AFTER - EARLY || last.at >= next.at;
    last_read.filter(is_fresh).or(Some(next))
}

/// The newest snapshot of the present volumes, if the check has passed although none of them was read.
fn first_snapshot<'a>(check: Option<&Check>, backups: &'a Backups, volumes: &[Volume]) -> Option<&'a Backup> {
    check?.outcome.as_ref().ok().filter(|plan| plan.bad_backups.is_empty())?;
    let is_present = |one: &&Backup| volumes.iter().any(|volume| one.source == BackupSource::Volume(volume.id.clone()));
    let mut snapshots = backups.all.iter().filter(is_present);
    snapshots.clone().all(|snapshot| backups.is_unread(snapshot)).then(|| snapshots.next())?
}
