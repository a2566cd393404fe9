//! Reads the journal, which has newer contents of the filesystem's blocks.
//!
//! The journal is a ring of transactions. A transaction has descriptor blocks with the positions of the blocks that
//! follow them, lists of revoked blocks, and a commit block. Transactions without a commit block are ignored.
//!
//! Source: Linux, `include/linux/jbd2.h`, `fs/jbd2/journal.c`, `fs/jbd2/recovery.c`.

use std::collections::HashMap;

use super::crc32c;
use super::extents::Extents;
use super::volume::Volume;
use crate::ReadError;
use crate::bytes::{be16, be32};

/// More blocks would take more than 32 MiB of memory. The journals of etcd volumes have a few hundred.
const NEWER_BLOCKS_MAX: usize = 8 * 1024;
/// The number of revoked blocks in a transaction.
const REVOKED_MAX: usize = 1 << 20;

/// The first bytes of every block that belongs to the journal itself.
const MAGIC: u32 = 0xc03b_3998;
const TYPE_DESCRIPTOR: u32 = 1;
const TYPE_COMMIT: u32 = 2;
const TYPE_SUPERBLOCK: u32 = 4;
const TYPE_REVOKE: u32 = 5;

const INCOMPAT_64BIT: u32 = 0x2;
const INCOMPAT_CSUM_V3: u32 = 0x10;
const INCOMPAT_KNOWN: u32 = INCOMPAT_64BIT | INCOMPAT_CSUM_V3 | 0x1; // revoke

/// The bytes of a commit block that are used. The kernel fills the rest with zeros.
const COMMIT_BYTES: usize = 64;
const COMMIT_CHECKSUM_AT: usize = 16;

const FLAG_ESCAPED: u16 = 1;
const FLAG_SAME_UUID: u16 = 2;
const FLAG_LAST: u16 = 8;

struct Journal<'a> {
    volume: &'a Volume<'a>,
    extents: &'a Extents,
    /// The first block of the ring, and the block after its last one.
    first: u64,
    end: u64,
    /// The next block to read.
    next: u64,
    /// How many blocks of the ring have not been read.
    remaining: u64,
    /// The number of the next transaction.
    sequence: u32,
    is_64bit: bool,
    checksum_seed: Option<u32>,
}

/// Returns the blocks that Linux would copy from the journal to their places.
pub(super) fn newer_blocks(volume: &Volume, extents: &Extents) -> Result<HashMap<u64, Vec<u8>>, ReadError> {
    let mut newer = HashMap::new();
    let mut journal = Journal::open(volume, extents)?;
    while journal.next != 0
        && let Some(transaction) = journal.transaction()?
    {
        newer.extend(transaction.written);
        for block in transaction.revoked {
            newer.remove(&block);
        }
        check_count(newer.len())?;
    }
    Ok(newer)
}

#[derive(Default)]
struct Transaction {
    written: Vec<(u64, Vec<u8>)>,
    /// Blocks whose contents in this and all earlier transactions must be ignored.
    revoked: Vec<u64>,
    /// This only means damage if there is a commit block. Without one, some blocks may not have been written yet.
    has_wrong_checksum: bool,
}

impl<'a> Journal<'a> {
    fn open(volume: &'a Volume, extents: &'a Extents) -> Result<Self, ReadError> {
        let place = extents.locate(0).ok_or_else(|| damaged("it is empty"))?;
        let superblock = volume.read_block(place)?;
        let [magic, kind, block_bytes, end, first, sequence, start] =
            [0x0, 0x4, 0xc, 0x10, 0x14, 0x18, 0x1c].map(|at| be32(&superblock, at));
        if magic != MAGIC {
            return Err(damaged("it has no superblock"));
        }
        let [compat, incompat, ro_compat] = [0x24, 0x28, 0x2c].map(|at| be32(&superblock, at));
        let unknown = (compat, incompat & !INCOMPAT_KNOWN, ro_compat);
        if kind != TYPE_SUPERBLOCK || unknown != (0, 0, 0) {
            return Err(ReadError::unsupported("The filesystem's journal has features that aren't supported."));
        }
        let is_in_ring = start == 0 || (first..end).contains(&start);
        if u64::from(block_bytes) != volume.block_bytes || first == 0 || !is_in_ring {
            return Err(damaged("its superblock is wrong"));
        }
        let has_checksums = incompat & INCOMPAT_CSUM_V3 != 0;
        Ok(Self {
            volume,
            extents,
            first: u64::from(first),
            end: u64::from(end),
            next: u64::from(start),
            remaining: u64::from(end.saturating_sub(first)),
            sequence,
            is_64bit: incompat & INCOMPAT_64BIT != 0,
            checksum_seed: has_checksums.then(|| crc32c(!0, &superblock[0x30..0x40])),
        })
    }

