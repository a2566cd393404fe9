//! What the journal records for an auditor: the findings, what is kept, and how much could have been lost.

use std::collections::{BTreeSet, HashMap};

use etcd_backup_core::day::day_of;
use etcd_backup_core::dlm::{Policy, SCHEDULE_NAME, ScheduleKind};
use etcd_backup_core::format::count;
use etcd_backup_core::state_store::{Days, KopsDays};
use itertools::{Itertools, chain};
use jiff::Timestamp;

use crate::facts::cluster::AuditedCluster;
use crate::memory::history::AUDITED_EVERY;
use crate::memory::journal::{Entry, Gap, Kept, OtherSchedule};
use crate::model::Subject;
use crate::model::finding::Finding;
use crate::model::kind::{Kind, Severity};
use crate::model::source::EC2;
use crate::model::source::Source::{Snapshots, StateStore};
use crate::rules::Results;
use crate::track::Context;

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
        other_schedules: match context.account.policy() {
            _ if is_by_others => Vec::new(),
            Some(policy) => other_schedules(policy),
            None => old.other_schedules.clone(),
        },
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
pub fn new_gaps(
    context: &Context,
    subject: &Subject,
    last_audit_at: Option<Timestamp>,
    began_at: Option<Timestamp>,
) -> Vec<Gap> {
    let now = context.now;
    let Some(name) = subject else { return Vec::from_iter(last_audit_at.map(|at| (at, now))) };
    let is_listed = context.sources.has_all(subject, &[Snapshots, StateStore]);
    let Some(cluster) = context.clusters.get(name).filter(|cluster| is_listed && cluster.deletion().is_none()) else {
        return Vec::new();
    };
    let began_at = began_at.filter(|at| Some(*at) > cluster.deleted_at());
    let since = last_audit_at.unwrap_or(now - AUDITED_EVERY);
    let counted = cluster.backups.iter().filter(|backup| !cluster.data.doubted.contains(&backup.id));
    let newest_first = counted.map(|backup| backup.at.min(now)).merge_by(began_at, |one, other| one > other);
    let gaps = chain!([now], newest_first).tuple_windows().map(|(to, from)| (from, to));
    gaps.take_while(|(_, to)| *to >= since.min(now)).collect()
}

/// Adds the days of kops's backups that an audit of today has found to be gone.
pub fn add_lost_days(entry: &mut Entry, context: &Context, cluster: &AuditedCluster) {
    let Some(ledger) = &context.tracked(cluster).kops_days else { return };
    let gone = |ledger: &KopsDays| ledger.lost().map_or_default(|lost| BTreeSet::from_iter(lost.gone.iter()));
    let known = context.account.memory.of(&Some(cluster.name.clone())).kops_days.as_ref().map_or_default(gone);
    // The audit that has found them may have failed to write the journal.
    let of_today = ledger.deleted.iter().filter(|(_, at)| day_of(**at) == day_of(context.now)).map(|(day, _)| *day);
    let earlier = entry.lost_kops_days.iter().flat_map(Days::iter);
    entry.lost_kops_days = Some(chain!(earlier, of_today, &gone(ledger) - &known).collect());
}

/// Those that take snapshots of the same volumes as the main schedule.
fn other_schedules(policy: &Policy) -> Vec<OtherSchedule> {
    let others = policy.details.schedules().iter().filter(|schedule| schedule.name() != Some(SCHEDULE_NAME));
    let described = others.filter_map(|schedule| {
        let rule = schedule.retain_rule()?;
        let retention = match rule.count().filter(|count| *count > 0) {
            Some(number) => count(number as usize, "snapshot"),
            None => {
                count(rule.interval()? as usize, rule.interval_unit()?.as_str().to_lowercase().trim_end_matches('s'))
            }
        };
        Some(OtherSchedule { name: schedule.name()?.to_owned(), retention })
    });
    described.collect()
}
