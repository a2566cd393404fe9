//! The two texts of an audit: the screen with its table, and the alert.

use std::collections::BTreeSet;

use etcd_backup_aws::function::Invocation;
use etcd_backup_aws::sns::Alert;
use etcd_backup_core::advice::advice;
use etcd_backup_core::format::{count, list, utc};
use etcd_backup_core::ids::ClusterName;
use itertools::{Itertools, MinMaxResult, chain};

use crate::memory::history::{End, Incident};
use crate::model::Subject;
use crate::model::cause::FindingKey;
use crate::model::finding::{Finding, Kind};
use crate::output::response::{Audit, Paragraph};
use crate::output::summary::{COLUMNS, ClusterSummary};
use crate::rules::locks;
use crate::track::Context;

/// How many clusters, findings and things that weren't looked at a text lists.
const CLUSTERS_MAX: usize = 20;
const UNCHECKED_MAX: usize = 20;
const FINDINGS_MAX: usize = 50;
/// With a longer name in it, a row would have more than 80 columns.
const NAME_WIDTH_MAX: usize = 17;

const LOST: &str = "an incident whose record was lost";

/// Adds the text to the response. `account` is the id of the AWS account.
pub fn with_screen(audit: Audit, context: &Context, account: &str) -> Audit {
    let first_line = format!("{} ({}, account {account})", headline(&audit), context.shell.region);
    let before = paragraphs([first_line, table(&audit)]);
    let after = paragraphs([unchecked(&audit), orphans(&audit, context)]);
    let all = chain!(before, findings(&audit.findings), after).collect_vec();
    let text = all.iter().join("\n\n");
    Audit { text, paragraphs: if audit.findings.is_empty() { Vec::new() } else { all }, ..audit }
}

/// An alert with findings, the worst first. Without any, it is about what was not checked.
pub fn alert(audit: &Audit, told: &[Finding], invocation: &Invocation) -> Alert {
    let Some(first) = told.first() else {
        let news =
            advice!("A call to AWS has failed, so the audit may have missed a loss. To see whether it still fails:")
                .command(invocation.shell.audit(None));
        return message("WARNING: not everything was checked", vec![news.to_string().into()], 0, audit, invocation);
    };
    let severity = <&str>::from(first.severity).to_uppercase();
    let subject =
        format!("{severity}: {}{}", worst_title(told), for_clusters(worst(told).flat_map(Finding::all_clusters)));
    message(&subject, findings(told).collect(), told.len(), audit, invocation)
}

/// The last messages of incidents. RESOLVED never shares one, because people close their incident on that word.
pub fn last_alerts(
    context: &Context,
    audit: &Audit,
    ended: &[(Subject, Incident)],
    invocation: &Invocation,
) -> Vec<Alert> {
    let ends = [
        (
            End::Deleted,
            ["was never restored", "were never restored"],
            "The cluster was deleted over 4 days ago, and was never restored.",
        ),
        (
            End::Excluded,
            ["is no longer audited", "are no longer audited"],
            "Somebody has given the cluster's volumes the tag etcd-backup=off.",
        ),
    ];
    // SNS suspends an e-mail subscription that gets over 10 messages a second, so all clusters share one.
    let given_up = ends.into_iter().filter_map(|(end, subjects, why)| {
        let own = ended.iter().filter(|(_, incident)| incident.end == Some(end));
        let own = own.filter_map(|(cluster, incident)| Some((cluster.as_ref()?, incident))).collect_vec();
        let subject =
            format!("WARNING: {} {}", named(own.iter().map(|(name, _)| *name))?, subjects[usize::from(own.len() > 1)]);
        let texts = own.iter().map(|(name, incident)| {
            let kinds = list(incident.findings.keys().map(<&str>::from));
            let kinds = if kinds.is_empty() { LOST } else { &kinds };
            let lock = context.deleted.get(name).and_then(|cluster| locks::after_deletion(context, cluster));
            let text =
                advice!("This is the last message about {kinds} of {name}. {why} To see which backups are left:");
            text.command(invocation.shell.etcd_backup("list", name)).then(lock).to_string().into()
        });
        Some(message(&subject, limited(texts, FINDINGS_MAX, "cluster").collect(), 0, audit, invocation))
    });
    let resolved = ended.iter().filter(|(_, incident)| incident.end == Some(End::Resolved)).collect_vec();
    given_up.chain((!resolved.is_empty()).then(|| resolved_alert(audit, &resolved, invocation))).collect()
}

fn resolved_alert(audit: &Audit, incidents: &[&(Subject, Incident)], invocation: &Invocation) -> Alert {
    let clusters = BTreeSet::from_iter(incidents.iter().flat_map(|(cluster, _)| cluster));
    let mut titles =
        incidents.iter().flat_map(|(_, incident)| incident.findings.values().map(FindingKey::title)).collect_vec();
    titles.extend(titles.is_empty().then(|| LOST.to_owned()));
    let subject = format!("RESOLVED: {}{}", title(titles.into_iter()), for_clusters(clusters.iter().copied()));
    let lines = incidents.iter().flat_map(|(cluster, incident)| {
        let place = cluster.as_ref().map(|cluster| format!(" of {cluster}")).unwrap_or_default();
        let lost = format!("The record of the alerts{place} was lost. No critical finding is left.");
        let kinds = incident.findings.keys().map(<&str>::from);
        kinds
            .map(move |kind| format!("The finding {kind}{place} is resolved."))
            .chain(incident.findings.is_empty().then_some(lost))
    });
    let resolved = limited(lines.collect_vec().into_iter(), FINDINGS_MAX, "finding").join("\n");
    let is_theirs =
        |one: &&Finding| one.all_clusters().next().is_none() || one.all_clusters().any(|name| clusters.contains(name));
    let warnings = list(audit.findings.iter().filter(is_theirs).map(|finding| <&str>::from(finding.kind)).unique());
    let warnings = if warnings.is_empty() { warnings } else { format!("These warnings stand: {warnings}.") };
    message(&subject, paragraphs([resolved, warnings]).collect(), 0, audit, invocation)
}

