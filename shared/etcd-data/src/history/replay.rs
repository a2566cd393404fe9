//! Does what etcd does with the requests in its write-ahead log (WAL).
//!
//! The log has requests, not their results. A request may have changed nothing, because its conditions weren't met or
//! because etcd refused it. Two reasons for refusing are left out, because Kubernetes can't cause them: a missing
//! permission, and a transaction that reads a revision that doesn't exist. [`Replay::finish`] notices both.
//!
//! Source: etcd, `server/etcdserver/apply`, `server/etcdserver/txn`, `server/lease/lessor.go`.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

use prost::Message;
use prost::bytes::Bytes;

use super::requests::{
    ACTIVATE, Compare, DEACTIVATE, Delete, InternalRaftRequest, Operator, Put, Request, Target, Transaction,
    has_too_many_parts,
};
use super::{History, Version};
use crate::ReadError;
use crate::database::{Database, Entry, Position};
use crate::messages::{AlarmMember, CORRUPT, Lease, NO_SPACE};
use crate::read_ahead::ReadAhead;

/// Each takes some 150 bytes of memory.
const VERSIONS_MAX: usize = 5_000_000;
/// A member can have two alarms, and etcd recommends at most 7 members. Each request looks at all alarms.
const ALARMS_MAX: usize = 100;
/// How many stored keys the requests of a log may visit, beyond those that they name. Those of Kubernetes visit none:
/// they have no condition on a range or a value, and keep no value (k8s.io/apiserver, `pkg/storage/etcd3`).
const VISITS_MAX: usize = 10_000_000;
/// To read this much of a stored value takes about as long as to visit a key.
const BYTES_PER_VISIT: usize = 100;

type Key = Arc<[u8]>;

/// etcd's state while the log is replayed.
pub(super) struct Replay {
    history: History,
    /// Appends to the file with the log's values. It must be flushed before one of them is read.
    log_values: RefCell<BufWriter<File>>,
    log_values_bytes: u64,
    /// The index of the current version of each key.
    live: BTreeMap<Key, u32>,
    /// The current leases, with their keys.
    leases: HashMap<i64, BTreeSet<Key>>,
    /// The member and the type of each alarm.
    alarms: HashSet<(u64, i32)>,
    /// See [`VISITS_MAX`].
    visits: Cell<usize>,
}

