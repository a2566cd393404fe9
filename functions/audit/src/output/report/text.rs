//! The summary of a report. It is also an e-mail, so it has no table.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::slice;

use etcd_backup_core::format::{count, list, reported, sanitize, short_list, utc};
use itertools::{Itertools, chain};

use super::day::DailyRun;
use super::{Day, DayVerdict, Report, ReportedIncident, Verdict, verdict_on};
use crate::memory::journal::{Presence, RestoreEntry, Trial};
use crate::output::text::limited;

/// How many dates, incidents or restores a line has.
const ITEMS_MAX: usize = 7;
/// An auditor must know what a verdict rests on.
pub const PROOF: &str = "A check reads a whole backup, and plans its restore. A drill also builds the volumes from it, \
                         but doesn't start etcd.";

impl Report {
    pub(crate) fn heading(&self) -> String {
        format!("The etcd backups from {} to {} (UTC): {}", self.from, self.to, self.verdict)
    }

    /// One for each cluster, the worst first.
    pub(crate) fn paragraphs(&self, clusters_max: usize) -> Vec<String> {
        let is_excluded = |days: &&[Day]| {
            let mut recorded = days.iter().filter(|day| day.state.is_some());
            recorded.clone().any(|day| day.verdict == DayVerdict::Excluded)
                && recorded.all(|day| verdict_on(slice::from_ref(day)).is_none())
        };
        let (excluded, audited): (Vec<_>, Vec<_>) = self.clusters().partition(is_excluded);
        let judged = audited.into_iter().map(|days| (verdict_on(days), days));
        let judged = judged.sorted_by_key(|(verdict, _)| verdict.unwrap_or(Verdict::Good));
        let excluded = excluded.iter().map(|days| sanitize(&days[0].cluster));
        let paragraphs = chain!(
            self.days.is_empty().then(|| "There is no record of any cluster on these days.".to_owned()),
            line("Incidents of the account", &self.account_incidents),
            self.longest_audit_gap_minutes.map(|gap| format!("Longest time without an audit: {}", in_words(gap))),
            limited(judged.map(|(verdict, days)| of_cluster(verdict, days)), clusters_max, "cluster"),
            Some(short_list(excluded, clusters_max))
                .filter(|names| !names.is_empty())
                .map(|names| format!("Excluded by the tag etcd-backup=off: {names}")),
        );
        paragraphs.collect()
    }
}

