//! The two texts of an audit: the screen with its table, and the alert.

use std::collections::BTreeSet;

use etcd_backup_aws::function::Invocation;
use etcd_backup_aws::sns::Alert;
use etcd_backup_core::format::{count, more, utc};
use etcd_backup_core::ids::ClusterName;
use itertools::{Itertools, MinMaxResult, chain};

use crate::context::Context;
use crate::finding::{Finding, FindingKey};
use crate::response::Audit;
use crate::summary::{COLUMNS, ClusterSummary};

/// How many clusters, findings and things that weren't looked at a text lists.
const CLUSTERS_MAX: usize = 20;
const UNCHECKED_MAX: usize = 20;
const FINDINGS_MAX: usize = 50;
/// With a longer name in it, a row would have more than 80 columns.
const NAME_WIDTH_MAX: usize = 17;

/// The field `text` of the response. `has_doubts` is true if something that wasn't checked may hide a finding.
pub fn screen(audit: &Audit, context: &Context, has_doubts: bool, account: &str) -> String {
    let first_line = format!("{} ({}, account {account})", headline(audit, context, has_doubts), context.shell.region);
    paragraphs(chain!(
        [first_line, table(audit)],
        findings(&audit.findings),
        [unchecked(audit), orphans(audit, context)]
    ))
}

/// An e-mail is read in a proportional font, so it has the findings first, and no table.
///
/// `told` are the findings to send, the worst first.
pub fn alert(audit: &Audit, told: &[Finding], resolved: &BTreeSet<FindingKey>, invocation: &Invocation) -> Alert {
    let resolved = resolved.iter().rev().unique_by(|key| (&key.cluster, key.kind)).sorted().collect_vec();
    let (word, title, place) = match told.first() {
        Some(first) => (
            <&str>::from(first.severity),
            title(worst(told).map(|one| one.kind.title(one.severity))),
            named(worst(told).flat_map(Finding::all_clusters)),
        ),
        None => (
            "resolved",
            title(resolved.iter().map(|key| key.kind.title(key.severity))),
            named(resolved.iter().flat_map(|key| &key.cluster)),
        ),
    };
    let place = place.map(|place| format!(" for {place}")).unwrap_or_default();
    let subject = format!("{}: {title}{place}", word.to_uppercase());
    let resolved = resolved.iter().map(|key| {
        let place = key.cluster.as_ref().map(|cluster| format!(" of {cluster}")).unwrap_or_default();
        format!("The finding {}{place} is resolved.", <&str>::from(key.kind))
    });
    let resolved = limited(resolved, FINDINGS_MAX, "finding").join("\n");
    let others = if told.len() < audit.findings.len() {
        format!("There are other findings. To see all:\n{}", invocation.shell.audit(None))
    } else {
        String::new()
    };
    let line = |cluster: &ClusterSummary| format!("{}: {}", cluster.cluster, cluster.line(audit.audited_at));
    let clusters = limited(worst_first(audit).map(line), CLUSTERS_MAX, "cluster").join("\n");
    let audited = format!("{}.", invocation.subject(&format!("Audited at {}", utc(audit.audited_at))));
    let text = paragraphs(chain!(findings(told), [resolved, others, clusters, unchecked(audit), audited]));
    Alert { subject: invocation.subject(&subject), text, next_steps: Vec::new() }
}

fn paragraphs(all: impl Iterator<Item = String>) -> String {
    all.filter(|paragraph| !paragraph.is_empty()).join("\n\n")
}

fn headline(audit: &Audit, context: &Context, has_doubts: bool) -> String {
    let all = audit.clusters.len();
    let refused = audit.clusters.iter().filter(|cluster| cluster.restorable == Some(false)).count();
    if refused > 0 {
        format!("CRITICAL: {refused} of {} can't be restored", count(all, "cluster"))
    } else if !audit.findings.is_empty() {
        format!(
            "{}: {}",
            audit.worst.to_uppercase(),
            title(worst(&audit.findings).map(|one| one.kind.title(one.severity)))
        )
    } else if let Some(down) = audit.clusters.iter().find(|cluster| cluster.down.is_some()) {
        format!("No findings, but {} is down", down.cluster)
    } else if has_doubts {
        "No findings, but not everything was checked".to_owned()
    } else if all > 0 {
        format!("OK: {} can be restored", count(all, "cluster"))
    } else if context.off.is_empty() && context.deleted.is_empty() {
        "No clusters were found".to_owned()
    } else {
        "OK: no cluster to audit".to_owned()
    }
}

