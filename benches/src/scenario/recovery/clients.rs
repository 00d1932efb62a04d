//! Clients of the recovering replica, which alternate reads and writes on a fixed schedule from the start of its
//! process. Latency counts from the time when a request was due, so that a long stall is not sampled only once.

use crate::Result;
use crate::cluster::{Endpoint, TIMEOUT};
use crate::resp::{Client, Reply};
use crate::workload::{Random, Workload};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

const CLIENTS: u32 = 16;
/// Time between two requests, over all clients.
const INTERVAL: Duration = Duration::from_millis(2);

/// The timing of one request.
#[derive(Debug, Clone, Copy)]
pub(super) struct Latency {
    /// When the request was due, relative to the start of the replica's process.
    due: Duration,
    latency: Duration,
}

/// Returns a latency quantile of the requests that were due by `end`.
pub(super) fn quantile(latencies: &[Latency], end: Duration, quantile: f64) -> Duration {
    let mut sorted: Vec<Duration> = latencies.iter().filter(|it| it.due <= end).map(|it| it.latency).collect();
    sorted.sort_unstable();
    sorted.get((sorted.len() as f64 * quantile) as usize).copied().unwrap_or_default()
}

/// Runs the clients until `is_finished` is set. Requests that are overdue by then count with their delay so far.
pub(super) fn run(
    endpoint: Endpoint,
    workload: &Workload,
    dependency: f64,
    start: Instant,
    is_finished: &AtomicBool,
) -> Result<Vec<Latency>> {
    let run_client = |index: u32| {
        let mut client = Client::connect(endpoint.address, TIMEOUT)?;
        let (mut random, mut latencies) = (Random::new(index.into()), Vec::new());
        for request in 0.. {
            let due = INTERVAL * (request * CLIENTS + index);
            if !is_finished.load(Ordering::Relaxed) {
                thread::sleep(due.saturating_sub(start.elapsed()));
                let number = workload.in_half(random.below(workload.keys()), random.unit() >= dependency);
                send(&mut client, workload, number, (request + index).is_multiple_of(2))?;
            } else if due > start.elapsed() {
                break;
            }
            latencies.push(Latency { due, latency: start.elapsed().saturating_sub(due) });
        }
        Result::Ok(latencies)
    };
    thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS).map(|index| scope.spawn(move || run_client(index))).collect();
        let latencies = clients.into_iter().map(|client| client.join().expect("a client panicked"));
        Ok(latencies.collect::<Result<Vec<_>>>()?.concat())
    })
}

/// Reads or writes a key, and checks the reply. A request that times out in the server counts with that latency.
fn send(client: &mut Client, workload: &Workload, number: u64, is_read: bool) -> Result<()> {
    let (key, mut value) = (workload.key(number), Vec::new());
    workload.append_value(number, 0, &mut value);
    let request: &[&[u8]] = if is_read { &[b"GET", &key] } else { &[b"SET", &key, &value] };
    match client.request(request)? {
        Reply::Simple(_) => Ok(()),
        Reply::Bulk(found) if workload.check_value(number, found).is_some() => Ok(()),
        Reply::Error(text) if text.starts_with(b"TRYAGAIN") || text.starts_with(b"UNCERTAIN") => Ok(()),
        Reply::Error(text) => Err(String::from_utf8_lossy(text).into()),
        _ => Err(format!("key number {number} has a wrong value or none").into()),
    }
}
