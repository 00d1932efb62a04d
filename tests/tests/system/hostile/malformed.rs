//! Malformed requests, and valid requests that abuse the protocol.

use super::{attack, noise};
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use skink_tests::cluster::wait_until;
use skink_tests::wire::{is_disconnect, pipeline, request};
use skink_tests::{Server, Watchdog, Wire, seed};
use std::io::Write;

#[test]
fn garbage_gets_error_and_disconnect() {
    let test = "garbage_gets_error_and_disconnect";
    let _watchdog = Watchdog::minutes(5, test);
    let mut server = Server::start(&[]);
    attack(&mut server, |server| {
        let cases: &[&[u8]] = &[
            b"*1000000000\r\n",
            b"*9223372036854775807\r\n",
            b"*99999999999999999999\r\n",
            b"*1\r\n$99999999999\r\n",
            b"*1\r\n$-5\r\n",
            b"*2\r\n$3\r\nGET\r\n$1000000000\r\n",
            b"*2\r\n$3\r\nGET\r\n:5\r\n",
            b"*1\r\n$4\r\nPINGxx",
            b"*1\r\n*1\r\n*1\r\n*1\r\n",
            b"*x\r\n",
            b"*1\n$4\nPING\n",
            b"GET \"unbalanced\r\n",
            b"POST / HTTP/1.1\r\nHost: localhost\r\n\r\nSET k v\r\n",
            b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$17825793\r\n",
        ];
        for case in cases {
            let mut wire = server.wire();
            wire.send(case);
            let rest = wire.rest();
            assert!(rest.starts_with(b"-ERR Protocol error"), "{}: {}", case.escape_ascii(), rest.escape_ascii());
            assert_eq!(rest.iter().filter(|byte| **byte == b'\n').count(), 1, "{}", rest.escape_ascii());
        }
        // Replies to earlier requests precede the error.
        let mut wire = server.wire();
        wire.send(&[pipeline(&["SET a 1", "GET a", "INCR a"]), b"*1\r\n!".to_vec()].concat());
        assert!(wire.rest().starts_with(b"+OK\r\n$1\r\n1\r\n:2\r\n-ERR Protocol error"));
        // Empty requests are ignored.
        let mut wire = server.wire();
        wire.send(b"\r\n\r\n*0\r\n*-1\r\n   \r\nPING\r\n");
        assert_eq!(wire.reply(), b"+PONG\r\n");
    });
    let mut random = StdRng::seed_from_u64(seed(test));
    attack(&mut server, |server| {
        let valid = pipeline(&["SET k v", "GET k", "MULTI", "INCR n", "EXEC", "SCAN 0", "STATEMENT COUNT", "KEYS *"]);
        for _ in 0..300 {
            let mut bytes = valid.repeat(3);
            match random.random_range(0..3) {
                0 => random.fill_bytes(&mut bytes),
                1 => (0..random.random_range(1..9)).for_each(|_| {
                    let at = random.random_range(0..bytes.len());
                    bytes[at] = random.random();
                }),
                _ => bytes.truncate(random.random_range(0..bytes.len())),
            }
            let mut wire = server.wire();
            // The server may close the connection before everything is sent.
            if wire.try_send(&bytes).is_ok() {
                let _ = wire.stream().shutdown(std::net::Shutdown::Write);
                wire.rest();
            }
        }
    });
}

#[test]
#[ignore = "slow: takes several seconds"]
fn endless_requests_are_cut_off() {
    let _watchdog = Watchdog::minutes(5, "endless_requests_are_cut_off");
    let mut server = Server::start(&[]);
    let before = server.anonymous_memory();
    attack(&mut server, |server| {
        // The arguments must be long enough to exceed the request limit of 64 MiB before the array is complete.
        let argument = |len: usize| format!("${len}\r\n{}\r\n", "x".repeat(len));
        let endless = [
            ("", "x".to_string(), "-ERR Protocol error: too big inline request"),
            ("*1048576\r\n", argument(100), "-ERR Protocol error: too big request"),
            ("*1048576\r\n", argument(60_000), "-ERR Protocol error: too big request"),
        ];
        for (start, piece, error) in endless {
            let mut wire = server.wire();
            wire.send(start.as_bytes());
            let mut sender = wire.stream().try_clone().unwrap();
            let pieces = piece.repeat((64 << 10) / piece.len() + 1).into_bytes();
            std::thread::scope(|scope| {
                // The server may close the connection before everything is sent. The client never closes it.
                scope.spawn(move || (0..(96 << 20) / pieces.len()).try_for_each(|_| sender.write_all(&pieces)).is_ok());
                // The server sends the error before any reset, and Linux keeps received bytes readable after one.
                let reply = wire.words();
                assert!(reply.starts_with(error), "{reply:.200}");
                assert_eq!(wire.rest(), b"");
            });
            let memory = server.anonymous_memory();
            assert!(memory < before + (400 << 20), "{} MiB", memory >> 20);
            // The server discards further input for a while, and then closes its socket.
            let is_closed = || wire.stream().write_all(b"x").is_err_and(|error| is_disconnect(&error));
            wait_until("the server to stop reading", is_closed, || server.log());
        }
    });
}