/// The findings with the worst severity.
fn worst(findings: &[Finding]) -> impl ExactSizeIterator<Item = &Finding> {
    findings.iter().max_set_by_key(|finding| finding.severity).into_iter()
}

/// The title that all findings have, or else their number.
fn title(mut titles: impl ExactSizeIterator<Item = String>) -> String {
    let number = titles.len();
    titles.all_equal_value().unwrap_or_else(|_| count(number, "finding"))
}

/// The name of the only cluster, or their number.
fn named<'a>(clusters: impl Iterator<Item = &'a ClusterName>) -> Option<String> {
    let clusters = BTreeSet::from_iter(clusters);
    let first = clusters.first()?;
    Some(if clusters.len() == 1 { first.to_string() } else { count(clusters.len(), "cluster") })
}

fn worst_first(audit: &Audit) -> impl ExactSizeIterator<Item = &ClusterSummary> {
    audit.clusters.iter().sorted_by_key(|cluster| (cluster.restorable != Some(false), cluster.down.is_none()))
}

/// The first items, and one that counts the others.
fn limited(items: impl ExactSizeIterator<Item = String>, max: usize, noun: &str) -> impl Iterator<Item = String> {
    let others = items.len().saturating_sub(max);
    items.take(max).chain((others > 0).then(|| format!("… and {}", count(others, &format!("more {noun}")))))
}

/// A row for each cluster, and when they were checked. If a name is long, each name gets a line of its own.
fn table(audit: &Audit) -> String {
    const HEADING: &str = "CLUSTER";
    let Some(longest) = audit.clusters.iter().map(|cluster| cluster.cluster.as_str().len()).max() else {
        return String::new();
    };
    let has_own_lines = longest > NAME_WIDTH_MAX;
    let width = if has_own_lines { HEADING.len() } else { longest.max(HEADING.len()) };
    let line = |name: &str, [restorable, newest, daily, drill, lock]: [String; 5]| {
        format!("{name:width$}  {restorable:10}  {newest:13}  {daily:6}  {drill:11}  {lock}")
    };
    let rows = worst_first(audit).map(|cluster| {
        let (name, cells) = (cluster.cluster.as_str(), cluster.row(audit.audited_at));
        if has_own_lines { format!("{name}\n{}", line("", cells)) } else { line(name, cells) }
    });
    let checked = match audit.clusters.iter().filter_map(|cluster| cluster.checked_at).map(utc).unique().minmax() {
        MinMaxResult::NoElements => None,
        MinMaxResult::OneElement(at) => Some(format!("Checked at {at}.")),
        MinMaxResult::MinMax(first, last) => Some(format!("Checked between {first} and {last}.")),
    };
    let down = audit.clusters.iter().filter_map(|one| Some(format!("{}: {}", one.cluster, one.down.as_ref()?)));
    chain!([line(HEADING, COLUMNS.map(str::to_owned))], limited(rows, CLUSTERS_MAX, "cluster"), checked, down)
        .join("\n")
}

/// A paragraph for each finding: where it is, what is wrong, the next step, and where to read more.
fn findings(all: &[Finding]) -> impl Iterator<Item = String> {
    let paragraph = |finding: &Finding| {
        let kind: &str = finding.kind.into();
        let severity = <&str>::from(finding.severity).to_uppercase();
        let heading = chain!([severity], named(finding.all_clusters()), [kind.to_owned()]).join("  ");
        // A message of the plan may have named a more exact topic.
        let more = (!finding.message.contains(&more(""))).then(|| more(finding.topic));
        let lines =
            chain!([heading], finding.message.lines().chain(finding.next_step.lines()).map(str::to_owned), more);
        lines.collect_vec().join("\n")
    };
    limited(all.iter().map(paragraph), FINDINGS_MAX, "finding")
}

fn unchecked(audit: &Audit) -> String {
    limited(audit.unchecked.iter().cloned(), UNCHECKED_MAX, "note").join("\n")
}

fn orphans(audit: &Audit, context: &Context) -> String {
    let orphans = &audit.orphaned_snapshots;
    if orphans.clusters.is_empty() {
        return String::new();
    }
    let prune = |name: &ClusterName| {
        let command = context.shell.etcd_backup("prune", name).flag("--deleted", context.deleted.contains_key(name));
        command.words("--dry-run").to_string()
    };
    format!(
        "DLM will never delete {} whose volume or schedule is gone. To see what can be deleted:\n{}",
        count(orphans.count, "snapshot"),
        limited(orphans.clusters.iter().map(prune), CLUSTERS_MAX, "cluster").join("\n")
    )
}
