//! A burst, a pause, and one write: what a contender has done in the pause must not be left for that write to pay.

use super::{Cluster, ClusterError};
use crate::figures::await_quiet;
use crate::report::Measurement;
use crate::workload::Workload;
use std::time::Duration;

/// Name of the figure.
pub const METRIC: &str = "first write after a burst and a pause";

const CLIENTS: usize = 64;
const PIPELINE: usize = 50;

/// Measures one write, after a stretch of pipelines and a pause of two.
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
