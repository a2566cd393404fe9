//! Finds the contents of a file on the volume.
//!
//! Source: Linux, `fs/ext4/ext4_extents.h`, `fs/ext4/extents.c` (`__ext4_ext_check`).

use super::{Ext4, Inode, crc32c};
use crate::ReadError;
use crate::bytes::{le16, le32};

/// More extents would take more than 16 MiB of memory. Only a very fragmented database has so many.
const EXTENTS_MAX: usize = 1 << 19;
const MAGIC: u16 = 0xf30a;
const DEPTH_MAX: u16 = 5;
/// The size of an extent, of an index entry, and of a node's header.
const ENTRY_BYTES: usize = 12;
/// A larger length means that the extent is preallocated. It has not been written and reads as zeros.
const WRITTEN_BLOCKS_MAX: u16 = 1 << 15;

/// The extents of a file, in ascending order without overlaps.
#[derive(Debug, Default)]
pub(super) struct Extents(Vec<Extent>);

/// Consecutive blocks of the file that are also consecutive on the volume.
#[derive(Debug)]
struct Extent {
    first_block: u64,
    blocks: u64,
    /// The position of the first block on the volume. `None` if the blocks read as zeros.
    on_volume: Option<u64>,
}

impl Extents {
    /// Returns the position of a block on the volume, or `None` if the block reads as zeros.
    pub(super) fn locate(&self, block: u64) -> Option<u64> {
        let after = self.0.partition_point(|extent| extent.first_block <= block);
        let extent = self.0.get(after.checked_sub(1)?)?;
        let nth = block - extent.first_block;
        (nth < extent.blocks).then_some(extent.on_volume? + nth)
    }

    /// The number of blocks up to the end of the last extent.
    fn end(&self) -> u64 {
        self.0.last().map_or(0, |extent| extent.first_block + extent.blocks)
    }
}

impl Ext4<'_> {
    pub(super) fn extents(&self, inode: &Inode) -> Result<Extents, ReadError> {
        let mut extents = Extents::default();
        let depth = le16(&inode.extents, 6);
        if depth > DEPTH_MAX {
            return Err(damaged(inode, "it is too deep"));
        }
        self.read_node(inode, &inode.extents, depth, &mut extents)?;
        Ok(extents)
    }

    fn read_node(&self, inode: &Inode, node: &[u8], depth: u16, extents: &mut Extents) -> Result<(), ReadError> {
        let [magic, entries, _, found_depth] = [0, 2, 4, 6].map(|at| le16(node, at));
        let end = ENTRY_BYTES * (1 + usize::from(entries));
        if magic != MAGIC || found_depth != depth || end > node.len() {
            return Err(damaged(inode, "one of its blocks has a wrong header"));
        }
        for entry in node[ENTRY_BYTES..end].as_chunks::<ENTRY_BYTES>().0 {
            if depth == 0 {
                self.read_extent(inode, entry, extents)?;
                continue;
            }
            let before = extents.end();
            let child = u64::from(le16(entry, 8)) << 32 | u64::from(le32(entry, 4));
            let child = self.volume.read_block(child)?;
            check_node(inode, &child)?;
            self.read_node(inode, &child, depth - 1, extents)?;
            if extents.end() == before {
                return Err(damaged(inode, "one of its blocks is empty"));
            }
        }
        Ok(())
    }

    fn read_extent(&self, inode: &Inode, entry: &[u8], extents: &mut Extents) -> Result<(), ReadError> {
        let first_block = u64::from(le32(entry, 0));
        let length = le16(entry, 4);
        let on_volume = u64::from(le16(entry, 6)) << 32 | u64::from(le32(entry, 8));
        let is_written = length <= WRITTEN_BLOCKS_MAX;
        let blocks = u64::from(if is_written { length } else { length - WRITTEN_BLOCKS_MAX });
        if blocks == 0 || first_block < extents.end() {
            return Err(damaged(inode, "its extents are empty or overlap"));
        }
        if on_volume + blocks > self.superblock.blocks {
            return Err(damaged(inode, "it refers to blocks beyond the filesystem's end"));
        }
        if extents.0.len() >= EXTENTS_MAX {
            return Err(ReadError::unsupported(format!(
                "The file with inode {} is in more than {EXTENTS_MAX} pieces.",
                inode.number
            )));
        }
        extents.0.push(Extent { first_block, blocks, on_volume: is_written.then_some(on_volume) });
        Ok(())
    }
}

/// Source: Linux, `fs/ext4/extents.c`, `ext4_extent_block_csum_verify`.
fn check_node(inode: &Inode, node: &[u8]) -> Result<(), ReadError> {
    let Some(seed) = inode.checksum_seed else {
        return Ok(());
    };
    let end = ENTRY_BYTES * (1 + usize::from(le16(node, 4)));
    let is_right = end + 4 <= node.len() && crc32c(seed, &node[..end]) == le32(node, end);
    if is_right { Ok(()) } else { Err(damaged(inode, "one of its blocks has a wrong checksum")) }
}

fn damaged(inode: &Inode, what: &str) -> ReadError {
    ReadError::damaged(format!("The extent tree of inode {} is damaged: {what}.", inode.number))
}
