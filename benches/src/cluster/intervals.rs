//! The cost of checkpoints for three replicas, as in the paper's figure 1 and table I: throughput against the
//! checkpoint interval, the duration of a checkpoint, and the commands executed during it, which are the minimum log
//! that a restart must replay.

use super::{Cluster, ClusterError, resilient};
use crate::load::Load;
use crate::report::Measurement;
use crate::resp::{Client, Reply};
use crate::workload::Workload;
use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

/// Commands in flight per client, as in the paper's batches.
const PIPELINE: usize = 50;
/// Timeout for every wait.
const LIMIT: Duration = Duration::from_secs(120);

/// Number of files synced concurrently, as in a checkpoint.
const SYNCS_AT_ONCE: usize = 16;
/// Periods per turn that are discarded because the previous turn affects them, and periods that are counted.
const SETTLING_PERIODS: usize = 2;
const COUNTED_PERIODS: usize = 3;

/// The load under which checkpoints are taken.
#[derive(Debug, Clone, Copy)]
pub struct Beside {
    /// Number of connections.
    pub connections: usize,
    /// Length of each measurement window.
    pub stretch: Duration,
    /// Minimum time for which each interval is measured.
    pub span: Duration,
    /// Commands per second, or `None` for no limit.
    pub rate: Option<f64>,
}

impl Beside {
    fn load(self, cluster: &Cluster, first_version: u64) -> Load {
        let load = cluster.updates().connections(self.connections).pipeline(PIPELINE).first_version(first_version);
        let load = resilient(load.duration(LIMIT + 2 * self.span));
        match self.rate {
            Some(rate) => load.rate(rate),
            None => load,
        }
    }
}

/// Measures three checkpoints at the replica that gets the request: the first of a state, a second one window later,
/// and one without clients (the paper's replicas do not execute during a checkpoint). Later checkpoints also remove
/// replaced files, and may overlap with checkpoints in progress on any replica.
pub fn one(
    cluster: &mut Cluster,
    beside: Beside,
    workload: &Workload,
    first_version: u64,
) -> Result<Vec<Measurement>, ClusterError> {
    let address = cluster.addresses()[0];
    let load = beside.load(cluster, first_version);
    let (outcome, (begin, end, during, next)) = cluster.under_load(&load, workload, |_, control| {
        thread::sleep(beside.stretch);
        let (begin, before) = (Instant::now(), control.answered());
        checkpoint(address)?;
        let (end, during) = (Instant::now(), control.answered() - before);
        thread::sleep(beside.stretch);
        let again = Instant::now();
        checkpoint(address)?;
        let next = again.elapsed();
        thread::sleep(beside.stretch / 4);
        Ok((begin, end, during, next))
    })?;
    cluster.await_ready()?;
    let since_start = |at: Instant| at.saturating_duration_since(outcome.start);
    let window = since_start(begin)..since_start(end);
    // Replies also pause without a checkpoint, so measure a baseline. It excludes the start of the load.
    let before = window.start.saturating_sub((end - begin).min(beside.stretch / 2))..window.start;
    let (stall, usual) = (outcome.timeline.longest_gap(window), outcome.timeline.longest_gap(before));
    let own_stall_us = figure(cluster, "checkpoint_stall_us")?;
    cluster.fill(workload)?;
    let filled = Instant::now();
    checkpoint(address)?;
    Ok(vec![
        Measurement::lower("checkpoint without clients: duration", "s", filled.elapsed().as_secs_f64()),
        Measurement::lower("checkpoint: stall of the thread that orders, by INFO", "ms", own_stall_us / 1e3),
        Measurement::lower("checkpoint: duration", "s", (end - begin).as_secs_f64()),
        Measurement::lower("the next checkpoint: duration", "s", next.as_secs_f64()),
        Measurement::lower("checkpoint: commands meanwhile (the shortest log)", "k", during as f64 / 1e3),
        Measurement::lower("checkpoint: longest time without any answer", "ms", stall.as_secs_f64() * 1e3),
        Measurement::lower("just before it: longest time without any answer", "ms", usual.as_secs_f64() * 1e3),
    ])
}

