//! Brings the notes of earlier audits up to date, because AWS keeps no history. All of this is pure.

mod deadlines;
mod kops_days;
mod ledger;
pub mod runs;
pub mod sources;

use std::collections::BTreeMap;
use std::ops::Deref;

use etcd_backup_core::dlm::ScheduleKind;
use etcd_backup_core::dlm::ledger::Ledger;
use etcd_backup_core::ids::{ClusterName, MemberKey};
use etcd_backup_core::state_store::KopsDays;

use self::ledger::ScheduleRuns;
use self::sources::Sources;
use crate::facts::Facts;
use crate::facts::cluster::AuditedCluster;
use crate::memory::Notes;
use crate::memory::deadline::Deadline;
use crate::model::Subject;

/// Everything that the rules need: the facts, and what follows from them and the stored notes.
#[derive(Debug)]
pub struct Context<'a> {
    facts: Facts<'a>,
    pub sources: Sources,
    tracked: BTreeMap<ClusterName, Tracked>,
}

/// A cluster's ledger, schedules and deadlines after this audit. They are empty without EC2's lists.
#[derive(Debug, Default)]
pub struct Tracked {
    pub ledger: Ledger,
    pub kops_days: Option<KopsDays>,
    pub schedules: BTreeMap<ScheduleKind, ScheduleRuns>,
    pub deadlines: BTreeMap<MemberKey, Deadline>,
}

impl<'a> Deref for Context<'a> {
    type Target = Facts<'a>;

    fn deref(&self) -> &Facts<'a> {
        &self.facts
    }
}

impl<'a> Context<'a> {
    pub fn new(facts: Facts<'a>) -> Self {
        let track = |cluster: &AuditedCluster| {
            let (stored, mut tracked) = (facts.account.memory.of(&Some(cluster.name.clone())), Tracked::default());
            if facts.account.ec2_failure().is_none() {
                (tracked.ledger, tracked.schedules) = ledger::update(&facts, cluster, &stored.ledger);
                tracked.kops_days = kops_days::update(&facts, cluster, stored.kops_days.as_ref());
                tracked.deadlines = deadlines::update(&facts, cluster, &tracked, stored);
            }
            (cluster.name.clone(), tracked)
        };
        Self { tracked: facts.clusters.values().map(track).collect(), sources: Sources::new(&facts), facts }
    }

    /// Of one of [`Facts::clusters`].
    pub fn tracked(&self, cluster: &AuditedCluster) -> &Tracked {
        &self.tracked[&cluster.name]
    }

    /// The stored history of a subject, with the ledger and the deadlines of this audit.
    pub fn notes(&self, subject: &Subject) -> Notes {
        let stored = self.account.memory.of(subject);
        let (history, sources) = (stored.history.clone(), self.sources.known(subject).to_vec());
        if self.account.ec2_failure().is_some() {
            return Notes { sources, ..stored.clone() };
        }
        if let Some(cluster) = subject.as_ref().and_then(|name| self.clusters.get(name)) {
            let (ledger, deadlines) = (self.tracked(cluster).ledger.clone(), self.tracked(cluster).deadlines.clone());
            let has_only_listed = !cluster.only_listed_members().is_empty();
            let only_listed_since = has_only_listed.then(|| stored.only_listed_since.unwrap_or(self.now));
            let kops_days = self.tracked(cluster).kops_days.clone();
            return Notes { history, ledger, kops_days, deadlines, sources, only_listed_since, ..Notes::default() };
        }
        let ledger = subject.as_ref().map(|name| ledger::carry_over(self, name, &stored.ledger));
        let kops_days = subject.as_ref().and_then(|name| kops_days::carry_over(self, name, stored.kops_days.as_ref()));
        Notes { history, sources, ledger: ledger.unwrap_or_default(), kops_days, ..Notes::default() }
    }
}
