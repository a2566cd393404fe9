//! What the journal records for an auditor: the findings, what is kept, and how much could have been lost.

use std::collections::HashMap;

use etcd_backup_core::day::start_of;
use etcd_backup_core::dlm::ScheduleKind;
use itertools::{Itertools, chain};
use jiff::Timestamp;
use jiff::civil::Date;

use crate::facts::cluster::AuditedCluster;
use crate::memory::history::AUDITED_EVERY;
use crate::memory::journal::{DAY, Entry, Kept, minutes};
use crate::model::Subject;
use crate::model::finding::Finding;
use crate::model::kind::{Kind, Severity};
use crate::model::source::EC2;
use crate::model::source::Source::{Snapshots, StateStore};
use crate::rules::Results;
use crate::track::Context;

/// A time without a new backup, or without an audit.
pub type Gap = (Timestamp, Timestamp);

/// The findings that are sent, or were. Without its records, the audit sends each finding at once.
///
/// The deletion of a cluster is left out, because it may be on purpose.
pub fn confirmed<'a>(context: &Context, results: &'a Results) -> HashMap<&'a Subject, Vec<&'a Finding>> {
    let is_confirmed = |finding: &&Finding| {
        let history = &context.account.memory.of(&finding.cluster).history;
        context.account.memory_failure.is_some()
            || finding.keys().iter().any(|key| history.is_confirmed(key, context.now))
    };
    let is_deletion = |finding: &Finding| {
        let cluster = finding.cluster.as_ref().and_then(|name| context.clusters.get(name));
        finding.kind() == Kind::VolumeMissing && cluster.is_some_and(|cluster| cluster.deletion().is_some())
    };
    results
        .symptoms
        .iter()
        .filter(|finding| !is_deletion(finding))
        .filter(is_confirmed)
        .into_group_map_by(|finding| &finding.cluster)
}

pub fn add_findings(entry: &mut Entry, confirmed: &[&Finding]) {
    for finding in confirmed {
        let kinds = if finding.severity == Severity::Critical { &mut entry.criticals } else { &mut entry.warnings };
        kinds.insert(finding.kind());
    }
}

/// What an earlier audit of the day has seen stays if this one can't read it.
pub fn add_kept(entry: &mut Entry, context: &Context, cluster: &AuditedCluster) {
    let (old, rule) = (&entry.kept, context.tracked(cluster).ledger.logs.get(&ScheduleKind::Daily).map(|log| log.rule));
    let is_by_others = cluster.etcd.volumes.keys().any(|key| key.is_main() && context.has_other_policy(cluster, key));
    let is_listed = context.sources.has_all(&None, EC2) && !cluster.has_unlisted_backups;
    let mut volumes = cluster.volumes().peekable();
    entry.kept = Kept {
        snapshot_retention: rule
            .map(|rule| rule.age.unwrap_or(rule.window))
            .or(old.snapshot_retention)
            .filter(|_| !is_by_others),
        kops_retention: cluster.state_store.retention().or(old.kops_retention),
        oldest_backup: if is_listed { cluster.backups.last().map(|backup| backup.at) } else { old.oldest_backup },
        is_encrypted: volumes
            .peek()
            .is_some()
            .then(|| volumes.all(|volume| volume.encryption.is_some()))
            .or(old.is_encrypted),
    };
    let replicated_at =
        context.account.replicas.get(&cluster.name).and_then(|replica| replica.as_ref().ok()?.latest_backup);
    let age = replicated_at
        .filter(|_| cluster.deletion().is_none())
        .map(|at| context.now.duration_since(at).as_mins().max(0));
    entry.replica_age_minutes = entry.replica_age_minutes.max(age);
}

/// The gaps that have ended since the last audit, and the one that lasts.
///
/// kops thins out its backups after an hour, so older gaps would look longer than they were. For the same reason,
/// `began_at` is the start of the longest gap that an earlier audit has seen.
pub fn new_gaps(context: &Context, subject: &Subject, began_at: Option<Timestamp>) -> Vec<Gap> {
    let (now, last_audit_at) = (context.now, context.account.memory.of(&None).last_audit_at);
    let Some(name) = subject else { return Vec::from_iter(last_audit_at.map(|at| (at, now))) };
    let is_listed = context.sources.has_all(subject, &[Snapshots, StateStore]);
    let Some(cluster) = context.clusters.get(name).filter(|cluster| is_listed && cluster.deletion().is_none()) else {
        return Vec::new();
    };
    let began_at = began_at.filter(|at| Some(*at) > cluster.deleted_at());
    let since = last_audit_at.unwrap_or(now - AUDITED_EVERY);
    let newest_first =
        cluster.backups.iter().map(|backup| backup.at.min(now)).merge_by(began_at, |one, other| one > other);
    let gaps = chain!([now], newest_first).tuple_windows().map(|(to, from)| (from, to));
    gaps.take_while(|(_, to)| *to >= since.min(now)).collect()
}

/// A gap counts for a day with the length that it has reached by the end of that day.
pub fn add_gaps(entry: &mut Entry, gaps: &[Gap], day: Date) {
    let (start, end) = (start_of(day), start_of(day) + DAY);
    for (from, to) in gaps.iter().filter(|(from, to)| *from < end && *to >= start) {
        let gap = (*from, end.min(*to));
        // Otherwise the entry would be written again for a second more.
        if entry.longest_gap.map(minutes) < Some(minutes(gap)) {
            entry.longest_gap = Some(gap);
        }
    }
}
