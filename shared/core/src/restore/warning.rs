//! Warnings: what people should know about a plan or a restore, although it can continue.

use std::collections::BTreeSet;

use itertools::Itertools;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::event::Event;
use super::step::Leftovers;
use crate::backup::{BackupWarning, Unusable};
use crate::cluster::tags::cluster_tag_specification;
use crate::error::AwsError;
use crate::format::{list, sanitize};
use crate::ids::{EtcdClusterName, MemberKey, RestoreId, VolumeId};
use crate::shell::{Shell, ShellCommand};
use crate::state_store::StateStoreWarning;

/// Something that people should know. [`Warning::text`] says what each one means.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Warning {
    Backup(BackupWarning),
    StateStore(StateStoreWarning),
    BeforeUpgrade { kubernetes: Option<Versions>, etcd: Option<Versions> },
    NewerThanSpec { kubernetes: Option<Versions>, etcd: Option<Versions> },
    Discarded(Box<Event>),
    // A cluster that was deleted and created again
    NoEncryptionConfig(Vec<String>),
    NewKeys,
    OlderCopies,
    // Copies of volumes
    Copies,
    CopiesNotGood(Unusable),
    NoCopy(Vec<MemberKey>),
    // The members
    NoNode(Vec<MemberKey>),
    MoreNodes(Vec<SmolStr>),
    NoCapacity(String),
    UnknownEtcdCluster(EtcdClusterName),
    EncryptionDiffers(Vec<MemberKey>),
    KeyUnusable(String, AwsError),
    ImageUnchecked(AwsError),
    DlmUnread(AwsError),
    TakesOver(RestoreId),
    // During a restore
    NoRollback(VolumeId, AwsError),
    NotAttached(MemberKey, String),
    NoBackupByKops(BTreeSet<EtcdClusterName>),
    OtherData,
    NotDeleted(Leftovers, Option<AwsError>),
}

/// A version that has changed since the backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versions {
    pub in_backup: String,
    pub in_spec: String,
}

