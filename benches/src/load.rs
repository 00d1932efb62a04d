//! A closed-loop load generator. Each connection sends a batch of requests, waits for all replies, and sends the next
//! batch, either immediately or, with a rate, when it is due. With a rate, latency counts from the due time, so that a
//! stalled server cannot reduce the number of slow samples.
//!
//! Client and server share the machine's few cores, so the generator must be cheap: one thread over epoll,
//! one write per batch, and one clock read per batch and per socket read. As in redis-benchmark, the latency of every
//! request in a batch counts from when the batch was sent.
//!
//! A run ends after a count or a duration, or when it is stopped. It waits for batches in flight, so every request sent
//! is either answered and counted, or fails the run. If servers are killed during the run, a lost connection can
//! instead fail over to the next server: see [`OnError`]. Only loopback addresses are accepted, because
//! the generator saturates its target.

mod connection;
#[cfg(feature = "etcd")]
pub mod etcd;
mod timeline;
mod worker;

pub use timeline::Timeline;

use crate::histogram::Latencies;
use crate::resp::Malformed;
use crate::workload::{Picker, Workload};
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use thiserror::Error;

/// Why a run produced no result.
#[derive(Debug, Error)]
pub enum LoadError {
    /// The address is not a loopback address.
    #[error("{0} is not a loopback address")]
    NotLoopback(SocketAddr),
    /// The run has neither a count nor a duration, or has no clients.
    #[error("a run needs a bound (count or duration), an address, connections and a pipeline depth of at least one")]
    Unbounded,
    /// The connection failed or was closed.
    #[error("connection: {0}")]
    Io(#[from] io::Error),
    /// The server sent a malformed reply.
    #[error(transparent)]
    Malformed(#[from] Malformed),
    /// The server refused a request.
    #[error("the server refused a request: {0}")]
    Refused(String),
    /// A read returned a value that was not written.
    #[error("wrong value for key number {0}")]
    WrongValue(u64),
    /// A reply has the wrong type for its request.
    #[error("unexpected reply: {0}")]
    Unexpected(String),
    /// No reply for a long time.
    #[error("no reply within {0:?}")]
    Stalled(Duration),
}

/// The distribution of the keys.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Keys {
    /// Every key once, in order. The run then ends.
    EachOnce,
    /// Drawn uniformly.
    Uniform,
    /// Drawn uniformly from the lower half until [`Control::switch_halves`]. After that, drawn from the lower half with
    /// this probability, and otherwise from the upper half.
    Halves(f64),
}

/// The requests that the writes of a batch become.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Writes {
    /// One `SET` per key.
    Set,
    /// One `MSET` per batch. Each key counts as a request, and [`Wait`] has no effect.
    MultiSet,
    /// One `DEL` per batch, otherwise like `MultiSet`.
    Delete,
    /// Any commands per key, as [templates](Workload::expand) separated by `;`. Together they count as one request.
    /// A reply that contains nil or an empty array fails the run. [`Wait`] has no effect.
    Template(&'static str),
}

/// Whether a write counts when the server answers it, or when Redis confirms (`WAIT 1`) that a replica has it too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    /// An answered write counts.
    Never,
    /// `WAIT` follows each write.
    AfterEach,
    /// `WAIT` follows the last write of a batch.
    AfterBatch,
}

/// How a run handles a connection that fails or closes, or a request that is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnError {
    /// The run fails.
    Fail,
    /// The client pauses for a few milliseconds and continues at the next address with a new request. Requests in
    /// flight count as neither answered nor failed. Transient errors are handled in the same way.
    Retry,
}

/// The parameters of a run.
#[derive(Debug, Clone)]
pub struct Load {
    /// Server addresses. The connections are spread over them.
    pub addresses: Vec<SocketAddr>,
    /// Number of connections.
    pub connections: usize,
    /// Requests per batch.
    pub pipeline: usize,
    /// Share of requests that read, 0 to 1; the others write.
    pub read_share: f64,
    /// The requests that write.
    pub writes: Writes,
    /// The distribution of the keys.
    pub keys: Keys,
    /// Ends the run after this many requests.
    pub count: Option<u64>,
    /// Ends the run after this time.
    pub duration: Option<Duration>,
    /// The run fails after this long without any reply.
    pub timeout: Duration,
    /// When a write counts as complete.
    pub wait: Wait,
    /// How a lost connection is handled.
    pub on_error: OnError,
    /// With [`OnError::Retry`], a batch that is incomplete after this time is abandoned as if the connection were lost.
    pub request_timeout: Option<Duration>,
    /// The version of the first write. It also seeds the choice of keys.
    pub first_version: u64,
    /// Requests per second over all connections, or `None` for no limit.
    pub rate: Option<f64>,
}

impl Load {
    /// Creates an unbounded load of uniform updates, with one request at a time on one connection.
    pub fn updates(address: SocketAddr) -> Self {
        Self {
            addresses: vec![address],
            connections: 1,
            pipeline: 1,
            read_share: 0.0,
            writes: Writes::Set,
            keys: Keys::Uniform,
            count: None,
            duration: None,
            timeout: Duration::from_secs(60),
            wait: Wait::Never,
            on_error: OnError::Fail,
            request_timeout: None,
            first_version: 1,
            rate: None,
        }
    }

    /// Creates a pipelined load that writes every key once.
    pub fn fill(address: SocketAddr) -> Self {
        Self { connections: 16, pipeline: 64, keys: Keys::EachOnce, first_version: 0, ..Self::updates(address) }
    }

    /// Spreads the connections over these servers.
    pub fn over(self, addresses: Vec<SocketAddr>) -> Self {
        Self { addresses, ..self }
    }

