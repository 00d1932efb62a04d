//! What checkpoints cost three replicas, as the paper's figure 1 and table I ask: throughput against the time between two of
//! them, how long one takes, and how much is executed meanwhile, which is the shortest log that a start can be left with.

use super::{Cluster, ClusterError, resilient};
use crate::report::Measurement;
use crate::resp::{Client, Reply};
use crate::workload::Workload;
use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

/// Commands of a client that are under way together, as in the paper's batches.
const PIPELINE: usize = 50;
/// Bound of everything that is waited for.
const LIMIT: Duration = Duration::from_secs(120);

/// Files that are synced at the same time, as by a checkpoint.
const SYNCS_AT_ONCE: usize = 16;

/// The load beside which checkpoints are taken.
#[derive(Debug, Clone, Copy)]
pub struct Beside {
    /// Its connections.
    pub connections: usize,
    /// How long each stretch is.
    pub stretch: Duration,
    /// How long an interval is kept up, at least.
    pub span: Duration,
}

/// One checkpoint of a state in which every key was written since the one before; and another one without clients, as the paper's replicas
/// execute nothing meanwhile.
pub fn one(
    cluster: &mut Cluster,
    beside: Beside,
    workload: &Workload,
    first_version: u64,
) -> Result<Vec<Measurement>, ClusterError> {
    let address = cluster.addresses()[0];
    let load = cluster.updates().connections(beside.connections).pipeline(PIPELINE).first_version(first_version);
    let load = resilient(load.duration(LIMIT));
    let (outcome, (begin, end, during)) = cluster.under_load(&load, workload, |_, control| {
        thread::sleep(beside.stretch);
        let (begin, before) = (Instant::now(), control.answered());
        checkpoint(address)?;
        let (end, during) = (Instant::now(), control.answered() - before);
        thread::sleep(beside.stretch / 4);
        Ok((begin, end, during))
    })?;
    cluster.await_ready()?;
    let since_start = |at: Instant| at.saturating_duration_since(outcome.start);
    let window = since_start(begin)..since_start(end);
    // Answers pause without a checkpoint, too. The load's own start is left out.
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
        Measurement::lower("checkpoint: commands meanwhile (the shortest log)", "k", during as f64 / 1e3),
        Measurement::lower("checkpoint: longest time without any answer", "ms", stall.as_secs_f64() * 1e3),
        Measurement::lower("just before it: longest time without any answer", "ms", usual.as_secs_f64() * 1e3),
    ])
}

/// Throughput with a checkpoint every so often, against none at all.
pub fn every(
    cluster: &mut Cluster,
    beside: Beside,
    interval: Option<Duration>,
    workload: &Workload,
    first_version: u64,
) -> Result<f64, ClusterError> {
    let address = cluster.addresses()[0];
    let load = cluster.updates().connections(beside.connections).pipeline(PIPELINE).first_version(first_version);
    let load = resilient(load.duration(LIMIT + 2 * beside.span));
    let (outcome, (begin, end)) = cluster.under_load(&load, workload, |_, _| {
        thread::sleep(beside.stretch / 8);
        let begin = Instant::now();
        // Whole periods, each as long as its checkpoint at least.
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
    Ok(outcome.timeline.throughput(since_start(begin)..since_start(end)))
}

/// Throughput while this process syncs all segment files every so often, of that while it doesn't: about what the least of a checkpoint costs,
/// without images, links, a manifest or removals. The two take turns under one load, two intervals each.
pub fn syncs_alone(
    cluster: &mut Cluster,
    beside: Beside,
    interval: Duration,
    workload: &Workload,
    first_version: u64,
) -> Result<f64, ClusterError> {
    let folders: Vec<PathBuf> = cluster.replicas.iter().map(|replica| replica.folder.join("data/segments")).collect();
    let load = cluster.updates().connections(beside.connections).pipeline(PIPELINE).first_version(first_version);
    let load = resilient(load.duration(LIMIT + 2 * beside.span));
    let (_, [without, with]) = cluster.under_load(&load, workload, |_, control| {
        thread::sleep(beside.stretch / 8);
        let (begin, mut totals) = (Instant::now(), [(0, Duration::ZERO); 2]);
        while begin.elapsed() < beside.span {
            for syncs in [false, true, true, false] {
                let (start, before) = (Instant::now(), control.answered());
                if syncs {
                    folders.iter().try_for_each(|folder| sync_files(folder))?;
                }
                thread::sleep(interval.saturating_sub(start.elapsed()));
                let (answered, time) = &mut totals[usize::from(syncs)];
                *answered += control.answered() - before;
                *time += start.elapsed();
            }
        }
        Ok(totals.map(|(answered, time)| answered as f64 / time.as_secs_f64()))
    })?;
    Ok(with / without)
}

fn sync_files(folder: &Path) -> io::Result<()> {
    let paths = fs::read_dir(folder)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    let sync = |path: &PathBuf| match File::open(path) {
        // It was compacted meanwhile.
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

/// How many a replica has taken, asked for or not.
pub fn taken(cluster: &Cluster) -> Result<f64, ClusterError> {
    figure(cluster, "checkpoints")
}

/// A field of INFO, of the replica that is asked for checkpoints.
fn figure(cluster: &Cluster, name: &str) -> Result<f64, ClusterError> {
    let mut client = Client::connect(cluster.addresses()[0], LIMIT)?;
    let Reply::Bulk(text) = client.request(&[b"INFO"])? else { return Err(io::Error::other("INFO is refused").into()) };
    let text = String::from_utf8_lossy(text);
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.parse().ok());
    Ok(value.ok_or_else(|| io::Error::other(format!("INFO has no {name}")))?)
}

/// Takes one at all replicas; back when it is durable at the one that was asked.
fn checkpoint(address: SocketAddr) -> Result<(), ClusterError> {
    super::recovery::ask(address, &[b"CHECKPOINT"])
}
