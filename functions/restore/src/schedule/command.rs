//! Follows a command of `etcd-manager-ctl` that waits in the state store, to see whether it sets etcd back.

use etcd_backup_backups::Catalog;
use etcd_backup_core::backup::{Backup, BackupSource, Backups};
use etcd_backup_core::cluster::CLOCK_SKEW_MAX;
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::restore::Problem;
use etcd_backup_core::schedule::Command;
use itertools::Itertools;
use jiff::Timestamp;

use crate::context::Context;

/// What to remember after a look at the state store.
pub async fn follow(
    context: Context<'_>,
    cluster: &ClusterName,
    last: Option<&Command>,
    is_waiting: bool,
) -> Result<Option<Command>, Problem> {
    let now = Timestamp::now();
    let last = match last {
        Some(last) if last.set_back_after.is_some() => return Ok(Some(last.clone())),
        _ if is_waiting => return Ok(Some(Command { seen_at: now, gone_at: None, set_back_after: None })),
        None => return Ok(None),
        Some(last) => last,
    };
    // People also use the command on purpose, so it only matters if they were warned of it.
    match context.records.has_alert_about_command(cluster).await? {
        None => return Ok(Some(last.clone())),
        Some(false) => return Ok(None),
        Some(true) => {}
    }
    let gone_at = last.gone_at.unwrap_or(now);
    let mut catalog = Catalog::new(context.aws, context.settings, cluster).await?;
    loop {
        let set_back_after = match judge(&catalog.backups, last.seen_at - CLOCK_SKEW_MAX, gone_at) {
            Judged::Read(backup) => {
                catalog.metadata(&backup).await?;
                continue;
            }
            Judged::NotApplied => return Ok(None),
            Judged::Unknown => None,
            Judged::SetBackAfter(backup) => Some(backup),
        };
        return Ok(Some(Command { seen_at: last.seen_at, gone_at: Some(gone_at), set_back_after }));
    }
}

#[derive(Debug, PartialEq)]
enum Judged {
    Read(Backup),
    /// There is no good backup from after the command was gone.
    Unknown,
    NotApplied,
    SetBackAfter(Backup),
}

/// Compares the revisions in kops's backups, from the last one before the command could be applied.
fn judge(backups: &Backups, seen_at: Timestamp, gone_at: Timestamp) -> Judged {
    let of_kops = backups.all.iter().filter(|one| one.source == BackupSource::StateStore);
    let usable = of_kops.filter(|one| backups.is_unread(one) || backups.metadata(one).is_some());
    let mut last: Option<(&Backup, u64)> = None;
    for backup in usable.take_while_inclusive(|one| one.at > seen_at).collect_vec().into_iter().rev() {
        let Some(data) = backups.metadata(backup) else { return Judged::Read(backup.clone()) };
        match last {
            // Whoever brings back the data of an emptied etcd may also lower its revision.
            Some((before, revision)) if data.revision < revision && !backups.is_doubtful(before) => {
                return Judged::SetBackAfter(before.clone());
            }
            _ if backup.at >= gone_at => return Judged::NotApplied,
            _ => last = Some((backup, data.revision)),
        }
    }
    Judged::Unknown
}

#[cfg(test)]
mod tests {
    use etcd_backup_core::backup::{BackupMetadata, Verification};
    use etcd_backup_core::ids::BackupId;

    use super::*;

    #[test]
    fn only_a_backup_from_after_the_command_shows_that_it_was_not_applied() {
        // The revisions of the seconds 0, 10, 20 and so on. The command was seen at 15, and was gone at 25.
        for (revisions, expected) in [
            ("? 5 6", "Unknown"),
            ("? ? 6 7", "read 1"),
            ("? 5 6 7 ?", "NotApplied"),
            ("? 5 6 2 9", "set back after 2"),
            ("9 5 2", "set back after 1"),
        ] {
            let (mut backups, at) = (Backups::default(), |second| Timestamp::from_second(second).unwrap());
            for (number, revision) in (0..).zip(revisions.split(' ')) {
                let id = BackupId::Kops(number.to_string().into());
                let good =
                    |revision| (id.clone(), Verification::Good(BackupMetadata { revision, ..Default::default() }));
                backups.known.extend(revision.parse().ok().map(good));
                let source = BackupSource::StateStore;
                backups.add(vec![Backup { id, at: at(number * 10), source, member: None, is_pending: false }]);
            }
            let found = match judge(&backups, at(15), at(25)) {
                Judged::Read(backup) => format!("read {}", backup.id),
                Judged::SetBackAfter(backup) => format!("set back after {}", backup.id),
                other => format!("{other:?}"),
            };
            assert_eq!(found, expected, "{revisions}");
        }
    }
}
