//! What listings show of the keys that control-plane nodes need to boot. Nobody reads the keys themselves.

use std::collections::{BTreeMap, BTreeSet};

use itertools::{Either, Itertools, chain};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::advice::{Advice, advice};
use crate::error::AwsError;
use crate::format::{sanitize, short_list};

/// The only file of a keyset that kops reads since 1.18. Older clusters have `*.key` files beside it.
pub const KEYSET: &str = "/keyset.yaml";
/// The usual folder of the keysets, in that of the cluster.
pub const PRIVATE_KEYS: &str = "pki/private";
/// The file with the keys that encrypt Secrets. It counts as a keyset with this name.
pub const ENCRYPTION_CONFIG: &str = "secrets/encryptionconfig";

#[derive(Clone, Debug, Default)]
pub enum Keys {
    #[default]
    NoStateStore,
    Unlisted(AwsError),
    Listed(ListedKeys),
}

#[derive(Clone, Debug, Default)]
pub struct ListedKeys {
    /// The folders below `pki/private/` that have any key.
    pub folders: BTreeSet<String>,
    /// The ETag of each keyset, by its name.
    pub etags: BTreeMap<String, String>,
    /// Whether kops's spec needs [`ENCRYPTION_CONFIG`]. `None` if the spec can't be read, or that file can't be listed.
    pub needs_encryption_config: Option<bool>,
    /// When the oldest private key was written. `None` if there is none.
    pub written_at: Option<Timestamp>,
    /// When the newest key was written.
    pub changed_at: Option<Timestamp>,
}

impl Keys {
    /// When the oldest key was written, if there is any.
    ///
    /// # Errors
    ///
    /// If that is unknown.
    pub fn written_at(&self) -> Result<Option<Timestamp>, &AwsError> {
        match self {
            Self::Unlisted(error) => Err(error),
            keys => Ok(keys.listed().and_then(|listed| listed.written_at)),
        }
    }

    pub fn listed(&self) -> Option<&ListedKeys> {
        match self {
            Self::Listed(listed) => Some(listed),
            _ => None,
        }
    }

    /// Whether the listings show if a keyset is there.
    pub fn show(&self, name: &str) -> bool {
        self.listed().is_some_and(|listed| name != ENCRYPTION_CONFIG || listed.needs_encryption_config.is_some())
    }
}

/// The keysets that the state store should have, and hasn't.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<StoredLoss>", into = "Vec<StoredLoss>")]
pub struct MissingKeysets {
    pub gone: Vec<String>,
    /// Those in whose place another key was written, with its ETag.
    pub replaced: BTreeMap<String, String>,
}

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum StoredLoss {
    Gone(String),
    Replaced(String, String),
}

impl From<Vec<StoredLoss>> for MissingKeysets {
    fn from(stored: Vec<StoredLoss>) -> Self {
        let (gone, replaced) = stored.into_iter().partition_map(|loss| match loss {
            StoredLoss::Gone(name) => Either::Left(name),
            StoredLoss::Replaced(name, etag) => Either::Right((name, etag)),
        });
        Self { gone, replaced }
    }
}

impl From<MissingKeysets> for Vec<StoredLoss> {
    fn from(MissingKeysets { gone, replaced }: MissingKeysets) -> Self {
        let replaced = replaced.into_iter().map(|(name, etag)| StoredLoss::Replaced(name, etag));
        gone.into_iter().map(StoredLoss::Gone).chain(replaced).collect()
    }
}

impl MissingKeysets {
    pub fn all(&self) -> impl Iterator<Item = &String> {
        chain!(&self.gone, self.replaced.keys())
    }

    /// `None` if it names no keyset.
    pub fn if_any(self) -> Option<Self> {
        (self != Self::default()).then_some(self)
    }

    /// Those that a person may accept. Nodes never boot without a file that kops's spec asks for.
    pub fn acceptable(mut self) -> Option<Self> {
        self.gone.retain(|name| name != ENCRYPTION_CONFIG);
        self.if_any()
    }

    /// What is wrong.
    pub fn what(&self) -> Advice {
        let names = |names: Vec<&String>| {
            (!names.is_empty()).then(|| short_list(names.into_iter().map(|name| sanitize(name)), 10))
        };
        let gone = names(self.gone.iter().collect()).map(|names| {
            format!("These keysets are gone from the state store, so new control-plane nodes may not boot: {names}.")
        });
        let replaced = names(self.replaced.keys().collect()).map(|names| {
            format!(
                "These keysets were missing in the state store, and now have another key, which new control-plane \
                 nodes would use: {names}."
            )
        });
        chain!(gone, replaced).join(" ").into()
    }

    /// What is wrong, and how to repair it.
    pub fn text(&self) -> Advice {
        self.what().and(advice!(
            "Don't run kops or Terraform, because they would go on with new keys. Bring the old files back from the \
             bucket's versions, or from a replica."
        ))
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
