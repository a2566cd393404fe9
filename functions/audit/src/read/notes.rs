//! Reads and saves the audit's own records.

use std::collections::BTreeMap;

use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::record::Record;
use etcd_backup_records::{Records, RecordsError, alerts_key};
use futures::{StreamExt, TryStreamExt, stream};
use serde::Deserialize;

use super::bounded::CLUSTERS_AT_ONCE;
use crate::memory::{Memory, Notes, format_1};
use crate::model::Subject;

#[derive(Deserialize)]
#[serde(untagged)]
enum OfAccount {
    Notes(Box<Notes>),
    Format1(format_1::Alerts),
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
            Some(OfAccount::Notes(notes)) => memory.stored.entry(None).or_default().0 = *notes,
            None => memory.is_garbled = !version.is_empty(),
        }
        memory.stored.entry(None).or_default().1 = version;
        Ok(memory)
    }

    /// Saves the account's notes, and those of clusters that have changed. Returns those that could not be saved, with the reason.
    pub async fn save(&self, records: Records<'_>, mut all: BTreeMap<Subject, Notes>) -> Vec<(Subject, RecordsError)> {
        let save = |(subject, mut notes): (Subject, Notes)| async move {
            notes.ledger.shorten_to_fit();
            let version = self.stored.get(&subject).map_or_default(|(_, version)| version.clone());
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