enum Write<'a> {
    Put(&'a Put),
    Delete(&'a Delete),
}

impl Replay {
    /// Begins with the state of a database, which has this revision.
    pub(super) fn new(base: &Database, revision: u64, log_values: File) -> Result<Self, ReadError> {
        let mut replay = Self {
            log_values: RefCell::new(BufWriter::with_capacity(1 << 20, log_values.try_clone()?)),
            history: History {
                base: Database::open(base.file().try_clone()?)?,
                log_values,
                ahead: ReadAhead::default(),
                revisions: revision..=revision,
                versions: Vec::new(),
                lease_seconds: HashMap::new(),
            },
            log_values_bytes: 0,
            live: BTreeMap::new(),
            leases: HashMap::new(),
            alarms: HashSet::new(),
            visits: Cell::new(0),
        };
        base.0.for_each("lease", &mut |element| {
            let Lease { id, ttl } = Lease::decode(element.value)?;
            replay.grant(id, ttl);
            Ok(())
        })?;
        base.0.for_each("alarm", &mut |element| {
            let AlarmMember { member_id, alarm } = AlarmMember::decode(element.key)?;
            replay.raise_alarm(member_id, alarm)
        })?;
        let mut order = 0_u64..;
        let live = base.newest(|entry| {
            let &Entry { created, number, lease, position: value, .. } = entry;
            Ok((!entry.is_deletion).then_some((order.next(), created, number, lease, value)))
        })?;
        let mut live = Vec::from_iter(live);
        live.sort_unstable_by_key(|(_, (order, ..))| *order);
        for (key, (_, created, number, lease, value)) in live {
            let revision = value.revision;
            replay.add(Version { key: key.into(), revision, created, number, lease, value, previous: None })?;
        }
        Ok(replay)
    }

    /// Applies a request. All of its changes get the same revision.
    pub(super) fn apply(&mut self, request: Bytes) -> Result<(), ReadError> {
        // etcd takes what it can't decode for a request of its API version 2.
        let decoded = match has_too_many_parts(&request) {
            Ok(true) => return Err(ReadError::unsupported("Its log has a transaction with too many operations.")),
            Ok(false) => InternalRaftRequest::decode(request).unwrap_or_default(),
            // prost accepts more, such as groups, so it could decode parts that weren't counted.
            Err(_) => return Ok(()),
        };
        let before = self.history.versions.len();
        if let Some(request) = decoded.header.and(decoded.request) {
            self.dispatch(request)?;
        }
        if self.history.versions.len() > before {
            self.history.revisions = *self.history.revisions.start()..=self.next_revision();
        }
        Ok(())
    }

    fn next_revision(&self) -> u64 {
        self.history.revisions.end().saturating_add(1)
    }

    fn dispatch(&mut self, request: Request) -> Result<(), ReadError> {
        let has_alarm = |wanted| self.alarms.iter().any(|(_, alarm)| *alarm == wanted);
        let is_refused = has_alarm(CORRUPT) || has_alarm(NO_SPACE) && request.needs_space();
        match request {
            Request::Alarm(alarm) => match alarm.action {
                ACTIVATE => self.raise_alarm(alarm.member_id, alarm.alarm)?,
                DEACTIVATE => {
                    self.alarms.remove(&(alarm.member_id, alarm.alarm));
                }
                _ => {}
            },
            _ if is_refused => {}
            Request::Put(put) => self.write(&[Write::Put(&put)])?,
            Request::Delete(delete) => self.write(&[Write::Delete(&delete)])?,
            Request::Transaction(transaction) => self.write(&self.writes_of(&transaction)?)?,
            Request::Grant(grant) => self.grant(grant.id, grant.ttl),
            Request::Revoke(revoke) => {
                let keys = self.leases.remove(&revoke.id);
                self.delete(keys.unwrap_or_default())?;
            }
        }
        Ok(())
    }

    fn raise_alarm(&mut self, member_id: u64, alarm: i32) -> Result<(), ReadError> {
        self.alarms.insert((member_id, alarm));
        if self.alarms.len() > ALARMS_MAX { Err(ReadError::unsupported("There are too many alarms.")) } else { Ok(()) }
    }

    fn count_visits(&self, keys: usize) -> Result<(), ReadError> {
        self.visits.set(self.visits.get() + keys);
        if self.visits.get() > VISITS_MAX {
            return Err(ReadError::unsupported("The requests in its log read too many keys and values."));
        }
        Ok(())
    }

    /// What a transaction writes. All conditions, also nested ones, are about the state before it.
    fn writes_of<'a>(&self, transaction: &'a Transaction) -> Result<Vec<Write<'a>>, ReadError> {
        let mut is_met = true;
        for condition in &transaction.conditions {
            is_met = is_met && self.is_met(condition)?;
        }
        let mut writes = Vec::new();
        let Transaction { success, failure, .. } = transaction;
        for operation in if is_met { success } else { failure } {
            writes.extend(operation.put.as_ref().map(Write::Put));
            writes.extend(operation.delete.as_ref().map(Write::Delete));
            if let Some(nested) = &operation.transaction {
                writes.extend(self.writes_of(nested)?);
            }
        }
        Ok(writes)
    }

    fn is_met(&self, condition: &Compare) -> Result<bool, ReadError> {
        let missing = Version::default();
        let mut versions = self.range(&condition.key, &condition.range_end);
        if versions.is_empty() {
            versions.push(&missing);
        }
        self.count_visits(versions.len() - 1)?;
        for version in versions {
            let order = match condition.target() {
                Target::Version => version.number.cast_signed().cmp(&condition.version),
                Target::CreateRevision => version.created.cast_signed().cmp(&condition.create_revision),
                Target::ModRevision => version.revision.cast_signed().cmp(&condition.mod_revision),
                Target::Value if version.is_deletion() => return Ok(false),
                Target::Value => {
                    // Even a short value needs a call to the system.
                    self.count_visits(10 + version.value.bytes / BYTES_PER_VISIT)?;
                    self.log_values.borrow_mut().flush()?;
                    self.history.value(version)?.cmp(&condition.value)
                }
                Target::Lease => version.lease.cmp(&condition.lease),
            };
            let is_met = match condition.operator() {
                Operator::Equal => order.is_eq(),
                Operator::Greater => order.is_gt(),
                Operator::Less => order.is_lt(),
                Operator::NotEqual => order.is_ne(),
            };
            if !is_met {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Makes all writes, or none if one of them needs a lease or a key that doesn't exist.
    fn write(&mut self, writes: &[Write]) -> Result<(), ReadError> {
        let is_refused = |write: &Write| {
            let Write::Put(put) = write else { return false };
            put.lease != 0 && !self.leases.contains_key(&put.lease)
                || (put.ignore_value || put.ignore_lease) && self.current(&put.key).is_none()
        };
        if writes.iter().any(is_refused) {
            return Ok(());
        }
        for write in writes {
            match write {
                Write::Put(put) => self.put(put)?,
                Write::Delete(Delete { key, range_end }) => {
                    let keys = self.range(key, range_end).into_iter().map(|version| version.key.clone()).collect();
                    self.delete(keys)?;
                }
            }
        }
        Ok(())
    }

    fn put(&mut self, put: &Put) -> Result<(), ReadError> {
        let revision = self.next_revision();
        let mut version = self.current(&put.key).cloned().unwrap_or_else(|| Version {
            key: put.key[..].into(),
            created: revision,
            ..Version::default()
        });
        version.revision = revision;
        version.number = version.number.saturating_add(1);
        if put.ignore_value {
            // Whoever goes through the changes reads that value again.
            self.count_visits(version.value.bytes / BYTES_PER_VISIT)?;
        } else {
            let offset = self.log_values_bytes;
            let bytes = put.value.len();
            self.log_values.get_mut().write_all(&put.value)?;
            self.log_values_bytes += bytes as u64;
            version.value = Position { revision, offset, bytes, digest: None };
        }
        if !put.ignore_lease {
            version.lease = put.lease;
        }
        self.add(version)
    }

    fn delete(&mut self, keys: BTreeSet<Key>) -> Result<(), ReadError> {
        let revision = self.next_revision();
        keys.into_iter().try_for_each(|key| self.add(Version { key, revision, ..Version::default() }))
    }

    fn grant(&mut self, lease: i64, seconds: i64) {
        self.leases.entry(lease).or_default();
        self.history.lease_seconds.entry(lease).or_insert(seconds);
    }

    /// Makes a version the current one of its key.
    fn add(&mut self, mut version: Version) -> Result<(), ReadError> {
        let versions = &mut self.history.versions;
        if versions.len() == VERSIONS_MAX {
            return Err(ReadError::unsupported("There are too many keys and changes."));
        }
        version.previous = if version.is_deletion() {
            self.live.remove(&version.key)
        } else {
            self.live.insert(version.key.clone(), versions.len() as u32)
        };
        if let Some(previous) = version.previous
            && let Some(keys) = self.leases.get_mut(&versions[previous as usize].lease)
        {
            keys.remove(&version.key);
        }
        if !version.is_deletion()
            && let Some(keys) = self.leases.get_mut(&version.lease)
        {
            keys.insert(version.key.clone());
        }
        versions.push(version);
        Ok(())
    }

    fn current(&self, key: &[u8]) -> Option<&Version> {
        Some(&self.history.versions[*self.live.get(key)? as usize])
    }

    /// The current versions of the keys in a range. Without an end, it is only this key.
    fn range(&self, key: &[u8], end: &[u8]) -> Vec<&Version> {
        let end = match end {
            [] => return Vec::from_iter(self.current(key)),
            [0] => Unbounded,
            end => Excluded(end.max(key)),
        };
        self.live
            .range::<[u8], _>((Included(key), end))
            .map(|(_, index)| &self.history.versions[*index as usize])
            .collect()
    }

    /// Returns the history, if the replay has led to exactly the revision and the keys that etcd itself has stored.
    ///
    /// Leases without keys aren't compared, because etcd 3.4 stores them without noting the index.
    pub(super) fn finish(self, later: &Database, revision: u64) -> Result<History, ReadError> {
        self.log_values.borrow_mut().flush()?;
        let mut is_same = vec![false; self.history.versions.len()];
        let others = later.newest(|entry| {
            let Some(&index) = self.live.get(entry.key) else {
                return Ok((!entry.is_deletion).then_some(()));
            };
            let ours = &self.history.versions[index as usize];
            is_same[index as usize] = !entry.is_deletion
                && (ours.revision, ours.created, ours.number, ours.lease)
                    == (entry.position.revision, entry.created, entry.number, entry.lease)
                // Otherwise many small entries could each have a large value read.
                && ours.value.bytes == entry.value.len()
                && self.history.value(ours)? == entry.value;
            Ok(None)
        })?;
        let has_all = self.live.values().all(|index| is_same[*index as usize]);
        if has_all && others.is_empty() && *self.history.revisions.end() == revision {
            Ok(self.history)
        } else {
            Err(ReadError::unsupported("The earlier backup and the log don't add up to the data in the snapshot."))
        }
    }
}
