//! The order of one connection's commands, as seen by that connection and by others.

use skink_tests::wire::{pipeline, request};
use skink_tests::{Server, Watchdog};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

#[test]
fn pipeline_executes_in_order() {
    let _watchdog = Watchdog::minutes(5, "pipeline_executes_in_order");
    let server = Server::start(&[]);
    let mut connection = server.connect();
    let mut pipe = redis::pipe();
    pipe.cmd("SET").arg("k").arg(1).cmd("GET").arg("k").cmd("SET").arg("k").arg(2).cmd("GET").arg("k");
    let replies: (String, i64, String, i64) = pipe.query(&mut connection).unwrap();
    assert_eq!(replies, ("OK".into(), 1, "OK".into(), 2));

    // Follow each write with a different kind of read, or with a request that bypasses the engine.
    let mut pipe = redis::pipe();
    let mut expected = Vec::new();
    for number in 0..3000_i64 {
        let key = format!("k{}", number % 7);
        pipe.cmd("SET").arg(&key).arg(number).ignore();
        match number % 5 {
            0 => pipe.cmd("GET").arg(&key),
            1 => pipe.cmd("INCRBY").arg(&key).arg(0),
            2 => pipe.cmd("ECHO").arg(number),
            3 => pipe.cmd("GETRANGE").arg(&key).arg(0).arg(-1),
            _ => pipe.cmd("GETEX").arg(&key).arg("EX").arg(1000),
        };
        expected.push(number);
    }
    let replies: Vec<i64> = pipe.query(&mut connection).unwrap();
    assert_eq!(replies, expected);
}

#[test]
fn scans_and_checkpoints_keep_pipeline_order() {
    let _watchdog = Watchdog::minutes(5, "scans_and_checkpoints_keep_pipeline_order");
    let server = Server::start(&[]);
    let mut wire = server.wire();
    let lines = [
        "SET a 1",
        "KEYS *",
        "SET b 1",
        "DBSIZE",
        "SCAN 0 COUNT 1000 MATCH b",
        "DEL a",
        "CHECKPOINT",
        "KEYS *",
        "FLUSHALL",
        "DBSIZE",
        "SET c 1",
        "STATEMENT COUNT",
        "WATCH c",
        "GET c",
        "WAIT 0 1",
        "PING",
    ];
    let expected = "+OK|*1,$1,a|+OK|:2|*2,$1,0,*1,$1,b|:1|+OK|*1,$1,b|+OK|:0|+OK|:1|+OK|$1,1|:0|+PONG";
    for _ in 0..5 {
        wire.send(&pipeline(&lines));
        let replies: Vec<String> =
            lines.iter().map(|_| String::from_utf8(wire.reply()).unwrap().trim_end().replace("\r\n", ",")).collect();
        assert_eq!(replies.join("|"), expected);
        wire.say("FLUSHALL");
    }
}

#[test]
fn protocol_switch_keeps_pipeline_order() {
    let _watchdog = Watchdog::minutes(5, "protocol_switch_keeps_pipeline_order");
    let server = Server::start(&[]);
    let mut wire = server.wire();
    for _ in 0..20 {
        wire.send(&pipeline(&["SET k v", "GETDEL none", "HELLO 3", "SET k w", "GETDEL none", "RESET", "GET none"]));
        let replies: Vec<Vec<u8>> = (0..7).map(|_| wire.reply()).collect();
        assert_eq!(replies[1], b"$-1\r\n", "asked in RESP2");
        assert_eq!(replies[2][0], b'%');
        assert_eq!(replies[4], b"_\r\n", "asked in RESP3");
        assert_eq!(replies[5], b"+RESET\r\n");
        assert_eq!(replies[6], b"$-1\r\n", "asked in RESP2 again");
    }
}

#[test]
fn half_closed_client_gets_its_replies() {
    let _watchdog = Watchdog::minutes(5, "half_closed_client_gets_its_replies");
    let server = Server::start(&[]);
    for round in 0..20 {
        let mut wire = server.wire();
        wire.send(&pipeline(&["SET k v", "GET k", "CHECKPOINT", "INCR n"]));
        wire.finish();
        let expected = format!("+OK\r\n$1\r\nv\r\n+OK\r\n:{}\r\n", round + 1);
        assert_eq!(String::from_utf8_lossy(&wire.rest()), expected);
    }
}

/// Together the replies exceed the I/O thread's budget, so each client's last requests wait until others free some.
#[test]
fn half_closed_clients_get_all_large_replies() {
    let _watchdog = Watchdog::minutes(5, "half_closed_clients_get_all_large_replies");
    const REQUESTS: usize = 40;
    let (server, value) = (Server::start(&["--io-threads", "1"]), vec![b'v'; 1 << 20]);
    assert_eq!(server.wire().call(&[b"SET", b"k", &value]), b"+OK\r\n");
    for _ in 0..3 {
        let mut wires: Vec<_> = (0..16).map(|_| server.wire()).collect();
        for wire in &mut wires {
            wire.send(&pipeline(&["GET k"; REQUESTS]));
            wire.finish();
        }
        std::thread::scope(|scope| {
            for mut wire in wires {
                let len = value.len();
                scope.spawn(move || (0..REQUESTS).for_each(|_| assert!(wire.reply().len() > len)));
            }
        });
    }
}

