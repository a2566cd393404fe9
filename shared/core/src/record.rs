//! What is remembered about a cluster's restores, drills, plans, checks and daily runs.

use jiff::Timestamp;
use serde::Serialize;

use crate::ids::ClusterName;

/// How many entries a record keeps.
pub const ENTRIES_MAX: usize = 20;
/// An item in DynamoDB can have 400 KB. The rest is for the latest restore, which grows while it runs.
const BYTES_MAX: usize = 250_000;

/// The latest restores, drills, plans, check or daily run of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record<T> {
    /// Its name in the table: that of the cluster, and for all but restores a slash and what it is about.
    pub key: String,
    /// Changes with each write. A write is a compare-and-swap on this value.
    pub version: String,
    /// The end of the lease. Until then, only the invocation that wrote the record may work on the latest entry.
    pub leased_until: Option<Timestamp>,
    /// Oldest first.
    pub entries: Vec<T>,
}

impl<T> Default for Record<T> {
    fn default() -> Self {
        Self { key: String::new(), version: String::new(), leased_until: None, entries: Vec::new() }
    }
}

impl<T: Serialize> Record<T> {
    pub fn cluster(&self) -> ClusterName {
        self.key.split('/').next().unwrap_or_default().into()
    }

    pub fn latest(&self) -> Option<&T> {
        self.entries.last()
    }

    /// Whether an invocation works on it.
    pub fn is_leased(&self, now: Timestamp) -> bool {
        self.leased_until.is_some_and(|until| now < until)
    }

    /// Adds an entry, and drops the oldest ones if the record gets too large.
    pub fn add(&mut self, entry: T) {
        self.entries.push(entry);
        while self.entries.len() > ENTRIES_MAX || self.entries.len() > 1 && !fits(&self.entries) {
            self.entries.remove(0);
        }
    }
}

/// Whether a record has room for this.
pub fn fits(entries: &impl Serialize) -> bool {
    serde_json::to_vec(entries).is_ok_and(|json| json.len() <= BYTES_MAX)
}
