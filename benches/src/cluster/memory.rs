//! Measures the anonymous memory and disk usage of the largest replica: when idle, under overload, while a follower is
//! paused (SIGSTOP) and its messages queue up, and while a follower recovers under overload.

use super::{Cluster, ClusterError, QUESTION_TIMEOUT, Replica, Server, resilient};
use crate::figures::{anonymous_bytes, tree_bytes};
use crate::report::Measurement;
use crate::resp::Client;
use crate::workload::Workload;
use std::io;
use std::thread;
use std::time::{Duration, Instant};

/// Clients and pipeline depth for overload: more than any contender needs for its peak throughput.
const OVERLOAD: (usize, usize) = (512, 50);
/// Clients and pipeline depth while a follower is paused: a load that the others can sustain.
const STEADY: (usize, usize) = (64, 16);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);
/// Memory samples per sample of disk usage and replica state, which are slower to take.
const RARE: usize = 20;
/// Extra time allowed for the load, in case a step hangs.
const LIMIT: Duration = Duration::from_secs(60);
const MIB: f64 = (1 << 20) as f64;

/// What happens to a follower.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Follower {
    Runs,
    StandsStill,
    /// It is killed, and started again after a twentieth of the duration.
    ComesBack,
}

/// The replicas' peak usage, in bytes.
#[derive(Clone, Copy, Default)]
struct Most {
    memory: u64,
    disk: u64,
}

/// The observations under one load.
#[derive(Default)]
struct Seen {
    /// Peaks in each third of the run. Bounded usage is no higher in the last third than in the second.
    thirds: [Most; 3],
    /// Number of samples of the replicas' state, and how many of them found a replica catching up.
    looks: u32,
    behind: u32,
}

/// Measures each case for `duration`. The cluster has fully recovered when this returns.
pub fn measure(
    cluster: &mut Cluster,
    duration: Duration,
    workload: &Workload,
    first_version: u64,
) -> Result<Vec<Measurement>, ClusterError> {
    let memory = |when: &str, bytes: u64| {
        Measurement::lower(format!("memory beyond mapped files, largest replica, {when}"), "MiB", bytes as f64 / MIB)
    };
    let mut measurements = vec![memory("at rest", largest(&cluster.pids())?)];
    let cases = [
        ("under overload", Follower::Runs),
        ("a follower standing still", Follower::StandsStill),
        ("a follower coming back under overload", Follower::ComesBack),
    ];
    // The last case tests Skink's flow control, so other contenders skip it.
    let is_skink = cluster.contender().is_led_by_any() && cluster.contender().speaks_redis();
    let cases = cases.into_iter().filter(|(_, follower)| is_skink || *follower != Follower::ComesBack);
    for (number, (when, follower)) in (0..).zip(cases) {
        let (throughput, seen) = loaded(cluster, follower, duration, workload, first_version + (number << 32))?;
        cluster.await_ready()?;
        let [first, second, last] = seen.thirds;
        let disk = first.disk.max(second.disk).max(last.disk);
        let growth = |what: &str, second: u64, last: u64| {
            Measurement::lower(format!("{when}: {what}, last third / second"), "x", last as f64 / second.max(1) as f64)
        };
        measurements.extend([
            memory(when, first.memory.max(second.memory).max(last.memory)),
            growth("memory", second.memory, last.memory),
            Measurement::lower(format!("{when}: disk, largest replica"), "MiB", disk as f64 / MIB),
            growth("disk", second.disk, last.disk),
            Measurement::higher(format!("{when}: throughput"), "k/s", throughput / 1e3),
        ]);
        if seen.looks > 0 {
            let behind = 100.0 * f64::from(seen.behind) / f64::from(seen.looks);
            let metric = format!("{when}: time in which a replica says that it catches up");
            measurements.push(Measurement::lower(metric, "%", behind));
        }
    }
    Ok(measurements)
}

/// Returns the requests per second and the resource usage of the replicas, excluding a paused one.
fn loaded(
    cluster: &mut Cluster,
    case: Follower,
    duration: Duration,
    workload: &Workload,
    first_version: u64,
) -> Result<(f64, Seen), ClusterError> {
    let follower = cluster.follower()?;
    let addresses = if case == Follower::Runs { cluster.addresses() } else { cluster.addresses_without(follower) };
    let (clients, pipeline) = if case == Follower::StandsStill { STEADY } else { OVERLOAD };
    let load = cluster.updates().over(addresses).connections(clients).pipeline(pipeline);
    let load = load.first_version(first_version).duration(2 * duration + LIMIT);
    let load = resilient(cluster.contender().shape(load));
    // Override etcd's optimal client count, because the goal is overload.
    let load = load.connections(clients);
    let (outcome, seen) = cluster.under_load(&load, workload, |cluster, _| match case {
        Follower::Runs => Ok(sample(cluster, None, duration)?),
        Follower::StandsStill => {
            cluster.pause(follower)?;
            let seen = sample(cluster, Some(follower), duration);
            // Resume even if sampling failed, because a paused process cannot shut down.
            cluster.resume(follower)?;
            Ok(seen?)
        }
        Follower::ComesBack => {
            cluster.kill(follower)?;
            thread::sleep(duration / 20);
            cluster.restart(follower)?;
            Ok(sample(cluster, None, duration)?)
        }
    })?;
    Ok((outcome.throughput(), seen))
}

/// Repeatedly samples all replicas except `standing`.
fn sample(cluster: &Cluster, standing: Option<usize>, duration: Duration) -> io::Result<Seen> {
    let pids = standing.map_or_else(|| cluster.pids(), |follower| cluster.pids_without(follower));
    let replicas = || cluster.replicas.iter().enumerate().filter(|(index, _)| Some(*index) != standing).map(|it| it.1);
    let mut seen = Seen::default();
    for most in &mut seen.thirds {
        let end = Instant::now() + duration / 3;
        for number in (0..).take_while(|number| *number == 0 || Instant::now() < end) {
            most.memory = most.memory.max(largest(&pids)?);
            if number % RARE == 0 {
                for replica in replicas() {
                    most.disk = most.disk.max(tree_bytes(&replica.folder)?);
                }
                let asked = replicas().filter(|_| cluster.contender().speaks_redis());
                if let Some(is_any_behind) = asked.filter_map(catches_up).max() {
                    seen.looks += 1;
                    seen.behind += u32::from(is_any_behind);
                }
            }
            thread::sleep(SAMPLE_INTERVAL);
        }
    }
    Ok(seen)
}

/// Returns whether a replica reports that it is catching up, or `None` if it reports no state. Only Skink does.
fn catches_up(replica: &Replica) -> Option<bool> {
    let state = |server: &Server| {
        server.info(&mut Client::connect(replica.address, QUESTION_TIMEOUT).ok()?, "replica_state").ok()?
    };
    replica.server.as_ref().and_then(state).map(|state| state == "catching up")
}

fn largest(pids: &[u32]) -> io::Result<u64> {
    let sizes: io::Result<Vec<u64>> = pids.iter().map(|pid| anonymous_bytes(*pid)).collect();
    Ok(sizes?.into_iter().max().unwrap_or_default())
}
