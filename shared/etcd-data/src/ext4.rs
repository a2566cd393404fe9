//! Reads an ext4 filesystem on a volume without partitions, as if it were mounted.
//!
//! The snapshot of a mounted volume has newer versions of some blocks in its journal. When Linux mounts the volume, it
//! copies them to their places. This module keeps them in memory instead, and never writes.
//!
//! It supports the formats that `mkfs.ext4` has created by default since 2012. All others are
//! [`ReadError::Unsupported`]. Checksums are verified if the filesystem has them.
//!
//! No crate can do this for us. ext4-view comes closest, but it doesn't replay a journal that wraps around its end or
//! has escaped blocks, and the snapshot of a running etcd can have both.

mod directory;
mod extents;
mod inode;
mod journal;
mod superblock;
mod volume;

use std::io::Write;

use self::inode::ROOT;
pub(crate) use self::inode::{Inode, Kind};
use self::superblock::{SUPERBLOCK_BYTES, SUPERBLOCK_OFFSET, Superblock};
pub use self::volume::ReadVolume;
use self::volume::Volume;
use crate::ReadError;

/// A multiple of each size of blocks.
const COPIED_AT_ONCE_BYTES: u64 = 512 * 1024;

/// A filesystem on a volume.
pub(crate) struct Ext4<'a> {
    volume: Volume<'a>,
    superblock: Superblock,
}

impl<'a> Ext4<'a> {
    /// Reads the superblock and the journal.
    pub(crate) fn open(source: &'a dyn ReadVolume) -> Result<Self, ReadError> {
        let volume = Volume::new(source);
        let superblock = read_superblock(&volume)?;
        let mut ext4 = Self { volume, superblock };
        ext4.volume.block_bytes = ext4.superblock.block_bytes;
        if ext4.superblock.needs_recovery {
            let journal = ext4.extents(&ext4.inode(ext4.superblock.journal_inode)?)?;
            ext4.volume.newer_blocks = journal::newer_blocks(&ext4.volume, &journal)?;
            // The journal may have a newer superblock.
            ext4.superblock = read_superblock(&ext4.volume)?;
        }
        Ok(ext4)
    }

    /// Whether no file can grow, because only the blocks are free that the kernel reserves for itself.
    ///
    /// Source: Linux, `fs/ext4/super.c` (`ext4_calculate_resv_clusters`).
    pub(crate) fn is_full(&self) -> Result<bool, ReadError> {
        let Superblock { blocks, blocks_per_group, block_bytes, .. } = self.superblock;
        let reserved = (blocks / 50).min(4096);
        // With blocks of 1 KiB, the first block belongs to no group.
        let grouped = blocks.saturating_sub(u64::from(block_bytes == 1024));
        let mut free = 0;
        for group in 0..grouped.div_ceil(u64::from(blocks_per_group)) {
            free += self.group(group)?.free_blocks;
            if free > reserved {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Looks up an absolute path, whose parts are separated by `/`.
    pub(crate) fn find(&self, path: &str) -> Result<Option<Inode>, ReadError> {
        let mut inode = self.inode(ROOT)?;
        for part in path.split('/').filter(|part| !part.is_empty()) {
            let names = self.names(&inode)?;
            let Some((_, number)) = names.iter().find(|(name, _)| name == part) else {
                return Ok(None);
            };
            inode = self.inode(*number)?;
        }
        Ok(Some(inode))
    }

    /// Copies the contents of a file. Holes read as zeros.
    pub(crate) fn copy(&self, file: &Inode, target: &mut dyn Write) -> Result<(), ReadError> {
        let extents = self.extents(file)?;
        let block_bytes = self.superblock.block_bytes;
        let mut buffer = vec![0; file.size_bytes.min(COPIED_AT_ONCE_BYTES).next_multiple_of(block_bytes) as usize];
        for start in (0..file.size_bytes).step_by(COPIED_AT_ONCE_BYTES as usize) {
            let used_bytes = COPIED_AT_ONCE_BYTES.min(file.size_bytes - start);
            let blocks = start / block_bytes..(start + used_bytes).div_ceil(block_bytes);
            for (block, contents) in blocks.zip(buffer.chunks_mut(block_bytes as usize)) {
                match extents.locate(block) {
                    Some(place) => self.volume.read(place.saturating_mul(block_bytes), contents)?,
                    None => self.volume.read_hole(contents)?,
                }
            }
            target.write_all(&buffer[..used_bytes as usize])?;
        }
        Ok(target.flush()?)
    }
}

fn read_superblock(volume: &Volume) -> Result<Superblock, ReadError> {
    let mut bytes = [0; SUPERBLOCK_BYTES];
    volume.read(SUPERBLOCK_OFFSET, &mut bytes)?;
    if bytes == [0; SUPERBLOCK_BYTES] && is_blank(volume)? {
        return Err(ReadError::NoFilesystem);
    }
    Superblock::parse(&bytes, volume.size_bytes())
}

/// Whether a volume begins with zeros only. Partition tables and other filesystems begin within the first MiB.
fn is_blank(volume: &Volume) -> Result<bool, ReadError> {
    let mut beginning = vec![0; volume.size_bytes().min(1 << 20) as usize];
    volume.read(0, &mut beginning)?;
    Ok(beginning.iter().all(|byte| *byte == 0))
}

/// CRC-32C as in ext4, without the usual inversions before and after.
fn crc32c(seed: u32, bytes: &[u8]) -> u32 {
    !crc32c::crc32c_append(!seed, bytes)
}
