//! How much is handed over, and when.

use std::time::Duration;

/// How a node hands over its state, and takes that of another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HandoffOptions {
    /// Missed batches from which on another replica's state is worth more than to execute them.
    pub lag: usize,
    /// Keys that they must touch, too, where a replica that runs would have to hold up its own clients to ask for it: those of half a second of a replay.
    pub busy_keys: usize,
    /// Bytes of versions, about, in one part: what is read and put in place in some tenths of a millisecond.
    pub part: usize,
    /// Bytes of parts that are given in one tick, about, or twice as many of old payloads and checkpoints: the donor's own clients go first.
    pub per_tick: usize,
    /// Time that a tick has for putting in place what nobody waits for: the rest is for the own clients of the replica that
    /// gets it. It becomes more with time, and is three times as much where no client asks for anything.
    pub taking: Duration,
    /// Ticks after which what was handed over is made durable, if no checkpoint came by then.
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
