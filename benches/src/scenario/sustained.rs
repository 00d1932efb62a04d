//! Overwrites at full speed for minutes, and then the deletion of all keys: how steady the rate is, and how much disk
//! space the data takes.

use crate::Result;
use crate::cluster::Cluster;
use crate::load::{Load, OnError, Writes};
use crate::results::Measurement;
use std::thread;
use std::time::{Duration, Instant};

const CONNECTIONS: usize = 24;
const PIPELINE: usize = 50;

/// Overwrites uniform keys for `duration`, and samples the rate and the disk use every second, or ten times in a run of
/// less than ten seconds.
pub fn overwrite(cluster: &mut Cluster, duration: Duration) -> Result<Vec<Measurement>> {
    let interval = (duration / 10).clamp(Duration::from_millis(1), Duration::from_secs(1));
    let samples = duration.div_duration_f64(interval).round().max(1.0) as u32;
    let load = cluster.updates(cluster.addresses(None)).connections(CONNECTIONS).pipeline(PIPELINE);
    let load = Load { on_error: OnError::Retry, ..load.duration(duration) };
    let workload = cluster.workload();
    let (outcome, disk) = cluster.under_load(&load, |cluster, control| {
        let start = Instant::now();
        let sample = |number| {
            if !control.is_stopped() {
                thread::sleep((interval * number).saturating_sub(start.elapsed()));
            }
            cluster.check_running()?;
            Ok(cluster.disk_bytes() as f64 / workload.live_bytes() as f64)
        };
        (1..=samples).map(sample).collect::<Result<Vec<f64>>>()
    })?;
    let rates: Vec<f64> = (0..samples).map(|n| outcome.timeline.throughput(interval * n..interval * (n + 1))).collect();
    let mean = rates.iter().sum::<f64>() / f64::from(samples);
    let mut sorted = rates.clone();
    sorted.sort_by(f64::total_cmp);
    let mut measurements = vec![
        Measurement::time("duration", interval * samples),
        Measurement::new("mean", "/s", mean),
        Measurement::new("fifth-percentile", "x", sorted[sorted.len() / 20] / mean.max(1.0)),
        Measurement::new("errors", "errors", outcome.lost as f64),
        Measurement::new("written", "x", outcome.requests as f64 / workload.keys() as f64),
        Measurement::new("peak-disk", "x", disk.iter().copied().fold(0.0, f64::max)),
    ];
    measurements.extend(rates.iter().map(|rate| Measurement::new("timeline-rate", "/s", rate.round())));
    measurements.extend(disk.iter().map(|ratio| Measurement::new("timeline-disk", "x", *ratio)));
    Ok(measurements)
}

/// Deletes every key, and measures the disk use before that and `wait` later. Systems free space in steps with pauses
/// between them, so a disk use that has stopped falling is no reason to end the wait.
pub fn delete_all(cluster: &mut Cluster, wait: Duration) -> Result<Vec<Measurement>> {
    let before = Measurement::megabytes("disk-before-deletion", cluster.disk_bytes());
    let outcome = cluster.run(&cluster.bulk(Writes::Delete))?;
    if outcome.missing > 0 {
        return Err(format!("DEL did not find {} keys", outcome.missing).into());
    }
    thread::sleep(wait);
    cluster.check_running()?;
    Ok(vec![before, Measurement::megabytes("disk-after-deletion", cluster.disk_bytes())])
}
