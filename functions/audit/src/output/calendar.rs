//! The custom widget of a CloudWatch dashboard: a row per member, a column per run, and the findings.
//!
//! It is an HTML fragment without scripts. `maud` escapes all names, because tags may have any text.
//!
//! Source: CloudWatch user guide, "Details about custom widgets in CloudWatch".

use std::cmp::Reverse;
use std::ops::Range;

use etcd_backup_core::backup::{Backup, BackupSource, Verification};
use etcd_backup_core::cluster::{Snapshot, SnapshotState};
use etcd_backup_core::dlm::{HOURLY_SCHEDULE_NAME, ScheduleKind, SnapshotSchedule};
use etcd_backup_core::format::{count, utc};
use etcd_backup_core::ids::MemberKey;
use itertools::Itertools;
use jiff::Timestamp;
use maud::{Html, html};

use crate::facts::cluster::AuditedCluster;
use crate::model::finding::Finding;
use crate::output::summary::ClusterSummary;
use crate::output::unchecked;
use crate::rules::Results;
use crate::rules::verdict::Verdict;
use crate::track::Context;
use crate::track::runs::{Runs, lacks_too_many};

/// The documentation that the console shows to people who add the widget to a dashboard.
pub const DOCUMENTATION: &str = "\
## etcd backups
Shows the latest snapshots of each etcd member, and what is wrong with the backups.

Parameter | Meaning
---|---
`clusters` | The clusters to show, for example `[\"k8s.mycompany.tld\"]`. Without it, all are shown.
";

/// These limits keep the HTML smaller than 6 MiB, the largest response that Lambda allows.
const CLUSTERS_MAX: usize = 50;
const FINDINGS_MAX: usize = 50;
const RUNS_MAX: i32 = 40;

/// How a cell of the calendar looks: its CSS class, its sign and its meaning.
type CellStyle = (&'static str, &'static str, &'static str);
const READ: CellStyle = ("good", "✓✓", "good backup");
const SNAPSHOT: CellStyle = ("good", "✓", "snapshot");
const PENDING: CellStyle = ("pending", "…", "snapshot in progress");
const DAMAGED: CellStyle = ("bad", "✗", "damaged backup");
const MISSING: CellStyle = ("warning", "!", "snapshot missing");
const NONE: CellStyle = ("soft", "·", "none expected");

pub fn html(context: &Context, results: &Results, is_dark: bool) -> String {
    let findings = &results.findings;
    // Each cluster's row shows its own findings, even those that the alert merges because they have one cause.
    let clusters = worst_first(context, &results.symptoms);
    // The newest runs come first, so that they are visible in a narrow widget.
    let latest_run = context.daily.latest_run(context.now);
    let count = context.settings.daily.retain_count.max(context.daily.retain_count).min(RUNS_MAX);
    let runs = Vec::from_iter((0..count).map(|back| latest_run - context.daily.interval() * back));
    let missing = unchecked::missing_evidence(context, results);
    let is_down = |cluster: &AuditedCluster| cluster.health.state().is_down() && !cluster.is_stopped;
    let is_sure = missing.is_empty() && !context.clusters.values().any(is_down);
    html! {
        // The second class disables the console's own table styles.
        div.etcdb.cwdb-no-default-styles.dark[is_dark] {
            style { (Html::from_already_escaped(include_str!("calendar.css").to_owned())) }
            p { (badge(findings.first(), is_sure)) " Audited at " (utc(context.now)) "." }
            div.wide {
                table {
                    (head(context, &runs))
                    @for (cluster, findings) in clusters.iter().take(CLUSTERS_MAX) {
                        (cluster_rows(context, cluster, results.verdicts[&cluster.name], findings, &runs))
                    }
                }
            }
            @if clusters.len() > CLUSTERS_MAX {
                p.soft {
                    "… and " (clusters.len() - CLUSTERS_MAX) " more clusters. "
                    "To choose clusters, set the widget's parameter clusters."
                }
            }
            p.legend {
                @for (class, sign, meaning) in [READ, SNAPSHOT, PENDING, DAMAGED, MISSING, NONE] {
                    span { b class=(class) { (sign) } (meaning) }
                }
            }
            ul {
                @for finding in findings.iter().take(FINDINGS_MAX) {
                    li { (badge(Some(finding), true)) " " (finding.message.to_string()) }
                }
                @if findings.len() > FINDINGS_MAX {
                    li.soft { "… and " (findings.len() - FINDINGS_MAX) " more findings." }
                }
                @for note in missing.iter().take(FINDINGS_MAX) { li.soft { (note.text) } }
                @if !findings.is_empty() { li.soft { "To see what to do:" br; code { (context.shell.audit(None)) } } }
            }
        }
    }
    .into_string()
}

/// The clusters that have volumes or findings, each with its findings.
fn worst_first<'a>(context: &'a Context, symptoms: &'a [Finding]) -> Vec<(&'a AuditedCluster<'a>, Vec<&'a Finding>)> {
    let mut of_cluster = symptoms.iter().into_group_map_by(|one| one.cluster.as_ref());
    let mut clusters = Vec::new();
    for cluster in context.clusters.values() {
        let findings = of_cluster.remove(&Some(&cluster.name)).unwrap_or_default();
        if !cluster.etcd.volumes.is_empty() || !findings.is_empty() {
            clusters.push((cluster, findings));
        }
    }
    clusters.sort_by_key(|(_, findings)| Reverse(findings.first().map(|worst| worst.severity)));
    clusters
}

