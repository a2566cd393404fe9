//! The requests in etcd's write-ahead log (WAL), with only the fields that change keys.
//!
//! Source: etcd, `api/etcdserverpb/raft_internal.proto` and `rpc.proto`.

use prost::{Message, Oneof};

use crate::protobuf::{Fields, Malformed};

/// 1,024 times the default of etcd's `--max-txn-ops`. An operation of 2 bytes takes some 180 when it is decoded.
const PARTS_MAX: usize = 128 << 10;

/// Whether an encoded [`InternalRaftRequest`] has too many transactions, conditions and operations to be decoded.
pub(super) fn has_too_many_parts(request: &[u8]) -> Result<bool, Malformed> {
    enum Part {
        Request,
        Transaction,
        Condition,
        Operation,
    }
    let mut parts = 0;
    let mut unread = vec![(Part::Request, request)];
    while let Some((outer, message)) = unread.pop() {
        for field in Fields(message) {
            let (tag, value) = field?;
            // The tags are those of the messages below.
            let inner = match (&outer, tag) {
                (Part::Request, 6) | (Part::Operation, 4) => Part::Transaction,
                (Part::Transaction, 1) => Part::Condition,
                (Part::Transaction, 2 | 3) => Part::Operation,
                _ => continue,
            };
            unread.push((inner, value.bytes()?));
            parts += 1;
            if parts > PARTS_MAX {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

#[derive(Message)]
pub(super) struct InternalRaftRequest {
    /// Only requests of etcd's API version 3 have a header.
    #[prost(bytes = "vec", optional, tag = "100")]
    pub header: Option<Vec<u8>>,
    /// `None` if it changes no key.
    #[prost(oneof = "Request", tags = "4, 5, 6, 8, 9, 10")]
    pub request: Option<Request>,
}

#[derive(Oneof)]
pub(super) enum Request {
    #[prost(message, tag = "4")]
    Put(Put),
    #[prost(message, tag = "5")]
    Delete(Delete),
    #[prost(message, tag = "6")]
    Transaction(Transaction),
    #[prost(message, tag = "8")]
    Grant(Grant),
    #[prost(message, tag = "9")]
    Revoke(Revoke),
    #[prost(message, tag = "10")]
    Alarm(Alarm),
}

impl Request {
    /// Whether etcd refuses it while it is full. For a transaction, it doesn't matter which branch has the put.
    pub fn needs_space(&self) -> bool {
        let Self::Transaction(transaction) = self else {
            return matches!(self, Self::Put(_) | Self::Grant(_));
        };
        transaction.success.iter().chain(&transaction.failure).any(|operation| operation.put.is_some())
    }
}

#[derive(Message)]
pub(super) struct Put {
    #[prost(bytes = "vec", tag = "1")]
    pub key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub value: Vec<u8>,
    #[prost(int64, tag = "3")]
    pub lease: i64,
    #[prost(bool, tag = "5")]
    pub ignore_value: bool,
    #[prost(bool, tag = "6")]
    pub ignore_lease: bool,
}

#[derive(Message)]
pub(super) struct Delete {
    #[prost(bytes = "vec", tag = "1")]
    pub key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub range_end: Vec<u8>,
}

#[derive(Message)]
pub(super) struct Transaction {
    #[prost(message, repeated, tag = "1")]
    pub conditions: Vec<Compare>,
    #[prost(message, repeated, tag = "2")]
    pub success: Vec<Operation>,
    #[prost(message, repeated, tag = "3")]
    pub failure: Vec<Operation>,
}

/// At most one field is set. None is for a read.
#[derive(Message)]
pub(super) struct Operation {
    #[prost(message, optional, tag = "2")]
    pub put: Option<Put>,
    #[prost(message, optional, tag = "3")]
    pub delete: Option<Delete>,
    #[prost(message, optional, tag = "4")]
    pub transaction: Option<Transaction>,
}

#[derive(Message)]
pub(super) struct Compare {
    #[prost(enumeration = "Operator", tag = "1")]
    pub operator: i32,
    #[prost(enumeration = "Target", tag = "2")]
    pub target: i32,
    #[prost(bytes = "vec", tag = "3")]
    pub key: Vec<u8>,
    #[prost(int64, tag = "4")]
    pub version: i64,
    #[prost(int64, tag = "5")]
    pub create_revision: i64,
    #[prost(int64, tag = "6")]
    pub mod_revision: i64,
    #[prost(bytes = "vec", tag = "7")]
    pub value: Vec<u8>,
    #[prost(int64, tag = "8")]
    pub lease: i64,
    #[prost(bytes = "vec", tag = "64")]
    pub range_end: Vec<u8>,
}

#[derive(Clone, Copy, Debug, prost::Enumeration)]
pub(super) enum Operator {
    Equal = 0,
    Greater = 1,
    Less = 2,
    NotEqual = 3,
}

#[derive(Clone, Copy, Debug, prost::Enumeration)]
pub(super) enum Target {
    Version = 0,
    CreateRevision = 1,
    ModRevision = 2,
    Value = 3,
    Lease = 4,
}

#[derive(Message)]
pub(super) struct Grant {
    #[prost(int64, tag = "1")]
    pub ttl: i64,
    #[prost(int64, tag = "2")]
    pub id: i64,
}

#[derive(Message)]
pub(super) struct Revoke {
    #[prost(int64, tag = "1")]
    pub id: i64,
}

/// The values of [`Alarm::action`] that change something.
pub(super) const ACTIVATE: i32 = 1;
pub(super) const DEACTIVATE: i32 = 2;

#[derive(Message)]
pub(super) struct Alarm {
    #[prost(int32, tag = "1")]
    pub action: i32,
    #[prost(uint64, tag = "2")]
    pub member_id: u64,
    #[prost(int32, tag = "3")]
    pub alarm: i32,
}
