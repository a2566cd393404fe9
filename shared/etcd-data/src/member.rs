//! Writes the volumes of an etcd cluster that begins anew.
//!
//! A volume has etcd-manager's file `/state`, and etcd's data directory with the database and a log that only names the
//! members. etcd-manager creates everything else.

use std::error::Error;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;

use mkext4::{FsBuilder, InodeCount, Meta, Options, ROOT};
use serde_json::json;

use crate::blocks::Blocks;
use crate::protobuf::{bytes, number};

/// The names of the log and of the snapshot at its beginning have the same format.
const LOG: &str = "0000000000000000-0000000000000000.wal";
const SNAPSHOT: &str = "0000000000000001-0000000000000001.snap";

// The types of records in the log. Source: etcd, `server/storage/wal/wal.go`.
const METADATA: u64 = 1;
const ENTRY: u64 = 2;
const STATE: u64 = 3;
const CHECKSUM: u64 = 4;
const SNAPSHOT_RECORD: u64 = 5;

/// An etcd cluster that begins anew.
#[derive(Clone, Debug)]
pub struct NewCluster {
    /// The name of the data directory.
    pub token: String,
    /// The ids of the cluster and of its first member. The other members have the next ones. It is also the time of the
    /// restore, in microseconds since 1970.
    pub id: u64,
    pub members: Vec<Node>,
    /// The version of etcd that etcd-manager starts.
    pub etcd_version: String,
}

/// A member as etcd-manager names it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// `etcd-a`
    pub name: String,
    /// `https://etcd-a.internal.k8s.mycompany.tld:2380`
    pub peer_url: String,
}

impl Node {
    /// The member `a` of the etcd cluster `main` of a kops cluster. `None` if kops has no such etcd cluster.
    ///
    /// Source: kops, `pkg/model/components/etcdmanager/model.go`.
    pub fn new(cluster: &str, etcd_cluster: &str, member: &str) -> Option<Self> {
        let (prefix, port) = match etcd_cluster {
            "main" => ("etcd", 2380),
            "events" => ("etcd-events", 2381),
            "cilium" => ("etcd-cilium", 2382),
            "leases" => ("etcd-leases", 2383),
            _ => return None,
        };
        let name = format!("{prefix}-{member}");
        Some(Self {
            peer_url: format!("https://{name}.internal.{cluster}:{port}"),
            name,
        })
    }
}

impl NewCluster {
    /// Writes the volume of a member. `send` gets the index and the contents of each block of 512 KiB that isn't empty.
    ///
    /// # Errors
    ///
    /// If the database can't be read or doesn't fit, and the errors of `send`.
    pub fn write_volume(
        &self,
        member: usize,
        size_gib: u64,
        database: &File,
        send: impl FnMut(u64, Vec<u8>) -> io::Result<()>,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        let uuid = [self.id, self.member_id(member)].map(u64::to_be_bytes);
        let seconds = (self.id / 1_000_000) as i64;
        let mut options = Options::new(
            size_gib << 30,
            *uuid.as_flattened().as_array().expect("16 bytes"),
            seconds,
        );
        // With the defaults, empty structures would use 450 MB of 20 GiB.
        options.inodes = InodeCount::Exact(4096);
        options.journal_blocks = Some(4096);
        options.reserved_percent = 0;
        let [folder, file] = [0o700, 0o600].map(|mode| Meta::new(mode, 0, 0, (seconds, 0)));

        let (state, log, snapshot) = (self.state(), self.log(member), snapshot());
        let mut builder = FsBuilder::new(options)?;
        let state_file = builder.file(ROOT, "state", file, state.len() as u64)?;
        let data = builder.mkdir(ROOT, "data", folder)?;
        let token = builder.mkdir(data, &self.token, folder)?;
        let member = builder.mkdir(token, "member", folder)?;
        let wal = builder.mkdir(member, "wal", folder)?;
        let log_file = builder.file(wal, LOG, file, log.len() as u64)?;
        let snap = builder.mkdir(member, "snap", folder)?;
        let snapshot_file = builder.file(snap, SNAPSHOT, file, snapshot.len() as u64)?;
        let database_file = builder.file(snap, "db", file, database.metadata()?.len())?;
        let layout = builder.seal()?;

        let mut blocks = Blocks::new(send);
        let mut writer = layout.writer(&mut blocks)?;
        writer.fill(state_file, &mut &*state)?;
        writer.fill(log_file, &mut &*log)?;
        writer.fill(snapshot_file, &mut &*snapshot)?;
        writer.fill(database_file, &mut FromStart(database, 0))?;
        writer.finish()?;
        Ok(())
    }

