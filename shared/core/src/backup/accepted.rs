//! The record of the Kubernetes cluster whose data a name should have.
//!
//! An etcd that was emptied and a cluster that was rebuilt on purpose look the same: the name has another Kubernetes
//! cluster. Only a person can tell them apart. So the first cluster is remembered until a person chooses another one,
//! as SSH does with host keys.

use std::collections::BTreeSet;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::BackupMetadata;

/// The accepted Kubernetes cluster of a name. The first check, a finished restore or `accept` has chosen it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Accepted {
    /// A backup of another cluster is doubtful if it was taken after this time, and otherwise history.
    pub since: Timestamp,
    /// The cluster's latest known data. `None` from an accepted deletion until the first check of a new cluster.
    pub data: Option<BackupMetadata>,
    /// When the cluster had that data.
    pub data_seen_at: Timestamp,
    /// Whether `since` is the time of an accepted deletion. Then all earlier backups are history.
    pub starts_afresh: bool,
    /// The member ids of each etcd that was found to have another cluster, although a UID was encrypted.
    pub foreign_member_ids: BTreeSet<u64>,
    /// When a person has run `accept`. `None` if a check or a restore has chosen the cluster.
    pub by_person_at: Option<Timestamp>,
    /// The ARN of that person, as the caller has reported it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub person: Option<String>,
    /// Whether this stands for a record that can't be read. Only `accept` or a finished restore may replace that.
    #[serde(skip)]
    pub is_unreadable: bool,
}

impl Accepted {
    /// Accepts the cluster that had this data at this time.
    pub fn new(since: Timestamp, data: &BackupMetadata) -> Self {
        Self { since, data: Some(data.clone()), data_seen_at: since, ..Self::default() }
    }

    /// Accepts that the cluster was deleted, and that a new one with its name has nothing to do with it.
    pub fn deletion(now: Timestamp) -> Self {
        Self { since: now, starts_afresh: true, by_person_at: Some(now), ..Self::default() }
    }

    pub fn unreadable() -> Self {
        Self { is_unreadable: true, ..Self::default() }
    }

    /// The time of the accepted deletion, if that is the latest choice.
    pub fn deleted_at(&self) -> Option<Timestamp> {
        self.starts_afresh.then_some(self.since)
    }

    /// Whether data belongs to another Kubernetes cluster than the accepted one.
    pub fn is_foreign(&self, data: &BackupMetadata) -> bool {
        let Some(own) = &self.data else { return false };
        if data.can_compare_uid(own) || data.is_same_etcd(own) {
            return data.is_other_cluster(own);
        }
        // If a UID is encrypted, `is_other_cluster` is an estimate from the revision and the number of keys.
        data.is_other_cluster(own) || data.member_ids.iter().any(|id| self.foreign_member_ids.contains(id))
    }

    /// Notes newer data of the accepted cluster, because the estimate for encrypted data needs present figures.
    pub fn refresh(&mut self, at: Timestamp, data: &BackupMetadata) {
        if at > self.data_seen_at {
            (self.data, self.data_seen_at) = (Some(data.clone()), at);
        }
    }

    /// Notes that an etcd has another cluster. The estimate for encrypted data would forget that as the etcd grows.
    pub fn add_foreign(&mut self, data: &BackupMetadata) {
        if self.data.as_ref().is_some_and(|own| !data.can_compare_uid(own)) {
            self.foreign_member_ids.extend(&data.member_ids);
        }
    }

    /// Keeps what the record before this one knew about other clusters.
    pub fn replacing(mut self, earlier: Option<Self>) -> Self {
        self.foreign_member_ids.extend(earlier.into_iter().flat_map(|earlier| earlier.foreign_member_ids));
        self.foreign_member_ids.retain(|id| self.data.as_ref().is_none_or(|own| !own.member_ids.contains(id)));
        self
    }

    /// Whether this has a later choice than another record, or the same choice with data that is no older.
    pub fn supersedes(&self, other: &Self) -> bool {
        (self.since, self.data_seen_at) >= (other.since, other.data_seen_at)
    }
}
