//! Records which pages of a file are in memory, and compares two such records.

use std::ops::Range;

/// A few pages disappear even from a cache that has room, such as those that another scan had loaded.
const HARMLESS_LOSS_PARTS: usize = 64;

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

    /// Returns whether more than a few of these pages are missing from a later record.
    pub fn is_displaced_in(&self, later: &CachedPages) -> bool {
        let lost = self.bits.iter().zip(&later.bits).map(|(before, now)| (before & !now).count_ones() as usize);
        lost.sum::<usize>() * HARMLESS_LOSS_PARTS > self.count()
    }

    /// Returns ranges that have the first `limit` pages which a later record has gained, and none of these pages. What
    /// has been appended since is left out.
    pub fn gained_in(&self, later: &CachedPages, limit: usize) -> Vec<Range<usize>> {
        let (mut ranges, mut left, mut can_extend) = (Vec::<Range<usize>>::new(), limit, false);
        for page in 0..self.len {
            if self.has(page) {
                can_extend = false;
            } else if later.has(page) && left > 0 {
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
        assert_eq!(before.gained_in(&later, usize::MAX), [1..2, 4..9, 14..15]);
        assert_eq!(before.gained_in(&later, 3), [1..2, 4..7]);
        assert!(before.gained_in(&later, 0).is_empty() && before.gained_in(&before, usize::MAX).is_empty());
    }

    #[test]
    fn small_loss_is_no_displacement() {
        let with_loss = |lost: usize| pages(&(".".repeat(lost) + &"x".repeat(300 - lost)));
        let before = pages(&("x".repeat(200) + &".".repeat(100)));
        assert_eq!([0, 3, 4, 200].map(|lost| before.is_displaced_in(&with_loss(lost))), [false, false, true, true]);
        assert!(!pages("....").is_displaced_in(&pages("x...")));
    }
}
