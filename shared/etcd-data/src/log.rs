//! Reads etcd's write-ahead log.
//!
//! Source: etcd, `server/storage/wal/decoder.go`.

use prost::Message;

use crate::messages::{Record, RecordType};

/// The records of one file of the log, up to the first one that is incomplete or damaged.
pub(crate) struct Records<'a> {
    rest: &'a [u8],
    /// Each record has the checksum of all records so far.
    checksum: Option<u32>,
}

impl<'a> Records<'a> {
    pub(crate) fn new(file: &'a [u8]) -> Self {
        Self {
            rest: file,
            checksum: None,
        }
    }
}

impl Iterator for Records<'_> {
    type Item = Record;

    fn next(&mut self) -> Option<Record> {
        // The highest byte of the length describes the padding.
        let length = u64::from_le_bytes(*self.rest.split_off(..8)?.as_array()?) << 8 >> 8;
        let length = usize::try_from(length).ok().filter(|length| *length > 0)?;
        let record =
            Record::decode(&self.rest.split_off(..length.next_multiple_of(8))?[..length]).ok()?;
        // Each file begins with the checksum of the files before it.
        let before = self
            .checksum
            .or((record.r#type == RecordType::Crc as i64).then_some(record.crc))?;
        self.checksum = Some(record.crc);
        (crc32c::crc32c_append(before, &record.data) == record.crc).then_some(record)
    }
}
