//! How much is executed in one turn, before heartbeats and messages are looked at again.
//!
//! A replica that is behind gets payloads faster than it executes them, if it keeps to what is usual. Memory then has the newest
//! ones, and each next one must be read from the log. So its turns are longer, until it has caught up with what came; unless a client waits for
//! something that is executed ahead: then they are brief.

use skink_engine::engine::Engine;
use skink_engine::env::Clock;
use std::time::Duration;

/// What is executed in one turn is about so much at most, so that a turn takes a millisecond where the state is in memory.
pub(super) const MAX_BURST_COMMANDS: u64 = 512;
pub(super) const MAX_BURST_BYTES: usize = 1 << 20;
/// How many times as much it may be where this replica is behind: some ten milliseconds.
const LONGER: usize = 8;

/// After this no further batch is begun in a turn: where each command waits for the disk, counting them bounds nothing.
const LONGEST_TURN: Duration = Duration::from_millis(20);

/// Unless a command took less than this on average: the turn was long then, and not slow.
const SLOW_COMMAND: Duration = Duration::from_micros(50);
/// A turn of a replay that has clients: a request takes several round trips, and each waits for a turn of each kind.
const BRIEF_TURN: Duration = Duration::from_micros(500);
/// What a crew gets at a time then: nothing stops it before it is done.
pub(super) const BRIEF_COMMANDS: u64 = 128;
/// A turn that took less may have waited for a processor.
const SHORTEST_REST: Duration = Duration::from_millis(5);
/// A turn that took longer was held up by something else.
const LONGEST_REST: Duration = Duration::from_millis(200);
/// Ticks without a request after which there are no clients.
const QUIET_TICKS: u64 = 20;

/// A turn's time.
pub(super) struct Turn<'c> {
    clock: &'c dyn Clock,
    began: Duration,
}

impl Turn<'_> {
    pub(super) fn begin(engine: &Engine) -> Turn<'_> {
        let clock = engine.environment().clock.as_ref();
        Turn { clock, began: clock.elapsed() }
    }

    /// Whether it waits for the disk, by what so many commands took.
    pub(super) fn is_slow(&self, commands: u64) -> bool {
        self.clock.elapsed() >= self.began + LONGEST_TURN.max(SLOW_COMMAND.saturating_mul(commands as u32))
    }
}

/// Old commands that wait for the disk leave half of the time to this replica's clients, who would else be served once a turn.
#[derive(Debug, Default)]
pub(super) struct Rest {
    /// Tick in which a client last asked for something.
    asked: Option<u64>,
    /// By [`Clock::elapsed`].
    until: Duration,
}

impl Rest {
    /// A client asks for something in this tick.
    pub(super) fn asked(&mut self, now: u64) {
        self.asked = Some(now);
    }

    /// A turn of so many old commands ends, in this tick.
    pub(super) fn after(&mut self, turn: &Turn<'_>, commands: u64, now: u64) {
        let end = turn.clock.elapsed();
        let taken = end.saturating_sub(turn.began);
        if self.has_clients(now) && taken >= SHORTEST_REST.max(SLOW_COMMAND.saturating_mul(commands as u32)) {
            self.until = end + taken.min(LONGEST_REST);
        }
    }

    /// Whether a turn has taken as long as clients should wait, if there are any in this tick.
    pub(super) fn cuts_short(&self, turn: &Turn<'_>, now: u64) -> bool {
        self.has_clients(now) && turn.clock.elapsed() >= turn.began + BRIEF_TURN
    }

    /// Whether there are any in this tick.
    pub(super) fn has_clients(&self, now: u64) -> bool {
        self.asked.is_some_and(|asked| now.saturating_sub(asked) < QUIET_TICKS)
    }

    /// Whether a turn that is about to begin had better not.
    pub(super) fn forbids(&self, turn: &Turn<'_>) -> bool {
        turn.began < self.until
    }
}

/// A turn's execution.
#[derive(Debug, Default)]
pub(super) struct Burst {
    /// Batches to execute in any case, as far as a longer turn goes.
    least: usize,
    batches: usize,
    commands: u64,
    bytes: usize,
}

impl Burst {
    /// A turn of a replica that is behind, and got so many payloads since the last one.
    pub(super) fn behind(arrived: usize) -> Burst {
        Burst { least: 2 * arrived, ..Burst::default() }
    }

    /// So much more was executed, or read for it.
    pub(super) fn add(&mut self, batches: u64, commands: u64, bytes: usize) {
        self.batches += batches as usize;
        self.commands += commands;
        self.bytes += bytes;
    }

    /// Its commands so far.
    pub(super) fn commands(&self) -> u64 {
        self.commands
    }

    /// Whether others have their turn now.
    pub(super) fn is_over(&self) -> bool {
        let times = if self.batches < self.least { LONGER } else { 1 };
        self.commands >= times as u64 * MAX_BURST_COMMANDS || self.bytes >= times * MAX_BURST_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::{Burst, LONGER, MAX_BURST_BYTES, MAX_BURST_COMMANDS};

    /// Batches of a turn.
    fn batches(mut burst: Burst, commands: u64, bytes: usize) -> u64 {
        let mut batches = 0;
        while !burst.is_over() {
            burst.add(1, commands, bytes);
            batches += 1;
        }
        batches
    }

    #[test]
    fn a_turn_executes_twice_what_came_where_that_is_not_too_much() {
        assert_eq!(batches(Burst::default(), 50, 50_000), 11);
        assert_eq!(batches(Burst::behind(3), 50, 50_000), 11);
        assert_eq!(batches(Burst::behind(20), 50, 50_000), 40);
        assert_eq!(batches(Burst::behind(20), 16_384, 100), 1);
        assert_eq!(batches(Burst::behind(10_000), 1, 100), LONGER as u64 * MAX_BURST_COMMANDS);
        assert_eq!(batches(Burst::behind(10_000), 1, MAX_BURST_BYTES), LONGER as u64);
    }
}
