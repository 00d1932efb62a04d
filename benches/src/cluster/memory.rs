//! Memory beyond mapped files, and disk, of the replica that takes most: at rest, under more load than it can take, while a follower stands still
//! (SIGSTOP) and what is meant for it has to wait somewhere, and while one comes back into an overload.

use super::{Cluster, ClusterError, QUESTION_TIMEOUT, Replica, Server, resilient};
use crate::figures::{anonymous_bytes, tree_bytes};
use crate::report::Measurement;
use crate::resp::Client;
use crate::workload::Workload;
use std::io;
use std::thread;
use std::time::{Duration, Instant};

/// Overload: more clients, with more under way each, than any contender's best throughput needs.
const OVERLOAD: (usize, usize) = (512, 50);
/// With a follower standing still: a load that the others can take.
const STEADY: (usize, usize) = (64, 16);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);
/// Samples of memory for one of the disk and of how the replicas stand, which take longer.
const SELDOM: usize = 20;
/// Bound of the load beyond its duration, in case that a step hangs.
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

/// What the replicas took at most, in bytes.
#[derive(Clone, Copy, Default)]
struct Most {
    memory: u64,
    disk: u64,
}

/// What was seen under a load.
#[derive(Default)]
struct Seen {
    /// In each third of the time. What is bounded takes no more in the last one than in the one before.
    thirds: [Most; 3],
    /// Looks at how the replicas stand, and those in which one caught up.
    looks: u32,
    behind: u32,
}

/// Measures for `duration` each, and has the cluster whole again when it returns.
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
    // The last one is for Skink's flow control alone.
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

/// Requests a second, and what the replicas took; those that go on, if one stands still.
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
    // Transactions of more clients than are best for etcd: this is meant to be too much.
    let load = load.connections(clients);
    let (outcome, seen) = cluster.under_load(&load, workload, |cluster, _| match case {
        Follower::Runs => Ok(sample(cluster, None, duration)?),
        Follower::StandsStill => {
            cluster.pause(follower)?;
            let seen = sample(cluster, Some(follower), duration);
            // Also where sampling failed: a process that stands still can't be asked to end.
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

/// Looks at all replicas but one, again and again.
fn sample(cluster: &Cluster, standing: Option<usize>, duration: Duration) -> io::Result<Seen> {
    let pids = standing.map_or_else(|| cluster.pids(), |follower| cluster.pids_without(follower));
    let replicas = || cluster.replicas.iter().enumerate().filter(|(index, _)| Some(*index) != standing).map(|it| it.1);
    let mut seen = Seen::default();
    for most in &mut seen.thirds {
        let end = Instant::now() + duration / 3;
        for number in (0..).take_while(|number| *number == 0 || Instant::now() < end) {
            most.memory = most.memory.max(largest(&pids)?);
            if number % SELDOM == 0 {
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

/// Whether a replica says so; `None` where it does not tell its state, as only those of Skink do.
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
