//! Reads inodes, which describe files and directories.
//!
//! Source: Linux, `fs/ext4/ext4.h` (`struct ext4_group_desc`, `struct ext4_inode`).

use super::superblock::SUPERBLOCK_OFFSET;
use super::{Ext4, crc32c};
use crate::ReadError;
use crate::bytes::{le16, le32};

/// The inode of the root directory.
pub(super) const ROOT: u32 = 2;

const CHECKSUM_LOW_AT: usize = 0x7c;
const CHECKSUM_HIGH_AT: usize = 0x82;
const FLAG_EXTENTS: u32 = 0x8_0000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    File,
    Directory,
    /// Anything else, such as a symbolic link. It is never followed.
    Other,
}

#[derive(Clone, Debug)]
pub(crate) struct Inode {
    pub(super) number: u32,
    pub(crate) kind: Kind,
    pub(crate) size_bytes: u64,
    /// In seconds since 1970.
    pub(crate) modified: u32,
    /// The initial value for the checksums of its directory and extent blocks.
    pub(super) checksum_seed: Option<u32>,
    /// The first node of its extent tree.
    pub(super) extents: Vec<u8>,
}

/// A part of the filesystem, with its own inodes and blocks.
pub(super) struct Group {
    /// The first block of its inodes.
    inode_table: u64,
    pub(super) free_blocks: u64,
}

impl Ext4<'_> {
    /// Reads an inode that is in use.
    pub(crate) fn inode(&self, number: u32) -> Result<Inode, ReadError> {
        let damaged = |what: &str| ReadError::damaged(format!("Inode {number} of the filesystem {what}."));
        if number == 0 || number > self.superblock.inodes {
            return Err(damaged("doesn't exist, but a directory refers to it"));
        }
        let mut bytes = vec![0; self.superblock.inode_bytes];
        self.volume.read(self.inode_offset(number)?, &mut bytes)?;

        let checksum_seed = self.superblock.checksum_seed.map(|seed| {
            let generation = &bytes[0x64..0x68];
            crc32c(crc32c(seed, &number.to_le_bytes()), generation)
        });
        if checksum_seed.is_some_and(|seed| !is_checksum_right(&bytes, seed)) {
            return Err(damaged("has a wrong checksum"));
        }
        if le16(&bytes, 0x1a) == 0 {
            return Err(damaged("is deleted, but a directory refers to it"));
        }
        let kind = match le16(&bytes, 0x0) & 0xf000 {
            0x8000 => Kind::File,
            0x4000 => Kind::Directory,
            _ => Kind::Other,
        };
        if kind != Kind::Other && le32(&bytes, 0x20) & FLAG_EXTENTS == 0 {
            return Err(ReadError::unsupported("The filesystem has files without extents, which aren't supported."));
        }
        Ok(Inode {
            number,
            kind,
            size_bytes: u64::from(le32(&bytes, 0x6c)) << 32 | u64::from(le32(&bytes, 0x4)),
            modified: le32(&bytes, 0x10),
            checksum_seed,
            extents: bytes[0x28..0x64].to_vec(),
        })
    }

    /// Returns the position of an inode on the volume.
    fn inode_offset(&self, number: u32) -> Result<u64, ReadError> {
        let superblock = &self.superblock;
        let group = u64::from((number - 1) / superblock.inodes_per_group);
        let nth = u64::from((number - 1) % superblock.inodes_per_group);
        let table = self.group(group)?.inode_table.saturating_mul(superblock.block_bytes);
        Ok(table.saturating_add(nth * superblock.inode_bytes as u64))
    }

    /// Reads the descriptor of a block group.
    pub(super) fn group(&self, group: u64) -> Result<Group, ReadError> {
        let superblock = &self.superblock;
        let per_block = superblock.block_bytes / superblock.descriptor_bytes as u64;
        // The descriptors begin in the block after the superblock.
        let first = SUPERBLOCK_OFFSET / superblock.block_bytes;
        let mut block = first + 1 + group / per_block;
        if group / per_block >= superblock.first_scattered {
            let described = group - group % per_block;
            let start = described * u64::from(superblock.blocks_per_group);
            block = first + start + u64::from(has_superblock(described));
        }
        // Descriptors of 32 bytes have no upper half.
        let mut bytes = [0; 64];
        let used = superblock.descriptor_bytes.min(bytes.len());
        let nth = group % per_block * superblock.descriptor_bytes as u64;
        let offset = block.saturating_mul(superblock.block_bytes).saturating_add(nth);
        self.volume.read(offset, &mut bytes[..used])?;
        Ok(Group {
            inode_table: u64::from(le32(&bytes, 0x28)) << 32 | u64::from(le32(&bytes, 0x8)),
            free_blocks: u64::from(le16(&bytes, 0x2c)) << 16 | u64::from(le16(&bytes, 0xc)),
        })
    }
}

/// Whether a group begins with a copy of the superblock. Source: Linux, `fs/ext4/balloc.c`, `ext4_bg_has_super`.
fn has_superblock(group: u64) -> bool {
    let is_power = |base: u64| {
        let mut powers = std::iter::successors(Some(1), |power| Some(power * base));
        powers.find(|power| *power >= group) == Some(group)
    };
    group == 0 || [3, 5, 7].into_iter().any(is_power)
}

/// Source: Linux, `fs/ext4/inode.c`, `ext4_inode_csum`.
fn is_checksum_right(bytes: &[u8], seed: u32) -> bool {
    // The upper half of the checksum exists if the inode uses the fields after its first 128 bytes.
    let has_high = bytes.len() > 0x80 && le16(bytes, 0x80) >= 4;
    let mut zeroed = bytes.to_vec();
    zeroed[CHECKSUM_LOW_AT..][..2].fill(0);
    if has_high {
        zeroed[CHECKSUM_HIGH_AT..][..2].fill(0);
    }
    let expected = crc32c(seed, &zeroed);
    le16(bytes, CHECKSUM_LOW_AT) == expected as u16
        && (!has_high || le16(bytes, CHECKSUM_HIGH_AT) == (expected >> 16) as u16)
}
