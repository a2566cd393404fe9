//! The ledger of a cluster: the snapshots of our schedules that the audit has seen, and the runs that DLM has missed.
//!
//! DLM keeps no history, so its present policy can't tell which snapshots should exist. A snapshot is *promised* while
//! it is among its member's newest `count` of its schedule, and its run is at most `count` intervals ago. With a
//! retention by age, it is promised for the age that its schedule had when it was taken.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::mem;
use std::ops::Range;

use itertools::Itertools;
use jiff::civil::Time;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use crate::backup::TAKEN_TOGETHER;
use crate::cluster::{Snapshot, SnapshotState};
use crate::dlm::runs::{Expectation, STARTED_WITHIN, Timetable};
use crate::dlm::{ScheduleKind, SnapshotSchedule};
use crate::ids::{MemberKey, SnapshotId};
use crate::record::fits;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Ledger {
    /// The id of our DLM policy, for the audits that can't read it.
    pub policy: Option<String>,
    #[serde(rename = "books")]
    pub logs: BTreeMap<ScheduleKind, RunLog>,
}

/// What a schedule keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetentionRule {
    pub count: i32,
    /// The time of `count` intervals.
    pub window: SignedDuration,
    /// With a retention by age. The count then only limits how long a missed run is shown.
    pub age: Option<SignedDuration>,
}

/// The part of a ledger that is about one schedule.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RunLog {
    #[serde(rename = "terms")]
    pub rule: RetentionRule,
    interval_hours: i32,
    start_time: Time,
    /// See [`Timetable::due_from`].
    due_from: Timestamp,
    /// See [`Timetable::times_since`]. A log without it is older than its runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    times_since: Option<Timestamp>,
    /// The runs up to this time were judged as taken, missed or not due.
    pub judged_until: Timestamp,
    /// By their scheduled time.
    pub runs: BTreeMap<Timestamp, Run>,
    /// For each member, the latest time without snapshots that an alert has told of, until its runs are judged.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub outages: BTreeMap<MemberKey, Range<Timestamp>>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Run {
    /// When its promises end.
    until: Timestamp,
    /// The promised snapshots, whether or not they still exist.
    pub snapshots: BTreeMap<SnapshotId, MemberKey>,
    /// Those that are gone, each with the time of the audit that has found that.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub gone: BTreeMap<SnapshotId, Timestamp>,
    /// The members of which it was due, and has left no snapshot that an audit has seen.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub missed: BTreeSet<MemberKey>,
    /// Those of them for which that is no news, because the policy had just changed.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub excused: BTreeSet<MemberKey>,
    /// Those of them for which it is part of an outage that an alert has told of.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub reported: BTreeSet<MemberKey>,
}

impl Run {
    /// Returns the members of the removed ones.
    fn remove_snapshots(&mut self, is_removed: impl Fn(&SnapshotId, &MemberKey) -> bool) -> Vec<MemberKey> {
        let removed = self.snapshots.extract_if(.., |id, member| is_removed(id, member));
        removed.map(|(_, member)| member).collect()
    }
}

/// A snapshot of a schedule that EC2 lists.
#[derive(Clone, Copy, Debug)]
pub struct ListedSnapshot<'a> {
    pub snapshot: &'a Snapshot,
    pub member: &'a MemberKey,
    /// Whether our present policy has taken it. Only then does a higher count keep it longer.
    pub is_of_present_policy: bool,
    /// Whether a restore finds it, and nothing but our retention decides when it is deleted.
    pub can_be_promised: bool,
}

/// The runs that have left a snapshot that exists, by member.
pub type Taken = BTreeMap<MemberKey, BTreeSet<Timestamp>>;

impl RetentionRule {
    pub fn of(schedule: &SnapshotSchedule) -> Self {
        Self { count: schedule.retain_count, window: schedule.interval() * schedule.retain_count, age: None }
    }

    /// What DLM has kept for sure if its rule has changed from this one to another at an unknown time.
    pub fn lower(self, other: Self) -> Self {
        Self { count: self.count.min(other.count), window: self.window.min(other.window), age: self.age.min(other.age) }
    }
}

impl Ledger {
    /// The runs of all schedules.
    pub fn runs(&self) -> impl Iterator<Item = (ScheduleKind, Timestamp, &Run)> {
        self.logs.iter().flat_map(|(kind, log)| log.runs.iter().map(|(at, run)| (*kind, *at, run)))
    }

