//! Merges the keys of segments in order. Each segment has a *lane*, which fetches a *chunk* of pointers to its next keys
//! at a time. A heap has the first key of each lane. A merge that has stopped can continue later.

use crate::command::{Order, Range, Stored, Walk};
use crate::error::Fault;
use crate::key::leading_bytes;
use crate::segment::{Pointer, Reading, Record, SegmentFile};
use bytes::Bytes;
use std::cmp::Ordering;
use std::collections::binary_heap::PeekMut;
use std::collections::{BinaryHeap, VecDeque};

/// The initial and the maximum number of keys fetched from a segment at a time.
const FIRST_CHUNK: usize = 4;
const MAX_CHUNK: usize = 256;
/// The records of a lane that are on their way from memory or from the disk.
const AHEAD: usize = 6;

/// What a merge reads from.
pub(super) trait Segments {
    /// Returns a segment's file and its visible length, or `None` if it is empty.
    fn file(&self, segment: usize) -> Result<Option<(&SegmentFile, u64)>, Fault>;

    /// Returns up to `limit` of a segment's newest records in a range, in order.
    fn chunk(&self, segment: usize, range: &Range, order: Order, limit: usize) -> Result<Vec<Pointer>, Fault>;

    /// Records that a merge has skipped a tombstone.
    fn pass_tombstone(&self, segment: usize);
}

/// The progress of a merge.
pub(super) struct Merge {
    /// The keys that have not been visited.
    pub(super) rest: Range,
    pub(super) order: Order,
    lanes: Vec<Lane>,
}

struct Lane {
    segment: usize,
    pointers: VecDeque<Pointer>,
    /// How many keys the next fetch asks for, or 0 if none are left.
    chunk: usize,
}

/// The first key of a lane. The greatest one is the one to visit first.
#[derive(PartialEq, Eq)]
struct NextKey<'a> {
    /// The key's first bytes, which decide most comparisons without reading the record.
    rank: u128,
    key: &'a [u8],
    lane: u32,
    order: Order,
}

impl NextKey<'_> {
    fn new(key: &[u8], lane: usize, order: Order) -> NextKey<'_> {
        let start = leading_bytes(key);
        NextKey { rank: if order == Order::Ascending { !start } else { start }, key, lane: lane as u32, order }
    }
}

impl Ord for NextKey<'_> {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        self.rank.cmp(&other.rank).then_with(|| self.order.compare(other.key, self.key))
    }
}

impl PartialOrd for NextKey<'_> {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Merge {
    pub(super) fn new(segments: std::ops::Range<usize>, range: Range, order: Order) -> Merge {
        let lane = |segment| Lane { segment, pointers: VecDeque::new(), chunk: FIRST_CHUNK };
        Merge { rest: range, order, lanes: segments.map(lane).collect() }
    }

    /// Visits the remaining keys. Returns [`Walk::Stop`] if `visit` has, and then continues after that key.
    pub(super) fn run(
        &mut self,
        segments: &dyn Segments,
        reading: Reading,
        visit: &mut dyn FnMut(&[u8], Stored<'_>) -> Walk,
    ) -> Result<Walk, Fault> {
        let (order, mut firsts) = (self.order, Vec::with_capacity(self.lanes.len()));
        let mut heap = BinaryHeap::with_capacity(self.lanes.len());
        for lane in &mut self.lanes {
            let Some((file, length)) = segments.file(lane.segment)? else { continue };
            if let Some(record) = lane.first(segments, file, reading, order, || self.rest.clone())? {
                heap.push(NextKey::new(record.key.name, firsts.len(), order));
                firsts.push((lane, file, length, record));
            }
        }
        while let Some(mut next) = heap.peek_mut() {
            let (key, number) = (next.key, next.lane as usize);
            let (lane, file, length, first) = &mut firsts[number];
            let rest = || self.rest.after(Bytes::copy_from_slice(key), order);
            lane.pointers.pop_front();
            if let Some(record) = file.version_at(*first, *length)? {
                match reading.stored(file, &record)?.map(|stored| visit(key, stored)) {
                    Some(Walk::Stop) => {
                        self.rest = rest();
                        return Ok(Walk::Stop);
                    }
                    Some(Walk::On) => {}
                    None => segments.pass_tombstone(lane.segment),
                }
            }
            match lane.first(segments, file, reading, order, rest)? {
                Some(record) => (*next, *first) = (NextKey::new(record.key.name, number, order), record),
                None => drop(PeekMut::pop(next)),
            }
        }
        Ok(Walk::On)
    }
}

impl Lane {
    /// Returns the newest record of its first key. It fetches a chunk from `rest` if it has no pointers.
    #[inline]
    fn first<'f>(
        &mut self,
        segments: &dyn Segments,
        file: &'f SegmentFile,
        reading: Reading,
        order: Order,
        rest: impl FnOnce() -> Range,
    ) -> Result<Option<Record<'f>>, Fault> {
        if self.pointers.is_empty() && self.chunk > 0 {
            self.pointers = segments.chunk(self.segment, &rest(), order, self.chunk)?.into();
            self.chunk = if self.pointers.len() < self.chunk { 0 } else { (self.chunk * 4).min(MAX_CHUNK) };
            self.pointers.iter().take(AHEAD).for_each(|pointer| reading.prepare(file, *pointer));
        }
        self.pointers.get(AHEAD).into_iter().for_each(|pointer| reading.prepare(file, *pointer));
        self.pointers.front().map(|pointer| file.follow(*pointer)).transpose()
    }
}
