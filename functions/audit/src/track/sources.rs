//! Which sources this audit has read, which it lacks, and since when.

use std::collections::{BTreeMap, BTreeSet};

use etcd_backup_core::error::AwsError;
use etcd_backup_core::format::utc;
use etcd_backup_core::schedule::{DailyRun, Job};
use etcd_backup_core::state_store::StateStoreWarning;
use itertools::chain;
use jiff::{SignedDuration, Timestamp};

use crate::facts::Facts;
use crate::facts::cluster::AuditedCluster;
use crate::memory::source::KnownSource;
use crate::model::Subject;
use crate::model::source::{Source, Watched};

const LONG_AFTER: SignedDuration = SignedDuration::from_hours(2);
/// The schedule of `restore` looks at each cluster at least twice in this time.
const REVIEWED_WITHIN: SignedDuration = SignedDuration::from_mins(30);
/// The hourly read is due up to an hour after its sources have failed. With this, that is told within three hours.
const READ_FAILS_LONG_AFTER: SignedDuration = SignedDuration::from_mins(75);
/// The time between two daily checks, with room for a later start time.
const CHECK_DUE_WITHIN: SignedDuration = SignedDuration::from_hours(26);

#[derive(Debug, Default)]
pub struct Sources {
    lacks: BTreeMap<Subject, Vec<Lack>>,
    /// What to remember after this audit.
    known: BTreeMap<Subject, Vec<KnownSource>>,
}

/// A source that this audit lacks.
#[derive(Debug)]
pub struct Lack {
    pub source: Source,
    pub why: String,
    pub error: Option<AwsError>,
    /// Since when it is lacking, if that is two hours or more.
    ///
    /// A source that never could be read has no such time, because somebody may deny it on purpose.
    pub long: Option<(Watched, Timestamp)>,
}

impl Lack {
    fn new(source: Source, why: impl ToString) -> Self {
        Self { source, why: why.to_string(), error: None, long: None }
    }

    fn of_call(source: Source, error: &AwsError) -> Self {
        Self { error: Some(error.clone()), ..Self::new(source, error) }
    }
}

impl Sources {
    pub fn new(facts: &Facts) -> Self {
        let stored = facts.account.memory.all().map(|(subject, _)| subject.clone());
        let mut sources = Self::default();
        for subject in BTreeSet::from_iter(chain!([None], facts.clusters.keys().cloned().map(Some), stored)) {
            let stored = &facts.account.memory.of(&subject).sources;
            let (mut lacks, needed) = match subject.as_ref().map(|name| facts.clusters.get(name)) {
                None => of_account(facts),
                Some(cluster) => cluster.map_or_default(|cluster| of_cluster(facts, cluster)),
            };
            let mut known = Vec::from_iter(stored.iter().filter(|it| is_untried(facts, &subject, &it.source)).cloned());
            for watched in needed.into_iter().filter(|watched| !is_untried(facts, &subject, watched)) {
                known.extend(advance(watched, stored, &mut lacks, facts.now));
            }
            // The schedule of `restore` catches up by itself, so late checks only count from the second audit.
            let were_late = stored.iter().any(|it| it.source == Watched::Checks && it.lacking_since.is_some());
            lacks.retain(|lack| {
                lack.source != Source::Checks || were_late && !is_untried(facts, &subject, &Watched::Checks)
            });
            known.sort_by(|one, other| one.source.cmp(&other.source));
            sources.lacks.insert(subject.clone(), lacks);
            sources.known.insert(subject, known);
        }
        sources
    }

    /// The lacks of one subject, without those of the account.
    pub fn lacks(&self, subject: &Subject) -> &[Lack] {
        self.lacks.get(subject).map_or(&[], Vec::as_slice)
    }

    pub fn lack(&self, subject: &Subject, source: Source) -> Option<&Lack> {
        chain!(self.lacks(&None), self.lacks(subject)).find(|lack| lack.source == source)
    }

    pub fn has_all(&self, subject: &Subject, sources: &[Source]) -> bool {
        sources.iter().all(|source| self.lack(subject, *source).is_none())
    }

    pub fn is_long_lacking(&self, subject: &Subject, source: Source) -> bool {
        self.lack(subject, source).is_some_and(|lack| lack.long.is_some())
    }

    pub fn known(&self, subject: &Subject) -> &[KnownSource] {
        self.known.get(subject).map_or(&[], Vec::as_slice)
    }
}

/// What to remember of a source. If it has been lacking for long, its lack gets that time.
fn advance(watched: Watched, stored: &[KnownSource], lacks: &mut [Lack], now: Timestamp) -> Option<KnownSource> {
    let Some(lack) = lacks.iter_mut().find(|lack| lack.source == watched.source()) else {
        return Some(KnownSource { source: watched, lacking_since: None });
    };
    let before = stored.iter().find(|known| known.source == watched).map(|known| known.lacking_since);
    // The record of a daily run shows that the checks have worked, also if no audit has seen that.
    let since = before.or((watched == Watched::Checks).then_some(None))?.unwrap_or(now);
    lack.long = lack.long.take().or((now >= since + LONG_AFTER).then(|| (watched.clone(), since)));
    Some(KnownSource { source: watched, lacking_since: Some(since) })
}