    fn block(&mut self) -> Result<Vec<u8>, ReadError> {
        if self.remaining == 0 {
            return Err(damaged("it has no end"));
        }
        let place = self.extents.locate(self.next).ok_or_else(|| damaged("one of its blocks is missing"))?;
        self.remaining -= 1;
        self.next += 1;
        if self.next == self.end {
            self.next = self.first;
        }
        self.volume.read_block(place)
    }

    /// Reads the next transaction. Returns `None` at the end of the log.
    fn transaction(&mut self) -> Result<Option<Transaction>, ReadError> {
        let mut transaction = Transaction::default();
        loop {
            let block = self.block()?;
            let [magic, kind, sequence] = [0, 4, 8].map(|at| be32(&block, at));
            if magic != MAGIC || sequence != self.sequence {
                return Ok(None);
            }
            match kind {
                TYPE_DESCRIPTOR => self.read_described(&block, &mut transaction)?,
                TYPE_REVOKE => self.read_revoked(&block, &mut transaction)?,
                TYPE_COMMIT => {
                    // A crash may leave only the first sector of the block written.
                    let mut written = block[..COMMIT_BYTES].to_vec();
                    written.resize(block.len(), 0);
                    if transaction.has_wrong_checksum || !self.has_right_checksum(&written, COMMIT_CHECKSUM_AT) {
                        return Err(damaged(&format!("transaction {sequence} has a wrong checksum")));
                    }
                    self.sequence = self.sequence.wrapping_add(1);
                    return Ok(Some(transaction));
                }
                _ => return Ok(None),
            }
        }
    }

    /// Reads the blocks after a descriptor block.
    fn read_described(&mut self, descriptor: &[u8], to: &mut Transaction) -> Result<(), ReadError> {
        to.has_wrong_checksum |= !self.has_right_checksum(descriptor, descriptor.len() - 4);
        let tag_bytes = match (self.checksum_seed, self.is_64bit) {
            (Some(_), _) => 16,
            (None, true) => 12,
            (None, false) => 8,
        };
        let mut at = 12;
        while let Some(tag) = descriptor.get(at..at + tag_bytes) {
            let flags = be16(tag, 6);
            let high = if self.is_64bit { be32(tag, 8) } else { 0 };
            let place = u64::from(high) << 32 | u64::from(be32(tag, 0));
            let mut contents = self.block()?;
            if let Some(seed) = self.checksum_seed
                && crc32c(crc32c(seed, &self.sequence.to_be_bytes()), &contents) != be32(tag, 12)
            {
                to.has_wrong_checksum = true;
            }
            if flags & FLAG_ESCAPED != 0 {
                contents[..4].copy_from_slice(&MAGIC.to_be_bytes());
            }
            to.written.push((place, contents));
            check_count(to.written.len())?;
            if flags & FLAG_LAST != 0 {
                break;
            }
            at += tag_bytes + if flags & FLAG_SAME_UUID == 0 { 16 } else { 0 };
        }
        Ok(())
    }

    fn read_revoked(&self, block: &[u8], to: &mut Transaction) -> Result<(), ReadError> {
        if !self.has_right_checksum(block, block.len() - 4) {
            to.has_wrong_checksum = true;
            return Ok(());
        }
        let end = be32(block, 12) as usize;
        let list = block.get(16..end).ok_or_else(|| damaged("a list of revoked blocks is too long"))?;
        if self.is_64bit {
            to.revoked.extend(list.as_chunks().0.iter().map(|block| u64::from_be_bytes(*block)));
        } else {
            to.revoked.extend(list.as_chunks().0.iter().map(|block| u64::from(u32::from_be_bytes(*block))));
        }
        if to.revoked.len() > REVOKED_MAX {
            return Err(damaged("it revokes too many blocks"));
        }
        Ok(())
    }

    /// Checks a block of the journal itself, whose checksum is at `checksum_at`.
    fn has_right_checksum(&self, block: &[u8], checksum_at: usize) -> bool {
        let Some(seed) = self.checksum_seed else {
            return true;
        };
        let mut covered = block.to_vec();
        covered[checksum_at..checksum_at + 4].fill(0);
        crc32c(seed, &covered) == be32(block, checksum_at)
    }
}

fn check_count(blocks: usize) -> Result<(), ReadError> {
    if blocks > NEWER_BLOCKS_MAX {
        return Err(ReadError::unsupported(format!(
            "The filesystem's journal has more than {NEWER_BLOCKS_MAX} blocks."
        )));
    }
    Ok(())
}

fn damaged(what: &str) -> ReadError {
    ReadError::damaged(format!("The filesystem's journal is damaged: {what}."))
}
