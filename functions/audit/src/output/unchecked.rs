//! What the audit has not looked at, and other notes that are no findings.

use etcd_backup_core::advice::advice;
use etcd_backup_core::cluster::tags::OFF;
use etcd_backup_core::format::short_list;
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::shell::ShellCommand;
use etcd_backup_core::state_store;
use etcd_backup_core::state_store::StateStoreWarning::EncryptionConfigUnknown;
use itertools::{Itertools, chain};
use serde::{Deserialize, Serialize};

use crate::memory::journal::DAY;
use crate::model::Subject;
use crate::model::source::EC2;
use crate::model::source::Source;
use crate::rules::verdict::Verdict;
use crate::rules::{Results, missing_evidence};
use crate::track::Context;
use crate::track::sources::Lack;

/// How many clusters a sentence names.
const NAMED_MAX: usize = 10;

#[derive(Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Note {
    pub text: String,
    /// Empty if it is about the account.
    #[serde(skip)]
    pub clusters: Vec<ClusterName>,
}

impl Note {
    pub fn new<'a>(clusters: impl IntoIterator<Item = &'a ClusterName>, text: impl Into<String>) -> Self {
        Self { text: text.into(), clusters: clusters.into_iter().cloned().collect() }
    }
}

/// Sentences about lacking sources and missing evidence, which may hide a critical finding.
///
/// The audit then doesn't say "OK".
pub fn missing_evidence(context: &Context, results: &Results) -> Vec<Note> {
    let lacks = |subject: Subject| {
        let own = context.sources.lacks(&subject).iter().filter(|lack| may_hide_loss(lack));
        own.map(move |lack| sentence(&subject, lack))
    };
    let audit = context.account.named.iter().fold(ShellCommand::new("etcd-backup audit"), ShellCommand::arg);
    let offer = context.shell.offer_local(|shell| shell.with_place(audit).into()).map(String::from);
    let mut missing = Vec::from_iter(chain!(lacks(None), offer).map(|text| Note::new([], text)));
    for (name, cluster) in &context.clusters {
        let mut own = lacks(Some(name.clone())).collect_vec();
        let parts = cluster
            .state_store
            .warnings
            .iter()
            .filter(|part| part.aws_error().is_none() || matches!(part, EncryptionConfigUnknown(_)));
        // A finding says that.
        let parts = parts.filter(|part| !part.hides_backups());
        own.extend(
            parts.map(|part| format!("{name}, state store: a part was not checked. {}", part.text(context.shell))),
        );
        if context.sources.has_all(&None, EC2) {
            own.extend(missing_evidence::of_members(cluster));
            if !results.has_critical(Some(name)) {
                own.extend(
                    missing_evidence::of_start(context, cluster)
                        .or_else(|| missing_evidence::of_snapshots(context, cluster)),
                );
                own.extend(chain!(
                    missing_evidence::of_restore(cluster),
                    missing_evidence::of_command(cluster),
                    missing_evidence::of_quarantine(cluster)
                ));
            }
        }
        missing.extend(own.into_iter().map(|text| Note::new([name], text)));
    }
    let unknown = results.verdicts.iter().filter_map(|(name, verdict)| match verdict {
        Verdict::Unknown(why) => Some((why, name)),
        _ => None,
    });
    for (why, names) in unknown.into_group_map().into_iter().sorted() {
        let text = format!("It is unknown whether {} can be restored, because {why}.", short_list(&names, NAMED_MAX));
        missing.push(Note::new(names, text));
    }
    missing
}

/// Whether any evidence is missing due to a call that has failed.
pub fn has_failed_call(context: &Context) -> bool {
    let subjects = chain!([None], context.clusters.keys().cloned().map(Some));
    subjects.flat_map(|it| context.sources.lacks(&it)).any(|lack| may_hide_loss(lack) && lack.source != Source::Checks)
}

fn may_hide_loss(lack: &Lack) -> bool {
    !matches!(lack.source, Source::Locks | Source::Versioning)
}

fn sentence(subject: &Subject, Lack { source, why, .. }: &Lack) -> String {
    let name = subject.as_ref().map_or("", |name| name.as_str());
    match source {
        Source::Volumes => format!("What depends on the volumes was not checked, because {why}"),
        Source::Snapshots => format!("What depends on the snapshots was not checked, because {why}"),
        Source::Groups => format!("What depends on the autoscaling groups was not checked, because {why}"),
        Source::Records => format!("What depends on the records was not checked, because {why}"),
        Source::Dlm => format!("The DLM policy was not checked, because {why}"),
        Source::Deletions => format!("Deletions were not checked, because {why}"),
        Source::Channel => format!("Whether the alerts arrive was not checked, because {why}"),
        Source::Locks => format!("The locks of the snapshots were not checked, because {why}"),
        Source::Versioning => format!("The versioning of the bucket {why}"),
        Source::StateStore => format!("{name}, state store: not checked, because {why}"),
        Source::Keys | Source::Spec => format!("{name}, state store: a part was not checked. {why}"),
        Source::Nodes => format!("{name}, control-plane nodes and untagged volumes: not checked, because {why}"),
        Source::Checks => format!("{name}, newest backups: not checked. {why}"),
    }
}

/// Sentences about what is left out on purpose, or can't hide a critical finding.
pub fn notes(context: &Context) -> Vec<Note> {
    let (account, settings) = (context.account, context.settings);
    let mut notes = Vec::new();
    if settings.state_stores.is_empty() {
        notes.push(Note::new([], state_store::Unchecked::StateStore.to_string()));
    }
    let without_drill = context.clusters.values().filter(|cluster| cluster.last_drill().is_none()).collect_vec();
    if settings.is_local() && !without_drill.is_empty() {
        let text = format!(
            "The verdict on {} is about your own credentials. Only {} shows whether they may write the data.",
            short_list(without_drill.iter().map(|cluster| &cluster.name), NAMED_MAX),
            ShellCommand::new("etcd-backup drill").flag("--local", context.shell.is_local)
        );
        notes.push(Note::new([], text));
    }
    let off = context.off.iter();
    notes.extend(
        off.map(|name| {
            Note::new([name], format!("{name} is not audited, because its volumes have the tag {OFF}=off."))
        }),
    );
    notes.extend(context.deleted.iter().filter_map(|(name, cluster)| {
        // A later check or backup is of a new cluster with that name, whose deletion nobody has accepted.
        let is_accepted = cluster.records.is_some_and(|records| records.deleted_at().is_some())
            && cluster.check().is_none()
            && cluster.backups.is_empty();
        let when = if is_accepted { "on purpose" } else { "over 4 days ago" };
        let note = advice!("{name} is not audited, because it was deleted {when}.").topic("deleted-cluster");
        let is_known = is_accepted && cluster.deleted_at() < Some(context.now - DAY) && !account.named.contains(name);
        (!is_known).then(|| Note::new([name], note))
    }));
    let unreadable = account.records.iter().filter(|(_, it)| it.are_restores_unreadable);
    for (name, _) in unreadable.filter(|(name, it)| it.blocked_by.is_none() || !context.clusters.contains_key(*name)) {
        notes
            .push(Note::new([name], format!("A record of {name} can't be read, so findings may ignore its restores.")));
    }
    let harmless = context.sources.lacks(&None).iter().filter(|lack| !may_hide_loss(lack));
    notes.extend(harmless.map(|lack| Note::new([], sentence(&None, lack))));
    notes
}
