//! A check says whether a cluster can be restored. The schedule makes one in its daily run.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::plan::Plan;
use super::problem::Problem;
use super::warning::Warning;
use crate::advice::Advice;
use crate::backup::BackupError;
use crate::error::ErrorKind;
use crate::event::Event;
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

    /// Whether the check would have noticed a change of etcd's data at this time.
    ///
    /// A check that has passed must have chosen data from then or later, and one that has found a doubtful backup must
    /// have read one from then or later. Any other must have begun then or later, and have found a backup at all.
    pub fn covers(&self, time: Timestamp) -> bool {
        match &self.outcome {
            Ok(plan) => plan.metadata().map_or(plan.backup.at, |data| plan.backup.served_until(data)) >= time,
            Err(Problem::Backup(BackupError::Doubtful(doubt))) => doubt.backup.at >= time,
            Err(problem) => self.began_at >= time && problem.kind() != ErrorKind::NoBackup,
        }
    }

    /// Whether both checks have found that a restore would fail, for the same kind of cause.
    pub fn fails_like(&self, other: &Self) -> bool {
        let cause = |check: &Self| {
            let refusal = check.outcome.as_ref().err();
            let operation = refusal.and_then(Problem::aws_error).map(|error| error.operation.clone());
            (check.is_restorable(), refusal.map(Problem::kind), operation)
        };
        self.is_restorable() == Some(false) && cause(self) == cause(other)
    }

    /// Why the check hasn't passed, in the words of the plan.
    pub fn failure_text(&self, shell: &Shell) -> Option<Advice> {
        match &self.outcome {
            Ok(_) => self.unusable_key().map(|warning| warning.text(&self.event, shell)),
            Err(problem) => Some(problem.text(&self.event, shell)),
        }
    }

    /// The warning about lost keysets or data. The audit sees those itself, so [`Self::is_restorable`] ignores them.
    pub fn loss(&self) -> Option<&Warning> {
        let is_loss = |warning: &&Warning| matches!(warning, Warning::KeysetsMissing(_) | Warning::Emptied(_));
        self.outcome.as_ref().ok()?.warnings.iter().find(is_loss)
    }

    /// A plan only warns of a KMS key that it may not use, so that a person can still try. A check doesn't pass.
    fn unusable_key(&self) -> Option<&Warning> {
        self.outcome.as_ref().ok()?.warnings.iter().find(|warning| matches!(warning, Warning::KeyUnusable(..)))
    }
}
