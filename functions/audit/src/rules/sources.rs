//! The rules about the sources that the audit can't read.

use etcd_backup_core::advice::{Advice, advice};
use etcd_backup_core::format::utc;
use etcd_backup_core::state::VolumeFault;

use crate::model::Subject;
use crate::model::cause::Cause;
use crate::model::finding::{Finding, Kind};
use crate::model::source::Source;
use crate::track::Context;
use crate::track::sources::{CRITICAL_AFTER, failures_of_lists, is_blind, lacking};

/// The critical findings of a subject. Each takes the place of the warning about its source.
pub fn blind(context: &Context, subject: &Subject) -> Vec<Finding> {
    let long = lacking(context, subject).into_iter().filter(|(_, since, _)| context.now >= *since + CRITICAL_AFTER);
    let findings = long.map(|(source, since, why)| {
        let of = subject.as_ref().map(|name| format!(" of {name}")).unwrap_or_default();
        let message = format!(
            "The stack has not read {}{of} since before {}, so it may miss a loss:\n{why}",
            source.described(),
            utc(since)
        );
        let first = (source == Source::Checks).then_some(
            "Check that the schedule of etcd-backup-restore is enabled in EventBridge Scheduler, and read that function's log.",
        );
        let next_step = first.map(Advice::from).unwrap_or_default().and(audit_again(context));
        let finding = Finding::critical(source.kind(), message, next_step).with_shared_cause(Cause::Blind(source));
        Finding { cluster: subject.clone(), ..finding }
    });
    findings.collect()
}

/// The warnings about lists that AWS refuses. A temporary failure is only a note.
pub fn lists_refused(context: &Context) -> Vec<Finding> {
    let refused = failures_of_lists(context)
        .filter(|(_, source, error)| !error.is_transient && !is_blind(context, &None, |other| other == source));
    let findings = refused.map(|(what, source, error)| {
        let message = format!("The audit can't list {what}, so it may miss a loss:\n{error}");
        Finding::warning(source.kind(), message, audit_again(context)).with_cause(Cause::Blind(source))
    });
    findings.collect()
}

fn audit_again(context: &Context) -> Advice {
    advice!("When that is solved, audit again:").command(context.shell.audit(None))
}

/// Whether a finding rests on sources that were read. Without the list of volumes, each cluster would look lost.
pub fn is_founded(context: &Context, finding: &Finding) -> bool {
    let account = context.account;
    let has_volumes = account.volumes_failure.is_none();
    match (finding.kind, &finding.cause) {
        (Kind::ClusterMissing, _) => account.ec2_failure().is_none() && account.groups_failure.is_none(),
        // Only the groups tell an outage from a parked cluster.
        (Kind::EtcdWarning, None) if finding.member.is_none() && account.groups_failure.is_some() => false,
        _ if account.ec2_failure().is_none() => true,
        (Kind::SubscriberMissing | Kind::StateStoreUnsafe, _) | (_, Some(Cause::Blind(_) | Cause::Unreadable)) => true,
        (Kind::PolicyMissing, _) => has_volumes || account.policies.others.is_empty(),
        // Only snapshots show that etcd has filled a new volume.
        (Kind::VolumeMissing, _) => {
            let cluster = finding.cluster.as_ref().and_then(|name| context.clusters.get(name));
            let mut members = cluster.into_iter().flat_map(|cluster| cluster.health.all_members());
            has_volumes && members.all(|member| member.fault != Some(VolumeFault::Blank))
        }
        (Kind::VolumeDuplicated | Kind::VolumeWouldBeDeleted | Kind::VolumeNotTargeted, _)
        | (Kind::BackupsStopped | Kind::RestoreUnfinished, _)
        | (Kind::VolumeTagWrong, Some(Cause::EtcdTag)) => has_volumes,
        (_, cause) => *cause == Some(Cause::EtcdFull),
    }
}
