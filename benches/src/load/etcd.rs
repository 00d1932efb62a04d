//! The closed-loop load generator for etcd. Each client is a future, and all run on one thread, because the gRPC
//! library manages the connections and the encoding.
//!
//! A batch is one put, one transaction of several puts, or one read. Several clients share each HTTP/2 connection,
//! which costs etcd less than one connection per client.

use super::{Control, Keys, Load, LoadError, OnError, Outcome};
use crate::etcd::{EtcdClient, EtcdError};
use crate::workload::{Picker, Random, Workload};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use std::cell::RefCell;
use std::time::{Duration, Instant};
use tokio::runtime::Builder;

/// Clients per connection. This gives 1.5 to 2.2 times the update throughput of one connection per client, and about
/// the same as 64 clients per connection.
const CLIENTS_PER_CONNECTION: usize = 8;
/// How long a refused client waits before it retries.
const RETRY_PAUSE: Duration = Duration::from_millis(5);

impl From<EtcdError> for LoadError {
    fn from(error: EtcdError) -> Self {
        Self::Refused(error.to_string())
    }
}

/// State shared by all clients of a run. No client borrows it across an await.
struct Shared<'a> {
    load: &'a Load,
    workload: &'a Workload,
    control: &'a Control,
    picker: Picker,
    reads: Random,
    remaining: Option<u64>,
    next_version: u64,
    version_step: u64,
    outcome: Outcome,
    deadline: Option<Instant>,
    last_reply: Instant,
    is_over: bool,
}

/// A client's next request.
enum Batch {
    /// Key numbers and versions.
    Writes(Vec<(u64, u64)>),
    /// A key number.
    Read(u64),
}

/// Runs `load` until it ends or `control` stops it. `Wait`, `Writes` and `Keys::Halves` have no effect.
pub fn run_until(load: &Load, workload: &Workload, control: &Control) -> Result<Outcome, LoadError> {
    load.check()?;
    let runtime = Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(drive(load, workload, control))
}

async fn drive(load: &Load, workload: &Workload, control: &Control) -> Result<Outcome, LoadError> {
    // Give every server a connection if there are enough clients.
    let servers = load.addresses.len();
    let connections = load.connections.div_ceil(CLIENTS_PER_CONNECTION).max(servers.min(load.connections));
    let mut clients = Vec::new();
    for index in 0..connections {
        clients.push(EtcdClient::connect(load.addresses[index % servers], load.timeout).await?);
    }
    let start = Instant::now();
    let shared = RefCell::new(Shared::new(load, workload, control, start));
    let loops = (0..load.connections).map(|index| closed_loop(&shared, &clients, index));
    let mut running: FuturesUnordered<_> = loops.collect();
    let mut failure = None;
    while let Some(result) = running.next().await {
        if let Err(error) = result {
            // The other clients stop after their requests in flight.
            shared.borrow_mut().is_over = true;
            failure = failure.or(Some(error));
        }
    }
    drop(running);
    if let Some(failure) = failure {
        return Err(failure);
    }
    let mut shared = shared.into_inner();
    shared.outcome.elapsed = shared.last_reply.saturating_duration_since(start);
    Ok(shared.outcome)
}

