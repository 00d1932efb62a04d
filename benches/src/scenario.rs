//! Experiments on a running cluster. Unless it takes ownership of the cluster, each leaves it ready for the next,
//! except those in [`restarts`] and [`sustained`].

pub mod jobs;
pub mod recovery;
pub mod restarts;
pub mod sentinel;
pub mod slow_disk;
pub mod sustained;

use crate::Result;
use crate::cluster::{Cluster, System, wait_for};
use crate::load::{Load, OnError, Outcome, Writes};
use crate::machine::wait_until_idle;
use crate::results::Measurement;
use std::thread;
use std::time::Duration;

/// The longest run of a load whose throughput is not reported.
pub const SHORT_WINDOW: Duration = Duration::from_millis(1500);
/// A script that reads and writes one hot key. A template's arguments have no spaces.
const SCRIPT: &str = "EVAL return(redis.call('SET',KEYS[1],1+(redis.call('GET',KEYS[1])or(0)))) 1 counter";
const CLIENTS: usize = 64;
/// Writes per second around a restart. Every contender can sustain this rate.
const RESTART_RATE: f64 = 1000.0;
/// After this long without a reply, a client fails over. Otherwise the failover scenario would measure etcd's timeout
/// of 7 s for requests that were forwarded to the dead leader, although new requests succeed from the election on.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);

/// A closed-loop load on a healthy cluster.
#[derive(Debug, Clone, Copy)]
pub struct Traffic {
    /// The prefix of the metrics' names.
    name: &'static str,
    clients: usize,
    pipeline: usize,
    read_share: f64,
}

/// Reads, one at a time per client.
pub const GETS: Traffic = Traffic { name: "get", clients: CLIENTS, pipeline: 1, read_share: 1.0 };
/// Writes, one at a time per client.
pub const SETS: Traffic = Traffic { name: "set", clients: CLIENTS, pipeline: 1, read_share: 0.0 };
/// Writes in pipelines, or for etcd in transactions.
pub const PIPELINED: Traffic = Traffic { name: "pipeline", clients: CLIENTS, pipeline: 50, read_share: 0.0 };
/// All kinds of traffic. The pipelined load is last, because it leaves the most background work.
pub const TRAFFIC: [Traffic; 4] =
    [Traffic { name: "set-1", clients: 1, pipeline: 1, read_share: 0.0 }, GETS, SETS, PIPELINED];

/// Measures throughput and latency for one window of each kind of traffic.
pub fn throughput(cluster: &mut Cluster, traffic: &[Traffic], window: Duration) -> Result<Vec<Measurement>> {
    let mut measurements = Vec::new();
    for Traffic { name, clients, pipeline, read_share } in traffic.iter().copied() {
        // The first client connects to the leader.
        let mut addresses = cluster.addresses(None);
        addresses.rotate_left(cluster.leader()?);
        let load = cluster.updates(addresses).connections(clients).pipeline(pipeline).read_share(read_share);
        let warm_up = Load { first_version: cluster.new_version(), ..load.clone() };
        let short = window.min(SHORT_WINDOW);
        wait_until_idle(window / 2);
        cluster.run(&warm_up.duration(short / 10))?;
        // A single client is there for its latency.
        let outcome = cluster.run(&load.duration(if clients == 1 { short } else { window }))?;
        if outcome.missing > 0 {
            return Err(format!("{} reads found no value", outcome.missing).into());
        }
        measurements.extend([
            Measurement::new(name, "/s", outcome.throughput()),
            Measurement::time(format!("{name}-p50"), outcome.latencies.quantile(0.5)),
            Measurement::time(format!("{name}-p99"), outcome.latencies.quantile(0.99)),
        ]);
    }
    Ok(measurements)
}

/// Measures the median latency of reads and writes at the leader and at a follower, in round trips between replicas.
/// Skink then gets scripts and unrelated writes at the same time.
pub fn round_trips(cluster: &mut Cluster, window: Duration) -> Result<Vec<Measurement>> {
    let mut measurements = Vec::new();
    wait_for("a measurement without a change of leader", || {
        let leader = cluster.leader()?;
        measurements = round_trips_with_leader(cluster, leader, window)?;
        Ok(cluster.leader()? == leader)
    })?;
    Ok(measurements)
}

