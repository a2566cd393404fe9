//! The times that the API server writes into an object. Other times, such as `renewTime`, are by the clocks of nodes.
//!
//! Source: Kubernetes, `apiserver/pkg/registry/rest/meta.go`, `apimachinery/pkg/util/managedfields`.

use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use crate::object::metadata;

/// The times in the metadata of an object, in whole seconds. An object that can't be read has none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stamps {
    /// Its `creationTimestamp`.
    pub created: Option<Timestamp>,
    /// When its deletion began, if it is being deleted.
    pub deleted: Option<Timestamp>,
    /// When each program last set a field, and how the program calls itself. Scaling leaves no time.
    pub managers: Vec<(Option<Timestamp>, String)>,
}

impl Stamps {
    /// Reads them from a stored value.
    pub fn of(stored: &[u8]) -> Self {
        let metadata = metadata(stored).unwrap_or_default();
        let time = |time: &Value| time.as_str()?.parse().ok();
        let manager =
            |entry: &Value| Some((time(&entry["time"]), entry["manager"].as_str()?.to_owned()));
        let entries = metadata["managedFields"].as_array().into_iter().flatten();
        // The `deletionTimestamp` of a pod is the end of its grace period.
        let grace =
            SignedDuration::from_secs(metadata["deletionGracePeriodSeconds"].as_i64().unwrap_or(0));
        Self {
            deleted: time(&metadata["deletionTimestamp"])
                .and_then(|end: Timestamp| end.checked_sub(grace).ok()),
            created: time(&metadata["creationTimestamp"]),
            managers: entries.filter_map(manager).collect(),
        }
    }

    /// The program that has made the change from the previous version, as it calls itself. It may have control codes.
    ///
    /// `None` if the program has only removed fields, or has left the same stamp before.
    pub fn manager_since(self, previous: &Self) -> Option<String> {
        let entries = self.managers.into_iter();
        let new = entries.filter(|entry| !previous.managers.contains(entry));
        new.max().map(|(_, manager)| manager)
    }

    /// The time of the latest change that has left one.
    pub fn changed(&self) -> Option<Timestamp> {
        self.managers.iter().filter_map(|(at, _)| *at).max()
    }
}

/// Whether this is the key of a Lease of a node or of the control plane. These change every few seconds, and users don't
/// write them.
pub fn is_system_lease(key: &[u8]) -> bool {
    key.starts_with(b"/registry/leases/kube-")
}
