//! Kills a replica, lets it miss commands, and restarts it under load. Measures when it first replies, and its latency
//! until it is up to date. The setup follows the paper's section VI: updates in batches of 50, a preceding checkpoint,
//! and a load that is a share of the peak.
//!
//! ```text
//!  checkpoint ──► paced load on the others ──► own clients ──► kill -9 ──► missed commands ──► its process starts
//!       ──► first replies ──► own clients again ──► up to date ──► a little longer
//! ```
//!
//! In the paper's terms, the load's updates are old commands until the replica starts, and new commands afterwards.
//! With a dependency ([`Keys::Halves`]), old commands touch one half of the keys, and new commands touch that half with
//! the given probability. A few clients connect to the recovering replica itself, draw their keys in the same way, and
//! measure its latency.

mod clients;
mod figures;
mod progress;

pub use figures::{DOWNLOAD, FIRST_NEW, INSTALLATION, LAST_OLD, LOG, SAVED, UP_TO_DATE};
pub use progress::Step;

use super::{Cluster, ClusterError, resilient};
use crate::figures::MachineTime;
use crate::load::{Control, Keys, Load};
use crate::report::Measurement;
use crate::resp::{Client, Reply};
use crate::workload::Workload;
use clients::{Answers, Own, OwnClients};
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

/// Commands in flight per client, as in the paper's batches.
const PIPELINE: usize = 50;
/// Timeout for every wait.
const LIMIT: Duration = Duration::from_secs(180);
/// Number of windows in the [`control`] run.
const CONTROL_STRETCHES: u32 = 8;
/// A key that is written while the replica is down, and one that no old command touches.
const MISSED_KEY: &[u8] = b"missed";
const FRESH_KEY: &[u8] = b"fresh";

/// The load at the other replicas.
#[derive(Debug, Clone, Copy)]
pub struct Updates {
    /// Number of connections.
    pub connections: usize,
    /// Which keys it touches.
    pub keys: Keys,
    /// Keys per write. With more than one, each write is a transaction, and a batch has proportionally fewer writes.
    pub keys_of_write: usize,
    /// Length of a measurement window.
    pub stretch: Duration,
}

impl Updates {
    fn load(self, cluster: &Cluster, follower: usize, first_version: u64) -> Load {
        let load = cluster.updates().over(cluster.addresses_without(follower)).connections(self.connections);
        let load =
            load.pipeline(PIPELINE.div_ceil(self.keys_of_write)).first_version(first_version).duration(3 * LIMIT);
        resilient(Load { keys: self.keys, keys_of_write: self.keys_of_write, ..load })
    }
}

/// The parameters of a replica's outage and recovery.
#[derive(Debug, Clone, Copy)]
pub struct Absence<'a> {
    /// The load.
    pub updates: Updates,
    /// The load's commands per second.
    pub rate: f64,
    /// Commands that are missed.
    pub missing: u64,
    /// The recovery mode.
    pub mode: &'a str,
    /// Whether the replica restarts without a checkpoint of its own, as in the paper.
    pub loses_disk: bool,
    /// Whether the replica's files are evicted from the page cache before it starts, as after a reboot.
    pub is_cold: bool,
}

/// The result of one recovery.
#[derive(Debug)]
pub struct Recovery {
    /// Figures.
    pub measurements: Vec<Measurement>,
    /// The recovery's progress, from the start of the process.
    pub steps: Vec<Step>,
    /// Commands between the checkpoint and that start.
    pub old_commands: u64,
}

/// Unthrottled throughput, in commands per second.
#[derive(Debug, Clone, Copy)]
pub struct Peak {
    /// From one checkpoint to the next.
    pub sustained: f64,
    /// In the best window of that period.
    pub best: f64,
}

/// Measures the peak with a checkpoint after a given number of commands, or for three windows without checkpoints.
pub fn peak(
    cluster: &mut Cluster,
    updates: Updates,
    interval: Option<u64>,
    workload: &Workload,
) -> Result<Peak, ClusterError> {
    let follower = cluster.follower()?;
    let (outcome, ()) = cluster.under_load(&updates.load(cluster, follower, 1), workload, |cluster, control| {
        match interval {
            Some(interval) => {
                cluster.checkpoint()?;
                await_answers(control, interval);
            }
            None => thread::sleep(3 * updates.stretch),
        }
        Ok(())
    })?;
    let starts = (0..).map(|number| number * updates.stretch).take_while(|start| *start < outcome.elapsed);
    let rates = starts.map(|start| outcome.timeline.throughput(start..start + updates.stretch));
    Ok(Peak { sustained: outcome.throughput(), best: rates.fold(outcome.throughput(), f64::max) })
}

/// Measures the p99 of a paced load on a healthy cluster, for about as long as a replay takes. The single window before
/// a kill rarely includes the machine's periodic stalls, whereas a replay always does.
pub fn control(
    cluster: &mut Cluster,
    updates: Updates,
    rate: f64,
    workload: &Workload,
) -> Result<Measurement, ClusterError> {
    let follower = cluster.follower()?;
    cluster.checkpoint()?;
    let window = updates.stretch..(1 + CONTROL_STRETCHES) * updates.stretch;
    let load = updates.load(cluster, follower, 1 << 39).rate(rate).duration(window.end);
    let p99 = cluster.run(&load, workload)?.quantile(window, 0.99);
    Ok(Measurement::lower(format!("p99 of the load in {CONTROL_STRETCHES} stretches"), "ms", p99.as_secs_f64() * 1e3))
}

