//! The keysets that a cluster has had. No list of them is built in, because a new kops may rename them.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::Restore;
use crate::backup::Accepted;
use crate::record::Record;
use crate::state_store::{ENCRYPTION_CONFIG, Keys, ListedKeys, MissingKeysets};

/// kops has about 15. The record must stay small whatever the state store has.
const KEYSETS_MAX: usize = 200;

/// The keysets that the function `restore` has seen in the state store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keysets {
    /// Their names.
    pub folders: BTreeSet<String>,
    /// When the record was last changed.
    pub noted_at: Timestamp,
    /// Without an ETag, it is only known that the folder had some key.
    #[serde(default)]
    etags: BTreeMap<String, String>,
    /// Those that were seen to be gone. Until the same file is back, another one is no rotation.
    #[serde(default)]
    missed: BTreeSet<String>,
    /// When a person has last accepted a missing or replaced keyset.
    #[serde(default)]
    accepted_at: Option<Timestamp>,
    /// When a listing has last shown that a key was overwritten, or is no longer used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    changed_at: Option<Timestamp>,
    /// Whether it has a restore's acceptance that the stored record lacks. The restore's own entry doesn't stay for ever.
    #[serde(skip)]
    is_ahead: bool,
}

impl Keysets {
    /// Forgets those from before an accepted deletion. A finished restore accepts the replaced keys that its plan has shown.
    pub fn still_expected(self, restores: &Record<Restore>, accepted: Option<&Accepted>) -> Self {
        let noted_at = self.noted_at;
        if accepted.and_then(Accepted::deleted_at) > Some(noted_at) {
            return Self { noted_at, ..Self::default() };
        }
        let later = restores.done().filter(|restore| restore.done_at() > Some(noted_at));
        later.fold(self, |keysets, restore| {
            let shown = restore.plan.missing_keysets().map_or_default(|missing| missing.replaced.clone());
            match (MissingKeysets { gone: Vec::new(), replaced: shown }).if_any() {
                Some(replaced) => {
                    Self { noted_at, is_ahead: true, ..keysets.accepting(&replaced, restore.stage_began_at) }
                }
                None => keysets,
            }
        })
    }

    /// The record after a listing. `None` if that changes nothing.
    pub fn with(&self, keys: &Keys, now: Timestamp) -> Option<Self> {
        let listed = keys.listed()?;
        let missed = self.lacking_in(listed).all().filter(|name| self.folders.contains(*name)).cloned().collect();
        let mut next = Self { missed, is_ahead: false, ..self.clone() };
        next.missed.extend(self.missed.iter().filter(|name| !keys.show(name)).cloned());
        next.folders.retain(|name| next.missed.contains(name) || !keys.show(name));
        next.etags.retain(|name, _| next.folders.contains(name));
        for (name, etag) in listed.etags.iter().sorted_by_key(|(name, _)| !self.folders.contains(*name)) {
            if next.folders.len() < KEYSETS_MAX && next.folders.insert(name.clone()) {
                next.etags.insert(name.clone(), etag.clone());
            }
        }
        if self.etags.iter().any(|(name, etag)| next.etags.get(name) != Some(etag)) {
            next.changed_at = Some(now);
        }
        (next != *self).then_some(Self { noted_at: now, ..next })
    }

    /// The keysets that have another key in the `next` record, although no listing has missed them.
    pub fn overwritten_in(&self, next: &Self) -> Vec<&String> {
        let is_overwritten = |(name, old): &(&String, &String)| next.etags.get(*name).is_some_and(|new| new != *old);
        self.etags.iter().filter(is_overwritten).map(|(name, _)| name).collect()
    }

    /// When the cluster has last given up a key, as far as this record shows.
    pub fn last_change(&self) -> Option<Timestamp> {
        self.changed_at.max(self.accepted_at)
    }

    /// The keysets that a listing lacks. If it has no private key at all, [`check_boot`] says so.
    ///
    /// [`check_boot`]: crate::state_store::StateStore::check_boot
    pub fn missing(&self, keys: &Keys) -> Option<MissingKeysets> {
        self.lacking_in(keys.listed().filter(|listed| listed.written_at.is_some())?).if_any()
    }

    /// The record after a person has accepted these losses.
    pub fn accepting(mut self, missing: &MissingKeysets, now: Timestamp) -> Self {
        self.missed.retain(|name| !missing.all().contains(name));
        self.folders.retain(|name| !missing.gone.contains(name));
        self.etags.retain(|name, _| self.folders.contains(name));
        self.etags.extend(missing.replaced.clone());
        Self { noted_at: now, accepted_at: Some(now), ..self }
    }

