//! Wrong tags of etcd volumes, and the commands that correct them.

use std::collections::BTreeSet;
use std::fmt::Display;

use itertools::Itertools;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::ec2::Attachment;
use super::tags::{
    CLUSTER, CLUSTER_OWNED, ETCD, Membership, NAME, ROLE_CONTROL_PLANE, ROLE_MASTER, Tags, UnclearTags, owner,
    parse_members, volume_name,
};
use crate::advice::{Advice, advice};
use crate::format::sanitize;
use crate::ids::VolumeId;
use crate::shell::{Shell, ShellCommand};

/// The wrong and missing tags by which control-plane nodes and kops find a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WrongTags {
    /// It is unclear which member the volume belongs to, for this reason.
    Unclear(UnclearTags),
    /// It is clear what the tags should be.
    Correctable {
        /// The right values of the tags that are wrong or missing.
        right: Tags,
        /// The values that those tags have now.
        actual: Tags,
        /// The keys of the tags that must be deleted.
        foreign: Vec<String>,
    },
}

impl WrongTags {
    /// Finds the wrong tags of a volume. `None` if all are right.
    ///
    /// `others` has the tags of the cluster's other etcd volumes. They show whether a role or the tag `owned` is
    /// missing, because old versions of kops don't write all of those. So do the tags that it had `earlier`.
    pub fn find(tags: &Tags, others: Vec<&Tags>, earlier: &Tags) -> Option<Self> {
        let Some((right, foreign)) = corrections(tags, others, earlier) else {
            return Membership::of(tags)?.err().map(Self::Unclear);
        };
        let mut actual = tags.clone();
        actual.retain(|key, _| right.contains_key(key));
        let foreign = foreign.into_iter().map(str::to_owned).collect_vec();
        (!right.is_empty() || !foreign.is_empty()).then_some(Self::Correctable { right, actual, foreign })
    }

    /// The keys of the wrong tags, each with its value in `tags`. There are none if it is unclear which are wrong.
    pub fn values(&self, tags: &Tags) -> Vec<(String, Option<String>)> {
        let Self::Correctable { right, foreign, .. } = self else { return Vec::new() };
        let wrong = right.keys().map(|key| (key.clone(), tags.get(key).cloned()));
        wrong.chain(foreign.iter().map(|key| (key.clone(), None))).collect()
    }

    /// Names the tags.
    pub fn problem(&self) -> String {
        let (right, actual, foreign) = match self {
            Self::Unclear(reason) => return reason.to_string(),
            Self::Correctable { right, actual, foreign } => (right, actual, foreign),
        };
        let wrong = right.iter().map(|(key, right)| {
            let wrong = actual.get(key).map(|wrong| sanitize(wrong));
            let right = sanitize(right);
            match wrong {
                Some(wrong) => format!("the tag {key} is \"{wrong}\" instead of \"{right}\""),
                None => format!("the tag {key} is missing"),
            }
        });
        let unwanted = foreign.iter().map(|key| format!("the tag {} must not be there", sanitize(key)));
        wrong.chain(unwanted).join(", and ")
    }

    /// What to do. Its command corrects these tags and no others.
    pub fn next_step(&self, id: &VolumeId, shell: &Shell) -> Advice {
        let Self::Correctable { right, foreign, .. } = self else {
            return advice!("Correct the tags of {id}. Compare them with those of the other etcd volumes.");
        };
        let create = (!right.is_empty()).then(|| create_tags(shell, [id], right));
        let delete = (!foreign.is_empty()).then(|| delete_tags(shell, [id], foreign));
        advice!("Correct the volume's tags:").commands(create.into_iter().chain(delete).reduce(ShellCommand::and))
    }
}

/// The right values of tags that are wrong or missing, and the keys of tags that must be deleted.
///
/// `None` if it is unclear which member the volume belongs to.
fn corrections<'a>(tags: &'a Tags, mut peers: Vec<&Tags>, earlier: &Tags) -> Option<(Tags, Vec<&'a str>)> {
    let (cluster, key) = owner(tags)?;
    let owned = format!("{CLUSTER_OWNED}{cluster}");
    let etcd = format!("{ETCD}{}", key.etcd_cluster);

    // The peers are the other members of its etcd cluster. If it has none, the other etcd clusters' volumes count.
    if peers.iter().any(|peer| peer.contains_key(&etcd)) {
        peers.retain(|peer| peer.contains_key(&etcd));
    }
    let mut right = Tags::new();
    for (key, value) in [(owned.as_str(), "owned"), (ROLE_MASTER, "1"), (ROLE_CONTROL_PLANE, "1")] {
        let peers_have_it = !peers.is_empty() && peers.iter().all(|peer| peer.contains_key(key));
        if tags.contains_key(key) || peers_have_it || earlier.contains_key(key) {
            right.insert(key.to_owned(), value.to_owned());
        }
    }
    right.insert(CLUSTER.to_owned(), cluster.to_string());
    right.insert(NAME.to_owned(), volume_name(&cluster, &key));
    let value = tags.get(&etcd).and_then(|value| parse_members(value));
    if value.is_none_or(|(member, _)| member != key.member) {
        let of_peers =
            peers.iter().filter_map(|peer| parse_members(peer.get(&etcd)?)).flat_map(|(_, all_members)| all_members);
        let all_members: BTreeSet<&str> = of_peers.chain([key.member.as_str()]).collect();
        let all_members = Vec::from_iter(all_members).join(",");
        right.insert(etcd.clone(), format!("{}/{all_members}", key.member));
    }
    right.retain(|key, value| tags.get(key) != Some(value));

    let is_foreign = |(key, value): &(&String, &String)| {
        key.starts_with(ETCD) && **key != etcd || key.starts_with(CLUSTER_OWNED) && **key != owned && *value == "owned"
    };
    let foreign = tags.iter().filter(is_foreign);
    Some((right, foreign.map(|(key, _)| key.as_str()).collect()))
}

