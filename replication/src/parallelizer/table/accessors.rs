//! The last accessors of each key digest: the last writer, and the readers since then.
//!
//! This is a hash table of cache-line buckets with eight entries each. It is split into shards (`Shard`) that grow
//! independently, so a resize is brief and needs little extra memory. Entries are never removed explicitly. An entry is
//! dead once its commands are complete, because its tags then lie before the live span, and a new digest can reuse its
//! slot.
//!
//! Collisions use linear probing. A digest is in its home bucket or, if that was full, in a later one. An overflowed
//! bucket is marked as `passed`, which tells lookups to continue. When probing becomes too expensive, the shard is
//! rebuilt at the size that its live entries need.
//!
//! ```text
//! last accessor:  tag           the last writer
//!                 READER | tag  the only reader, which had no outstanding writer before it
//!                 RING | cell   the last reader in a ring; next come the preceding writer, then the first reader
//! ```

use super::cells::Cells;
use super::finder::Waits;
use super::span::{Span, TAG_BITS, tag};
use crate::parallelizer::Touch;
use std::array;
use wide::u32x8;

/// Log2 of the number of shards.
const SHARD_BITS: u32 = 6;
const SHARDS: usize = 1 << SHARD_BITS;
/// Entries per bucket. Eight fill a cache line, and the CPU compares four at a time.
const SLOTS: usize = 8;
/// Minimum buckets per shard.
const MIN_BUCKETS: usize = 8;
/// Up to this many live entries, a shard gets one bucket per two entries; beyond that, as few as one per four.
const ROOMY: usize = 1024;

/// Extra probes allowed per bucket before a shard is rebuilt. A rebuild costs about as much as those probes.
const TIMEOUT: usize = 4;

/// Flag on a tag: the command is the only reader.
const READER: u32 = 1 << TAG_BITS;
/// Flag for several accessors, kept in a ring. The other bits hold the index of the ring's last cell.
const RING: u32 = 1 << 31;

/// The last accessors of eight digests.
#[derive(Debug, Clone, Copy)]
#[repr(align(64))]
struct Bucket {
    digests: [u32; SLOTS],
    /// What a new writer must wait for. Once that is complete, so are all earlier accessors.
    last: [u32; SLOTS],
}

#[derive(Debug)]
struct Shard {
    buckets: Vec<Bucket>,
    /// One overflow bit per bucket: later buckets may hold digests whose home is this bucket or an earlier one.
    passed: Vec<u64>,
    /// Whether any overflow bit is set.
    has_passed: bool,
    /// The extra probes left before the shard is rebuilt.
    timeout: usize,
}

/// The last accessors of each digest.
#[derive(Debug)]
pub(super) struct LastAccessors {
    parts: Box<[Shard; SHARDS]>,
    /// Rings of readers.
    readers: Cells,
    /// The shard to sweep next.
    swept: usize,
}

impl LastAccessors {
    /// Creates an empty table for `span`.
    pub(super) fn new(span: Span) -> LastAccessors {
        let parts = Box::new(array::from_fn(|_| Shard::for_living(0, span)));
        LastAccessors { parts, readers: Cells::default(), swept: 0 }
    }
}

/// Returns a digest's home bucket, given its hash without the bits that select the shard.
fn home(rest: u32, buckets: usize) -> usize {
    ((u64::from(rest) * buckets as u64) >> 32) as usize
}

fn hash(digest: u32) -> u32 {
    digest.wrapping_mul(0x9e37_79b1)
}

/// Returns the lowest slot in a bitmask of slots.
fn first(slots: u32) -> usize {
    slots.trailing_zeros() as usize % SLOTS
}

impl Bucket {
    fn vacant(span: Span) -> Bucket {
        Bucket { digests: [0; SLOTS], last: [span.dead_tag(); SLOTS] }
    }

    /// Returns a bitmask of the slots that match `digest`, including dead ones. Vacant slots match digest 0, whose real
    /// entry is the lowest match.
    #[inline]
    fn find(&self, digest: u32) -> u32 {
        u32x8::from_array(self.digests).simd_eq(u32x8::splat(digest)).to_bitmask()
    }

    /// Returns a bitmask of the slots that are known to be dead without walking a ring.
    #[inline]
    fn find_dead(&self, span: Span) -> u32 {
        let last = u32x8::from_array(self.last);
        // A tag before the span has the top bit of its 30-bit distance set. Shift that bit into the sign position,
        // where `RING` is, and mask out the rings.
        let distance = last - u32x8::splat(tag(span.first));
        ((distance << (32 - TAG_BITS)) & !last).to_bitmask()
    }
}

