//! Brings a cluster's ledger up to date.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};

use etcd_backup_core::cluster::Snapshot;
use etcd_backup_core::cluster::tags::DLM_POLICY;
use etcd_backup_core::dlm::ledger::{Ledger, ListedSnapshot, RetentionRule, RunLog, Taken};
use etcd_backup_core::dlm::runs::{Expectation, Timetable};
use etcd_backup_core::dlm::{ScheduleKind, SnapshotSchedule};
use etcd_backup_core::ids::{ClusterName, MemberKey};
use etcd_backup_core::settings::Settings;
use itertools::{Itertools, chain, iproduct};
use jiff::Timestamp;

use crate::facts::Facts;
use crate::facts::cluster::AuditedCluster;
use crate::model::cause::Cause;
use crate::model::key::FindingKey;
use crate::model::source::Source::{Deletions, Dlm};

/// What an audit knows of a schedule, beside its log.
#[derive(Debug)]
pub struct ScheduleRuns {
    /// `None` unless our policy has the schedule, and should run it.
    pub timetable: Option<Timetable>,
    /// The runs that DLM should still keep, and that have a snapshot.
    pub taken: Taken,
}

/// The ledger after this audit. Without a stored one, it begins with the snapshots that exist.
pub fn update(
    facts: &Facts,
    cluster: &AuditedCluster,
    stored: &Ledger,
) -> (Ledger, BTreeMap<ScheduleKind, ScheduleRuns>) {
    let Facts { account, settings, now, .. } = *facts;
    let mut ledger = stored.clone();
    ledger.expire(now, cluster.deleted_at());
    // Those runs were about a Kubernetes cluster that a person has given up.
    ledger.forget_missed(facts.accepted_at(&cluster.name).unwrap_or_default());
    if account.has(Dlm) {
        ledger.policy = account.policy().map(|policy| policy.id.clone());
    }
    let mut observed = BTreeMap::new();
    for wanted in wanted_schedules(settings) {
        let kind = wanted.kind();
        let old = ledger.logs.remove(&kind);
        let in_policy = account.policy().and_then(|policy| policy.timetable(&wanted));
        let remembered = old.as_ref().map(|log| Timetable::without_excuse(log.schedule(kind)));
        let rule = retention_rule(facts, &wanted, old.as_ref().map(|log| log.rule));
        let (Some(rule), Some(timetable)) = (rule, in_policy.or(remembered)) else { continue };
        let mut log = old.unwrap_or_else(|| RunLog::new(rule, &timetable));
        // DLM may have applied either since the last audit.
        let kept = rule.lower(log.rule);
        // If it can't be read, it may have lower settings by now.
        let may_keep_less = !account.has(Dlm) && rule.age.is_none() && kept.lower(RetentionRule::of(&wanted)) != kept;
        log.rule = rule;

        let listed = listed(facts, cluster, &timetable.schedule, ledger.policy.as_ref());
        let own = listed.iter().filter(|one| one.is_of_present_policy).map(|one| one.snapshot.started);
        let timetable = log.with_past(timetable.with_snapshots(own));
        if account.has(Deletions) && !may_keep_less {
            log.note_gone(|id| facts.snapshot(id).map(|snapshot| snapshot.state), now);
        }
        let mut taken = log.add(&listed, kept, &timetable, now);

        // For an earlier time, DLM has since deleted snapshots to make room for later ones.
        let later = cluster.volumes().flat_map(|volume| facts.taken_of(&volume.id));
        let newest = later.filter(|one| one.started > now && timetable.schedule.has_taken(one)).map(|one| one.started);
        let since = newest.max().map_or(now, |at| timetable.schedule.next_run(at)) - kept.window;
        let owing = match in_policy {
            _ if !account.has(Dlm) || facts.is_taken_by_others => None,
            _ if facts.is_dlm_stopped && remembered.is_some() => Some(Timetable::without_excuse(timetable.schedule)),
            in_policy => in_policy.and(Some(timetable)),
        };
        if let Some(owing) = &owing {
            let open = owing.past_runs(now).take_while(|run| *run > log.judged_until && *run >= since).collect_vec();
            for (&run, member) in
                iproduct!(open.iter().rev(), cluster.health.all_members().map(|it| &it.key).collect_vec())
            {
                let expectation = owing.expectation(run);
                let is_taken = taken.get(member).is_some_and(|runs| runs.contains(&run))
                    || expectation != Expectation::Owed && log.has_run_just_before(run, member);
                let was_due = expectation != Expectation::Unscheduled
                    && cluster.volume_since(member).is_some_and(|since| since < run);
                let is_proven = || proven_periods(&timetable.schedule, &listed, member).any(|it| it.contains(&run));
                if !is_taken && facts.is_meant(cluster, member) && (was_due || is_proven()) {
                    log.note_lack(run, member, expectation, kept);
                }
            }
        }
        if account.has(Dlm) {
            log.close(&timetable, now);
        }
        log.note_outages(reported_outages(facts, cluster, kind));
        for (member, runs) in &mut taken {
            let is_promised = |at| log.runs.get(at).is_some_and(|run| run.snapshots.values().contains(member));
            *runs = runs.iter().filter(|at| **at >= since || is_promised(*at)).copied().collect();
        }
        observed.insert(kind, ScheduleRuns { timetable: owing.filter(|_| in_policy.is_some()), taken });
        ledger.logs.insert(kind, log);
    }
    (ledger, observed)
}

