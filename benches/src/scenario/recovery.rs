//! The recovery experiment of the paper's section VI, on three replicas of Skink.
//!
//! ```text
//! checkpoint -> kill -9 a follower -> old commands -> restart -> first replies -> up to date -> saved
//!                                                     |<------------- new commands ------------->|
//! ```
//!
//! The main load goes to the other two replicas. Old commands write one half of the keys, and a new command writes
//! that half with the *dependency probability*. A few more clients measure the recovering replica's latency.

mod clients;

use crate::Result;
use crate::cluster::{Cluster, Endpoint, TIMEOUT, wait_for};
use crate::load::{Keys, Load, OnError};
use crate::results::Measurement;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// Commands per batch, as in the paper.
const BATCH: usize = 50;
const CONNECTIONS: usize = 4;
/// Interval between samples of the replica's progress.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(25);

/// The parameters of one recovery.
#[derive(Debug, Clone, Copy)]
pub struct Outage {
    /// Commands per second of the main load.
    pub rate: f64,
    /// Commands that the replica misses.
    pub missed: u64,
    /// The dependency probability, from 0 to 1.
    pub dependency: f64,
    /// Whether the replica restarts with an empty disk.
    pub loses_disk: bool,
}

/// The recovering replica's progress at one time.
#[derive(Debug, Clone, Copy)]
pub struct Sample {
    /// The time since its process started.
    pub at: Duration,
    /// The share of the old commands that it has neither executed nor received by hand-off.
    pub old_left: f64,
    /// The number of new commands that it has executed.
    pub new_commands: f64,
}

/// The result of one recovery.
#[derive(Debug)]
pub struct Recovery {
    /// The rows of the paper's table II, and a few more.
    pub measurements: Vec<Measurement>,
    /// The progress until the replica was up to date.
    pub samples: Vec<Sample>,
}

fn main_load(cluster: &mut Cluster, follower: usize) -> Load {
    let load = cluster.updates(cluster.addresses(Some(follower))).connections(CONNECTIONS).pipeline(BATCH);
    Load { on_error: OnError::Retry, ..load }
}

/// Measures the throughput that the main load sustains without a rate limit: the lowest of three runs of `commands`
/// commands, of which the first includes a checkpoint. A burst can be much faster, because compaction starts later.
pub fn peak(cluster: &mut Cluster, commands: u64) -> Result<f64> {
    let follower = cluster.follower()?;
    (0..3).try_fold(f64::INFINITY, |lowest, run| {
        let load = main_load(cluster, follower);
        let (outcome, ()) = cluster.under_load(&load, |cluster, control| {
            if run == 0 {
                cluster.checkpoint()?;
            }
            cluster.wait_for("the load", |_| control.answered() >= commands)
        })?;
        Ok(lowest.min(outcome.throughput()))
    })
}

