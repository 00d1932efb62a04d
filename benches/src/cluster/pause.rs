//! Measures one write after a burst and a pause. That write must not pay for work left over from the pause.

use super::{Cluster, ClusterError};
use crate::figures::await_quiet;
use crate::report::Measurement;
use crate::workload::Workload;
use std::time::Duration;

/// Name of the figure.
pub const METRIC: &str = "first write after a burst and a pause";

const CLIENTS: usize = 64;
const PIPELINE: usize = 50;

/// Measures one write, after one window of pipelined load and a pause of two windows.
pub fn measure(
    cluster: &Cluster,
    stretch: Duration,
    workload: &Workload,
    first_version: u64,
) -> Result<Vec<Measurement>, ClusterError> {
    let burst = cluster.updates().connections(CLIENTS).pipeline(PIPELINE).first_version(first_version);
    await_quiet(stretch);
    cluster.run(&cluster.contender().shape(burst.duration(stretch)), workload)?;
    std::thread::sleep(2 * stretch);
    let one = cluster.updates().connections(1).first_version(first_version + (1 << 39)).count(1);
    let outcome = cluster.run(&cluster.contender().shape(one), workload)?;
    Ok(vec![Measurement::lower(METRIC, "ms", outcome.latencies.max().as_secs_f64() * 1e3)])
}
