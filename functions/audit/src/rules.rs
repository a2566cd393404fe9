//! Applies the audit's rules. A *check* is something else: the recorded plan that `verdict` reports.
//!
//! Each rule is a pure function in `rules/` that returns an `Option` or a `Vec` of findings. The function `findings` at
//! the top of its file applies it. A finding only counts if the audit has read the sources that its cause needs.
//!
//! Each excuse for silence must end after a time, or defer to a finding that exists. Otherwise it hides some loss.
//!
//! The tests' healthy clusters must pass all rules. If a new rule looks at something that they lack, add it to
//! `healthy` in `tests.rs`, and to `_configuration` in `tests/harness/fleet.py`.

mod apply;
mod channel;
mod clearing;
mod deadlines;
mod duplicates;
mod etcd;
pub mod evidence;
mod holds;
mod kops_retention;
pub mod locks;
mod losses;
pub mod missing_evidence;
pub mod news;
mod old_data;
mod policy;
pub mod reminders;
mod replica;
mod restores;
mod retention;
mod snapshot_tags;
mod sources;
mod stack;
mod state_store;
pub mod surplus;
mod tag_corrections;
mod untagged;
pub mod verdict;
mod volumes;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use etcd_backup_core::ids::ClusterName;

use self::verdict::Verdict;
use crate::model::effect::Effect;
use crate::model::finding::{self, Finding};
use crate::model::kind::Severity;
use crate::track::Context;

/// Findings of the same kind and place are shown in this order.
const RULES: &[fn(&Context) -> Vec<Finding>] = &[
    sources::findings,
    stack::findings,
    channel::findings,
    policy::findings,
    old_data::findings,
    losses::findings,
    duplicates::findings,
    volumes::findings,
    restores::findings,
    deadlines::findings,
    retention::findings,
    kops_retention::findings,
    snapshot_tags::findings,
    locks::findings,
    state_store::findings,
    replica::findings,
    etcd::findings,
    verdict::findings,
    surplus::findings,
];

pub struct Results {
    pub verdicts: BTreeMap<ClusterName, Verdict>,
    /// All that is wrong with each volume and member, the worst first.
    pub symptoms: Vec<Finding>,
    /// One finding for each cause, the worst first. Clusters that can't be restored come before the others.
    pub findings: Vec<Finding>,
}

impl Results {
    pub fn has_any_critical(&self) -> bool {
        self.findings.iter().any(|one| one.severity == Severity::Critical)
    }

    /// Whether a cluster has a critical finding. `None` stands for the account.
    pub fn has_critical(&self, cluster: Option<&ClusterName>) -> bool {
        self.symptoms.iter().any(|one| one.severity == Severity::Critical && one.cluster.as_ref() == cluster)
    }
}

pub fn run(context: &Context) -> Results {
    // Without the list of volumes, for example, each cluster would look lost.
    let has_sources =
        |one: &Finding| context.sources.has_all(&one.cluster, one.cause.needs(one.cluster.is_some()).to_fire);
    let mut symptoms = Vec::from_iter(RULES.iter().flat_map(|findings| findings(context)).filter(has_sources));
    symptoms.extend(surplus::orphans_pile_up(context, &symptoms).into_iter().filter(has_sources));
    symptoms.extend(holds::findings(context, &symptoms).into_iter().filter(has_sources));
    symptoms.retain(|finding| finding.cluster.as_ref().is_none_or(|cluster| !context.off.contains(cluster)));
    let blocked =
        BTreeSet::from_iter(symptoms.iter().filter(|one| one.is_obstacle).flat_map(|one| one.cluster.clone()));
    symptoms.retain(|one| {
        !(one.cause.yields_to_obstacle(one.severity) && one.cluster.as_ref().is_some_and(|name| blocked.contains(name)))
    });
    let verdict =
        |(name, cluster): (&ClusterName, _)| (name.clone(), Verdict::of(context, cluster, blocked.contains(name)));
    let verdicts = context.clusters.iter().map(verdict).collect();
    for finding in &mut symptoms {
        state_store::hold_back_advice(context, finding);
    }
    symptoms.sort_by_cached_key(|finding| {
        let is_other = finding.etcd_cluster.as_ref().is_some_and(|name| !name.is_main());
        let place = (finding.cluster.clone(), is_other, finding.etcd_cluster.clone(), finding.member.clone());
        (Reverse(finding.severity), finding.kind(), place)
    });
    Results { findings: joined(&symptoms, &verdicts), verdicts, symptoms }
}

/// One finding for each cause of these symptoms, in the order of [`Results::findings`].
pub fn joined(symptoms: &[Finding], verdicts: &BTreeMap<ClusterName, Verdict>) -> Vec<Finding> {
    let mut findings = finding::join(symptoms);
    findings.sort_by_key(|finding| {
        let is_refused = finding.all_clusters().any(|name| verdicts.get(name) == Some(&Verdict::No));
        (Reverse(finding.severity), finding.effect == Some(Effect::Deleted), !is_refused, finding.kind())
    });
    findings
}
