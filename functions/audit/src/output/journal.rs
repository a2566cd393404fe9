//! What an audit adds to the journal. All of this is pure.
//!
//! Only today gets new entries. An earlier day without an audit stays without a record.

mod evidence;
mod incidents;
mod restores;

use std::collections::{BTreeMap, BTreeSet};
use std::iter::successors;

use etcd_backup_core::backup::Accepted;
use etcd_backup_core::cluster::tags::DLM_POLICY;
use etcd_backup_core::cluster::{Snapshot, is_quorum};
use etcd_backup_core::dlm::ScheduleKind;
use etcd_backup_core::ids::{MAIN, MemberKey};
use etcd_backup_core::restore::{Check, Stage};
use etcd_backup_core::schedule::Job;
use itertools::{Itertools, chain};
use jiff::civil::Date;
use jiff::{SignedDuration, Timestamp};

pub use self::incidents::Incidents;
use crate::facts::cluster::AuditedCluster;
use crate::memory::journal::{AcceptedDeletion, DAY, Entry, Page, Presence, RunResult, Trial};
use crate::model::Subject;
use crate::model::source::Source::{Groups, Records, Volumes};
use crate::rules::verdict::Verdict;
use crate::rules::{Results, news};
use crate::track::Context;
use etcd_backup_core::day::{day_of, start_of};

const FIRST_CHECK_WITHIN: SignedDuration = SignedDuration::from_hours(3);

/// The entries that differ from those in the stored pages.
pub fn changes(
    context: &Context,
    results: &Results,
    incidents: &BTreeMap<Subject, Incidents>,
    stored: &BTreeMap<Date, Page>,
    is_saved: bool,
) -> Vec<(Date, Subject, Entry)> {
    let (now, today) = (context.now, day_of(context.now));
    let present = chain!(context.clusters.keys(), &context.off).cloned().map(Some);
    let known = chain!(stored.values().flat_map(Page::keys), incidents.keys()).cloned();
    let mut changes = Vec::new();
    let unsaved = stored.values().filter_map(|page| page.get(&None)?.unsaved_audit_at);
    let last_audit_at = unsaved.chain(context.account.memory.of(&None).last_audit_at).max();
    let confirmed = evidence::confirmed(context, results);
    for subject in BTreeSet::from_iter(chain!([None], present, known)) {
        let own = BTreeMap::from_iter(stored.iter().filter_map(|(day, page)| Some((*day, page.get(&subject)?))));
        let end_of = |incident: &_| news::end_of(context, results, &subject, incident);
        let recorded = own.values().flat_map(|entry| &entry.incidents);
        let mut all = incidents::update(recorded, incidents.get(&subject), end_of, now);
        let accepted = subject.as_ref().and_then(|name| context.account.records.get(name)?.accepted.as_ref());
        incidents::end_when_accepted(&mut all, accepted.and_then(|accepted| accepted.by_person_at));
        let gap_began_at = own.values().filter_map(|entry| Some(entry.longest_gap?.0)).max();
        let gaps = evidence::new_gaps(context, &subject, last_audit_at, gap_began_at);
        let cluster = subject.as_ref().and_then(|name| context.clusters.get(name));
        let restores = cluster.map_or_default(|cluster| restores::of_cluster(context, results, cluster));
        let restores = restores::update(own.values().flat_map(|entry| &entry.restores), restores, today);
        let last = own.values().last().map(|entry| entry.presence);
        let presence = presence(context, &subject, cluster);
        let is_seen = match &subject {
            None => !context.account.may_miss_clusters(),
            Some(_) => cluster.is_some() || [presence, last].into_iter().flatten().any(|it| it != Presence::Deleted),
        };
        for day in chain!(own.keys().copied(), [today]).dedup() {
            let mut entry = own.get(&day).copied().cloned().unwrap_or_default();
            entry.incidents = incidents::of_day(&all, day);
            if !own.contains_key(&day) && !is_seen && entry.incidents.is_empty() {
                continue;
            }
            restores::add_to_day(&mut entry.restores, &restores, day);
            if day == today {
                entry.presence = presence.or(last).unwrap_or_default();
                evidence::add_findings(&mut entry, confirmed.get(&subject).map_or(&[], Vec::as_slice));
                if subject.is_none() {
                    entry.first_audit_at = entry.first_audit_at.or(context.account.memory.of(&None).first_audit_at);
                    entry.unsaved_audit_at = if is_saved { entry.unsaved_audit_at } else { Some(now) };
                }
            }
            for gap in gaps.iter().copied() {
                if subject.is_none() { entry.add_audit_gap(gap, day) } else { entry.add_gap(gap, day) }
            }
            if let Some(Accepted { since, person, .. }) = accepted.filter(|it| it.deleted_at().map(day_of) == Some(day))
            {
                entry.accepted_deletion = Some(AcceptedDeletion { at: *since, by: person.clone() });
            }
            if let Some(cluster) = cluster {
                add_day(&mut entry, day, context, cluster, results.verdicts[&cluster.name]);
            } else if presence.is_some() {
                entry.runs.retain(|_, result| *result != RunResult::Awaited);
            }
            if own.get(&day) != Some(&&entry) {
                changes.push((day, subject.clone(), entry));
            }
        }
    }
    changes
}

