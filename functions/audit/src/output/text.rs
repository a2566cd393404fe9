//! The screen of an audit, and the parts that its messages have too.

use etcd_backup_core::format::{count, utc};
use etcd_backup_core::ids::ClusterName;
use itertools::{Itertools, MinMaxResult, chain};

use crate::model::cause::Cause;
use crate::model::finding::Finding;
use crate::model::kind::Severity;
use crate::output::response::{Audit, Paragraph};
use crate::output::summary::{CLUSTERS_MAX, ClusterSummary};
use crate::output::unchecked::Note;
use crate::track::Context;

/// How many findings and things that weren't looked at a text lists.
const UNCHECKED_MAX: usize = 20;
pub const FINDINGS_MAX: usize = 50;

/// Adds the text to the response. `account` is the id of the AWS account.
pub fn with_screen(audit: Audit, context: &Context, account: &str) -> Audit {
    let first_line = format!("{} ({}, account {account})", headline(&audit), context.shell.region);
    let before = paragraphs([first_line, table(&audit, false)]);
    let after = paragraphs([notes(audit.unchecked.iter()), orphans(&audit, context)]);
    let all = chain!(before, findings(&audit.findings), after).collect_vec();
    let text = all.iter().join("\n\n");
    // Only the CLI knows the width of its terminal.
    let narrow_table = if context.shell.has_events { String::new() } else { table(&audit, true) };
    Audit { text, narrow_table, paragraphs: if audit.findings.is_empty() { Vec::new() } else { all }, ..audit }
}

pub fn paragraphs(texts: impl IntoIterator<Item = String>) -> impl Iterator<Item = Paragraph> {
    texts.into_iter().filter(|text| !text.is_empty()).map(Paragraph::Other)
}

pub fn headline(audit: &Audit) -> String {
    let all = audit.clusters.len();
    let refused = audit.clusters.iter().filter(|cluster| cluster.restorable == Some(false)).count();
    // The backups of an emptied cluster may be fine, and "can't be restored" would read as if they were gone.
    let emptied = audit.findings.iter().filter(|one| matches!(one.cause, Cause::DataLoss { .. })).count();
    if emptied > 0 {
        let its = if emptied == 1 { "its" } else { "their" };
        let others =
            if refused > emptied { format!(", and {} can't be restored", refused - emptied) } else { String::new() };
        format!("CRITICAL: {emptied} of {} may have lost {its} data{others}", count(all, "cluster"))
    } else if refused > 0 {
        format!("CRITICAL: {refused} of {} can't be restored", count(all, "cluster"))
    } else if !audit.findings.is_empty() {
        format!("{}: {}", audit.worst.as_str().to_uppercase(), worst_title(&audit.findings))
    } else if let Some(down) = audit.clusters.iter().find(|cluster| cluster.down.is_some()) {
        format!("No findings, but {} is down", down.cluster)
    } else if audit.lacks_evidence {
        "No findings, but not everything was checked".to_owned()
    } else if all > 0 {
        format!("OK: {} can be restored", count(all, "cluster"))
    } else {
        "OK: no cluster to audit".to_owned()
    }
}

/// The findings with the worst severity, those with the worst effect first.
pub fn worst(findings: &[Finding]) -> impl ExactSizeIterator<Item = &Finding> {
    findings.iter().max_set_by_key(|finding| finding.severity).into_iter().sorted_by_key(|finding| finding.rank())
}

/// The title of the worst finding, and how many as severe ones have another.
fn worst_title(findings: &[Finding]) -> String {
    let titles = worst(findings).map(Finding::title).collect_vec();
    match titles.iter().filter(|title| **title != titles[0]).count() {
        0 => titles[0].clone(),
        others => format!("{}, and {}", titles[0], count(others, "more finding")),
    }
}

/// The name of the only cluster, or their number.
fn named<'a>(clusters: impl Iterator<Item = &'a ClusterName>) -> Option<String> {
    let clusters = clusters.unique().collect_vec();
    let first = clusters.first()?;
    Some(if clusters.len() == 1 { first.to_string() } else { count(clusters.len(), "cluster") })
}

pub fn worst_first(audit: &Audit) -> impl ExactSizeIterator<Item = &ClusterSummary> {
    audit.clusters.iter().sorted_by_key(|cluster| (cluster.restorable != Some(false), cluster.down.is_none()))
}

