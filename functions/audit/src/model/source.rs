//! The sources that an audit reads.

use serde::{Deserialize, Serialize};

use super::finding::Kind;

/// Something that the stack needs to notice a loss. The audit's records have these names.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Source {
    Volumes,
    Snapshots,
    Groups,
    Dlm,
    Records,
    /// The checks and hourly reads of a cluster.
    Checks,
    /// The URL of the state store that has a cluster's files.
    StateStore(String),
}

impl Source {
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
