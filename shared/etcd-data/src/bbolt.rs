//! Reads and writes bbolt databases, the format of etcd's `member/snap/db`.
//!
//! A database is a file of pages. Each bucket is a tree of pages with keys in ascending order.
//!
//! No crate can do this for us. bbolt-rs comes closest, but it doesn't support `NoFreelistSync`, which etcd sets. It
//! also maps the file into memory and reads it with unsafe code, and our files may be damaged or crafted.
//!
//! Source: bbolt 1.3 and 1.4, `page.go`, `meta.go`, `bucket.go`, `db.go`, `tx_check.go`.

mod page;
mod write;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;

pub(crate) use self::page::Element;
use self::page::Page;
pub(crate) use self::write::{Bucket, Writer};
use crate::ReadError;
use crate::bytes::{le32, le64};
use crate::read_ahead::ReadAhead;

/// Twice the largest quota that etcd recommends. A database that is full is a little larger than its quota.
pub const FILE_BYTES_MAX: u64 = 16 << 30;
/// etcd has about ten buckets.
const BUCKETS_MAX: usize = 100;
/// bbolt's `MaxKeySize`. The names of etcd's buckets have under 20 bytes.
const NAME_BYTES_MAX: usize = 32 << 10;
/// The largest page, including the pages that continue it. By default, a request to etcd has at most 1.5 MiB.
const PAGE_WITH_OVERFLOW_BYTES_MAX: u64 = 64 << 20;

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
/// Both the header of a page and the description of an entry.
const HEADER_BYTES: usize = 16;
const BRANCH: u16 = 1;
const LEAF: u16 = 2;
const META: u16 = 4;
/// The position of the bucket's first page, and a sequence number that etcd doesn't use.
const BUCKET_HEADER_BYTES: usize = 16;
/// The page size of the machine's memory. bbolt uses the same size.
const USUAL_PAGE_BYTES: u64 = 4096;
const PAGE_BYTES_MAX: u64 = 64 * 1024;

#[derive(Debug)]
pub(crate) struct Database {
    pub(crate) file: File,
    pub(crate) ahead: ReadAhead,
    page_bytes: u64,
    /// The number of pages in the file.
    pages: u64,
    /// By name: the bucket's first page, or the only page of a small bucket itself, and where that is in the file.
    buckets: Buckets,
}

type Buckets = BTreeMap<Vec<u8>, (Vec<u8>, u64)>;

/// A meta page. It has the position of the tree of buckets.
#[derive(Clone, Copy)]
struct Meta {
    page_bytes: u64,
    root: u64,
    /// Pages from this one on are not in use.
    end: u64,
    transaction: u64,
}

/// Receives an entry of a bucket.
pub(crate) type Visit<'a> = dyn FnMut(&Element) -> Result<(), ReadError> + 'a;

impl Database {
    pub(crate) fn open(file: File) -> Result<Self, ReadError> {
        let size_bytes = file.metadata()?.len();
        if size_bytes > FILE_BYTES_MAX {
            return Err(ReadError::unsupported(format!("The database is too large to be read: {size_bytes} bytes.")));
        }
        let meta = newer_meta(&file)
            .ok_or_else(|| ReadError::damaged("The database is empty, or both of its meta pages are damaged."))?;
        let mut database = Self {
            file,
            ahead: ReadAhead::default(),
            page_bytes: meta.page_bytes,
            pages: meta.end.min(size_bytes / meta.page_bytes),
            buckets: BTreeMap::new(),
        };
        database.buckets = database.read_buckets(meta.root)?;
        Ok(database)
    }

    /// Lists the buckets. etcd has no buckets inside buckets.
    fn read_buckets(&self, root: u64) -> Result<Buckets, ReadError> {
        let mut buckets = BTreeMap::new();
        self.walk(root, &mut |element| {
            // The only page of a small bucket is much smaller than others.
            let is_possible = element.is_bucket
                && buckets.len() < BUCKETS_MAX
                && element.key.len() <= NAME_BYTES_MAX
                && (BUCKET_HEADER_BYTES..PAGE_BYTES_MAX as usize).contains(&element.value.len());
            if !is_possible {
                return Err(ReadError::damaged("The database has impossible buckets."));
            }
            buckets.insert(element.key.to_vec(), (element.value.to_vec(), element.value_offset));
            Ok(())
        })?;
        Ok(buckets)
    }

    /// Passes each entry of a bucket to `visit`, in ascending order of the keys.
    ///
    /// Returns `false` if there is no such bucket.
    pub(crate) fn for_each(&self, bucket: &str, visit: &mut Visit) -> Result<bool, ReadError> {
        let Some((bucket, offset)) = self.buckets.get(bucket.as_bytes()) else {
            return Ok(false);
        };
        let (header, inline) = bucket.split_at(BUCKET_HEADER_BYTES);
        match le64(header, 0) {
            0 => {
                let page = Page::parse(inline, offset + BUCKET_HEADER_BYTES as u64).map_err(|what| damaged(0, what))?;
                page.elements.iter().try_for_each(visit)?;
            }
            root => self.walk(root, visit)?,
        }
        Ok(true)
    }