/// The command that adds tags to volumes or snapshots.
pub fn create_tags(shell: &Shell, resources: impl IntoIterator<Item: Display>, tags: &Tags) -> ShellCommand {
    let tags = tags.iter().map(|(key, value)| json!({"Key": key, "Value": value}));
    shell.aws("ec2 create-tags").list("--resources", resources).option("--tags", Value::from_iter(tags))
}

pub fn delete_tags(shell: &Shell, volumes: impl IntoIterator<Item: Display>, keys: &[String]) -> ShellCommand {
    let tags = keys.iter().map(|key| json!({"Key": key}));
    shell.aws("ec2 delete-tags").list("--resources", volumes).option("--tags", Value::from_iter(tags))
}

/// The command that keeps EC2 from deleting a volume together with its instance.
pub fn keep_volume(shell: &Shell, attachment: &Attachment) -> ShellCommand {
    let mapping = json!([{"DeviceName": attachment.device, "Ebs": {"DeleteOnTermination": false}}]);
    shell
        .aws("ec2 modify-instance-attribute")
        .option("--instance-id", &attachment.instance)
        .option("--block-device-mappings", mapping)
}

#[cfg(test)]
mod tests {
    use super::*;

    const RIGHT: &str = "KubernetesCluster=x kubernetes.io/cluster/x=owned k8s.io/etcd/main=a/a,b \
                         k8s.io/role/master=1 Name=a.etcd-main.x";
    const OTHER: &str = "KubernetesCluster=x kubernetes.io/cluster/x=owned k8s.io/etcd/main=b/a,b \
                         k8s.io/role/master=1 Name=b.etcd-main.x";

    fn tags(text: &str) -> Tags {
        text.split(' ')
            .filter_map(|tag| tag.split_once('='))
            .map(|(key, value)| (key.to_owned(), value.replace('_', " ")))
            .collect()
    }

    /// What `corrections` finds after this change of the right tags.
    fn found(change: &str, is_alone: bool) -> String {
        let mut changed = tags(RIGHT);
        if let Some(key) = change.strip_prefix('-') {
            changed.remove(key);
        } else {
            changed.extend(tags(change));
        }
        let other = tags(OTHER);
        let others = if is_alone { vec![] } else { vec![&other] };
        let Some((right, foreign)) = corrections(&changed, others, &Tags::new()) else {
            return "unclear".to_owned();
        };
        let right = right.iter().map(|(key, value)| format!("{key}={value}"));
        let foreign = foreign.iter().map(|key| format!("-{key}"));
        right.chain(foreign).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn only_the_wrong_tag_is_corrected() {
        for (change, expected) in [
            ("", ""),
            ("team=platform", ""),
            ("-Name", "Name=a.etcd-main.x"),
            ("Name=a.etcd-main.x_", "Name=a.etcd-main.x"),
            ("-KubernetesCluster", "KubernetesCluster=x"),
            ("KubernetesCluster=x_", "KubernetesCluster=x"),
            ("KubernetesCluster=y", "KubernetesCluster=x"),
            ("-kubernetes.io/cluster/x", "kubernetes.io/cluster/x=owned"),
            ("kubernetes.io/cluster/y=owned", "-kubernetes.io/cluster/y"),
            ("kubernetes.io/cluster/y=shared", ""),
            ("-k8s.io/role/master", "k8s.io/role/master=1"),
            ("k8s.io/etcd/main=a", "k8s.io/etcd/main=a/a,b"),
            ("k8s.io/etcd/main=b/a,b", "k8s.io/etcd/main=a/a,b"),
            ("k8s.io/etcd/main=a Name=", "Name=a.etcd-main.x k8s.io/etcd/main=a/a,b"),
            // The other volumes don't know this member yet.
            ("k8s.io/etcd/main=c Name=c.etcd-main.x", "k8s.io/etcd/main=c/a,b,c"),
            ("k8s.io/etcd/events=a/a,b", "-k8s.io/etcd/events"),
        ] {
            assert_eq!(found(change, false), expected, "{change}");
        }
        // Without another volume, nothing shows which tags this version of kops writes.
        assert_eq!(found("-kubernetes.io/cluster/x", true), "");
        assert_eq!(found("kubernetes.io/cluster/x=shared", true), "kubernetes.io/cluster/x=owned");
        assert_eq!(found("k8s.io/role/control-plane=0", true), "k8s.io/role/control-plane=1");
        assert_eq!(found("-KubernetesCluster", true), "KubernetesCluster=x");
        assert_eq!(found("KubernetesCluster=y", true), "KubernetesCluster=x");
        assert_eq!(found("KubernetesCluster=y Name=a", true), "unclear");
    }
}
