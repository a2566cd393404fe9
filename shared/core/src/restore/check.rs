//! A check says whether a cluster can be restored. The schedule makes one in its daily run.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::Restore;
use super::event::Event;
use super::plan::Plan;
use super::problem::Problem;
use super::warning::Warning;
use crate::advice::Advice;
use crate::backup::{Backup, BackupError, BackupMetadata, COMPARED_WITHIN, Doubtful};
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
    /// The data that the cluster should have, from this check or an earlier one.
    #[serde(default)]
    pub last_good: Option<LastGood>,
    /// When a check has last accepted another Kubernetes cluster, because nobody had restored the earlier one for a week.
    #[serde(default)]
    pub given_up_at: Option<Timestamp>,
}

/// The last good backup of a cluster, or the data of its last restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastGood {
    pub at: Timestamp,
    pub metadata: BackupMetadata,
    /// Whether a check has ever found another Kubernetes cluster in its place. That cluster's backups stay for a while,
    /// and must not make this one doubtful when it is back.
    pub was_missed: bool,
}

impl LastGood {
    fn new(at: Timestamp, metadata: &BackupMetadata) -> Self {
        Self { at, metadata: metadata.clone(), was_missed: false }
    }

    fn is_other(&self, later: &BackupMetadata) -> bool {
        later.is_other_cluster(&self.metadata)
    }
}

impl Check {
    pub fn new(event: Event, began_at: Timestamp, outcome: Result<Plan, Problem>) -> Self {
        Self { event, began_at, outcome, last_good: None, given_up_at: None }
    }

    /// Works out which data the cluster should have, from the `previous` check and what has happened since.
    ///
    /// `before_loss` is the last backup of an earlier Kubernetes cluster, if the choice of a backup has found one.
    pub fn inherit(&mut self, previous: Option<Self>, before_loss: Option<LastGood>, last_done: Option<&Restore>) {
        if let Some(previous) = previous {
            (self.last_good, self.given_up_at) = (previous.last_good, previous.given_up_at);
        }
        if let Some(before_loss) = before_loss {
            // If the empty etcd was emptied again, the first loss is the one that matters.
            let misses_other = |last: &LastGood| last.was_missed && last.is_other(&before_loss.metadata);
            self.last_good = self.last_good.take().filter(misses_other).or(Some(before_loss));
        }
        // Whoever restores wants that data, whatever was there before. With `copy`, the data is unknown.
        if let Some(Restore { plan, started_at, .. }) = last_done
            && self.last_good.as_ref().is_none_or(|last| last.at < *started_at)
        {
            self.last_good = plan.metadata().map(|metadata| LastGood::new(*started_at, metadata));
        }
    }

    /// Refuses the plan if its backup is of another Kubernetes cluster than `last_good`, for a week.
    ///
    /// The choice of a backup does that too, but only while the earlier backup exists. An emptied etcd would pass as
    /// soon as DLM has deleted it. Test: `test_a_loss_of_data_outlasts_the_last_good_backup`.
    pub fn refuse_other_cluster(&mut self) {
        let Ok(plan) = &self.outcome else { return };
        let Some(newest) = plan.metadata().map(|metadata| LastGood::new(plan.backup.at, metadata)) else { return };
        match &mut self.last_good {
            None => self.last_good = Some(newest),
            // Only a later backup can show a loss. Right after a restore, the newest one is from before it.
            Some(last) if newest.at <= last.at => {}
            Some(last) if !last.is_other(&newest.metadata) => {
                *last = LastGood { was_missed: last.was_missed, ..newest }
            }
            // The revision shows a restore, so etcd wasn't emptied. That restore isn't in our record, as with `--file`.
            Some(last) if newest.metadata.restored_at().is_some() => *last = newest,
            Some(last) if newest.at > last.at + COMPARED_WITHIN => {
                *last = newest;
                self.given_up_at = Some(self.began_at);
            }
            Some(last) => {
                last.was_missed = true;
                let doubtful = Doubtful { backup: plan.backup.clone(), earlier: None, is_rival: false };
                self.outcome = Err(BackupError::Doubtful(doubtful.into()).into());
            }
        }
    }

    /// Whether a restore would have worked. `None` if AWS has failed temporarily, so that the check shows nothing.
    pub fn is_restorable(&self) -> Option<bool> {
        match &self.outcome {
            Ok(_) => Some(self.unusable_key().is_none()),
            Err(problem) => problem.outage().is_none().then_some(false),
        }
    }

    /// Whether the check has seen etcd's state at this time. If it has passed, only its backup's time counts.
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
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DailyRun {
    pub began_at: Timestamp,
    /// When the schedule has last looked whether the check must be repeated.
    #[serde(default)]
    pub reviewed_at: Timestamp,
    /// When the schedule has last seen the control plane switched off. EC2 doesn't show that once it is on again.
    #[serde(default)]
    pub stopped_at: Option<Timestamp>,
    /// Whether the cluster's volumes had the tag `etcd-backup=off`. EC2 doesn't show that once they are deleted.
    #[serde(default)]
    pub is_off: bool,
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
    /// Whether the lock was set after this backup's data was written. Newer data means a new loss.
    pub fn is_newer_than_data(&self, backup: &Backup, metadata: &BackupMetadata) -> bool {
        metadata.state_at(backup.at) <= self.at
    }
}