    /// Sets the number of connections.
    pub fn connections(self, connections: usize) -> Self {
        Self { connections, ..self }
    }

    /// Sets the number of requests per batch.
    pub fn pipeline(self, pipeline: usize) -> Self {
        Self { pipeline, ..self }
    }

    /// Sets the share of reads.
    pub fn read_share(self, read_share: f64) -> Self {
        Self { read_share, ..self }
    }

    /// Ends the run after `duration`.
    pub fn duration(self, duration: Duration) -> Self {
        Self { duration: Some(duration), ..self }
    }

    /// Limits the requests per second over all connections.
    pub fn rate(self, rate: f64) -> Self {
        Self { rate: Some(rate), ..self }
    }

    /// Returns the time between two batches of a connection.
    fn interval(&self) -> Option<Duration> {
        let batches = |rate: f64| rate / (self.pipeline * self.connections) as f64;
        self.rate.map(|rate| Duration::from_secs_f64(1.0 / batches(rate.max(1.0))))
    }

    /// Ends the run after `count` requests.
    pub fn count(self, count: u64) -> Self {
        Self { count: Some(count), ..self }
    }

    /// Returns the sequence of key numbers.
    fn picker(&self, workload: &Workload) -> Picker {
        match self.keys {
            Keys::EachOnce => Picker::Sequence(0..workload.keys()),
            Keys::Uniform | Keys::Halves(_) => Picker::uniform(workload, self.first_version),
        }
    }

    /// Checks that the load is bounded, has clients, and targets this machine.
    fn check(&self) -> Result<(), LoadError> {
        if let Some(foreign) = self.addresses.iter().find(|address| !address.ip().is_loopback()) {
            return Err(LoadError::NotLoopback(*foreign));
        }
        let is_bounded = self.count.is_some() || self.duration.is_some() || self.keys == Keys::EachOnce;
        let is_empty = self.connections == 0 || self.pipeline == 0 || self.addresses.is_empty();
        if is_bounded && !is_empty { Ok(()) } else { Err(LoadError::Unbounded) }
    }
}

/// Lets other threads observe and steer a run.
#[derive(Debug, Default)]
pub struct Control {
    stop: AtomicBool,
    is_unlimited: AtomicBool,
    has_switched: AtomicBool,
    answered: AtomicU64,
}

impl Control {
    /// Ends the run: no more batches are sent.
    pub fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Suspends or restores the rate limit.
    pub fn set_unlimited(&self, is_unlimited: bool) {
        self.is_unlimited.store(is_unlimited, Ordering::Relaxed);
    }

    /// Starts the second phase of [`Keys::Halves`].
    pub fn switch_halves(&self) {
        self.has_switched.store(true, Ordering::Relaxed);
    }

    /// Returns whether the run was stopped.
    pub fn is_stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    /// Returns the number of requests answered so far.
    pub fn answered(&self) -> u64 {
        self.answered.load(Ordering::Relaxed)
    }

    fn add_answered(&self, requests: u64) {
        self.answered.fetch_add(requests, Ordering::Relaxed);
    }
}

/// The result of a run.
#[derive(Debug)]
pub struct Outcome {
    /// When the run began; [`Timeline`] counts from here.
    pub start: Instant,
    /// From the first request to the last reply.
    pub elapsed: Duration,
    /// Requests that were answered.
    pub requests: u64,
    /// Reads and deletions among them that found no value.
    pub missing: u64,
    /// Latency of every answered request.
    pub latencies: Latencies,
    /// Replies over time.
    pub timeline: Timeline,
    /// Connections that were lost or refused, with [`OnError::Retry`].
    pub lost: u64,
    /// For a paced load, the replies in order of arrival: time since the start, latency and count.
    pub samples: Vec<(Duration, Duration, u64)>,
}

impl Outcome {
    fn new(start: Instant) -> Self {
        Self {
            start,
            elapsed: Duration::ZERO,
            requests: 0,
            missing: 0,
            latencies: Latencies::new(),
            timeline: Timeline::default(),
            lost: 0,
            samples: Vec::new(),
        }
    }

    /// Returns a latency quantile of the replies that arrived within `window`. The load must be paced.
    pub fn quantile(&self, window: std::ops::Range<Duration>, share: f64) -> Duration {
        let mut within: Vec<(Duration, u64)> =
            self.samples.iter().filter(|(at, ..)| window.contains(at)).map(|(_, latency, n)| (*latency, *n)).collect();
        within.sort_unstable();
        let mut left = (within.iter().map(|(_, replies)| replies).sum::<u64>() as f64 * share) as u64;
        let found = within.iter().find(|(_, replies)| {
            let is_reached = left < *replies;
            left = left.saturating_sub(*replies);
            is_reached
        });
        found.or(within.last()).map_or(Duration::ZERO, |(latency, _)| *latency)
    }

    /// Adds the replies of a batch that was sent at `sent` and answered at `now`.
    fn record(&mut self, sent: Instant, now: Instant, replies: u64, missing: u64) {
        let latency = now.saturating_duration_since(sent);
        self.requests += replies;
        self.missing += missing;
        self.latencies.record(latency, replies);
        self.timeline.record(now.saturating_duration_since(self.start), replies);
    }

    /// Returns the answered requests per second.
    pub fn throughput(&self) -> f64 {
        self.requests as f64 / self.elapsed.as_secs_f64()
    }
}

/// Runs `load` to its end.
pub fn run(load: &Load, workload: &Workload) -> Result<Outcome, LoadError> {
    run_until(load, workload, &Control::default())
}

/// Runs `load` until its end or until `control` stops it.
pub fn run_until(load: &Load, workload: &Workload, control: &Control) -> Result<Outcome, LoadError> {
    load.check()?;
    worker::Worker::connect(load, workload)?.run(control)
}
