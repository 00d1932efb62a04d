//! Parallelizers decide which commands may start, so that the outcome equals sequential execution (E1). "Parallelizer"
//! is the paper's term (section III.B); the trait is [`Parallelizer`].
//!
//! A parallelizer is a pure data structure, with no threads, clock or IO. It admits batches in log order, hands out
//! ready commands, and is notified when they complete. Its driver (the worker pool, the simulator or a benchmark)
//! executes them.
//!
//! ```text
//! batch in order -> admit -> [ dependencies ] -> next_ready -> driver executes -> complete
//!                                   ^                                                |
//!                                   +------------------------------------------------+
//! ```
//!
//! Two commands conflict if they share a key digest and one of them writes it. A global command, which may access any
//! key, conflicts with all others. A command may start once all earlier conflicting commands are complete.
//! Parallelizers differ in how much longer they delay it and in their overhead; see `docs/internals/parallelizer.md`.

mod bitmap;
pub mod driver;
mod footprint;
mod graph;
pub mod pool;
mod sequential;
mod table;
pub mod work;

pub use bitmap::{Bitmap, BitmapParallelizer};
pub use footprint::{Footprints, Touch};
pub use graph::GraphParallelizer;
pub use sequential::SequentialParallelizer;
pub use table::{Finder, TableParallelizer};

use std::fmt;
use std::str::FromStr;
use thiserror::Error;

/// Default size of a batch's bitmap, in bits. With 50 keys per batch, about 1 in 400 pairs of batches is a false
/// conflict.
pub const DEFAULT_BITMAP_BITS: u32 = 1_000_000;

/// Identifies a batch within a parallelizer. The caller assigns the numbers, in increasing order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BatchNumber(u64);

impl BatchNumber {
    /// Wraps a batch number.
    pub fn new(number: u64) -> BatchNumber {
        BatchNumber(number)
    }

    /// Returns the number.
    pub fn get(self) -> u64 {
        self.0
    }
}

/// Commands of one batch that are ready to start. The worker must execute them in order, because one may depend on
/// another. A unit cannot be cloned, so it is completed only once.
#[derive(Debug, PartialEq, Eq)]
#[must_use = "dependent commands wait until the unit is completed"]
pub struct Unit {
    batch: BatchNumber,
    /// The parallelizer's internal handle for the unit.
    handle: u32,
    /// Other commands depend on the unit's last command.
    is_awaited: bool,
    commands: Places,
}

/// An iterator over command positions within a batch, in ascending order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Places {
    next: usize,
    count: usize,
    /// Bitmask of the positions after `next`; bit 0 is `next + 1`. All ones means that the positions are consecutive.
    after: u64,
}

impl Places {
    /// Creates the positions from a bitmask whose bit 0 is set and stands for `next`.
    fn new(next: usize, bits: u64) -> Places {
        let after = bits >> 1;
        // True if the set bits form one run starting at bit 0.
        let follow_each_other = bits & bits.wrapping_add(1) == 0;
        Places { next, count: bits.count_ones() as usize, after: if follow_each_other { u64::MAX } else { after } }
    }

    /// Returns the bitmask that the positions were created from.
    fn bits(&self) -> u64 {
        if self.after == u64::MAX { u64::MAX >> (64 - self.count) } else { self.after << 1 | 1 }
    }
}

impl Iterator for Places {
    type Item = usize;

    fn next(&mut self) -> Option<usize> {
        self.count = self.count.checked_sub(1)?;
        let place = self.next;
        if self.after == u64::MAX {
            self.next += 1;
        } else {
            let step = self.after.trailing_zeros() + 1;
            self.next += step as usize;
            self.after = self.after.checked_shr(step).unwrap_or(0);
        }
        Some(place)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.count, Some(self.count))
    }
}

impl ExactSizeIterator for Places {}

impl Unit {
    /// Returns the batch that the commands belong to.
    pub fn batch(&self) -> BatchNumber {
        self.batch
    }

    /// Returns whether other commands are known to depend on this unit.
    pub fn is_awaited(&self) -> bool {
        self.is_awaited
    }

    /// Returns the positions of the commands in the batch; never empty.
    pub fn commands(&self) -> Places {
        self.commands
    }

    /// Creates a unit that covers a whole batch.
    fn whole(batch: BatchNumber, handle: u32, count: u32) -> Unit {
        Unit { batch, handle, is_awaited: false, commands: Places { next: 0, count: count as usize, after: u64::MAX } }
    }
}

