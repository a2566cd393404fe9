//! What an audit shows about the findings that were sent, and about the end of their incident.

use std::collections::BTreeSet;

use etcd_backup_core::cluster::CLOCK_SKEW_MAX;
use etcd_backup_core::ids::{ClusterName, MAIN};
use etcd_backup_core::state::ClusterState;
use etcd_backup_core::state_store::{BackupStore, Files};
use jiff::Timestamp;

use crate::facts::cluster::AuditedCluster;
use crate::memory::history::{AUDITED_EVERY, End, Evidence, Incident, Reading, Sent};
use crate::model::cause::{Cause, FindingKey};
use crate::model::finding::{Finding, Kind};
use crate::rules::unchecked;
use crate::rules::verdict::Verdict;
use crate::rules::{AGE_ALLOWED, Results};
use crate::track::Context;
use crate::track::sources;

/// The evidence about a cluster, or about the account.
pub struct Audited<'a> {
    context: &'a Context<'a>,
    results: &'a Results,
    name: Option<&'a ClusterName>,
    symptoms: &'a [&'a Finding],
    found: BTreeSet<FindingKey>,
}

impl<'a> Audited<'a> {
    pub fn new(
        context: &'a Context,
        results: &'a Results,
        name: Option<&'a ClusterName>,
        symptoms: &'a [&'a Finding],
    ) -> Self {
        Self { context, results, name, symptoms, found: symptoms.iter().flat_map(|one| one.keys()).collect() }
    }

    fn cluster(&self) -> Option<&'a AuditedCluster<'a>> {
        self.context.clusters.get(self.name?)
    }

    /// Whether a restore has finished since a finding was sent, and something newer than that restore shows it.
    fn has_returned(&self, sent: &Sent) -> bool {
        let Some(restored_at) =
            self.cluster().and_then(|one| came_back_at(one, self.now())).filter(|at| *at > sent.since)
        else {
            return false;
        };
        let mut own = self.symptoms.iter().filter(|finding| finding.keys().contains(&sent.key));
        own.any(|finding| finding.evidence_at.is_none_or(|at| at > restored_at))
    }

    /// Whether a member still waits for a snapshot, even if it has no volume or another finding says why.
    fn is_still_late(&self, key: &FindingKey) -> bool {
        let mut deadlines = self.cluster().into_iter().flat_map(|cluster| &self.context.tracked(cluster).deadlines);
        key.kind == Kind::SnapshotMissing
            && deadlines.any(|(member, deadline)| {
                let is_meant = key.is_at(member) && (member.is_main() || !key.is_critical());
                is_meant && (deadline.is_passed || deadline.has_stopped && !key.is_critical())
            })
    }

    /// Whether the rule of a finding that isn't firing lacks what it needs to say that the fault is gone.
    fn is_unknown(&self, Sent { key, since, .. }: &Sent) -> bool {
        let account = self.context.account;
        if let Some(Cause::Blind(source)) = &key.cause {
            return !sources::is_clear(self.context, &self.name.cloned(), source);
        }
        let lacks_channel = key.kind == Kind::SubscriberMissing && account.channel.read_failure.is_some();
        if lacks_channel || account.ec2_failure().is_some() || account.groups_failure.is_some() {
            return true;
        }
        let lacks_records = account.records_failure.is_some();
        let Some(cluster) = self.cluster() else {
            return if self.name.is_some() { lacks_records } else { account.dlm_failure.is_some() };
        };
        let store = &cluster.state_store;
        let lacks_store = matches!(store.files(), Files::Unknown(Some(_))) || store.errors().any(|it| it.is_transient);
        match key.kind {
            Kind::BackupsStopped => {
                let own = store.backup_stores.iter().filter(|one| key.is_at(&one.etcd_cluster));
                let mut used = own.filter(|one| cluster.health.etcd_clusters().any(|name| *name == one.etcd_cluster));
                let is_silent = |one: &BackupStore| {
                    one.newest_backup(self.now()).is_none_or(|it| it.at + CLOCK_SKEW_MAX * 2 < *since)
                };
                lacks_store || used.any(is_silent)
            }
            Kind::StateStoreUnsafe => lacks_store || lacks_records && matches!(key.cause, Some(Cause::Keyset(_))),
            Kind::NotRestorable if key.cause == Some(Cause::OldData) => {
                cluster.data.good_at < Some(*since - AGE_ALLOWED)
            }
            Kind::NotRestorable => {
                // Until the next check, only a control file shows that etcd was emptied.
                let is_unchecked = cluster.check().is_none_or(|check| check.began_at < *since);
                lacks_store && is_unchecked || matches!(self.results.verdicts[&cluster.name], Verdict::Unknown(_))
            }
            // The rule waits until a gap has ended.
            Kind::RetentionWrong if !key.is_critical() => {
                self.context.tracked(cluster).deadlines.values().any(|it| it.is_reported(self.now()))
            }
            Kind::VolumeMissing => cluster.is_restoring() || matches!(cluster.health.state(), ClusterState::Unknown(_)),
            Kind::RestoreUnfinished | Kind::EtcdWarning | Kind::LockFailed => lacks_records,
            _ => false,
        }
    }
}

