//! Formatting of the demo's output.

use crate::numbers::thousands;
use std::io::{self, Write};
use std::time::Duration;

/// Prints a step and its result.
pub fn step(name: &str, what: &str) {
    say(&step_line(name, what));
}

/// Formats a step and its result.
pub fn step_line(name: &str, what: &str) -> String {
    format!("  {name:<24} {what}")
}

/// Prints a line. A closed stdout is ignored, because the exit code still reports the result.
pub fn say(line: &str) {
    let _ = writeln!(io::stdout(), "{line}");
}

/// Formats the number of writes and their rate.
pub fn rate(writes: u64, elapsed: Duration) -> String {
    let per_second = (writes as f64 / elapsed.as_secs_f64().max(0.001)) as u64;
    format!("{} writes acknowledged, {} per second", thousands(writes), thousands(per_second))
}

/// Formats a duration in milliseconds.
pub fn ms(elapsed: Duration) -> String {
    format!("{:.1} ms", elapsed.as_secs_f64() * 1_000.0)
}
