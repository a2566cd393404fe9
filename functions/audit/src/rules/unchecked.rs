//! What the audit has not looked at, and other notes that are no findings.

use etcd_backup_core::advice::advice;
use etcd_backup_core::cluster::tags::OFF;
use etcd_backup_core::dlm::ScheduleKind;
use etcd_backup_core::format::{short_list, utc};
use etcd_backup_core::health::{Filling, Member};
use etcd_backup_core::shell::ShellCommand;
use etcd_backup_core::state::{ClusterState, VolumeFault};
use etcd_backup_core::state_store::{self, BackupStore, StateStoreWarning};
use itertools::Itertools;
use jiff::Timestamp;

use crate::facts::cluster::AuditedCluster;
use crate::memory::deadline::Deadline;
use crate::rules::Results;
use crate::rules::state_store::active_stores;
use crate::rules::verdict::Verdict;
use crate::track::Context;
use crate::track::sources;

/// How many clusters a sentence names.
const NAMED_MAX: usize = 10;

/// Sentences about failed calls and missing evidence, which may hide a critical finding.
///
/// The audit then doesn't say "OK".
pub fn doubts(context: &Context, results: &Results) -> Vec<String> {
    let mut doubts = of_account(context);
    // If all records fail, a finding says so.
    let of_channel = context.account.channel.read_failure.iter().filter(|_| context.account.records_failure.is_none());
    doubts.extend(of_channel.map(|error| format!("Whether the alerts arrive was not checked, because {error}")));
    for cluster in context.clusters.values() {
        doubts.extend(of_state_store(context, cluster));
        if context.account.ec2_failure().is_none() {
            doubts.extend(of_cluster(context, results, cluster));
        }
    }
    let unknown = results.verdicts.iter().filter_map(|(name, verdict)| match verdict {
        Verdict::Unknown(why) => Some((why, name)),
        _ => None,
    });
    for (why, names) in unknown.into_group_map().into_iter().sorted() {
        doubts.push(format!("It is unknown whether {} can be restored, because {why}.", short_list(names, NAMED_MAX)));
    }
    doubts
}

pub fn of_account(context: &Context) -> Vec<String> {
    let (account, shell) = (context.account, context.shell);
    let policy = account.dlm_failure.iter().map(|error| format!("The DLM policy was not checked, because {error}"));
    let absences = account.absences_failure.iter().map(|error| format!("Deletions were not checked, because {error}"));
    let audit = account.named.iter().fold(ShellCommand::new("etcd-backup audit"), ShellCommand::arg);
    let lists = sources::failures_of_lists(context);
    let lists = lists.map(|(what, _, error)| format!("What depends on {what} was not checked, because {error}"));
    lists
        .chain(policy)
        .chain(absences)
        .chain(shell.offer_local(|shell| shell.with_place(audit).into()).map(String::from))
        .collect()
}

fn of_state_store(context: &Context, cluster: &AuditedCluster) -> Vec<String> {
    let AuditedCluster { name, state_store: store, .. } = cluster;
    let mut doubts = Vec::new();
    doubts.extend(store.failure.iter().map(|error| format!("{name}, state store: not checked, because {error}")));
    // A spec that may not be read is a warning. It hides nothing, because the backups are then looked for as usual.
    let is_spec_denied =
        |part: &StateStoreWarning| matches!(part, StateStoreWarning::SpecUnread(Some(error)) if !error.is_transient);
    for part in store.warnings.iter().filter(|part| !is_spec_denied(part)) {
        doubts.push(format!("{name}, state store: a part was not checked. {}", part.text(context.shell)));
    }
    doubts
}

/// The doubts about a cluster, except those about its state store.
pub fn of_cluster(context: &Context, results: &Results, cluster: &AuditedCluster) -> Vec<String> {
    let AuditedCluster { name, health, .. } = cluster;
    let mut doubts = Vec::new();
    if let Some(Err(error)) = context.account.control_planes.get(name) {
        doubts.push(format!("{name}, control-plane nodes and untagged volumes: not checked, because {error}"));
    }
    let overdue = sources::overdue_checks(context, cluster);
    doubts.extend(overdue.map(|why| format!("{name}, newest backups: not checked. {why}")));
    match health.state() {
        state @ ClusterState::Unknown(_) => doubts.push(format!("{name}: {}", state.text())),
        ClusterState::InUse { .. } => {
            doubts.extend(health.all_members().filter_map(|one| doubt_of_member(cluster, one)))
        }
        _ => {}
    }
    if !results.has_critical(Some(name)) {
        doubts.extend(awaited_backup(context, cluster));
        let restored_at = cluster.records.and_then(|records| records.unknown_restore_at(&cluster.etcd));
        doubts.extend(restored_at.map(|_| format!("{name} was restored, and no backup shows yet which data it has.")));
    }
    doubts
}

