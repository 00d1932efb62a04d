//! Kills and restarts a follower, and measures the effect on the other replicas' clients.
//!
//! ```text
//!  all up ──► kill -9 ──► one down ──► its process starts ──► catching up ──► afterwards
//! ```
//!
//! Clients use only the other replicas in all windows, so that the windows differ only in the follower's state. The
//! windows are equally long, and the third begins when the follower's process starts. In the two windows after that,
//! the replicas perform the work that they deferred.

use super::{Cluster, ClusterError, resilient};
use crate::figures::await_quiet;
use crate::report::Measurement;
use crate::workload::Workload;
use std::ops::Range;
use std::thread;
use std::time::{Duration, Instant};

/// Name of the figure with one replica down.
pub const DOWN_METRIC: &str = "throughput with a follower down / all up";
/// Name of the figure while it catches up.
pub const CATCHING_UP_METRIC: &str = "throughput with a follower catching up / all up";

const CLIENTS: usize = 64;
/// Time limit on the load, in case a step hangs.
const LIMIT: Duration = Duration::from_secs(60);

/// Kills and restarts a follower once. The cluster has fully recovered when this returns.
pub fn measure(
    cluster: &mut Cluster,
    stretch: Duration,
    workload: &Workload,
    first_version: u64,
) -> Result<Vec<Measurement>, ClusterError> {
    let follower = cluster.follower()?;
    cluster.tidy()?;
    await_quiet(stretch);
    let load = cluster.updates().over(cluster.addresses_without(follower)).connections(CLIENTS);
    let load = load.first_version(first_version).duration(7 * stretch + LIMIT);
    let load = resilient(cluster.contender().shape(load));
    let (outcome, windows) = cluster.under_load(&load, workload, |cluster, _| {
        // The windows exclude connection setup and the immediate effect of the kill.
        thread::sleep(stretch / 4);
        let up = window(stretch);
        cluster.kill(follower)?;
        thread::sleep(stretch / 4);
        let down = window(stretch);
        cluster.restart(follower)?;
        Ok([up, down, window(stretch), window(2 * stretch)])
    })?;
    cluster.await_ready()?;
    let [up, down, catching_up, afterwards] = windows.map(|window| {
        let since_start = |at: Instant| at.saturating_duration_since(outcome.start);
        outcome.timeline.throughput(since_start(window.start)..since_start(window.end))
    });
    if up == 0.0 {
        return Err(cluster.state("no writes while all replicas were up"));
    }
    Ok(vec![
        Measurement::higher("throughput, all up, clients at all but one", "k/s", up / 1e3),
        Measurement::higher(DOWN_METRIC, "x", down / up),
        Measurement::higher(CATCHING_UP_METRIC, "x", catching_up / up),
        Measurement::higher("throughput in the two stretches after that / all up", "x", afterwards / up),
    ])
}

/// Sleeps for one window, and returns its bounds.
fn window(stretch: Duration) -> Range<Instant> {
    let begin = Instant::now();
    thread::sleep(stretch);
    begin..Instant::now()
}