fn head(context: &Context, runs: &[Timestamp]) -> Html {
    let (above, below) = match context.daily.interval_hours {
        24 => ("%b", "%-d"),
        _ => ("%-d", "%Hh"),
    };
    html! {
        thead {
            tr {
                th colspan="2" {}
                @if hourly(context).is_some() { th title="snapshots of the last hourly runs" { "hourly" } }
                @for run in runs { th title=(utc(*run)) { (run.strftime(above)) br; (run.strftime(below)) } }
            }
        }
    }
}

/// Shows whether kops has made backups between two runs.
fn kops_cell(backups: &[Backup], period: Range<Timestamp>) -> Html {
    let made = backups.iter().filter(|one| period.contains(&one.at)).count();
    let (class, sign, _) = if made > 0 { SNAPSHOT } else { NONE };
    html! { td class={ "cell " (class) } title={ (count(made, "backup")) " by kops" } { (sign) } }
}

fn cluster_rows(
    context: &Context,
    cluster: &AuditedCluster,
    verdict: Verdict,
    findings: &[&Finding],
    runs: &[Timestamp],
) -> Html {
    let summary = ClusterSummary::new(context, cluster, verdict);
    let mut of_kops = cluster.backups.clone();
    of_kops.retain(|backup| backup.source == BackupSource::StateStore);
    html! {
        tbody {
            tr.cluster {
                th colspan=(runs.len() + 3) {
                    b { (cluster.name) } " " (badge(findings.first().copied(), summary.restorable == Some(true) && summary.down.is_none())) " "
                    (summary.line(context.now)) " "
                    span.soft { (count(summary.backups, "backup")) }
                }
            }
            @if !of_kops.is_empty() {
                tr {
                    th { "by kops" }
                    td.note {}
                    @if hourly(context).is_some() { td {} }
                    @for run in runs { (kops_cell(&of_kops, *run..*run + context.daily.interval())) }
                }
            }
            @for key in cluster.health.all_members().map(|member| &member.key) {
                tr {
                    th { (key) }
                    td.note { (note(key, findings)) }
                    @let snapshots = cluster.snapshots_of(key);
                    @if let Some(schedule) = hourly(context) {
                        (hourly_cell(schedule, &Runs::of_member(context, cluster, ScheduleKind::Hourly, key)))
                    }
                    @let daily = Runs::of_member(context, cluster, ScheduleKind::Daily, key);
                    @for run in runs { (cell(context, cluster, snapshots, *run, &daily)) }
                }
            }
        }
    }
}

/// The hourly schedule of the DLM policy. All its runs share one column.
fn hourly<'a>(context: &'a Context) -> Option<&'a SnapshotSchedule> {
    context.schedules.iter().find(|schedule| schedule.name == HOURLY_SCHEDULE_NAME && schedule.retain_count > 0)
}

/// The cell for a member and the last hourly runs: `23/24`.
fn hourly_cell(schedule: &SnapshotSchedule, runs: &Runs) -> Html {
    let (class, ..) = match runs.taken.len() {
        _ if lacks_too_many(runs.missing.len(), schedule.retain_count) => MISSING,
        0 => NONE,
        _ => SNAPSHOT,
    };
    let title = format!("{} of the {} hourly runs that were due have a snapshot", runs.taken.len(), runs.due());
    html! { td class={ "cell hourly " (class) } title=(title) { (runs) } }
}

/// The cell for a member and a run of the main schedule.
fn cell(context: &Context, cluster: &AuditedCluster, snapshots: &[&Snapshot], run: Timestamp, runs: &Runs) -> Html {
    let period = run..run + context.daily.interval();
    // The start time may have changed since.
    let is_missing = runs.missing.range(period.clone()).next().is_some();
    let mut of_run = snapshots.iter().filter(|one| period.contains(&one.started) && !is_missing);
    // The daily check usually reads an hourly snapshot, because that is newer.
    let read = of_run.clone().find(|one| cluster.verification_of(one).is_some());
    let snapshot = read.or_else(|| of_run.find(|found| found.schedule() != Some(HOURLY_SCHEDULE_NAME)));
    let without = if is_missing { MISSING } else { NONE };
    let (class, sign, meaning) = snapshot.map_or(without, |snapshot| cell_style(cluster, snapshot));
    let title = match snapshot {
        Some(snapshot) => format!("{}: {}, {meaning}", utc(snapshot.started), snapshot.id),
        None => format!("{}: {meaning}", utc(run)),
    };
    html! { td class={ "cell " (class) } title=(title) { (sign) } }
}

fn cell_style(cluster: &AuditedCluster, snapshot: &Snapshot) -> CellStyle {
    match (snapshot.state, cluster.verification_of(snapshot)) {
        (SnapshotState::Pending, _) => PENDING,
        (_, Some(Verification::Damaged(_))) => DAMAGED,
        (_, Some(Verification::Good(_))) => READ,
        _ => SNAPSHOT,
    }
}

/// The kinds of findings about a member.
fn note(key: &MemberKey, findings: &[&Finding]) -> String {
    let of_member = findings.iter().filter(|finding| {
        finding.etcd_cluster.as_ref() == Some(&key.etcd_cluster) && finding.member.as_ref() == Some(&key.member)
    });
    let kinds: Vec<&str> = of_member.map(|finding| finding.kind().into()).collect();
    kinds.join(", ").replace('_', " ")
}

/// Without a finding, it only says "ok" if `is_sure`.
fn badge(worst: Option<&Finding>, is_sure: bool) -> Html {
    let severity = worst.map_or(if is_sure { "ok" } else { "unknown" }, |finding| finding.severity.into());
    html! { span class={ "badge " (severity) } { (severity) } }
}
