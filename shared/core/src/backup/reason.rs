//! Why a backup isn't good.

use serde::{Deserialize, Serialize};

use crate::format::sanitize;

/// The ids of the members follow, each after a space.
const NO_KUBERNETES: &str = "no_kubernetes";

/// The names that records have for the reasons on which a decision depends.
///
/// The first name of each is written. The others are those that earlier versions have stored, and must never change.
const STORED: [(Reason, &[&str]); 6] = [
    (Reason::NoEtcdData, &["no_etcd_data", "The volume is blank: its file system has no etcd data."]),
    (Reason::NoFilesystem, &["no_filesystem", "The volume is blank: it has no filesystem."]),
    (
        Reason::NoKubernetes(Vec::new()),
        &[NO_KUBERNETES, "Kubernetes isn't in the database: it has no namespace kube-system."],
    ),
    (Reason::Protokube, &["protokube", "The volume was set up by protokube, which kops used before etcd-manager."]),
    (Reason::Quarantined, &["quarantined"]),
    (Reason::Archived, &["archived"]),
];

/// Why a backup is damaged or unreadable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(from = "String", into = "String")]
pub enum Reason {
    /// The database is intact, but no API server has used it, or etcd was emptied under a running one.
    ///
    /// These are the ids of its members. Earlier versions haven't stored them.
    #[error("Kubernetes isn't in the database: it has no namespace kube-system.")]
    NoKubernetes(Vec<u64>),
    #[error("The volume was set up by protokube, which kops used before etcd-manager.")]
    Protokube,
    #[error("The volume is blank: it has no filesystem.")]
    NoFilesystem,
    #[error("The volume is blank: its file system has no etcd data.")]
    NoEtcdData,
    /// It shows what etcd-manager was doing, and nothing about the volume or about a loss.
    #[error("etcd-manager had quarantined this etcd, so it may only have a part of the keys.")]
    Quarantined,
    #[error("It is archived in S3, so it must be restored there first.")]
    Archived,
    /// This text is only shown.
    #[error("{}", sanitize(.0))]
    Other(String),
}

impl Reason {
    /// Whether a snapshot has no data at all, as opposed to damaged data.
    pub fn is_blank(&self) -> bool {
        matches!(self, Self::NoFilesystem | Self::NoEtcdData)
    }
}

impl From<String> for Reason {
    fn from(stored: String) -> Self {
        if let Some(ids) = stored.strip_prefix(NO_KUBERNETES) {
            return Self::NoKubernetes(ids.split_whitespace().filter_map(|id| id.parse().ok()).collect());
        }
        let known = STORED.into_iter().find(|(_, names)| names.contains(&stored.as_str()));
        known.map_or(Self::Other(stored), |(reason, ..)| reason)
    }
}

impl From<Reason> for String {
    fn from(reason: Reason) -> Self {
        match reason {
            Reason::Other(text) => text,
            Reason::NoKubernetes(ids) => ids.iter().fold(NO_KUBERNETES.to_owned(), |text, id| format!("{text} {id}")),
            known => STORED.into_iter().filter(|(one, ..)| *one == known).map(|(_, names)| names[0]).collect(),
        }
    }
}
