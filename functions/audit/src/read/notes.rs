//! Reads the audit's own records.

use std::collections::BTreeMap;

use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::record::Record;
use etcd_backup_records::{Records, RecordsError};
use futures::{StreamExt, TryStreamExt, stream};
use serde::Deserialize;

use super::bounded::CLUSTERS_AT_ONCE;
use crate::memory::{Memory, Notes, format_1};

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
}
