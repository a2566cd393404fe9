//! Makes a snapshot readable like a volume, for the crate `etcd_data`.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::sync::{Arc, Weak};

use aws_lc_rs::digest::{Context, Digest, SHA256};
use etcd_backup_aws::Aws;
use etcd_backup_aws::ebs::{BLOCK_BYTES, Block, CALLS_MAX, Contents, Ebs};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::ids::SnapshotId;
use etcd_data::ReadError;
use etcd_data::volume::ReadVolume;
use futures::future::{RemoteHandle, Shared};
use futures::{FutureExt, TryFutureExt};
use lru::LruCache;
use tokio::runtime::Handle;

use crate::error::{OpenError, run_blocking};

/// Reads that skip fewer blocks than this count as sequential, because a file may have gaps.
const GAP_MAX: usize = 4;
/// How many blocks are kept, including those fetched in advance. They take 32 MiB.
const KEPT_MAX: NonZeroUsize = NonZeroUsize::new(2 * CALLS_MAX).unwrap();

/// The blocks of a snapshot. They are fetched when they are needed, or in advance while reads are sequential.
pub struct EbsReader {
    ebs: Ebs,
    snapshot: SnapshotId,
    size_bytes: u64,
    blocks: Vec<Block>,
    /// The contents of the blocks that were used last, by their position in `blocks`.
    kept: RefCell<LruCache<usize, Fetch>>,
    /// The block of the last read, with its position in `blocks`. Most reads are in the same one.
    last: RefCell<Option<(usize, Arc<Contents>)>>,
    /// The blocks that were read so far, if somebody wants their checksum.
    checksum: RefCell<Option<BlocksChecksum>>,
    caller: Weak<()>,
    /// The first error of a read.
    failure: OnceCell<AwsError>,
}

/// A call that runs in the background. It is cancelled when the last clone of this is dropped.
type Fetch = Shared<RemoteHandle<Result<Arc<Contents>, AwsError>>>;

/// One checksum for the blocks of a snapshot, which may be added in any order.
#[derive(Default)]
pub struct BlocksChecksum(BTreeMap<u64, Option<Digest>>);

impl BlocksChecksum {
    /// Adds a block, unless it has been added before.
    pub fn add(&mut self, index: u64, block: &Contents) {
        // EBS needn't list a block that has only zeros.
        static ZEROS: [u8; BLOCK_BYTES as usize] = [0; _];
        let checksum = || (block.bytes() != ZEROS).then(|| block.sha256());
        self.0.entry(index).or_insert_with(checksum);
    }

    /// A SHA-256 in hexadecimal digits.
    pub fn finish(&self) -> String {
        let mut all = Context::new(&SHA256);
        for (index, checksum) in &self.0 {
            if let Some(checksum) = checksum {
                all.update(&index.to_be_bytes());
                all.update(checksum.as_ref());
            }
        }
        hex::encode(all.finish())
    }
}

impl EbsReader {
    /// Passes a snapshot to `work`, on a thread of its own. If nobody waits for the result any more, all reads fail.
    pub async fn read<T: Send + 'static>(
        aws: &Aws,
        snapshot: &SnapshotId,
        work: impl FnOnce(&Self) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, OpenError> {
        let ebs = Ebs::new(aws);
        let caller = Arc::new(());
        let (blocks, size_bytes) = ebs.list_blocks(snapshot).await?;
        let volume = Self {
            ebs,
            snapshot: snapshot.clone(),
            size_bytes,
            blocks,
            kept: RefCell::new(LruCache::new(KEPT_MAX)),
            last: RefCell::default(),
            checksum: RefCell::default(),
            caller: Arc::downgrade(&caller),
            failure: OnceCell::new(),
        };
        match run_blocking(move || Ok((work(&volume), volume.failure.into_inner()))).await? {
            (_, Some(failure)) => Err(failure.into()),
            (result, None) => Ok(result?),
        }
    }

    /// Does some work, and returns its result and the checksum of all blocks. Fetches those that the work hasn't read.
    pub fn with_checksum<T>(&self, work: impl FnOnce() -> Result<T, ReadError>) -> Result<(T, String), ReadError> {
        self.checksum.replace(Some(BlocksChecksum::default()));
        self.last.take();
        let result = work()?;
        let is_read = |index| matches!(&*self.checksum.borrow(), Some(read) if read.0.contains_key(index));
        for block in self.blocks.iter().filter(|block| !is_read(&block.index)) {
            self.read_at(block.index * BLOCK_BYTES, &mut [])?;
        }
        Ok((result, self.checksum.take().unwrap_or_default().finish()))
    }

    /// The contents of one of `blocks`.
    fn block(&self, position: usize) -> Result<Arc<Contents>, ReadError> {
        let mut last = self.last.borrow_mut();
        if let Some((_, block)) = last.as_ref().filter(|(before, _)| *before == position) {
            return Ok(Arc::clone(block));
        }
        let block = Handle::current()
            .block_on(self.fetch(position))
            .map_err(|error| ReadError::Unreadable(self.failure.get_or_init(|| error).to_string()))?;
        if let Some(checksum) = self.checksum.borrow_mut().as_mut() {
            checksum.add(self.blocks[position].index, &block);
        }
        *last = Some((position, Arc::clone(&block)));
        Ok(block)
    }

    /// Starts to fetch one of `blocks`, and the next ones if reads are sequential.
    fn fetch(&self, position: usize) -> Fetch {
        let start = |position: usize| {
            let block = self.blocks[position].clone();
            let call = self.ebs.clone().get_block(self.snapshot.clone(), block);
            let (call, handle) = call.map_ok(Arc::new).remote_handle();
            tokio::spawn(call);
            handle.shared()
        };
        let mut kept = self.kept.borrow_mut();
        let mut before = position.saturating_sub(GAP_MAX)..position;
        let is_sequential = before.any(|before| kept.contains(&before));
        let contents = kept.get_or_insert(position, || start(position)).clone();
        if is_sequential {
            for next in (position + 1..self.blocks.len()).take(CALLS_MAX) {
                kept.get_or_insert(next, || start(next));
            }
        }
        contents
    }
}

impl ReadVolume for EbsReader {
    fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), ReadError> {
        // A thread can't be cancelled.
        if self.caller.strong_count() == 0 {
            return Err(ReadError::Unreadable("Nobody waits any more.".to_owned()));
        }
        let index = offset / BLOCK_BYTES;
        let found = self.blocks.binary_search_by_key(&index, |one| one.index);
        let Ok(position) = found else {
            buffer.fill(0);
            return Ok(());
        };
        buffer.copy_from_slice(&self.block(position)?.bytes()[(offset % BLOCK_BYTES) as usize..][..buffer.len()]);
        Ok(())
    }
}