/// For each member that an alert has said to get no snapshots, the time from its last one until DLM's next.
fn reported_outages(facts: &Facts, cluster: &AuditedCluster, kind: ScheduleKind) -> Vec<(MemberKey, Range<Timestamp>)> {
    let memory = &facts.account.memory;
    let stored = memory.of(&Some(cluster.name.clone()));
    let sent = chain!(&stored.history.sent, &memory.of(&None).history.sent);
    // The warning about hourly runs gets no RESOLVED, which would name a missed daily one.
    let is_about_schedule = |key: &FindingKey| kind == ScheduleKind::Hourly || key.cause != Cause::HourlyRunsStopped;
    let told = sent.filter(|sent| sent.key.says_snapshots_stopped() && is_about_schedule(&sent.key)).collect_vec();
    let outages = stored.deadlines.iter().filter_map(|(member, deadline)| {
        if !told.iter().any(|sent| sent.key.is_at(member) && Some(sent.since) > deadline.last)
            || !deadline.is_reported(facts.now)
        {
            return None;
        }
        let later = cluster.snapshots_of(member).iter().take_while(|one| Some(one.started) > deadline.last);
        let next = later.filter(|one| one.tags.contains_key(DLM_POLICY)).last();
        Some((member.clone(), deadline.last.unwrap_or_default()..next.map_or(facts.now, |one| one.started)))
    });
    outages.collect()
}

/// The ledger of a cluster that isn't audited. Its promises stay while it has volumes, as far as DLM keeps them.
pub fn carry_over(facts: &Facts, name: &ClusterName, stored: &Ledger) -> Ledger {
    let Facts { account, settings, now, .. } = *facts;
    let exists = account.volumes.iter().any(|volume| volume.tags.owner().is_some_and(|(cluster, _)| cluster == *name));
    let mut ledger = if exists || account.may_miss_clusters() { stored.clone() } else { Ledger::default() };
    ledger.expire(now, account.records.get(name).and_then(|records| records.deleted_at()));
    for wanted in wanted_schedules(settings) {
        if let Some(mut log) = ledger.logs.remove(&wanted.kind())
            && let Some(rule) = retention_rule(facts, &wanted, Some(log.rule))
        {
            log.rule = rule.lower(log.rule);
            ledger.logs.insert(wanted.kind(), log);
        }
    }
    ledger
}

/// The hourly schedule has the count 0 if it is off.
fn wanted_schedules(settings: &Settings) -> [SnapshotSchedule; 2] {
    [settings.daily, settings.hourly.unwrap_or(settings.daily.hourly(0))]
}

