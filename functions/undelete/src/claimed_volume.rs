//! Finds the volumes of PersistentVolumeClaims, which Kubernetes may have deleted with the claims.

use std::collections::BTreeMap;
use std::fmt;

use etcd_data::protobuf::{Malformed, PROTOBUF, text};

// Paths in a `runtime.Unknown`. Source: Kubernetes, `staging/src/k8s.io/api/core/v1/generated.proto`.
const CLAIM_VOLUME_NAME: &[u64] = &[2, 2, 3];
const VOLUME_EBS_ID: &[u64] = &[2, 2, 2, 2, 1];
const VOLUME_CSI_HANDLE: &[u64] = &[2, 2, 2, 22, 2];
pub const VOLUME_RECLAIM_POLICY: &[u64] = &[2, 2, 5];

/// The volume of a claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClaimedVolume {
    pub name: String,
    /// The EBS volume's id, or the id of another kind of disk.
    pub disk: String,
    /// What happens to the disk when the claim is deleted: `Delete` or `Retain`.
    pub reclaim_policy: String,
}

impl ClaimedVolume {
    /// Returns `None` if the claim has no volume, or if the volume isn't in the database.
    pub fn find(
        claim: &[u8],
        database: &BTreeMap<Vec<u8>, Vec<u8>>,
    ) -> Result<Option<Self>, Malformed> {
        let name = text(claim, CLAIM_VOLUME_NAME)?;
        let volume = database.get(format!("/registry/persistentvolumes/{name}").as_bytes());
        let Some(volume) = volume.and_then(|volume| volume.strip_prefix(PROTOBUF)) else {
            return Ok(None);
        };
        // Volumes of Kubernetes' former own driver have an id like `aws://eu-west-2a/vol-0a`.
        let ids = [
            text(volume, VOLUME_CSI_HANDLE)?,
            text(volume, VOLUME_EBS_ID)?
                .rsplit('/')
                .next()
                .unwrap_or_default(),
        ];
        let disk = ids.into_iter().find(|id| !id.is_empty());
        Ok(Some(Self {
            name: name.to_owned(),
            disk: disk.unwrap_or(name).to_owned(),
            reclaim_policy: text(volume, VOLUME_RECLAIM_POLICY)?.to_owned(),
        }))
    }

    /// Whether Kubernetes deletes the disk together with the claim.
    pub fn is_deleted_with_claim(&self) -> bool {
        self.reclaim_policy == "Delete"
    }
}

impl fmt::Display for ClaimedVolume {
    fn fmt(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        write!(
            formatter,
            "{}, reclaim policy {}",
            self.disk, self.reclaim_policy
        )?;
        if self.is_deleted_with_claim() {
            formatter.write_str(": deleted with the claim, so the new one will be empty")?;
        }
        Ok(())
    }
}

/// The command that makes the volumes that still exist available to the new claims.
///
/// A claim that is in use would lose its volume. So the patch begins with a test that the claim was deleted.
pub fn release_command<'a>(volumes: impl Iterator<Item = &'a ClaimedVolume>) -> String {
    let kept = volumes.filter(|volume| !volume.is_deleted_with_claim());
    let names: Vec<_> = kept.map(|volume| volume.name.as_str()).collect();
    if names.is_empty() {
        return String::new();
    }
    let patch = [
        r#"{"op":"test","path":"/status/phase","value":"Released"}"#,
        r#"{"op":"remove","path":"/spec/claimRef/uid"}"#,
        r#"{"op":"remove","path":"/spec/claimRef/resourceVersion"}"#,
    ];
    format!(
        "Give the claims their volumes back. This refuses volumes that are in use:\nkubectl patch pv {} --type json -p '[{}]'\n",
        names.join(" "),
        patch.join(",")
    )
}
