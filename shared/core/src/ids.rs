//! Names and ids as types, so that a volume id can't be passed where a snapshot id is expected.
//!
//! They store short texts without an allocation, because an account may have a hundred thousand snapshots.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use jiff::Timestamp;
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
    /// An EC2 instance's id, `i-…`.
    InstanceId
);
string_id!(
    /// A restore's id, `r-` and twelve hexadecimal digits.
    RestoreId, #[serde(deserialize_with = "read_restore_id")]
);

/// Whether the name of a cluster, an etcd cluster or a member is supported.
///
/// It must begin and end with a letter or a digit, so that no command takes it for an option. kops also accepts a
/// member called `-2a`.
///
/// A valid name is safe in an EC2 filter and in a message. Tags with other names count as malformed.
pub fn is_valid_name(name: &str) -> bool {
    let is_inner = |c: char| c.is_ascii_alphanumeric() || ".-_".contains(c);
    (1..=253).contains(&name.len())
        && name.chars().all(is_inner)
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.ends_with(|c: char| c.is_ascii_alphanumeric())
}

impl ClusterName {
    /// Whether the name is supported. See [`is_valid_name`].
    pub fn is_valid(&self) -> bool {
        is_valid_name(self.as_str())
    }

    /// Whether it is the first part of another name, or that name with up to two typos.
    pub fn may_mean(&self, other: &Self) -> bool {
        other.as_str().starts_with(&format!("{self}.")) || strsim::osa_distance(other.as_str(), self.as_str()) <= 2
    }
}

impl EtcdClusterName {
    pub fn is_main(&self) -> bool {
        self.as_str() == MAIN
    }
}

impl RestoreId {
    pub fn random() -> Self {
        format!("r-{}", &uuid::Uuid::new_v4().simple().to_string()[..12]).into()
    }

    /// Whether it has the form of an id.
    pub fn is_valid(&self) -> bool {
        is_id("r-", self.as_str())
    }
}

fn is_id(prefix: &str, text: &str) -> bool {
    let digits = text.strip_prefix(prefix).unwrap_or_default();
    (1..=32).contains(&digits.len()) && digits.bytes().all(|digit| digit.is_ascii_alphanumeric())
}

fn read_restore_id<'de, D: Deserializer<'de>>(deserializer: D) -> Result<SmolStr, D::Error> {
    let id = RestoreId(SmolStr::deserialize(deserializer)?);
    let message = "expected the id of a plan or a restore, for example r-1f2e3d4c5b6a";
    id.is_valid().then_some(id.0).ok_or(D::Error::custom(message))
}

/// What a person can name as a backup.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum BackupId {
    /// A snapshot of a member's volume.
    Snapshot(SnapshotId),
    /// A backup of kops, by the name of its folder: `2026-11-22T06:15:02Z-000042`.
    Kops(SmolStr),
    /// The database with this token in the trashcan of a snapshot: `snap-0123456789abcdef0/Hq3pV0dLr8e5mYkT2uWx_A`.
    Trashcan(Box<SnapshotId>, Box<str>),
    /// The snapshots that this restore has taken of the volumes that it replaced.
    Restore(RestoreId),
    /// A file on the person's computer, by its absolute path. Only `--file` names one, so `from_str` refuses it.
    File(SmolStr),
}

impl BackupId {
    /// `None` unless the token could be etcd-manager's, which is random bytes in Base64 for URLs.
    pub fn in_trashcan(snapshot: &SnapshotId, token: &str) -> Option<Self> {
        let is_token = token.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
        (is_token && (1..=64).contains(&token.len())).then(|| Self::Trashcan(snapshot.clone().into(), token.into()))
    }

    /// The snapshot that has it.
    pub fn stored_in(&self) -> Option<&SnapshotId> {
        match self {
            Self::Snapshot(id) => Some(id),
            Self::Trashcan(id, _) => Some(id),
            _ => None,
        }
    }

    /// Its id in EC2, if it is a snapshot.
    pub fn snapshot(&self) -> Option<&SnapshotId> {
        match self {
            Self::Snapshot(id) => Some(id),
            _ => None,
        }
    }
}

/// The time in the name of a backup of kops. `None` if it isn't such a name.
pub fn time_of_kops_backup(name: &str) -> Option<Timestamp> {
    let (time, number) = name.rsplit_once('-')?;
    let is_plain = |c: char| c.is_ascii_digit() || "TZ:+-.".contains(c);
    (name.len() <= 64 && name.chars().all(is_plain) && !number.is_empty()).then(|| time.parse().ok())?
}

impl FromStr for BackupId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if is_id("snap-", text) {
            Ok(Self::Snapshot(text.into()))
        } else if let Some((snapshot, token)) = text.split_once('/').filter(|(snapshot, _)| is_id("snap-", snapshot))
            && let Some(id) = Self::in_trashcan(&snapshot.into(), token)
        {
            Ok(id)
        } else if is_id("r-", text) {
            Ok(Self::Restore(text.into()))
        } else if time_of_kops_backup(text).is_some() {
            Ok(Self::Kops(text.into()))
        } else {
            Err(
                "expected the id of a backup or of a restore, like snap-0123456789abcdef0, 2026-11-22T06:15:02Z-000042 \
                 or r-1f2e3d4c5b6a",
            )
        }
    }
}

impl TryFrom<String> for BackupId {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        if text.starts_with('/') { Ok(Self::File(text.into())) } else { text.parse() }
    }
}

impl From<BackupId> for String {
    fn from(id: BackupId) -> Self {
        id.to_string()
    }
}

impl fmt::Display for BackupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Snapshot(id) => id.fmt(f),
            Self::Kops(name) | Self::File(name) => f.pad(name),
            Self::Trashcan(snapshot, token) => f.pad(&format!("{snapshot}/{token}")),
            Self::Restore(id) => id.fmt(f),
        }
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
        Self { etcd_cluster: etcd_cluster.into(), member: member.into() }
    }

    /// Whether it is a member of [`MAIN`].
    pub fn is_main(&self) -> bool {
        self.etcd_cluster.is_main()
    }

    /// Whether both names are supported. See [`is_valid_name`].
    pub fn is_valid(&self) -> bool {
        is_valid_name(self.etcd_cluster.as_str()) && is_valid_name(&self.member)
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

/// Whether a name has only letters, digits and these special characters.
pub(crate) fn is_name(text: &str, length: RangeInclusive<usize>, special: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || special.contains(c);
    length.contains(&text.len()) && text.chars().all(is_allowed)
}