/// Kills a follower, and measures its recovery.
pub fn measure(cluster: &mut Cluster, outage: Outage) -> Result<Recovery> {
    let (leader, follower, workload) = (cluster.leader()?, cluster.follower()?, cluster.workload());
    let (endpoint, version) = (cluster.endpoint(follower), cluster.new_version());
    // The load writes neither of these keys.
    let (old_key, new_key) = (workload.keys(), workload.keys() + 1);
    cluster.checkpoint()?;
    if outage.loses_disk {
        // Replicas keep the WAL since their second newest checkpoint. Without a second one, the follower could replay
        // the log from its beginning instead of downloading a checkpoint.
        cluster.endpoint(leader).write(&workload, old_key, 0)?;
        cluster.checkpoint()?;
    }
    cluster.kill(follower);
    if outage.loses_disk {
        cluster.erase(follower)?;
    }
    let load = Load { keys: Keys::Halves(outage.dependency), ..main_load(cluster, follower).rate(outage.rate) };
    let (outcome, (start, first_write, first_read, progress, latencies)) =
        cluster.under_load(&load, |cluster, control| {
            // To save time, only the last tenth of the old commands is rate-limited, and at most 20,000.
            let unlimited = outage.missed - (outage.missed / 10).min(20_000);
            control.set_unlimited(true);
            cluster.wait_for("the old commands", |_| control.answered() >= unlimited)?;
            control.set_unlimited(false);
            cluster.wait_for("the old commands", |_| control.answered() >= outage.missed)?;
            cluster.endpoint(leader).write(&workload, old_key, version)?;
            let start = cluster.restart(follower)?;
            control.switch_halves();
            let first =
                |is_answered: &dyn Fn() -> bool| wait_for("a reply", || Ok(is_answered())).map(|()| start.elapsed());
            let is_finished = AtomicBool::new(false);
            thread::scope(|scope| {
                let read =
                    scope.spawn(|| first(&|| endpoint.read(&workload, old_key).is_ok_and(|it| it == Some(version))));
                let clients = scope.spawn(|| {
                    let first_write = first(&|| endpoint.write(&workload, new_key, version).is_ok())?;
                    Result::Ok((
                        first_write,
                        clients::run(endpoint, &workload, outage.dependency, start, &is_finished)?,
                    ))
                });
                let progress = follow(endpoint, start);
                is_finished.store(true, Ordering::Relaxed);
                let (first_write, latencies) = clients.join().expect("a client panicked")?;
                Ok((start, first_write, read.join().expect("a client panicked")?, progress?, latencies))
            })
        })?;
    let Progress { samples, info, saved } = progress;
    let field = |name| field(&info, name).unwrap_or_default();
    let up_to_date = Duration::from_secs_f64(field("up_to_date_ms") / 1e3);
    let restarted = start.saturating_duration_since(outcome.start);
    let last_with_old = samples.iter().rfind(|sample| sample.old_left > 0.0);
    let new_rate = last_with_old.map_or(0.0, |sample| sample.new_commands / sample.at.as_secs_f64());
    let measurements = vec![
        Measurement::new("download", "ms", field("download_ms")),
        Measurement::new("installation", "ms", field("installation_ms")),
        Measurement::new("last-old", "ms", field("last_old_ms")),
        Measurement::new("handoff-bytes", "MB", field("handoff_bytes") / 1e6),
        Measurement::time("first-reply", first_write),
        Measurement::time("first-dependent-reply", first_read),
        Measurement::time("up-to-date", up_to_date),
        Measurement::time("saved", saved),
        Measurement::new("new-commands", "/s", new_rate),
        Measurement::time("client-p50", clients::quantile(&latencies, up_to_date, 0.5)),
        Measurement::time("client-p99", clients::quantile(&latencies, up_to_date, 0.99)),
        Measurement::time("others-p99", outcome.quantile(restarted..restarted + up_to_date, 0.99)),
    ];
    Ok(Recovery { measurements, samples })
}

/// What the recovering replica reported.
struct Progress {
    samples: Vec<Sample>,
    /// Its `INFO` when it was first up to date. If it falls behind again, it reports that recovery instead.
    info: HashMap<String, String>,
    /// When its state was also on its own disk. A hand-off bypasses the WAL, so that takes a checkpoint.
    saved: Duration,
}

/// Returns a numeric recovery field of `INFO`.
fn field(info: &HashMap<String, String>, name: &str) -> Option<f64> {
    info.get(&format!("recovery_{name}"))?.parse().ok()
}

/// Samples the replica's progress until it is up to date and has saved its state.
fn follow(endpoint: Endpoint, start: Instant) -> Result<Progress> {
    let mut samples = vec![Sample { at: start.elapsed(), old_left: 1.0, new_commands: 0.0 }];
    while start.elapsed() < TIMEOUT {
        thread::sleep(SAMPLE_INTERVAL);
        // The replica does not know what it missed until it has found the leader.
        let is_connected = |info: &HashMap<_, String>| info.get("recovery_state").is_some_and(|it| it != "connecting");
        let Some(info) = endpoint.info().ok().filter(is_connected) else { continue };
        let is_up_to_date = field(&info, "up_to_date_ms").is_some();
        let count = |name| field(&info, name).unwrap_or_default();
        let old_left = if is_up_to_date { 0.0 } else { count("left_batches") / count("old_batches").max(1.0) };
        samples.push(Sample { at: start.elapsed(), old_left, new_commands: count("new_commands") });
        if is_up_to_date {
            wait_for("the replica to save its state", || {
                Ok(endpoint.info()?.get("replica_state").is_some_and(|state| state == "serving"))
            })?;
            return Ok(Progress { samples, info, saved: start.elapsed() });
        }
    }
    Err("timed out waiting for the replica to be up to date".into())
}