    /// The snapshots that are still promised, and not known to be gone.
    pub fn promised(&self, now: Timestamp) -> impl Iterator<Item = (&SnapshotId, &MemberKey)> {
        let runs = self.runs().map(|(.., run)| run).filter(move |run| run.until >= now);
        runs.flat_map(|run| run.snapshots.iter().filter(|(id, _)| !run.gone.contains_key(id)))
    }

    /// Drops the runs whose promises have ended, and those from before a deletion that a person has accepted.
    pub fn expire(&mut self, now: Timestamp, deleted_at: Option<Timestamp>) {
        for log in self.logs.values_mut() {
            log.runs.retain(|at, run| run.until >= now && Some(*at) > deleted_at);
        }
    }

    /// Forgets the runs that were missed until a time.
    pub fn forget_missed(&mut self, until: Timestamp) {
        let runs = self.logs.values_mut().flat_map(|log| log.runs.range_mut(..=until));
        runs.for_each(|(_, run)| run.missed.clear());
    }

    /// Drops the oldest runs of the longer log until a record has room for the ledger.
    pub fn shorten_to_fit(&mut self) {
        while !fits(self)
            && let Some(log) = self.logs.values_mut().max_by_key(|log| log.runs.len())
            && let Some(first_kept) = log.runs.keys().nth(log.runs.len() / 10 + 1).copied()
        {
            log.runs = log.runs.split_off(&first_kept);
        }
    }
}

impl RunLog {
    pub fn new(rule: RetentionRule, timetable: &Timetable) -> Self {
        let Timetable { schedule: SnapshotSchedule { interval_hours, start_time, .. }, due_from, .. } = *timetable;
        let times_since = Some(timetable.times_since);
        Self {
            rule,
            interval_hours,
            start_time,
            due_from,
            times_since,
            judged_until: Timestamp::UNIX_EPOCH,
            runs: BTreeMap::new(),
            outages: BTreeMap::new(),
        }
    }

    /// The schedule as an audit has last seen it.
    pub fn schedule(&self, kind: ScheduleKind) -> SnapshotSchedule {
        let Self { interval_hours, start_time, .. } = *self;
        SnapshotSchedule { name: kind.name(), interval_hours, start_time, retain_count: self.rule.count }
    }

    /// Notes which promised snapshots are gone. `state` is that of a snapshot, or `None` if EC2 doesn't have it.
    pub fn note_gone(&mut self, state: impl Fn(&SnapshotId) -> Option<SnapshotState>, now: Timestamp) {
        for run in self.runs.values_mut() {
            // A snapshot that fails was pending, and never had the data.
            let failed = run.remove_snapshots(|id, _| state(id) == Some(SnapshotState::Error));
            run.missed.extend(failed);
            let gone = run.snapshots.keys().filter(|id| matches!(state(id), None | Some(SnapshotState::Archived)));
            run.gone = gone.map(|id| (id.clone(), run.gone.get(id).copied().unwrap_or(now))).collect();
        }
    }

    /// Records the snapshots that exist, and ends the promises that this rule doesn't keep.
    pub fn add(
        &mut self,
        listed: &[ListedSnapshot],
        rule: RetentionRule,
        timetable: &Timetable,
        now: Timestamp,
    ) -> Taken {
        let mut recorded = HashMap::new();
        for (at, run) in &mut self.runs {
            run.until = if rule.age.is_none() { run.until.min(*at + rule.window) } else { run.until };
            recorded.extend(run.snapshots.keys().map(|id| (id.clone(), *at)));
        }
        // The age that a schedule had before a change is unknown, but DLM has kept its oldest snapshot for this long.
        let oldest = listed.iter().map(|one| now.duration_since(one.snapshot.started)).max().unwrap_or_default();
        let mut unrecorded = Vec::new();
        let mut taken = Taken::new();
        for found in listed.iter().sorted_by_key(|one| one.snapshot.started) {
            let ListedSnapshot { snapshot, member, .. } = *found;
            let known_run = recorded.get(&snapshot.id).copied();
            let at = known_run.unwrap_or_else(|| self.run_of(snapshot, timetable));
            let kept = match rule.age {
                Some(age) if snapshot.started < timetable.changed_at => {
                    age.min(oldest + snapshot.started.duration_since(at))
                }
                age => age.unwrap_or(rule.window),
            };
            if known_run.is_none() && !(found.can_be_promised && at + kept >= now) {
                unrecorded.push((member, at));
                taken.entry(member.clone()).or_default().extend(snapshot.is_usable().then_some(at));
                continue;
            }
            let run = self.runs.entry(at).or_default();
            if run.snapshots.is_empty() || found.is_of_present_policy && rule.age.is_none() {
                run.until = at + kept;
            }
            run.snapshots.entry(snapshot.id.clone()).or_insert_with(|| member.clone());
        }
        for (at, run) in &mut self.runs {
            for (_, member) in run.snapshots.iter().filter(|(id, _)| !run.gone.contains_key(id)) {
                taken.entry(member.clone()).or_default().insert(*at);
            }
            run.missed.retain(|member| taken.get(member).is_none_or(|runs| !runs.contains(at)));
        }
        if rule.age.is_none() {
            self.keep_newest(rule.count as usize, unrecorded);
        }
        taken
    }