#[test]
fn slow_client_blocks_no_others() {
    let _watchdog = Watchdog::minutes(5, "slow_client_blocks_no_others");
    let mut server = Server::start(&["--io-threads", "1"]);
    attack(&mut server, |server| {
        let mut wires: Vec<Wire> = (0..20).map(|_| server.wire()).collect();
        let bytes =
            [pipeline(&["SET slow v", "GET slow", "MULTI", "GET slow", "EXEC"]), b"GET slow\r\n".to_vec()].concat();
        for byte in bytes {
            wires.iter_mut().for_each(|wire| wire.send(&[byte]));
        }
        for mut wire in wires {
            wire.finish();
            let expected = "+OK\r\n$1\r\nv\r\n+OK\r\n+QUEUED\r\n*1\r\n$1\r\nv\r\n$1\r\nv\r\n";
            assert_eq!(String::from_utf8_lossy(&wire.rest()), expected);
        }
    });
}

#[test]
fn serves_thousand_connections() {
    let _watchdog = Watchdog::minutes(5, "serves_thousand_connections");
    let mut server = Server::start(&[]);
    let before = server.anonymous_memory();
    // Both sides need descriptors, so use fewer connections under a low limit.
    let count = match rustix::process::getrlimit(rustix::process::Resource::Nofile).current {
        Some(limit) => (limit.saturating_sub(200) / 2).min(1000),
        None => 1000,
    };
    attack(&mut server, |server| {
        let mut wires: Vec<Wire> = (0..count).map(|_| server.wire()).collect();
        for round in 0..3 {
            wires.iter_mut().for_each(|wire| wire.send(&pipeline(&["INCR n", "GET other"])));
            let mut numbers: Vec<u64> = wires
                .iter_mut()
                .map(|wire| {
                    let number = String::from_utf8(wire.reply()).unwrap();
                    wire.reply();
                    number.trim_start_matches(':').trim_end().parse().unwrap()
                })
                .collect();
            numbers.sort_unstable();
            assert!(numbers.into_iter().eq(round * count + 1..=(round + 1) * count));
        }
        let memory = server.anonymous_memory();
        assert!(memory < before + (100 << 20), "{} MiB", memory >> 20);
        // Half of the clients disconnect in the middle of a request, and the rest while idle.
        for wire in wires.iter_mut().step_by(2) {
            wire.send(b"*3\r\n$3\r\nSET\r\n$1\r\nh\r\n$100\r\nhalf");
        }
    });
    server.wait_for_info("connected_clients", |clients| clients < 5);
}

#[test]
fn huge_pipeline_is_answered_in_order() {
    let _watchdog = Watchdog::minutes(5, "huge_pipeline_is_answered_in_order");
    let mut server = Server::start(&[]);
    attack(&mut server, |server| {
        let mut wire = server.wire();
        let mut sender = wire.stream().try_clone().unwrap();
        std::thread::scope(|scope| {
            scope.spawn(move || {
                let pair = pipeline(&["INCR n", "GET n"]);
                sender.write_all(&pair.repeat(50_000)).unwrap();
            });
            for number in 1..=50_000 {
                let text = number.to_string();
                assert_eq!(wire.reply(), format!(":{text}\r\n").as_bytes());
                assert_eq!(wire.reply(), format!("${}\r\n{text}\r\n", text.len()).as_bytes());
            }
        });
    });
}

