//! What an audit shows about the findings that were sent, and about the end of their incident.

use std::collections::BTreeSet;

use etcd_backup_core::ids::MAIN;
use etcd_backup_core::restore::Problem;
use etcd_backup_core::state::ClusterState;
use etcd_backup_core::state_store::BackupStore;
use jiff::Timestamp;

use super::{Results, clearing, missing_evidence};
use crate::facts::cluster::AuditedCluster;
use crate::memory::history::{AUDITED_EVERY, End, Evidence, Incident, Sent, Status};
use crate::model::Subject;
use crate::model::finding::Finding;
use crate::model::key::FindingKey;
use crate::model::source::EC2;
use crate::model::source::Source::{Checks, Nodes, StateStore, Volumes};
use crate::rules::verdict::Verdict;
use crate::track::Context;

/// The evidence about a cluster, or about the account.
pub struct Audited<'a> {
    context: &'a Context<'a>,
    results: &'a Results,
    subject: &'a Subject,
    symptoms: &'a [&'a Finding],
    found: BTreeSet<FindingKey>,
}

impl<'a> Audited<'a> {
    pub fn new(context: &'a Context, results: &'a Results, subject: &'a Subject, symptoms: &'a [&'a Finding]) -> Self {
        Self { context, results, subject, symptoms, found: symptoms.iter().flat_map(|one| one.keys()).collect() }
    }

    fn cluster(&self) -> Option<&'a AuditedCluster<'a>> {
        self.context.clusters.get(self.subject.as_ref()?)
    }

    /// Whether a restore has finished since a finding was sent, and something newer than that restore shows it.
    fn has_returned(&self, sent: &Sent) -> bool {
        let Some(restored_at) =
            self.cluster().and_then(|one| came_back_at(self.context, one)).filter(|at| *at > sent.since)
        else {
            return false;
        };
        let mut own = self.symptoms.iter().filter(|finding| finding.keys().contains(&sent.key));
        own.any(|finding| finding.evidence_at.is_none_or(|at| at > restored_at))
    }

    /// What the audit says about a finding that was sent, if no rule has found it.
    fn unless_found(&self, sent: &Sent) -> Status {
        let context = self.context;
        let is_unknown = match self.cluster() {
            Some(cluster) => sent.key.cause.needs_cluster_back() && !is_back(context, self.results, cluster),
            None => self.subject.is_some() && context.account.may_miss_clusters(),
        };
        let audited = self.cluster().map(|cluster| (cluster, self.results.verdicts[&cluster.name].is_restorable()));
        let status = clearing::status(context, self.subject, audited, sent);
        if is_unknown { status.min(Status::Unknown) } else { status }
    }
}

impl Evidence for Audited<'_> {
    fn now(&self) -> Timestamp {
        self.context.now
    }

    fn found(&self) -> &BTreeSet<FindingKey> {
        &self.found
    }

    fn status(&self, sent: &Sent) -> Status {
        let status = self.unless_found(sent);
        if status == Status::Firing || !self.found.contains(&sent.key) {
            status
        } else if sent.key.is_critical() && self.has_returned(sent) {
            Status::FiringAgain
        } else {
            Status::Firing
        }
    }

