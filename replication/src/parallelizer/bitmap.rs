//! The paper's bitmap parallelizer (section IV, "Dependency handling in PSMR", and figure 3(d)). Each batch has a
//! bitmap of its keys. Each worker has a queue of batches, `c_seq`, and the union of their bitmaps, `c_map`. Admitting
//! a batch costs O(workers x bits).
//!
//! A batch that intersects no worker's map goes to the least loaded worker. Otherwise it is appended to the queue of
//! every worker whose map it intersects. When it reaches the head of all those queues, one of the workers executes it
//! while the others wait. A completed batch is removed from its queues, and their maps are recomputed from the
//! remaining batches.
//!
//! Bitmaps do not distinguish reads from writes, and two keys can share a bit, so some batches wait unnecessarily.

use super::{BatchNumber, Footprints, LastAdmitted, Parallelizer, Unit};
use std::collections::VecDeque;
use std::sync::Arc;

/// Words compared between early-exit checks: enough for the compiler to use SIMD registers.
const STRIDE: usize = 32;

/// The keys that a batch accesses. Each key sets the bit at its digest modulo the bitmap size.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bitmap {
    words: Box<[u64]>,
}

impl Bitmap {
    /// Creates an empty bitmap of `bits` bits (at least one).
    pub fn empty(bits: u32) -> Bitmap {
        Bitmap { words: vec![0; (bits.max(1) as usize).div_ceil(64)].into() }
    }

    /// Creates the bitmap of a batch. A global command sets every bit. A batch without keys sets the first, because it
    /// must not pass a global command either.
    pub fn of(footprints: &Footprints, bits: u32) -> Bitmap {
        let mut bitmap = Bitmap::empty(bits);
        if !footprints.everything().is_empty() {
            bitmap.words.fill(u64::MAX);
        } else if footprints.touches().is_empty() {
            bitmap.words[0] = 1;
        }
        for touch in footprints.touches() {
            let bit = touch.digest % bits.max(1);
            bitmap.words[bit as usize / 64] |= 1 << (bit % 64);
        }
        bitmap
    }

    /// Returns whether two bitmaps of the same size intersect.
    pub fn meets(&self, other: &Bitmap) -> bool {
        let strides = self.words.chunks(STRIDE).zip(other.words.chunks(STRIDE));
        strides
            .into_iter()
            .any(|(left, right)| left.iter().zip(right).fold(0, |common, (left, right)| common | (left & right)) != 0)
    }

    /// Adds the bits of another bitmap of the same size.
    pub fn add(&mut self, other: &Bitmap) {
        self.words.iter_mut().zip(&other.words).for_each(|(word, other)| *word |= other);
    }
}

/// A pending batch.
#[derive(Debug)]
struct PendingBatch {
    batch: BatchNumber,
    count: u32,
    bitmap: Arc<Bitmap>,
    /// The workers that have the batch in their queues.
    involved: Vec<u32>,
    has_begun: bool,
}

/// One worker's queue.
#[derive(Debug)]
struct Worker {
    /// Indexes into `entries`, in execution order: the paper's `c_seq`.
    sequence: VecDeque<u32>,
    /// The union of their bitmaps: the paper's `c_map`.
    map: Bitmap,
    /// The number of commands in the queued batches.
    load: usize,
}

/// Assigns batches to workers by their bitmaps.
#[derive(Debug)]
pub struct BitmapParallelizer {
    last: LastAdmitted,
    bits: u32,
    workers: Vec<Worker>,
    entries: Vec<Option<PendingBatch>>,
    free: Vec<u32>,
    outstanding: usize,
}

impl BitmapParallelizer {
    /// Creates a parallelizer for `workers` workers, with bitmaps of `bits` bits.
    pub fn new(workers: usize, bits: u32) -> BitmapParallelizer {
        let worker = || Worker { sequence: VecDeque::new(), map: Bitmap::empty(bits), load: 0 };
        BitmapParallelizer {
            last: LastAdmitted::default(),
            bits,
            workers: (0..workers).map(|_| worker()).collect(),
            entries: Vec::new(),
            free: Vec::new(),
            outstanding: 0,
        }
    }

    /// Like [`admit`](Parallelizer::admit), for a batch of `count` commands with a precomputed bitmap. In the paper,
    /// the proxy computes it.
    ///
    /// # Panics
    /// If `batch` is not greater than the previous batch number, or the bitmap has a different size.
    pub fn admit_prepared(&mut self, batch: BatchNumber, count: usize, bitmap: Arc<Bitmap>) {
        self.last.admit(batch);
        if count == 0 {
            return;
        }
        assert!(self.workers.iter().all(|worker| worker.map.words.len() == bitmap.words.len()), "bitmaps of one size");
        let numbered = || (0_u32..).zip(&self.workers);
        // An idle worker's map is empty, so skip the comparison.
        let meets = |worker: &Worker| !worker.sequence.is_empty() && worker.map.meets(&bitmap);
        let mut involved: Vec<u32> = numbered().filter(|(_, worker)| meets(worker)).map(|(number, _)| number).collect();
        if involved.is_empty() {
            involved.extend(numbered().min_by_key(|(_, worker)| worker.load).map(|(number, _)| number));
        }
        let place = self.free.pop().unwrap_or_else(|| {
            self.entries.push(None);
            self.entries.len() as u32 - 1
        });
        for number in &involved {
            let worker = &mut self.workers[*number as usize];
            worker.sequence.push_back(place);
            worker.map.add(&bitmap);
            worker.load += count;
        }
        self.outstanding += count;
        self.entries[place as usize] =
            Some(PendingBatch { batch, count: count as u32, bitmap, involved, has_begun: false });
    }
}

