//! Which sources the stack has been able to read, and since when it lacks them.
//!
//! A source that it never could read is only a warning, because somebody may deny it on purpose.

use std::collections::BTreeMap;

use etcd_backup_core::error::AwsError;
use etcd_backup_core::format::utc;
use itertools::chain;
use jiff::{SignedDuration, Timestamp};

use crate::facts::cluster::AuditedCluster;
use crate::memory::source::Sight;
use crate::model::Subject;
use crate::model::source::Source;
use crate::track::Context;

pub const CRITICAL_AFTER: SignedDuration = SignedDuration::from_hours(2);
/// The schedule of `restore` looks at each cluster at least twice in this time.
const REVIEWED_WITHIN: SignedDuration = SignedDuration::from_mins(30);
/// The time between two daily checks, with room for a later start time.
const CHECKED_WITHIN: SignedDuration = SignedDuration::from_hours(26);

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
pub fn lacking(context: &Context, subject: &Subject) -> Vec<(Source, Timestamp, String)> {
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

/// Whether there is a critical finding about such a source.
pub fn is_blind(context: &Context, subject: &Subject, is_meant: impl Fn(&Source) -> bool) -> bool {
    lacking(context, subject)
        .iter()
        .any(|(source, since, _)| is_meant(source) && context.now >= *since + CRITICAL_AFTER)
}
