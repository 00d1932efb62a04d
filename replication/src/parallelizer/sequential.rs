//! The sequential parallelizer, which runs nothing in parallel.

use super::{BatchNumber, Footprints, LastAdmitted, Parallelizer, Unit};
use std::collections::VecDeque;

/// Hands out one batch at a time.
#[derive(Debug, Default)]
pub struct SequentialParallelizer {
    last: LastAdmitted,
    /// The number and command count of each pending batch. The first may have started.
    queue: VecDeque<(BatchNumber, u32)>,
    has_begun: bool,
    outstanding: usize,
}

impl Parallelizer for SequentialParallelizer {
    fn admit(&mut self, batch: BatchNumber, footprints: &Footprints) {
        self.last.admit(batch);
        if !footprints.is_empty() {
            self.queue.push_back((batch, footprints.len() as u32));
            self.outstanding += footprints.len();
        }
    }

    fn next_ready(&mut self, _worker: usize, _most: usize) -> Option<Unit> {
        if self.has_begun {
            return None;
        }
        let (batch, count) = *self.queue.front()?;
        self.has_begun = true;
        Some(Unit::whole(batch, 0, count))
    }

    fn complete(&mut self, unit: Unit) {
        let first = self.queue.pop_front();
        assert_eq!(
            (first, self.has_begun),
            (Some((unit.batch, unit.commands.count as u32)), true),
            "E1: only a started unit is completed"
        );
        self.has_begun = false;
        self.outstanding -= unit.commands.count;
    }

    fn outstanding(&self) -> usize {
        self.outstanding
    }

    fn memory_bytes(&self) -> usize {
        self.queue.capacity() * size_of::<(BatchNumber, u32)>()
    }
}