/// Runs the client with this number.
async fn closed_loop(shared: &RefCell<Shared<'_>>, clients: &[EtcdClient], number: usize) -> Result<(), LoadError> {
    let (workload, load) = (shared.borrow().workload, shared.borrow().load);
    let mut at = number % clients.len();
    let mut client = clients[at].clone();
    // With a rate, this is when the client's next batch is due. A client that falls far behind skips batches.
    let offset = load.interval().unwrap_or_default().mul_f64(number as f64 / load.connections as f64);
    let mut due = shared.borrow().outcome.start + offset;
    loop {
        // Latency counts from the due time, as for the other contenders.
        let mut was_due = None;
        if let Some(interval) = load.interval() {
            tokio::time::sleep_until(due.into()).await;
            let now = Instant::now();
            due = due.max(now.checked_sub(Duration::from_secs(1)).unwrap_or(now));
            was_due = Some(due);
            due += interval;
        }
        let Some(batch) = shared.borrow_mut().next_batch() else { return Ok(()) };
        let sent = was_due.unwrap_or_else(Instant::now);
        let requests = match &batch {
            Batch::Writes(writes) => writes.len() as u64,
            Batch::Read(_) => 1,
        };
        let limit = load.request_timeout.filter(|_| load.on_error == OnError::Retry);
        let answer = tokio::time::timeout(limit.unwrap_or(load.timeout), async {
            match &batch {
                Batch::Writes(writes) => client.write(workload, writes).await.map(|()| None),
                Batch::Read(number) => client.read(&workload.key(*number)).await.map(Some),
            }
        });
        let Ok(result) = answer.await else {
            if limit.is_none() {
                return Err(LoadError::Stalled(load.timeout));
            }
            at = fail_over(shared, clients.len(), at).await;
            client = clients[at].clone();
            continue;
        };
        match (result, batch) {
            (Ok(Some(Some(value))), Batch::Read(number)) => {
                workload.check_header(number, &value).ok_or(LoadError::WrongValue(number))?;
                shared.borrow_mut().answered(sent, requests, 0);
            }
            (Ok(Some(None)), _) => shared.borrow_mut().answered(sent, requests, 1),
            (Ok(_), _) => shared.borrow_mut().answered(sent, requests, 0),
            (Err(error), _) if load.on_error == OnError::Fail || !error.is_transient() => return Err(error.into()),
            (Err(_), _) => {
                at = fail_over(shared, clients.len(), at).await;
                client = clients[at].clone();
            }
        }
    }
}

/// Returns the connection to use after a request failed on connection `at`: the next one, which goes to another server.
async fn fail_over(shared: &RefCell<Shared<'_>>, connections: usize, at: usize) -> usize {
    shared.borrow_mut().outcome.lost += 1;
    tokio::time::sleep(RETRY_PAUSE).await;
    (at + 1) % connections
}

impl<'a> Shared<'a> {
    fn new(load: &'a Load, workload: &'a Workload, control: &'a Control, start: Instant) -> Self {
        Self {
            load,
            workload,
            control,
            picker: load.picker(workload),
            reads: Random::new(0x7265_6164),
            remaining: load.count,
            next_version: load.first_version,
            version_step: u64::from(load.keys != Keys::EachOnce),
            outcome: Outcome::new(start),
            deadline: load.duration.map(|duration| start + duration),
            last_reply: start,
            is_over: false,
        }
    }

    /// Returns the next batch, or `None` if the run is over.
    fn next_batch(&mut self) -> Option<Batch> {
        let is_late = self.deadline.is_some_and(|deadline| Instant::now() >= deadline);
        if self.is_over || is_late || self.control.is_stopped() {
            return None;
        }
        if self.load.read_share >= 1.0 || (self.load.read_share > 0.0 && self.reads.unit() < self.load.read_share) {
            return self.next_number().map(Batch::Read);
        }
        let mut writes: Vec<(u64, u64)> = Vec::with_capacity(self.load.pipeline);
        // A transaction must not contain a key twice, so it may be shorter if there are few keys.
        for _ in 0..2 * self.load.pipeline {
            if writes.len() == self.load.pipeline {
                break;
            }
            let Some(number) = self.next_number() else { break };
            if writes.iter().all(|(other, _)| *other != number) {
                writes.push((number, self.next_version));
                self.next_version += self.version_step;
            } else if let Some(remaining) = &mut self.remaining {
                *remaining += 1;
            }
        }
        (!writes.is_empty()).then_some(Batch::Writes(writes))
    }

    fn next_number(&mut self) -> Option<u64> {
        if self.remaining == Some(0) {
            return None;
        }
        let number = self.picker.next_number()?;
        self.remaining = self.remaining.map(|remaining| remaining - 1);
        Some(number)
    }

    fn answered(&mut self, sent: Instant, requests: u64, missing: u64) {
        let now = Instant::now();
        self.last_reply = now;
        self.control.add_answered(requests);
        self.outcome.record(sent, now, requests, missing);
        if self.load.rate.is_some() {
            self.outcome.samples.push((now - self.outcome.start, now - sent, requests));
        }
    }
}
