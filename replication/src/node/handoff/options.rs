//! Thresholds and rate limits of hand-off.

use std::time::Duration;

/// Hand-off options, for both the donor and the receiver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HandoffOptions {
    /// Number of missed batches from which hand-off is preferred to replay.
    pub lag: usize,
    /// Number of keys that those batches must also access if a running replica has to pause its clients to start a
    /// hand-off. The default is about half a second of replay.
    pub busy_keys: usize,
    /// Approximate bytes of versions per chunk. The default takes a few tenths of a millisecond to read and apply.
    pub part: usize,
    /// Approximate rate limit, in chunk bytes per tick, that protects the donor's clients. Old payloads and checkpoints
    /// may be sent at twice this rate.
    pub per_tick: usize,
    /// Time per tick that the receiver spends applying background chunks; the rest is left to its clients. The
    /// allowance grows as the hand-off goes on, and triples when no clients are active.
    pub taking: Duration,
    /// Ticks after a hand-off at which the received state is made durable, unless a checkpoint has done so already.
    pub cut_after: u64,
}

impl Default for HandoffOptions {
    fn default() -> HandoffOptions {
        HandoffOptions {
            lag: 1024,
            busy_keys: 64 << 10,
            part: 128 << 10,
            per_tick: 2 << 20,
            taking: Duration::from_millis(5),
            cut_after: 100,
        }
    }
}