/// Whether this audit shows nothing about a source of a cluster, because it lacks another one.
fn is_untried(facts: &Facts, subject: &Subject, watched: &Watched) -> bool {
    let Some(name) = subject else { return false };
    let may_miss = facts.account.may_miss_clusters();
    match facts.clusters.get(name).filter(|cluster| cluster.deletion().is_none()) {
        // The function `restore` has the same problem.
        Some(cluster) => *watched == Watched::Checks && (may_miss || cluster.state_store.outage().is_some()),
        None => may_miss,
    }
}

/// The lacks of the account, and the sources that it needs.
fn of_account(facts: &Facts) -> (Vec<Lack>, Vec<Watched>) {
    let account = facts.account;
    let mut lacks = Vec::from_iter(account.failures.iter().map(|(source, error)| Lack::of_call(*source, error)));
    lacks.extend(account.channel.read_failure.iter().map(|why| Lack::new(Source::Channel, why)));
    for (bucket, keeps_versions) in &account.versioning {
        let why = keeps_versions.as_ref().err().map(|error| format!("{bucket} was not checked, because {error}"));
        lacks.extend(why.map(|why| Lack::new(Source::Versioning, why)));
    }
    let was_audited = account.memory.all().any(|(name, notes)| name.is_some() && !notes.sources.is_empty());
    let has_clusters = !facts.clusters.is_empty() || was_audited && account.may_miss_clusters();
    (lacks, if has_clusters { Watched::OF_ACCOUNT.into() } else { Vec::new() })
}

/// The lacks of a cluster, and the sources that it needs.
fn of_cluster(facts: &Facts, cluster: &AuditedCluster) -> (Vec<Lack>, Vec<Watched>) {
    let store = &cluster.state_store;
    let mut lacks = Vec::from_iter(store.failure.iter().map(|error| Lack::of_call(Source::StateStore, error)));
    for warning in &store.warnings {
        let (source, error) = match warning {
            StateStoreWarning::PrivateKeysUnknown(error) => (Source::Keys, error),
            // A spec that may not be read hides nothing, because the backups are then looked for as usual.
            StateStoreWarning::SpecUnread(Some(error)) if error.is_transient => (Source::Spec, error),
            _ => continue,
        };
        lacks.push(Lack { why: warning.text(facts.shell).into(), ..Lack::of_call(source, error) });
    }
    let nodes = facts.account.control_planes.get(&cluster.name).and_then(|read| read.as_ref().err());
    lacks.extend(nodes.map(|error| Lack::of_call(Source::Nodes, error)));
    if cluster.deletion().is_some() {
        return (lacks, Vec::new());
    }
    // `nodes_cannot_boot` reports a bucket that doesn't exist.
    let has_failed = store.failure.as_ref().is_some_and(|error| !error.is("NoSuchBucket"));
    let stores = if has_failed { &store.searched } else { &store.found_in };
    let mut needed = Vec::from_iter(stores.iter().map(|store| Watched::StateStore(store.url())));
    if let Some(run) = cluster.records.and_then(|records| records.daily_run.latest()) {
        needed.push(Watched::Checks);
        let long = last_read_if_long_ago(run, facts.now).map(|at| (Watched::Checks, at));
        lacks.extend(late_checks(facts, cluster, run).map(|why| Lack { long, ..Lack::new(Source::Checks, why) }));
    }
    (lacks, needed)
}

/// Why the function `restore` is behind with a cluster. It leaves one alone during its restore.
fn late_checks(facts: &Facts, cluster: &AuditedCluster, run: &DailyRun) -> Option<String> {
    if cluster.is_restoring() {
        return None;
    }
    let (now, check) = (facts.now, cluster.check());
    let checked_at = check.map_or(run.began_at, |check| check.began_at);
    // A person's check does the work of both jobs.
    let read_at = check.map_or(Timestamp::MIN, |check| check.began_at);
    let late_job = |job, name| {
        let due_at = run.jobs[job].owed_since().filter(|at| now > read_at.max(*at) + REVIEWED_WITHIN)?;
        let why = run.jobs[job].why_undone().map_or(".".to_owned(), |why| format!(": {why}"));
        Some(format!("The {name} that was due at {} keeps failing{why}", utc(due_at)))
    };
    let why = if now > run.reviewed_at + REVIEWED_WITHIN {
        format!("The schedule of the function restore has not run since {}.", utc(run.reviewed_at))
    } else if let Some(check) = check.filter(|check| check.is_restorable().is_none()) {
        format!("The last check has failed: {}", check.failure_text(facts.shell).unwrap_or_default())
    } else if let Some(why) = late_job(Job::Check, "check").or_else(|| late_job(Job::Read, "read")) {
        why
    } else if now > checked_at + CHECK_DUE_WITHIN {
        format!("No check has finished since {}.", utc(checked_at))
    } else {
        return None;
    };
    Some(why)
}

/// The last success of an hourly read that has been failing for long, in several attempts.
fn last_read_if_long_ago(run: &DailyRun, now: Timestamp) -> Option<Timestamp> {
    let read = &run.jobs[Job::Read];
    let since = read.failing_since.filter(|since| read.attempted_at > Some(*since + READ_FAILS_LONG_AFTER / 2))?;
    (now >= since + READ_FAILS_LONG_AFTER).then_some(read.succeeded_at.unwrap_or(since))
}
