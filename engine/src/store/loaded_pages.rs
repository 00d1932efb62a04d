//! Keeps the long reads of a pinned cut from displacing the pages that other clients use, if the data exceeds the page
//! cache. The kernel cannot tell the two apart, so the cut notes what was in memory, and evicts the rest itself.
//!
//! A walk that reads one file after the other evicts each as it leaves it. Any other read may return to a page, so it
//! keeps as many as fit in free memory. It *checks* the files in turn, at the pace of its disk reads. Once noted pages
//! disappear, the cache is full, and no file may have more pages in it from then on.

use crate::env::map::CachedPages;
use crate::segment::SegmentFile;
use std::collections::HashMap;

/// In a *round*, a read loads one part in this many of the page cache. Each round but the first checks all files.
const ROUND_PARTS: u64 = 32;
/// A check leaves room for two rounds, because the files do not gain pages evenly.
const SPARE_PARTS: usize = ROUND_PARTS as usize / 2;
/// One in this many of the noted pages may disappear before the cache counts as full.
const HARMLESS_LOSS_PARTS: usize = 64;

#[derive(Default)]
pub(super) struct LoadedPages {
    /// What was in memory of each segment's file when the cut first looked.
    before: HashMap<usize, CachedPages>,
    /// The bytes that have been loaded.
    bytes: u64,
    /// It is empty until the cache is full.
    limits: HashMap<usize, Limit>,
}

/// What one file may keep in a full cache.
struct Limit {
    pages: usize,
    /// The page at which the next eviction starts. It goes round the file, so that pages stay about equally long.
    next: usize,
}

impl LoadedPages {
    /// Notes what is in memory of a file, unless that is known, or the file fits in its share of the cache.
    pub(super) fn note(&mut self, segment: usize, file: &SegmentFile) {
        if file.may_be_cold() {
            self.before.entry(segment).or_insert_with(|| file.cached_pages());
        }
    }

    /// Evicts what has been loaded of a file that will not be read again.
    pub(super) fn leave(&mut self, segment: usize, file: &SegmentFile) {
        if let Some(before) = self.before.remove(&segment) {
            before.gained_in(&file.cached_pages(), 0, usize::MAX).into_iter().for_each(|pages| file.evict(pages));
        }
    }

    /// Evicts all that has been loaded, if it has filled the cache.
    pub(super) fn finish<'f>(&mut self, file_of: impl Fn(usize) -> Option<&'f SegmentFile>) {
        for segment in std::mem::take(&mut self.limits).into_keys() {
            file_of(segment).into_iter().for_each(|file| self.leave(segment, file));
        }
    }

    /// Counts bytes that have been loaded, and checks the files whose turn has come. `cache_share` is the page cache's
    /// bytes for each segment. `file_of` returns `None` for a segment that the cut has not read.
    pub(super) fn add<'f>(
        &mut self,
        bytes: u64,
        (segments, cache_share): (usize, u64),
        file_of: impl Fn(usize) -> Option<&'f SegmentFile>,
    ) {
        let turn_len = (cache_share / ROUND_PARTS).max(1);
        let turns = (self.bytes / turn_len).max(segments as u64)..(self.bytes + bytes) / turn_len;
        let share_pages = cache_share as usize / rustix::param::page_size();
        self.bytes += bytes;
        for segment in turns.take(segments).map(|turn| turn as usize % segments) {
            file_of(segment).into_iter().for_each(|file| self.check(segment, file, share_pages));
        }
    }

    fn check(&mut self, segment: usize, file: &SegmentFile, share_pages: usize) {
        let Some(before) = self.before.get(&segment) else { return self.note(segment, file) };
        let now = file.cached_pages();
        let (count, lost) = (now.count(), before.lost_in(&now));
        if self.limits.is_empty() && lost * HARMLESS_LOSS_PARTS <= before.count() {
            return;
        }
        let pages = count.saturating_sub(share_pages / SPARE_PARTS);
        let limit = self.limits.entry(segment).or_insert(Limit { pages, next: 0 });
        // Lost pages keep their room, or each would let the read displace another. But they may have been those of
        // another scan, which has evicted them itself, so a file always keeps most of its share.
        let excess = (count + lost).saturating_sub(limit.pages).min(count.saturating_sub(share_pages / 4 * 3));
        for pages in before.gained_in(&now, limit.next, excess) {
            limit.next = pages.end;
            file.evict(pages);
        }
    }
}
