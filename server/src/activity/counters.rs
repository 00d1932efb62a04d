//! Statistics of client requests. Each IO thread has its own counters, and readers add them up.

use crate::redis::table;
use parking_lot::Mutex;
use skink_replication::types::metrics::{Counter, Histogram};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The server's own error codes. Any other counts as `ERR`, because scripts can invent codes that hold secrets.
const ERROR_CODES: &str = "ERR BUSYGROUP CLOCKAHEAD CLUSTERDOWN CONDITIONFAILED CROSSSLOT DAMAGED DISKFULL EXECABORT \
    INVALIDOBJ KEYEXISTS MOVED NOAUTH NOGROUP NOPERM NOPROTO NOQUORUM NOSCRIPT NOTBUSY NOTFOUND SYNTAX TRYAGAIN \
    UNBLOCKED UNCERTAIN WRONGPASS WRONGTYPE";

/// The counters of one command.
#[derive(Default)]
pub(crate) struct CommandCounters {
    /// Requests that passed the checks of arity, permissions and slots.
    pub(crate) calls: Counter,
    /// Their total time from dispatch to reply, in microseconds.
    pub(crate) us: Counter,
    /// Those of them that were answered with an error.
    pub(crate) failed: Counter,
    /// Requests that were denied.
    pub(crate) rejected: Counter,
}

/// The counters that one IO thread writes. They are aligned so that threads share no cache line.
#[derive(Default)]
#[repr(align(128))]
pub(crate) struct ThreadCounters {
    pub(crate) connections: Counter,
    /// Requests received, including invalid ones.
    pub(crate) requests: Counter,
    pub(crate) input_bytes: Counter,
    pub(crate) output_bytes: Counter,
    /// Lookups of keys that exist.
    pub(crate) hits: Counter,
    /// Lookups of keys that do not exist.
    pub(crate) misses: Counter,
    /// Latency of requests that only read keys.
    pub(crate) reads: Histogram,
    /// Latency of requests that write keys.
    pub(crate) writes: Histogram,
    /// Latency of the executed commands that went through the replicated log.
    pub(crate) logged: Histogram,
    /// Commands that the replica answered with an error. Some of them may still execute.
    pub(crate) refused: Counter,
    /// `STATEMENT` requests that may change keys.
    pub(crate) write_statements: Counter,
    /// By [`CommandSpec::index`](crate::redis::CommandSpec::index).
    pub(crate) commands: Box<[CommandCounters]>,
    /// Error replies by code.
    errors: Mutex<BTreeMap<&'static str, u64>>,
}

impl ThreadCounters {
    /// Counts an error reply, given its text after the `-`.
    pub(crate) fn count_error(&self, text: &[u8]) {
        let code = text.split(u8::is_ascii_whitespace).next().unwrap_or_default();
        let code = ERROR_CODES.split(' ').find(|known| known.as_bytes() == code).unwrap_or("ERR");
        *self.errors.lock().entry(code).or_default() += 1;
    }
}

/// The sums of one command's [`CommandCounters`].
#[derive(Default, Clone, Copy)]
pub(crate) struct CommandTotals {
    pub(crate) calls: u64,
    pub(crate) us: u64,
    pub(crate) failed: u64,
    pub(crate) rejected: u64,
}

/// The sums of the [`ThreadCounters`] that `INFO` shows.
#[derive(Default)]
pub(crate) struct Totals {
    pub(crate) connections: u64,
    pub(crate) requests: u64,
    pub(crate) input_bytes: u64,
    pub(crate) output_bytes: u64,
    pub(crate) hits: u64,
    pub(crate) misses: u64,
    /// By name; only commands that were sent.
    pub(crate) commands: BTreeMap<&'static str, CommandTotals>,
    /// By code; only errors that occurred.
    pub(crate) errors: BTreeMap<&'static str, u64>,
}

/// The counters of all IO threads.
pub(crate) struct Counters {
    threads: Vec<Arc<ThreadCounters>>,
    /// The totals at the last `CONFIG RESETSTAT`. The counters themselves never decrease, as Prometheus requires.
    baseline: Mutex<Totals>,
}

impl Counters {
    pub(crate) fn new(threads: usize) -> Counters {
        let new = |_| {
            let commands = table::with_subcommands().map(|_| CommandCounters::default()).collect();
            Arc::new(ThreadCounters { commands, ..ThreadCounters::default() })
        };
        Counters { threads: (0..threads).map(new).collect(), baseline: Mutex::default() }
    }

    /// Returns the counters for the IO thread with this index to write.
    pub(crate) fn of_thread(&self, index: usize) -> Arc<ThreadCounters> {
        Arc::clone(&self.threads[index])
    }

    /// Adds up a counter over all threads, since the start.
    pub(crate) fn sum(&self, counter: impl Fn(&ThreadCounters) -> &Counter) -> u64 {
        self.threads.iter().map(|thread| counter(thread).get()).sum()
    }

    /// Merges a histogram over all threads, since the start.
    pub(crate) fn merged(&self, histogram: impl Fn(&ThreadCounters) -> &Histogram) -> Histogram {
        Histogram::merged(self.threads.iter().map(|thread| histogram(thread)))
    }

    /// Returns the number of error replies by code, since the start.
    pub(crate) fn errors(&self) -> BTreeMap<&'static str, u64> {
        let mut errors = BTreeMap::<&str, u64>::new();
        for thread in &self.threads {
            thread.errors.lock().iter().for_each(|(code, count)| *errors.entry(code).or_default() += count);
        }
        errors
    }

    pub(crate) fn since_start(&self) -> Totals {
        self.since(&Totals::default())
    }

    pub(crate) fn since_reset(&self) -> Totals {
        self.since(&self.baseline.lock())
    }

    pub(crate) fn reset(&self) {
        let mut baseline = self.baseline.lock();
        *baseline = self.since_start();
    }

    fn since(&self, base: &Totals) -> Totals {
        // Most commands have never been sent.
        let is_used = |(index, _): &(usize, _)| {
            self.sum(|it| &it.commands[*index].calls) + self.sum(|it| &it.commands[*index].rejected) > 0
        };
        let commands = table::with_subcommands().enumerate().filter(is_used).map(|(index, spec)| {
            let base = base.commands.get(spec.name).copied().unwrap_or_default();
            let totals = CommandTotals {
                calls: self.sum(|it| &it.commands[index].calls) - base.calls,
                us: self.sum(|it| &it.commands[index].us) - base.us,
                failed: self.sum(|it| &it.commands[index].failed) - base.failed,
                rejected: self.sum(|it| &it.commands[index].rejected) - base.rejected,
            };
            (spec.name, totals)
        });
        let mut errors = self.errors();
        errors.retain(|code, count| {
            *count -= base.errors.get(code).unwrap_or(&0);
            *count > 0
        });
        Totals {
            connections: self.sum(|it| &it.connections) - base.connections,
            requests: self.sum(|it| &it.requests) - base.requests,
            input_bytes: self.sum(|it| &it.input_bytes) - base.input_bytes,
            output_bytes: self.sum(|it| &it.output_bytes) - base.output_bytes,
            hits: self.sum(|it| &it.hits) - base.hits,
            misses: self.sum(|it| &it.misses) - base.misses,
            commands: commands.filter(|(_, totals)| totals.calls + totals.rejected > 0).collect(),
            errors,
        }
    }
}
