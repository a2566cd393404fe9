//! How a person asks for a backup.

use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

use crate::advice::Advice;
use crate::format::to_the_second;
use crate::ids::{BackupId, ClusterName};
use crate::shell::{Shell, ShellCommand};

/// A person's clock may be this much ahead of ours.
const AHEAD_MAX: SignedDuration = SignedDuration::from_mins(1);

/// Checks the time whose state a person asks for.
///
/// East of UTC, the local time of an accident is in the future. It would choose the newest backup, which has the
/// accident.
///
/// # Errors
///
/// If it is over a minute after `now`.
pub fn check_not_future(at: Timestamp, now: Timestamp) -> Result<Timestamp, String> {
    if at <= now + AHEAD_MAX {
        return Ok(at);
    }
    Err(format!(
        "{} is in the future: it is now {}. For a local time, write it with your offset, like 2026-11-22T08:02:11+01:00",
        to_the_second(at),
        to_the_second(now)
    ))
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Selector {
    /// The good one with the newest data.
    Latest,
    /// The state at this time (point-in-time recovery), or else the newest good backup from before it.
    At(Timestamp),
    Id(BackupId),
}

impl Selector {
    /// The selector for the options `at` and `backup`, which exclude each other.
    pub fn new(at: Option<Timestamp>, backup: Option<BackupId>) -> Self {
        backup.map(Self::Id).or(at.map(Self::At)).unwrap_or(Self::Latest)
    }

    pub fn at(&self) -> Option<Timestamp> {
        match self {
            Self::At(at) => Some(*at),
            _ => None,
        }
    }

    pub fn id(&self) -> Option<&BackupId> {
        match self {
            Self::Id(id) => Some(id),
            _ => None,
        }
    }
}

/// What a person has asked for, so that a message can offer the same command with another backup.
#[derive(Clone, Debug)]
pub struct Request<'a> {
    pub cluster: &'a ClusterName,
    pub selector: Selector,
    /// The command without the selector, and without the options that `shell` adds: `etcd-backup get CLUSTER pods`.
    pub command: ShellCommand,
    /// The event for the function restore that does the same, if there is one. It has no selector either.
    pub event: Option<Value>,
    pub shell: &'a Shell,
}

impl Request<'_> {
    /// The same command again.
    pub fn again(&self) -> Advice {
        let command =
            self.command.clone().optional("--at", self.selector.at()).optional("--backup", self.selector.id());
        let mut event = self.event.clone();
        match (&mut event, &self.selector) {
            (Some(event), Selector::At(at)) => event["at"] = json!(at),
            (Some(event), Selector::Id(id)) => event["backup"] = json!(id),
            _ => {}
        }
        self.shell.offer(command, event.map(|event| ("restore", event)))
    }

    /// The same command for exactly this backup.
    pub fn with_backup(&self, id: &BackupId) -> Advice {
        Self { selector: Selector::Id(id.clone()), ..self.clone() }.again()
    }
}
