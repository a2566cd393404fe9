//! Cuts what is written to a volume into blocks, as `PutSnapshotBlock` needs them.

use std::collections::BTreeMap;
use std::io::Result;

use mkext4::RegionSink;

/// Bytes in a block of a snapshot.
pub(crate) const BLOCK_BYTES: usize = 512 * 1024;

/// Passes each block to `send` as soon as all of its bytes are known. Blocks that have only unused space are left out.
pub(crate) struct Blocks<Send> {
    send: Send,
    /// By index.
    incomplete: BTreeMap<u64, Block>,
}

struct Block {
    contents: Vec<u8>,
    known_bytes: usize,
    /// Whether it has part of a file or of the filesystem's structures, even if that part has only zeros.
    /// The journal's empty body and the unused ends of inode tables don't count: mkext4 passes them as unused space.
    is_used: bool,
}

impl Block {
    fn new() -> Self {
        Self { contents: vec![0; BLOCK_BYTES], known_bytes: 0, is_used: false }
    }
}

impl<Send: FnMut(u64, Vec<u8>) -> Result<()>> Blocks<Send> {
    pub(crate) fn new(send: Send) -> Self {
        Self { send, incomplete: BTreeMap::new() }
    }

    /// Adds bytes at an offset. `bytes` is `None` for unused space.
    fn add(&mut self, mut offset: u64, length: u64, mut bytes: Option<&[u8]>) -> Result<()> {
        let end = offset + length;
        while offset < end {
            let within = (offset % BLOCK_BYTES as u64) as usize;
            let part = (end - offset).min((BLOCK_BYTES - within) as u64) as usize;
            if bytes.is_some() || part < BLOCK_BYTES {
                let index = offset / BLOCK_BYTES as u64;
                let block = self.incomplete.entry(index).or_insert_with(Block::new);
                if let Some(bytes) = &mut bytes {
                    let (now, later) = bytes.split_at(part);
                    block.contents[within..within + part].copy_from_slice(now);
                    block.is_used = true;
                    *bytes = later;
                }
                block.known_bytes += part;
                if block.known_bytes == BLOCK_BYTES
                    && let Some(block) = self.incomplete.remove(&index)
                    && block.is_used
                {
                    (self.send)(index, block.contents)?;
                }
            }
            offset += part as u64;
        }
        Ok(())
    }
}

impl<Send: FnMut(u64, Vec<u8>) -> Result<()>> RegionSink for Blocks<Send> {
    fn data(&mut self, offset: u64, bytes: &[u8]) -> Result<()> {
        self.add(offset, bytes.len() as u64, Some(bytes))
    }

    fn zeros(&mut self, offset: u64, length: u64) -> Result<()> {
        self.add(offset, length, None)
    }
}
