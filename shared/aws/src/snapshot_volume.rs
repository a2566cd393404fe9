//! Makes a snapshot readable like a volume, for the crate `etcd_data`.

use std::cell::{OnceCell, RefCell};
use std::num::NonZeroUsize;
use std::sync::{Arc, Weak};

use aws_sdk_ebs::Client;
use aws_sdk_ebs::types::Block;
use etcd_backup_core::error::AwsError;
use etcd_backup_core::ids::SnapshotId;
use etcd_data::ReadError;
use etcd_data::volume::ReadVolume;
use futures::future::{RemoteHandle, Shared};
use futures::{FutureExt, TryFutureExt};
use lru::LruCache;
use tokio::runtime::Handle;

use crate::Aws;
use crate::ebs::{BLOCK_BYTES, client, get_block, list_blocks};

/// How many blocks are fetched in advance while reads are sequential. A larger number isn't faster with the network of
/// a Lambda function.
const AHEAD: usize = 32;
/// Reads that skip fewer blocks than this count as sequential, because a file may have gaps.
const GAP_MAX: usize = 4;
/// How many blocks are kept, including those fetched in advance. They take 32 MiB.
const KEPT_MAX: NonZeroUsize = NonZeroUsize::new(64).unwrap();

/// The blocks of a snapshot. They are fetched when they are needed, or in advance while reads are sequential.
pub struct SnapshotVolume {
    ebs: Client,
    snapshot: SnapshotId,
    size_bytes: u64,
    blocks: Vec<Block>,
    /// The contents of the blocks that were used last, by their position in `blocks`.
    kept: RefCell<LruCache<usize, Fetch>>,
    caller: Weak<()>,
    /// The first error of a read.
    pub failure: OnceCell<AwsError>,
}

/// A call that runs in the background. It is cancelled when the last clone of this is dropped.
type Fetch = Shared<RemoteHandle<Result<Arc<Vec<u8>>, AwsError>>>;

impl SnapshotVolume {
    /// Opens a snapshot. A thread can't be cancelled, so reads fail as soon as `caller` is dropped.
    pub async fn open(aws: &Aws, snapshot: SnapshotId, caller: &Arc<()>) -> Result<Self, AwsError> {
        let ebs = client(aws);
        let (blocks, size_bytes) = list_blocks(&ebs, &snapshot).await?;
        Ok(Self {
            ebs,
            snapshot,
            size_bytes,
            blocks,
            kept: RefCell::new(LruCache::new(KEPT_MAX)),
            caller: Arc::downgrade(caller),
            failure: OnceCell::new(),
        })
    }

    /// Starts to fetch one of `blocks`, and the next ones if reads are sequential.
    fn fetch(&self, position: usize) -> Fetch {
        let start = |position: usize| {
            let block = self.blocks[position].clone();
            let call = get_block(self.ebs.clone(), self.snapshot.clone(), block);
            let (call, answer) = call.map_ok(Arc::new).remote_handle();
            tokio::spawn(call);
            answer.shared()
        };
        let mut kept = self.kept.borrow_mut();
        let mut before = position.saturating_sub(GAP_MAX)..position;
        let is_sequential = before.any(|before| kept.contains(&before));
        let contents = kept.get_or_insert(position, || start(position)).clone();
        if is_sequential {
            for next in (position + 1..self.blocks.len()).take(AHEAD) {
                kept.get_or_insert(next, || start(next));
            }
        }
        contents
    }
}

impl ReadVolume for SnapshotVolume {
    fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), ReadError> {
        if self.caller.strong_count() == 0 {
            return Err(ReadError::Unreadable("Nobody waits any more.".to_owned()));
        }
        let (index, blocks) = (i32::try_from(offset / BLOCK_BYTES).ok(), &self.blocks);
        let Ok(position) = blocks.binary_search_by_key(&index, Block::block_index) else {
            buffer.fill(0);
            return Ok(());
        };
        let block = Handle::current().block_on(self.fetch(position));
        let block = block.map_err(|error| {
            ReadError::Unreadable(self.failure.get_or_init(|| error).to_string())
        })?;
        buffer.copy_from_slice(&block[(offset % BLOCK_BYTES) as usize..][..buffer.len()]);
        Ok(())
    }
}
