//! Clients that ask a replica for much and read nothing: it holds little for them, also while it comes back, when it has to
//! execute reads where it tells that they may be. And clients that write more than is ordered.

use crate::SMALL;
use skink_tests::cluster::others;
use skink_tests::wire::{pipeline, request};
use skink_tests::{Cluster, Server, Watchdog, Wire};
use std::io::Write;
use std::net::Shutdown;
use std::time::Duration;

/// What one connection may cost at most, with all that it can make the server hold at the same time.
const MOST: u64 = 300 << 20;
/// Bytes of the long value.
const LONG: usize = 1 << 20;
/// Batches that a replica misses.
const MISSED: usize = 2500;

/// Sends from a thread, as much as the server takes, while the memory is looked at; nothing is read.
fn flood(server: &Server, bytes: &[u8]) {
    let before = server.anonymous_memory();
    let wire = server.wire();
    let mut sender = wire.stream().try_clone().unwrap();
    std::thread::scope(|scope| {
        // It ends when the connection is shut down.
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

/// A cluster whose replicas get what they missed from others, during which the state is ahead of what is executed in order.
fn cluster() -> Cluster {
    Cluster::start(&[SMALL, &["--recovery", "handoff"]].concat())
}

/// Replica `late` misses so much that it comes for some tenths of a second; at the end of it, the key `last` is written.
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
fn a_client_that_never_reads_costs_a_replica_little() {
    let _watchdog = Watchdog::minutes(5, "a_client_that_never_reads_costs_a_replica_little");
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
fn replies_that_there_is_no_room_for_come_later_and_in_order() {
    let _watchdog = Watchdog::minutes(5, "replies_that_there_is_no_room_for_come_later_and_in_order");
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
fn writes_that_nobody_orders_wait_in_their_sockets_and_are_executed_afterwards() {
    let _watchdog = Watchdog::minutes(5, "writes_that_nobody_orders_wait_in_their_sockets");
    let cluster = Cluster::start(&[SMALL, &["--request-timeout-ms", "240000"]].concat());
    let left = cluster.follower();
    let before = cluster.server(left).anonymous_memory();
    others(left).into_iter().for_each(|other| cluster.server(other).pause());
    let write = request(&[b"SET", b"long", &[b'.'; 100_000]]);
    let mut wires: Vec<(Wire, usize)> = (0..4).map(|_| (cluster.wire(left), 0)).collect();
    for (wire, sent) in &mut wires {
        // A replica that is only slow ends this early, which fails nothing.
        wire.stream().set_write_timeout(Some(Duration::from_millis(300))).unwrap();
        while let Ok(taken) = wire.stream().write(&write[*sent % write.len()..]) {
            *sent += taken;
            assert!((*sent as u64) < MOST / 4, "it takes whatever is sent");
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
fn stale_reads_whose_replies_had_no_room_need_no_majority_either() {
    let _watchdog = Watchdog::minutes(5, "stale_reads_whose_replies_had_no_room_need_no_majority_either");
    let mut cluster = Cluster::start(&[SMALL, &["--workers", "2", "--request-timeout-ms", "700"]].concat());
    let left = cluster.follower();
    let mut wire = cluster.wire(left);
    let long = write_long(&mut wire);
    assert_eq!(wire.say("CLIENT STALE-READS ON"), "+OK\\r\\n");
    others(left).into_iter().for_each(|other| cluster.kill9(other));
    // A refusal is waited for, so that the reads behind it wait, too.
    wire.send(&pipeline(&["CLIENT STALE-READS OFF", "GET long", "CLIENT STALE-READS ON"]));
    wire.send(&pipeline(&["MGET long none"]).repeat(300));
    assert_eq!([wire.reply()[0], wire.reply()[0], wire.reply()[0]], *b"+-+");
    // So that replies pile up. Where they don't, less is tested.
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
