//! Memory that direct writes go out of.
//!
//! The disk reads it by its physical addresses, and a request has a part for each run of them: 256 for a mebibyte of ordinary pages,
//! one for the same in a huge page ([decision 0028](../../../docs/decisions/0028-what-the-disk-is-asked-for.md)).

use super::BLOCK;
use memmap2::{Advice, MmapMut};
use std::alloc::{Layout, handle_alloc_error};

/// Length of a transparent huge page where ordinary ones have 4 KiB. With another length the advice has no effect.
const HUGE_PAGE: usize = 2 << 20;
/// Addresses that a buffer takes at least; pages that are not touched take no memory.
const MIN_CAPACITY: usize = 64 << 10;

/// A growing buffer whose bytes start at a multiple of [`BLOCK`], as direct writes want it.
#[derive(Default)]
pub struct BlockBuffer {
    /// What lies behind the length means nothing.
    pages: Option<Pages>,
    len: usize,
    wants_huge_pages: bool,
}

/// Memory, and the part of it that is used.
struct Pages {
    map: MmapMut,
    start: usize,
    capacity: usize,
}

impl Pages {
    fn new(len: usize, are_huge: bool) -> Pages {
        let unit = if are_huge { HUGE_PAGE } else { BLOCK };
        let capacity = len.next_power_of_two().max(MIN_CAPACITY).max(unit);
        let Ok(map) = MmapMut::map_anon(capacity + unit - BLOCK) else {
            handle_alloc_error(Layout::array::<u8>(capacity).unwrap_or(Layout::new::<u8>()))
        };
        let address = map.as_ptr().addr();
        let start = address.next_multiple_of(unit) - address;
        if are_huge {
            // Where the system has none, ordinary pages do.
            let _ = map.advise_range(Advice::HugePage, start, capacity);
        }
        Pages { map, start, capacity }
    }
}

impl BlockBuffer {
    /// An empty one.
    pub fn new() -> BlockBuffer {
        BlockBuffer::default()
    }

    /// An empty one that asks for huge pages: it takes 2 MiB at a time, and longer to get them.
    pub fn of_huge_pages() -> BlockBuffer {
        BlockBuffer { wants_huge_pages: true, ..BlockBuffer::default() }
    }

    /// A buffer of so many zeros.
    pub fn zeros(len: usize) -> BlockBuffer {
        let mut buffer = BlockBuffer::new();
        buffer.resize(len);
        buffer
    }

    /// Empties it and keeps its memory, up to `keep` bytes of it.
    pub fn clear(&mut self, keep: usize) {
        self.len = 0;
        self.pages.take_if(|pages| pages.capacity > keep);
    }

    /// Makes room for so many bytes in all.
    fn reserve(&mut self, len: usize) {
        if len > self.pages.as_ref().map_or(0, |pages| pages.capacity) {
            let mut pages = Pages::new(len, self.wants_huge_pages);
            pages.map[pages.start..][..self.len].copy_from_slice(self.as_slice());
            self.pages = Some(pages);
        }
    }

    /// Changes the length; new bytes are zero.
    pub fn resize(&mut self, len: usize) {
        self.reserve(len);
        let old_len = std::mem::replace(&mut self.len, len);
        if old_len < len {
            self.as_mut_slice()[old_len..].fill(0);
        }
    }

    /// Appends.
    pub fn extend_from_slice(&mut self, bytes: &[u8]) {
        let start = self.len;
        self.reserve(start + bytes.len());
        self.len = start + bytes.len();
        self.as_mut_slice()[start..].copy_from_slice(bytes);
    }

    /// Appends zeros up to the next multiple of [`BLOCK`].
    pub fn pad(&mut self) {
        self.resize(self.len.next_multiple_of(BLOCK));
    }

    /// Its length in bytes.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether nothing is in it.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Its bytes.
    pub fn as_slice(&self) -> &[u8] {
        self.pages.as_ref().map_or(&[], |pages| &pages.map[pages.start..][..self.len])
    }

    /// Its bytes, to change.
    pub fn as_mut_slice(&mut self) -> &mut [u8] {
        self.pages.as_mut().map_or(&mut [], |pages| &mut pages.map[pages.start..][..self.len])
    }
}

#[cfg(test)]
mod tests {
    use super::{BLOCK, BlockBuffer, HUGE_PAGE};

    #[test]
    fn a_buffer_that_grows_keeps_its_bytes_and_begins_with_a_page() {
        for (mut buffer, page) in [(BlockBuffer::new(), BLOCK), (BlockBuffer::of_huge_pages(), HUGE_PAGE)] {
            let mut expected = Vec::new();
            for byte in 1..=100 {
                buffer.extend_from_slice(&[byte; 50_001]);
                expected.extend_from_slice(&[byte; 50_001]);
                assert!(buffer.as_slice().as_ptr().addr().is_multiple_of(page));
            }
            assert!(buffer.as_slice() == expected);
            buffer.clear(HUGE_PAGE);
            assert!(buffer.pages.is_none(), "what a long write took is given back");
        }
    }

    #[test]
    fn a_block_buffer_is_aligned_and_pads_with_zeros() {
        let mut buffer = BlockBuffer::new();
        buffer.extend_from_slice(b"abc");
        buffer.pad();
        assert_eq!(buffer.len(), BLOCK);
        assert_eq!(buffer.as_slice().as_ptr() as usize % BLOCK, 0);
        assert_eq!(&buffer.as_slice()[..4], b"abc\0");
        for keep in [usize::MAX, 0] {
            buffer.extend_from_slice(b"abc");
            buffer.clear(keep);
            buffer.resize(2);
            assert_eq!(buffer.as_slice(), [0, 0]);
        }
        buffer.extend_from_slice(b"abc");
        buffer.resize(3);
        buffer.pad();
        assert_eq!(&buffer.as_slice()[..5], b"\0\0a\0\0");
    }
}
