//! Writes the volumes of an etcd cluster that begins anew.
//!
//! A volume has etcd-manager's file `/state`, and etcd's data directory with the database and a write-ahead log (WAL)
//! that only names the members. etcd-manager creates everything else.

use std::error::Error;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;

use mkext4::{FsBuilder, InodeCount, Meta, Options, ROOT};
use prost::Message;
use serde_json::json;

use crate::blocks::Blocks;
use crate::log::LogWriter;
use crate::messages::{
    ADD_NODE, CONF_CHANGE, ConfChange, ConfState, Entry, EtcdCluster, EtcdNode, EtcdState, HardState, Metadata,
    RecordType, Snapshot, SnapshotFile, SnapshotMetadata, SnapshotRecord,
};

/// The names of the log and of the snapshot at its beginning have the same format.
const LOG: &str = "0000000000000000-0000000000000000.wal";
const SNAPSHOT: &str = "0000000000000001-0000000000000001.snap";

/// The raft term of the snapshot and of all entries.
const TERM: u64 = 1;
/// The raft index of the snapshot. The log's entries have the next ones.
const SNAPSHOT_INDEX: u64 = 1;

/// An etcd cluster that begins anew.
#[derive(Clone, Debug)]
pub struct NewCluster {
    /// The name of the data directory.
    pub token: String,
    /// The ids of the cluster and of its first member. The other members have the next ones. It is also the time of the
    /// restore, in microseconds since 1970.
    pub id: u64,
    /// All members, in the same order for each volume.
    pub members: Vec<Member>,
    /// The version of etcd that etcd-manager starts.
    pub etcd_version: String,
}

/// A member as etcd-manager names it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// `etcd-a`
    pub name: String,
    /// `https://etcd-a.internal.k8s.mycompany.tld:2380`
    pub peer_url: String,
}

impl Member {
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
        Some(Self { peer_url: format!("https://{name}.internal.{cluster}:{port}"), name })
    }
}

impl NewCluster {
    /// Writes the volume of the member with this index in [`Self::members`].
    ///
    /// `send` gets the index and the contents of each block of 512 KiB that the filesystem needs, once and in no fixed
    /// order. Some have only zeros, and must be stored too: on an encrypted volume, an unwritten block reads as noise.
    ///
    /// # Errors
    ///
    /// If the database can't be read or doesn't fit, and the errors of `send`.
    pub fn write_volume(
        &self,
        member: usize,
        size_gib: u64,
        database: &File,
        send: &mut dyn FnMut(u64, Vec<u8>) -> io::Result<()>,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        let uuid = [self.id, self.member_id(member)].map(u64::to_be_bytes);
        let seconds = (self.id / 1_000_000) as i64;
        let mut options = Options::new(size_gib << 30, *uuid.as_flattened().as_array().expect("16 bytes"), seconds);
        // With the defaults, empty structures would use 450 MB of 20 GiB.
        options.inodes = InodeCount::Exact(4096);
        options.journal_blocks = Some(4096);
        options.reserved_percent = 0;
        let [directory, file] = [0o700, 0o600].map(|mode| Meta::new(mode, 0, 0, (seconds, 0)));

        let state = self.state();
        let log = self.log(member);
        let snapshot = snapshot();
        let mut builder = FsBuilder::new(options)?;
        let state_file = builder.file(ROOT, "state", file, state.len() as u64)?;
        let data = builder.mkdir(ROOT, "data", directory)?;
        let token = builder.mkdir(data, &self.token, directory)?;
        let member = builder.mkdir(token, "member", directory)?;
        let wal = builder.mkdir(member, "wal", directory)?;
        let log_file = builder.file(wal, LOG, file, log.len() as u64)?;
        let snap = builder.mkdir(member, "snap", directory)?;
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

    /// etcd-manager's file `/state`.
    fn state(&self) -> Vec<u8> {
        let nodes = self.members.iter().map(|member| EtcdNode {
            name: member.name.clone(),
            peer_urls: vec![member.peer_url.clone()],
            tls_enabled: true,
        });
        let state = EtcdState {
            cluster: EtcdCluster { cluster_token: self.token.clone(), nodes: nodes.collect() },
            etcd_version: self.etcd_version.clone(),
            quarantined: false,
        };
        state.encode_to_vec()
    }

    /// A member's write-ahead log. Its entries add all members to the cluster.
    fn log(&self, member: usize) -> Vec<u8> {
        let mut log = LogWriter::default();
        log.add(RecordType::Crc, &());
        let metadata = Metadata { node_id: self.member_id(member), cluster_id: self.id };
        log.add(RecordType::Metadata, &metadata);
        let snapshot = SnapshotRecord { index: SNAPSHOT_INDEX, term: TERM, conf_state: ConfState {} };
        log.add(RecordType::Snapshot, &snapshot);
        for member in 0..self.members.len() {
            log.add(RecordType::Entry, &self.entry_that_adds(member));
        }
        let state = HardState { term: TERM, vote: 0, commit: SNAPSHOT_INDEX + self.members.len() as u64 };
        log.add(RecordType::State, &state);
        log.bytes
    }

    fn entry_that_adds(&self, member: usize) -> Entry {
        let Member { name, peer_url } = &self.members[member];
        let node_id = self.member_id(member);
        let context = json!({"id": node_id, "peerURLs": [peer_url], "name": name});
        let change = ConfChange { id: 0, r#type: ADD_NODE, node_id, context: context.to_string().into_bytes() };
        Entry {
            r#type: CONF_CHANGE,
            term: TERM,
            index: SNAPSHOT_INDEX + 1 + member as u64,
            data: change.encode_to_vec(),
        }
    }
}

/// The raft snapshot at the beginning of the log.
///
/// Without it, a member that is added later would get the log instead of the database, and serve without its data.
fn snapshot() -> Vec<u8> {
    let snapshot = Snapshot {
        data: b"{}".to_vec(),
        metadata: SnapshotMetadata { conf_state: ConfState {}, index: SNAPSHOT_INDEX, term: TERM },
    };
    let data = snapshot.encode_to_vec();
    let crc = crc32c::crc32c(&data);
    SnapshotFile { crc, data }.encode_to_vec()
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
