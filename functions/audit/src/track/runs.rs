//! Counts the runs in a ledger, for the findings, the table and the calendar.

use std::collections::BTreeSet;
use std::fmt;

use etcd_backup_core::cluster::is_quorum;
use etcd_backup_core::dlm::ScheduleKind;
use etcd_backup_core::dlm::ledger::{Ledger, Run, RunLog};
use etcd_backup_core::ids::{MAIN, MemberKey};
use itertools::Itertools;
use jiff::Timestamp;

use super::Context;
use crate::facts::cluster::AuditedCluster;

/// The scheduled times of the runs whose snapshots DLM should still have.
///
/// A run that wasn't due, such as one before the deployment, is in neither set.
#[derive(Debug, Default)]
pub struct Runs {
    pub taken: BTreeSet<Timestamp>,
    pub missing: BTreeSet<Timestamp>,
}

impl Runs {
    /// The runs of a schedule for a member. The snapshots of its earlier volumes count too.
    pub fn of_member(context: &Context, cluster: &AuditedCluster, kind: ScheduleKind, key: &MemberKey) -> Self {
        let (Some(log), Some(observed)) =
            (context.tracked(cluster).ledger.logs.get(&kind), context.tracked(cluster).schedules.get(&kind))
        else {
            return Self::default();
        };
        let taken = observed.taken.get(key).cloned().unwrap_or_default();
        let due = log.runs.iter().filter(|(_, run)| run.missed.contains(key) || run.snapshots.values().contains(key));
        let missing = due.map(|(at, _)| *at).filter(|at| !taken.contains(at)).collect();
        Self { taken, missing }.newest(log)
    }

    /// The daily runs of a cluster. One is missing if most members of `main` lack its snapshot.
    pub fn of_main(context: &Context, cluster: &AuditedCluster) -> Self {
        let Some(log) = context.tracked(cluster).ledger.logs.get(&ScheduleKind::Daily) else {
            return Self::default();
        };
        let members = cluster.health.members(&MAIN.into());
        let all = members.iter().map(|member| Self::of_member(context, cluster, ScheduleKind::Daily, &member.key));
        let (taken, missing): (Vec<_>, Vec<_>) = all.map(|runs| (runs.taken, runs.missing)).unzip();
        let lacking = missing.into_iter().flatten().counts();
        let missing = BTreeSet::from_iter(lacking.keys().copied().filter(|run| is_quorum(lacking[run], members.len())));
        Self { taken: taken.into_iter().flatten().filter(|run| !missing.contains(run)).collect(), missing }.newest(log)
    }

    /// While a run is under way, its snapshots exist beside those of the oldest one.
    fn newest(self, log: &RunLog) -> Self {
        let room = if log.rule.age.is_some() { usize::MAX } else { log.rule.count as usize };
        Self { taken: self.taken.into_iter().rev().take(room.saturating_sub(self.missing.len())).collect(), ..self }
    }

    /// Each run that DLM has missed, with each member that it has missed.
    pub fn missed_by(ledger: &Ledger, kind: ScheduleKind) -> impl Iterator<Item = (Timestamp, &MemberKey, &Run)> {
        let runs = ledger.runs().filter(move |(of, ..)| *of == kind);
        runs.flat_map(|(_, at, run)| run.missed.iter().map(move |member| (at, member, run)))
    }

    pub fn due(&self) -> usize {
        self.taken.len() + self.missing.len()
    }
}

/// Whether over a quarter of what a schedule keeps is missing. Single snapshots fail from time to time, and a warning for
/// each would teach people to ignore it. Test: `retention_wrong`.
pub fn lacks_too_many(missing: usize, count: i32) -> bool {
    missing * 4 > count as usize
}

impl fmt::Display for Runs {
    /// `11/14`, or `-` if no run was due yet.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.due() {
            0 => f.write_str("-"),
            due => write!(f, "{}/{due}", self.taken.len()),
        }
    }
}