    fn lacking_in(&self, listed: &ListedKeys) -> MissingKeysets {
        let private = self.folders.iter().map(String::as_str).filter(|name| *name != ENCRYPTION_CONFIG);
        let mut missing = MissingKeysets::default();
        for name in private.chain((listed.needs_encryption_config == Some(true)).then_some(ENCRYPTION_CONFIG)) {
            match (self.etags.get(name), listed.etags.get(name)) {
                (None, None) if listed.folders.contains(name) => {}
                (_, None) => missing.gone.push(name.to_owned()),
                (Some(old), Some(new)) if old != new && self.missed.contains(name) => {
                    missing.replaced.insert(name.to_owned(), new.clone());
                }
                _ => {}
            }
        }
        missing
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `a1` is the keyset `a` with the ETag 1, and `a-` its folder with old files only. `E` is the encryption config,
    /// which is gone in `E-`, and can't be listed in `E?`.
    fn listed(files: &str) -> Keys {
        let mut listed = ListedKeys { needs_encryption_config: Some(false), ..ListedKeys::default() };
        for (letter, etag) in files.split_whitespace().map(|file| file.split_at(1)) {
            let name = if letter == "E" { ENCRYPTION_CONFIG } else { letter };
            if letter == "E" {
                listed.needs_encryption_config = (etag != "?").then_some(true);
            } else {
                listed.folders.insert(name.to_owned());
                listed.written_at = Some(Timestamp::MIN);
            }
            listed.etags.extend(etag.parse().ok().map(|etag: u8| (name.to_owned(), etag.to_string())));
        }
        Keys::Listed(listed)
    }

    /// What is missing in the last of these listings. A replaced keyset has `=` and its ETag. `!` accepts.
    fn missing_after(mut known: Keysets, listings: &str) -> String {
        let mut missing = MissingKeysets::default();
        for files in listings.split(',') {
            if files.trim() == "!" {
                known = known.accepting(&missing, Timestamp::MAX);
                continue;
            }
            missing = known.missing(&listed(files)).unwrap_or_default();
            known = known.with(&listed(files), Timestamp::MAX).unwrap_or(known);
            assert_eq!(known.missing(&listed(files)).unwrap_or_default(), missing, "{listings}");
            assert_eq!(known.with(&listed(files), Timestamp::MAX), None, "{listings}");
        }
        let replaced = missing.replaced.iter().map(|(name, etag)| format!("{name}={etag}"));
        missing.gone.iter().cloned().chain(replaced).join(" ").replace(ENCRYPTION_CONFIG, "E")
    }

    #[test]
    fn a_keyset_is_missing_until_the_same_file_is_back_or_a_person_accepts() {
        for (listings, expected) in [
            ("a1 b1, a1 b1 c1", ""),
            ("a1 b1, a1", "b"),
            ("a1 b1, a1 b-", "b"),
            ("a1 b-, a1", ""),
            ("a1 b1, a1 b2", ""),
            ("a1 b1, a1, a1 b1", ""),
            ("a1 b1, a1, a1 b1, a1 b2", ""),
            ("a1 b1, a1, a1 b2", "b=2"),
            ("a1 b1, a1, a1 b2, a1 b3", "b=3"),
            ("a1 b1, a1, a1 b2, a1 b1", ""),
            ("a1 b1, a1, !, a1", ""),
            ("a1 b1, a1, a1 b2, !, a1 b2", ""),
            ("a1 b1, a1, a1 b2, !, a1", "b"),
            ("a1 b1, ", ""),
            ("a1 b1, , a2", "b a=2"),
            ("a1 E-", "E"),
            ("a1 E-, a1 E1", ""),
            ("a1 E1, a1 E2", ""),
            ("a1 E1, a1 E?", ""),
            ("a1 E1, a1 E-, a1 E?, a1 E2", "E=2"),
            ("a1 E1, a1 E-, a1", ""),
            ("a1 E1, a1, a1 E2", ""),
        ] {
            assert_eq!(missing_after(Keysets::default(), listings), expected, "{listings}");
        }
        assert_eq!(Keysets::default().with(&Keys::NoStateStore, Timestamp::MAX), None);
    }

    #[test]
    fn a_key_that_is_given_up_is_a_change_and_an_overwritten_one_is_news() {
        for (listings, is_change, overwritten) in [
            ("a1, a1 b1", false, ""),
            ("a1 b1, a1 b2", true, "b"),
            ("a1 E1, a2 E2", true, "a secrets/encryptionconfig"),
            ("a1 E1, a1", true, ""),
            ("a1 E1, a1 E?", false, ""),
            ("a1 b1, a1", false, ""),
            ("a1 b1, a1, a1 b2", false, ""),
            ("a1 b1, a1, a1 b1", false, ""),
        ] {
            let (mut before, mut known) = (Keysets::default(), Keysets::default());
            for files in listings.split(',') {
                before = known.clone();
                known = known.with(&listed(files), Timestamp::MAX).unwrap_or(known);
            }
            let found = (known.last_change().is_some(), before.overwritten_in(&known).into_iter().join(" "));
            assert_eq!(found, (is_change, overwritten.to_owned()), "{listings}");
        }
    }

    #[test]
    fn what_a_restore_has_accepted_is_stored_once() {
        let stored = Keysets::default().with(&listed("a1"), Timestamp::MIN).unwrap();
        let next = Keysets { is_ahead: true, ..stored }.with(&listed("a1"), Timestamp::MAX).unwrap();
        assert_eq!((next.noted_at, next.with(&listed("a1"), Timestamp::MAX)), (Timestamp::MAX, None));
    }

    #[test]
    fn a_record_without_etags_only_misses_a_whole_folder() {
        let known = Keysets { folders: ["a".to_owned(), "b".to_owned()].into(), ..Keysets::default() };
        for (listings, expected) in
            [("a1 b-", ""), ("a1 b-, a1", ""), ("a1", "b"), ("a1, a1 b1", ""), ("a1 b1, a1 b-", "b")]
        {
            assert_eq!(missing_after(known.clone(), listings), expected, "{listings}");
        }
    }
}