/// The first items, and one that counts the others.
pub fn limited<T: From<String>>(
    items: impl ExactSizeIterator<Item = T>,
    max: usize,
    noun: &str,
) -> impl Iterator<Item = T> {
    let others = items.len().saturating_sub(max);
    items.take(max).chain((others > 0).then(|| format!("… and {}", count(others, &format!("more {noun}"))).into()))
}

/// A row for each cluster, and when they were checked. In a narrow table, each name gets a line of its own.
fn table(audit: &Audit, is_narrow: bool) -> String {
    let Some(first) = audit.clusters.first() else { return String::new() };
    let heading = first.row(audit.audited_at).into_iter().map(|(column, _)| column.heading.to_owned()).collect_vec();
    let cells =
        |cluster: &ClusterSummary| cluster.row(audit.audited_at).into_iter().map(|(_, cell)| cell).collect_vec();
    let rows = worst_first(audit).map(|cluster| (cluster.cluster.as_str(), cells(cluster))).collect_vec();
    let all = || chain!([("CLUSTER", &heading)], rows.iter().take(CLUSTERS_MAX).map(|(name, cells)| (*name, cells)));
    let widths = first.row(audit.audited_at).into_iter().enumerate().map(|(index, (column, _))| {
        all().map(|(_, cells)| cells[index].len()).fold(if is_narrow { 0 } else { column.width }, usize::max)
    });
    let (widths, width) = (widths.collect_vec(), all().map(|(name, _)| name.len()).max().unwrap_or_default());
    let line = |name: &str, cells: &[String]| {
        let cells = cells.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}")).join("  ");
        if is_narrow {
            format!("{name}\n  {}", cells.trim_end())
        } else {
            format!("{name:width$}  {}", cells.trim_end())
        }
    };
    let (heading, rows) = (line("CLUSTER", &heading), rows.iter().map(|(name, cells)| line(name, cells)));
    let checked = match audit.clusters.iter().filter_map(|cluster| cluster.checked_at).map(utc).unique().minmax() {
        MinMaxResult::NoElements => None,
        MinMaxResult::OneElement(at) => Some(format!("Checked at {at}.")),
        MinMaxResult::MinMax(first, last) => Some(format!("Checked between {first} and {last}.")),
    };
    let down = audit.clusters.iter().filter_map(|one| Some(format!("{}: {}", one.cluster, one.down.as_ref()?)));
    chain!([heading], limited(rows, CLUSTERS_MAX, "cluster"), checked, down).join("\n")
}

/// A paragraph for each finding: where it is, what is wrong, the next step, and where to read more.
pub fn findings(all: &[Finding]) -> impl Iterator<Item = Paragraph> {
    let paragraph = |finding: &Finding| {
        let kind: &str = finding.kind().into();
        let severity = <&str>::from(finding.severity).to_uppercase();
        let heading = chain!([severity], named(finding.all_clusters()), [kind.to_owned()]).join("  ");
        let text = finding.message.clone().then(finding.next_step.clone()).topic(kind);
        Paragraph::Finding { severity: finding.severity, heading, text }
    };
    limited(all.iter().map(paragraph), FINDINGS_MAX, "finding")
}

pub fn notes<'a>(all: impl Iterator<Item = &'a Note>) -> String {
    limited(all.map(|note| note.text.clone()).collect_vec().into_iter(), UNCHECKED_MAX, "note").join("\n")
}

fn orphans(audit: &Audit, context: &Context) -> String {
    let orphans = &audit.orphaned_snapshots;
    // During an incident, the last commands on the screen must be those that end it.
    if orphans.clusters.is_empty() || audit.findings.iter().any(|one| one.severity == Severity::Critical) {
        return String::new();
    }
    let prune = |name: &ClusterName| {
        let command = context.shell.prune(name).flag("--deleted", context.deleted.contains_key(name));
        command.words("--dry-run").to_string()
    };
    format!(
        "DLM will never delete {}, for example because a volume is gone. To see what can be deleted:\n{}",
        count(orphans.count, "snapshot"),
        limited(orphans.clusters.iter().map(prune), CLUSTERS_MAX, "cluster").join("\n")
    )
}