    /// The run of a snapshot. If the start time has changed since, that is when its first snapshot was started.
    fn run_of(&self, snapshot: &Snapshot, timetable: &Timetable) -> Timestamp {
        let started = snapshot.started;
        if started >= timetable.changed_at + STARTED_WITHIN || timetable.schedule.is_on_time(started) {
            return timetable.schedule.latest_run(started);
        }
        let same_run = self.runs.range(started - STARTED_WITHIN - TAKEN_TOGETHER..=started).next_back();
        same_run.map_or(started, |(at, _)| *at)
    }

    /// Ends the promises beyond each member's newest snapshots. DLM also counts those that the ledger doesn't record.
    fn keep_newest(&mut self, count: usize, unrecorded: Vec<(&MemberKey, Timestamp)>) {
        let recorded = self.runs.iter().flat_map(|(at, run)| run.snapshots.values().map(|member| (member, *at)));
        let by_member = recorded.chain(unrecorded).into_group_map().into_iter();
        let first_dropped = |runs: Vec<Timestamp>| runs.into_iter().sorted_by_key(|at| Reverse(*at)).nth(count);
        let dropped: HashMap<_, _> = by_member.map(|(member, runs)| (member.clone(), first_dropped(runs))).collect();
        self.runs.retain(|at, run| {
            run.remove_snapshots(|_, member| Some(*at) <= dropped[member]);
            run.gone.retain(|id, _| run.snapshots.contains_key(id));
            !run.snapshots.is_empty() || !run.missed.is_empty()
        });
    }

    /// Adds to a timetable what this log knows of the time before its change.
    pub fn with_past(&self, timetable: Timetable) -> Timetable {
        let SnapshotSchedule { interval_hours, start_time, .. } = timetable.schedule;
        if (self.interval_hours, self.start_time) != (interval_hours, start_time) {
            return timetable;
        }
        Timetable {
            times_since: self.times_since.unwrap_or_default(),
            earlier_due_from: Some(self.due_from),
            ..timetable
        }
    }

    /// Whether a member has a run that is this one under a slightly earlier start time.
    pub fn has_run_just_before(&self, at: Timestamp, member: &MemberKey) -> bool {
        let mut runs = self.runs.range(at - STARTED_WITHIN..at).map(|(_, run)| run);
        runs.any(|run| run.missed.contains(member) || run.snapshots.values().contains(member))
    }

    /// Notes that a run was due for a member, and has left no snapshot that exists.
    ///
    /// A change never excuses two runs in a row, or one each night would hide that there are no snapshots.
    pub fn note_lack(&mut self, at: Timestamp, member: &MemberKey, expectation: Expectation, rule: RetentionRule) {
        let is_second = self.runs.range(..at).next_back().is_some_and(|(_, run)| run.missed.contains(member));
        let run = self.runs.entry(at).or_insert_with(|| Run { until: at + rule.window, ..Run::default() });
        if !run.snapshots.values().contains(member) {
            run.missed.insert(member.clone());
            run.excused.extend((expectation == Expectation::Excused && !is_second).then(|| member.clone()));
        }
    }

    /// Marks the missed runs within the outages, and forgets an outage when all its runs are judged.
    pub fn note_outages(&mut self, new: impl IntoIterator<Item = (MemberKey, Range<Timestamp>)>) {
        self.outages.extend(new);
        for (member, outage) in &self.outages {
            for (_, run) in self.runs.iter_mut().filter(|(at, run)| outage.contains(at) && run.missed.contains(member))
            {
                run.reported.insert(member.clone());
            }
        }
        self.outages.retain(|_, outage| self.judged_until < outage.end);
    }

    /// Remembers the timetable by which the runs were judged.
    pub fn close(&mut self, timetable: &Timetable, now: Timestamp) {
        let judged_until = self.judged_until.max(timetable.schedule.due_run(now));
        let (runs, outages) = (mem::take(&mut self.runs), mem::take(&mut self.outages));
        *self = Self { judged_until, runs, outages, ..Self::new(self.rule, timetable) };
    }
}
