//! What checkpoints cost three replicas, as the paper's figure 1 and table I ask: throughput against the time between two of
//! them, how long one takes, and how much is executed meanwhile, which is the shortest log that a start can be left with.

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

/// Commands of a client that are under way together, as in the paper's batches.
const PIPELINE: usize = 50;
/// Bound of everything that is waited for.
const LIMIT: Duration = Duration::from_secs(120);

/// Files that are synced at the same time, as by a checkpoint.
const SYNCS_AT_ONCE: usize = 16;
/// Intervals of a turn that don't count, as they have more or less to write for the turn before, and those that do.
const SETTLING_PERIODS: usize = 2;
const COUNTED_PERIODS: usize = 3;

/// The load beside which checkpoints are taken.
#[derive(Debug, Clone, Copy)]
pub struct Beside {
    /// Its connections.
    pub connections: usize,
    /// How long each stretch is.
    pub stretch: Duration,
    /// How long an interval is kept up, at least.
    pub span: Duration,
    /// Its commands a second; `None` for as many as are answered.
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

/// The first checkpoint of a state, the next one a stretch later, and one without clients, as the paper's replicas execute nothing meanwhile; each at
/// the replica that is asked. Later ones also remove files that were replaced, and may meet checkpoints that are under way, there or at the others.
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
        Measurement::lower("the next checkpoint: duration", "s", next.as_secs_f64()),
        Measurement::lower("checkpoint: commands meanwhile (the shortest log)", "k", during as f64 / 1e3),
        Measurement::lower("checkpoint: longest time without any answer", "ms", stall.as_secs_f64() * 1e3),
        Measurement::lower("just before it: longest time without any answer", "ms", usual.as_secs_f64() * 1e3),
    ])
}

/// Throughput with a checkpoint every so often, or none at all, and the longest time without any answer: a load with a rate makes up for that.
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
    let window = since_start(begin)..since_start(end);
    Ok((outcome.timeline.throughput(window.clone()), outcome.timeline.longest_gap(window)))
}

/// Throughput while this process syncs each segment file every so often, and while it syncs their file system, of that while it does neither: about
/// what a checkpoint costs that makes no images, links or manifest, and removes nothing. They take turns under one load, there and back.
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
