//! The error of this crate.

use std::io::ErrorKind::{FileTooLarge, QuotaExceeded, StorageFull};

use thiserror::Error;

/// Why data could not be read.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ReadError {
    /// The format isn't supported, so it is unknown whether the data is good.
    #[error("{0}")]
    Unsupported(String),
    /// The volume is from kops before 1.12.
    #[error("The volume was set up by protokube, which kops used before etcd-manager.")]
    Protokube,
    /// The database is intact, but lacks what every Kubernetes cluster has. These are the ids of its members.
    #[error("Kubernetes isn't in the database: it has no namespace kube-system.")]
    NoKubernetes(Vec<u64>),
    #[error("The volume is blank: it has no filesystem.")]
    NoFilesystem,
    #[error("The volume is blank: its file system has no etcd data.")]
    NoEtcdData,
    /// etcd-manager restores a backup by copying its keys one by one into a new etcd, which it quarantines meanwhile.
    #[error("etcd-manager had quarantined this etcd, so it may only have a part of the keys.")]
    Quarantined,
    /// The data violates its own format.
    #[error("{0}")]
    Damaged(String),
    /// The data can't be accessed, for example because a permission is missing.
    #[error("{0}")]
    Unreadable(String),
    /// There is no room for a copy of the data, or for a new database.
    #[error("The disk for temporary files is full. Set TMPDIR to a folder with more room.")]
    DiskFull,
}

impl ReadError {
    pub(crate) fn unsupported(what: impl Into<String>) -> Self {
        Self::Unsupported(what.into())
    }

    pub(crate) fn damaged(what: impl Into<String>) -> Self {
        Self::Damaged(what.into())
    }
}

impl From<std::io::Error> for ReadError {
    fn from(error: std::io::Error) -> Self {
        match error.kind() {
            StorageFull | QuotaExceeded | FileTooLarge => Self::DiskFull,
            _ => Self::Unreadable(error.to_string()),
        }
    }
}

impl From<prost::DecodeError> for ReadError {
    fn from(_: prost::DecodeError) -> Self {
        Self::unsupported("etcd has stored a message in an unknown format.")
    }
}
