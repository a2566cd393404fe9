//! Names and ids as types, so that a volume id can't be passed where a snapshot id is expected.
//!
//! They store short texts without an allocation, because an account may have a hundred thousand snapshots.

use std::fmt;

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use smol_str::SmolStr;

/// The etcd cluster with everything that Kubernetes stores, except events.
pub const MAIN: &str = "main";

macro_rules! string_id {
    ($(#[$doc:meta])* $name:ident $(, #[$read:meta])?) => {
        $(#[$doc])*
        #[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name($(#[$read])? SmolStr);

        impl $name {
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl<T: Into<SmolStr>> From<T> for $name {
            fn from(id: T) -> Self {
                Self(id.into())
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&self.0)
            }
        }
    };
}

string_id!(
    /// A kops cluster's name, which is a DNS name: `k8s.mycompany.tld`.
    ClusterName, #[serde(deserialize_with = "read_cluster_name")]
);
string_id!(
    /// The name of an etcd cluster: `main`, `events`, `cilium` or any other.
    EtcdClusterName
);
string_id!(
    /// An EBS volume's id, `vol-…`.
    VolumeId
);
string_id!(
    /// An EBS snapshot's id, `snap-…`.
    SnapshotId
);
string_id!(
    /// A backup's id: that of a snapshot, or `2026-11-22T06:15:02Z-000042` for a backup of kops.
    BackupId
);
string_id!(
    /// An EC2 instance's id, `i-…`.
    InstanceId
);
string_id!(
    /// A restore's id, `r-` and twelve hexadecimal digits.
    RestoreId
);

impl ClusterName {
    /// Whether kops would accept the name. Such a name is safe in an EC2 filter and in a shell command.
    pub fn is_valid(&self) -> bool {
        let is_inner = |c: char| c.is_ascii_alphanumeric() || ".-_".contains(c);
        let name = self.as_str();
        (1..=253).contains(&name.len())
            && name.chars().all(is_inner)
            && name.starts_with(|c: char| c.is_ascii_alphanumeric())
            && name.ends_with(|c: char| c.is_ascii_alphanumeric())
    }
}

fn read_cluster_name<'de, D: Deserializer<'de>>(deserializer: D) -> Result<SmolStr, D::Error> {
    let name = ClusterName(SmolStr::deserialize(deserializer)?);
    if name.is_valid() {
        Ok(name.0)
    } else {
        let message = "expected the cluster's name, for example k8s.mycompany.tld";
        Err(D::Error::custom(message))
    }
}

/// A member of one of the cluster's etcd clusters. Written `main/a`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberKey {
    pub etcd_cluster: EtcdClusterName,
    /// The member's name: usually a letter (`a`), or a zone in old clusters (`eu-central-1a`).
    pub member: SmolStr,
}

impl MemberKey {
    /// The key of a member: `MemberKey::new("main", "a")`.
    pub fn new(etcd_cluster: &str, member: &str) -> Self {
        Self {
            etcd_cluster: etcd_cluster.into(),
            member: member.into(),
        }
    }

    pub fn is_main(&self) -> bool {
        self.etcd_cluster.as_str() == MAIN
    }
}

impl fmt::Display for MemberKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.etcd_cluster, self.member)
    }
}

impl Serialize for MemberKey {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for MemberKey {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let (etcd_cluster, member) = text.split_once('/').ok_or(D::Error::custom("no member"))?;
        Ok(Self::new(etcd_cluster, member))
    }
}
