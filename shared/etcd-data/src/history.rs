//! All changes between a backup and a later snapshot, and the state after each of them.
//!
//! A snapshot has etcd's write-ahead log (WAL) with the latest requests. They are applied to the earlier backup, the
//! *base*, as etcd has applied them. The result must be the database in the snapshot, or else there is no history.

mod replay;
mod requests;

use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::ops::RangeInclusive;
use std::sync::Arc;

use prost::Message;

use self::replay::Replay;
use crate::ReadError;
use crate::bbolt::{Bucket, Writer};
use crate::database::{Database, Position, entry_name, write_meta};
use crate::ext4::Ext4;
use crate::log::for_each_request;
use crate::messages::{KeyValue, Lease};
use crate::read_ahead::ReadAhead;
use crate::volume::{ReadVolume, data_directory};

/// The keys of a base, and all changes up to a later snapshot.
#[derive(Debug)]
pub struct History {
    base: Database,
    /// The values from the log, because they may not fit into memory.
    log_values: File,
    ahead: ReadAhead,
    /// From the revision of the base to that of the snapshot.
    revisions: RangeInclusive<u64>,
    /// The keys of the base, and then all changes. They are in the order of their revisions.
    versions: Vec<Version>,
    /// The lifetime of each lease that has existed.
    lease_seconds: HashMap<i64, i64>,
}

/// A key after a change.
#[derive(Clone, Debug, Default)]
pub struct Version {
    /// It must not be logged.
    pub key: Arc<[u8]>,
    pub revision: u64,
    /// The revision that created the key.
    created: u64,
    /// 1 when the key is created, and one more with each change. 0 if the key is deleted.
    number: u64,
    lease: i64,
    value: Position,
    /// The index of the version that this one has replaced.
    previous: Option<u32>,
}

impl Version {
    /// Whether the change has deleted the key.
    pub fn is_deletion(&self) -> bool {
        self.number == 0
    }
}

impl History {
    /// Replays the log on `volume` from `base` to `later`, the database of that volume. `scratch` is an empty file.
    ///
    /// # Errors
    ///
    /// [`ReadError::Unsupported`] if the log doesn't lead from one to the other, or is over a limit. Both may be good
    /// backups all the same.
    pub fn read(base: &Database, later: &Database, volume: &dyn ReadVolume, scratch: File) -> Result<Self, ReadError> {
        let (first, last) = (base.summary()?, later.summary()?);
        // After a restore, the members have new ids, and the indexes of the log begin anew.
        if !first.member_ids.iter().any(|id| last.member_ids.contains(id)) {
            return Err(ReadError::unsupported("etcd was restored or recreated in between."));
        }
        if last.revision < first.revision {
            return Err(ReadError::unsupported("It has older data than the earlier backup."));
        }
        let mut replay = Replay::new(base, first.revision, scratch)?;
        let indexes = first.applied_index.saturating_add(1)..last.applied_index.saturating_add(1);
        if !indexes.is_empty() {
            let ext4 = Ext4::open(volume)?;
            for_each_request(&ext4, &data_directory(&ext4)?, indexes, &mut |request| replay.apply(request))?;
        }
        replay.finish(later, last.revision)
    }

    /// The revisions whose state is known.
    pub fn revisions(&self) -> RangeInclusive<u64> {
        self.revisions.clone()
    }

    /// All changes since the base, the oldest first.
    pub fn changes(&self) -> &[Version] {
        &self.versions[self.up_to(*self.revisions.start()).len()..]
    }

    /// The version that a change has replaced.
    ///
    /// `None` if the change has created the key, and for the versions of the base.
    pub fn previous(&self, change: &Version) -> Option<&Version> {
        change.previous.map(|index| &self.versions[index as usize])
    }

    /// The keys that exist at a revision, in the order of their last changes.
    pub fn live_at(&self, revision: u64) -> impl Iterator<Item = &Version> {
        let versions = self.up_to(revision);
        let mut is_replaced = vec![false; versions.len()];
        for index in versions.iter().filter_map(|version| version.previous) {
            is_replaced[index as usize] = true;
        }
        versions
            .iter()
            .zip(is_replaced)
            .filter_map(|(version, is_replaced)| (!is_replaced && !version.is_deletion()).then_some(version))
    }

    fn up_to(&self, revision: u64) -> &[Version] {
        let count = self.versions.partition_point(|one| one.revision <= revision);
        &self.versions[..count]
    }

    /// The value of a version. It is empty for a deletion. It may be a secret, so it must not be logged.
    pub fn value(&self, version: &Version) -> Result<Vec<u8>, ReadError> {
        // A put may keep the value, so this can be earlier than the version's own revision.
        if version.value.revision <= *self.revisions.start() {
            return self.base.value(&version.value);
        }
        let mut value = vec![0; version.value.bytes];
        self.ahead.read(&self.log_values, &mut value, version.value.offset)?;
        Ok(value)
    }

    /// Writes a database with this revision that can be used like that of a backup.
    ///
    /// `versions` must be in the order of their revisions. Usually they are those of [`Self::live_at`].
    pub fn write_database<'a>(
        &self,
        versions: impl Iterator<Item = &'a Version>,
        revision: u64,
        target: &File,
    ) -> Result<(), ReadError> {
        let mut writer = Writer::new(target)?;
        // Buckets must be written in the order of their names.
        self.base.copy_bucket("cluster", &mut writer)?;
        let mut keys = Bucket::new();
        let mut used_leases = BTreeSet::new();
        for (within, version) in (0..).zip(versions) {
            let name = entry_name(version.revision, within);
            writer.add(&mut keys, &name, self.stored(version)?.encode_to_vec())?;
            if let Some(seconds) = self.lease_seconds.get(&version.lease) {
                used_leases.insert((version.lease.to_be_bytes(), *seconds));
            }
        }
        writer.end("key", keys)?;
        let mut leases = Bucket::new();
        for (name, ttl) in used_leases {
            let id = i64::from_be_bytes(name);
            writer.add(&mut leases, &name, Lease { id, ttl }.encode_to_vec())?;
        }
        writer.end("lease", leases)?;
        self.base.copy_bucket("members", &mut writer)?;
        write_meta(revision, &mut writer)?;
        Ok(writer.finish()?)
    }

    /// A version as etcd stores it.
    fn stored(&self, version: &Version) -> Result<KeyValue, ReadError> {
        Ok(KeyValue {
            key: version.key.to_vec(),
            create_revision: version.created,
            mod_revision: version.revision,
            version: version.number,
            value: self.value(version)?,
            lease: version.lease,
        })
    }
}