    /// Passes the entries of a bucket's last page to `visit`, without reading the others.
    pub(crate) fn for_each_in_last_page(&self, bucket: &str, visit: &mut Visit) -> Result<(), ReadError> {
        let root = self.buckets.get(bucket.as_bytes()).map(|(header, _)| le64(header, 0));
        let Some(mut id @ 1..) = root else {
            return self.for_each(bucket, visit).map(drop);
        };
        let mut is_read = vec![false; self.pages as usize];
        let mut buffer = Vec::new();
        loop {
            let bytes = self.read_page(id, &mut is_read, &mut buffer)?;
            let page = Page::parse(bytes, id * self.page_bytes).map_err(|what| damaged(id, what))?;
            match page.elements.last() {
                Some(last) if page.is_branch => id = last.child,
                _ => return page.elements.iter().try_for_each(visit),
            }
        }
    }

    /// Visits the leaves of a tree from left to right.
    fn walk(&self, root: u64, visit: &mut Visit) -> Result<(), ReadError> {
        let mut is_read = vec![false; self.pages as usize];
        let mut last_key: Option<Box<[u8]>> = None;
        // The next page is last.
        let mut pages = vec![root];
        let mut buffer = Vec::new();
        while let Some(id) = pages.pop() {
            let bytes = self.read_page(id, &mut is_read, &mut buffer)?;
            let page = Page::parse(bytes, id * self.page_bytes).map_err(|what| damaged(id, what))?;
            if page.is_branch {
                pages.extend(page.elements.iter().rev().map(|element| element.child));
                if pages.len() > is_read.len() {
                    return Err(damaged(id, "leads to more pages than there are"));
                }
                continue;
            }
            if let (Some(first), Some(last)) = (page.elements.first(), page.elements.last()) {
                if last_key.is_some_and(|last_key| first.key <= &*last_key) {
                    return Err(damaged(id, "has keys of another page"));
                }
                last_key = Some(last.key.into());
            }
            page.elements.iter().try_for_each(&mut *visit)?;
        }
        Ok(())
    }

    /// Reads a page with the pages that continue it.
    fn read_page<'a>(&self, id: u64, is_read: &mut [bool], page: &'a mut Vec<u8>) -> Result<&'a [u8], ReadError> {
        page.resize(self.page_bytes as usize, 0);
        mark(id, is_read)?;
        self.read(id, page)?;
        if le64(page, 0) != id {
            return Err(damaged(id, "has the number of another page"));
        }
        let overflow = u64::from(le32(page, 12));
        let bytes = (1 + overflow) * self.page_bytes;
        if bytes > PAGE_WITH_OVERFLOW_BYTES_MAX {
            return Err(damaged(id, "is too large"));
        }
        for following in 1..=overflow {
            mark(id + following, is_read)?;
        }
        page.resize(bytes as usize, 0);
        self.read(id + 1, &mut page[self.page_bytes as usize..])?;
        Ok(page)
    }

    fn read(&self, page: u64, buffer: &mut [u8]) -> Result<(), ReadError> {
        let offset = page.saturating_mul(self.page_bytes);
        self.ahead.read(&self.file, buffer, offset).map_err(|error| match error.kind() {
            ErrorKind::UnexpectedEof => ReadError::damaged("The database file is truncated."),
            _ => error.into(),
        })
    }
}

/// The size of the pages that a database uses.
///
/// The file needn't be complete. `None` if it doesn't begin like a database.
pub fn used_bytes(file: &File) -> Option<u64> {
    newer_meta(file).map(|meta| meta.end.saturating_mul(meta.page_bytes))
}

/// If one of the two meta pages is damaged, bbolt uses the other one.
fn newer_meta(file: &File) -> Option<Meta> {
    let first = read_meta(file, 0);
    let second = read_meta(file, first.map_or(USUAL_PAGE_BYTES, |meta| meta.page_bytes));
    first.into_iter().chain(second).max_by_key(|meta| meta.transaction)
}

/// Notes that a page is read, because a damaged tree may have circles.
fn mark(page: u64, is_read: &mut [bool]) -> Result<(), ReadError> {
    match is_read.get_mut(page as usize) {
        Some(is_read) if !*is_read => *is_read = true,
        Some(_) => return Err(damaged(page, "is used twice")),
        None => return Err(damaged(page, "is beyond the end of the database")),
    }
    Ok(())
}

/// Reads a meta page. Returns `None` if it is damaged.
fn read_meta(file: &File, offset: u64) -> Option<Meta> {
    let mut page = [0; 80];
    file.read_exact_at(&mut page, offset).ok()?;
    let meta = &page[16..];
    let page_bytes = u64::from(le32(meta, 8));
    let is_valid = le32(meta, 0) == MAGIC
        && le32(meta, 4) == VERSION
        && le64(meta, 56) == fnv_64a(&meta[..56])
        && page_bytes.is_power_of_two()
        && (1024..=PAGE_BYTES_MAX).contains(&page_bytes);
    is_valid.then(|| Meta { page_bytes, root: le64(meta, 16), end: le64(meta, 40), transaction: le64(meta, 48) })
}

fn fnv_64a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, &byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
}

fn damaged(page: u64, what: &str) -> ReadError {
    ReadError::damaged(format!("Page {page} of the database {what}."))
}