impl Shard {
    fn for_living(entries: usize, span: Span) -> Shard {
        // Keep small shards sparse, so that nearly every digest is in its home bucket.
        let buckets = (entries.min(ROOMY) / 2).max(entries / 4).max(MIN_BUCKETS);
        let passed = vec![0; buckets.div_ceil(64)];
        Shard { buckets: vec![Bucket::vacant(span); buckets], passed, has_passed: false, timeout: TIMEOUT * buckets }
    }

    fn is_passed(&self, bucket: usize) -> bool {
        self.passed[bucket / 64] >> (bucket % 64) & 1 != 0
    }

    fn pass(&mut self, bucket: usize) {
        self.passed[bucket / 64] |= 1 << (bucket % 64);
        self.has_passed = true;
    }

    /// Probes beyond the home bucket for the digest's entry, or else a dead slot to reuse. Returns `None` if the shard
    /// must be rebuilt first.
    fn place_further(&mut self, digest: u32, home: usize, span: Span) -> Option<(usize, usize)> {
        let place = |bucket, slots: u32| (slots != 0).then(|| (bucket, first(slots)));
        let mut free = place(home, self.buckets[home].find_dead(span));
        let mut at = home;
        while self.is_passed(at) || free.is_none() {
            self.timeout = self.timeout.checked_sub(1)?;
            // Mark the overflow. If the bit was clear, no digest from this bucket could be further on.
            self.pass(at);
            at = (at + 1) % self.buckets.len();
            let bucket = &mut self.buckets[at];
            let found = place(at, bucket.find(digest));
            if found.is_some() {
                return found;
            }
            free = free.or_else(|| place(at, bucket.find_dead(span)));
        }
        free
    }

    /// Rebuilds the shard from its live entries, with spare capacity.
    #[cold]
    fn rebuild(&mut self, span: Span, readers: &mut Cells) {
        let mut living = Vec::new();
        for bucket in std::mem::take(&mut self.buckets) {
            for slot in 0..SLOTS {
                let last = refresh(bucket.last[slot], span, readers);
                living.extend(last.map(|last| (bucket.digests[slot], last)));
            }
        }
        *self = Shard::for_living(living.len(), span);
        let mut passed = 0;
        for (digest, last) in living {
            let mut at = home(hash(digest) << SHARD_BITS, self.buckets.len());
            let slot = loop {
                let bucket = &mut self.buckets[at];
                let dead = bucket.find_dead(span);
                if dead != 0 {
                    break first(dead);
                }
                self.pass(at);
                at = (at + 1) % self.buckets.len();
                passed += 1;
            };
            let bucket = &mut self.buckets[at];
            (bucket.digests[slot], bucket.last[slot]) = (digest, last);
        }
        // With clustered hashes a rebuild is slow and shortens no probes, so postpone the next one.
        self.timeout = self.timeout.max(passed);
    }
}

/// Drops the completed commands from an entry. Returns what a writer must still wait for, or `None` if all are
/// complete.
fn refresh(last: u32, span: Span, readers: &mut Cells) -> Option<u32> {
    if last < RING {
        return span.contains(last & !READER).then_some(last);
    }
    let writer = readers.next(last & !RING);
    let mut end = writer;
    while readers.next(end) != writer {
        let reader = readers.next(end);
        if span.contains(readers.value(reader)) {
            end = reader;
        } else {
            readers.remove_after(end);
        }
    }
    if end == writer {
        // All readers are complete, so the writer that they waited for is too.
        readers.remove(writer);
        return None;
    }
    if !span.contains(readers.value(writer)) {
        readers.set(writer, span.dead_tag());
    }
    Some(RING | end)
}

impl LastAccessors {
    /// Prefetches the home buckets of a batch's keys. Loading them back to back lets the CPU overlap the cache misses.
    pub(super) fn prefetch(&self, touches: &[Touch]) {
        let seen = touches.iter().fold(0, |seen, touch| {
            let hash = hash(touch.digest);
            let buckets = &self.parts[(hash >> (32 - SHARD_BITS)) as usize].buckets;
            seen ^ buckets[home(hash << SHARD_BITS, buckets.len())].digests[0]
        });
        std::hint::black_box(seen);
    }

