//! Requests that are too large for the disks or the memory harm neither a replica nor another client.

mod disk;
mod generator;
mod large_reads;
mod limited_memory;
mod reclaiming;

use skink_tests::cluster::{REPLICAS, wait_until};
use skink_tests::wire::pipeline;
use skink_tests::{Cluster, Wire};

/// Sets `ARGV[1]` keys to values of `ARGV[2]` bytes.
const FILL: &str = "
    local value = ('v'):rep(ARGV[2])
    for i = 1, tonumber(ARGV[1]) do redis.call('SET', 'key' .. i, value) end
    return 1";

/// Returns the start of a reply as text.
fn start_of(reply: &[u8]) -> String {
    String::from_utf8_lossy(&reply[..reply.len().min(300)]).trim_end().to_string()
}

/// Runs [`FILL`], and returns its reply.
fn fill(wire: &mut Wire, keys: usize, len: usize) -> String {
    start_of(&wire.insist(&[b"EVAL", FILL.as_bytes(), b"0", keys.to_string().as_bytes(), len.to_string().as_bytes()]))
}

/// Sends short commands in one write, and returns the start of each reply.
fn send_all(wire: &mut Wire, commands: impl IntoIterator<Item = String>) -> Vec<String> {
    let commands = Vec::from_iter(commands);
    wire.send(&pipeline(&Vec::from_iter(commands.iter().map(String::as_str))));
    commands.iter().map(|_| start_of(&wire.reply())).collect()
}

/// Runs commands in a transaction, and returns the start of its result.
fn transaction(wire: &mut Wire, commands: impl IntoIterator<Item = String>) -> String {
    send_all(wire, ["MULTI".to_string()].into_iter().chain(commands).chain(["EXEC".to_string()])).pop().unwrap()
}

#[track_caller]
fn assert_starts(reply: &str, expected: &str) {
    assert!(reply.starts_with(expected), "{reply}");
}

/// Repeats a request until its reply begins with `expected`.
fn retry(cluster: &Cluster, replica: usize, request: &str, expected: &str) {
    let reply = || cluster.wire(replica).say(request);
    wait_until(request, || reply().starts_with(expected), reply);
}

/// Checks that every replica has executed the log, and that `FLUSHALL` lets each accept a string of `len` bytes.
fn assert_flush_restores_service(cluster: &Cluster, len: usize) {
    REPLICAS.into_iter().for_each(|replica| retry(cluster, replica, "DBSIZE", ":"));
    retry(cluster, 1, "FLUSHALL", "+OK");
    for replica in REPLICAS {
        retry(cluster, replica, &format!("SETRANGE after{replica} {} x", len - 1), &format!(":{len}"));
    }
}