#[test]
fn multi_key_writes_are_atomic() {
    let _watchdog = Watchdog::minutes(5, "multi_key_writes_are_atomic");
    let server = Server::start(&["--io-threads", "2"]);
    server.wire().say("MSET a 0 b 0 c 0");
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut wire = server.wire();
            for number in 1..1500 {
                match number % 2 {
                    0 => assert_eq!(wire.say(&format!("MSET a {number} b {number} c {number}")), "+OK\\r\\n"),
                    _ => {
                        let (a, b, c) =
                            (format!("SET a {number}"), format!("SET b {number}"), format!("SET c {number}"));
                        wire.send(&pipeline(&["MULTI", &a, &b, &c, "EXEC"]));
                        (0..5).for_each(|_| drop(wire.reply()));
                    }
                }
            }
            is_over.store(true, Ordering::Relaxed);
        });
        scope.spawn(|| {
            let mut wire = server.wire();
            while !is_over.load(Ordering::Relaxed) {
                let together = wire.say("MGET a b c");
                let parts: BTreeSet<&str> =
                    together.split("\\r\\n").filter(|part| !part.starts_with(['$', '*'])).collect();
                // The set holds the trailing empty string and a single value.
                assert_eq!(parts.len(), 2, "{together}");
                wire.send(&pipeline(&["MULTI", "GET a", "GET b", "GET c", "EXEC"]));
                (0..4).for_each(|_| drop(wire.reply()));
                let together = wire.reply().escape_ascii().to_string();
                let parts: BTreeSet<&str> =
                    together.split("\\r\\n").filter(|part| !part.starts_with(['$', '*'])).collect();
                assert_eq!(parts.len(), 2, "{together}");
            }
        });
    });
}

#[test]
fn scan_finds_every_stable_key() {
    let _watchdog = Watchdog::minutes(5, "scan_finds_every_stable_key");
    let server = Server::start(&["--io-threads", "2", "--segments", "16"]);
    let stays: BTreeSet<Vec<u8>> = (0..3000).map(|number| format!("stays:{number}").into_bytes()).collect();
    let mut wire = server.wire();
    for key in &stays {
        wire.send(&request(&[b"SET", key, b"v"]));
    }
    stays.iter().for_each(|_| assert_eq!(wire.reply(), b"+OK\r\n"));
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let (server, is_over, stays) = (&server, &is_over, &stays);
        for writer in 0..2 {
            scope.spawn(move || {
                let mut wire = server.wire();
                let mut number = 0;
                while !is_over.load(Ordering::Relaxed) {
                    number += 1;
                    // Create and delete other keys, and overwrite the stable ones.
                    let lines = [
                        format!("SET goes:{writer}:{number} v"),
                        format!("DEL goes:{writer}:{}", number - 50),
                        format!("SET stays:{} w", number % 3000),
                    ];
                    wire.send(&pipeline(&lines.each_ref().map(String::as_str)));
                    (0..3).for_each(|_| drop(wire.reply()));
                }
            });
        }
        for count in ["7", "100", "5000"] {
            let mut connection = server.connect();
            let (mut cursor, mut seen) = ("0".to_string(), BTreeSet::new());
            loop {
                let mut scan = redis::cmd("SCAN");
                scan.arg(&cursor).arg("COUNT").arg(count);
                let (next, keys): (String, Vec<Vec<u8>>) = scan.query(&mut connection).unwrap();
                seen.extend(keys.into_iter().filter(|key| key.starts_with(b"stays")));
                cursor = next;
                if cursor == "0" {
                    break;
                }
            }
            assert!(seen == *stays, "{} of {} keys with COUNT {count}", seen.len(), stays.len());
        }
        is_over.store(true, Ordering::Relaxed);
    });
}

/// Several workers execute one pipeline. A client that sees its last command must also see the earlier ones.
#[test]
fn parallel_execution_keeps_pipeline_order() {
    let _watchdog = Watchdog::minutes(5, "parallel_execution_keeps_pipeline_order");
    let server = Server::start(&["--io-threads", "2", "--workers", "2"]);
    server.wire().say("MSET first 0 last 0");
    let is_over = AtomicBool::new(false);
    let ask = |requests: &[&str]| {
        let mut wire = server.wire();
        while !is_over.load(Ordering::Relaxed) {
            let mut numbers = Vec::new();
            for request in requests {
                wire.send(&pipeline(&request.split(';').collect::<Vec<_>>()));
                for _ in request.split(';') {
                    let reply = String::from_utf8(wire.reply()).unwrap();
                    numbers.extend(reply.lines().filter_map(|line| line.parse::<u64>().ok()));
                }
            }
            assert!(numbers.is_sorted(), "{requests:?}: {numbers:?}");
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut wire = server.wire();
            for number in 1..600 {
                let others = |name: char| (0..100).map(move |other| format!("SET {name}{other} {}", "v".repeat(100)));
                let mut lines: Vec<String> = others('f').collect();
                lines.push(format!("SET first {number}"));
                lines.extend(others('g'));
                lines.push(format!("SET last {number}"));
                wire.send(&pipeline(&lines.iter().map(String::as_str).collect::<Vec<_>>()));
                lines.iter().for_each(|_| assert_eq!(wire.reply(), b"+OK\r\n"));
            }
            is_over.store(true, Ordering::Relaxed);
        });
        scope.spawn(|| ask(&["MGET last first"]));
        scope.spawn(|| ask(&["GET last;GET first"]));
        scope.spawn(|| ask(&["GET last", "GET first"]));
    });
    assert!(server.info("parallel_batches") > 0, "workers execute");
}