    /// Returns the digest's entry, reusing a dead slot if it has none.
    fn entry(&mut self, digest: u32, span: Span) -> (&mut u32, &mut Cells) {
        let hash = hash(digest);
        let part = &mut self.parts[(hash >> (32 - SHARD_BITS)) as usize];
        let (at, slot) = loop {
            let at = home(hash << SHARD_BITS, part.buckets.len());
            let bucket = &part.buckets[at];
            let (found, dead) = (bucket.find(digest), bucket.find_dead(span));
            if found != 0 {
                break (at, first(found));
            }
            if dead != 0 && !part.is_passed(at) {
                break (at, first(dead));
            }
            match part.place_further(digest, at, span) {
                Some(place) => break place,
                None => part.rebuild(span, &mut self.readers),
            }
        };
        let bucket = &mut part.buckets[at];
        bucket.digests[slot] = digest;
        (&mut bucket.last[slot], &mut self.readers)
    }

    /// Records that command `tag` reads `digest`. The command depends on the last writer.
    pub(super) fn read(&mut self, digest: u32, tag: u32, span: Span, waits: &mut Waits) {
        let (entry, readers) = self.entry(digest, span);
        let last = *entry;
        *entry = if last >= RING {
            let mut end = last & !RING;
            let writer = readers.next(end);
            waits.add(readers.value(writer), tag, span);
            // Each new reader inspects two older ones and drops them if complete, which keeps the ring proportional to
            // the outstanding readers.
            for _ in 0..2 {
                let reader = readers.next(writer);
                if reader == end {
                    break;
                }
                if span.contains(readers.value(reader)) {
                    readers.move_after(writer, end);
                    end = reader;
                } else {
                    readers.remove_after(writer);
                }
            }
            RING | readers.insert_after(end, tag)
        } else if !span.contains(last & !READER) {
            READER | tag
        } else if last < READER {
            waits.add(last, tag, span);
            let writer = readers.insert_ring(last);
            RING | readers.insert_after(writer, tag)
        } else {
            let writer = readers.insert_ring(span.dead_tag());
            let reader = readers.insert_after(writer, last & !READER);
            RING | readers.insert_after(reader, tag)
        };
    }

    /// Records that command `tag` writes `digest`. The command depends on the readers since the last write or, if there
    /// are none, on the last writer.
    #[inline]
    pub(super) fn write(&mut self, digest: u32, tag: u32, span: Span, waits: &mut Waits) {
        let hash = hash(digest);
        let part = &mut self.parts[(hash >> (32 - SHARD_BITS)) as usize];
        let at = home(hash << SHARD_BITS, part.buckets.len());
        let is_passed = part.has_passed && part.is_passed(at);
        let bucket = &mut part.buckets[at];
        let found = bucket.find(digest);
        if found != 0 {
            // Avoid needless stores: a later SIMD load of the row would stall on them.
            let last = &mut bucket.last[first(found)];
            if *last < RING {
                return waits.add(std::mem::replace(last, tag) & !READER, tag, span);
            }
        } else {
            let dead = bucket.find_dead(span);
            if (dead != 0) & !is_passed {
                // The common case: no dependency.
                let slot = first(dead);
                (bucket.digests[slot], bucket.last[slot]) = (digest, tag);
                return;
            }
        }
        self.write_after_readers(digest, tag, span, waits);
    }

    /// The slow path of `write`, for a digest that has a ring of readers or needs probing.
    fn write_after_readers(&mut self, digest: u32, tag: u32, span: Span, waits: &mut Waits) {
        let (entry, readers) = self.entry(digest, span);
        let last = std::mem::replace(entry, tag);
        if last < RING {
            return waits.add(last & !READER, tag, span);
        }
        let end = last & !RING;
        let (_, mut at) = readers.remove(readers.next(end));
        loop {
            let is_last = at == end;
            let (reader, next) = readers.remove(at);
            waits.add(reader, tag, span);
            if is_last {
                break;
            }
            at = next;
        }
    }

    /// Drops the dead entries of the next shard. If a shard went unswept for half the tag space, its dead tags would
    /// alias new commands.
    pub(super) fn sweep_next(&mut self, span: Span) {
        self.parts[self.swept].rebuild(span, &mut self.readers);
        self.swept = (self.swept + 1) % SHARDS;
        self.readers.tidy();
    }

    #[cfg(test)]
    pub(super) fn ring_cells(&self) -> usize {
        self.readers.used()
    }

    pub(super) fn memory_bytes(&self) -> usize {
        let buckets: usize = self.parts.iter().map(|part| part.buckets.capacity() * size_of::<Bucket>()).sum();
        let passed: usize = self.parts.iter().map(|part| part.passed.capacity() * size_of::<u64>()).sum();
        buckets + passed + size_of::<[Shard; SHARDS]>() + self.readers.memory_bytes()
    }
}
