//! What is stored of the time by which DLM must have taken the next snapshot of a member.

use etcd_backup_core::dlm::runs::NEXT_RUN_WITHIN;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Deadline {
    /// The time of the member's last completed snapshot. It stays when the deadline has passed.
    pub last: Option<Timestamp>,
    /// When the wait for the next one has begun.
    pub from: Timestamp,
    pub at: Timestamp,
    /// Since when it doesn't run, because the member has no volume or another finding says why DLM takes no snapshots.
    pub paused_at: Option<Timestamp>,
    /// Whether an audit has seen it pass.
    pub is_passed: bool,
    /// Whether an audit has seen that the hourly snapshots have stopped.
    pub has_stopped: bool,
}

impl Deadline {
    pub fn new(last: Option<Timestamp>, from: Timestamp) -> Self {
        Self { last, from, at: from + NEXT_RUN_WITHIN, paused_at: None, is_passed: false, has_stopped: false }
    }

    /// Whether the member lacks a snapshot, even if the deadline doesn't run.
    pub fn is_late(&self, now: Timestamp) -> bool {
        self.is_passed || now >= self.at
    }

    /// Whether a finding says that the member gets no snapshots.
    pub fn is_reported(&self, now: Timestamp) -> bool {
        self.is_late(now) || self.has_stopped || self.paused_at.is_some()
    }

    /// Whether only a change of the policy excuses that the member has no snapshot of this run.
    pub fn is_postponed_beyond(&self, run: Timestamp) -> bool {
        self.last.is_some() && self.from < run && !self.is_passed && self.paused_at.is_none()
    }
}
