//! `kill -9` of one or all replicas under load.

use crate::SMALL;
use crate::load::Load;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use skink_tests::cluster::{REPLICAS, others, wait_until};
use skink_tests::wire::{Wire, request};
use skink_tests::{Cluster, Watchdog, seed};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Clients per replica.
const CLIENTS: usize = 4;
/// Number of acknowledged writes that shows that a replica is making progress.
const SOME: u64 = 100;

#[test]
#[ignore = "slow: kills servers repeatedly"]
fn killing_one_replica_preserves_writes() {
    let test = "killing_one_replica_preserves_writes";
    let _watchdog = Watchdog::minutes(5, test);
    let mut cluster = Cluster::start(SMALL);
    let mut load = Load::new(&cluster, CLIENTS, seed(test));
    // The leader, a follower, the leader, a follower; then each in turn.
    for round in 0..7 {
        let victim = match round {
            0 | 2 => cluster.leader(),
            1 | 3 => cluster.follower(),
            _ => round - 3,
        };
        load.during(|progress| {
            progress.wait_for(&REPLICAS, SOME);
            cluster.kill9(victim);
            progress.wait_for(&others(victim), SOME);
            cluster.restart(victim);
            progress.wait_for(&REPLICAS, SOME);
        });
        load.check(&cluster);
    }
    cluster.finish();
}

#[test]
fn killing_all_replicas_preserves_writes() {
    let test = "killing_all_replicas_preserves_writes";
    let _watchdog = Watchdog::minutes(5, test);
    let mut cluster = Cluster::start(SMALL);
    let mut load = Load::new(&cluster, CLIENTS, seed(test));
    for _ in 0..3 {
        load.during(|progress| {
            progress.wait_for(&REPLICAS, SOME);
            cluster.kill9_all();
            cluster.restart_all();
            progress.wait_for(&REPLICAS, SOME);
        });
        load.check(&cluster);
    }
    cluster.finish();
}

/// Returns an incompressible value that spans many WAL blocks.
fn long_value(number: u64) -> Vec<u8> {
    let mut value = vec![0; 150 << 10];
    StdRng::seed_from_u64(number).fill_bytes(&mut value);
    value
}

#[test]
#[ignore = "slow: kills servers repeatedly"]
fn killing_all_during_large_writes_preserves_writes() {
    let _watchdog = Watchdog::minutes(5, "killing_all_during_large_writes_preserves_writes");
    let mut cluster = Cluster::start(SMALL);
    let acknowledged: [AtomicU64; 9] = Default::default();
    let write = |mut wire: Wire, key: u8, acknowledged: &AtomicU64| {
        for number in 1.. {
            let reply = wire.try_send(&request(&[b"SET", &[key], &long_value(number)])).and_then(|()| wire.try_reply());
            match reply {
                Ok(reply) if reply == b"+OK\r\n" => acknowledged.store(number, Ordering::Relaxed),
                _ => break,
            }
        }
    };
    std::thread::scope(|scope| {
        for (key, acknowledged) in (0..).zip(&acknowledged) {
            let wire = cluster.wire(REPLICAS[usize::from(key) % 3]);
            scope.spawn(move || write(wire, key, acknowledged));
        }
        let all = || acknowledged.iter().map(|count| count.load(Ordering::Relaxed)).sum::<u64>();
        wait_until("long writes", || all() >= SOME, || all().to_string());
        cluster.kill9_all();
    });
    cluster.restart_all();
    for replica in REPLICAS {
        let answer = || cluster.wire(replica).say("GET none");
        wait_until("an answer", || answer() == "$-1\\r\\n", answer);
        for (key, last) in (0..).zip(acknowledged.iter().map(|count| count.load(Ordering::Relaxed))) {
            let reply = cluster.wire(replica).call(&[b"GET", &[key]]);
            let is = |number| reply.ends_with(&[&long_value(number)[..], b"\r\n"].concat());
            assert!(last == 0 || is(last) || is(last + 1), "key {key} at replica {replica}, after {last} writes");
        }
    }
    cluster.finish();
}

#[test]
#[ignore = "slow: kills servers repeatedly"]
fn rolling_restart_preserves_writes() {
    let test = "rolling_restart_preserves_writes";
    let _watchdog = Watchdog::minutes(5, test);
    let mut cluster = Cluster::start(SMALL);
    let mut load = Load::new(&cluster, CLIENTS, seed(test));
    for replica in REPLICAS {
        load.during(|progress| {
            progress.wait_for(&REPLICAS, SOME);
            cluster.server_mut(replica).stop();
            progress.wait_for(&others(replica), SOME);
            cluster.restart(replica);
            progress.wait_for(&REPLICAS, SOME);
        });
        load.check(&cluster);
    }
    cluster.finish();
}

#[test]
#[ignore = "slow: kills servers repeatedly"]
fn kills_during_startup_preserve_writes() {
    let test = "kills_during_startup_preserve_writes";
    let _watchdog = Watchdog::minutes(5, test);
    let mut cluster = Cluster::start(SMALL);
    let mut load = Load::new(&cluster, CLIENTS, seed(test));
    for victim in REPLICAS {
        load.during(|progress| {
            progress.wait_for(&REPLICAS, SOME);
            cluster.kill9(victim);
            for ms in [1, 5, 10, 20, 40, 80, 160, 320] {
                cluster.server_mut(victim).kill9_while_starting(Duration::from_millis(ms));
            }
            progress.wait_for(&others(victim), SOME);
            cluster.restart(victim);
            progress.wait_for(&REPLICAS, SOME);
        });
        load.check(&cluster);
    }
    cluster.finish();
}
