//! Kills one server again and again under full load, without waiting for it to finish its recovery.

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
