//! Which sources the stack has been able to read, and since when it lacks them.
//!
//! A source that it never could read is only a warning, because somebody may deny it on purpose.

use std::collections::BTreeMap;

use etcd_backup_core::advice::{Advice, advice};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::format::utc;
use etcd_backup_core::state::VolumeFault;
use itertools::chain;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use crate::cause::Cause;
use crate::cluster::AuditedCluster;
use crate::context::Context;
use crate::finding::{Finding, Kind};
use crate::memory::Subject;

const CRITICAL_AFTER: SignedDuration = SignedDuration::from_hours(2);
/// The schedule of `restore` looks at each cluster at least twice in this time.
const REVIEWED_WITHIN: SignedDuration = SignedDuration::from_mins(30);
/// The time between two daily checks, with room for a later start time.
const CHECKED_WITHIN: SignedDuration = SignedDuration::from_hours(26);

/// Something that the stack needs to notice a loss. The audit's records have these names.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Source {
    Volumes,
    Snapshots,
    Groups,
    Dlm,
    Records,
    /// The checks and hourly reads of a cluster.
    Checks,
    /// The URL of the state store that has a cluster's files.
    StateStore(String),
}

/// A source that the stack has read.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Sight {
    source: Source,
    /// The first of the audits in a row that have lacked it.
    lacking_since: Option<Timestamp>,
}

/// What an audit has got from a source.
enum Look {
    Read,
    /// With the reason.
    Lacking(String),
    /// It depends on another source, which is lacking.
    Hidden,
}

impl Look {
    fn of(failure: Option<&AwsError>) -> Self {
        failure.map_or(Self::Read, |error| Self::Lacking(error.to_string()))
    }
}

impl Source {
    pub fn title(&self) -> &'static str {
        match self {
            Self::Volumes => "volumes can't be listed",
            Self::Snapshots => "snapshots can't be listed",
            Self::Groups => "Auto Scaling can't be read",
            Self::Dlm => "DLM can't be read",
            Self::Records => "records can't be read",
            Self::Checks => "checks have stopped",
            Self::StateStore(_) => "state store can't be read",
        }
    }

    fn described(&self) -> String {
        match self {
            Self::Volumes => "the volumes".to_owned(),
            Self::Snapshots => "the snapshots".to_owned(),
            Self::Groups => "the autoscaling groups".to_owned(),
            Self::Dlm => "the DLM policy".to_owned(),
            Self::Records => "its records".to_owned(),
            Self::Checks => "the newest backups".to_owned(),
            Self::StateStore(url) => format!("the state store {url}"),
        }
    }

    fn kind(&self) -> Kind {
        match self {
            Self::Dlm => Kind::PolicyUnmanaged,
            Self::StateStore(_) => Kind::StateStoreUnsafe,
            _ => Kind::NotRestorable,
        }
    }
}

/// The failed calls without which the audit can't tell a loss.
pub fn failures_of_lists<'a>(context: &Context<'a>) -> impl Iterator<Item = (String, Source, &'a AwsError)> {
    let account = context.account;
    let all = [
        (Source::Volumes, &account.volumes_failure),
        (Source::Snapshots, &account.snapshots_failure),
        (Source::Groups, &account.groups_failure),
    ];
    all.into_iter().filter_map(|(source, failure)| Some((source.described(), source, failure.as_ref()?)))
}

