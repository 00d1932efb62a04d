//! Aligned buffers for direct I/O.
//!
//! The disk reads a buffer by physical address, and a request needs one scatter-gather entry per contiguous run: 256
//! for a mebibyte of ordinary pages, but only one within a huge page.

use super::BLOCK;
use memmap2::{Advice, MmapMut};
use std::alloc::{Layout, handle_alloc_error};

/// Length of a transparent huge page where ordinary ones have 4 KiB. With another length the advice has no effect.
const HUGE_PAGE: usize = 2 << 20;
/// Minimum address space of a buffer; untouched pages use no memory.
const MIN_CAPACITY: usize = 64 << 10;

/// A growable buffer aligned to [`BLOCK`], as direct I/O requires.
#[derive(Default)]
pub struct BlockBuffer {
    /// Contents beyond `len` are unspecified.
    pages: Option<Pages>,
    len: usize,
    wants_huge_pages: bool,
}

/// An anonymous mapping and its aligned, usable part.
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
            // Fall back to ordinary pages if huge pages are unavailable.
            let _ = map.advise_range(Advice::HugePage, start, capacity);
        }
        Pages { map, start, capacity }
    }
}

impl BlockBuffer {
    /// Creates an empty buffer.
    pub fn new() -> BlockBuffer {
        BlockBuffer::default()
    }

    /// Creates an empty buffer that requests huge pages. It allocates 2 MiB at a time, and allocation is slower.
    pub fn of_huge_pages() -> BlockBuffer {
        BlockBuffer { wants_huge_pages: true, ..BlockBuffer::default() }
    }

    /// Returns whether this is a buffer [of huge pages](BlockBuffer::of_huge_pages).
    pub fn wants_huge_pages(&self) -> bool {
        self.wants_huge_pages
    }

    /// Creates a buffer of `len` zeros.
    pub fn zeros(len: usize) -> BlockBuffer {
        let mut buffer = BlockBuffer::new();
        buffer.resize(len);
        buffer
    }

    /// Empties the buffer, and frees its memory if the capacity exceeds `keep` bytes.
    pub fn clear(&mut self, keep: usize) {
        self.len = 0;
        self.pages.take_if(|pages| pages.capacity > keep);
    }

    /// Ensures a total capacity of `len` bytes.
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

    /// Appends `bytes`.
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

    /// Returns the length in bytes.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether the buffer is empty.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the contents.
    pub fn as_slice(&self) -> &[u8] {
        self.pages.as_ref().map_or(&[], |pages| &pages.map[pages.start..][..self.len])
    }

    /// Returns the contents for modification.
    pub fn as_mut_slice(&mut self) -> &mut [u8] {
        self.pages.as_mut().map_or(&mut [], |pages| &mut pages.map[pages.start..][..self.len])
    }
}

#[cfg(test)]
mod tests {
    use super::{BLOCK, BlockBuffer, HUGE_PAGE};

    #[test]
    fn growth_preserves_contents_and_alignment() {
        for (mut buffer, page) in [(BlockBuffer::new(), BLOCK), (BlockBuffer::of_huge_pages(), HUGE_PAGE)] {
            let mut expected = Vec::new();
            for byte in 1..=100 {
                buffer.extend_from_slice(&[byte; 50_001]);
                expected.extend_from_slice(&[byte; 50_001]);
                assert!(buffer.as_slice().as_ptr().addr().is_multiple_of(page));
            }
            assert!(buffer.as_slice() == expected);
            buffer.clear(HUGE_PAGE);
            assert!(buffer.pages.is_none(), "a large buffer is freed");
        }
    }

    #[test]
    fn buffer_is_aligned_and_zero_padded() {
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
