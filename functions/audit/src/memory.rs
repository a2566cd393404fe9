//! The audit's own records: one for each cluster, and one for the account.

use std::collections::{BTreeMap, BTreeSet};

use etcd_backup_core::ids::{ClusterName, MemberKey};
use etcd_backup_core::ledger::Ledger;
use etcd_backup_core::restore::Record;
use etcd_backup_records::{Records, RecordsError, alerts_key};
use futures::{StreamExt, TryStreamExt, stream};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::bounded::CLUSTERS_AT_ONCE;
use crate::changes::History;
use crate::deadline::Deadline;
use crate::format_1;
use crate::sight::Sight;
use crate::weekly::Past;

/// A cluster, or `None` for the account.
pub type Subject = Option<ClusterName>;

/// What earlier audits have noted of a cluster. The account has no ledger and no deadlines.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Notes {
    pub history: History,
    pub ledger: Ledger,
    pub deadlines: BTreeMap<MemberKey, Deadline>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sights: Vec<Sight>,
    /// The first of the audits in a row that have found members which only etcd has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub only_listed_since: Option<Timestamp>,
    /// For the account: the clusters with an incident. It must get a last message even if their own record is lost.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub with_incident: BTreeSet<ClusterName>,
    /// For the account: the time of the first audit, which follows the deployment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_audit_at: Option<Timestamp>,
    /// For the account: the first of the audits in a row for which the stack had a topic of its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub own_topic_since: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub past_incidents: Vec<Past>,
    /// Whether format 1 had an open `snapshot_missing`. It had no deadlines.
    #[serde(skip)]
    pub awaits_snapshots: bool,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum OfAccount {
    Notes(Notes),
    Format1(format_1::Alerts),
}

#[derive(Debug, Default)]
pub struct Memory {
    /// The notes, and the version of their record. Notes from format 1 have none.
    stored: BTreeMap<Subject, (Notes, String)>,
    /// The notes of a cluster that has none of its own.
    initial: Notes,
    /// Whether the account's record still has format 1.
    is_converted: bool,
    /// Whether the account's record exists, and can't be read.
    is_garbled: bool,
}

impl Memory {
    /// Reads the records of these clusters one by one, if the table can't be scanned.
    pub async fn read_each(
        records: Records<'_>,
        names: Vec<ClusterName>,
    ) -> Result<BTreeMap<ClusterName, Record<Notes>>, RecordsError> {
        let read = |name: ClusterName| async move { Ok((name.clone(), records.alerts(Some(&name)).await?)) };
        stream::iter(names).map(read).buffered(CLUSTERS_AT_ONCE).try_collect().await
    }

    /// Reads the record of the account.
    pub async fn read(records: Records<'_>) -> Result<Self, RecordsError> {
        let Record { mut entries, version, .. } = records.alerts::<OfAccount>(None).await?;
        let mut memory = Self::default();
        match entries.pop() {
            Some(OfAccount::Format1(alerts)) => {
                let (all, initial) = alerts.convert();
                let stored = all.into_iter().map(|(subject, notes)| (subject, (notes, String::new()))).collect();
                memory = Self { stored, initial, is_converted: true, is_garbled: false };
            }
            Some(OfAccount::Notes(notes)) => memory.stored.entry(None).or_default().0 = notes,
            None => memory.is_garbled = !version.is_empty(),
        }
        memory.stored.entry(None).or_default().1 = version;
        Ok(memory)
    }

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

    /// The subjects that may have had an incident which their record no longer shows.
    pub fn lost_incidents(&self) -> BTreeSet<Subject> {
        let lost = self.of(&None).with_incident.iter().cloned().map(Some);
        // An audit that has ended an incident may have failed to save the account's record afterwards.
        let lost = lost.filter(|subject| *self.of(subject) == Notes::default());
        lost.chain(self.is_garbled.then_some(None)).collect()
    }

    /// Whether an audit has recorded the ledger of a cluster.
    pub fn has_ledger(&self, subject: &Subject) -> bool {
        self.stored.get(subject).is_some_and(|(notes, _)| !notes.ledger.books.is_empty())
    }

    /// Saves the account's notes, and those of clusters that have changed. Returns those that could not be saved, with the reason.
    pub async fn save(&self, records: Records<'_>, mut all: BTreeMap<Subject, Notes>) -> Vec<(Subject, RecordsError)> {
        let save = |(subject, mut notes): (Subject, Notes)| async move {
            notes.ledger.shorten_to_fit();
            let version = self.stored.get(&subject).map(|(_, version)| version.clone()).unwrap_or_default();
            if !self.is_converted && subject.is_some() && notes == *self.of(&subject) {
                return None;
            }
            let mut record =
                Record { key: alerts_key(subject.as_ref()), version, leased_until: None, entries: vec![notes] };
            // If another audit has saved meanwhile, its record counts.
            Some((subject, records.save(&mut record).await.err()?))
        };
        let of_account = all.remove_entry(&None);
        let results: Vec<_> = stream::iter(all).map(save).buffer_unordered(CLUSTERS_AT_ONCE).collect().await;
        let mut failures = Vec::from_iter(results.into_iter().flatten());
        // Until each cluster has its own record, only format 1 knows its incident.
        if let Some(of_account) = of_account.filter(|_| failures.is_empty() || !self.is_converted) {
            failures.extend(save(of_account).await);
        }
        failures
    }
}
