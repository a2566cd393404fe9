//! The event of the function `restore`. The record of each restore has the event that asked for it.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::bail;
use crate::corrections::shell_quoted;
use crate::error::{Error, read_event};
use crate::ids::{BackupId, ClusterName, RestoreId};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    /// Show the backups.
    List,
    /// Show what a restore would do.
    Plan,
    #[default]
    Restore,
    /// Show the progress of a restore.
    Status,
    /// Take a snapshot of each etcd volume.
    Backup,
}

impl Action {
    /// The command that does this without any option.
    pub fn command(self, cluster: &ClusterName) -> String {
        Event::new(self, cluster).command()
    }
}

/// An event, as a person writes it. Its fields are documented in docs/reference.md.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Event {
    pub cluster: ClusterName,
    #[serde(default, skip_serializing_if = "is_default")]
    pub action: Action,
    /// The newest backup that was taken at or before this time, instead of the newest of all.
    #[serde(default, skip_serializing_if = "is_default")]
    pub at: Option<Timestamp>,
    /// This backup, or the state that the restore with this id has replaced.
    #[serde(default, skip_serializing_if = "is_default")]
    pub backup: Option<BackupId>,
    /// Whether to copy the volumes as they are, instead of writing the data.
    #[serde(default, skip_serializing_if = "is_default")]
    pub copy: bool,
    /// The availability zones of members, by member name.
    #[serde(default, skip_serializing_if = "is_default")]
    pub zones: BTreeMap<String, String>,
    /// The KMS key for the new volumes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub kms_key_id: Option<String>,
    /// The plan to carry out, or the restore to go on with or to show.
    #[serde(default, skip_serializing_if = "is_default")]
    pub restore_id: Option<RestoreId>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Event {
    /// Reads an event, and checks that its fields can be combined.
    pub fn read(event: &Value) -> Result<Self, Error> {
        let event: Self = read_event(event)?;
        if event.backup.is_some() && event.at.is_some() {
            bail!(
                InvalidEvent,
                "backup can't be combined with at, because it names a single backup"
            );
        }
        if event.copy && event.backup.is_some() && event.named_restore().is_none() {
            bail!(
                InvalidEvent,
                "copy needs a snapshot of every member. To copy the volumes that a restore has replaced, write its id in the \
                 field backup. Otherwise use at instead of backup"
            );
        }
        match &event.restore_id {
            Some(_) if event.action == Action::Plan => {
                bail!(
                    InvalidEvent,
                    "plan can't be combined with restore_id, because each plan gets a new id"
                )
            }
            Some(id) if event != Self::with_id(event.action, &event.cluster, id) => bail!(
                InvalidEvent,
                "restore_id can only be combined with action. The plan or restore already has its other options"
            ),
            _ => Ok(event),
        }
    }

    /// The restore whose id is in the field `backup`.
    pub fn named_restore(&self) -> Option<RestoreId> {
        let id = self.backup.as_ref()?.as_str();
        id.starts_with("r-").then(|| id.into())
    }

    /// An event without options.
    pub fn new(action: Action, cluster: &ClusterName) -> Self {
        Self {
            cluster: cluster.clone(),
            action,
            ..Self::default()
        }
    }

    /// An event about an existing plan or restore.
    pub fn with_id(action: Action, cluster: &ClusterName, id: &RestoreId) -> Self {
        Self {
            restore_id: Some(id.clone()),
            ..Self::new(action, cluster)
        }
    }

    /// The event that only plans what this one asks for.
    pub fn as_plan(&self) -> Self {
        Self {
            action: Action::Plan,
            ..self.clone()
        }
    }

    /// The event that asks for the same with exactly this backup.
    pub fn with_backup(&self, id: &BackupId) -> Self {
        Self {
            backup: Some(id.clone()),
            at: None,
            ..self.clone()
        }
    }

    /// Whether it asks for the newest backup, and not for a certain one.
    pub fn wants_newest(&self) -> bool {
        self.at.is_none() && self.backup.is_none()
    }

    /// The command that sends the event, for messages. The documentation defines `invoke`.
    pub fn command(&self) -> String {
        let json = serde_json::to_string(self).unwrap_or_default();
        format!("invoke restore {}", shell_quoted(&json))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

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
        insta::assert_snapshot!(error(json!({"masters": "replace"})), @"masters: unknown field `masters`, expected one of `cluster`, `action`, `at`, `backup`, `copy`, `zones`, `kms_key_id`, `restore_id`");
        insta::assert_snapshot!(error(json!({"action": "undo"})), @"action: unknown variant `undo`, expected one of `list`, `plan`, `restore`, `status`, `backup`");
        insta::assert_snapshot!(error(json!({"cluster": "*"})), @"cluster: expected the cluster's name, for example k8s.mycompany.tld");
        insta::assert_snapshot!(error(json!({"backup": "snap-1", "at": at})), @"backup can't be combined with at, because it names a single backup");
        insta::assert_snapshot!(error(json!({"backup": "snap-1", "copy": true})), @"copy needs a snapshot of every member. To copy the volumes that a restore has replaced, write its id in the field backup. Otherwise use at instead of backup");
        insta::assert_snapshot!(error(json!({"action": "plan", "restore_id": "r-1"})), @"plan can't be combined with restore_id, because each plan gets a new id");
        insta::assert_snapshot!(error(json!({"restore_id": "r-1", "at": at})), @"restore_id can only be combined with action. The plan or restore already has its other options");
    }

    #[test]
    fn a_command_can_be_pasted() {
        let event = Event {
            backup: Some("snap-1".into()),
            ..Event::new(Action::Plan, &"k8s".into())
        };
        insta::assert_snapshot!(event.command(), @r#"invoke restore '{"cluster":"k8s","action":"plan","backup":"snap-1"}'"#);
    }
}
