//! What is left after `kops delete cluster`, and the first step to bring the cluster back.
//!
//! kops deletes the volumes, the autoscaling groups and the cluster's folder in the state store, but no snapshot.

use serde::{Deserialize, Serialize};

use super::s3_prefix::S3Prefix;
use crate::advice::{Advice, advice};
use crate::error::AwsError;
use crate::ids::ClusterName;
use crate::shell::Shell;

/// A cluster's folder in the state store that has no private keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostFiles {
    pub folder: S3Prefix,
    /// Only false if its bucket is known to keep no versions.
    pub may_have_versions: bool,
    /// Where kops's spec has the private keys, if that isn't the usual place.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keys_folder: Option<S3Prefix>,
}

/// What is left of a cluster that has neither a volume of `main` nor an autoscaling group of control-plane nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deletion {
    pub files: Files,
    /// Whether there is a backup that a plan would take by itself, good or not.
    pub has_backup: bool,
}

/// Whether the state store still has a cluster's private keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Files {
    Present,
    Lost(LostFiles),
    /// The state store can't be read. `None` if no state store is set.
    Unknown(Option<AwsError>),
    /// kops's spec has the cluster in this other Region, so nothing shows that it was deleted.
    OtherRegion(String),
}

impl LostFiles {
    /// How to get the files back.
    pub fn next_step(&self) -> String {
        let bucket = &self.keys_folder.as_ref().unwrap_or(&self.folder).bucket;
        if self.may_have_versions {
            format!(
                "Bring the files back from the versions in the bucket {bucket}. Don't run kops create first, because it \
                 would make new keys."
            )
        } else {
            format!("The bucket {bucket} keeps no versions. Unless you have a copy, kops must create the files again.")
        }
    }
}

impl Deletion {
    /// The Region in which the cluster is instead.
    pub fn other_region(&self) -> Option<&str> {
        match &self.files {
            Files::OtherRegion(region) => Some(region),
            _ => None,
        }
    }

    /// Sentences about "the cluster".
    pub fn text(&self) -> String {
        let files = match &self.files {
            Files::OtherRegion(region) => return format!("The cluster is in {region}, according to kops's spec."),
            Files::Present => "Its files are in the state store.".to_owned(),
            Files::Lost(lost) => format!("Its private keys aren't in {}.", lost.folder),
            Files::Unknown(None) => "Its files weren't looked for, because no state store is set.".to_owned(),
            Files::Unknown(Some(error)) => format!("Its files in the state store weren't checked, because {error}"),
        };
        format!(
            "The cluster was deleted, unless it is in another account or Region: here it has no volume of main, and no \
             autoscaling group of control-plane nodes. {files}"
        )
    }

    /// The first step that brings the cluster back. The topic `deleted-cluster` has all of them.
    pub fn next_step(&self, cluster: &ClusterName, shell: &Shell) -> Advice {
        match &self.files {
            Files::OtherRegion(region) => in_other_region(cluster, region, shell, |there| there.audit(Some(cluster))),
            Files::Lost(lost) if lost.may_have_versions => lost.next_step().into(),
            _ if !self.has_backup => advice!("First find a backup, because a plan won't find a backup by itself:")
                .command(shell.etcd_backup("list", cluster)),
            Files::Lost(lost) => lost.next_step().into(),
            Files::Present => "Before a restore, kops must create its autoscaling groups again.".into(),
            Files::Unknown(_) => "First find out whether the state store still has its files.".into(),
        }
    }
}

/// Says where a cluster is, with a command for that Region.
pub fn in_other_region(
    cluster: &ClusterName,
    region: &str,
    shell: &Shell,
    command: impl FnOnce(&Shell) -> Advice,
) -> Advice {
    // An event names no Region, and there may be no stack.
    let there = Shell { region: region.to_owned(), has_events: false, ..shell.clone() };
    advice!("{cluster} is in {region}, not in {}. Try again there:", shell.region).command(command(&there))
}