    fn member_id(&self, member: usize) -> u64 {
        self.id + member as u64
    }

    /// etcd-manager's file `/state`. Source: etcd-manager, `pkg/apis/etcd/etcdapi.proto` (`EtcdState`).
    fn state(&self) -> Vec<u8> {
        const TLS_ENABLED: u64 = 5;
        let mut cluster = bytes(5, self.token.as_bytes());
        for Node { name, peer_url } in &self.members {
            let node = [
                bytes(1, name.as_bytes()),
                bytes(2, peer_url.as_bytes()),
                number(TLS_ENABLED, 1),
            ];
            cluster.extend(bytes(7, &node.concat()));
        }
        [bytes(2, &cluster), bytes(3, self.etcd_version.as_bytes())].concat()
    }

    /// A member's write-ahead log. Its entries add all members to the cluster.
    ///
    /// Source: etcd, `server/storage/wal/walpb/record.proto`, `raft/raftpb/raft.proto`, `api/etcdserverpb/etcdserver.proto`.
    fn log(&self, member: usize) -> Vec<u8> {
        let mut log = Log::default();
        log.add(CHECKSUM, b"");
        let ids = [number(1, self.member_id(member)), number(2, self.id)];
        log.add(METADATA, &ids.concat());
        log.add(
            SNAPSHOT_RECORD,
            &[number(1, 1), number(2, 1), bytes(3, b"")].concat(),
        );
        for (index, Node { name, peer_url }) in self.members.iter().enumerate() {
            let id = self.member_id(index);
            let context = json!({"id": id, "peerURLs": [peer_url], "name": name}).to_string();
            let change = [
                number(1, 0),
                number(2, 0),
                number(3, id),
                bytes(4, context.as_bytes()),
            ];
            let entry = [
                number(1, 1),
                number(2, 1),
                number(3, 2 + index as u64),
                bytes(4, &change.concat()),
            ];
            log.add(ENTRY, &entry.concat());
        }
        let committed = 1 + self.members.len() as u64;
        log.add(
            STATE,
            &[number(1, 1), number(2, 0), number(3, committed)].concat(),
        );
        log.bytes
    }
}

/// The raft snapshot at the beginning of the log.
///
/// Without it, a member that is added later would get the log instead of the database, and serve without its data.
fn snapshot() -> Vec<u8> {
    let metadata = [bytes(1, b""), number(2, 1), number(3, 1)].concat();
    let message = [bytes(1, b"{}"), bytes(2, &metadata)].concat();
    let checksum = u64::from(crc32c::crc32c(&message));
    [number(1, checksum), bytes(2, &message)].concat()
}

/// A write-ahead log. Each record has the checksum of all records so far.
#[derive(Default)]
struct Log {
    bytes: Vec<u8>,
    checksum: u32,
}

impl Log {
    fn add(&mut self, kind: u64, data: &[u8]) {
        self.checksum = crc32c::crc32c_append(self.checksum, data);
        let mut record = [number(1, kind), number(2, u64::from(self.checksum))].concat();
        if !data.is_empty() {
            record.extend(bytes(3, data));
        }
        let padding = record.len().next_multiple_of(8) - record.len();
        let mut length = record.len() as u64;
        if padding > 0 {
            length |= (0x80 | padding as u64) << 56;
        }
        self.bytes.extend(length.to_le_bytes());
        self.bytes.extend(record);
        self.bytes.extend(vec![0; padding]);
    }
}

/// Reads a file from its start. The volumes of all members are written at the same time from one file.
struct FromStart<'a>(&'a File, u64);

impl Read for FromStart<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Self(file, offset) = self;
        let read = file.read_at(buffer, *offset)?;
        *offset += read as u64;
        Ok(read)
    }
}
