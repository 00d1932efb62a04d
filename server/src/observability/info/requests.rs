//! The `INFO` sections with a line for each command and each error code.

use crate::activity::counters::{CommandTotals, Totals};

/// The lines of `INFO commandstats`.
pub(super) fn commands(totals: &Totals) -> Vec<String> {
    let line = |(name, &CommandTotals { calls, us, failed, rejected })| {
        let mean = us as f64 / calls.max(1) as f64;
        format!(
            "cmdstat_{name}:calls={calls},usec={us},usec_per_call={mean:.2},rejected_calls={rejected},\
             failed_calls={failed}"
        )
    };
    totals.commands.iter().map(line).collect()
}

/// The lines of `INFO errorstats`.
pub(super) fn errors(totals: &Totals) -> Vec<String> {
    totals.errors.iter().map(|(code, count)| format!("errorstat_{code}:count={count}")).collect()
}
