//! Damage to the files of real replicas, which get no help except from a supervisor that restarts them.
//!
//! This file has what the tests share: a cluster with keys that never change, its supervisor, and its readers.

mod limited_memory;
mod matrix;
mod segments;

use crate::load::Stop;
use skink_tests::cluster::{PATIENCE, REPLICAS, wait_until};
use skink_tests::server::verify;
use skink_tests::wire::request;
use skink_tests::{Cluster, Wire};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Few segments, so that few keys give each an index image.
const OPTIONS: &[&str] =
    &["--segments", "2", "--log-file-mb", "2", "--max-value-mb", "1", "--checkpoint-seconds", "3600"];
/// The number of keys that never change.
const KEYS: usize = 4000;
const KEYS_PER_REQUEST: usize = 200;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

fn key(number: usize) -> String {
    format!("fixed:{number:04}")
}

fn value(number: usize) -> String {
    format!("the value of key {number:04}, which never changes")
}

/// Writes the fixed keys, and saves them at all replicas.
fn fill(cluster: &Cluster) {
    let mut wire = cluster.wire(1);
    for first in (0..KEYS).step_by(KEYS_PER_REQUEST) {
        let pairs: Vec<String> = (first..first + KEYS_PER_REQUEST).flat_map(|it| [key(it), value(it)]).collect();
        let words: Vec<&[u8]> =
            std::iter::once("MSET").chain(pairs.iter().map(|it| &**it)).map(str::as_bytes).collect();
        assert_eq!(wire.insist(&words), b"+OK\r\n");
    }
    save_everywhere(cluster);
}

fn save_everywhere(cluster: &Cluster) {
    let instance = cluster.checkpoint(1);
    for replica in REPLICAS {
        cluster.wait_for_info(replica, "checkpoint_instance", |own| own.parse().is_ok_and(|own: u64| own >= instance));
    }
}

/// Reads some of the fixed keys, and returns whether the replica has answered. Panics on a wrong answer.
fn read_from(wire: &mut Wire, first: usize) -> io::Result<bool> {
    let keys: Vec<String> = (first..first + KEYS_PER_REQUEST).map(key).collect();
    let words: Vec<&[u8]> = std::iter::once("MGET").chain(keys.iter().map(|it| &**it)).map(str::as_bytes).collect();
    wire.try_send(&request(&words))?;
    let reply = String::from_utf8_lossy(&wire.try_reply()?).into_owned();
    if crate::client::is_refused(&reply) {
        return Ok(false);
    }
    let values = (first..first + KEYS_PER_REQUEST).map(value).map(|value| format!("${}\r\n{value}\r\n", value.len()));
    let mut rest = reply.strip_prefix(&format!("*{KEYS_PER_REQUEST}\r\n")).unwrap_or(&reply);
    for (key, value) in keys.iter().zip(values) {
        rest = rest.strip_prefix(&value).unwrap_or_else(|| panic!("a wrong answer for {key}: {rest:.300}"));
    }
    Ok(true)
}

/// Reads all fixed keys, and returns whether the replica has answered for each. Panics on a wrong answer.
fn has_all_keys(cluster: &Cluster, replica: usize) -> bool {
    let Ok(mut wire) = Wire::try_connect(&cluster.addresses().client(replica)) else { return false };
    (0..KEYS).step_by(KEYS_PER_REQUEST).all(|first| read_from(&mut wire, first).unwrap_or(false))
}

/// Checks stale reads of the fixed keys at `address` while `action` runs.
fn with_stale_reads<T>(address: &str, action: impl FnOnce() -> T) -> T {
    let must_stop = AtomicBool::new(false);
    let read = || -> io::Result<()> {
        let mut wire = Wire::try_connect(address)?;
        wire.try_send(&request(&[b"READONLY"]))?;
        wire.try_reply()?;
        for first in (0..KEYS).step_by(KEYS_PER_REQUEST).cycle().take_while(|_| !must_stop.load(Ordering::Relaxed)) {
            read_from(&mut wire, first)?;
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let _stop = Stop(&must_stop);
        scope.spawn(|| {
            while read().is_err() && !must_stop.load(Ordering::Relaxed) {
                std::thread::sleep(Duration::from_millis(2));
            }
        });
        action()
    })
}

