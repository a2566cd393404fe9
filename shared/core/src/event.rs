//! The event of the function `restore`. Each plan has the event that asked for it.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use strum::IntoStaticStr;

use crate::advice::Advice;
use crate::backup::{Request, Selector};
use crate::error::{Error, ErrorKind, read_event};
use crate::ids::{BackupId, ClusterName, RestoreId};
use crate::shell::{Shell, ShellCommand};

/// What an event asks for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoStaticStr)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Action {
    /// Show the backups.
    List,
    /// Show what a restore would do.
    Plan,
    /// Find out whether a restore would work, and record that for the audit.
    Check,
    /// With `restore_id`, apply that plan or resume that restore. Without it, make a plan, and apply it if the
    /// cluster is lost and no newer backup is unread. Only an event without an action may leave the id out.
    #[default]
    Restore,
    /// Show the progress of a restore.
    Status,
    /// End a restore.
    Cancel,
    /// Restore, but stop and delete everything before the cluster would be touched.
    Drill,
    /// Take a snapshot of each etcd volume.
    Backup,
    /// Say that the cluster was rebuilt or deleted on purpose.
    Accept,
}

/// An event, as a person writes it. Its fields are documented in docs/reference/events.md.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Event {
    pub cluster: ClusterName,
    #[serde(default)]
    pub action: Action,
    /// The state at this time, instead of the newest backup.
    #[serde(default, skip_serializing_if = "is_default")]
    pub at: Option<Timestamp>,
    /// This backup, or the state that the restore with this id has replaced.
    #[serde(default, skip_serializing_if = "is_default")]
    pub backup: Option<BackupId>,
    /// The absolute path of a file with the data. Only the command handles such an event.
    #[serde(default, skip_serializing_if = "is_default")]
    pub file: Option<String>,
    /// Whether to copy the volumes as they are, instead of writing the data.
    #[serde(default, skip_serializing_if = "is_default")]
    pub copy: bool,
    /// The availability zones of members, by member name.
    #[serde(default, skip_serializing_if = "is_default")]
    pub zones: BTreeMap<String, String>,
    /// The KMS key for the new volumes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub kms_key_id: Option<String>,
    /// The plan to apply, or the restore to resume or to show.
    #[serde(default, skip_serializing_if = "is_default")]
    pub restore_id: Option<RestoreId>,
    /// Whether the text of `list` has all backups.
    #[serde(default, skip_serializing_if = "is_default")]
    pub all: bool,
    /// Whether `accept` only shows what it would accept.
    #[serde(default, skip_serializing_if = "is_default")]
    pub dry_run: bool,
    /// What an earlier `accept` has shown. Without it, or if the cluster has changed since, nothing is accepted.
    #[serde(default, skip_serializing_if = "is_default")]
    pub shown: Option<String>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Event {
    /// Reads an event, and checks that its fields can be combined.
    ///
    /// # Errors
    ///
    /// `InvalidEvent`, which names the field.
    pub fn read(json: &Value) -> Result<Self, Error> {
        let event: Self = read_event(json)?;
        match event.conflict(json.get("action").is_some()) {
            Some(message) => Err(Error::new(ErrorKind::InvalidEvent, message)),
            None => Ok(event),
        }
    }

    /// Why the fields can't be combined. `has_action` is false if the action is only the default.
    fn conflict(&self, has_action: bool) -> Option<&'static str> {
        use Action::*;
        let has_id = self.restore_id.is_some();
        let has_options = !self.options().is_empty();
        let takes_id = has_action && matches!(self.action, Restore | Status | Cancel);
        Some(if self.backup.is_some() && self.at.is_some() {
            "backup can't be combined with at, because it names a single backup"
        } else if matches!(self.backup, Some(BackupId::File(_))) {
            "backup: expected the id of a backup or of a restore, not a path"
        } else if self.copy && self.backup.is_some() && self.named_restore().is_none() {
            "copy needs a snapshot of every member. To copy the volumes that a restore has replaced, write its id in \
             the field backup. Otherwise use at instead of backup"
        } else if self.all && self.action != List {
            "all needs the action list"
        } else if (self.dry_run || self.shown.is_some()) && self.action != Accept {
            "dry_run and shown need the action accept. To see what a restore would do, use the action plan"
        } else if has_id && !takes_id {
            "restore_id needs the action restore, status or cancel"
        } else if has_id && has_options {
            "restore_id can only be combined with action. The plan or restore already has its other options"
        } else if has_options && matches!(self.action, Status | Cancel | List | Backup | Check | Accept) {
            "at, backup, copy, zones and kms_key_id are options of a plan, so this action doesn't take them"
        } else if !has_id && has_action && self.action == Restore {
            "the action restore needs a restore_id. Make a plan with the action plan, and name its id"
        } else {
            return None;
        })
    }

    /// The fields that choose the backup and the new volumes, if they are set.
    pub fn options(&self) -> Map<String, Value> {
        let mut fields = json!(self).as_object().cloned().unwrap_or_default();
        fields
            .retain(|name, _| !["cluster", "action", "restore_id", "all", "dry_run", "shown"].contains(&name.as_str()));
        fields
    }

    /// The restore whose id is in the field `backup`.
    pub fn named_restore(&self) -> Option<&RestoreId> {
        match &self.backup {
            Some(BackupId::Restore(id)) => Some(id),
            _ => None,
        }
    }

    /// An event without options.
    pub fn new(action: Action, cluster: &ClusterName) -> Self {
        Self { cluster: cluster.clone(), action, ..Self::default() }
    }

    /// An event about an existing plan or restore.
    pub fn with_id(action: Action, cluster: &ClusterName, id: &RestoreId) -> Self {
        Self { restore_id: Some(id.clone()), ..Self::new(action, cluster) }
    }

    /// The event that only plans what this one asks for.
    pub fn as_plan(&self) -> Self {
        Self { action: Action::Plan, dry_run: false, shown: None, ..self.clone() }
    }

    pub fn selector(&self) -> Selector {
        Selector::new(self.at, self.backup.clone())
    }

    /// What messages about backups need to offer a plan with the same options.
    pub fn request<'a>(&'a self, shell: &'a Shell) -> Request<'a> {
        let plan = Self { at: None, backup: None, copy: false, restore_id: None, ..self.as_plan() };
        Request {
            cluster: &self.cluster,
            selector: self.selector(),
            command: plan.words(),
            event: Some(json!(plan)),
            shell,
        }
    }

    /// The command that does what this event asks for, and this event. Only the command asks before it restores.
    pub fn command(&self, shell: &Shell) -> Advice {
        shell.offer(self.words(), [("restore", json!(self))])
    }

    #[deny(unused_variables, reason = "a command without one of the fields would do something else")]
    fn words(&self) -> ShellCommand {
        let Self { cluster, action, at, backup, file, copy, zones, kms_key_id, restore_id, all, dry_run, shown: _ } =
            self.clone();
        let name = match action {
            Action::Plan => "restore",
            Action::Check => "audit",
            action => action.into(),
        };
        let mut command = ShellCommand::new("etcd-backup").words(name).arg(cluster);
        for (member, zone) in zones {
            command = command.option("--zone", format!("{member}={zone}"));
        }
        command
            .optional("--at", at)
            .optional("--backup", backup)
            .optional("--file", file)
            .flag("--copy", copy)
            .optional("--kms-key", kms_key_id)
            .optional("--id", restore_id)
            .flag("--all", all)
            .flag("--dry-run", dry_run || action == Action::Plan)
    }

    /// Whether it asks for the newest backup, and not for a certain one.
    pub fn wants_newest(&self) -> bool {
        self.at.is_none() && self.backup.is_none() && self.file.is_none()
    }
}

