//! Kills one server again and again: under full load and during its recovery, or after a fixed number of writes.

use super::first_reply;
use crate::Result;
use crate::cluster::{Cluster, TIMEOUT};
use crate::load::{Load, OnError};
use crate::results::Measurement;
use crate::workload::Random;
use std::thread;
use std::time::Duration;

const CLIENTS: usize = 40;

/// Restarts a follower or a standalone server once cleanly, and then kills it `kills` times, each `time` after its
/// first reply. A follower stays down for `time` while the others take the load; a standalone server restarts at once.
pub fn interrupt(cluster: &mut Cluster, kills: u32, time: Duration) -> Result<Vec<Measurement>> {
    let (victim, is_standalone) = (cluster.follower()?, cluster.contender().replicas == 1);
    let (workload, mut random) = (cluster.workload(), Random::new(1));
    cluster.stop(victim)?;
    let clean = first_reply(cluster, victim, random.below(workload.keys()))?;
    let mut measurements = vec![Measurement::time("clean", clean)];
    let (mut times, mut interrupted) = (Vec::new(), 0);
    // A follower's load never pauses, because a pause would speed up its recovery.
    let (loads, kills_per_load) = if is_standalone { (kills, 1) } else { (1, kills) };
    for _ in 0..loads {
        let load = cluster.updates(cluster.addresses((!is_standalone).then_some(victim))).connections(CLIENTS);
        let load = Load { on_error: OnError::Retry, ..load.duration((2 * time + TIMEOUT) * kills_per_load) };
        let (outcome, ()) = cluster.under_load(&load, |cluster, control| {
            for _ in 0..kills_per_load {
                thread::sleep(time);
                cluster.check_running()?;
                interrupted += u32::from(!cluster.endpoint(victim).is_up_to_date(&workload));
                cluster.kill(victim);
                if is_standalone {
                    // Clients that keep reconnecting would slow the restart.
                    control.stop();
                } else {
                    thread::sleep(time);
                }
                times.push(first_reply(cluster, victim, random.below(workload.keys()))?);
            }
            Ok(())
        })?;
        let rate = if outcome.requests == 0 { 0.0 } else { outcome.throughput() };
        measurements.push(Measurement::new("load", "/s", rate));
    }
    let growth = times.last().zip(times.first()).map(|(last, first)| last.div_duration_f64(*first));
    measurements.extend(growth.map(|growth| Measurement::new("growth", "x", growth)));
    measurements.extend(times.into_iter().map(|time| Measurement::time("first-reply", time)));
    measurements.push(Measurement::new("interrupted", "kills", interrupted.into()));
    Ok(measurements)
}

/// Kills a standalone Skink server `writes` writes after a checkpoint, and measures its restart.
pub fn after_writes(cluster: &mut Cluster, writes: u64, is_cold: bool) -> Result<Vec<Measurement>> {
    let (workload, endpoint, version) = (cluster.workload(), cluster.endpoint(0), cluster.new_version());
    let key = Random::new(version).below(workload.keys());
    let load = cluster.updates(vec![endpoint.address]).connections(CLIENTS).pipeline(50).count(writes);
    let reads = cluster.updates(vec![endpoint.address]).read_share(1.0).count(1000);
    cluster.checkpoint()?;
    cluster.run(&load)?;
    endpoint.write(&workload, key, version)?;
    cluster.kill(0);
    if is_cold {
        cluster.evict(0)?;
    }
    let start = cluster.restart(0)?;
    cluster.wait_for("a correct reply", |_| endpoint.read(&workload, key).is_ok_and(|it| it == Some(version)))?;
    let first_reply = Measurement::time("first-reply", start.elapsed());
    let next_reads = Measurement::time("next-reads", cluster.run(&reads)?.elapsed);
    cluster.wait_until_ready()?;
    let up_to_date = || endpoint.info().ok()?.get("recovery_up_to_date_ms")?.parse::<f64>().ok();
    cluster.wait_for("the end of the replay", |_| up_to_date().is_some())?;
    let up_to_date = up_to_date().ok_or("INFO has no recovery time")?;
    Ok(vec![first_reply, next_reads, Measurement::new("up-to-date", "ms", up_to_date)])
}
