//! Records which pages of a file are in memory, and compares two such records.

use std::ops::Range;

/// Which pages of a file were in memory at some time.
pub struct CachedPages {
    /// One bit for each page.
    bits: Vec<u64>,
    len: usize,
}

impl CachedPages {
    pub(super) fn of(pages: impl ExactSizeIterator<Item = bool>) -> CachedPages {
        let (mut bits, len) = (vec![0; pages.len().div_ceil(64)], pages.len());
        pages.enumerate().for_each(|(page, is_cached)| bits[page / 64] |= u64::from(is_cached) << (page % 64));
        CachedPages { bits, len }
    }

    pub(super) fn has(&self, page: usize) -> bool {
        self.bits.get(page / 64).is_some_and(|word| word >> (page % 64) & 1 == 1)
    }

    /// Returns the number of pages that were in memory.
    pub fn count(&self) -> usize {
        self.bits.iter().map(|word| word.count_ones() as usize).sum()
    }

    /// Returns how many of these pages are missing from a later record.
    pub fn lost_in(&self, later: &CachedPages) -> usize {
        self.bits.iter().zip(&later.bits).map(|(before, now)| (before & !now).count_ones() as usize).sum()
    }

    /// Returns ranges that have up to `limit` pages which a later record has gained, and none of these pages. They
    /// start at the page `first`, and wrap around. What has been appended since is left out.
    pub fn gained_in(&self, later: &CachedPages, first: usize, limit: usize) -> Vec<Range<usize>> {
        let (mut ranges, mut left, mut can_extend) = (Vec::<Range<usize>>::new(), limit, false);
        for page in (first..self.len).chain(0..first.min(self.len)) {
            can_extend &= page > 0 && !self.has(page);
            if left > 0 && later.has(page) && !self.has(page) {
                match ranges.last_mut().filter(|_| can_extend) {
                    Some(last) => last.end = page + 1,
                    None => ranges.push(page..page + 1),
                }
                (left, can_extend) = (left - 1, true);
            }
        }
        ranges
    }
}

#[cfg(test)]
mod tests {
    use super::CachedPages;

    fn pages(text: &str) -> CachedPages {
        CachedPages::of(text.bytes().map(|page| page == b'x'))
    }

    #[test]
    fn gained_pages_exclude_earlier_and_appended_ones() {
        let (before, later) = (pages("..xx.....x..x.."), pages(".x.xx.x.xx..x.xxxx"));
        assert_eq!(before.gained_in(&later, 0, usize::MAX), [1..2, 4..9, 14..15]);
        assert_eq!(before.gained_in(&later, 0, 3), [1..2, 4..7]);
        assert_eq!(before.gained_in(&later, 7, 4), [8..9, 14..15, 1..2, 4..5]);
        assert_eq!(before.gained_in(&later, 15, 2), [1..2, 4..5]);
        assert!(before.gained_in(&later, 0, 0).is_empty() && before.gained_in(&before, 0, usize::MAX).is_empty());
    }

    #[test]
    fn gains_do_not_make_up_for_losses() {
        let before = pages(&("x".repeat(200) + &".".repeat(100)));
        let later = pages(&(".".repeat(70) + &"x".repeat(300)));
        assert_eq!([before.count(), later.count(), before.lost_in(&later)], [200, 300, 70]);
    }
}
