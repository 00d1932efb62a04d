//! Tracks, cycle by cycle, how much of the Paxos state is durable.
//!
//! A cycle collects changes and is closed when its frame is appended to the WAL. It is durable once the WAL is durable
//! up to that frame. Cycles become durable in order.

use super::configuration::Ballot;
use std::collections::VecDeque;

/// A cycle's number, counted from 1 in each process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct CycleNumber(u64);

impl CycleNumber {
    /// Returns the number.
    pub fn get(self) -> u64 {
        self.0
    }

    pub(super) fn next(self) -> CycleNumber {
        CycleNumber(self.0 + 1)
    }
}

/// The state at the end of a cycle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct CycleState {
    pub(super) cycle: CycleNumber,
    pub(super) promise: Ballot,
    pub(super) accepted_round: Ballot,
    /// Log length at the end of the cycle.
    pub(super) written: usize,
    /// Length of the prefix of that log that has not been truncated since.
    pub(super) len: usize,
}

/// The closed cycles that are not yet durable, and the last durable one.
#[derive(Debug)]
pub(super) struct Durability {
    closed: VecDeque<CycleState>,
    durable: CycleState,
}

impl Durability {
    /// Starts from a fully durable state.
    pub(super) fn new(facts: CycleState) -> Durability {
        Durability { closed: VecDeque::new(), durable: facts }
    }

    /// Returns the durable state.
    pub(super) fn durable(&self) -> &CycleState {
        &self.durable
    }

    /// Returns the last closed cycle.
    pub(super) fn last_closed(&self) -> CycleNumber {
        self.closed.back().unwrap_or(&self.durable).cycle
    }

    /// Closes the next cycle.
    pub(super) fn close(&mut self, facts: CycleState) {
        assert_eq!(facts.cycle, self.last_closed().next(), "cycles have no gaps");
        self.closed.push_back(facts);
    }

    /// Marks all cycles up to `cycle` as durable.
    pub(super) fn advance(&mut self, cycle: CycleNumber) {
        assert!(cycle <= self.last_closed(), "O2: a cycle is durable only after it was written");
        while let Some(facts) = self.closed.pop_front_if(|facts| facts.cycle <= cycle) {
            self.durable = facts;
        }
    }

    /// Records that the log was truncated to `len`, which invalidates what earlier cycles wrote beyond it.
    pub(super) fn cut(&mut self, len: usize) {
        self.all(|facts| facts.len = facts.len.min(len));
    }

    /// Records that a durable checkpoint covers the log up to `len`.
    pub(super) fn covered(&mut self, len: usize) {
        self.all(|facts| facts.len = facts.len.max(len));
    }

    fn all(&mut self, change: impl Fn(&mut CycleState)) {
        change(&mut self.durable);
        self.closed.iter_mut().for_each(change);
    }
}

#[cfg(test)]
mod tests {
    use super::{Ballot, CycleNumber, CycleState, Durability};

    fn facts(cycle: u64, len: usize) -> CycleState {
        let cycle = CycleNumber(cycle);
        CycleState { cycle, promise: Ballot::NONE, accepted_round: Ballot::NONE, written: len, len }
    }

    #[test]
    fn overwriting_suffix_lowers_durable_length() {
        let mut durability = Durability::new(facts(0, 0));
        durability.close(facts(1, 10));
        durability.advance(CycleNumber(1));
        assert_eq!(durability.durable().len, 10);
        durability.close(facts(2, 12));
        durability.cut(4);
        assert_eq!(durability.durable().len, 4);
        durability.close(facts(3, 6));
        durability.advance(CycleNumber(2));
        assert_eq!((durability.durable().len, durability.durable().written), (4, 12), "of the 12, 4 still count");
        durability.advance(CycleNumber(3));
        assert_eq!(durability.durable().len, 6);
        durability.covered(8);
        assert_eq!(durability.durable().len, 8);
    }

    #[test]
    #[should_panic(expected = "O2")]
    fn unwritten_cycle_cannot_become_durable() {
        Durability::new(facts(0, 0)).advance(CycleNumber(1));
    }
}
