//! The sources that an audit reads.

use serde::{Deserialize, Serialize};

use super::kind::Kind;

/// Both of EC2's lists.
pub const EC2: &[Source] = &[Source::Volumes, Source::Snapshots];

/// Something that an audit reads, and may lack.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    // Of the account
    Volumes,
    Snapshots,
    Groups,
    Dlm,
    Records,
    /// Whether the promised snapshots that EC2 hasn't listed are gone.
    Deletions,
    /// Whether the alerts arrive.
    Channel,
    Locks,
    Versioning,

    // Of each cluster
    StateStore,
    Keys,
    Spec,
    /// The control-plane nodes. They are only read if a volume isn't attached.
    Nodes,
    /// The checks and hourly reads of the function `restore`.
    Checks,
}

/// A source without which the stack may miss any loss. The audit's records have these names.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Watched {
    Volumes,
    Snapshots,
    Groups,
    Dlm,
    Records,
    Checks,
    /// The URL of the state store that has a cluster's files.
    StateStore(String),
}

impl Watched {
    pub const OF_ACCOUNT: [Self; 5] = [Self::Volumes, Self::Snapshots, Self::Groups, Self::Dlm, Self::Records];

    pub fn source(&self) -> Source {
        match self {
            Self::Volumes => Source::Volumes,
            Self::Snapshots => Source::Snapshots,
            Self::Groups => Source::Groups,
            Self::Dlm => Source::Dlm,
            Self::Records => Source::Records,
            Self::Checks => Source::Checks,
            Self::StateStore(_) => Source::StateStore,
        }
    }

    pub fn title(&self) -> &'static str {
        match self {
            Self::Volumes => "volumes can't be listed",
            Self::Snapshots => "snapshots can't be listed",
            Self::Groups => "Auto Scaling can't be read",
            Self::Dlm => "DLM can't be read",
            Self::Records => "records can't be read",
            Self::Checks => "checks have stopped",
            Self::StateStore(_) => "state store can't be read",
        }
    }

    pub fn described(&self) -> String {
        match self {
            Self::Volumes => "the volumes".to_owned(),
            Self::Snapshots => "the snapshots".to_owned(),
            Self::Groups => "the autoscaling groups".to_owned(),
            Self::Dlm => "the DLM policy".to_owned(),
            Self::Records => "its records".to_owned(),
            Self::Checks => "the newest backups".to_owned(),
            Self::StateStore(url) => format!("the state store {url}"),
        }
    }

    pub fn kind(&self) -> Kind {
        match self {
            Self::Dlm => Kind::PolicyUnmanaged,
            Self::StateStore(_) => Kind::StateStoreUnsafe,
            _ => Kind::NotRestorable,
        }
    }
}
