//! The audit's own records: one for each cluster, one for the account, and the journal.

pub mod deadline;
pub mod format_1;
pub mod history;
pub mod journal;
pub mod source;

use std::collections::{BTreeMap, BTreeSet};

use etcd_backup_core::dlm::ledger::Ledger;
use etcd_backup_core::ids::{ClusterName, MemberKey};
use etcd_backup_core::record::Record;
use etcd_backup_core::state_store::KopsDays;
use etcd_backup_records::alerts_key;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::memory::deadline::Deadline;
use crate::memory::history::{History, Past};
use crate::memory::source::KnownSource;
use crate::model::Subject;

/// What earlier audits have noted of a cluster. The account has no ledger and no deadlines.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Notes {
    pub history: History,
    pub ledger: Ledger,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kops_days: Option<KopsDays>,
    pub deadlines: BTreeMap<MemberKey, Deadline>,
    #[serde(rename = "sights", default, skip_serializing_if = "Vec::is_empty")]
    pub sources: Vec<KnownSource>,
    /// The first of the audits in a row that have found members which only etcd has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub only_listed_since: Option<Timestamp>,
    /// For the account: the clusters with an incident. It must get a last message even if their own record is lost.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub with_incident: BTreeSet<ClusterName>,
    /// For the account: the time of the first audit, which follows the deployment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_audit_at: Option<Timestamp>,
    /// For the account: the time of the latest audit of every 15 minutes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_audit_at: Option<Timestamp>,
    /// For the account: the first of the audits in a row for which the stack had a topic of its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub own_topic_since: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub past_incidents: Vec<Past>,
    /// What the function restore needs to know of the history. Earlier formats lack it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub has_alert_about_command: Option<bool>,
    /// Whether format 1 had an open `snapshot_missing`. It had no deadlines.
    #[serde(skip)]
    pub awaits_snapshots: bool,
}

#[derive(Debug, Default)]
pub struct Memory {
    /// The notes, and the version of their record. Notes from format 1 have none.
    pub stored: BTreeMap<Subject, (Notes, String)>,
    /// The notes of a cluster that has none of its own.
    pub initial: Notes,
    /// Whether the account's record still has format 1.
    pub is_converted: bool,
    /// Whether the account's record exists, and can't be read.
    pub is_garbled: bool,
}

impl Memory {
    pub fn with_clusters(mut self, clusters: BTreeMap<ClusterName, Record<Notes>>) -> Self {
        for (name, Record { mut entries, version, .. }) in clusters.into_iter().filter(|(_, it)| !it.version.is_empty())
        {
            self.stored.insert(Some(name), (entries.pop().unwrap_or_default(), version));
        }
        self
    }

    pub fn all(&self) -> impl Iterator<Item = (&Subject, &Notes)> {
        self.stored.iter().map(|(subject, (notes, _))| (subject, notes))
    }

    pub fn of(&self, subject: &Subject) -> &Notes {
        self.stored.get(subject).map_or(&self.initial, |(notes, _)| notes)
    }

    /// The record to save with these notes. `None` for a cluster whose notes haven't changed.
    pub fn record_for(&self, subject: &Subject, mut notes: Notes) -> Option<Record<Notes>> {
        notes.ledger.shorten_to_fit();
        let version = self.stored.get(subject).map_or_default(|(_, version)| version.clone());
        let has_news = self.is_converted || subject.is_none() || notes != *self.of(subject);
        has_news.then(|| Record {
            key: alerts_key(subject.as_ref()),
            version,
            leased_until: None,
            entries: vec![notes],
        })
    }

    /// The subjects that may have had an incident which their record no longer shows.
    pub fn lost_incidents(&self) -> BTreeSet<Subject> {
        let lost = self.of(&None).with_incident.iter().cloned().map(Some);
        // An audit that has ended an incident may have failed to save the account's record afterwards.
        let lost = lost.filter(|subject| *self.of(subject) == Notes::default());
        lost.chain(self.is_garbled.then_some(None)).collect()
    }

    /// Whether an audit has recorded the ledger of a cluster.
    pub fn has_ledger(&self, subject: &Subject) -> bool {
        self.stored.get(subject).is_some_and(|(notes, _)| !notes.ledger.logs.is_empty())
    }
}
