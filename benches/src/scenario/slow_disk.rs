//! Rates and latencies on a [`SlowDisk`], with all clients at the leader, and the CPU time of Skink's threads.

use super::SHORT_WINDOW;
use crate::Result;
use crate::cluster::{Cluster, SlowDisk, System, wait_for};
use crate::load::{Load, Outcome};
use crate::machine::{ThreadTimes, wait_until_idle};
use crate::results::Measurement;
use std::collections::BTreeMap;
use std::time::Duration;

const FEW_CLIENTS: usize = 8;
const MANY_CLIENTS: usize = 50;

/// Measures writes, and reads beside writes. The loads of few clients get half of `window`.
pub fn measure(cluster: &mut Cluster, window: Duration) -> Result<Vec<Measurement>> {
    let mut measurements = Vec::new();
    wait_for("a measurement without a change of leader", || {
        let leader = cluster.leader()?;
        measurements = measure_with_leader(cluster, leader, window)?;
        Ok(cluster.leader()? == leader)
    })?;
    Ok(measurements)
}

fn measure_with_leader(cluster: &mut Cluster, leader: usize, window: Duration) -> Result<Vec<Measurement>> {
    let (short, address) = (window.min(SHORT_WINDOW), cluster.endpoint(leader).address);
    let load = |cluster: &mut Cluster, clients| cluster.updates(vec![address]).connections(clients);
    let (mut measurements, mut roles) = (Vec::new(), Vec::new());
    wait_until_idle(window / 2);
    if cluster.contender().system == System::Skink {
        roles = vec![("leader", leader), ("follower", cluster.follower()?)];
        roles.truncate(cluster.contender().replicas);
        // These reads come first, so that their CPU time includes no background work from the writes.
        let reads = load(cluster, MANY_CLIENTS).read_share(1.0).duration(short);
        measurements.extend(run_with_cpu_times(cluster, "get", &reads, &roles)?.1);
    }
    let warm_up = load(cluster, MANY_CLIENTS).duration(short / 10);
    cluster.run(&warm_up)?;

    let writes = load(cluster, FEW_CLIENTS).duration(window / 2);
    let few = cluster.run(&writes)?;
    if few.latencies.quantile(0.5) < SlowDisk::DELAY {
        return Err("writes are faster than the delay, which therefore misses this server's syncs".into());
    }
    let (writes, reads) = (load(cluster, FEW_CLIENTS), load(cluster, FEW_CLIENTS).read_share(1.0).duration(window / 2));
    let (writers, readers) = cluster.under_load(&writes, |cluster, control| {
        wait_for("the first write", || Ok(control.answered() > 0 || control.is_stopped()))?;
        cluster.run(&reads)
    })?;
    let writes = load(cluster, MANY_CLIENTS).duration(window);
    let (many, cpu_times) = run_with_cpu_times(cluster, "set", &writes, &roles)?;
    measurements.extend(cpu_times);

    for (name, outcome) in [("set-8", few), ("set-50", many), ("mixed-get", readers), ("mixed-set", writers)] {
        if outcome.missing > 0 {
            return Err(format!("{} reads found no value", outcome.missing).into());
        }
        measurements.push(Measurement::new(name, "/s", outcome.throughput()));
        measurements.push(Measurement::time(format!("{name}-p50"), outcome.latencies.quantile(0.5)));
    }
    Ok(measurements)
}

/// Runs `load`, and measures the CPU time per request of the server in each role, as metrics `NAME-ROLE:LABEL`.
fn run_with_cpu_times(
    cluster: &Cluster,
    name: &str,
    load: &Load,
    roles: &[(&str, usize)],
) -> Result<(Outcome, Vec<Measurement>)> {
    let sample = || roles.iter().map(|(_, server)| cluster.thread_times(*server)).collect::<Result<Vec<_>>>();
    let (before, outcome, after) = (sample()?, cluster.run(load)?, sample()?);
    let mut measurements = Vec::new();
    for (((role, _), before), after) in roles.iter().zip(before).zip(after) {
        for (label, time) in summarize(&after.since(&before)) {
            let micros = time.as_secs_f64() * 1e6 / outcome.requests as f64;
            measurements.push(Measurement::new(format!("{name}-{role}:{label}"), "µs", micros));
        }
    }
    Ok((outcome, measurements))
}

/// Returns the rows of the table of CPU times. Threads whose names differ at most in a final number share a row.
fn summarize(times: &ThreadTimes) -> BTreeMap<String, Duration> {
    let mut groups: BTreeMap<&str, Vec<Duration>> = BTreeMap::new();
    for (name, time) in times.threads.values() {
        groups.entry(name.trim_end_matches(|it: char| it.is_ascii_digit() || it == '-')).or_default().push(*time);
    }
    let all = || groups.values().flatten();
    let exited = times.process.saturating_sub(all().sum());
    let mut rows = BTreeMap::from([
        ("All threads".to_owned(), exited + all().sum()),
        ("Busiest single thread".to_owned(), all().copied().max().unwrap_or_default()),
        ("Exited threads".to_owned(), exited),
    ]);
    for (name, times) in &groups {
        rows.insert(format!("`{name}`"), times.iter().sum());
        if times.len() > 1 {
            rows.insert(format!("`{name}`: busiest thread"), times.iter().copied().max().unwrap_or_default());
        }
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_are_grouped_and_exited_ones_still_count() {
        let sample = |process, threads: &[(u32, &str, u64)]| ThreadTimes {
            process: Duration::from_secs(process),
            threads: threads.iter().map(|&(id, name, time)| (id, (name.into(), Duration::from_secs(time)))).collect(),
        };
        let before = sample(12, &[(1, "io-0", 5), (2, "io-1", 1), (3, "sync", 6)]);
        let after = sample(23, &[(1, "io-0", 7), (2, "io-1", 4), (4, "wal", 4)]);
        let rows = summarize(&after.since(&before));
        assert_eq!(
            Vec::from_iter(rows.iter().map(|(label, time)| format!("{label} {}", time.as_secs()))).join(", "),
            "All threads 11, Busiest single thread 4, Exited threads 2, `io` 5, `io`: busiest thread 3, `wal` 4"
        );
    }
}
