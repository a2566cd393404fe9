//! The weekly report. It is also sent if all is well, so its absence shows that alerts don't arrive.

use etcd_backup_aws::function::Invocation;
use etcd_backup_aws::sns::Alert;
use etcd_backup_core::dlm::ScheduleKind;
use etcd_backup_core::format::{count, short_list, utc};
use etcd_backup_core::ids::MemberKey;
use etcd_backup_core::restore::{Job, Stage, WEEK};
use itertools::{Itertools, chain};
use jiff::civil::Weekday;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};

use crate::facts::cluster::AuditedCluster;
use crate::memory::history::past_incidents;
use crate::model::Subject;
use crate::model::cause::FindingKey;
use crate::output::response::Audit;
use crate::output::summary::{ClusterSummary, ago};
use crate::output::text::{headline, limited, worst_first};
use crate::track::Context;

/// A message of SNS has room for so many.
const CLUSTERS_MAX: usize = 150;
const ITEMS_MAX: usize = 5;

/// The report is due once from each Monday on. So a failed one, or a schedule without Mondays, only delays it.
pub fn is_due(last: Option<Timestamp>, now: Timestamp) -> bool {
    let today = TimeZone::UTC.to_datetime(now).date();
    let days = SignedDuration::from_hours(24 * i64::from(today.weekday().since(Weekday::Monday)));
    last.map_or(days.is_zero(), |last| TimeZone::UTC.to_datetime(last + days).date() < today)
}

/// `is_confirmed` is false if the audit only has critical findings that no second one has confirmed.
pub fn report(context: &Context, audit: &Audit, is_confirmed: bool, invocation: &Invocation) -> Alert {
    let now = context.now;
    let heading = invocation.subject(&format!("The week from {} to {}", utc(now - WEEK), utc(now)));
    let clusters = worst_first(audit).map(|summary| of_cluster(context, &context.clusters[&summary.cluster], summary));
    // A deleted cluster may have had an incident too.
    let unlisted = context.account.memory.all().map(|(subject, _)| subject).filter_map(|subject| {
        let is_listed = subject.as_ref().is_some_and(|name| context.clusters.contains_key(name));
        let name = subject.as_ref().map_or("the account", |name| name.as_str());
        Some(format!("Incidents of {name}: {}", incidents(context, subject).filter(|_| !is_listed)?))
    });
    let state = if is_confirmed { headline(audit) } else { "A new finding waits for a second audit".to_owned() };
    let first = format!("{heading}.\nNow: {state}");
    let text = chain!([first], limited(clusters, CLUSTERS_MAX, "cluster"), unlisted).join("\n\n");
    Alert { subject: invocation.subject("Weekly report of the etcd backups"), text, next_steps: Vec::new() }
}

fn of_cluster(context: &Context, cluster: &AuditedCluster, summary: &ClusterSummary) -> String {
    let now = context.now;
    let is_of_week = |at: Timestamp| now < at + WEEK;
    let [restorable, _, _, drill, lock] = summary.row(now);
    let runs =
        context.tracked(cluster).ledger.runs().filter(|(kind, at, _)| *kind == ScheduleKind::Daily && is_of_week(*at));
    let (mut taken, mut due) = (0, 0);
    for (.., run) in runs {
        let is_missed = run.missed.iter().any(MemberKey::is_main);
        let has_snapshot = run.snapshots.values().any(MemberKey::is_main);
        (taken, due) = (taken + usize::from(has_snapshot && !is_missed), due + usize::from(has_snapshot || is_missed));
    }
    let recorded = cluster.restores.entries.iter().filter(|restore| is_of_week(restore.started_at)).collect_vec();
    let is_recorded = |at| recorded.iter().any(|restore| (restore.started_at..=restore.stage_began_at).contains(&at));
    let other = cluster.etcd.restored_at().filter(|at| is_of_week(*at) && !is_recorded(*at));
    let described = recorded.iter().map(|restore| {
        let end = match restore.stage {
            Stage::Done => "done",
            _ if restore.is_unfinished() => "unfinished",
            _ => "given up",
        };
        format!("{} at {} ({end})", restore.id(), utc(restore.started_at))
    });
    let restores = described.chain(other.map(|at| format!("one without the stack at {}", utc(at)))).collect_vec();
    let run = cluster.records.and_then(|records| records.daily_run.latest());
    let failure =
        run.and_then(|run| run.jobs[Job::CleanUp].why_undone()).map(|why| format!("Not deleted, because {why}"));
    let deleted = run.into_iter();
    let deleted =
        deleted.flat_map(|run| &run.deleted_snapshots).filter(|(at, _)| is_of_week(*at)).map(|(_, n)| n).sum();
    let or_none = |text: Option<String>| text.unwrap_or("none".to_owned());
    let lines = [
        format!("{}\nRestorable: {restorable}", cluster.name),
        format!("Daily runs: {taken} of {due}"),
        format!("Newest good backup: {}", or_none(cluster.data.good_at.map(|at| ago(at, now)))),
        format!("Last drill: {drill}"),
        format!("Snapshot lock: {}", if lock == "-" { "none" } else { &lock }),
        format!("Incidents: {}", or_none(incidents(context, &Some(cluster.name.clone())))),
        format!("Restores: {}", or_none((!restores.is_empty()).then(|| short_list(restores, ITEMS_MAX)))),
    ];
    let clean_up =
        context.settings.deletes_root_snapshots.then(|| format!("Deleted: {}", count(deleted, "root snapshot")));
    chain!(lines, clean_up, failure).join("\n")
}

fn incidents(context: &Context, subject: &Subject) -> Option<String> {
    let notes = context.account.memory.of(subject);
    let past = past_incidents(&notes.past_incidents, None, context.now);
    let ended = past.iter().map(|past| (&past.incident, format!("until {}", utc(past.ended_at))));
    let all = ended.chain(notes.history.incident.iter().map(|open| (open, "still open".to_owned())));
    let described = all.map(|(incident, end)| {
        let titles = incident.findings.values().map(FindingKey::title).unique().join(" and ");
        format!("{titles} ({}, {end})", utc(incident.since))
    });
    Some(short_list(described, ITEMS_MAX)).filter(|text| !text.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_due_once_from_each_monday_on() {
        // The 23rd is a Monday.
        let at = |day: u8| format!("2026-11-{day}T08:00:00Z").parse().unwrap();
        for (last, today, expected) in [
            (None, 22, false),
            (None, 23, true),
            (Some(23), 23, false),
            (Some(23), 29, false),
            (Some(23), 30, true),
            (Some(16), 24, true),
            (Some(22), 23, true),
        ] {
            assert_eq!(is_due(last.map(at), at(today)), expected, "{last:?} {today}");
        }
    }
}
