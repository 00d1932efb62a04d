//! Batching and group commit in a cluster, with one client and with many concurrent clients.

use crate::SMALL;
use skink_tests::cluster::{REPLICAS, wait_until};
use skink_tests::wire::request;
use skink_tests::{Cluster, Watchdog, Wire};

/// Concurrent clients per replica.
const CLIENTS: usize = 64;
/// Number of writes per client.
const ROUNDS: usize = 20;

/// Returns a replica's numbers of commands, batches and WAL writes since it started.
fn counts(cluster: &Cluster, replica: usize) -> [u64; 3] {
    let count = |field: &str| cluster.info(replica, field).unwrap().parse::<u64>().unwrap();
    ["ordered_commands", "ordered_batches", "log_writes"].map(count)
}

/// Waits until a replica has executed `commands` more commands, and returns the increase of its counts over `before`.
fn more(cluster: &Cluster, replica: usize, before: [u64; 3], commands: u64) -> [u64; 3] {
    let now = || {
        let after = counts(cluster, replica);
        [0, 1, 2].map(|number| after[number] - before[number])
    };
    let is_executed = || now()[0] >= commands;
    wait_until(&format!("{commands} commands at replica {replica}"), is_executed, || format!("{:?}", now()));
    now()
}

#[test]
fn only_concurrent_commands_are_batched() {
    let _watchdog = Watchdog::minutes(5, "only_concurrent_commands_are_batched");
    let cluster = Cluster::start(&[SMALL, &["--io-threads", "2"]].concat());
    for replica in REPLICAS {
        let before = REPLICAS.map(|replica| counts(&cluster, replica));
        let mut wire = cluster.wire(replica);
        for number in 0..50 {
            assert_eq!(wire.say(&format!("SET k {number}")), "+OK\\r\\n");
        }
        for other in REPLICAS {
            let [commands, batches, _] = more(&cluster, other, before[other - 1], 50);
            assert_eq!((commands, batches), (50, 50), "sent to {replica}, executed by {other}");
        }
    }
    for replica in REPLICAS {
        let mut wires: Vec<Wire> = (0..CLIENTS).map(|_| cluster.wire(replica)).collect();
        wires.iter_mut().for_each(|wire| assert_eq!(wire.say("PING"), "+PONG\\r\\n"));
        let before = REPLICAS.map(|replica| counts(&cluster, replica));
        for round in 0..ROUNDS {
            for (client, wire) in wires.iter_mut().enumerate() {
                wire.send(&request(&[b"SET", client.to_string().as_bytes(), round.to_string().as_bytes()]));
            }
            wires.iter_mut().for_each(|wire| assert_eq!(wire.reply(), b"+OK\r\n"));
        }
        let sent = (CLIENTS * ROUNDS) as u64;
        for other in REPLICAS {
            let [commands, batches, writes] = more(&cluster, other, before[other - 1], sent);
            eprintln!("sent to {replica}, executed by {other}: {commands} in {batches} batches, {writes} log writes");
            assert_eq!(commands, sent);
            assert!(batches * 3 <= commands, "sent to {replica}, executed by {other}: {batches} batches");
            assert!(writes * 3 <= commands, "sent to {replica}, executed by {other}: {writes} log writes");
        }
    }
    cluster.finish();
}
