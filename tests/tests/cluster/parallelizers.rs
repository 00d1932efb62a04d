//! Replicas with different parallelizers and worker counts reach the same state, and never expose part of an atomic
//! command.

use crate::SMALL;
use crate::load::Load;
use skink_tests::cluster::REPLICAS;
use skink_tests::wire::request;
use skink_tests::{Cluster, Watchdog, Wire, seed};
use std::io::{Read, Write};
use std::net::TcpStream;

/// Clients per replica.
const CLIENTS: usize = 4;
/// Number of acknowledged writes that shows that a replica is making progress.
const SOME: u64 = 100;
/// A value length that takes longer to write than waking a worker does.
const LONG: usize = 200_000;
/// Number of keys that are written atomically.
const TOGETHER: usize = 8;
/// Number of atomic writes per writer.
const ROUNDS: usize = 60;

fn options(more: &[&'static str]) -> Vec<&'static str> {
    SMALL.iter().chain(more).copied().collect()
}

/// Pipelines large writes to a few keys.
fn write_long_values(address: &str, round: usize) {
    let mut stream = TcpStream::connect(address).unwrap();
    let mut requests = Vec::new();
    for number in 0..32 {
        let key = format!("long/{}", number % 6);
        let value = vec![b'a' + (number % 26) as u8; LONG + round];
        write!(requests, "*3\r\n$3\r\nSET\r\n${}\r\n{key}\r\n${}\r\n", key.len(), value.len()).unwrap();
        requests.extend_from_slice(&value);
        requests.extend_from_slice(b"\r\n");
    }
    stream.write_all(&requests).unwrap();
    let mut replies = [0; 32 * 5];
    stream.read_exact(&mut replies).unwrap();
    assert_eq!(&replies[..], "+OK\r\n".repeat(32).as_bytes());
}

/// Repeatedly writes several keys atomically, and occasionally flushes all keys. Neither local nor ordered reads may
/// see a partial result.
fn write_and_read_together(mut wire: Wire, writer: usize) {
    let names: Vec<String> = (0..TOGETHER).map(|number| format!("together/{number}")).collect();
    let mget: Vec<&[u8]> = std::iter::once("MGET").chain(names.iter().map(String::as_str)).map(str::as_bytes).collect();
    for round in 0..ROUNDS {
        let value = format!("{writer}/{round}/{}", "v".repeat(5000));
        let mut mset: Vec<&[u8]> = vec![b"MSET"];
        names.iter().for_each(|name| mset.extend([name.as_bytes(), value.as_bytes()]));
        assert_eq!(wire.call(&mset), b"+OK\r\n");
        if round % 10 == writer {
            assert_eq!(wire.call(&[b"FLUSHALL"]), b"+OK\r\n");
        }
        assert_all_or_nothing(&wire.call(&mget));
        let together: [&[&[u8]]; 4] = [&[b"MULTI"], &mget, &[b"INCR", b"count"], &[b"EXEC"]];
        wire.send(&together.map(request).concat());
        let replies = together.map(|_| wire.reply());
        let values = replies[3].strip_prefix(b"*2\r\n").unwrap_or_else(|| panic!("{}", replies[3].escape_ascii()));
        let end = values.iter().rposition(|byte| *byte == b':').unwrap();
        assert_all_or_nothing(&values[..end]);
    }
}

/// Checks that the values of an MGET are all the same, or all missing.
fn assert_all_or_nothing(reply: &[u8]) {
    let values = reply.strip_prefix(format!("*{TOGETHER}\r\n").as_bytes());
    let values = values.unwrap_or_else(|| panic!("{}", reply.escape_ascii()));
    let len = values.len() / TOGETHER;
    let starts: Vec<String> = values.chunks(len).map(|value| value[..len.min(20)].escape_ascii().to_string()).collect();
    assert!(values.chunks(len).all(|value| *value == values[..len]), "{starts:?}");
}

fn run(test: &'static str, each: [&[&'static str]; 3], expected: [(&str, &str); 3], victim: usize) {
    let _watchdog = Watchdog::minutes(5, test);
    let each = each.map(options);
    let mut cluster = Cluster::start_each([&each[0], &each[1], &each[2]]);
    for replica in REPLICAS {
        let mut connection = cluster.server(replica).connect();
        let mut setting = |name: &str| -> (String, String) {
            redis::cmd("CONFIG").arg("GET").arg(name).query(&mut connection).unwrap()
        };
        let (parallelizer, workers) = expected[replica - 1];
        assert_eq!(setting("parallelizer").1, parallelizer, "replica {replica}");
        assert_eq!(setting("workers").1, workers, "replica {replica}");
    }
    std::thread::scope(|scope| {
        for replica in REPLICAS {
            let wire = cluster.wire(replica);
            scope.spawn(move || write_and_read_together(wire, replica));
        }
        for round in 0..3 {
            write_long_values(&cluster.addresses().client(1 + round), round);
        }
    });
    let mut load = Load::new(&cluster, CLIENTS, seed(test));
    load.during(|progress| {
        for round in 0..3 {
            write_long_values(&cluster.addresses().client(1 + round % 3), round);
        }
        progress.wait_for(&REPLICAS, SOME);
        cluster.kill9(victim);
        for round in 3..6 {
            write_long_values(&cluster.addresses().client(1 + victim % 3), round);
        }
        cluster.restart(victim);
        progress.wait_for(&REPLICAS, SOME);
    });
    load.check(&cluster);
    for replica in REPLICAS {
        // With one worker, the consensus thread executes the commands itself.
        let has_workers = !["0", "1"].contains(&expected[replica - 1].1);
        let parallel = cluster.info(replica, "parallel_batches").unwrap();
        assert_eq!(parallel != "0", has_workers, "{parallel} batches in parallel at replica {replica}");
    }
    cluster.finish();
}

