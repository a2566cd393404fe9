//! The tags by which control-plane nodes and kops find etcd volumes, and the tags that this project writes.
//!
//! Sources: kops `upup/pkg/fi/cloudup/awsup` and `protokube/pkg/protokube/aws_volume.go`; etcd-manager
//! `pkg/volumes/aws/volumes.go`.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::format::sanitize;
use crate::ids::{ClusterName, EtcdClusterName, MAIN, MemberKey, is_valid_name};

/// The tags of a resource, by key.
pub type Tags = BTreeMap<String, String>;

/// The cluster's name. protokube filters on it, and so does the control-plane nodes' IAM policy.
pub const CLUSTER: &str = "KubernetesCluster";
/// Followed by the cluster's name, with the value `owned`. etcd-manager filters on it.
pub const CLUSTER_OWNED: &str = "kubernetes.io/cluster/";
/// Followed by the etcd cluster's name. The value is `<member>/<all members>`.
pub const ETCD: &str = "k8s.io/etcd/";
/// protokube filters on it, and etcd-manager up to kops 1.25. It is also DLM's usual target tag.
pub const ROLE_MASTER: &str = "k8s.io/role/master";
/// etcd-manager filters on it from kops 1.26 on.
pub const ROLE_CONTROL_PLANE: &str = "k8s.io/role/control-plane";
/// `kops update cluster` finds a volume by its name.
pub const NAME: &str = "Name";

/// On an instance and its root volume: the name of its instance group. kops gives it to no etcd volume.
pub const INSTANCE_GROUP: &str = "kops.k8s.io/instancegroup";
/// EC2 allows no more tags on a volume or a snapshot. Those that begin with `aws:` don't count.
pub const TAGS_MAX: usize = 50;

/// The etcd clusters that kops can create.
pub const ETCD_CLUSTERS: [&str; 4] = [MAIN, "events", "cilium", "leases"];

/// The beginning of the tags that name the claim and the PersistentVolume of a volume, with CSI and before it.
pub const CREATED_FOR: &str = "kubernetes.io/created-for/";
/// The CSI driver adds this tag even if it is told to leave those out.
const CSI_VOLUME_NAME: &str = "CSIVolumeName";

/// The prefix of all tags that this project writes.
pub const OURS: &str = "etcd-backup/";
/// On the snapshots of a restore, and on its volumes until they get the tags of their member: the id of the restore.
pub const RESTORE: &str = "etcd-backup/restore";
/// Beside [`RESTORE`], except in a drill: the member, and when the restore began. `main/a 2026-11-22T07:30:00Z`
pub const RESTORE_MEMBER: &str = "etcd-backup/member";
/// On what a restore has created, as long as it may be deleted: the id of the restore.
pub const UNUSED: &str = "etcd-backup/unused";
/// On the snapshots that a restore writes: the cluster's name. With [`CLUSTER`], IAM wouldn't allow to delete them.
///
/// It is also one of the [`tags_to_read`], and an old volume has it from losing its etcd tag until [`REPLACED_BY`].
pub const WRITTEN_FOR: &str = "etcd-backup/cluster";
/// On the snapshots that a restore writes, except in a drill: the SHA-256 of its backup's database.
pub const DATA: &str = "etcd-backup/data";
/// On a volume that a restore replaced: the id of the new volume, or of the restore if the member got none.
pub const REPLACED_BY: &str = "etcd-backup/replaced-by";
/// On volumes whose cluster isn't audited, with the value `off`. People add it.
pub const OFF: &str = "etcd-backup";
/// On a snapshot that DLM took: the policy's id.
pub const DLM_POLICY: &str = "aws:dlm:lifecycle-policy-id";
/// On a snapshot that DLM took. It counts for [`TAGS_MAX`] (EBS user guide, "Snapshot tags").
pub const DLM_MANAGED: &str = "dlm:managed";
/// On a snapshot that DLM took: the name of the policy's schedule.
pub const DLM_SCHEDULE: &str = "aws:dlm:lifecycle-schedule-name";

/// Whether control-plane nodes or kops find a volume by the tag with this key.
pub fn is_needed_by_kops(key: &str) -> bool {
    [NAME, CLUSTER, ROLE_MASTER, ROLE_CONTROL_PLANE].contains(&key)
        || key.starts_with(ETCD)
        || key.starts_with(CLUSTER_OWNED)
}

/// Whether the role of the function `restore` may use a volume because it has a tag with this key. See template.yaml.
pub fn is_known_to_role(key: &str) -> bool {
    [ROLE_MASTER, ROLE_CONTROL_PLANE, RESTORE, WRITTEN_FOR, REPLACED_BY].contains(&key)
        || key.strip_prefix(ETCD).is_some_and(|name| ETCD_CLUSTERS.contains(&name))
}

/// Whether Kubernetes has created a volume with these tags for a pod.
pub fn is_of_pod(tags: &Tags) -> bool {
    tags.keys().any(|key| key.starts_with(CREATED_FOR) || key == CSI_VOLUME_NAME)
}

