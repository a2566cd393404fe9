//! What a listing of `pki/private/` shows of a cluster's private keys. Nobody reads the keys themselves.

use std::collections::BTreeSet;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::advice::{Advice, advice};
use crate::error::AwsError;
use crate::format::{sanitize, short_list};

#[derive(Clone, Debug, Default)]
pub enum Keys {
    #[default]
    NoStateStore,
    Unlisted(AwsError),
    Listed {
        /// The folders that have a key. kops has one for each keyset.
        sets: BTreeSet<String>,
        /// When the oldest key was written. `None` if there is no key.
        written_at: Option<Timestamp>,
    },
}

impl Keys {
    /// When the oldest key was written, if there is any.
    ///
    /// # Errors
    ///
    /// If that is unknown.
    pub fn written_at(&self) -> Result<Option<Timestamp>, &AwsError> {
        match self {
            Self::NoStateStore => Ok(None),
            Self::Unlisted(error) => Err(error),
            Self::Listed { written_at, .. } => Ok(*written_at),
        }
    }
}

/// The folders that once had a key, and have none now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissingKeysets(pub Vec<String>);

impl MissingKeysets {
    pub fn names(&self) -> String {
        short_list(self.0.iter().map(|name| sanitize(name)), 10)
    }

    /// What is wrong, and how to repair it.
    pub fn text(&self) -> Advice {
        advice!(
            "These keysets are gone from pki/private in the state store, so new control-plane nodes may not boot: {}. \
             Bring their files back from the bucket's versions, or from a replica.",
            self.names()
        )
    }
}

/// Whether a file below `pki/private/` can be a key. Tools leave empty or hidden files, which stay when the keys go.
pub fn is_key(path: &str, size_bytes: Option<i64>) -> bool {
    let name = path.rsplit('/').next().unwrap_or_default();
    !name.is_empty() && !name.starts_with('.') && size_bytes != Some(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_marker_is_no_key() {
        for (path, size, expected) in [
            ("kubernetes-ca/keyset.yaml", 9, true),
            ("ca/6543.key", 9, true),
            ("kubernetes-ca/", 0, false),
            ("kubernetes-ca/.keep", 1, false),
            ("kubernetes-ca_$folder$", 0, false),
        ] {
            assert_eq!(is_key(path, Some(size)), expected, "{path}");
        }
    }
}