impl Shell {
    /// The command that shows the plan for the newest backup, and changes nothing.
    pub fn plan(&self, cluster: &ClusterName) -> Advice {
        Event::new(Action::Plan, cluster).command(self)
    }

    /// The command that resumes a restore. It doesn't ask again, so never offer it for one that may not have begun.
    pub fn resume(&self, cluster: &ClusterName, id: &RestoreId) -> Advice {
        let event = Event::with_id(Action::Restore, cluster, id);
        self.offer(event.words().words("--yes"), [("restore", json!(event))])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_offers_its_own_event_again() {
        let shell = Shell { has_events: true, ..Shell::new("z1".to_owned()) };
        let event = Event::read(&json!({"action": "plan", "cluster": "k8s", "at": "2026-11-22T00:00:00Z"})).unwrap();
        insta::assert_snapshot!(event.request(&shell).again(), @r#"
        etcd-backup restore k8s --dry-run --at 2026-11-22T00:00:00Z --region z1
        Or invoke etcd-backup-restore with {"action":"plan","at":"2026-11-22T00:00:00Z","cluster":"k8s"}
        "#);
    }

    #[test]
    fn a_wrong_event_is_explained() {
        let error = |fields: Value| {
            let mut event = json!({"cluster": "k8s"});
            for (name, value) in fields.as_object().unwrap() {
                event[name] = value.clone();
            }
            Event::read(&event).unwrap_err().to_string()
        };
        let at = "2026-11-22T00:00:00Z";
        insta::assert_snapshot!(error(json!({"control_plane_nodes": "replace"})), @"control_plane_nodes: unknown field `control_plane_nodes`, expected one of `cluster`, `action`, `at`, `backup`, `file`, `copy`, `zones`, `kms_key_id`, `restore_id`, `all`, `dry_run`, `shown`");
        insta::assert_snapshot!(error(json!({"action": "undo"})), @"action: unknown variant `undo`, expected one of `list`, `plan`, `check`, `restore`, `status`, `cancel`, `drill`, `backup`, `accept`");
        insta::assert_snapshot!(error(json!({"cluster": "*"})), @"cluster: expected the cluster's name, for example k8s.mycompany.tld");
        insta::assert_snapshot!(error(json!({"backup": "snap-1", "at": at})), @"backup can't be combined with at, because it names a single backup");
        insta::assert_snapshot!(error(json!({"backup": "snap-1", "copy": true})), @"copy needs a snapshot of every member. To copy the volumes that a restore has replaced, write its id in the field backup. Otherwise use at instead of backup");
        insta::assert_snapshot!(error(json!({"action": "plan", "restore_id": "r-1"})), @"restore_id needs the action restore, status or cancel");
        insta::assert_snapshot!(error(json!({"restore_id": "r-1"})), @"restore_id needs the action restore, status or cancel");
        insta::assert_snapshot!(error(json!({"action": "restore"})), @"the action restore needs a restore_id. Make a plan with the action plan, and name its id");
        insta::assert_snapshot!(error(json!({"action": "status", "restore_id": "r-1", "at": at})), @"restore_id can only be combined with action. The plan or restore already has its other options");
    }
}