/// The sources that the settings name and that a subject needs.
fn looks(context: &Context, subject: &Subject) -> BTreeMap<Source, Look> {
    let account = context.account;
    let stored = account.memory.of(subject).sights.iter().map(|sight| &sight.source);
    let hidden = || stored.clone().map(|source| (source.clone(), Look::Hidden)).collect();
    let Some(name) = subject else {
        let was_audited = account.memory.all().any(|(name, notes)| name.is_some() && !notes.sights.is_empty());
        if context.clusters.is_empty() && !(was_audited && account.may_miss_clusters()) {
            return BTreeMap::new();
        }
        let all = [
            (Source::Volumes, &account.volumes_failure),
            (Source::Snapshots, &account.snapshots_failure),
            (Source::Groups, &account.groups_failure),
            (Source::Dlm, &account.dlm_failure),
            (Source::Records, &account.records_failure),
        ];
        return all.into_iter().map(|(source, failure)| (source, Look::of(failure.as_ref()))).collect();
    };
    let Some(cluster) = context.clusters.get(name).filter(|cluster| cluster.deletion().is_none()) else {
        return if account.may_miss_clusters() { hidden() } else { BTreeMap::new() };
    };
    let store = &cluster.state_store;
    // `nodes_cannot_boot` reports a bucket that doesn't exist.
    let failure = store.failure.as_ref().filter(|error| !error.is("NoSuchBucket"));
    let named = if failure.is_some() { &store.searched } else { &store.found_in };
    let stores = named.iter().map(|store| (Source::StateStore(store.url()), Look::of(failure)));
    chain!(stores, checks(context, cluster).map(|look| (Source::Checks, look))).collect()
}

/// Whether the function `restore` does its work on a cluster.
fn checks(context: &Context, cluster: &AuditedCluster) -> Option<Look> {
    // That function has the same problem. It also leaves a cluster alone during its restore.
    if context.account.may_miss_clusters() || cluster.state_store.outage().is_some() {
        return Some(Look::Hidden);
    }
    let run = cluster.records?.daily_run.latest()?;
    if cluster.is_restoring() {
        return Some(Look::Read);
    }
    let (now, check) = (context.now, cluster.check());
    let checked_at = check.map_or(run.began_at, |check| check.began_at);
    let why = if now > run.reviewed_at + REVIEWED_WITHIN {
        format!("The schedule of the function restore has not run since {}.", utc(run.reviewed_at))
    } else if let Some(check) = check.filter(|check| check.is_restorable().is_none()) {
        format!("The last check has failed: {}", check.failure_text(context.shell).unwrap_or_default())
    } else if let Some(due_at) = run.next_read_at.filter(|at| now > *at + REVIEWED_WITHIN) {
        format!("The read that was due at {} keeps failing.", utc(due_at))
    } else if now > checked_at + CHECKED_WITHIN {
        format!("No check has finished since {}.", utc(checked_at))
    } else {
        return Some(Look::Read);
    };
    Some(Look::Lacking(why))
}

/// What to remember of a subject's sources after this audit.
pub fn update(context: &Context, subject: &Subject) -> Vec<Sight> {
    let stored = &context.account.memory.of(subject).sights;
    let sights = looks(context, subject).into_iter().filter_map(|(source, look)| {
        let before = stored.iter().find(|sight| sight.source == source).map(|sight| sight.lacking_since);
        let lacking_since = match look {
            Look::Read => None,
            // The record of a daily run shows that the checks have worked, also if no audit has seen that.
            Look::Lacking(_) if source == Source::Checks => before.flatten().or(Some(context.now)),
            Look::Lacking(_) => before?.or(Some(context.now)),
            Look::Hidden => before?,
        };
        Some(Sight { source, lacking_since })
    });
    sights.collect()
}

/// The sources that an earlier audit has lacked too, each with the time of that audit, and the reason.
fn lacking(context: &Context, subject: &Subject) -> Vec<(Source, Timestamp, String)> {
    let mut looks = looks(context, subject);
    let lacking = context.account.memory.of(subject).sights.iter().filter_map(|sight| {
        let Look::Lacking(why) = looks.remove(&sight.source)? else { return None };
        Some((sight.source.clone(), sight.lacking_since?, why))
    });
    lacking.collect()
}

/// Why the checks of a cluster are overdue, if they are.
pub fn overdue_checks(context: &Context, cluster: &AuditedCluster) -> Option<String> {
    let mut lacking = lacking(context, &Some(cluster.name.clone())).into_iter();
    lacking.find(|(source, ..)| *source == Source::Checks).map(|(.., why)| why)
}

