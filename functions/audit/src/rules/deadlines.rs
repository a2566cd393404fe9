//! The rules about the snapshots that DLM owes now. `track` decides when they are late.

use etcd_backup_core::advice::advice;
use etcd_backup_core::cluster::tags::DLM_POLICY;
use etcd_backup_core::cluster::{Snapshot, SnapshotState, Volume};
use etcd_backup_core::dlm::ledger::Run;
use etcd_backup_core::format::utc;
use etcd_backup_core::ids::MemberKey;

use super::apply::to_clusters;
use super::tag_corrections::tags_hide_snapshot;
use crate::facts::cluster::AuditedCluster;
use crate::memory::deadline::Deadline;
use crate::model::cause::Cause;
use crate::model::finding::Finding;
use crate::model::kind::Severity;
use crate::track::Context;

const FIND_THE_CAUSE: &str = "To find the cause, look in CloudTrail for failed calls of CreateSnapshot.";

pub fn findings(context: &Context) -> Vec<Finding> {
    to_clusters(context, snapshot_missing)
}

fn snapshot_missing(context: &Context, cluster: &AuditedCluster) -> Vec<Finding> {
    let findings = cluster.etcd.volumes.iter().filter_map(|(key, volumes)| {
        let deadline = context.tracked(cluster).deadlines.get(key)?;
        let pending = cluster.pending_by_dlm(key, deadline.last).filter(|_| deadline.is_late(context.now));
        let is_due = deadline.is_passed || deadline.has_stopped || pending.is_some();
        // Another finding may say why.
        if !is_due || !context.is_served(volumes[0]) || tags_hide_snapshot(context, volumes[0]) {
            return None;
        }
        let finding = if deadline.is_passed {
            deadline_passed(context, cluster, key, deadline)
        } else if let Some(pending) = pending.filter(|_| !deadline.has_stopped) {
            let (id, at) = (&pending.id, utc(pending.started));
            let message = format!(
                "The snapshot {id} of {key} of {} from {at} is still pending. {}",
                cluster.name,
                latest(deadline)
            );
            Finding::warning(Cause::SnapshotPending, message, "This ends when EC2 has completed it.")
        } else {
            let message = format!(
                "Snapshots of {key} of {} have stopped: DLM has missed at least three hourly runs in a row. {}",
                cluster.name,
                latest(deadline)
            );
            Finding::warning(Cause::HourlyRunsStopped, message, FIND_THE_CAUSE)
        };
        Some(finding.of_volume(volumes[0]))
    });
    findings.collect()
}

fn deadline_passed(context: &Context, cluster: &AuditedCluster, key: &MemberKey, deadline: &Deadline) -> Finding {
    let name = &cluster.name;
    let (of_dlm, by_hand): (Vec<&Snapshot>, Vec<&Snapshot>) = cluster
        .snapshots_of(key)
        .iter()
        .take_while(|one| Some(one.started) > deadline.last)
        .partition(|one| one.tags.contains_key(DLM_POLICY));
    let by_hand = by_hand.into_iter().find(|one| one.started >= context.due_run);
    let lack = match by_hand {
        Some(one) if one.state == SnapshotState::Completed => {
            format!("{key} of {name} only has a snapshot by hand, from {}.", utc(one.started))
        }
        _ => format!("{key} of {name} has no snapshot{}. {}", since_run(context, deadline), latest(deadline)),
    };
    let is_deleted =
        |(_, at, run): (_, _, &Run)| at >= context.due_run && run.gone.keys().any(|id| run.snapshots[id] == *key);
    let (message, step) = if let Some(pending) = of_dlm.first() {
        (format!("{lack} {} is still pending.", pending.id), "This ends when EC2 has completed it.".to_owned())
    } else if context.tracked(cluster).ledger.runs().any(is_deleted) {
        (format!("{lack} Its later ones were deleted."), "DLM's next snapshot ends this finding.".to_owned())
    } else {
        let step = format!("{FIND_THE_CAUSE} Only a snapshot by DLM ends this finding.");
        (format!("{lack} DLM has stopped taking its snapshots."), step)
    };
    let next_step = match by_hand {
        Some(_) => step.into(),
        None => advice!("{step} Take snapshots now:").command(context.shell.etcd_backup("backup", name)),
    };
    let finding = if key.is_main() { Finding::critical } else { Finding::warning };
    finding(Cause::SnapshotOverdue, message, next_step).shown_at(deadline.at)
}

/// After a new start time, the due run may be older than the last snapshot.
fn since_run(context: &Context, deadline: &Deadline) -> String {
    if deadline.last < Some(context.due_run) {
        format!(" since the run of {}", utc(context.due_run))
    } else {
        format!(", although one was due at {}", utc(deadline.at))
    }
}

fn latest(deadline: &Deadline) -> String {
    deadline.last.map_or("It has none at all.".to_owned(), |at| format!("The latest is from {}.", utc(at)))
}

/// Adds to a finding about tags that they leave a member without a snapshot, if they do. For `main`, that is critical.
pub fn with_effect<'a>(
    mut finding: Finding,
    context: &Context,
    volumes: impl IntoIterator<Item = &'a Volume>,
) -> Finding {
    let affected = volumes.into_iter().filter_map(|volume| {
        let (name, key) = volume.tags.owner()?;
        let deadline =
            context.tracked(context.clusters.get(&name)?).deadlines.get(&key).filter(|one| one.is_late(context.now))?;
        tags_hide_snapshot(context, volume).then_some((name, key, deadline))
    });
    if let Some((name, key, deadline)) = affected.min_by_key(|(_, key, _)| !key.is_main()) {
        finding.message =
            finding.message.and(format!("So {key} of {name} has no snapshot{}.", since_run(context, deadline)));
        finding.severity = if key.is_main() { Severity::Critical } else { finding.severity };
    }
    finding
}
