//! What is remembered about a cluster's restores, drills, plans and checks.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::ids::{ClusterName, RestoreId};
use crate::plan::Plan;
use crate::problem::Problem;
use crate::restore::{Restore, Stage};

/// How many entries a record keeps.
pub const ENTRIES_MAX: usize = 20;
/// An item in DynamoDB can have 400 KB. The rest is for the latest restore, which grows while it runs.
pub(crate) const BYTES_MAX: usize = 250_000;

/// The latest restores, drills, plans or checks of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record<T> {
    /// Its name in the table: that of the cluster, and for all but restores a slash and what it is about.
    pub key: String,
    /// Changes with each write. A write succeeds only if nobody else has written since.
    pub version: Uuid,
    /// Until then, only the invocation that wrote this may work on the latest entry.
    pub locked_until: Option<Timestamp>,
    /// Oldest first.
    pub entries: Vec<T>,
}

/// A daily check: a plan that nobody carries out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    /// When it began.
    pub began_at: Timestamp,
    /// [`Problem::CheckUnfinished`] until it is over, so that a check that crashes counts as failed.
    pub outcome: Result<Plan, Problem>,
}

impl<T> Default for Record<T> {
    fn default() -> Self {
        Self {
            key: String::new(),
            version: Uuid::nil(),
            locked_until: None,
            entries: Vec::new(),
        }
    }
}

impl<T: Serialize> Record<T> {
    /// The cluster that it is about.
    pub fn cluster(&self) -> ClusterName {
        self.key.split('/').next().unwrap_or_default().into()
    }

    /// The newest entry.
    pub fn latest(&self) -> Option<&T> {
        self.entries.last()
    }

    /// Whether an invocation works on it.
    pub fn is_locked(&self, now: Timestamp) -> bool {
        self.locked_until.is_some_and(|until| now < until)
    }

    /// Adds an entry, and drops the oldest ones if the record gets too large.
    pub fn add(&mut self, entry: T) {
        self.entries.push(entry);
        let bytes = |entries: &[T]| serde_json::to_vec(entries).map_or(0, |json| json.len());
        while self.entries.len() > ENTRIES_MAX
            || self.entries.len() > 1 && bytes(&self.entries) > BYTES_MAX
        {
            self.entries.remove(0);
        }
    }
}

impl Record<Restore> {
    /// The restore with this id.
    pub fn find(&self, id: &RestoreId) -> Option<&Restore> {
        self.entries.iter().find(|restore| restore.id() == id)
    }

    /// The restore that has begun and isn't over. Only the latest one can be unfinished.
    pub fn unfinished(&self) -> Option<&Restore> {
        self.latest().filter(|latest| latest.is_unfinished())
    }

    /// Adds a restore, which replaces an unfinished one.
    pub fn begin(&mut self, restore: Restore, now: Timestamp) {
        if let Some(unfinished) = self.entries.last_mut().filter(|last| last.is_unfinished()) {
            // The lock stays, because an invocation may be in the middle of a step.
            unfinished.begin_stage(Stage::Replaced, now);
        }
        self.add(restore);
    }

    /// Whether the unfinished restore must end, because it has made no progress for two hours.
    pub fn is_idle(&self, now: Timestamp) -> bool {
        !self.is_locked(now) && self.latest().is_some_and(|latest| latest.is_idle(now))
    }

    /// Whether the schedule must work on it: to go on, or to end it.
    pub fn needs_work(&self, now: Timestamp) -> bool {
        self.is_idle(now) || !self.is_locked(now) && self.latest().is_some_and(Restore::is_running)
    }

    /// Whether a restore has begun to replace the masters, and none was done since.
    pub fn is_cluster_down(&self) -> bool {
        let newest_first = self.entries.iter().rev();
        newest_first
            .take_while(|restore| restore.stage != Stage::Done)
            .any(|restore| restore.has_touched_cluster)
    }
}
