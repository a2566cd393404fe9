//! The alerts, and the last messages of incidents. Each is only about the clusters that it concerns.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use etcd_backup_aws::function::Invocation;
use etcd_backup_aws::sns::{Alert, Matter, MessageType, Urgency};
use etcd_backup_core::advice::advice;
use etcd_backup_core::dlm::ScheduleKind;
use etcd_backup_core::format::{count, duration, list, short_list, utc};
use etcd_backup_core::ids::{ClusterName, MemberKey};
use itertools::{Itertools, chain};
use jiff::SignedDuration;

use super::response::{Audit, Paragraph};
use super::subject::{self, Item};
use super::summary::CLUSTERS_MAX;
use super::text::{FINDINGS_MAX, findings, limited, notes, paragraphs, worst, worst_first};
use crate::memory::history::{End, Incident};
use crate::model::Subject;
use crate::model::finding::Finding;
use crate::model::key::FindingKey;
use crate::model::kind::{Kind, Severity};
use crate::rules::locks;
use crate::track::Context;

const LOST: &str = "an incident whose record was lost";
const RUNS_MAX: usize = 14;
/// A run may be missed for this long before the alert: see `track::deadlines`.
const MISSED_BEFORE_ALERT: SignedDuration = SignedDuration::from_hours(48);

/// The symptoms of each message, the most urgent first.
///
/// A message's attributes must be true of each of its clusters, because filters pass on the whole message. So only
/// clusters with the same severity and kinds share one, and the account has its own.
pub fn by_message(symptoms: Vec<Finding>) -> Vec<Vec<Finding>> {
    let mut attributes = BTreeMap::<Subject, (Severity, BTreeSet<Kind>)>::new();
    for symptom in &symptoms {
        let (severity, kinds) =
            attributes.entry(symptom.cluster.clone()).or_insert((symptom.severity, BTreeSet::new()));
        *severity = symptom.severity.max(*severity);
        kinds.insert(symptom.kind());
    }
    let groups = grouped(symptoms, |one| (one.cluster.is_none(), attributes[&one.cluster].clone()));
    let urgency = |group: &Vec<Finding>| group.iter().map(|one| (Reverse(one.severity), one.rank())).min();
    groups.sorted_by_key(urgency).collect()
}

fn grouped<T, Key: Ord>(items: Vec<T>, key: impl Fn(&T) -> Key) -> impl Iterator<Item = Vec<T>> {
    let mut groups = BTreeMap::<Key, Vec<T>>::new();
    items.into_iter().for_each(|item| groups.entry(key(&item)).or_default().push(item));
    groups.into_values()
}