/// An e-mail is read in a proportional font, so it has the news first, and no table. `told` counts its findings.
fn message(subject: &str, news: Vec<Paragraph>, told: usize, audit: &Audit, invocation: &Invocation) -> Alert {
    let others = if told < audit.findings.len() {
        format!("There are other findings. To see all:\n{}", invocation.shell.audit(None))
    } else {
        String::new()
    };
    let line = |cluster: &ClusterSummary| format!("{}: {}", cluster.cluster, cluster.line(audit.audited_at));
    let clusters = limited(worst_first(audit).map(line), CLUSTERS_MAX, "cluster").join("\n");
    let audited = format!("{}.", invocation.subject(&format!("Audited at {}", utc(audit.audited_at))));
    let text = chain!(news, paragraphs([others, clusters, unchecked(audit), audited])).join("\n\n");
    Alert { subject: invocation.subject(subject), text, next_steps: Vec::new() }
}

fn paragraphs(texts: impl IntoIterator<Item = String>) -> impl Iterator<Item = Paragraph> {
    texts.into_iter().filter(|text| !text.is_empty()).map(Paragraph::Other)
}

pub fn headline(audit: &Audit) -> String {
    let all = audit.clusters.len();
    let refused = audit.clusters.iter().filter(|cluster| cluster.restorable == Some(false)).count();
    // The backups of an emptied cluster may be fine, and "can't be restored" would read as if they were gone.
    let emptied = audit.findings.iter().filter(|one| one.kind == Kind::NotRestorable && one.is_data_loss).count();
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
    } else if audit.has_doubts {
        "No findings, but not everything was checked".to_owned()
    } else if all > 0 {
        format!("OK: {} can be restored", count(all, "cluster"))
    } else {
        "OK: no cluster to audit".to_owned()
    }
}

/// The findings with the worst severity.
fn worst(findings: &[Finding]) -> impl ExactSizeIterator<Item = &Finding> {
    findings.iter().max_set_by_key(|finding| finding.severity).into_iter()
}

fn worst_title(findings: &[Finding]) -> String {
    title(worst(findings).map(|finding| finding.key().title()))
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

fn for_clusters<'a>(clusters: impl Iterator<Item = &'a ClusterName>) -> String {
    named(clusters).map(|named| format!(" for {named}")).unwrap_or_default()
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

/// A row for each cluster, and when they were checked. If a name is long, each name gets a line of its own.
fn table(audit: &Audit) -> String {
    const HEADING: &str = "CLUSTER";
    const REPLICA: &str = "REPLICA";
    let Some(longest) = audit.clusters.iter().map(|cluster| cluster.cluster.as_str().len()).max() else {
        return String::new();
    };
    let replica = audit.clusters[0].replica_cell(audit.audited_at).map(|_| REPLICA.to_owned());
    let has_own_lines = longest + replica.as_ref().map_or(0, |heading| heading.len() + 2) > NAME_WIDTH_MAX;
    let width = if has_own_lines { HEADING.len() } else { longest.max(HEADING.len()) };
    let line = |name: &str, [restorable, newest, daily, drill, lock]: [String; 5], replica: Option<String>| {
        let replica = replica.map(|age| format!("{age:7}  ")).unwrap_or_default();
        format!("{name:width$}  {restorable:10}  {newest:13}  {replica}{daily:6}  {drill:11}  {lock}")
    };
    let rows = worst_first(audit).map(|cluster| {
        let (name, cells) = (cluster.cluster.as_str(), cluster.row(audit.audited_at));
        let replica = cluster.replica_cell(audit.audited_at);
        if has_own_lines { format!("{name}\n{}", line("", cells, replica)) } else { line(name, cells, replica) }
    });
    let checked = match audit.clusters.iter().filter_map(|cluster| cluster.checked_at).map(utc).unique().minmax() {
        MinMaxResult::NoElements => None,
        MinMaxResult::OneElement(at) => Some(format!("Checked at {at}.")),
        MinMaxResult::MinMax(first, last) => Some(format!("Checked between {first} and {last}.")),
    };
    let down = audit.clusters.iter().filter_map(|one| Some(format!("{}: {}", one.cluster, one.down.as_ref()?)));
    chain!([line(HEADING, COLUMNS.map(str::to_owned), replica)], limited(rows, CLUSTERS_MAX, "cluster"), checked, down)
        .join("\n")
}

/// A paragraph for each finding: where it is, what is wrong, the next step, and where to read more.
fn findings(all: &[Finding]) -> impl Iterator<Item = Paragraph> {
    let paragraph = |finding: &Finding| {
        let kind: &str = finding.kind.into();
        let severity = <&str>::from(finding.severity).to_uppercase();
        let heading = chain!([severity], named(finding.all_clusters()), [kind.to_owned()]).join("  ");
        let text = finding.message.clone().then(finding.next_step.clone()).topic(kind);
        Paragraph::Finding { severity: finding.severity, heading, text }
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
        let command = context.shell.prune(name).flag("--deleted", context.deleted.contains_key(name));
        command.words("--dry-run").to_string()
    };
    format!(
        "DLM will never delete {}, for example because a volume is gone. To see what can be deleted:\n{}",
        count(orphans.count, "snapshot"),
        limited(orphans.clusters.iter().map(prune), CLUSTERS_MAX, "cluster").join("\n")
    )
}