impl Warning {
    /// The warning for people. `event` has the options of the plan. Commands are on lines of their own.
    pub fn text(&self, event: &Event, shell: &Shell) -> String {
        let cluster = &event.cluster;
        let kops_update = ShellCommand::kops_update(&event.cluster);
        let scaling_activities = shell.scaling_activities();
        match self {
            Self::Backup(warning) => warning.text(&event.request(shell)),
            Self::StateStore(warning) => warning.text(shell),
            Self::BeforeUpgrade { kubernetes, etcd } => {
                format!(
                    "The cluster was upgraded since the backup: {}. To go back to the old version, keep this order. \
                     Otherwise etcd loses its revision, and all nodes must be replaced.\nFirst, set the old \
                     version:\n{}\nThen apply it with the same version of kops, and without a rolling \
                     update:\n{kops_update}\nThen restore this backup:\n{}\nLast, replace the nodes that were already \
                     upgraded:\n{}",
                    differences(kubernetes.as_ref(), etcd.as_ref()),
                    ShellCommand::new("kops edit cluster").option("--name", cluster),
                    event.command(shell),
                    ShellCommand::new("kops rolling-update cluster").option("--name", cluster).words("--yes"),
                )
            }
            Self::NewerThanSpec { kubernetes, etcd } => format!(
                "The backup is from a newer version than the control-plane nodes will start: {}. To undo an upgrade, \
                 choose a backup from before it:\n{}\nIf the cluster should run the newer version, set that before you \
                 restore:\n{}\nThen apply it, without a rolling update:\n{kops_update}",
                differences(kubernetes.as_ref(), etcd.as_ref()),
                shell.etcd_backup("list", cluster),
                ShellCommand::new("kops edit cluster").option("--name", cluster),
            ),
            Self::Discarded(earlier) => format!(
                "The last restore has discarded this data, and there is no good backup since. To restore the same data \
                 as then:\n{}",
                earlier.command(shell)
            ),
            Self::NoEncryptionConfig(names) => format!(
                "The backup has Secrets or other objects that are encrypted with the key {}, but kops's spec has no \
                 encryptionConfig. Without that key, the API server never gets ready, although etcd is healthy. Give \
                 kops the old configuration, and then restore:\n{}",
                list(names),
                ShellCommand::new("kops create secret encryptionconfig")
                    .option("--name", cluster)
                    .words("-f encryptionconfig.yaml --force")
                    .and(ShellCommand::new("kops edit cluster").option("--name", cluster))
                    .words("--set spec.encryptionConfig=true")
                    .and(kops_update)
            ),
            Self::NewKeys => "The cluster was probably created again: its volumes and all its private keys are newer \
                 than the backup. Unless you have imported the old keys, it has a new CA. Then, after the restore:\n\
                 - Hand out new kubeconfigs, client certificates and tokens, and replace nodes that have survived.\n\
                 - Update each caBundle that has the old CA.\n\
                 - Delete the ConfigMap that still trusts the old CAs:\n\
                 kubectl delete configmap extension-apiserver-authentication --namespace kube-system\n\
                 - Renew each Secret that has a service account's token. Set NAMESPACE and NAME for it:\n\
                 kubectl patch secret --namespace \"$NAMESPACE\" \"$NAME\" -p '{\"data\":{\"token\":null}}'"
                .to_owned(),
            Self::OlderCopies => format!(
                "There are copies of snapshots from before this cluster's own, and a plan only takes a copy if you name \
                 it. If the cluster was created anew, its old data is in those. To see them:\n{}",
                shell.etcd_backup("list", cluster)
            ),
            Self::Copies => "The volumes are copied as they are. A member whose copy is older than the others may \
                 never become healthy. Afterwards, every node must be replaced, because it ignores changes."
                .to_owned(),
            Self::CopiesNotGood(unusable) => {
                format!("These snapshots aren't good. To copy older ones, name an earlier time:\n{unusable}")
            }
            Self::NoCopy(keys) => format!("There is no snapshot of {}, so etcd starts without them.", list(keys)),
            Self::NoNode(keys) => format!(
                "No autoscaling group launches a control-plane node for {}, so etcd starts without them.",
                list(keys)
            ),
            Self::MoreNodes(names) => format!(
                "Only the etcd members {} are known, but there are more control-plane nodes. To add members after the \
                 restore:\n{kops_update}",
                list(names)
            ),
            Self::NoCapacity(group) => format!(
                "The autoscaling group {} has a desired capacity of 0, so it launches no control-plane node. Raise \
                 it:\n{}",
                sanitize(group),
                shell
                    .aws("autoscaling update-auto-scaling-group")
                    .option("--auto-scaling-group-name", group)
                    .words("--min-size 1 --max-size 1 --desired-capacity 1")
            ),
            Self::UnknownEtcdCluster(name) => {
                format!("The etcd cluster {name} keeps its volumes, because it is unknown how kops sets it up.")
            }
            Self::EncryptionDiffers(keys) => format!(
                "The new volumes of {} aren't encrypted as kops's spec says, so kops update cluster would fail. After \
                 the restore, correct encryptedVolume and kmsKeyId of these etcd members:\n{}",
                list(keys),
                ShellCommand::new("kops edit cluster").option("--name", cluster)
            ),
            Self::KeyUnusable(_, error) if error.is_about_key() => format!(
                "This restore will fail, because the new volumes get a KMS key that doesn't work: {error}\n{}",
                other_key(event, shell)
            ),
            Self::KeyUnusable(key, error) => format!(
                "This restore will probably fail, because the new volumes get the KMS key {}: {error}\nCheck that its \
                 policy and IAM allow the caller to use it. With a stack, name it in the parameter KmsKeyArns.\n{}",
                sanitize(key),
                other_key(event, shell)
            ),
            Self::ImageUnchecked(error) => {
                format!(
                    "It is unknown whether the image (AMI) of the control-plane nodes still exists, because {error}"
                )
            }
            Self::DlmUnread(error) => format!(
                "The DLM policies can't be read, because {error}\nSo the new volumes may get a tag that stops DLM. \
                 Check that after the restore:\n{}",
                shell.audit(Some(cluster))
            ),
            Self::TakesOver(id) => {
                format!("The restore {id} is unfinished. This plan replaces it, and takes over its volumes.")
            }
            Self::NoRollback(volume, error) => format!(
                "There is no snapshot of the old volume {volume}, because {error}\nTo go back to its data, take one, \
                 and restore that:\n{}",
                shell
                    .aws("ec2 create-snapshot")
                    .option("--volume-id", volume)
                    .option("--tag-specifications", cluster_tag_specification(cluster))
            ),
            Self::NotAttached(key, zone) => format!(
                "No control-plane node has attached the volume of {key} in {zone}. Find out why its autoscaling group \
                 doesn't launch one:\n{scaling_activities}{}",
                if key.is_main() {
                    String::new()
                } else {
                    format!("\nIf the cluster has no etcd cluster {}, delete that volume instead.", key.etcd_cluster)
                }
            ),
            Self::NoBackupByKops(names) => format!(
                "It could not be confirmed that etcd is healthy, because kops has made no backup of {} in 10 minutes. If \
                 kubectl works, the control-plane nodes may lack the permission to write to S3. If it doesn't, check \
                 that new control-plane nodes are running, and read /var/log/etcd.log on one of them. This shows \
                 whether AWS could launch them:\n{scaling_activities}",
                list(names)
            ),
            Self::OtherData => format!(
                "etcd doesn't have the restored data: kops's new backup of main doesn't have the new revision. \
                 etcd-manager has probably emptied or overwritten it. Read /var/log/etcd.log on a control-plane node, \
                 and check the state store:\n{}",
                shell.audit(Some(cluster))
            ),
            Self::NotDeleted(Leftovers { volumes, snapshots }, error) => {
                let volumes = volumes.iter().map(|id| shell.aws("ec2 delete-volume").option("--volume-id", id));
                let snapshots = snapshots.iter().map(|id| shell.aws("ec2 delete-snapshot").option("--snapshot-id", id));
                format!(
                    "Not everything that was created could be deleted{}\nIt costs money, and has the cluster's \
                     Secrets. Delete it:\n{}",
                    error.as_ref().map_or(".".to_owned(), |error| format!(", because {error}")),
                    volumes.chain(snapshots).join("\n")
                )
            }
        }
    }
}

fn differences(kubernetes: Option<&Versions>, etcd: Option<&Versions>) -> String {
    let difference = |(name, versions): (&str, Option<&Versions>)| {
        let Versions { in_backup, in_spec } = versions?;
        Some(format!("the backup has {name} {in_backup}, but kops's spec has {in_spec}"))
    };
    [("Kubernetes", kubernetes), ("etcd", etcd)].into_iter().filter_map(difference).join("; ")
}

/// Offers the same plan with another KMS key.
pub(super) fn other_key(event: &Event, shell: &Shell) -> String {
    let with_key = Event { kms_key_id: Some("alias/aws/ebs".to_owned()), ..event.clone() };
    format!(
        "If the old KMS key is gone, or unencrypted volumes are forbidden, name a key:\n{}",
        with_key.command(shell)
    )
}
