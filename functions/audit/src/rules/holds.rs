//! The rule about what would hold the restore of a lost cluster. The check has found that, and this only reports it.

use etcd_backup_core::advice::advice;
use etcd_backup_core::format::utc;
use etcd_backup_core::restore::Hold;

use super::apply::to_clusters;
use super::verdict::{check_again, recent_check};
use crate::facts::cluster::AuditedCluster;
use crate::model::cause::Cause;
use crate::model::finding::Finding;
use crate::track::Context;

/// `others` are the findings of all other rules.
pub fn findings(context: &Context, others: &[Finding]) -> Vec<Finding> {
    to_clusters(context, |context, cluster| would_be_held(context, cluster, others))
}

fn would_be_held(context: &Context, cluster: &AuditedCluster, others: &[Finding]) -> Vec<Finding> {
    let name = &cluster.name;
    let is_in_use = cluster.is_running() && !cluster.is_parked && cluster.loss.is_none();
    let check =
        recent_check(context, cluster).filter(|check| is_in_use && Some(check.began_at) > cluster.restored_at());
    let Some((check, Ok(plan))) = check.map(|check| (check, &check.outcome)) else { return Vec::new() };
    let is_reported = |hold: &Hold| {
        let mut own = others.iter().filter(|other| other.cluster.as_ref() == Some(name));
        own.any(|other| match hold {
            Hold::Faulty => matches!(other.cause, Cause::WrongData | Cause::CorruptAlarm),
            Hold::MayBeEmptied => matches!(other.cause, Cause::BadBackups(_)),
            _ => false,
        })
    };
    let findings = plan.preventable_holds.iter().filter(|(hold, _)| !is_reported(hold)).map(|(hold, warning)| {
        let message = advice!(
            "If {name} were lost, its restore would be held until a person has read the plan, because {hold}. The plan \
             of {} says:",
            utc(check.began_at)
        );
        let message = message.then(warning.text(&check.event, context.shell));
        Finding::warning(Cause::WouldBeHeld(<&str>::from(hold).into()), message, check_again(context, cluster))
    });
    findings.collect()
}