/// `None` if a source is lacking that would show it.
fn presence(context: &Context, subject: &Subject, cluster: Option<&AuditedCluster>) -> Option<Presence> {
    let name = subject.as_ref()?;
    match cluster {
        _ if context.off.contains(name) && !context.off_and_gone.contains(name) => Some(Presence::Excluded),
        Some(cluster) if cluster.deletion().is_none() => Some(Presence::Audited),
        _ => context.sources.has_all(&None, &[Volumes, Groups, Records]).then_some(Presence::Deleted),
    }
}

/// Adds what this audit knows of a day. What an earlier one has seen stays, even if the records have forgotten it.
fn add_day(entry: &mut Entry, day: Date, context: &Context, cluster: &AuditedCluster, verdict: Verdict) {
    let is_of_day = |at: &Timestamp| day_of(*at) == day;
    let daily_run = cluster.records.and_then(|records| records.daily_run.latest());
    let members = cluster.health.members(&MAIN.into());
    if is_quorum(members.iter().filter(|one| context.has_other_policy(cluster, &one.key)).count(), members.len()) {
        add_run_of_other_policy(&mut entry.runs, day, cluster);
    } else {
        add_runs(&mut entry.runs, day, context, cluster);
    }
    if is_of_day(&context.now) {
        entry.was_restorable |= verdict == Verdict::Yes;
        entry.was_stopped = entry.was_stopped.max(Some(cluster.is_parked));
        evidence::add_kept(entry, context, cluster);
        evidence::add_lost_days(entry, context, cluster);
        entry.locked_until = entry.locked_until.max(cluster.locked_until(context.now));
        if let Some(run) = daily_run {
            entry.clean_up_failure = run.jobs[Job::CleanUp].why_undone().map(str::to_owned);
        }
    }
    // A cluster that is created just before midnight has its first backup on the next day.
    let is_first = |check: &Check| {
        let created_at = cluster.etcd.volumes_of_main().map(|volume| volume.created).min().filter(is_of_day);
        created_at.is_some_and(|at| (at..at + FIRST_CHECK_WITHIN).contains(&check.began_at)) && verdict == Verdict::Yes
    };
    // The check of a deleted cluster only repeats that it was deleted.
    let check = cluster.check().filter(|check| cluster.deletion().is_none() || check.outcome.is_ok());
    if let Some(check) =
        check.filter(|check| is_of_day(&check.began_at) || entry.check != Some(Trial::Failed) && is_first(check))
    {
        entry.was_restorable |= is_first(check);
        entry.checked_backup =
            check.outcome.as_ref().ok().and_then(|plan| Some((plan.backup.id.clone(), plan.metadata()?.size_bytes)));
        entry.check = Some(match check.is_restorable() {
            Some(true) => Trial::Passed,
            // A new cluster has no backup yet, for example.
            Some(false) if verdict == Verdict::No || entry.check == Some(Trial::Failed) => Trial::Failed,
            _ => Trial::Inconclusive,
        });
    }
    let drills = cluster.records.into_iter().flat_map(|records| &records.drills.entries);
    for drill in drills.filter(|drill| drill.is_conclusive() && is_of_day(&drill.started_at)) {
        entry.drills.insert(drill.started_at, if drill.stage == Stage::Done { Trial::Passed } else { Trial::Failed });
        let seconds = drill.cancelled.map(|(_, at)| at.duration_since(drill.plan.began_at).as_secs());
        entry.drill_seconds.extend(seconds.map(|seconds| (drill.started_at, seconds)));
    }
    let gone = context.tracked(cluster).ledger.runs().flat_map(|(.., run)| &run.gone);
    entry.lost_snapshots.extend(gone.filter(|(_, found_at)| is_of_day(found_at)).map(|(id, _)| id.clone()));
    let cleaned = daily_run.into_iter().flat_map(|run| run.deleted_snapshots.iter().copied());
    entry.root_snapshots.extend(cleaned.filter(|(at, _)| is_of_day(at)));
}