fn await_answers(control: &Control, count: u64) {
    let begin = Instant::now();
    while control.answered() < count && begin.elapsed() < LIMIT {
        thread::sleep(Duration::from_millis(5));
    }
}

/// Kills and restarts a follower once.
pub fn measure(
    cluster: &mut Cluster,
    absence: Absence<'_>,
    workload: &Workload,
    first_version: u64,
) -> Result<Recovery, ClusterError> {
    let (follower, updates) = (cluster.follower()?, absence.updates);
    let own = cluster.replicas[follower].address;
    cluster.checkpoint()?;
    let load = updates.load(cluster, follower, first_version).rate(absence.rate);
    let clients = OwnClients { address: own, updates, has_moved_on: false, first_version, workload };
    let newest = first_version.to_string();
    let (outcome, seen) = cluster.under_load(&load, workload, |cluster, control| {
        // Keep the checkpoint's background work out of the baseline.
        thread::sleep(updates.stretch);
        let up = Instant::now();
        let normal = clients.run_for(updates.stretch)?;
        let up = up..Instant::now();
        cluster.kill(follower)?;
        if absence.loses_disk {
            std::fs::remove_dir_all(cluster.replicas[follower].folder.join("data"))?;
        }
        if absence.is_cold {
            evict(&cluster.replicas[follower].folder)?;
        }
        let before = control.answered();
        // Nothing is measured while the replica is down, so only the last window of the outage is paced.
        let paced = (absence.rate * updates.stretch.as_secs_f64()) as u64;
        control.hurry(absence.missing > paced);
        await_answers(control, before + absence.missing.saturating_sub(paced));
        control.hurry(false);
        await_answers(control, before + absence.missing);
        ask(load.addresses[0], &[b"SET", MISSED_KEY, newest.as_bytes()])?;
        let (old_commands, machine) = (control.answered(), MachineTime::now());
        let begin = cluster.restart_with(follower, &["--recovery", absence.mode])?;
        control.move_on();
        let clients = OwnClients { has_moved_on: true, ..clients };
        let (ready, (answers, (first_read, first_write))) = thread::scope(|scope| {
            let firsts = scope.spawn(|| first_answers(own, begin, newest.as_bytes()));
            let ready = first(own, begin, &[b"PING"], is_done)?;
            let firsts = || firsts.join().expect("who waits for the first answers panicked");
            Ok::<_, ClusterError>((ready, clients.run_until_up_to_date(begin, firsts)?))
        })?;
        Ok(Seen {
            up,
            normal,
            old_commands,
            missed: old_commands - before,
            begin,
            ready,
            first_read,
            first_write,
            answers,
            stolen: machine.and_then(|before| before.stolen_since("recovery")),
        })
    })?;
    cluster.await_ready()?;
    let mut measurements = figures::of(&seen, &outcome, updates.stretch / 3);
    measurements.extend(seen.stolen);
    Ok(Recovery { measurements, steps: seen.answers.course.steps, old_commands: seen.old_commands })
}

/// Evicts all files in a folder from the page cache. They must not be mapped.
fn evict(folder: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            evict(&path)?;
            continue;
        }
        let file = std::fs::File::open(&path)?;
        // Only clean pages can be evicted.
        file.sync_data()?;
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
    }
    Ok(())
}

/// The observations made while the load ran.
struct Seen {
    up: std::ops::Range<Instant>,
    normal: Vec<Own>,
    old_commands: u64,
    missed: u64,
    begin: Instant,
    ready: Duration,
    first_read: Duration,
    first_write: Duration,
    answers: Answers,
    stolen: Option<Measurement>,
}

pub(super) fn ask(address: SocketAddr, request: &[&[u8]]) -> Result<(), ClusterError> {
    let mut client = Client::connect(address, LIMIT)?;
    match client.request(request)? {
        Reply::Error(error) => Err(io::Error::other(String::from_utf8_lossy(error).into_owned()).into()),
        _ => Ok(()),
    }
}

fn is_done(reply: &Reply<'_>) -> bool {
    !matches!(reply, Reply::Error(_))
}

/// Measures when the replica first answers a read of a key that it missed, and a write of another key.
fn first_answers(address: SocketAddr, begin: Instant, missed: &[u8]) -> Result<(Duration, Duration), ClusterError> {
    let (first_read, first_write) = thread::scope(|scope| {
        let newest = |reply: &Reply<'_>| matches!(reply, Reply::Bulk(value) if *value == missed);
        let read = scope.spawn(move || first(address, begin, &[b"GET", MISSED_KEY], newest));
        let write = first(address, begin, &[b"SET", FRESH_KEY, b"1"], is_done);
        (read.join().expect("the reader panicked"), write)
    });
    Ok((first_read?, first_write?))
}

/// Repeats a request until the reply is correct, and returns when that was.
fn first(
    address: SocketAddr,
    begin: Instant,
    request: &[&[u8]],
    is_right: impl Fn(&Reply<'_>) -> bool,
) -> Result<Duration, ClusterError> {
    while begin.elapsed() < LIMIT {
        let asked = Client::connect(address, LIMIT)
            .and_then(|mut client| client.request(request).map(|reply| is_right(&reply)));
        if matches!(asked, Ok(true)) {
            return Ok(begin.elapsed());
        }
        thread::sleep(Duration::from_millis(1));
    }
    Err(io::Error::from(io::ErrorKind::TimedOut).into())
}