/// Whether a doubt is due to a call that has failed.
pub fn has_failed_call(context: &Context) -> bool {
    let account = context.account;
    sources::failures_of_lists(context).next().is_some()
        || account.dlm_failure.is_some()
        || account.absences_failure.is_some()
        || account.channel.read_failure.is_some()
        || account.control_planes.values().any(Result::is_err)
        || context.clusters.values().any(|cluster| cluster.state_store.errors().next().is_some())
}

/// A note if a backup is missing, but perhaps only because etcd has just started or the DLM policy has changed.
fn awaited_backup(context: &Context, cluster: &AuditedCluster) -> Option<String> {
    let name = &cluster.name;
    let is_unproven = |store: &BackupStore| {
        let attached_since = cluster.attached_since(&store.etcd_cluster).map(Timestamp::as_second);
        store.newest_backup(context.now).map(|backup| backup.at.as_second()) < attached_since
    };
    if active_stores(context, cluster).any(is_unproven) {
        return Some(format!("{name} has just started, and no backup of kops shows yet that etcd works."));
    }
    let run = context.due_run;
    let is_excused = |(key, deadline): (_, &Deadline)| {
        deadline.is_postponed_beyond(run) && cluster.volume_since(key).is_some_and(|since| since <= run)
    };
    let has_changed = context.account.policy()?.modified + context.daily.interval() > run;
    (has_changed
        && context.tracked(cluster).schedules.contains_key(&ScheduleKind::Daily)
        && context.tracked(cluster).deadlines.iter().any(is_excused))
    .then(|| format!("{name} has no snapshot since {}, perhaps because the DLM policy has changed.", utc(run)))
}

/// A note if a member's volume is detached, or is new and not known to have data. Both are usual for some minutes.
fn doubt_of_member(cluster: &AuditedCluster, member: &Member) -> Option<String> {
    let (name, key) = (&cluster.name, &member.key);
    let matters = key.is_main() || !cluster.health.has_quorum(&key.etcd_cluster);
    match (member.filling, member.fault) {
        (Filling::Unproven, _) | (Filling::Done, Some(VolumeFault::Blank)) => {
            Some(format!("{key} of {name} has a new volume, and no backup shows yet that it has data."))
        }
        (_, Some(fault @ VolumeFault::Detached)) if matters => Some(format!("{key} of {name} {fault}.")),
        _ => None,
    }
}

/// Sentences about what is left out on purpose, or can't hide a critical finding.
pub fn notes(context: &Context) -> Vec<String> {
    let (account, settings) = (context.account, context.settings);
    let mut notes = Vec::new();
    if settings.state_stores.is_empty() {
        notes.push(state_store::Unchecked::StateStore.to_string());
    }
    let without_drill = context.clusters.values().filter(|cluster| cluster.last_drill().is_none()).collect_vec();
    if settings.is_local() && !without_drill.is_empty() {
        notes.push(format!(
            "The verdict on {} is about your own credentials. Only {} shows whether they may write the data.",
            short_list(without_drill.iter().map(|cluster| &cluster.name), NAMED_MAX),
            ShellCommand::new("etcd-backup drill").flag("--local", context.shell.is_local)
        ));
    }
    let off = context.off.iter();
    notes.extend(off.map(|name| format!("{name} is not audited, because its volumes have the tag {OFF}=off.")));
    notes.extend(context.deleted.iter().map(|(name, cluster)| {
        // A later check or backup is of a new cluster with that name, whose deletion nobody has accepted.
        let is_accepted = cluster.records.is_some_and(|records| records.deleted_at().is_some())
            && cluster.check().is_none()
            && cluster.backups().is_empty();
        let when = if is_accepted { "on purpose" } else { "over 4 days ago" };
        advice!("{name} is not audited, because it was deleted {when}.").topic("deleted-cluster").to_string()
    }));
    let unreadable = account.records.iter().filter(|(_, it)| it.are_restores_unreadable);
    for (name, _) in unreadable.filter(|(name, it)| it.blocked_by.is_none() || !context.clusters.contains_key(*name)) {
        notes.push(format!("A record of {name} can't be read, so findings may ignore its restores."));
    }
    if let Some(error) = &account.locks_failure {
        notes.push(format!("The locks of the snapshots were not checked, because {error}"));
    }
    for (bucket, keeps_versions) in &account.versioning {
        if let Err(error) = keeps_versions {
            notes.push(format!("The versioning of the bucket {bucket} was not checked, because {error}"));
        }
    }
    notes
}