/// The [`NAME`] that kops gives to a member's volume.
pub fn volume_name(cluster: &ClusterName, key: &MemberKey) -> String {
    format!("{}.etcd-{}.{cluster}", key.member, key.etcd_cluster)
}

/// The tags with which a person lets the function `restore` read a snapshot that has no etcd tag.
///
/// [`CLUSTER`] isn't enough, because the snapshots of pods' volumes have it, too.
pub fn tags_to_read(cluster: &ClusterName) -> Tags {
    Tags::from([CLUSTER, WRITTEN_FOR].map(|key| (key.to_owned(), cluster.to_string())))
}

/// The value of the AWS CLI's `--tag-specifications` with which a new snapshot gets the [`tags_to_read`].
pub fn cluster_tag_specification(cluster: &ClusterName) -> Value {
    let tags = tags_to_read(cluster).into_iter().map(|(key, value)| json!({"Key": key, "Value": value}));
    json!([{"ResourceType": "snapshot", "Tags": Value::from_iter(tags)}])
}

/// The member that a volume or snapshot belongs to, according to its tags.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Membership {
    pub cluster: ClusterName,
    pub key: MemberKey,
    /// All members of its etcd cluster.
    pub all_members: BTreeSet<MemberKey>,
}

/// Why tags don't identify a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum UnclearTags {
    #[error("it has more than one k8s.io/etcd/… tag: {}, {}", sanitize(.0), sanitize(.1))]
    Several(String, String),
    #[error("the tag {}={} is malformed: expected <member>/<all members>, for example a/a,b,c", sanitize(.0), sanitize(.1))]
    Malformed(String, String),
    #[error("the tags KubernetesCluster and kubernetes.io/cluster/<name>=owned are missing or name different clusters")]
    NoCluster,
}

impl Membership {
    /// Reads the tags of a volume or snapshot. `None` if it has no etcd tag.
    pub fn of(tags: &Tags) -> Option<Result<Self, UnclearTags>> {
        let mut etcd_tags = tags.range(ETCD.to_owned()..).take_while(|(key, _)| key.starts_with(ETCD));
        let (key, value) = etcd_tags.next()?;
        if let Some((other, _)) = etcd_tags.next() {
            return Some(Err(UnclearTags::Several(key.clone(), other.clone())));
        }
        let name = &key[ETCD.len()..];
        let (member, all_members) = match parse_members(value) {
            Some(members) if is_valid_name(name) => members,
            _ => return Some(Err(UnclearTags::Malformed(key.clone(), value.clone()))),
        };
        let Some(cluster) = cluster_of(tags) else {
            return Some(Err(UnclearTags::NoCluster));
        };
        let member_key = |member: &str| MemberKey::new(name, member);
        Some(Ok(Self {
            cluster,
            key: member_key(member),
            all_members: all_members.into_iter().map(member_key).collect(),
        }))
    }
}

/// Parses `<member>/<all members>` as protokube does: one `/`, and the member is in the list.
pub fn parse_members(value: &str) -> Option<(&str, Vec<&str>)> {
    let (member, list) = value.trim().split_once('/')?;
    let all: Vec<&str> = list.split(',').collect();
    let is_valid = all.iter().all(|name| is_valid_name(name)) && all.contains(&member);
    is_valid.then_some((member, all))
}

/// The cluster that a resource belongs to. `None` if no tag names one, or if the tags disagree.
pub fn cluster_of(tags: &Tags) -> Option<ClusterName> {
    let mut owners = tags
        .iter()
        .filter(|(_, value)| *value == "owned")
        .filter_map(|(key, _)| key.strip_prefix(CLUSTER_OWNED))
        .chain(tags.get(CLUSTER).map(String::as_str))
        .filter(|name| !name.is_empty());
    let name = ClusterName::from(owners.all_equal_value().ok()?);
    name.is_valid().then_some(name)
}

/// Whether a volume or snapshot has an etcd tag, valid or not.
pub fn has_etcd_tag(tags: &Tags) -> bool {
    tags.keys().any(|key| key.starts_with(ETCD))
}

/// The member that a volume belongs to. A `Name` in kops's format decides, unless the cluster tags only name other
/// clusters. Otherwise the etcd tag decides.
pub fn owner(tags: &Tags) -> Option<(ClusterName, MemberKey)> {
    by_name(tags).or_else(|| {
        if let Some(Ok(membership)) = Membership::of(tags) {
            return Some((membership.cluster, membership.key));
        }
        // etcd-manager only reads what is before the slash.
        let (key, value) = tags.iter().find(|(key, _)| key.starts_with(ETCD))?;
        let member = value.split('/').next()?.trim();
        let key = MemberKey::new(&key[ETCD.len()..], member);
        key.is_valid().then_some((cluster_of(tags)?, key))
    })
}

