//! A page of the database with its elements.
//!
//! Source: bbolt, `page.go` (`page`, `branchPageElement`, `leafPageElement`).

use super::{BRANCH, HEADER_BYTES, LEAF};
use crate::bytes::{le16, le32, le64};

const ELEMENT_IS_BUCKET: u32 = 0x01;

pub(super) struct Page<'a> {
    /// Otherwise it is a leaf.
    pub(super) is_branch: bool,
    /// The elements, in ascending order of their keys.
    pub(super) elements: Vec<Element<'a>>,
}

#[derive(Default)]
pub(crate) struct Element<'a> {
    pub(crate) key: &'a [u8],
    /// In a leaf, the value.
    pub(crate) value: &'a [u8],
    /// In a leaf, where the value is in the file.
    pub(crate) value_offset: u64,
    /// In a leaf, whether the value describes a bucket.
    pub(super) is_bucket: bool,
    /// In a branch, the page below.
    pub(super) child: u64,
}

impl<'a> Page<'a> {
    /// Checks a page with its overflow, which is at this offset in the file.
    ///
    /// The error continues the sentence "Page 7 …".
    pub(super) fn parse(page: &'a [u8], offset: u64) -> Result<Self, &'static str> {
        if page.len() < HEADER_BYTES {
            return Err("is incomplete");
        }
        let is_branch = match le16(page, 8) {
            BRANCH => true,
            LEAF => false,
            _ => return Err("is neither a branch nor a leaf"),
        };
        let count = usize::from(le16(page, 10));
        if is_branch && count == 0 {
            return Err("is an empty branch");
        }
        let mut used_bytes = HEADER_BYTES + count * HEADER_BYTES;
        let mut elements: Vec<Element> = Vec::with_capacity(count);
        for at in (HEADER_BYTES..).step_by(HEADER_BYTES).take(count) {
            let mut element = Element::parse(page, at, is_branch).ok_or("has an element outside of it")?;
            element.value_offset += offset;
            if elements.last().is_some_and(|last| last.key >= element.key) {
                return Err("has keys in the wrong order");
            }
            used_bytes += element.key.len() + element.value.len();
            // Checked for each element, or thousands of keys could have the same megabytes compared.
            if used_bytes > page.len() {
                return Err("has elements that overlap");
            }
            elements.push(element);
        }
        Ok(Self { is_branch, elements })
    }
}

impl<'a> Element<'a> {
    fn parse(page: &'a [u8], at: usize, is_branch: bool) -> Option<Self> {
        let element = page.get(at..at + HEADER_BYTES)?;
        let number = |offset| le32(element, offset) as usize;
        // Positions are relative to the element.
        let data = |position| page.get(at + position..);
        if is_branch {
            return Some(Self { key: data(number(0))?.get(..number(4))?, child: le64(element, 8), ..Self::default() });
        }
        let (key, rest) = data(number(4))?.split_at_checked(number(8))?;
        Some(Self {
            key,
            value: rest.get(..number(12))?,
            value_offset: (at + number(4) + key.len()) as u64,
            is_bucket: le32(element, 0) & ELEMENT_IS_BUCKET != 0,
            child: 0,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_keys_are_found_before_all_are_compared() {
        let mut page = vec![0; 4096];
        page[8..12].copy_from_slice([LEAF, 3].map(u16::to_le_bytes).as_flattened());
        // The third key is in the wrong order.
        for (at, key_bytes) in [(16, 3000), (32, 3001), (48, 1)] {
            page[at..at + 12].copy_from_slice([0, 64, key_bytes].map(u32::to_le_bytes).as_flattened());
        }
        assert_eq!(Page::parse(&page, 0).err(), Some("has elements that overlap"));
    }
}
