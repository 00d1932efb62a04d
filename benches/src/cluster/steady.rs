//! Measures a healthy cluster: throughput, latency, and CPU time per request over all replicas.

use super::{Cluster, ClusterError};
use crate::figures::{await_quiet, processor_time};
use crate::load::Load;
use crate::report::Measurement;
use crate::workload::Workload;
use std::time::Duration;

/// Suffix of the CPU time metric's name.
pub const PROCESSOR_FIGURE: &str = "processor time a request, all replicas";

const SECOND: Duration = Duration::from_secs(1);
/// Minimum window length for reporting the worst second.
const LASTING: Duration = Duration::from_secs(5);

/// A kind of load.
#[derive(Debug, Clone, PartialEq)]
pub struct Scenario {
    /// Its name in reports.
    pub label: String,
    /// Number of closed-loop clients.
    pub clients: usize,
    /// Requests per batch.
    pub pipeline: usize,
    /// 0 for updates, 1 for reads.
    pub read_share: f64,
    /// Whether the first client connects to a follower, if followers accept requests, instead of the leader. The others
    /// follow round-robin.
    pub begins_at_follower: bool,
}

impl Scenario {
    /// Updates, one at a time.
    pub fn updates(clients: usize) -> Self {
        Self { label: updates_label(clients), clients, pipeline: 1, read_share: 0.0, begins_at_follower: false }
    }
}

/// Returns the label for plain updates from `clients` clients.
pub fn updates_label(clients: usize) -> String {
    format!("SET, {clients} {}", if clients == 1 { "client" } else { "clients" })
}

/// Measures one window, after a pause in which the previous contender finishes its background work.
pub fn measure(
    cluster: &mut Cluster,
    scenario: &Scenario,
    load_threads: usize,
    stretch: Duration,
    workload: &Workload,
    first_version: u64,
) -> Result<Vec<Measurement>, ClusterError> {
    let mut addresses = cluster.addresses();
    let first = (cluster.leader()? + usize::from(scenario.begins_at_follower)) % addresses.len();
    addresses.rotate_left(first);
    let load = Load { threads: load_threads, ..cluster.updates().over(addresses) }
        .connections(scenario.clients)
        .pipeline(scenario.pipeline)
        .read_share(scenario.read_share)
        .first_version(first_version)
        .duration(stretch);
    let load = cluster.contender().shape(load);
    await_quiet(stretch);
    // Warm up with different keys from those that are measured first.
    cluster.run(&load.clone().first_version(first_version + (1 << 39)).duration(stretch / 10), workload)?;
    let before = total_processor_time(cluster)?;
    let outcome = cluster.run(&load, workload)?;
    let processor = total_processor_time(cluster)?.saturating_sub(before);
    if outcome.missing > 0 {
        return Err(cluster.state(&format!("{} keys are missing", outcome.missing)));
    }
    let label = &scenario.label;
    let ms = |quantile: f64| outcome.latencies.quantile(quantile).as_secs_f64() * 1e3;
    let processor_us = processor.as_secs_f64() * 1e6 / outcome.requests.max(1) as f64;
    let mut measurements = vec![
        Measurement::higher(format!("{label}: throughput"), "k/s", outcome.throughput() / 1e3),
        Measurement::lower(format!("{label}: p50"), "ms", ms(0.5)),
        Measurement::lower(format!("{label}: p99"), "ms", ms(0.99)),
        Measurement::lower(format!("{label}: {PROCESSOR_FIGURE}"), "us", processor_us),
    ];
    // Blocked clients send no requests, so quantiles barely show a stall.
    if stretch >= LASTING {
        let starts = (0..=(stretch - SECOND).as_millis() as u64).step_by(100).map(Duration::from_millis);
        let worst = starts.map(|start| outcome.timeline.throughput(start..start + SECOND)).fold(f64::MAX, f64::min);
        measurements.push(Measurement::higher(format!("{label}: throughput in the worst second"), "k/s", worst / 1e3));
    }
    Ok(measurements)
}

fn total_processor_time(cluster: &Cluster) -> Result<Duration, ClusterError> {
    let times: Result<Vec<_>, _> = cluster.pids().into_iter().map(processor_time).collect();
    Ok(times?.into_iter().sum())
}