fn of_cluster(verdict: Option<Verdict>, days: &[Day]) -> String {
    let name = sanitize(&days[0].cluster);
    let reasons = days.iter().filter_map(|day| day.unrecorded_because).sorted().dedup_with_count();
    let reasons = line("No record", reasons.map(|(number, why)| format!("{} {why}", count(number, "day"))));
    let Some(last) = days.iter().rfind(|day| day.state.is_some()) else {
        return format!("{name}: no record\n{}", reasons.unwrap_or_default());
    };
    let gone = match last.state {
        Some(Presence::Deleted) => Some("deleted".to_owned()),
        Some(Presence::Excluded) => Some("excluded".to_owned()),
        _ => None,
    };
    let sum = |field: fn(&Day) -> Option<usize>| days.iter().filter_map(field).sum::<usize>();
    let dates = |is_named: fn(&Day) -> bool| days.iter().filter(move |day| is_named(day)).map(|day| day.day);
    let recorded = days.iter().filter(|day| day.state.is_some()).count();
    let incidents = ReportedIncident::joined(days.iter().flat_map(|day| &day.incidents));
    let or_none = |label: &str, line: Option<String>| line.unwrap_or_else(|| format!("{label}: none"));
    let lost = |field, noun| Some(sum(field)).filter(|number| *number > 0).map(|number| count(number, noun));
    let lost_snapshots = lost(|day| day.lost_snapshots, "snapshot");
    let lost_days = lost(|day| day.lost_kops_days, "day").map(|days| format!("{days} of kops's backups"));
    let roots = sum(|day| day.deleted_root_snapshots);
    let longest =
        |label: &str, field: fn(&Day) -> Option<i64>| line(label, days.iter().filter_map(field).max().map(in_words));
    let drills = days.iter().flat_map(|day| &day.drills);
    let slowest = drills.clone().filter(|drill| drill.result == Trial::Passed).filter_map(|drill| drill.seconds).max();
    let slowest = slowest.map_or_default(|seconds| format!(", in at most {}", count(seconds as usize, "second")));
    let lines = [
        Some(format!("{name}: {}", list(chain!(verdict.map(|it| it.to_string()), gone)))),
        Some(format!("Days: {}", tally(days.iter().map(|day| day.verdict)))),
        reasons,
        line("Warnings", BTreeSet::from_iter(days.iter().flat_map(|day| &day.warnings)).into_iter().map(<&str>::from)),
        line("Deleted on purpose", days.iter().filter_map(accepted_deletion)),
        line("Stopped on", dates(|day| day.stopped == Some(true))),
        line("Retention", retention(days)),
        line("Other schedules", days.iter().flat_map(|day| &day.other_schedules).map(ToString::to_string).unique()),
        last.oldest_backup.map(|at| format!("Oldest backup: {}", utc(at))),
        days.iter()
            .filter_map(|day| day.encrypted)
            .min()
            .map(|all| format!("Volumes: {}", if all { "encrypted" } else { "NOT all encrypted" })),
        longest("Longest time without a new backup", |day| day.longest_backup_gap_minutes),
        longest("Highest age of the replica's newest backup", |day| day.replica_age_minutes),
        Some(format!("Daily runs: {} of {}", sum(|day| day.runs_taken), sum(|day| day.runs_due))),
        line("Missed on", dates(|day| day.daily_run == DailyRun::Missed)),
        Some(format!("Checks: {}", tally(days.iter().filter_map(|day| day.check)))),
        Some(format!("Drills: {}{slowest}", tally(drills.map(|drill| drill.result)))),
        Some(format!(
            "Snapshot lock: on {} of {}",
            dates(|day| day.locked_until.is_some()).count(),
            count(recorded, "day")
        )),
        line("Deleted too early", chain!(lost_snapshots, lost_days)),
        Some(or_none("Incidents", line("Incidents", &incidents))),
        Some(or_none("Restores", line("Restores", RestoreEntry::joined(days.iter().flat_map(|day| &day.restores))))),
        (roots > 0).then(|| format!("Cleaned up: {} of root volumes that had expired", count(roots, "snapshot"))),
        last.clean_up_failure.as_ref().map(|why| format!("Not cleaned up, because {why}")),
    ];
    lines.into_iter().flatten().join("\n")
}

fn accepted_deletion(day: &Day) -> Option<String> {
    let by = day.deletion_accepted_by.as_deref().map_or_default(|arn| format!(" by {}", reported(arn)));
    Some(format!("accepted at {}{by}", utc(day.deletion_accepted_at?)))
}

/// Each retention that a tier has had, in their order.
fn retention(days: &[Day]) -> impl Iterator<Item = String> {
    let of_snapshots = days.iter().filter_map(|day| day.snapshot_retention_days.as_ref()).dedup().join(", then ");
    let of_kops = days.iter().filter_map(|day| day.kops_retention_days.as_ref()).dedup().join(", then ");
    let tiers = [("snapshots", of_snapshots), ("kops's backups", of_kops)];
    tiers.into_iter().filter(|(_, days)| !days.is_empty()).map(|(tier, days)| format!("{tier} for {days} days"))
}

/// It is never rounded down.
fn in_words(minutes: i64) -> String {
    if minutes < 120 { count(minutes as usize, "minute") } else { format!("{} h {} min", minutes / 60, minutes % 60) }
}

/// `Missed on: a, b`. `None` without an item.
fn line(label: &str, items: impl IntoIterator<Item: Display>) -> Option<String> {
    Some(short_list(items, ITEMS_MAX)).filter(|items| !items.is_empty()).map(|items| format!("{label}: {items}"))
}

/// `5 passed, 2 failed`
fn tally<T: Ord + Display>(all: impl Iterator<Item = T>) -> String {
    let text = list(all.sorted().dedup_with_count().map(|(number, item)| format!("{number} {item}")));
    if text.is_empty() { "none".to_owned() } else { text }
}
