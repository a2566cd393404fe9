//! The states in which a cluster can be, and their text. [`Health`](crate::health::Health) decides which one it is.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::error::AwsError;
use crate::format::{short_list, utc};
use crate::ids::{MemberKey, VolumeId};
use crate::state_store::Deletion;

/// The state of the etcd cluster `main`, without which there is no Kubernetes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, strum::EnumDiscriminants)]
#[strum_discriminants(name(StateName), derive(Serialize, Deserialize), serde(rename_all = "snake_case"))]
pub enum ClusterState {
    /// Most members have an attached volume with data. EC2 doesn't show whether etcd runs on them.
    InUse {
        volumes: BTreeSet<VolumeId>,
        /// The time of kops's newest backup. kops only makes one while etcd answers with its members.
        backed_up_at: Option<Timestamp>,
    },
    /// Volumes are left, but at least half of the members lack one that etcd can run on.
    NoQuorum(BTreeMap<MemberKey, VolumeFault>),
    /// No volume is left, but control-plane nodes would start on new ones.
    Lost,
    /// Neither a volume nor an autoscaling group of control-plane nodes is left, as after `kops delete cluster`.
    Deleted(Box<Deletion>),
    /// A restore has taken the old volumes away from the control-plane nodes, and hasn't given them the new ones.
    BetweenVolumes {
        /// Whether most old volumes are still attached, so that etcd may run until their nodes are gone.
        are_old_attached: bool,
    },
    Unknown(Uncertainty),
}

/// Why etcd can't run on a member's volume, the mildest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::Display)]
pub enum VolumeFault {
    #[strum(to_string = "has a volume that isn't attached")]
    Detached,
    #[strum(to_string = "has a new volume that is probably blank")]
    Blank,
    #[strum(to_string = "has a failed volume")]
    Failed,
    #[strum(to_string = "has no volume")]
    NoVolume,
}

/// Why the state is unknown.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Uncertainty {
    Aws(AwsError),
    /// A control-plane node has attached this volume, whose tags don't say what it is. etcd may run on it.
    Untagged(VolumeId),
    /// These volumes were created blank. etcd may have filled them, but nothing that would show that was read.
    Unread(BTreeSet<VolumeId>),
}

impl ClusterState {
    /// Its name in responses, such as `no_quorum`.
    pub fn name(&self) -> StateName {
        self.into()
    }

    /// Whether etcd can't work, or stops as soon as its control-plane nodes are replaced.
    pub fn is_down(&self) -> bool {
        matches!(self, Self::NoQuorum(_) | Self::Lost | Self::Deleted(_) | Self::BetweenVolumes { .. })
    }

    /// One or two sentences about "the cluster".
    pub fn text(&self) -> String {
        match self {
            Self::InUse { backed_up_at: None, .. } => "The cluster's etcd volumes are in use.".to_owned(),
            Self::InUse { backed_up_at: Some(at), .. } => {
                format!("The cluster's etcd volumes are in use. kops's last backup is from {}.", utc(*at))
            }
            Self::NoQuorum(down) => format!(
                "The cluster is down, because etcd has lost its quorum: {}.",
                short_list(down.iter().map(|(key, fault)| format!("{key} {fault}")), 5)
            ),
            Self::Lost => "The cluster is down, because all volumes of main are lost.".to_owned(),
            Self::Deleted(deletion) => deletion.text(),
            Self::BetweenVolumes { are_old_attached: true } => "The cluster is between its old volumes and the new \
                ones. It is down from when its control-plane nodes are terminated until a restore is done."
                .to_owned(),
            Self::BetweenVolumes { are_old_attached: false } => {
                "The cluster is down until a restore is done: it is between its old volumes and the new ones."
                    .to_owned()
            }
            Self::Unknown(why) => format!("The state of the cluster is unknown, because {}", why.text()),
        }
    }
}

impl Uncertainty {
    fn text(&self) -> String {
        match self {
            Self::Aws(error) => error.to_string(),
            Self::Untagged(id) => {
                format!("a control-plane node uses the volume {id}, whose tags name no etcd member.")
            }
            Self::Unread(ids) => {
                format!("{} took the place of other volumes, and no backup of them has been read.", short_list(ids, 5))
            }
        }
    }
}