/// A parallelizer: decides which commands may start.
pub trait Parallelizer: Send {
    /// Admits the next batch of the log. `footprints` determines how its commands conflict with earlier batches and
    /// with each other. An empty batch is complete immediately.
    ///
    /// # Panics
    /// If `batch` is not greater than the previous batch number.
    fn admit(&mut self, batch: BatchNumber, footprints: &Footprints);

    /// Detaches the dependency finder, if this parallelizer has one that works independently. The caller must then run
    /// it on each batch before `admit`, which shortens the time for which the parallelizer is locked.
    fn take_finder(&mut self) -> Option<Finder> {
        None
    }

    /// Returns the earliest commands that `worker` may start: up to `most`, or a whole batch if the parallelizer works
    /// at batch granularity. Returns `None` if nothing can start until a unit is completed or a batch is admitted.
    fn next_ready(&mut self, worker: usize, most: usize) -> Option<Unit>;

    /// Returns whether other commands depend on the next ready unit.
    fn is_next_awaited(&mut self) -> bool {
        false
    }

    /// Marks a unit's commands as executed.
    fn complete(&mut self, unit: Unit);

    /// Returns the number of commands admitted but not yet complete.
    fn outstanding(&self) -> usize;

    /// Returns the heap memory held, in bytes.
    fn memory_bytes(&self) -> usize;

    /// Returns whether ready units are assigned to specific workers, so that another worker may get none.
    fn binds_workers(&self) -> bool {
        false
    }
}

/// Takes a worker's next share, up to `most` commands. The units of a share are completed together, so a unit that
/// other commands depend on is taken alone.
pub fn take(parallelizer: &mut dyn Parallelizer, worker: usize, most: usize) -> impl Iterator<Item = Unit> {
    let mut left = most;
    std::iter::from_fn(move || {
        if left == 0 || left < most && parallelizer.is_next_awaited() {
            return None;
        }
        let unit = parallelizer.next_ready(worker, left)?;
        left = if unit.is_awaited { 0 } else { left.saturating_sub(unit.commands.count) };
        Some(unit)
    })
}

/// Selects a parallelizer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The last-accessor table, at command granularity: [`TableParallelizer`].
    Table,
    /// One bitmap per batch, as in section IV of the paper: [`BitmapParallelizer`].
    Bitmap {
        /// The bitmap size, in bits.
        bits: u32,
    },
    /// A dependency graph of pending batches, as in CBASE: [`GraphParallelizer`].
    Graph,
    /// One batch at a time: [`SequentialParallelizer`].
    Sequential,
}

/// The error for an unknown parallelizer name.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("unknown parallelizer {0:?}: expected table, bitmap, graph or sequential")]
pub struct UnknownParallelizer(String);

impl FromStr for Kind {
    type Err = UnknownParallelizer;

    fn from_str(name: &str) -> Result<Kind, UnknownParallelizer> {
        match name {
            "table" => Ok(Kind::Table),
            "bitmap" => Ok(Kind::Bitmap { bits: DEFAULT_BITMAP_BITS }),
            "graph" => Ok(Kind::Graph),
            "sequential" => Ok(Kind::Sequential),
            other => Err(UnknownParallelizer(other.to_owned())),
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Kind::Table => "table",
            Kind::Bitmap { .. } => "bitmap",
            Kind::Graph => "graph",
            Kind::Sequential => "sequential",
        })
    }
}

/// Creates a parallelizer for `workers` workers (at least one). With a single worker nothing runs in parallel, so the
/// table is replaced by the sequential parallelizer.
pub fn build(kind: Kind, workers: usize) -> Box<dyn Parallelizer> {
    match kind {
        Kind::Table if workers <= 1 => Box::new(SequentialParallelizer::default()),
        Kind::Table => Box::new(TableParallelizer::default()),
        Kind::Bitmap { bits } => Box::new(BitmapParallelizer::new(workers.max(1), bits)),
        Kind::Graph => Box::new(GraphParallelizer::default()),
        Kind::Sequential => Box::new(SequentialParallelizer::default()),
    }
}

/// Asserts that batches are admitted in order.
#[derive(Debug, Default)]
struct LastAdmitted(Option<BatchNumber>);

impl LastAdmitted {
    fn admit(&mut self, batch: BatchNumber) {
        assert!(self.0 < Some(batch), "E1: batches are admitted in their order");
        self.0 = Some(batch);
    }
}

#[cfg(test)]
mod tests;