#[test]
#[ignore = "slow: runs a long workload"]
fn different_parallelizers_give_equal_states() {
    let each: [&[&str]; 3] = [
        &["--parallelizer", "table", "--workers", "3"],
        &["--parallelizer", "bitmap", "--bitmap-bits", "3000", "--workers", "2"],
        &["--parallelizer", "graph", "--workers", "4"],
    ];
    let expected = [("table", "3"), ("bitmap", "2"), ("graph", "4")];
    run("different_parallelizers_give_equal_states", each, expected, 1);
}

#[test]
#[ignore = "slow: runs a long workload"]
fn different_worker_counts_give_equal_states() {
    let each: [&[&str]; 3] = [
        &["--parallelizer", "sequential", "--workers", "2"],
        &["--workers", "0"],
        &["--parallelizer", "table", "--workers", "1", "--recovery", "classic"],
    ];
    let expected = [("sequential", "2"), ("table", "0"), ("table", "1")];
    run("different_worker_counts_give_equal_states", each, expected, 3);
}

/// One client writes `first` and then `last`. A client that reads `last` and then `first` must not see `first` behind.
#[test]
fn parallel_execution_preserves_write_order() {
    let name = "parallel_execution_preserves_write_order";
    let _watchdog = Watchdog::minutes(5, name);
    let options = options(&["--workers", "4"]);
    let cluster = Cluster::start_each([&options, &options, &options]);
    let writes: u64 = 199;
    // Parses the number at the start of a value. A missing key or an error counts as 0.
    let number = |reply: &[u8]| -> u64 {
        let line = reply.split(|byte| *byte == b'\n').nth(1).unwrap_or_default();
        let text: Vec<u8> = line.iter().copied().take_while(u8::is_ascii_digit).collect();
        String::from_utf8(text).unwrap().parse().unwrap_or(0)
    };
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut wire = cluster.wire(1);
            for number in 1..=writes {
                let long = format!("{number} {}", "v".repeat(LONG));
                wire.send(&request(&[b"SET", b"first", long.as_bytes()]));
                wire.send(&request(&[b"SET", b"last", number.to_string().as_bytes()]));
                (0..2).for_each(|_| assert_eq!(wire.reply(), b"+OK\r\n"));
            }
        });
        scope.spawn(|| write_long_values(&cluster.addresses().client(2), 0));
        for stale in ["OFF", "ON"] {
            let mut wire = cluster.wire(3);
            scope.spawn(move || {
                assert_eq!(wire.call(&[b"CLIENT", b"STALE-READS", stale.as_bytes()]), b"+OK\r\n");
                // Read until the last write is visible, so that a reader that gets no values cannot pass.
                let mut newest = 0;
                while newest < writes {
                    let gets = [request(&[b"GET", b"last"]), request(&[b"GET", b"first"])].concat();
                    wire.send(&gets.repeat(5));
                    let seen: Vec<u64> = (0..10).map(|_| number(&wire.reply())).collect();
                    assert!(seen.chunks(2).all(<[u64]>::is_sorted), "stale reads {stale}: {seen:?}");
                    newest = seen[0];
                }
            });
        }
    });
    assert_ne!(cluster.info(3, "parallel_batches").unwrap(), "0", "workers execute");
    cluster.finish();
}
