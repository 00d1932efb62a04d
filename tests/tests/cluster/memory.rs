//! Bounded memory for clients that request much and read nothing, even during recovery, when the replica must execute
//! each read as soon as it is allowed. Also covers clients that write faster than the cluster orders.

use crate::SMALL;
use skink_tests::cluster::others;
use skink_tests::wire::{pipeline, request};
use skink_tests::{Cluster, Server, Watchdog, Wire};
use std::io::Write;
use std::net::Shutdown;
use std::time::Duration;

/// Upper bound on the server memory that one connection can pin, in bytes.
const MOST: u64 = 300 << 20;
/// Length of the large value, in bytes.
const LONG: usize = 1 << 20;
/// Number of batches that a replica misses.
const MISSED: usize = 2500;

/// Sends `bytes` from a thread without reading any reply, and checks that the server's memory stays bounded.
fn flood(server: &Server, bytes: &[u8]) {
    let before = server.anonymous_memory();
    let wire = server.wire();
    let mut sender = wire.stream().try_clone().unwrap();
    std::thread::scope(|scope| {
        // The thread ends when the connection is shut down.
        scope.spawn(move || drop(sender.write_all(bytes)));
        let mut most = before;
        for _ in 0..100 {
            most = most.max(server.anonymous_memory());
            if most >= before + MOST {
                break;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        wire.stream().shutdown(Shutdown::Both).unwrap();
        assert!(most < before + MOST, "{} MiB more than {}", (most - before) >> 20, before >> 20);
    });
}

/// Starts a cluster that recovers by hand-off, during which the state is ahead of in-order execution.
fn cluster() -> Cluster {
    Cluster::start(&[SMALL, &["--recovery", "handoff"]].concat())
}

/// Restarts replica `late` after it has missed enough to recover for a few hundred ms. The last missed write sets
/// `last`.
fn miss(cluster: &mut Cluster, late: usize) {
    cluster.kill9(late);
    let mut wire = cluster.wire(others(late)[0]);
    let mut value = [b'.'; 20_000];
    for number in 0..MISSED {
        let text = number.to_string();
        value[..text.len()].copy_from_slice(text.as_bytes());
        assert_eq!(wire.call(&[b"SET", format!("old/{number}").as_bytes(), &value]), b"+OK\r\n");
    }
    assert_eq!(wire.say("SET last v"), "+OK\\r\\n");
    cluster.restart(late);
}

fn write_long(wire: &mut Wire) -> Vec<u8> {
    let value: Vec<u8> = (0..LONG).map(|at| (at % 251) as u8).collect();
    assert_eq!(wire.call(&[b"SET", b"long", &value]), b"+OK\r\n");
    [format!("${LONG}\r\n").as_bytes(), &value, b"\r\n"].concat()
}

#[test]
#[ignore = "slow: takes several seconds"]
fn non_reading_client_uses_bounded_memory() {
    let _watchdog = Watchdog::minutes(5, "non_reading_client_uses_bounded_memory");
    let mut cluster = cluster();
    write_long(&mut cluster.wire(1));
    let late = cluster.follower();
    flood(cluster.server(late), &pipeline(&["GET long"]).repeat(4000));
    flood(cluster.server(late), &pipeline(&["MGET long long", "GET long"]).repeat(2000));
    let ahead = pipeline(&["GET last"]);
    miss(&mut cluster, late);
    flood(cluster.server(late), &[ahead.clone(), pipeline(&["GET long"]).repeat(4000)].concat());
    eprintln!("{:?} reads were early", cluster.info(late, "early_reads"));
    miss(&mut cluster, late);
    flood(cluster.server(late), &[ahead, pipeline(&["MGET long long"]).repeat(2000)].concat());
    assert!(cluster.server_mut(late).is_alive());
    cluster.finish();
}

#[test]
#[ignore = "slow: takes several seconds"]
fn deferred_replies_arrive_in_order() {
    let _watchdog = Watchdog::minutes(5, "deferred_replies_arrive_in_order");
    let mut cluster = cluster();
    let long = write_long(&mut cluster.wire(1));
    let late = cluster.follower();
    miss(&mut cluster, late);
    let mut wires = [cluster.wire(late), cluster.wire(late)];
    for wire in &mut wires {
        wire.send(&pipeline(&["GET last"]));
        for number in 0..50 {
            wire.send(&pipeline(&["GET long", &format!("STRLEN old/{number}"), "MGET last long"]));
        }
    }
    for wire in &mut wires {
        assert_eq!(wire.reply(), b"$1\r\nv\r\n");
        for number in 0..50 {
            assert!(wire.reply() == long, "{number}");
            assert_eq!(wire.reply(), b":20000\r\n");
            assert!(wire.reply() == [b"*2\r\n$1\r\nv\r\n", &long[..]].concat(), "{number}");
        }
    }
    eprintln!("{:?} reads were early", cluster.info(late, "early_reads"));
    cluster.finish();
}

#[test]
#[ignore = "slow: takes several seconds"]
fn unordered_writes_apply_backpressure() {
    let _watchdog = Watchdog::minutes(5, "unordered_writes_apply_backpressure");
    let cluster = Cluster::start(&[SMALL, &["--request-timeout-ms", "240000"]].concat());
    let left = cluster.follower();
    let before = cluster.server(left).anonymous_memory();
    others(left).into_iter().for_each(|other| cluster.server(other).pause());
    let write = request(&[b"SET", b"long", &[b'.'; 100_000]]);
    let mut wires: Vec<(Wire, usize)> = (0..4).map(|_| (cluster.wire(left), 0)).collect();
    for (wire, sent) in &mut wires {
        // A merely slow replica ends this loop early, which is harmless.
        wire.stream().set_write_timeout(Some(Duration::from_millis(300))).unwrap();
        while let Ok(taken) = wire.stream().write(&write[*sent % write.len()..]) {
            *sent += taken;
            assert!((*sent as u64) < MOST / 4, "the replica applies no backpressure");
        }
    }
    assert!(cluster.server(left).anonymous_memory() < before + MOST);
    others(left).into_iter().for_each(|other| cluster.server(other).resume());
    for (wire, sent) in &mut wires {
        wire.stream().set_write_timeout(None).unwrap();
        wire.send(&write[*sent % write.len()..]);
        (0..=*sent / write.len()).for_each(|_| assert_eq!(wire.reply(), b"+OK\r\n"));
    }
    cluster.finish();
}

#[test]
fn deferred_stale_reads_need_no_quorum() {
    let _watchdog = Watchdog::minutes(5, "deferred_stale_reads_need_no_quorum");
    let mut cluster = Cluster::start(&[SMALL, &["--workers", "2", "--request-timeout-ms", "700"]].concat());
    let left = cluster.follower();
    let mut wire = cluster.wire(left);
    let long = write_long(&mut wire);
    assert_eq!(wire.say("CLIENT STALE-READS ON"), "+OK\\r\\n");
    others(left).into_iter().for_each(|other| cluster.kill9(other));
    // The first read waits until it is refused, so the stale reads queue behind it.
    wire.send(&pipeline(&["CLIENT STALE-READS OFF", "GET long", "CLIENT STALE-READS ON"]));
    wire.send(&pipeline(&["MGET long none"]).repeat(300));
    assert_eq!([wire.reply()[0], wire.reply()[0], wire.reply()[0]], *b"+-+");
    // Let the replies pile up. If they do not, the test is weaker but still passes.
    std::thread::sleep(Duration::from_millis(500));
    for number in 0..300 {
        let reply = wire.reply();
        assert!(
            reply == [b"*2\r\n", &long[..], b"$-1\r\n"].concat(),
            "{number}: {}",
            reply[..reply.len().min(100)].escape_ascii()
        );
    }
    others(left).into_iter().for_each(|other| cluster.restart(other));
    cluster.finish();
}