impl Parallelizer for BitmapParallelizer {
    fn admit(&mut self, batch: BatchNumber, footprints: &Footprints) {
        self.admit_prepared(batch, footprints.len(), Arc::new(Bitmap::of(footprints, self.bits)));
    }

    fn next_ready(&mut self, worker: usize, _most: usize) -> Option<Unit> {
        let place = *self.workers.get(worker)?.sequence.front()?;
        let entry = self.entries[place as usize].as_mut()?;
        let is_head = |number: &u32| self.workers[*number as usize].sequence.front() == Some(&place);
        if entry.has_begun || !entry.involved.iter().all(is_head) {
            return None;
        }
        entry.has_begun = true;
        Some(Unit::whole(entry.batch, place, entry.count))
    }

    fn complete(&mut self, unit: Unit) {
        let Some(entry) = self.entries[unit.handle as usize].take() else {
            panic!("E1: only a started unit is completed");
        };
        for number in &entry.involved {
            let worker = &mut self.workers[*number as usize];
            assert_eq!(worker.sequence.pop_front(), Some(unit.handle), "E1: a started batch is at the queue's head");
            worker.load -= unit.commands.count;
            worker.map.words.fill(0);
            for place in &worker.sequence {
                if let Some(queued) = &self.entries[*place as usize] {
                    worker.map.add(&queued.bitmap);
                }
            }
        }
        self.outstanding -= unit.commands.count;
        self.free.push(unit.handle);
    }

    fn outstanding(&self) -> usize {
        self.outstanding
    }

    fn memory_bytes(&self) -> usize {
        let words = |bitmap: &Bitmap| size_of_val(&*bitmap.words);
        let worker = |worker: &Worker| words(&worker.map) + worker.sequence.capacity() * size_of::<u32>();
        let entry = |entry: &PendingBatch| words(&entry.bitmap) + entry.involved.capacity() * size_of::<u32>();
        self.workers.iter().map(worker).sum::<usize>()
            + self.entries.iter().flatten().map(entry).sum::<usize>()
            + self.workers.capacity() * size_of::<Worker>()
            + self.entries.capacity() * size_of::<Option<PendingBatch>>()
            + self.free.capacity() * size_of::<u32>()
    }

    fn binds_workers(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use super::{Bitmap, BitmapParallelizer};
    use crate::parallelizer::{BatchNumber, Footprints, Parallelizer, Touch};
    use skink_engine::command::Access;

    fn writes(digests: &[u32]) -> Footprints {
        let mut footprints = Footprints::default();
        digests.iter().for_each(|digest| footprints.push_keys([Touch { digest: *digest, access: Access::Write }]));
        footprints
    }

    #[test]
    fn bitmaps_intersect_on_shared_bit() {
        let bitmap = |digests: &[u32]| Bitmap::of(&writes(digests), 10_000);
        assert!(bitmap(&[1, 9_999]).meets(&bitmap(&[5, 9_999])) && bitmap(&[7]).meets(&bitmap(&[10_007])));
        assert!(!bitmap(&[1, 2]).meets(&bitmap(&[3, 66])));
        let mut sum = bitmap(&[1]);
        sum.add(&bitmap(&[2]));
        assert_eq!(sum, bitmap(&[2, 1]));
        let mut everything = Footprints::default();
        everything.push_everything();
        assert!(Bitmap::of(&everything, 10_000).meets(&bitmap(&[4_321])));
    }

    /// The paper's figure 3(d): independent batches are spread out, and one that conflicts with two workers waits for
    /// both.
    #[test]
    fn assignment_matches_paper_figure_3d() {
        let mut parallelizer = BitmapParallelizer::new(3, 1_000);
        let mut admit = |number, digests: &[u32]| parallelizer.admit(BatchNumber::new(number), &writes(digests));
        admit(1, &[1, 2]);
        admit(2, &[3]);
        admit(3, &[2, 3]);
        admit(4, &[4]);
        let sequences: Vec<Vec<u32>> =
            parallelizer.workers.iter().map(|worker| worker.sequence.iter().copied().collect()).collect();
        assert_eq!(sequences, [vec![0, 2], vec![1, 2], vec![3]]);
        let first = parallelizer.next_ready(0, 1).unwrap();
        assert!(parallelizer.next_ready(0, 1).is_none(), "the batch has already started");
        parallelizer.complete(first);
        assert!(parallelizer.next_ready(0, 1).is_none(), "the other worker has not reached the batch");
        assert!(!parallelizer.workers[0].map.meets(&Bitmap::of(&writes(&[1]), 1_000)), "the map is recomputed");
        let second = parallelizer.next_ready(1, 1).unwrap();
        parallelizer.complete(second);
        let third = parallelizer.next_ready(1, 1).unwrap();
        assert!(third.batch().get() == 3 && third.commands().eq(0..2));
        assert!(parallelizer.next_ready(0, 1).is_none(), "only one worker executes the batch");
        parallelizer.complete(third);
        assert_eq!(parallelizer.next_ready(2, 1).map(|unit| unit.batch().get()), Some(4));
    }
}