/// The terms of a schedule from now on. `None` if it promises nothing.
///
/// In a managed policy, new ones only count when the settings have them too. So neither a change that waits for consent
/// nor somebody's edit of the policy shrinks a promise.
fn retention_rule(facts: &Facts, wanted: &SnapshotSchedule, old: Option<RetentionRule>) -> Option<RetentionRule> {
    let Some(policy) = facts.account.policy() else { return old };
    let actual = policy.retention_rule(wanted);
    let is_agreed =
        actual.map_or(wanted.retain_count == 0, |rule| rule.age.is_some() || rule == RetentionRule::of(wanted));
    if is_agreed || !policy.is_adopted() { actual } else { old.or(actual) }
}

/// The snapshots that count for the runs of a schedule. `present` is the id of our policy.
fn listed<'a>(
    facts: &'a Facts,
    cluster: &'a AuditedCluster,
    schedule: &SnapshotSchedule,
    present: Option<&String>,
) -> Vec<ListedSnapshot<'a>> {
    let account = facts.account;
    let members = BTreeSet::from_iter(chain!(cluster.etcd.volumes.keys(), cluster.etcd.snapshots.keys()));
    let mut listed = Vec::new();
    for member in members {
        let volumes = cluster.etcd.volumes.get(member).into_iter().flatten();
        let of_volumes = volumes.flat_map(|volume| facts.taken_of(&volume.id));
        let all = chain!(cluster.snapshots_of(member), of_volumes).copied().unique_by(|one| &one.id);
        let all = all.filter(|one| one.started <= facts.now && Some(one.started) > cluster.deleted_at());
        let (own, others): (Vec<_>, Vec<_>) =
            all.filter(|one| schedule.has_taken(one)).partition(|one| one.schedule() == Some(schedule.name));
        // A snapshot of another schedule stands in for ours if DLM has merged the two.
        let own_runs = BTreeSet::from_iter(own.iter().map(|one| schedule.latest_run(one.started)));
        let stands_in = |one: &&Snapshot| one.is_found() && !own_runs.contains(&schedule.latest_run(one.started));
        for snapshot in chain!(own, others.into_iter().filter(stands_in)) {
            let Some((policy, name)) = snapshot.tags.get(DLM_POLICY).zip(snapshot.schedule()) else { continue };
            let is_of_present_policy = Some(policy) == present;
            let is_before_ours = account.policy().is_none_or(|ours| snapshot.started < ours.created);
            let stays = if is_of_present_policy {
                let is_due = schedule.due_run(facts.now) >= schedule.latest_run(snapshot.started);
                name == schedule.name
                    || is_due && account.policy().is_some_and(|it| it.keeps_as_long(name, schedule.name))
            } else if is_before_ours && account.has(Dlm) {
                // A policy that still exists may delete its snapshots at any time.
                name == schedule.name && !account.policies.ids.contains(policy)
            } else {
                continue;
            };
            let can_be_promised = stays && snapshot.is_usable() && facts.belongs_to(snapshot, &cluster.name, member);
            listed.push(ListedSnapshot { snapshot, member, is_of_present_policy, can_be_promised });
        }
    }
    listed
}

/// The periods in which the snapshots of a member's volumes show that the schedule ran as it does now.
///
/// They show the gaps from before the ledger. DLM has no longer interval than a day, so a run was due on each day between
/// two snapshots, unless those are from another start time.
fn proven_periods(
    schedule: &SnapshotSchedule,
    listed: &[ListedSnapshot],
    member: &MemberKey,
) -> impl Iterator<Item = RangeInclusive<Timestamp>> {
    let own = listed.iter().filter(|one| one.member == member && one.is_of_present_policy);
    let by_volume = own.map(|one| (&one.snapshot.volume_id, one.snapshot.started)).into_group_map();
    by_volume.into_values().filter(|_| schedule.interval_hours == 24).filter_map(|times| {
        let on_time = times.into_iter().sorted().rev().take_while(|time| schedule.is_on_time(*time));
        on_time.minmax().into_option().map(|(first, last)| first..=last)
    })
}
