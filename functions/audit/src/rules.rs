//! Applies the audit's rules. A *check* is something else: the recorded plan that `verdict` reports.
//!
//! Each rule is a pure function in `rules/` that returns an `Option` or a `Vec` of findings.
//!
//! Each excuse for silence must end after a time, or defer to a finding that exists. Otherwise it hides some loss.
//!
//! The tests' healthy clusters must pass all rules. If a new rule looks at something that they lack, add it to
//! `healthy` in `tests.rs`, and to `_configuration` in `tests/harness/fleet.py`.

mod channel;
mod deadlines;
mod duplicates;
mod etcd;
pub mod evidence;
pub mod locks;
mod losses;
mod old_data;
mod policy;
mod replica;
mod restores;
mod retention;
mod snapshot_tags;
mod sources;
mod stack;
pub mod state_store;
pub mod surplus;
pub mod unchecked;
pub mod verdict;
mod volumes;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use etcd_backup_core::ids::ClusterName;
use itertools::chain;

pub use self::old_data::AGE_ALLOWED;
use self::verdict::Verdict;
use crate::model::finding::{self, Finding, Severity};
use crate::track::Context;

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
    let mut symptoms = all_rules(context);
    symptoms.retain(|finding| finding.cluster.as_ref().is_none_or(|cluster| !context.off.contains(cluster)));
    symptoms.retain(|finding| sources::is_founded(context, finding));
    let blocked =
        BTreeSet::from_iter(symptoms.iter().filter(|one| one.is_obstacle).flat_map(|one| one.cluster.clone()));
    let mut verdicts = BTreeMap::new();
    for (name, cluster) in &context.clusters {
        let (verdict, finding) = verdict::judge(context, cluster, blocked.contains(name));
        verdicts.insert(name.clone(), verdict);
        symptoms.extend(finding.map(|finding| finding.of_cluster(name)));
    }
    symptoms
        .extend(surplus::orphans_pile_up(context, &symptoms).into_iter().filter(|it| sources::is_founded(context, it)));
    for finding in &mut symptoms {
        state_store::hold_back_advice(context, finding);
    }
    symptoms.sort_by_cached_key(|finding| {
        let is_other = finding.etcd_cluster.as_ref().is_some_and(|name| !name.is_main());
        let place = (finding.cluster.clone(), is_other, finding.etcd_cluster.clone(), finding.member.clone());
        (Reverse(finding.severity), finding.kind, place)
    });
    Results { findings: joined(&symptoms, &verdicts), verdicts, symptoms }
}

/// One finding for each cause of these symptoms, in the order of [`Results::findings`].
pub fn joined(symptoms: &[Finding], verdicts: &BTreeMap<ClusterName, Verdict>) -> Vec<Finding> {
    let mut findings = finding::join(symptoms);
    findings.sort_by_key(|finding| {
        let is_refused = finding.all_clusters().any(|name| verdicts.get(name) == Some(&Verdict::No));
        (Reverse(finding.severity), !is_refused, finding.kind)
    });
    findings
}

/// All rules, by what they look at. A finding gets its volume and its cluster here.
fn all_rules(context: &Context) -> Vec<Finding> {
    let mut findings = Vec::from_iter(chain!(
        stack::cluster_missing(context),
        stack::too_many_clusters(context),
        channel::subscriber_missing(context),
        stack::records_unreadable(context),
        sources::blind(context, &None),
        sources::lists_refused(context),
        policy::policy_unreadable(context),
        policy::policy_missing(context),
        policy::policy_unmanaged(context),
        policy::age_too_short(context),
        policy::retention_too_short_for_locks(context),
        policy::no_room_for_schedule(context),
        state_store::bucket_unversioned(context),
        replica::replica_misnamed(context),
        restores::restore_unfinished(context),
        restores::record_unreadable(context),
        snapshot_tags::snapshot_tag_wrong(context),
        volumes::volume_stops_dlm(context),
    ));
    for volume in context.account.etcd_volumes().filter(|volume| !volumes::is_detached_duplicate(context, volume)) {
        let found = chain!(
            volumes::volume_not_targeted(context, volume),
            volumes::volume_tag_wrong(context, volume),
            volumes::too_many_tags(context, volume),
            volumes::volume_would_be_deleted(context, volume),
        );
        findings.extend(found.map(|finding| finding.of_volume(volume)));
    }
    findings.extend(volumes::root_volumes_with_too_many_tags(context));
    for cluster in context.clusters.values() {
        let found = chain!(
            sources::blind(context, &Some(cluster.name.clone())),
            stack::accepted_unreadable(context, cluster),
            old_data::no_good_new_backups(context, cluster),
            etcd::members_only_listed(context, cluster),
            losses::volume_missing(context, cluster),
            losses::volumes_detached(context, cluster),
            duplicates::volume_duplicated(context, cluster),
            volumes::volume_untagged(context, cluster),
            volumes::volume_unexplained(context, cluster),
            restores::between_volumes(context, cluster),
            deadlines::snapshot_missing(context, cluster),
            retention::retention_wrong(context, cluster),
            snapshot_tags::snapshots_disowned(context, cluster),
            surplus::snapshots_pile_up(context, cluster),
            locks::lock_failed(context, cluster),
            state_store::nodes_cannot_boot(context, cluster),
            state_store::keysets_missing(context, cluster),
            state_store::state_store_unreadable(context, cluster),
            state_store::backup_stores_unsafe(context, cluster),
            state_store::backups_stopped(context, cluster),
            replica::replica_behind(context, cluster),
            etcd::etcd_is_full(cluster),
            etcd::etcd_warning(context, cluster),
            restores::drill_failed(context, cluster),
        );
        findings.extend(found.map(|finding| finding.of_cluster(&cluster.name)));
    }
    findings
}
