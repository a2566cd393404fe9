//! Compares the replica with kops's state store.

use etcd_backup_core::advice::advice;
use etcd_backup_core::format::{sanitize, short_list, utc};
use etcd_backup_core::ids::MAIN;
use itertools::chain;
use jiff::{SignedDuration, Timestamp};

use super::apply::to_clusters;
use crate::account::replica::{File, Replica};
use crate::facts::cluster::AuditedCluster;
use crate::model::cause::Cause;
use crate::model::finding::Finding;
use crate::track::Context;

/// S3 replicates most files within 15 minutes, but large ones may take hours (S3 user guide, "Troubleshooting
/// replication"). A shorter limit would warn of delays that end by themselves.
const LAG_MAX: SignedDuration = SignedDuration::from_hours(2);
/// How many files a message names.
const NAMED_MAX: usize = 3;

pub fn findings(context: &Context) -> Vec<Finding> {
    Vec::from_iter(chain!(replica_misnamed(context), to_clusters(context, replica_behind)))
}

fn replica_misnamed(context: &Context) -> Option<Finding> {
    let problem = context.settings.replicas().err()?;
    Some(Finding::warning(Cause::ReplicaMisnamed, format!("No replica is checked. {problem}"), "Correct the setting."))
}

fn replica_behind(context: &Context, cluster: &AuditedCluster) -> Option<Finding> {
    match context.account.replicas.get(&cluster.name)? {
        Ok(replica) => {
            replica_stale(context, cluster, replica).or_else(|| replica_incomplete(context, cluster, replica))
        }
        Err(error) => {
            let message = format!("The replica of {} can't be checked:\n{error}", cluster.name);
            Some(Finding::warning(Cause::ReplicaUnreadable, message, "Check the name and the policy of that bucket."))
        }
    }
}

fn replica_stale(context: &Context, cluster: &AuditedCluster, replica: &Replica) -> Option<Finding> {
    let (store, folder) = (&cluster.state_store, &replica.folder);
    let latest = store.backup_store(&MAIN.into())?.newest_backup(context.now)?.at;
    // A cluster that is switched off makes no backups. When it starts, its first one needs time to arrive.
    let stopped_at = if cluster.is_stopped { Some(context.now) } else { cluster.stopped_at() };
    if replica.latest_backup.max(stopped_at).is_some_and(|since| latest <= since + LAG_MAX) {
        return None;
    }
    let found = replica.latest_backup.map_or("no backup".to_owned(), |at| format!("no backup since {}", utc(at)));
    let message = format!("The replica {folder} has {found}. The state store has one from {}.", utc(latest));
    let show = context.shell.s3("s3api get-bucket-replication").option("--bucket", &store.found_in.first()?.bucket);
    let next_step = advice!("Check the replication rule and its role:").command(show);
    Some(Finding::warning(Cause::ReplicaBehind, message, next_step))
}

fn replica_incomplete(context: &Context, cluster: &AuditedCluster, replica: &Replica) -> Option<Finding> {
    let (name, folder) = (&cluster.name, &replica.folder);
    let Some(files) = &replica.files else {
        let message = format!("The policy of the replica {folder} doesn't let the audit list the keys and the spec.");
        let next_step = "In the replica's account, update its stack with the replica.yaml of this version.";
        return Some(Finding::warning(Cause::ReplicaPolicy, message, next_step));
    };
    let wrong = Vec::from_iter(files.iter().filter(|file| is_wrong(file, context.now)).map(|file| &file.path));
    if wrong.is_empty() {
        return None;
    }
    let message = format!(
        "{name} may not come back from the replica {folder}. These files are missing, outdated or overwritten there: {}.",
        short_list(wrong.iter().map(|path| sanitize(path)), NAMED_MAX)
    );
    let home = cluster.state_store.found_in.first()?.join(name.as_str());
    let copy = context.shell.s3("s3 cp").arg(home.url()).arg(folder.url());
    let copy = copy.words("--recursive --exclude 'backups/etcd/*/20*'");
    let of_backup = wrong.iter().filter(|path| path.starts_with("backups/etcd/main/20"));
    let copy = of_backup.fold(copy, |copy, path| copy.option("--include", path));
    Some(Finding::warning(Cause::ReplicaIncomplete, message, advice!("Copy them from the state store:").command(copy)))
}

/// Whether a copy is missing, older or of another size, and no delay of S3 explains that.
///
/// A replica has the time of its original, and a copy by hand is newer. ETags can't be compared, because KMS changes them.
fn is_wrong(File { original, copy, .. }: &File, now: Timestamp) -> bool {
    let is_same = copy
        .as_ref()
        .is_some_and(|copy| copy.size_bytes == original.size_bytes && copy.written_at >= original.written_at);
    let is_overwritten = copy.as_ref().is_some_and(|copy| copy.written_at > original.written_at);
    !is_same && (is_overwritten || original.written_at <= Some(now - LAG_MAX))
}
