//! The keysets that a cluster has had. No list of them is built in, because a new kops may rename them.

use std::collections::BTreeSet;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::{Record, Restore};
use crate::backup::Accepted;
use crate::cluster::Cluster;
use crate::state_store::{Keys, MissingKeysets};

/// kops has about 15. The record must stay small whatever the state store has.
const FOLDERS_MAX: usize = 200;

/// The folders below `pki/private/` in which the function `restore` has seen a key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keysets {
    pub folders: BTreeSet<String>,
    /// When the record was last changed.
    pub noted_at: Timestamp,
}

impl Keysets {
    /// Forgets those from before a finished restore or an accepted deletion.
    pub fn still_expected(mut self, restores: &Record<Restore>, accepted: Option<&Accepted>, etcd: &Cluster) -> Self {
        let restored_at = restores.done().filter_map(Restore::done_at).max().max(etcd.restored_at());
        if restored_at.max(accepted.and_then(Accepted::deleted_at)) > Some(self.noted_at) {
            self.folders.clear();
        }
        self
    }

    /// With the folders of a listing. `None` if it has no new one.
    pub fn with(&self, keys: &Keys, now: Timestamp) -> Option<Self> {
        let Keys::Listed { sets, .. } = keys else { return None };
        let new = sets.difference(&self.folders).take(FOLDERS_MAX.saturating_sub(self.folders.len()));
        let folders = BTreeSet::from_iter(self.folders.iter().chain(new).cloned());
        (folders != self.folders).then_some(Self { folders, noted_at: now })
    }

    /// The folders that a listing lacks. If it has no key at all, [`check_boot`] says so.
    ///
    /// [`check_boot`]: crate::state_store::StateStore::check_boot
    pub fn missing(&self, keys: &Keys) -> Option<MissingKeysets> {
        let Keys::Listed { sets, written_at: Some(_) } = keys else { return None };
        let missing = Vec::from_iter(self.folders.difference(sets).cloned());
        (!missing.is_empty()).then_some(MissingKeysets(missing))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_listing_with_keys_shows_what_is_new_or_missing() {
        let known = Keysets { folders: ["a".to_owned(), "b".to_owned()].into(), ..Keysets::default() };
        let listed = |names: &str| Keys::Listed {
            sets: names.chars().map(String::from).collect(),
            written_at: (!names.is_empty()).then(Timestamp::default),
        };
        for (keys, count, missing) in [
            (listed("ab"), None, None),
            (listed("a"), None, Some("b")),
            (listed("bc"), Some(3), Some("a")),
            (listed(""), None, None),
            (Keys::NoStateStore, None, None),
        ] {
            assert_eq!(known.with(&keys, Timestamp::MAX).map(|next| next.folders.len()), count, "{keys:?}");
            assert_eq!(known.missing(&keys).map(|missing| missing.names()).as_deref(), missing, "{keys:?}");
        }
    }
}
