//! Kills the leader (`kill -9`) under load, and measures how long no client gets an acknowledgement.
//!
//! Clients are spread over all replicas. A client fails over to the next replica when its own dies or does not reply
//! for half a second. Without that timeout, the benchmark would measure the longest wait of a single request. etcd's
//! members forward requests to the dead leader until they notice the failure, and those requests time out after 7 s. By
//! then all clients would be blocked, although new requests succeed from the election on.
//!
//! The result is the longest gap between acknowledgements over all clients together.

use super::{Cluster, ClusterError, resilient};
use crate::load::{Control, Load};
use crate::report::Measurement;
use crate::workload::Workload;
use std::thread;
use std::time::{Duration, Instant};

/// Name of the figure.
pub const METRIC: &str = "kill -9 of the leader: longest time without an acknowledged write";

const CLIENTS: usize = 64;
/// Ten times the usual p99 of the slowest contender.
const GIVE_UP_AFTER: Duration = Duration::from_millis(500);
/// Writes have resumed once this many consecutive periods have acknowledgements.
const PERIODS: u32 = 10;
const PERIOD: Duration = Duration::from_millis(100);
/// Timeout for writes to resume.
const LIMIT: Duration = Duration::from_secs(60);

/// Kills the leader once. The cluster has fully recovered when this returns.
pub fn measure(
    cluster: &mut Cluster,
    stretch: Duration,
    workload: &Workload,
    first_version: u64,
) -> Result<Vec<Measurement>, ClusterError> {
    let load = cluster.updates().connections(CLIENTS).first_version(first_version).duration(2 * LIMIT + stretch);
    let load = Load { give_up_after: Some(GIVE_UP_AFTER), ..resilient(cluster.contender().shape(load)) };
    let (outcome, (killed_at, leader)) = cluster.under_load(&load, workload, |cluster, control| {
        thread::sleep(stretch);
        let leader = cluster.leader()?;
        let killed_at = Instant::now();
        cluster.kill(leader)?;
        if !await_writes(control) {
            return Err(cluster.state(&format!("no steady writes for {LIMIT:?} after the leader was killed")));
        }
        Ok((killed_at, leader))
    })?;
    let from = killed_at.saturating_duration_since(outcome.start);
    let gap = outcome.timeline.longest_gap(from..outcome.elapsed);
    cluster.restart(leader)?;
    cluster.await_ready()?;
    Ok(vec![Measurement::lower(METRIC, "s", gap.as_secs_f64())])
}

/// Waits until writes are acknowledged in every period. Returns false on timeout.
fn await_writes(control: &Control) -> bool {
    let begin = Instant::now();
    let mut in_a_row = 0;
    while begin.elapsed() < LIMIT {
        let before = control.answered();
        thread::sleep(PERIOD);
        in_a_row = if control.answered() > before { in_a_row + 1 } else { 0 };
        if in_a_row == PERIODS {
            return true;
        }
    }
    false
}