/// Whether this audit has read a source, or no longer needs it.
pub fn is_clear(context: &Context, subject: &Subject, source: &Source) -> bool {
    looks(context, subject).get(source).is_none_or(|look| matches!(look, Look::Read))
}

/// The critical findings of a subject. Each takes the place of the warning about its source.
pub fn blind(context: &Context, subject: &Subject) -> Vec<Finding> {
    let long = lacking(context, subject).into_iter().filter(|(_, since, _)| context.now >= *since + CRITICAL_AFTER);
    let findings = long.map(|(source, since, why)| {
        let of = subject.as_ref().map(|name| format!(" of {name}")).unwrap_or_default();
        let message = format!(
            "The stack has not read {}{of} since before {}, so it may miss a loss:\n{why}",
            source.described(),
            utc(since)
        );
        let first = (source == Source::Checks).then_some(
            "Check that the schedule of etcd-backup-restore is enabled in EventBridge Scheduler, and read that function's log.",
        );
        let next_step = first.map(Advice::from).unwrap_or_default().and(audit_again(context));
        let finding = Finding::critical(source.kind(), message, next_step).with_shared_cause(Cause::Blind(source));
        Finding { cluster: subject.clone(), ..finding }
    });
    findings.collect()
}

/// Whether [`blind`] has a finding about such a source.
pub fn is_blind(context: &Context, subject: &Subject, is_meant: impl Fn(&Source) -> bool) -> bool {
    lacking(context, subject)
        .iter()
        .any(|(source, since, _)| is_meant(source) && context.now >= *since + CRITICAL_AFTER)
}

/// The warnings about lists that AWS refuses. A temporary failure is only a note.
pub fn lists_refused(context: &Context) -> Vec<Finding> {
    let refused = failures_of_lists(context)
        .filter(|(_, source, error)| !error.is_transient && !is_blind(context, &None, |other| other == source));
    let findings = refused.map(|(what, source, error)| {
        let message = format!("The audit can't list {what}, so it may miss a loss:\n{error}");
        Finding::warning(source.kind(), message, audit_again(context)).with_cause(Cause::Blind(source))
    });
    findings.collect()
}

fn audit_again(context: &Context) -> Advice {
    advice!("When that is solved, audit again:").command(context.shell.audit(None))
}

/// Whether a finding rests on sources that were read. Without the list of volumes, each cluster would look lost.
pub fn is_founded(context: &Context, finding: &Finding) -> bool {
    let account = context.account;
    let has_volumes = account.volumes_failure.is_none();
    match (finding.kind, &finding.cause) {
        (Kind::ClusterMissing, _) => account.ec2_failure().is_none() && account.groups_failure.is_none(),
        // Only the groups tell an outage from a parked cluster.
        (Kind::EtcdWarning, None) if finding.member.is_none() && account.groups_failure.is_some() => false,
        _ if account.ec2_failure().is_none() => true,
        (Kind::SubscriberMissing | Kind::StateStoreUnsafe, _) | (_, Some(Cause::Blind(_) | Cause::Unreadable)) => true,
        (Kind::PolicyMissing, _) => has_volumes || account.policies.others.is_empty(),
        // Only snapshots show that etcd has filled a new volume.
        (Kind::VolumeMissing, _) => {
            let cluster = finding.cluster.as_ref().and_then(|name| context.clusters.get(name));
            let mut members = cluster.into_iter().flat_map(|cluster| cluster.health.all_members());
            has_volumes && members.all(|member| member.fault != Some(VolumeFault::Blank))
        }
        (Kind::VolumeDuplicated | Kind::VolumeWouldBeDeleted | Kind::VolumeNotTargeted, _)
        | (Kind::BackupsStopped | Kind::RestoreUnfinished, _)
        | (Kind::VolumeTagWrong, Some(Cause::EtcdTag)) => has_volumes,
        (_, cause) => *cause == Some(Cause::EtcdFull),
    }
}