    fn end_of(&self, incident: &Incident) -> Option<End> {
        let (context, results) = (self.context, self.results);
        let has_critical = self.found.iter().any(FindingKey::is_critical);
        // The findings of an incident whose record was lost may have been any.
        let is_lost = incident.findings.is_empty();
        let Some(name) = self.subject else {
            let may_be_open = is_lost && (results.has_any_critical() || context.account.may_miss_clusters());
            return (!has_critical && !may_be_open).then_some(End::Resolved);
        };
        let has_loss = self.found.iter().any(FindingKey::is_data_loss);
        match self.cluster() {
            _ if !context.sources.has_all(&None, EC2) => None,
            _ if context.accepted_at(name) >= Some(incident.since) && !has_loss => Some(End::Accepted),
            Some(cluster) => {
                let needs_back = is_lost || incident.findings.values().any(|key| key.cause.needs_cluster_back());
                if needs_back && !has_critical && is_back_unverified(context, cluster) {
                    return Some(End::Unverified);
                }
                // Many rules are silent during a restore.
                let is_over = if needs_back { is_back(context, results, cluster) } else { !cluster.is_restoring() };
                (is_over && !has_critical).then_some(End::Resolved)
            }
            None if context.off.contains(name) => Some(End::Excluded),
            // An unlisted cluster was deleted days ago, or only a source shows it that couldn't be read.
            None => (!context.account.may_miss_clusters() && !has_critical).then_some(End::Deleted),
        }
    }

    /// After members were removed, only new backups of kops show that etcd has a quorum without them.
    fn must_wait(&self, incident: &Incident) -> bool {
        let (Some(cluster), now) = (self.cluster(), self.now()) else {
            return false;
        };
        let lacks_backup = |store: &BackupStore| {
            // With a longer interval, the backups of the other etcd clusters may never coincide with that of `main`.
            let interval = store.backup_interval.filter(|_| !store.etcd_cluster.is_main());
            let age_max = interval.unwrap_or_default().max(AUDITED_EVERY);
            store.newest_backup(now).is_none_or(|backup| now.duration_since(backup.at) > age_max)
        };
        incident.end == Some(End::Resolved)
            && incident.findings.values().any(|key| key.cause.needs_cluster_back())
            && cluster.etcd.volumes.keys().any(|key| key.is_main() && cluster.health.is_removed(key))
            && cluster.state_store.backup_stores.iter().any(lacks_backup)
    }
}

/// Whether a cluster runs and can be restored, and nothing leaves that in doubt.
pub fn is_back(context: &Context, results: &Results, cluster: &AuditedCluster) -> bool {
    // A denial can last for ever, so it only keeps the findings open that need the state store.
    let has_outage = cluster.state_store.errors().any(|error| error.is_transient);
    results.verdicts[&cluster.name] == Verdict::Yes
        && cluster.is_running()
        && context.sources.has_all(&Some(cluster.name.clone()), &[Nodes, Checks])
        && !has_outage
        && missing_evidence::of_members(cluster).is_empty()
        && missing_evidence::of_start(context, cluster).or(missing_evidence::of_restore(cluster)).is_none()
        && missing_evidence::of_quarantine(cluster).is_none()
}

/// Whether a cluster with protokube has all its volumes attached.
fn is_back_unverified(context: &Context, cluster: &AuditedCluster) -> bool {
    cluster.check().is_some_and(|check| check.outcome.as_ref().is_err_and(Problem::is_protokube))
        && context.sources.has_all(&Some(cluster.name.clone()), &[Nodes, StateStore])
        && cluster.is_running()
        && cluster.health.all_members().all(|member| member.fault.is_none())
}

/// When the last restore of a cluster has finished.
///
/// If the stack doesn't know it, the volumes show it. If those are lost again, kops's last backup does.
fn came_back_at(context: &Context, cluster: &AuditedCluster) -> Option<Timestamp> {
    let now = context.now;
    let recorded = cluster.restores.done().filter_map(|restore| restore.done_at()).max();
    let by_volumes = cluster.etcd.restored_at().filter(|_| cluster.is_running());
    let is_gone = matches!(cluster.health.state(), ClusterState::Lost | ClusterState::Deleted(_))
        && context.sources.has_all(&Some(cluster.name.clone()), &[Volumes, Nodes]);
    let store = cluster.state_store.backup_store(&MAIN.into()).filter(|_| is_gone);
    let by_kops = store.and_then(|store| store.newest_backup(now)).map(|backup| backup.at).filter(|at| *at <= now);
    recorded.max(by_volumes).max(by_kops)
}
