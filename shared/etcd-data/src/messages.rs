//! The protobuf messages on a member's volume, with only the fields that this crate reads or writes.
//!
//! etcd's messages are proto2, and etcd writes their fields also if they are 0. `required` makes prost do the same.

use prost::Message;
use prost::bytes::Bytes;

/// The file `/state`. Source of this and the next two: etcd-manager, `pkg/apis/etcd/etcdapi.proto`.
#[derive(Message)]
pub(crate) struct EtcdState {
    #[prost(message, required, tag = "2")]
    pub cluster: EtcdCluster,
    #[prost(string, tag = "3")]
    pub etcd_version: String,
    /// Whether etcd-manager keeps the API server away from this etcd.
    #[prost(bool, tag = "4")]
    pub quarantined: bool,
}

#[derive(Message)]
pub(crate) struct EtcdCluster {
    #[prost(string, tag = "5")]
    pub cluster_token: String,
    #[prost(message, repeated, tag = "7")]
    pub nodes: Vec<EtcdNode>,
}

#[derive(Message)]
pub(crate) struct EtcdNode {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, repeated, tag = "2")]
    pub peer_urls: Vec<String>,
    #[prost(bool, tag = "5")]
    pub tls_enabled: bool,
}

/// A record of the write-ahead log (WAL). Source: etcd, `server/storage/wal/walpb/record.proto`.
#[derive(Message)]
pub(crate) struct Record {
    /// A [`RecordType`].
    #[prost(int64, required, tag = "1")]
    pub r#type: i64,
    #[prost(uint32, required, tag = "2")]
    pub crc: u32,
    #[prost(bytes = "bytes", tag = "3")]
    pub data: Bytes,
}

/// Source: etcd, `server/storage/wal/wal.go`.
pub(crate) enum RecordType {
    Metadata = 1,
    Entry = 2,
    State = 3,
    Crc = 4,
    Snapshot = 5,
}

/// The record that names the snapshot before the log. Source: `Snapshot` in `record.proto`.
#[derive(Message)]
pub(crate) struct SnapshotRecord {
    #[prost(uint64, required, tag = "1")]
    pub index: u64,
    #[prost(uint64, required, tag = "2")]
    pub term: u64,
    #[prost(message, required, tag = "3")]
    pub conf_state: ConfState,
}

/// The record that says whose log it is. Source: etcd, `api/etcdserverpb/etcdserver.proto`.
#[derive(Message)]
pub(crate) struct Metadata {
    #[prost(uint64, required, tag = "1")]
    pub node_id: u64,
    #[prost(uint64, required, tag = "2")]
    pub cluster_id: u64,
}

/// A `.snap` file. Source: `Snapshot` in etcd, `server/etcdserver/api/snap/snappb/snap.proto`.
#[derive(Message)]
pub(crate) struct SnapshotFile {
    #[prost(uint32, required, tag = "1")]
    pub crc: u32,
    /// A [`Snapshot`].
    #[prost(bytes = "vec", tag = "2")]
    pub data: Vec<u8>,
}

/// Source of this and the next six: etcd-io/raft, `raftpb/raft.proto`.
#[derive(Message)]
pub(crate) struct Snapshot {
    /// etcd's old v2 store, as JSON.
    #[prost(bytes = "vec", tag = "1")]
    pub data: Vec<u8>,
    #[prost(message, required, tag = "2")]
    pub metadata: SnapshotMetadata,
}

#[derive(Message)]
pub(crate) struct SnapshotMetadata {
    #[prost(message, required, tag = "1")]
    pub conf_state: ConfState,
    #[prost(uint64, required, tag = "2")]
    pub index: u64,
    #[prost(uint64, required, tag = "3")]
    pub term: u64,
}

/// The members at a snapshot. Ours has none, because the log adds them.
#[derive(Message)]
pub(crate) struct ConfState {}

/// The [`Entry::type`] of an entry whose data is a request.
pub(crate) const NORMAL: i32 = 0;
/// The [`Entry::type`] of an entry whose data is a [`ConfChange`].
pub(crate) const CONF_CHANGE: i32 = 1;

#[derive(Message)]
pub(crate) struct Entry {
    #[prost(int32, required, tag = "1")]
    pub r#type: i32,
    #[prost(uint64, required, tag = "2")]
    pub term: u64,
    #[prost(uint64, required, tag = "3")]
    pub index: u64,
    #[prost(bytes = "vec", tag = "4")]
    pub data: Vec<u8>,
}

/// The [`ConfChange::type`] that adds a member.
pub(crate) const ADD_NODE: i32 = 0;

#[derive(Message)]
pub(crate) struct ConfChange {
    /// The request that waits for this change, or 0.
    #[prost(uint64, required, tag = "1")]
    pub id: u64,
    #[prost(int32, required, tag = "2")]
    pub r#type: i32,
    #[prost(uint64, required, tag = "3")]
    pub node_id: u64,
    /// The member, as JSON.
    #[prost(bytes = "vec", tag = "4")]
    pub context: Vec<u8>,
}

#[derive(Message)]
pub(crate) struct HardState {
    #[prost(uint64, required, tag = "1")]
    pub term: u64,
    /// The member that got this member's vote, or 0.
    #[prost(uint64, required, tag = "2")]
    pub vote: u64,
    /// The index of the last committed entry.
    #[prost(uint64, required, tag = "3")]
    pub commit: u64,
}

/// The [`AlarmMember::alarm`] of a member whose database has reached its quota.
pub(crate) const NO_SPACE: i32 = 1;
/// The [`AlarmMember::alarm`] of a member whose data differs from that of the others.
pub(crate) const CORRUPT: i32 = 2;

/// The name of an entry in the bucket `alarm`. Source: etcd, `api/etcdserverpb/rpc.proto`.
#[derive(Message)]
pub(crate) struct AlarmMember {
    #[prost(uint64, tag = "1")]
    pub member_id: u64,
    #[prost(int32, tag = "2")]
    pub alarm: i32,
}

/// An entry in the bucket `key`. Source: etcd, `api/mvccpb/kv.proto`.
#[derive(Message)]
pub(crate) struct KeyValue {
    #[prost(bytes = "vec", tag = "1")]
    pub key: Vec<u8>,
    #[prost(uint64, tag = "2")]
    pub create_revision: u64,
    #[prost(uint64, tag = "3")]
    pub mod_revision: u64,
    #[prost(uint64, tag = "4")]
    pub version: u64,
    #[prost(bytes = "vec", tag = "5")]
    pub value: Vec<u8>,
    #[prost(int64, tag = "6")]
    pub lease: i64,
}

/// An entry in the bucket `lease`. Source: etcd, `server/lease/leasepb/lease.proto`.
#[derive(Message)]
pub(crate) struct Lease {
    #[prost(int64, tag = "1")]
    pub id: i64,
    /// Its lifetime in seconds.
    #[prost(int64, tag = "2")]
    pub ttl: i64,
}