fn round_trips_with_leader(cluster: &mut Cluster, leader: usize, window: Duration) -> Result<Vec<Measurement>> {
    let round_trip = cluster.contender().round_trip.ok_or("the links between the replicas are not delayed")?;
    let mut measurements = Vec::new();
    let median = |outcome: Outcome| outcome.latencies.quantile(0.5).div_duration_f64(round_trip);
    for (role, server) in [("leader", leader), ("follower", cluster.follower()?)] {
        let mut add = |name: &str, value| measurements.push(Measurement::new(format!("{role}-{name}"), "x", value));
        let load = Load { on_error: OnError::Retry, ..cluster.updates(vec![cluster.endpoint(server).address]) };
        // Clients that send as soon as they get a reply would fall into step with the server's batches.
        let paced = |clients| load.clone().connections(clients).rate(clients as f64 / (5 * round_trip).as_secs_f64());
        for (name, clients, read_share) in
            [("get-1", 1, 1.0), ("get-32", 32, 1.0), ("set-1", 1, 0.0), ("set-32", 32, 0.0)]
        {
            add(name, median(cluster.run(&paced(clients).read_share(read_share).duration(window))?));
        }
        if cluster.contender().system == System::Skink {
            let (scripts, writes) =
                (Load { writes: Writes::Template(SCRIPT), ..paced(32) }, paced(32).duration(3 * window));
            let (scripts, writes) = cluster.under_load(&scripts, |cluster, _| cluster.run(&writes))?;
            add("script", median(scripts));
            add("set-beside-scripts", median(writes));
        }
    }
    Ok(measurements)
}

/// Starts a server that is down, and returns the time until it answers a read of this key number with a valid value.
pub fn first_reply(cluster: &mut Cluster, server: usize, number: u64) -> Result<Duration> {
    let (workload, endpoint, start) = (cluster.workload(), cluster.endpoint(server), cluster.restart(server)?);
    cluster.wait_for("the first reply", |_| endpoint.read(&workload, number).is_ok_and(|found| found.is_some()))?;
    Ok(start.elapsed())
}

/// Kills the leader under load, and measures the longest time in which no client gets a write acknowledged.
pub fn failover(cluster: &mut Cluster, window: Duration) -> Result<Measurement> {
    let load = cluster.updates(cluster.addresses(None)).connections(CLIENTS);
    let load = Load { on_error: OnError::Retry, request_timeout: Some(REQUEST_TIMEOUT), ..load };
    let (outcome, (killed_at, leader)) = cluster.under_load(&load, |cluster, control| {
        thread::sleep(window / 2);
        let leader = cluster.leader()?;
        let killed_at = std::time::Instant::now();
        cluster.kill(leader);
        // Replies may have been in flight, so writes count as resumed only after the election.
        cluster.leader()?;
        let resumed = control.answered() + 10 * CLIENTS as u64;
        cluster.wait_for("writes to resume", |_| control.answered() > resumed)?;
        thread::sleep(window / 2);
        Ok((killed_at, leader))
    })?;
    cluster.restart(leader)?;
    cluster.wait_until_ready()?;
    let gap = outcome.timeline.longest_gap(killed_at.saturating_duration_since(outcome.start)..outcome.elapsed);
    Ok(Measurement::time("failover", gap))
}

/// Kills a follower or a standalone server under a light load, and restarts it. A follower misses `time` of that load.
/// Measures when the server first returns the latest write, and when it is up to date.
pub fn restart(cluster: &mut Cluster, time: Duration) -> Result<Vec<Measurement>> {
    let (leader, victim) = (cluster.leader()?, cluster.follower()?);
    let (workload, version, is_standalone) = (cluster.workload(), cluster.new_version(), leader == victim);
    // The load does not write this key, so a stale replica cannot return it correctly.
    let probe = workload.keys();
    let load = cluster.updates(cluster.addresses((!is_standalone).then_some(victim)));
    let load = Load { on_error: OnError::Retry, ..load.connections(CLIENTS).rate(RESTART_RATE) };
    wait_until_idle(time);
    let (_, measurements) = cluster.under_load(&load, |cluster, control| {
        if !is_standalone {
            cluster.kill(victim);
        }
        thread::sleep(time);
        cluster.endpoint(leader).write(&workload, probe, version)?;
        if is_standalone {
            // Clients that keep reconnecting would slow the restart.
            control.stop();
            cluster.kill(victim);
        }
        let (start, endpoint) = (cluster.restart(victim)?, cluster.endpoint(victim));
        cluster.wait_for("a correct reply", |_| endpoint.read(&workload, probe).is_ok_and(|it| it == Some(version)))?;
        let first_reply = Measurement::time("first-reply", start.elapsed());
        cluster.wait_for("the server to catch up", |_| endpoint.is_up_to_date(&workload))?;
        Ok(vec![first_reply, Measurement::time("up-to-date", start.elapsed())])
    })?;
    cluster.wait_until_ready()?;
    Ok(measurements)
}
