//! The rule about the gaps in a cluster's ledger: promised snapshots that are gone, and runs that DLM has missed.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use etcd_backup_core::dlm::ScheduleKind;
use etcd_backup_core::format::{count, list, short_list, utc};
use etcd_backup_core::health::Member;
use etcd_backup_core::ids::{MAIN, MemberKey, SnapshotId};
use itertools::{Itertools, chain};
use jiff::Timestamp;

use super::apply::to_clusters;
use crate::facts::cluster::AuditedCluster;
use crate::memory::history::AUDITED_EVERY;
use crate::model::cause::Cause;
use crate::model::finding::{Finding, described};
use crate::model::key::FindingKey;
use crate::model::kind::Severity;
use crate::track::runs::{Runs, lacks_too_many};
use crate::track::{Context, Tracked};

/// How many volumes, snapshots or runs a message names.
const NAMED_MAX: usize = 3;
const DAYS_MAX: usize = 14;

pub fn findings(context: &Context) -> Vec<Finding> {
    to_clusters(context, retention_wrong)
}

/// A promised snapshot that is gone.
struct Gone<'a> {
    found_at: Timestamp,
    kind: ScheduleKind,
    run: Timestamp,
    id: &'a SnapshotId,
    member: &'a MemberKey,
}

/// Each deletion, and each daily run that most members of `main` have missed, is news once.
fn retention_wrong(context: &Context, cluster: &AuditedCluster) -> Option<Finding> {
    let name = &cluster.name;
    let gone = gone(context.tracked(cluster));
    let daily = Runs::of_main(context, cluster);
    // While another finding says that a member gets no snapshots, the gap is still growing.
    let has_ended =
        |key: &MemberKey| context.tracked(cluster).deadlines.get(key).is_some_and(|one| !one.is_reported(context.now));
    let ledger = &context.tracked(cluster).ledger;
    let missed = |kind| Runs::missed_by(ledger, kind).filter(|(_, key, _)| has_ended(key));
    let of_main = missed(ScheduleKind::Daily)
        .filter(|(_, key, run)| key.is_main() && !run.excused.contains(key) && !run.reported.contains(key));
    let missed_run = of_main.map(|(run, ..)| run).filter(|run| daily.missing.contains(run)).max();
    let sparse = Vec::from_iter(ledger.logs.iter().filter_map(|(kind, log)| {
        // The table counts the daily runs of a reported outage too.
        let counted = missed(*kind).filter(|(_, key, run)| *kind == ScheduleKind::Daily || !run.reported.contains(key));
        let by_member = counted.map(|(_, key, run)| (key, run.excused.contains(key))).into_group_map().into_iter();
        let members = by_member.filter(|(_, runs)| *runs != [true] && lacks_too_many(runs.len(), log.rule.count));
        let members = members.map(|(key, runs)| (key, runs.len())).sorted().collect_vec();
        (!members.is_empty()).then_some((*kind, log.rule.count, members))
    }));

    let causes = chain!(
        gone.iter().map(|one| Cause::Deletion(one.found_at)).dedup(),
        missed_run.map(Cause::MissedRun),
        sparse.iter().map(|(kind, ..)| Cause::ManyMissedRuns(*kind)),
    );
    let mut events = causes.map(|cause| FindingKey::new(cause, Severity::Warning)).collect_vec();
    let newest = gone.first().map(|one| one.found_at);
    let cause = events.first()?.cause.clone();

    let mut sentences = Vec::new();
    if !gone.is_empty() {
        let named = gone.iter().map(|one| format!("{} ({}, {} run of {})", one.id, one.member, one.kind, utc(one.run)));
        sentences.push(format!(
            "{name} has lost {} before the end of the retention: {}.",
            count(gone.len(), "snapshot"),
            short_list(named, NAMED_MAX)
        ));
    }
    sentences.extend(lacking_days(context, cluster, daily.due()));
    let volume = |key: &MemberKey| cluster.etcd.volumes.get(key).map(|volumes| volumes[0]);
    for (kind, kept, members) in sparse.iter().filter(|one| one.0 == ScheduleKind::Hourly || missed_run.is_none()) {
        sentences.push(format!(
            "{} of the last {kept} runs of the schedule \"{}\" left no snapshot of {}.",
            members.iter().map(|(_, number)| number).max()?,
            kind.name(),
            short_list(members.iter().map(|(key, _)| volume(key).map_or(key.to_string(), described)), NAMED_MAX)
        ));
    }
    let next_step = if gone.is_empty() {
        "Look in CloudTrail for calls of DeleteSnapshot, and for failed calls of CreateSnapshot."
    } else {
        "Look in CloudTrail for calls of DeleteSnapshot, and stop whatever makes them."
    };
    let mut finding = Finding::warning(cause, sentences.join("\n"), next_step);
    finding.evidence_at = newest;
    if let Some(found_at) = most_are_gone(context, cluster, &gone) {
        events.push(FindingKey::new(Cause::Deletion(found_at), Severity::Critical));
        finding = Finding { severity: Severity::Critical, ..finding }.shown_at(found_at);
    }
    let mut members =
        chain!(gone.iter().map(|one| one.member), sparse.iter().flat_map(|one| &one.2).map(|(key, _)| *key));
    let only = members.all_equal_value().ok().filter(|_| missed_run.is_none()).and_then(volume);
    let finding = Finding { events, ..finding };
    Some(match only {
        Some(volume) => finding.of_volume(volume),
        None => finding,
    })
}

