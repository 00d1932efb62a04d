//! A counter shared by all clients on all replicas. Because it only increases, each reply can be checked on its own for
//! linearizability and exactly-once execution.
//!
//! The highest value seen before a command is sent is a lower bound for its result. The number of increments sent
//! before its reply arrives is an upper bound. Both hold even if an increment with a lost reply takes effect later.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

/// The counter's key.
pub const KEY: &str = "counter";

/// The known bounds of the counter.
#[derive(Default)]
pub struct Counter {
    /// The highest value returned to any client.
    seen: AtomicU64,
    /// Increments that were sent, and not refused.
    sent: AtomicU64,
    /// The results of all answered increments.
    answers: Mutex<BTreeSet<u64>>,
}

impl Counter {
    /// Records an increment that is about to be sent, and returns a value that its result must exceed.
    pub fn sent(&self) -> u64 {
        self.sent.fetch_add(1, Ordering::SeqCst);
        self.floor()
    }

    /// Returns the lower bound for a read that is about to be sent.
    pub fn floor(&self) -> u64 {
        self.seen.load(Ordering::SeqCst)
    }

    /// Checks and records the result of an increment.
    pub fn incremented(&self, floor: u64, value: u64) {
        self.read(floor + 1, value);
        assert!(self.answers.lock().unwrap().insert(value), "two increments were answered with {value}");
    }

    /// Checks and records the result of a read.
    pub fn read(&self, floor: u64, value: u64) {
        let sent = self.sent.load(Ordering::SeqCst);
        assert!(value >= floor, "the counter was seen at {value} after it had been at {floor}");
        assert!(value <= sent, "the counter is at {value} after {sent} increments");
        self.seen.fetch_max(value, Ordering::SeqCst);
    }

    /// Records that an increment was refused and will never take effect.
    pub fn refused(&self) {
        self.sent.fetch_sub(1, Ordering::SeqCst);
    }

    /// Returns the number of answered increments.
    pub fn answered(&self) -> u64 {
        self.answers.lock().unwrap().len() as u64
    }

    /// Checks a value that was read with no command in flight.
    pub fn check(&self, value: u64) {
        self.read(self.floor(), value);
        let answered = self.answered();
        assert!(value >= answered, "the counter is at {value}, and {answered} increments were answered");
    }
}