/// Measures throughput with periodic checkpoints or none, and the longest gap between replies, which the throughput of
/// a paced load would hide.
pub fn every(
    cluster: &mut Cluster,
    beside: Beside,
    interval: Option<Duration>,
    workload: &Workload,
    first_version: u64,
) -> Result<(f64, Duration), ClusterError> {
    let address = cluster.addresses()[0];
    let load = beside.load(cluster, first_version);
    let (outcome, (begin, end)) = cluster.under_load(&load, workload, |_, _| {
        thread::sleep(beside.stretch / 8);
        let begin = Instant::now();
        // Run whole periods. Each lasts at least as long as its checkpoint.
        while begin.elapsed() < beside.span {
            let due = Instant::now() + interval.unwrap_or(beside.span);
            if interval.is_some() {
                checkpoint(address)?;
            }
            thread::sleep(due.saturating_duration_since(Instant::now()));
        }
        Ok((begin, Instant::now()))
    })?;
    cluster.await_ready()?;
    let since_start = |at: Instant| at.saturating_duration_since(outcome.start);
    let window = since_start(begin)..since_start(end);
    Ok((outcome.timeline.throughput(window.clone()), outcome.timeline.longest_gap(window)))
}

/// Measures throughput while this process periodically syncs each segment file, and while it syncs the whole file
/// system, relative to doing neither. This approximates a checkpoint without images, links, manifest or deletions. The
/// variants take turns under one load, in forward and then reverse order.
pub fn syncs_alone(
    cluster: &mut Cluster,
    beside: Beside,
    interval: Duration,
    workload: &Workload,
    first_version: u64,
) -> Result<[f64; 2], ClusterError> {
    let folders: Vec<PathBuf> = cluster.replicas.iter().map(|replica| replica.folder.join("data/segments")).collect();
    let each_file = || folders.iter().try_for_each(|folder| sync_files(folder));
    let file_system = || Ok(rustix::fs::syncfs(File::open(&folders[0])?)?);
    let ways: [&(dyn Fn() -> io::Result<()> + Sync); 3] = [&|| Ok(()), &each_file, &file_system];
    let load = beside.load(cluster, first_version);
    let (_, [without, with @ ..]) = cluster.under_load(&load, workload, |_, control| {
        let mut totals = [(0, Duration::ZERO); 3];
        for way in (0..ways.len()).chain((0..ways.len()).rev()) {
            for period in 0..SETTLING_PERIODS + COUNTED_PERIODS {
                let (start, before) = (Instant::now(), control.answered());
                ways[way]()?;
                thread::sleep(interval.saturating_sub(start.elapsed()));
                if period >= SETTLING_PERIODS {
                    let (answered, time) = &mut totals[way];
                    *answered += control.answered() - before;
                    *time += start.elapsed();
                }
            }
        }
        Ok(totals.map(|(answered, time)| answered as f64 / time.as_secs_f64()))
    })?;
    Ok(with.map(|with| with / without))
}

fn sync_files(folder: &Path) -> io::Result<()> {
    let paths = fs::read_dir(folder)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    let sync = |path: &PathBuf| match File::open(path) {
        // Compaction has removed the file.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        file => file?.sync_data(),
    };
    thread::scope(|scope| {
        let shares = paths.chunks(paths.len().div_ceil(SYNCS_AT_ONCE).max(1));
        let threads: Vec<_> = shares.map(|share| scope.spawn(move || share.iter().try_for_each(sync))).collect();
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

/// Returns the number of checkpoints that a replica has taken, requested or automatic.
pub fn taken(cluster: &Cluster) -> Result<f64, ClusterError> {
    figure(cluster, "checkpoints")
}

/// Returns an INFO field of the replica that gets the checkpoint requests.
fn figure(cluster: &Cluster, name: &str) -> Result<f64, ClusterError> {
    let mut client = Client::connect(cluster.addresses()[0], LIMIT)?;
    let Reply::Bulk(text) = client.request(&[b"INFO"])? else { return Err(io::Error::other("INFO is refused").into()) };
    let text = String::from_utf8_lossy(text);
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.parse().ok());
    Ok(value.ok_or_else(|| io::Error::other(format!("INFO has no {name}")))?)
}

/// Takes a checkpoint on all replicas, and returns when it is durable on the one at `address`.
fn checkpoint(address: SocketAddr) -> Result<(), ClusterError> {
    super::recovery::ask(address, &[b"CHECKPOINT"])
}