/// Which members of `main` lack daily snapshots, and whether those days can still be restored.
fn lacking_days(context: &Context, cluster: &AuditedCluster, due: usize) -> Vec<String> {
    let members = cluster.health.members(&MAIN.into());
    let lacks = members.iter().flat_map(|Member { key, .. }| {
        Runs::of_member(context, cluster, ScheduleKind::Daily, key).missing.into_iter().map(move |run| (run, key))
    });
    let by_members = lacks.into_group_map().into_iter().sorted().map(|(run, keys)| (keys, run)).into_group_map();
    let sentence = |(keys, runs): (Vec<&MemberKey>, Vec<Timestamp>)| {
        let who = match keys.len() {
            all if all == members.len() => format!("{} lacks", cluster.name),
            1 => format!("{} lacks", keys[0]),
            _ => format!("{} lack", list(&keys)),
        };
        let has_backup = |run: Timestamp| {
            let until = run + context.daily.interval();
            cluster.backups.iter().any(|backup| (run..until).contains(&backup.at))
        };
        let lost = runs.iter().filter(|run| !has_backup(**run)).map(|run| run.strftime("%F").to_string()).collect_vec();
        let days = if runs.len() == 1 { "That day" } else { "Each of these days" };
        let effect = match lost.len() {
            0 => format!("{days} can still be restored from another backup."),
            _ if cluster.has_unlisted_backups => "Not all other backups of those days could be listed.".to_owned(),
            all if all == runs.len() => format!("{days} has no other backup, and can't be restored."),
            _ => format!("Only these days can't be restored: {}.", short_list(lost, DAYS_MAX)),
        };
        let (all, times) =
            (count(due.max(runs.len()), "daily run"), short_list(runs.iter().copied().map(utc), NAMED_MAX));
        format!("{who} the snapshots of {} of the last {all}: {times}. {effect}", runs.len())
    };
    by_members.into_iter().sorted_by_key(|(keys, runs)| (Reverse(keys.len()), runs[0])).map(sentence).collect()
}

/// The latest deletion comes first, and in it the daily snapshots of `main`.
fn gone(tracked: &Tracked) -> Vec<Gone<'_>> {
    let all = tracked.ledger.runs().flat_map(|(kind, at, run)| {
        let gone = run.gone.iter();
        gone.map(move |(id, found_at)| Gone { found_at: *found_at, kind, run: at, id, member: &run.snapshots[id] })
    });
    all.sorted_by_key(|one| (Reverse(one.found_at), one.kind, !one.member.is_main(), Reverse(one.run))).collect()
}

/// When the latest daily snapshot of `main` was found to be gone, if that is critical.
///
/// It is if over half of the unlocked ones are gone, from at least two runs, until the next daily run has taken its own.
fn most_are_gone(context: &Context, cluster: &AuditedCluster, gone: &[Gone]) -> Option<Timestamp> {
    let gone = gone.iter().filter(|one| one.kind == ScheduleKind::Daily && one.member.is_main()).collect_vec();
    let found_at = gone.first()?.found_at;
    let runs = &context.tracked(cluster).ledger.logs.get(&ScheduleKind::Daily)?.runs;
    let promised = runs.values().flat_map(|run| run.snapshots.iter()).filter(|(_, member)| member.is_main());
    let unlocked = promised.filter(|(id, _)| !context.account.locks.contains_key(id)).count();
    // A run before the second audit would end the finding before it is sent.
    let has_new_run = Runs::of_main(context, cluster).taken.last().is_some_and(|run| *run >= found_at + AUDITED_EVERY);
    let are_most = gone.len() * 2 > unlocked && BTreeSet::from_iter(gone.iter().map(|one| one.run)).len() > 1;
    (are_most && !has_new_run).then_some(found_at)
}
