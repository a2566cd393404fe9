//! Helm's releases. Helm keeps each revision of a release in a Secret, and names the release in each of its objects.

use serde_json::Value;

use super::is_name;
use super::rules::text;
use crate::object::metadata;

/// The name with which Helm 4 applies objects on the server's side.
pub const HELM: &str = "helm";
const SECRETS: &str = "/registry/secrets/";
const REVISION: &str = "sh.helm.release.v1.";

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Release {
    pub namespace: String,
    pub name: String,
    /// The revision that was deployed in the state of the object. `None` if the Secrets don't show it.
    pub deployed: Option<u32>,
    /// Whether the last state of a time span still has it.
    pub is_left: bool,
}

impl Release {
    pub(super) fn of(object: &Value) -> Option<Self> {
        let annotation =
            |name: &str| Some(text(&object["metadata"]["annotations"][name])).filter(|value| is_name(value));
        let (name, namespace) =
            (annotation("meta.helm.sh/release-name")?, annotation("meta.helm.sh/release-namespace")?);
        // The controller copies a Deployment's annotations to its ReplicaSets.
        let is_own = object["metadata"]["ownerReferences"].is_null();
        is_own.then(|| Self { namespace: namespace.to_owned(), name: name.to_owned(), deployed: None, is_left: false })
    }

    /// The number of a revision follows.
    pub(super) fn key_prefix(&self) -> String {
        format!("{SECRETS}{}/{REVISION}{}.v", self.namespace, self.name)
    }
}

pub(super) fn is_revision(key: &[u8]) -> bool {
    let name = key.strip_prefix(SECRETS.as_bytes()).and_then(|rest| rest.rsplit(|byte| *byte == b'/').next());
    name.is_some_and(|name| name.starts_with(REVISION.as_bytes()))
}

pub(super) fn is_deployed(stored: &[u8]) -> bool {
    metadata(stored).is_ok_and(|metadata| metadata["labels"]["status"] == "deployed")
}
