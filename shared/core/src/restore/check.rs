//! A check says whether a cluster can be restored. The schedule makes one in its daily run.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::event::Event;
use super::plan::Plan;
use super::problem::Problem;
use super::warning::Warning;
use crate::advice::Advice;
use crate::backup::{Backup, BackupMetadata};
use crate::error::ErrorKind;
use crate::ids::SnapshotId;
use crate::shell::Shell;

/// The outcome of a plan without options, whoever has asked for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    /// The event that makes the same plan.
    pub event: Event,
    pub began_at: Timestamp,
    pub outcome: Result<Plan, Problem>,
}

impl Check {
    /// Whether a restore would have worked. `None` if AWS has failed temporarily, so that the check shows nothing.
    pub fn is_restorable(&self) -> Option<bool> {
        match &self.outcome {
            Ok(_) => Some(self.unusable_key().is_none()),
            Err(problem) => problem.outage().is_none().then_some(false),
        }
    }

    /// Whether it knows what has happened to etcd at this time. If it has passed, only its backup's time counts.
    pub fn covers(&self, time: Timestamp) -> bool {
        match &self.outcome {
            Ok(plan) => plan.backup.at >= time,
            Err(problem) => self.began_at >= time && problem.kind() != ErrorKind::NoBackup,
        }
    }

    /// Why it hasn't passed, in the words of the plan.
    pub fn problem(&self, shell: &Shell) -> Option<Advice> {
        match &self.outcome {
            Ok(_) => self.unusable_key().map(|warning| warning.text(&self.event, shell)),
            Err(problem) => Some(problem.text(&self.event, shell)),
        }
    }

    /// A plan only warns of a KMS key that it may not use, so that a person can still try. A check doesn't pass.
    fn unusable_key(&self) -> Option<&Warning> {
        self.outcome.as_ref().ok()?.warnings.iter().find(|warning| matches!(warning, Warning::KeyUnusable(..)))
    }
}

/// The schedule's work on a cluster: a check, a lock, and sometimes a drill.
///
/// It is recorded apart from the check. Otherwise a person's plan would cancel that day's lock and drill.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DailyRun {
    pub began_at: Timestamp,
    /// When the schedule has last looked whether the check must be repeated.
    #[serde(default)]
    pub reviewed_at: Timestamp,
    /// Whether its check has found no backup.
    pub has_no_backup: bool,
    /// The latest long lock, of this run or an earlier one. Only EC2 knows whether it still exists.
    pub kept: Option<LongLock>,
    /// Why it could not lock a snapshot.
    pub lock_failure: Option<String>,
}

/// The last good snapshot before a loss, which has got a long lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LongLock {
    pub snapshot: SnapshotId,
    /// When it was locked.
    pub at: Timestamp,
}

impl LongLock {
    /// Whether the data in a backup is older than this lock, so that it isn't from before another loss.
    pub fn is_after(&self, backup: &Backup, metadata: &BackupMetadata) -> bool {
        metadata.state_at(backup.at) <= self.at
    }
}