/// An alert with findings, the worst first. Without any, it is about what was not checked.
pub fn alert(audit: &Audit, told: &[Finding], is_reminder: bool, invocation: &Invocation) -> Alert {
    let Some(first) = told.first() else {
        let news =
            advice!("A call to AWS has failed, so the audit may have missed a loss. To see whether it still fails:")
                .command(invocation.shell.audit(None));
        let unknown = audit.clusters.iter().map(|summary| &summary.cluster);
        let noted = BTreeSet::from_iter(audit.unchecked.iter().flat_map(|note| &note.clusters));
        let matter = matter(MessageType::Alert, Urgency::Warning, unknown.filter(|name| noted.contains(name)), []);
        return message(matter, "WARNING: not everything was checked", [news.to_string().into()], audit, invocation);
    };
    let (word, urgency) = match first.severity {
        Severity::Critical => ("CRITICAL", Urgency::Critical),
        Severity::Warning => ("WARNING", Urgency::Warning),
    };
    let (r#type, mark) = if is_reminder { (MessageType::Reminder, " reminder:") } else { (MessageType::Alert, "") };
    let items = worst(told).flat_map(|finding| {
        let clusters = finding.all_clusters().map(Some).pad_using(1, |_| None);
        clusters.map(|cluster| (finding.title(), cluster))
    });
    let subject = titled(&format!("{word}:{mark}"), items.collect(), invocation);
    let others = (told.len() < audit.findings.len())
        .then(|| format!("There are other findings. To see all:\n{}", invocation.shell.audit(None)).into());
    let clusters = chain!(worst(told), told).flat_map(Finding::all_clusters);
    let matter = matter(r#type, urgency, clusters, told.iter().map(|finding| finding.kind()));
    message(matter, &subject, chain!(findings(told), others), audit, invocation)
}

/// The notice about the clusters whose spec has a lower retention than at the last audit, if there are any.
///
/// If that costs a remembered day, a finding says so instead.
pub fn lower_retention(context: &Context, invocation: &Invocation) -> Option<Alert> {
    let lowered = context.clusters.values().filter_map(|cluster| {
        let before = context.account.memory.of(&Some(cluster.name.clone())).kops_days.as_ref()?.retention;
        let now = context.tracked(cluster).kops_days.as_ref().filter(|ledger| ledger.lowered.is_none())?.retention;
        (now < before).then_some((&cluster.name, before, now))
    });
    let lowered = Some(lowered.collect_vec()).filter(|lowered| !lowered.is_empty())?;
    let names = lowered.iter().map(|(name, ..)| *name).collect_vec();
    let lines = lowered.iter().map(|(name, before, now)| {
        format!("The spec of {name} now keeps kops's backups for {}, instead of {}.", duration(*now), duration(*before))
    });
    let effect = advice!(
        "When the control-plane nodes have been replaced, kops deletes each backup at that age. If that is a mistake, set \
         the retention back first."
    );
    let text = chain!(limited(lines, FINDINGS_MAX, "cluster"), [effect.topic("retention").to_string()]).join("\n");
    let what = "A lower retention for";
    let subject =
        format!("{what} {}", subject::names(&names, invocation.room_in_subject().saturating_sub(what.len() + 1)));
    Some(Alert::new(matter(MessageType::Notice, Urgency::Info, names, []), invocation.subject(&subject), text))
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
        (
            End::Unverified,
            ["is back, with unverified data", "are back, with unverified data"],
            "Nodes have attached all its etcd volumes. protokube's snapshots can't be read, so check the data with kubectl.",
        ),
    ];
    // See `by_message`.
    let ended_so = |end| {
        let own = ended.iter().filter(|(_, incident)| incident.end == Some(end)).collect_vec();
        grouped(own, |(subject, incident)| (subject.is_none(), incident.findings.keys().copied().collect_vec()))
    };
    let groups = ends.into_iter().flat_map(|(end, subjects, why)| ended_so(end).map(move |own| (own, subjects, why)));
    let given_up = groups.filter_map(|(own, subjects, why)| {
        let names = Some(own.iter().flat_map(|(name, _)| name).collect_vec()).filter(|names| !names.is_empty())?;
        let what = subjects[usize::from(names.len() > 1)];
        let room = invocation.room_in_subject().saturating_sub("WARNING:  ".len() + what.len());
        let subject = format!("WARNING: {} {what}", subject::names(&names, room));
        let texts = own.iter().filter_map(|(name, incident)| {
            let (name, kinds) = (name.as_ref()?, list(incident.findings.keys().map(<&str>::from)));
            let kinds = if kinds.is_empty() { LOST } else { &kinds };
            let lock = context.deleted.get(name).and_then(|cluster| locks::after_deletion(context, cluster));
            let text =
                advice!("This is the last message about {kinds} of {name}. {why} To see which backups are left:");
            Some(text.command(invocation.shell.etcd_backup("list", name)).then(lock).to_string().into())
        });
        let matter = matter(MessageType::Alert, Urgency::Warning, names, kinds_of(&own));
        let texts = limited(texts.collect_vec().into_iter(), FINDINGS_MAX, "cluster");
        Some(message(matter, &subject, texts, audit, invocation))
    });
    given_up.chain(ended_so(End::Resolved).map(|own| resolved_alert(context, audit, &own, invocation))).collect()
}

fn resolved_alert(
    context: &Context,
    audit: &Audit,
    incidents: &[&(Subject, Incident)],
    invocation: &Invocation,
) -> Alert {
    let clusters = BTreeSet::from_iter(incidents.iter().flat_map(|(cluster, _)| cluster));
    let items = incidents.iter().map(|(cluster, incident)| {
        let key = incident.findings.values().min_by_key(|key| !key.is_data_loss());
        (key.is_none_or(|key| !key.is_data_loss()), (key.map_or(LOST.to_owned(), FindingKey::title), cluster.as_ref()))
    });
    let items = items.sorted_by_key(|(is_milder, _)| *is_milder).map(|(_, item)| item);
    let subject = titled("RESOLVED:", items.collect(), invocation);
    let lines = incidents.iter().flat_map(|(cluster, incident)| {
        let place = cluster.as_ref().map_or_default(|cluster| format!(" of {cluster}"));
        let lost = format!("The record of the alerts{place} was lost. No critical finding is left.");
        let kinds = incident.findings.keys().map(<&str>::from);
        kinds
            .map(move |kind| format!("The finding {kind}{place} is resolved."))
            .chain(incident.findings.is_empty().then_some(lost))
    });
    let resolved = limited(lines.collect_vec().into_iter(), FINDINGS_MAX, "finding").join("\n");
    let is_theirs =
        |one: &&Finding| one.all_clusters().next().is_none() || one.all_clusters().any(|name| clusters.contains(name));
    let warnings = list(audit.findings.iter().filter(is_theirs).map(|finding| <&str>::from(finding.kind())).unique());
    let warnings = if warnings.is_empty() { warnings } else { format!("These warnings stand: {warnings}.") };
    let matter = matter(MessageType::Resolved, Urgency::Info, clusters.iter().copied(), kinds_of(incidents));
    let lacking = clusters.iter().filter_map(|name| {
        let days = context.tracked(context.clusters.get(*name)?).kops_days.as_ref()?.deleted.len();
        (days > 0).then(|| format!("{name} still lacks kops's backups of {}.", count(days, "day")))
    });
    let lacking = limited(lacking.collect_vec().into_iter(), CLUSTERS_MAX, "cluster").join("\n");
    message(
        matter,
        &subject,
        paragraphs([resolved, missed_runs(context, incidents), lacking, warnings]),
        audit,
        invocation,
    )
}

/// Sentences about the daily runs that DLM has missed in these incidents. No warning repeats them.
fn missed_runs(context: &Context, incidents: &[&(Subject, Incident)]) -> String {
    let (mut missed, mut awaited, latest) = (BTreeSet::new(), None, context.daily.latest_run(context.now));
    for (subject, incident) in incidents {
        let is_outage = incident.has_stopped_snapshots();
        let clusters = match subject {
            Some(name) => Vec::from_iter(context.clusters.get(name)),
            None => context.clusters.values().collect(),
        };
        for cluster in clusters.into_iter().filter(|_| is_outage) {
            let Some(log) = context.tracked(cluster).ledger.logs.get(&ScheduleKind::Daily) else { continue };
            let subjects = [None, Some(cluster.name.clone())];
            let past = subjects.iter().flat_map(|subject| &context.account.memory.of(subject).past_incidents);
            let earlier = past.filter(|past| past.ended_at <= incident.since && past.incident.has_stopped_snapshots());
            let since = earlier.map(|past| past.ended_at).fold(incident.since - MISSED_BEFORE_ALERT, Ord::max);
            let runs = log.runs.range(since..);
            missed.extend(runs.filter(|(_, run)| run.missed.iter().any(MemberKey::is_main)).map(|(at, _)| *at));
            let is_in_outage = log.outages.values().any(|outage| outage.contains(&latest));
            awaited = awaited.or((is_in_outage && !log.runs.contains_key(&latest)).then_some(latest));
        }
    }
    let times = short_list(missed.iter().copied().map(utc), RUNS_MAX);
    let missed = (!missed.is_empty()).then(|| format!("DLM has missed {}: {times}.", count(missed.len(), "daily run")));
    chain!(missed, awaited.map(|at| format!("The daily run of {} has left no snapshot so far.", utc(at)))).join(" ")
}

fn kinds_of(incidents: &[&(Subject, Incident)]) -> Vec<Kind> {
    incidents.iter().flat_map(|(_, incident)| incident.findings.keys().copied()).collect()
}

fn titled(word: &str, items: Vec<Item>, invocation: &Invocation) -> String {
    format!("{word} {}", subject::fitted(items, invocation.room_in_subject().saturating_sub(word.len() + 1)))
}

fn matter<'a>(
    r#type: MessageType,
    severity: Urgency,
    clusters: impl IntoIterator<Item = &'a ClusterName>,
    kinds: impl IntoIterator<Item = Kind>,
) -> Matter {
    let clusters = clusters.into_iter().unique().map(ToString::to_string).collect();
    let kinds = kinds.into_iter().unique().map(|kind| <&str>::from(kind).to_owned()).collect();
    Matter { r#type, severity, clusters, kinds }
}

/// An e-mail is read in a proportional font, so it has the news first, and no table.
fn message(
    matter: Matter,
    subject: &str,
    news: impl IntoIterator<Item = Paragraph>,
    audit: &Audit,
    invocation: &Invocation,
) -> Alert {
    let concerned = BTreeSet::from_iter(matter.clusters.iter().map(String::as_str));
    let is_concerned = |name: &ClusterName| concerned.contains(name.as_str());
    let lines = worst_first(audit).filter(|summary| is_concerned(&summary.cluster));
    let lines = lines.map(|summary| format!("{}: {}", summary.cluster, summary.line(audit.audited_at))).collect_vec();
    let clusters = limited(lines.into_iter(), CLUSTERS_MAX, "cluster").join("\n");
    let own = audit.unchecked.iter().filter(|note| note.clusters.is_empty() || note.clusters.iter().any(is_concerned));
    let audited = format!("{}.", invocation.subject(&format!("Audited at {}", utc(audit.audited_at))));
    let text = chain!(news, paragraphs([clusters, notes(own), audited])).join("\n\n");
    Alert::new(matter, invocation.subject(subject), text)
}