impl Evidence for Audited<'_> {
    fn now(&self) -> Timestamp {
        self.context.now
    }

    fn found(&self) -> &BTreeSet<FindingKey> {
        &self.found
    }

    fn reading(&self, sent: &Sent) -> Reading {
        if self.is_still_late(&sent.key) {
            Reading::Firing
        } else if !self.found.contains(&sent.key) {
            if self.is_unknown(sent) { Reading::Unknown } else { Reading::Clear }
        } else if sent.key.is_critical() && self.has_returned(sent) {
            Reading::FiringAgain
        } else {
            Reading::Firing
        }
    }

    fn end_of(&self, incident: &Incident) -> Option<End> {
        let Self { context, results, .. } = *self;
        // A cluster may lack a finding because the account has one that explains it, such as a disabled DLM policy.
        let is_account_ok = !results.has_critical(None) && unchecked::of_account(context).is_empty();
        let Some(name) = self.name else {
            // A lost record may have had any cluster's incident.
            let may_be_open = incident.findings.is_empty() && results.has_any_critical();
            return (is_account_ok && !may_be_open).then_some(End::Resolved);
        };
        let has_critical = self.found.iter().any(FindingKey::is_critical);
        let has_loss = self.found.iter().any(|key| key.is_data_loss);
        match self.cluster() {
            _ if context.account.ec2_failure().is_some() => None,
            _ if context.accepted_at(name) >= Some(incident.since) && !has_loss => Some(End::Accepted),
            Some(cluster) => {
                let is_restorable = results.verdicts[name].is_restorable() == Some(true);
                // A denial can last for ever, so it only keeps the findings open that depend on the state store.
                let has_doubt = !unchecked::of_cluster(context, results, cluster).is_empty()
                    || cluster.state_store.errors().any(|error| error.is_transient);
                (is_account_ok && is_restorable && cluster.is_running() && !has_critical && !has_doubt)
                    .then_some(End::Resolved)
            }
            None if context.off.contains(name) => Some(End::Excluded),
            // An unlisted cluster was deleted days ago, or only a source shows it that couldn't be read.
            None => (!context.account.may_miss_clusters() && !has_critical).then_some(End::Deleted),
        }
    }

    /// After members were removed, only new backups of kops show that etcd has a quorum without them.
    ///
    /// Test: `test_an_outage_is_not_resolved_because_the_spec_shrinks`.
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
            && cluster.etcd.volumes.keys().any(|key| key.is_main() && cluster.health.is_removed(key))
            && cluster.state_store.backup_stores.iter().any(lacks_backup)
    }
}

/// When the last restore of a cluster has finished.
///
/// If the stack doesn't know it, the volumes show it. If those are lost again, kops's last backup does.
fn came_back_at(cluster: &AuditedCluster, now: Timestamp) -> Option<Timestamp> {
    let recorded = cluster.restores.done().filter_map(|restore| restore.done_at()).max();
    let by_volumes = cluster.etcd.restored_at().filter(|_| cluster.is_running());
    let store =
        cluster.state_store.backup_store(&MAIN.into()).filter(|_| cluster.etcd.volumes_of_main().next().is_none());
    let by_kops = store.and_then(|store| store.newest_backup(now)).map(|backup| backup.at).filter(|at| *at <= now);
    recorded.max(by_volumes).max(by_kops)
}