fn by_name(tags: &Tags) -> Option<(ClusterName, MemberKey)> {
    let (member, rest) = tags.get(NAME)?.trim().split_once(".etcd-")?;
    let (etcd_cluster, cluster) = rest.split_once('.')?;
    let owners = tags.keys().filter_map(|key| key.strip_prefix(CLUSTER_OWNED));
    let named: Vec<&str> = owners.chain(tags.get(CLUSTER).map(|name| name.trim())).collect();
    let key = MemberKey::new(etcd_cluster, member);
    let is_valid = key.is_valid() && is_valid_name(cluster);
    (is_valid && (named.is_empty() || named.contains(&cluster))).then(|| (cluster.into(), key))
}

/// Whether a control-plane node of the cluster would attach a volume with these tags for the etcd cluster.
///
/// It needs the etcd tag. It must also match etcd-manager's filter (`owned` and a role) or protokube's ([`CLUSTER`]
/// and [`ROLE_MASTER`]).
pub fn is_findable(cluster: &ClusterName, etcd_cluster: &EtcdClusterName, tags: &Tags) -> bool {
    let has = |key: &str, value: &str| tags.get(key).is_some_and(|found| found == value);
    tags.contains_key(&format!("{ETCD}{etcd_cluster}"))
        && (has(&format!("{CLUSTER_OWNED}{cluster}"), "owned")
            && (has(ROLE_MASTER, "1") || has(ROLE_CONTROL_PLANE, "1"))
            || has(CLUSTER, cluster.as_str()) && tags.contains_key(ROLE_MASTER))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tags(text: &str) -> Tags {
        text.split_whitespace()
            .filter_map(|tag| tag.split_once('='))
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect()
    }

    #[test]
    fn tags_name_the_member() {
        let table = [
            ("KubernetesCluster=x k8s.io/etcd/main=b/a,b,c", Some("x main/b of main/a,main/b,main/c")),
            (
                "kubernetes.io/cluster/x=owned k8s.io/etcd/events=eu-central-1a/eu-central-1a",
                Some("x events/eu-central-1a of events/eu-central-1a"),
            ),
            (
                "kubernetes.io/cluster/x=owned kubernetes.io/cluster/y=shared k8s.io/etcd/main=a/a",
                Some("x main/a of main/a"),
            ),
            ("KubernetesCluster=x k8s.io/role/master=1", None),
        ];
        for (text, expected) in table {
            let found = Membership::of(&tags(text)).map(|found| {
                let Membership { cluster, key, all_members } = found.unwrap();
                let all_members: Vec<_> = all_members.iter().map(MemberKey::to_string).collect();
                format!("{cluster} {key} of {}", all_members.join(","))
            });
            assert_eq!(found.as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn wrong_tags_are_explained() {
        let problem = |text: &str| Membership::of(&tags(text)).unwrap().unwrap_err().to_string();
        for value in ["a", "a/b,c", "/a,b", "a/a,,b", "a/a/b", ""] {
            let text = format!("KubernetesCluster=x k8s.io/etcd/main={value}");
            let expected = format!(
                "the tag k8s.io/etcd/main={value} is malformed: expected <member>/<all members>, for example a/a,b,c"
            );
            assert_eq!(problem(&text), expected);
        }
        insta::assert_snapshot!(problem("KubernetesCluster=x k8s.io/etcd/main=a/a k8s.io/etcd/events=a/a"), @"it has more than one k8s.io/etcd/… tag: k8s.io/etcd/events, k8s.io/etcd/main");
        for text in ["k8s.io/etcd/main=a/a", "KubernetesCluster=x kubernetes.io/cluster/y=owned k8s.io/etcd/main=a/a"] {
            insta::allow_duplicates!(
                insta::assert_snapshot!(problem(text), @"the tags KubernetesCluster and kubernetes.io/cluster/<name>=owned are missing or name different clusters")
            );
        }
    }

    #[test]
    fn control_plane_nodes_find_volumes_by_their_filters() {
        let is_found = |text: &str| is_findable(&"x".into(), &"main".into(), &tags(text));
        for text in [
            "k8s.io/etcd/main=a/a kubernetes.io/cluster/x=owned k8s.io/role/master=1",
            "k8s.io/etcd/main=a/a kubernetes.io/cluster/x=owned k8s.io/role/control-plane=1",
            "k8s.io/etcd/main=a/a KubernetesCluster=x k8s.io/role/master=",
        ] {
            assert!(is_found(text), "{text}");
        }
        for text in [
            "KubernetesCluster=x kubernetes.io/cluster/x=owned k8s.io/role/master=1 k8s.io/role/control-plane=1",
            "k8s.io/etcd/events=a/a kubernetes.io/cluster/x=owned k8s.io/role/master=1",
            "k8s.io/etcd/main=a/a KubernetesCluster=x kubernetes.io/cluster/x=owned",
            "k8s.io/etcd/main=a/a KubernetesCluster=x k8s.io/role/control-plane=1",
            "k8s.io/etcd/main=a/a kubernetes.io/cluster/x=shared k8s.io/role/master=1",
            "k8s.io/etcd/main=a/a kubernetes.io/cluster/x=owned k8s.io/role/master=",
        ] {
            assert!(!is_found(text), "{text}");
        }
    }
}
