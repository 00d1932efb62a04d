//! Polls a replica for the progress of its recovery.

use super::{ClusterError, LIMIT};
use crate::resp::{Client, Reply};
use std::io;
use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

/// Polling interval.
const LOOK: Duration = Duration::from_millis(25);

/// One sample of the progress.
#[derive(Debug, Clone, Copy)]
pub struct Step {
    /// The time since the replica's process started.
    pub at: Duration,
    /// The share of the old commands that are neither executed nor handed off.
    pub old_left: f64,
    /// Number of new commands that the replica has executed, from all replicas' clients.
    pub new_commands: u64,
}

/// The course of a recovery, with times from `SHOW RECOVERY`. Steps that did not occur are zero.
pub(super) struct Course {
    pub steps: Vec<Step>,
    pub handed_bytes: u64,
    pub download: Duration,
    pub installation: Duration,
    pub last_old: Duration,
    pub up_to_date: Duration,
    /// When the state was also seen to be on the replica's disk. A handed-off state is not in the WAL.
    pub saved: Duration,
}

/// Polls the replica until it is up to date and has saved its state, and then for `more`.
pub(super) fn follow(address: SocketAddr, begin: Instant, more: Duration) -> Result<Course, ClusterError> {
    let mut client = Client::connect(address, LIMIT)?;
    let mut steps = vec![Step { at: begin.elapsed(), old_left: 1.0, new_commands: 0 }];
    let (mut course, mut saved) = (None, None);
    while begin.elapsed() < LIMIT {
        thread::sleep(LOOK);
        let Ok(Reply::Bulk(text)) = client.request(&[b"INFO", b"recovery"]) else {
            // A replica with an empty disk is still discovering its cluster.
            client = Client::connect(address, LIMIT)?;
            continue;
        };
        let text = String::from_utf8_lossy(text);
        let field = |name: &str| {
            text.lines().find_map(|line| line.strip_prefix("recovery_")?.strip_prefix(name)?.strip_prefix(':'))
        };
        let number = |name: &str| field(name).and_then(|value| value.trim().parse::<u64>().ok());
        let count = |name| number(name).unwrap_or(0);
        let time = |name| Duration::from_millis(count(name));
        // The replica does not know what it missed until it knows the leader.
        if field("state").is_some_and(|state| state.trim() != "connecting") {
            let old_left = count("left_batches") as f64 / count("old_batches").max(1) as f64;
            let old_left = if course.is_some() { 0.0 } else { old_left };
            steps.push(Step { at: begin.elapsed(), old_left, new_commands: count("new_commands") });
        }
        // Keep the first report: a replica that falls behind again reports that recovery instead.
        if let Some(up_to_date) = number("up_to_date_ms").map(Duration::from_millis) {
            course.get_or_insert_with(|| Course {
                steps: Vec::new(),
                handed_bytes: count("handoff_bytes"),
                download: time("download_ms"),
                installation: time("installation_ms"),
                last_old: time("last_old_ms"),
                up_to_date,
                saved: up_to_date,
            });
        }
        if course.is_some() && saved.is_none() && has_saved(&mut client)? {
            saved = Some(begin.elapsed());
        }
        if let Some(saved) = saved
            && let Some(course) = course.take_if(|course| begin.elapsed() >= course.up_to_date + more)
        {
            return Ok(Course { steps, saved, ..course });
        }
    }
    Err(io::Error::from(io::ErrorKind::TimedOut).into())
}

fn has_saved(client: &mut Client) -> Result<bool, ClusterError> {
    let serves = |text: &[u8]| String::from_utf8_lossy(text).lines().any(|line| line == "replica_state:serving");
    Ok(matches!(client.request(&[b"INFO", b"replication"])?, Reply::Bulk(text) if serves(text)))
}
