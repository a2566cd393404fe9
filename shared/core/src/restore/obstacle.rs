//! The volumes and control-plane nodes that make a restore unsafe.

use serde::{Deserialize, Serialize};

use crate::advice::{Advice, advice};
use crate::cluster::tags::Tags;
use crate::cluster::{WrongTags, create_tags, delete_tags};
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
    /// This old volume has no tag that the function's role knows. It needs these, and may have to lose those for them.
    OutOfReach(VolumeId, Tags, Vec<String>),
}

impl Duplicate {
    pub(super) fn text(&self, shell: &Shell) -> Advice {
        match self {
            Self::Second { id, key, tags, node } => {
                let mut command = delete_tags(shell, [id], tags);
                let mut also = String::new();
                if let Some(node) = node {
                    also = format!(" terminates the control-plane node {node},");
                    command = command.and(shell.terminate([node]));
                }
                advice!(
                    "{id}: a second volume of {key}. This command removes the tags by which the cluster finds it,\
                     {also} and deletes no data:"
                )
                .command(command)
            }
            Self::Mistagged(id, Some(wrong)) => advice!("{id}: {}.", wrong.problem()).and(wrong.next_step(id, shell)),
            Self::Mistagged(id, None) => advice!("{id}: its tags contradict each other."),
        }
    }
}

impl Obstacle {
    pub(super) fn text(&self, shell: &Shell) -> Advice {
        match self {
            Self::NoGroup => "There is no autoscaling group that launches control-plane nodes. Create it with kops, \
                 and try again."
                .into(),
            Self::Protected(id) => {
                let modify = |flag| shell.aws("ec2 modify-instance-attribute").option("--instance-id", id).words(flag);
                // EC2 only changes one attribute in a call.
                advice!(
                    "The control-plane node {id} is protected against termination. Remove its termination protection \
                     and its stop protection:"
                )
                .command(modify("--no-disable-api-termination").and(modify("--no-disable-api-stop")))
            }
            Self::WithoutGroup(id) => advice!(
                "The control-plane node {id} isn't in an autoscaling group, so nothing would replace it. If the \
                 cluster doesn't need it, terminate it:"
            )
            .command(shell.terminate([id])),
            Self::Suspended(group, processes) => advice!(
                "The autoscaling group {} replaces no control-plane nodes, because these processes are suspended: {}. \
                 Resume them:",
                sanitize(group),
                list(processes)
            )
            .command(
                shell
                    .aws("autoscaling resume-processes")
                    .option("--auto-scaling-group-name", group)
                    .list("--scaling-processes", processes),
            ),
            Self::ImageMissing(group, image) => advice!(
                "The autoscaling group {} can't launch a node, because its image {} is no longer available. Give its \
                 instance group another image.",
                sanitize(group),
                sanitize(image)
            ),
            Self::Forbidden => "etcd-backup may not terminate the control-plane nodes. Allow ec2:TerminateInstances, \
                 and try again."
                .into(),
            Self::OutOfReach(id, added, in_the_way) => advice!(
                "The function may not use the old volume {id}, because it has no tag of etcd or of a control plane. \
                 Add this tag{}, and try again:",
                if in_the_way.is_empty() { "" } else { " in the place of one of its 50" }
            )
            .then((!in_the_way.is_empty()).then(|| delete_tags(shell, [id], in_the_way)))
            .command(create_tags(shell, [id], added)),
        }
    }
}
