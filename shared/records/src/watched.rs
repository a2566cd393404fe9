//! The clusters whose records the schedule reads each minute, because somebody may be changing them.
//!
//! One item has an attribute for each, so that a single call adds one.

use std::collections::BTreeMap;

use etcd_backup_aws::dynamodb;
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::settings::RecordsPlace;
use jiff::Timestamp;

use crate::{Records, RecordsError};

const WATCHED: &str = "/watched";
/// Without it, a cluster could have the name of the table's key.
const PREFIX: char = '/';

impl Records<'_> {
    /// Until when each cluster is watched. That may be in the past.
    pub async fn watched(self) -> Result<BTreeMap<ClusterName, Timestamp>, RecordsError> {
        let item = self.get(WATCHED).await?.unwrap_or_default();
        let read = |(name, until): (&String, &String)| Some((name.strip_prefix(PREFIX)?.into(), until.parse().ok()?));
        Ok(item.iter().filter_map(read).collect())
    }

    pub async fn watch(self, cluster: &ClusterName, until: Timestamp) -> Result<(), RecordsError> {
        self.change_watched(Some((format!("{PREFIX}{cluster}"), until.to_string())), &[]).await
    }

    pub async fn unwatch(self, clusters: impl Iterator<Item = &ClusterName>) -> Result<(), RecordsError> {
        self.change_watched(None, &Vec::from_iter(clusters.map(|cluster| format!("{PREFIX}{cluster}")))).await
    }

    async fn change_watched(self, set: Option<(String, String)>, removed: &[String]) -> Result<(), RecordsError> {
        if let Some(RecordsPlace::Table(table)) = self.place {
            dynamodb::update(self.aws, table, WATCHED, set, removed).await?;
        }
        Ok(())
    }
}
