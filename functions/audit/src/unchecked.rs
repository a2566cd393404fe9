//! What the audit has not looked at, and other notes that are no findings.

use etcd_backup_aws::sns::Subscribers;
use etcd_backup_core::advice::advice;
use etcd_backup_core::cluster::tags::OFF;
use etcd_backup_core::format::{short_list, utc};
use etcd_backup_core::health::{Filling, Member};
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::shell::ShellCommand;
use etcd_backup_core::state::{ClusterState, VolumeFault};
use etcd_backup_core::state_store;
use itertools::Itertools;

use crate::checks::Results;
use crate::checks::snapshots::latest_snapshot;
use crate::checks::state_store::overdue_stores;
use crate::cluster::AuditedCluster;
use crate::context::Context;
use crate::finding::Finding;
use crate::verdict::Verdict;

/// How many clusters a sentence names.
const NAMED_MAX: usize = 10;

/// Sentences about what may hide a critical finding, although nobody has chosen that. The audit then doesn't say "OK".
pub fn doubts(context: &Context, results: &Results) -> Vec<String> {
    let Context { account, shell, .. } = *context;
    let mut doubts = Vec::new();
    doubts.extend(account.dlm_failure.iter().map(|error| format!("The DLM policy was not checked, because {error}")));
    let audit = account.named.iter().fold(ShellCommand::new("etcd-backup audit"), ShellCommand::arg);
    doubts.extend(shell.offer_local(|shell| shell.with_place(audit)).map(String::from));
    for (name, cluster) in &context.clusters {
        // An error that lasts is a finding.
        let store = &cluster.state_store;
        doubts.extend(store.outage().map(|error| format!("{name}, state store: not checked, because {error}")));
        let parts = store.warnings.iter().filter(|one| one.aws_error().is_none_or(|error| error.is_transient));
        doubts.extend(parts.map(|part| format!("{name}, state store: a part was not checked. {}", part.text(shell))));
        if let Some(Err(error)) = account.control_planes.get(name) {
            doubts.push(format!("{name}, control-plane nodes and untagged volumes: not checked, because {error}"));
        }
        if let state @ ClusterState::Unknown(_) = cluster.health.state() {
            doubts.push(format!("{name}: {}", state.text()));
        }
        if !results.findings.iter().flat_map(Finding::all_clusters).contains(name) {
            doubts.extend(awaited_backup(context, cluster));
        }
        if let ClusterState::InUse { .. } = cluster.health.state() {
            doubts.extend(cluster.health.all_members().filter_map(|member| doubt_of_member(name, member)));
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

/// For a cluster without findings: a backup that is late, but excused by a change.
fn awaited_backup(context: &Context, cluster: &AuditedCluster) -> Option<String> {
    let name = &cluster.name;
    if overdue_stores(cluster, context.now).next().is_some() {
        return Some(format!("{name} has just started, and no backup of kops shows yet that etcd works."));
    }
    let run = context.due_run;
    let is_late = |key| latest_snapshot(cluster, key).is_some_and(|latest| latest < run);
    let has_changed =
        context.account.policy()?.modified > run && context.last_change(cluster, cluster.volumes()) <= run;
    (has_changed && cluster.etcd.volumes.keys().any(is_late))
        .then(|| format!("{name} has no snapshot since {}, perhaps because the DLM policy has changed.", utc(run)))
}

/// Both are usual for some minutes. If they last, the next snapshot that a check reads leads to a finding.
fn doubt_of_member(name: &ClusterName, member: &Member) -> Option<String> {
    let key = &member.key;
    match (member.filling, member.fault) {
        (Filling::Unproven, _) => {
            Some(format!("{key} of {name} has a new volume, and no backup shows yet that it has data."))
        }
        (_, Some(fault @ VolumeFault::Detached)) if key.is_main() => Some(format!("{key} of {name} {fault}.")),
        _ => None,
    }
}

/// Sentences about what somebody has chosen to leave out, or what hides no critical finding.
pub fn notes(context: &Context) -> Vec<String> {
    let Context { account, settings, .. } = *context;
    let mut notes = Vec::new();
    if settings.state_stores.is_empty() {
        notes.push(state_store::Unchecked::StateStore.to_string());
    }
    let off = context.off.iter();
    notes.extend(off.map(|name| format!("{name} is not audited, because its volumes have the tag {OFF}=off.")));
    let deleted = context.deleted.keys();
    notes.extend(deleted.map(|name| {
        advice!("{name} is not audited, because it was deleted over 4 days ago.").topic("deleted-cluster").to_string()
    }));
    for (name, _) in account.records.iter().filter(|(_, records)| records.are_restores_unreadable) {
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
    notes.extend(nobody_gets_alerts(context));
    notes
}

fn nobody_gets_alerts(context: &Context) -> Option<String> {
    let subscribe =
        context.shell.aws("sns subscribe").option("--topic-arn", context.settings.alert_topic_arn.as_ref()?);
    match context.account.subscribers? {
        Subscribers::Nobody => Some(format!(
            "Nobody gets the alerts, because nobody is subscribed to their topic. Subscribe, and confirm the e-mail:\n{}",
            subscribe.words(r#"--protocol email --notification-endpoint "$YOUR_ADDRESS""#)
        )),
        Subscribers::Unconfirmed => Some(
            "The subscription to the alerts isn't confirmed yet. Follow the link in the e-mail from AWS.".to_owned(),
        ),
        Subscribers::Confirmed => None,
    }
}
