//! The volumes and control-plane nodes that make a restore unsafe.

use serde::{Deserialize, Serialize};

use crate::cluster::{WrongTags, delete_tags};
use crate::format::{list, sanitize};
use crate::ids::{InstanceId, MemberKey, VolumeId};
use crate::shell::Shell;

/// A volume that control-plane nodes would find beside those of the restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Duplicate {
    /// It is a second volume of a member.
    Second {
        id: VolumeId,
        key: MemberKey,
        /// The keys of the tags by which the cluster finds it.
        tags: Vec<String>,
        /// The control-plane node that has attached it.
        node: Option<InstanceId>,
    },
    /// Its tags are wrong, or it belongs to another cluster.
    Mistagged(VolumeId, Option<WrongTags>),
}

/// A reason why control-plane nodes wouldn't be replaced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Obstacle {
    /// No autoscaling group launches control-plane nodes.
    NoGroup,
    /// This control-plane node is protected against termination.
    Protected(InstanceId),
    /// This control-plane node isn't in an autoscaling group.
    WithoutGroup(InstanceId),
    /// This autoscaling group has these processes suspended.
    Suspended(String, Vec<String>),
    /// This autoscaling group launches this image, which is deregistered or disabled.
    ImageMissing(String, String),
    /// The caller may not terminate the control-plane nodes.
    Forbidden,
}

impl Duplicate {
    pub(super) fn text(&self, shell: &Shell) -> String {
        match self {
            Self::Second { id, key, tags, node } => {
                let mut command = delete_tags(shell, [id], tags);
                let mut also = String::new();
                if let Some(node) = node {
                    also = format!(" terminates the control-plane node {node},");
                    command = command.and(shell.terminate([node]));
                }
                format!(
                    "{id}: a second volume of {key}. This command removes the tags by which the cluster finds it,\
                     {also} and deletes no data:\n{command}"
                )
            }
            Self::Mistagged(id, Some(wrong)) => format!("{id}: {}. {}", wrong.problem(), wrong.next_step(id, shell)),
            Self::Mistagged(id, None) => format!("{id}: its tags contradict each other."),
        }
    }
}

impl Obstacle {
    pub(super) fn text(&self, shell: &Shell) -> String {
        match self {
            Self::NoGroup => "There is no autoscaling group that launches control-plane nodes. Create it with kops, \
                 and try again."
                .to_owned(),
            Self::Protected(id) => format!(
                "The control-plane node {id} is protected against termination. Remove the protection:\n{}",
                shell
                    .aws("ec2 modify-instance-attribute")
                    .option("--instance-id", id)
                    .words("--no-disable-api-termination")
            ),
            Self::WithoutGroup(id) => format!(
                "The control-plane node {id} isn't in an autoscaling group, so nothing would replace it. If the \
                 cluster doesn't need it, terminate it:\n{}",
                shell.terminate([id])
            ),
            Self::Suspended(group, processes) => format!(
                "The autoscaling group {} replaces no control-plane nodes, because these processes are suspended: {}. \
                 Resume them:\n{}",
                sanitize(group),
                list(processes),
                shell
                    .aws("autoscaling resume-processes")
                    .option("--auto-scaling-group-name", group)
                    .list("--scaling-processes", processes)
            ),
            Self::ImageMissing(group, image) => format!(
                "The autoscaling group {} can't launch a node, because its image {} is no longer available. Give its \
                 instance group another image.",
                sanitize(group),
                sanitize(image)
            ),
            Self::Forbidden => "etcd-backup may not terminate the control-plane nodes. Allow ec2:TerminateInstances, \
                 and try again."
                .to_owned(),
        }
    }
}