/// Another policy may run at any time. So a day has one run, which is taken if most members of `main` have a snapshot.
fn add_run_of_other_policy(runs: &mut BTreeMap<Timestamp, RunResult>, day: Date, cluster: &AuditedCluster) {
    let members = cluster.health.members(&MAIN.into());
    let is_of_day = |one: &&&Snapshot| day_of(one.started) == day && one.tags.contains_key(DLM_POLICY);
    let first_times = members.iter().filter_map(|member| cluster.snapshots_of(&member.key).iter().rfind(is_of_day));
    let taken_at = first_times.map(|one| one.started).sorted().nth(members.len() / 2);
    let is_due = cluster.etcd.volumes_of_main().any(|volume| volume.created < start_of(day));
    runs.retain(|_, result| *result != RunResult::Awaited);
    if !runs.values().contains(&RunResult::Taken) {
        let awaited = is_due.then(|| (start_of(day) + DAY - SignedDuration::from_secs(1), RunResult::Awaited));
        runs.extend(taken_at.map(|at| (at, RunResult::Taken)).or(awaited));
    }
}

/// A run is missed if it has missed most members of `main`. A snapshot that is deleted later was still taken.
fn add_runs(runs: &mut BTreeMap<Timestamp, RunResult>, day: Date, context: &Context, cluster: &AuditedCluster) {
    let (tracked, times) = (context.tracked(cluster), start_of(day)..start_of(day) + DAY);
    let log = tracked.ledger.logs.get(&ScheduleKind::Daily);
    let in_log = log.into_iter().flat_map(|log| log.runs.range(times.clone()));
    let existing = tracked.schedules.get(&ScheduleKind::Daily).into_iter().flat_map(|schedule| &schedule.taken);
    let existing = existing.flat_map(|(member, runs)| runs.range(times.clone()).map(move |at| (*at, member, false)));
    let recorded = in_log.flat_map(|(at, run)| {
        let missed = run.missed.iter().map(|member| (*at, member, true));
        missed.chain(run.snapshots.values().map(|member| (*at, member, false)))
    });
    let of_main = chain!(existing, recorded).filter(|(_, member, _)| MemberKey::is_main(member)).unique();
    // Without a stored ledger, a deleted snapshot looks like a missed run.
    let has_ledger = context.account.memory.has_ledger(&Some(cluster.name.clone()));
    runs.retain(|_, result| *result != RunResult::Awaited);
    for (at, members) in of_main.map(|(at, _, is_missed)| (at, is_missed)).into_group_map() {
        if !is_quorum(members.iter().filter(|is_missed| **is_missed).count(), members.len()) {
            runs.insert(at, RunResult::Taken);
        } else if has_ledger || !runs.contains_key(&at) {
            runs.insert(at, RunResult::Missed);
        }
    }
    let first = context.daily.next_run(times.start - SignedDuration::from_secs(1));
    for at in successors(Some(first), |at| Some(*at + context.daily.interval())).take_while(|at| times.contains(at)) {
        let is_judged = log.is_some_and(|log| at <= log.judged_until);
        runs.entry(at).or_insert(if is_judged { RunResult::NotDue } else { RunResult::Awaited });
    }
}
