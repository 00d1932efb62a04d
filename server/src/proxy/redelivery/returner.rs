//! The leader's choice of the deliveries to return.

use skink_engine::command::Command;
use skink_engine::engine::{Engine, OpenDelivery};
use skink_engine::error::Fault;
use std::collections::BTreeMap;
use std::time::Duration;

/// The time allowed for sending each byte, at 100 KB/s. Otherwise a slow client could get a large element for ever.
const TIME_PER_BYTE: Duration = Duration::from_micros(10);
/// A step ends with the return that brings its commands and elements to this many bytes.
const STEP_BYTES: usize = 4 << 20;

/// Tracks for how long one leader has seen each open delivery. A new leader starts with a new one.
pub struct Returner {
    delay: Duration,
    ages: BTreeMap<OpenDelivery, Duration>,
}

impl Returner {
    /// Creates a returner of the deliveries that stay open for `delay`, or for longer if they are large.
    pub fn new(delay: Duration) -> Returner {
        Returner { delay, ages: BTreeMap::new() }
    }

    /// Lists the open deliveries, at least `elapsed` after the previous step. Returns the commands for those that are
    /// overdue. The newest is first, so that the oldest element ends at the front of its list.
    ///
    /// # Errors
    /// Fails on corruption or an IO error.
    pub fn step(&mut self, engine: &Engine, elapsed: Duration) -> Result<Vec<Command>, Fault> {
        let age = |open| self.ages.get(&open).map_or(Duration::ZERO, |age| *age + elapsed);
        self.ages = engine.store().open_deliveries()?.into_iter().map(|open| (open, age(open))).collect();
        let (mut commands, mut bytes) = (Vec::new(), 0);
        for (open, age) in self.ages.iter().rev() {
            // Rounded down, so that small jobs of equal age return in the same step, which keeps their order.
            let sending_time = Duration::from_secs((TIME_PER_BYTE * open.len).as_secs());
            if *age >= self.delay + sending_time
                && bytes < STEP_BYTES
                && let Some(command) = engine.store().return_command(*open)?
            {
                bytes += command.encoded_len() + open.len as usize;
                commands.push(command);
            }
        }
        Ok(commands)
    }
}