#[test]
fn pathological_statements_are_handled() {
    let _watchdog = Watchdog::minutes(5, "pathological_statements_are_handled");
    let mut server = Server::start(&[]);
    attack(&mut server, |server| {
        let mut wire = server.wire();
        let deep = [
            "BEGIN; ".repeat(60_000),
            "EXPLAIN ".repeat(500_000) + "READ 'k'",
            "(".repeat(1_000_000),
            "'".repeat(1_000_001),
            ";".repeat(1_000_000) + "x",
            "READ ".repeat(1_000_000),
            "READ WHERE ".to_string() + &"KEY LIKE '%' AND ".repeat(100_000),
            format!("COUNT WHERE {}a = 1", "a = 1 AND ".repeat(100_000)),
            format!("COUNT WHERE a = {}", "9".repeat(1_000_000)),
            "--".repeat(1_000_000) + "\nx",
            "/*".repeat(500_000),
            format!("UPSERT 'k{}' = 'v'", "%".repeat(40_000)),
            format!("INCREMENT 'k' BY {}", "9".repeat(1_000_000)),
            "COUNT;".repeat(70_000),
        ];
        for text in deep {
            let reply = wire.call(&[b"STATEMENT", text.as_bytes()]);
            let shown = &reply[..reply.len().min(200)];
            assert!(reply[0] == b'-' && reply.len() < 4096, "{}...: {}", &text[..30], shown.escape_ascii());
        }
        // Patterns that could cause exponential backtracking.
        wire.call(&[b"SET", &[b'a'; 4000], b"v"]);
        let stars = "a*".repeat(2000) + "b";
        assert_eq!(wire.call(&[b"KEYS", stars.as_bytes()]), b"*0\r\n");
        let text = format!("COUNT WHERE KEY LIKE '{}b'", "a%".repeat(2000));
        assert_eq!(wire.call(&[b"STATEMENT", text.as_bytes()]), b":0\r\n");
        assert_eq!(wire.call(&[b"KEYS", &[b'['; 100_000]]), b"*0\r\n");
        // The maximum number of statements.
        let text = "UPSERT 'k' = 'v';".repeat(65_536);
        let reply = wire.call(&[b"STATEMENT", text.as_bytes()]);
        assert!(reply.starts_with(b"*65536\r\n+OK\r\n") && reply.ends_with(b"+OK\r\n"));
        let text = format!("BEGIN; {} COMMIT", "INCREMENT 'n';".repeat(60_000));
        let reply = wire.call(&[b"STATEMENT", text.as_bytes()]);
        assert!(reply.starts_with(b"*60000\r\n:1\r\n") && reply.ends_with(b":60000\r\n"));
    });
}

#[test]
fn large_conditions_and_watches_cannot_overflow_wal() {
    let _watchdog = Watchdog::minutes(5, "large_conditions_and_watches_cannot_overflow_wal");
    let mut server = Server::start(&["--log-file-mb", "18"]);
    attack(&mut server, |server| {
        let value = noise(12 << 20, 5);
        let mut wire = server.wire();
        assert_eq!(wire.say("SET k v"), "+OK\\r\\n");
        for _ in 0..4 {
            wire.send(&request(&[b"UPDATE", b"k", b"w", b"IFVALUE", &value]));
            wire.send(&request(&[b"DELETE", b"k", b"IFVALUE", &value]));
        }
        for _ in 0..8 {
            assert!(wire.reply().starts_with(b"-CONDITIONFAILED"));
        }
        // The value and condition together exceed a WAL file. The server may reply with an error before all is sent.
        let _ = wire.try_send(&request(&[b"UPDATE", b"k", &value, b"IFVALUE", &value]));
        let reply = wire.try_reply();
        assert!(reply.as_ref().is_ok_and(|reply| reply.starts_with(b"-ERR ")), "{reply:?}");
        // Watch more key bytes than fit in a WAL file.
        let mut wire = server.wire();
        for number in 0..6000 {
            let key = [format!("{number}:").as_bytes(), &value[..4000]].concat();
            wire.send(&request(&[b"WATCH", &key]));
        }
        (0..6000).for_each(|_| assert_eq!(wire.reply(), b"+OK\r\n"));
        wire.send(&pipeline(&["MULTI", "SET k v", "EXEC", "PING"]));
        let replies: Vec<Vec<u8>> = (0..4).map(|_| wire.reply()).collect();
        assert!(replies[2].starts_with(b"-ERR "), "{}", replies[2].escape_ascii());
        // Many short keys, each of which has an entry in the header.
        let keys: Vec<Vec<u8>> = (0..65_000_u32).map(|number| number.to_be_bytes()[1..].to_vec()).collect();
        for _ in 0..5 {
            let words: Vec<&[u8]> = [b"DEL".as_slice()].into_iter().chain(keys.iter().map(Vec::as_slice)).collect();
            wire.send(&request(&words));
        }
        (0..5).for_each(|_| assert_eq!(wire.reply(), b":0\r\n"));
    });
    server.kill9();
    server.restart();
    server.assert_verifies();
}
