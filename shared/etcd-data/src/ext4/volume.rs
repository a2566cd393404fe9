//! The bytes of a volume, with the journal's newer blocks in place of the old ones.

use std::cell::Cell;
use std::collections::HashMap;

use crate::ReadError;

/// How often all bytes of a volume may be read. A sound filesystem is read about once. One in which many files share
/// their blocks could keep the reader busy for days.
const READS_MAX: u64 = 2;

/// Read access to the bytes of a volume.
///
/// The database is read in ascending order, so implementations should fetch the next bytes in advance. They should also
/// keep the bytes that were read last, because metadata is read again and again.
pub trait ReadVolume {
    fn size_bytes(&self) -> u64;

    /// Fills the buffer from an offset. The range never crosses a multiple of 4 KiB.
    ///
    /// # Errors
    ///
    /// Only [`ReadError::Unreadable`], if the volume can't be accessed.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), ReadError>;
}

pub(super) struct Volume<'a> {
    source: &'a dyn ReadVolume,
    bytes_read: Cell<u64>,
    /// The size of the filesystem's blocks.
    pub(super) block_bytes: u64,
    /// Blocks of the filesystem that have newer contents in the journal.
    pub(super) newer_blocks: HashMap<u64, Vec<u8>>,
}

impl<'a> Volume<'a> {
    pub(super) fn new(source: &'a dyn ReadVolume) -> Self {
        Self { source, bytes_read: Cell::new(0), block_bytes: 1024, newer_blocks: HashMap::new() }
    }

    pub(super) fn size_bytes(&self) -> u64 {
        self.source.size_bytes()
    }

    /// Fills the buffer from an offset. The range may be in several blocks.
    pub(super) fn read(&self, mut offset: u64, buffer: &mut [u8]) -> Result<(), ReadError> {
        self.count(buffer.len())?;
        let mut rest = buffer;
        while !rest.is_empty() {
            let within = (offset % self.block_bytes) as usize;
            let length = rest.len().min(self.block_bytes as usize - within);
            let (part, after) = rest.split_at_mut(length);
            match self.newer_blocks.get(&(offset / self.block_bytes)) {
                Some(newer) => part.copy_from_slice(&newer[within..within + length]),
                None => self.read_source(offset, part)?,
            }
            offset = offset.saturating_add(length as u64);
            rest = after;
        }
        Ok(())
    }

    /// Counts the bytes that were read, also those of holes in files.
    fn count(&self, bytes: usize) -> Result<(), ReadError> {
        self.bytes_read.set(self.bytes_read.get() + bytes as u64);
        if self.bytes_read.get() / READS_MAX > self.size_bytes() {
            return Err(ReadError::unsupported(
                "The filesystem can't be read in a reasonable time, because several files seem to share their blocks.",
            ));
        }
        Ok(())
    }

    /// Reads a whole block of the filesystem.
    pub(super) fn read_block(&self, block: u64) -> Result<Vec<u8>, ReadError> {
        let mut bytes = vec![0; self.block_bytes as usize];
        self.read(block.saturating_mul(self.block_bytes), &mut bytes)?;
        Ok(bytes)
    }

    /// Fills the buffer with a block that a file doesn't have.
    pub(super) fn read_hole(&self, buffer: &mut [u8]) -> Result<(), ReadError> {
        buffer.fill(0);
        self.count(buffer.len())
    }

    fn read_source(&self, offset: u64, buffer: &mut [u8]) -> Result<(), ReadError> {
        if offset.saturating_add(buffer.len() as u64) > self.size_bytes() {
            return Err(ReadError::damaged(format!(
                "The filesystem refers to byte {offset}, but the volume has only {} bytes.",
                self.size_bytes()
            )));
        }
        self.source.read_at(offset, buffer)
    }
}