/// Sends a request on a new connection. Returns `None` if that fails.
fn try_call(cluster: &Cluster, replica: usize, words: &[&[u8]]) -> Option<String> {
    let mut wire = Wire::try_connect(&cluster.addresses().client(replica)).ok()?;
    wire.try_send(&request(words)).ok()?;
    String::from_utf8(wire.try_reply().ok()?).ok()
}

fn is_ready(cluster: &Cluster, replica: usize) -> bool {
    cluster.info(replica, "ready").as_deref() == Some("1")
}

/// Returns how many repairs of a kind a replica has begun, or `None` if it does not answer.
fn repairs(cluster: &Cluster, replica: usize, kind: &str) -> Option<u64> {
    let counts = cluster.info(replica, "repairs")?;
    counts.split(',').find_map(|count| count.strip_prefix(kind)?.strip_prefix('=')?.parse().ok())
}

/// Returns the files below `folder`, in order. Some may vanish meanwhile.
fn files(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut files: Vec<PathBuf> =
        entries.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect();
    files.sort();
    files
}

/// Restarts the damaged replicas when they exit.
struct Supervisor {
    damaged: Vec<usize>,
    restarts: usize,
}

impl Supervisor {
    /// The number of restarts after which it gives up.
    const MAX_RESTARTS: usize = 4;

    fn of(damaged: &[usize]) -> Supervisor {
        Supervisor { damaged: damaged.to_vec(), restarts: 0 }
    }

    /// Supervises until `is_done`. Returns `false` if a replica keeps exiting.
    fn try_until(&mut self, cluster: &mut Cluster, what: &str, mut is_done: impl FnMut(&Cluster) -> bool) -> bool {
        let began = Instant::now();
        loop {
            for replica in REPLICAS {
                if !cluster.server_mut(replica).is_alive() {
                    assert!(self.damaged.contains(&replica), "the intact replica {replica} has exited");
                    if self.restarts == Self::MAX_RESTARTS {
                        return false;
                    }
                    self.restarts += 1;
                    cluster.server_mut(replica).restart_without_waiting();
                }
            }
            if is_done(cluster) {
                return true;
            }
            assert!(began.elapsed() < PATIENCE, "timed out waiting for {what}");
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn until(&mut self, cluster: &mut Cluster, what: &str, is_done: impl FnMut(&Cluster) -> bool) {
        assert!(self.try_until(cluster, what, is_done), "a replica keeps exiting before {what}");
    }

    /// Supervises until all replicas are ready, and the damaged ones have no corrupt file. Files that nothing reads any
    /// more disappear only with later checkpoints.
    fn until_healed(&mut self, cluster: &mut Cluster) {
        let damaged = self.damaged.clone();
        let all_are_ready = |cluster: &Cluster| REPLICAS.into_iter().all(|replica| is_ready(cluster, replica));
        let is_clean = |cluster: &Cluster, replica: usize| {
            let verified = verify(cluster.server(replica).data());
            if !verified.is_clean {
                eprintln!("not yet: {}", verified.text.lines().last().unwrap_or_default());
                try_call(cluster, replica, &[b"INCR", b"checkpoints"]);
                try_call(cluster, replica, &[b"CHECKPOINT"]);
                std::thread::sleep(Duration::from_secs(1));
            }
            verified.is_clean
        };
        self.until(cluster, "the end of all repairs", |cluster| {
            all_are_ready(cluster)
                && damaged.iter().all(|replica| is_clean(cluster, *replica))
                && all_are_ready(cluster)
        });
    }
}

/// Replaces the data directory of a stopped replica with an empty one, as its last message must advise.
fn rebuild_by_hand(cluster: &mut Cluster, replica: usize) {
    let log = cluster.server(replica).log();
    let end = log.lines().rev().take(4).collect::<String>();
    assert!(end.contains("start this replica with an empty"), "{log}");
    fs::remove_dir_all(cluster.server(replica).data()).unwrap();
    cluster.restart(replica);
    wait_until("the rebuild", || is_ready(cluster, replica), String::new);
}
