//! Bounds on the memory that demanding clients can make the server use.

use super::{attack, noise};
use skink_tests::wire::{pipeline, request};
use skink_tests::{Server, Watchdog, Wire};
use std::time::Duration;

/// Upper bound on the server memory that one connection can pin, in bytes.
const MOST: u64 = 300 << 20;

/// Sends `bytes` from a thread without reading any reply, and checks that the server's memory stays bounded.
fn flood(server: &Server, bytes: &[u8]) {
    let before = server.anonymous_memory();
    let wire = server.wire();
    let mut sender = wire.stream().try_clone().unwrap();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            use std::io::Write;
            // The thread ends when the connection is shut down.
            let _ = sender.write_all(bytes);
        });
        for _ in 0..60 {
            let memory = server.anonymous_memory();
            if memory >= before + MOST {
                let _ = wire.stream().shutdown(std::net::Shutdown::Both);
            }
            assert!(memory < before + MOST, "{} MiB more than {}", (memory - before) >> 20, before >> 20);
            std::thread::sleep(Duration::from_millis(20));
        }
        wire.stream().shutdown(std::net::Shutdown::Both).unwrap();
    });
}

#[test]
#[ignore = "slow: takes several seconds"]
fn non_reading_client_uses_bounded_memory() {
    let _watchdog = Watchdog::minutes(5, "non_reading_client_uses_bounded_memory");
    let mut server = Server::start(&[]);
    let value = noise(1 << 20, 9);
    assert_eq!(server.wire().call(&[b"SET", b"big", &value]), b"+OK\r\n");
    attack(&mut server, |server| {
        // Cover reads that are answered immediately, and reads after a write, which are answered together.
        flood(server, &pipeline(&["GET big"]).repeat(4000));
        flood(server, &[pipeline(&["SET k v"]), pipeline(&["GET big"]).repeat(4000)].concat());
        flood(server, &pipeline(&["SET k v", "GET big"]).repeat(2000));
        flood(server, &pipeline(&["SET big2 v GET", "GETEX big EX 1000"]).repeat(2000));
        flood(server, &pipeline(&["PING"]).repeat(1_000_000));
        flood(server, &request(&[b"ECHO", &value]).repeat(100));
        flood(server, &[pipeline(&["SET k v"]), request(&[b"ECHO", &value]).repeat(200)].concat());
        flood(server, &pipeline(&["COMMAND DOCS"]).repeat(20_000));
        flood(server, &pipeline(&["INCR n"]).repeat(300_000));
    });
}

/// Many client libraries do this. Both the requests and the replies exceed the socket buffers.
#[test]
fn whole_pipeline_can_be_sent_before_reading() {
    const COUNT: usize = 600_000;
    let _watchdog = Watchdog::minutes(5, "whole_pipeline_can_be_sent_before_reading");
    let server = Server::start(&[]);
    let mut wire = server.wire();
    let value = noise(100, 9);
    assert_eq!(wire.call(&[b"SET", b"key", &value]), b"+OK\r\n");
    wire.send(&pipeline(&["GET key"]).repeat(COUNT));
    let expected = [b"$100\r\n", &value[..], b"\r\n"].concat();
    for _ in 0..COUNT {
        assert_eq!(wire.reply(), expected);
    }
}

/// Immediate replies queue behind a write, followed by a request that waits for both.
#[test]
fn queued_large_replies_drain_while_request_waits() {
    let _watchdog = Watchdog::minutes(5, "queued_large_replies_drain_while_request_waits");
    let server = Server::start(&[]);
    let mut wire = server.wire();
    let value = noise(1 << 20, 9);
    assert_eq!(wire.call(&[b"SET", b"long", &value]), b"+OK\r\n");
    let echo = request(&[b"ECHO", &value[..700_000]]);
    let parts = [pipeline(&["GET long"]).repeat(20), pipeline(&["SET k v"]), echo.repeat(3), pipeline(&["SCAN 0"])];
    wire.send(&[parts.concat(), pipeline(&["GET k"]).repeat(1_000_000)].concat());
    (0..20).for_each(|_| assert_eq!(wire.reply().len(), value.len() + 12));
    assert_eq!(wire.reply(), b"+OK\r\n");
    (0..3).for_each(|_| assert_eq!(wire.reply().len(), 700_000 + 11));
    assert!(wire.reply().starts_with(b"*2\r\n"));
    (0..1_000_000).for_each(|_| assert_eq!(wire.reply(), b"$1\r\nv\r\n"));
}

#[test]
#[ignore = "slow: takes several seconds"]
fn unfinished_large_requests_use_bounded_memory() {
    let _watchdog = Watchdog::minutes(5, "unfinished_large_requests_use_bounded_memory");
    never_end(&[b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$16000000\r\n".as_slice(), &noise(14 << 20, 9)].concat());
    // The same with many arguments that are individually small.
    let value = noise(30_000, 9);
    let many = request(&[vec![b"MSET".as_slice()], vec![&value[..]; 500]].concat());
    never_end(&many[..many.len() - 10]);
}

fn never_end(part: &[u8]) {
    let mut server = Server::start(&["--io-threads", "1"]);
    attack(&mut server, |server| {
        let before = server.anonymous_memory();
        let mut refused = 0;
        let mut wires = Vec::new();
        for _ in 0..40 {
            let mut wire = server.wire();
            // The server may have closed the connection already.
            let _ = wire.try_send(part);
            wires.push(wire);
            assert_eq!(server.wire().say("SET small v"), "+OK\\r\\n");
        }
        for wire in &mut wires {
            wire.set_patience(Duration::from_millis(100));
            refused += usize::from(wire.try_reply().is_ok_and(|reply| reply.starts_with(b"-ERR out of request")));
        }
        let taken = server.anonymous_memory().saturating_sub(before);
        assert!(taken < 2 * MOST, "{} MiB", taken >> 20);
        assert!(refused > 10, "{refused} of 40 are refused");
    });
}

#[test]
fn large_request_is_freed_despite_partial_successor() {
    let _watchdog = Watchdog::minutes(5, "large_request_is_freed_despite_partial_successor");
    let server = Server::start(&["--io-threads", "1"]);
    let long = [request(&[b"INCRBY", b"k", &noise(15 << 20, 9)]), b"*2\r\n$3\r\nGET\r\n".to_vec()].concat();
    let before = server.anonymous_memory();
    let mut wires: Vec<Wire> = (0..40).map(|_| server.wire()).collect();
    for wire in &mut wires {
        wire.send(&long);
        assert!(wire.reply().starts_with(b"-ERR"));
    }
    let taken = server.anonymous_memory().saturating_sub(before);
    assert!(taken < MOST / 2, "{} MiB", taken >> 20);
    for wire in &mut wires {
        wire.send(b"$1\r\nk\r\n");
        assert_eq!(wire.reply(), b"$-1\r\n");
    }
}

#[test]
fn maximum_value_may_exceed_shared_request_budget() {
    let _watchdog = Watchdog::minutes(5, "maximum_value_may_exceed_shared_request_budget");
    let server = Server::start(&["--max-value-mb", "270", "--log-file-mb", "300"]);
    // An error from the command itself shows that the whole request was received.
    assert!(server.wire().call(&[b"SELECT", &vec![b'x'; 265 << 20]]).starts_with(b"-ERR value is not an integer"));
}

#[test]
fn concurrent_range_reads_use_bounded_threads() {
    let _watchdog = Watchdog::minutes(5, "concurrent_range_reads_use_bounded_threads");
    let server = Server::start(&[]);
    let mut wire = server.wire();
    wire.send(&(0..20_000).flat_map(|number| pipeline(&[&format!("SET key:{number} v")])).collect::<Vec<u8>>());
    (0..20_000).for_each(|_| assert_eq!(wire.reply(), b"+OK\r\n"));
    let threads = || std::fs::read_dir(format!("/proc/{}/task", server.pid())).unwrap().count();
    let before = threads();
    let mut wires: Vec<Wire> = (0..100).map(|_| server.wire()).collect();
    wires.iter_mut().for_each(|wire| wire.send(&pipeline(&["KEYS *19999"])));
    wires.iter_mut().for_each(|wire| assert_eq!(wire.reply(), b"*1\r\n$9\r\nkey:19999\r\n"));
    // Reader threads linger for a few seconds, so they can still be counted.
    assert!(threads() < before + 40, "{} threads, {before} before", threads());
}

#[test]
#[ignore = "needs root and a memory cgroup"]
fn oversized_reply_uses_bounded_memory() {
    let _watchdog = Watchdog::minutes(5, "oversized_reply_uses_bounded_memory");
    let mut server = Server::start_with_memory(512, &[]);
    let value = noise(1 << 20, 9);
    assert_eq!(server.wire().call(&[b"SET", b"big", &value]), b"+OK\r\n");
    attack(&mut server, |server| {
        let many: Vec<&[u8]> = [b"MGET".as_slice()].into_iter().chain((0..2000).map(|_| b"big".as_slice())).collect();
        flood(server, &request(&many));
        flood(server, &[pipeline(&["SET k v"]), request(&many)].concat());
        let reads = pipeline(&["GET big"]).repeat(2000);
        flood(server, &[pipeline(&["MULTI"]), reads.clone(), pipeline(&["EXEC"])].concat());
        flood(server, &[pipeline(&["MULTI", "SET k v"]), reads, pipeline(&["EXEC"])].concat());
        let text = format!("BEGIN; {} COMMIT", "READ 'big';".repeat(2000));
        flood(server, &request(&[b"STATEMENT", text.as_bytes()]));
        let text = "READ 'big';".repeat(2000);
        flood(server, &request(&[b"STATEMENT", text.as_bytes()]));
    });
}

#[test]
#[ignore = "slow: takes several seconds"]
fn unexecuted_transaction_uses_bounded_memory() {
    let _watchdog = Watchdog::minutes(5, "unexecuted_transaction_uses_bounded_memory");
    let mut server = Server::start(&[]);
    let value = noise(15 << 20, 9);
    attack(&mut server, |server| {
        let before = server.anonymous_memory();
        let long = request(&[b"ECHO", &value]);
        let mut spoiled = server.wire();
        spoiled.send(&pipeline(&["MULTI", "NONSENSE"]));
        // Interleave short commands with long ones: each could pin the buffer that a long one was read into.
        for _ in 0..40 {
            spoiled.send(&[pipeline(&["SET k v"]), long.clone()].concat());
        }
        (0..82).for_each(|_| drop(spoiled.reply()));
        let memory = server.anonymous_memory();
        assert!(memory < before + MOST, "{} MiB more than {}", (memory - before) >> 20, before >> 20);
        let mut watching = server.wire();
        for number in 0..40 {
            watching.send(&[pipeline(&[&format!("WATCH {number}")]), long.clone()].concat());
            (0..2).for_each(|_| drop(watching.reply()));
        }
        let memory = server.anonymous_memory();
        assert!(memory < before + MOST, "{} MiB more than {}", (memory - before) >> 20, before >> 20);
        let mut queued = server.wire();
        queued.send(&pipeline(&["MULTI"]));
        for _ in 0..40 {
            // As in Redis, WATCH inside MULTI does not abort the transaction.
            queued.send(&[pipeline(&["SET k v"]), request(&[b"WATCH", &value])].concat());
        }
        (0..81).for_each(|_| drop(queued.reply()));
        let memory = server.anonymous_memory();
        assert!(memory < before + MOST, "{} MiB more than {}", (memory - before) >> 20, before >> 20);
    });
}

/// Each transaction is within the per-connection limit.
#[test]
fn many_unexecuted_transactions_use_bounded_memory() {
    let _watchdog = Watchdog::minutes(5, "many_unexecuted_transactions_use_bounded_memory");
    let mut server = Server::start(&["--io-threads", "1"]);
    let set = request(&[b"SET", b"k", &noise(7 << 20, 9)]);
    attack(&mut server, |server| {
        let before = server.anonymous_memory();
        let mut refused = 0;
        let mut wires = Vec::new();
        for _ in 0..60 {
            let mut wire = server.wire();
            assert_eq!(wire.say("MULTI"), "+OK\\r\\n");
            // The server may have closed the connection already.
            let _ = wire.try_send(&set);
            refused += usize::from(wire.try_reply().is_ok_and(|reply| reply.starts_with(b"-ERR out of request")));
            wires.push(wire);
            assert_eq!(server.wire().say("SET small v"), "+OK\\r\\n");
        }
        let taken = server.anonymous_memory().saturating_sub(before);
        assert!(taken < 2 * MOST, "{} MiB", taken >> 20);
        assert!(refused > 10, "{refused} of 60 are refused");
    });
}

#[test]
#[ignore = "needs root and a memory cgroup"]
fn many_unread_replies_use_bounded_memory() {
    let _watchdog = Watchdog::minutes(5, "many_unread_replies_use_bounded_memory");
    let mut server = Server::start_with_memory(1024, &["--io-threads", "1"]);
    assert_eq!(server.wire().call(&[b"SET", b"long", &noise(15 << 20, 9)]), b"+OK\r\n");
    attack(&mut server, |server| {
        let before = server.anonymous_memory();
        // Use a single command, because the server stops reading a pipeline once too many replies are pending.
        let many = request(&[b"MGET", b"long", b"long", b"long", b"long"]);
        let mut wires: Vec<Wire> = (0..30).map(|_| server.wire()).collect();
        for wire in &mut wires {
            wire.send(&many);
            assert_eq!(server.wire().say("GET none"), "$-1\\r\\n");
        }
        let taken = server.anonymous_memory().saturating_sub(before);
        assert!(taken < 3 * MOST, "{} MiB", taken >> 20);
        let replies = wires.iter_mut().map(|wire| wire.reply());
        let refused = replies.filter(|reply| reply.starts_with(b"-ERR out of ")).count();
        assert!((15..29).contains(&refused), "{refused} of 30 are refused");
    });
}

#[test]
#[ignore = "needs root and a memory cgroup"]
fn unread_replies_after_writes_use_bounded_memory() {
    let _watchdog = Watchdog::minutes(5, "unread_replies_after_writes_use_bounded_memory");
    let server = Server::start_with_memory(1024, &["--io-threads", "1"]);
    assert_eq!(server.wire().call(&[b"SET", b"long", &noise(15 << 20, 9)]), b"+OK\r\n");
    let before = server.anonymous_memory();
    let mut wires: Vec<Wire> = (0..30).map(|_| server.wire()).collect();
    for wire in &mut wires {
        wire.send(&pipeline(&["INCR n", "MGET long long"]));
        assert!(wire.reply().starts_with(b":"));
    }
    let taken = server.anonymous_memory().saturating_sub(before);
    assert!(taken < 4 * MOST, "{} MiB", taken >> 20);
    let replies = wires.iter_mut().map(|wire| wire.reply());
    let lost = replies.filter(|reply| reply.starts_with(b"-ERR out of ")).count();
    assert!(lost >= 10, "{lost} of 30 are lost");
}

#[test]
#[ignore = "slow: takes several seconds"]
fn many_watched_keys_use_bounded_memory() {
    let _watchdog = Watchdog::minutes(5, "many_watched_keys_use_bounded_memory");
    let mut server = Server::start(&["--io-threads", "1"]);
    attack(&mut server, |server| {
        let before = server.anonymous_memory();
        let keys: Vec<Vec<u8>> = (0..2000).map(|number| format!("{number:04096}").into_bytes()).collect();
        let watch: Vec<&[u8]> = [b"WATCH".as_slice()].into_iter().chain(keys.iter().map(Vec::as_slice)).collect();
        let watch = request(&watch);
        let mut wires: Vec<Wire> = (0..60).map(|_| server.wire()).collect();
        let mut refused = 0;
        for wire in &mut wires {
            // The server may have closed the connection already.
            let _ = wire.try_send(&watch);
            let mut reply = wire.try_reply();
            if reply.as_ref().is_ok_and(|reply| reply == b"+OK\r\n") {
                // The server may still reject the connection after replying OK.
                wire.set_patience(Duration::from_millis(50));
                reply = wire.try_reply();
            }
            refused += usize::from(reply.is_ok_and(|reply| reply.starts_with(b"-ERR out of request")));
        }
        let taken = server.anonymous_memory().saturating_sub(before);
        assert!(taken < 2 * MOST, "{} MiB", taken >> 20);
        assert!(refused > 10, "{refused} of 60 are refused");
    });
}

/// A statement request waits behind unread replies, and its parsed form takes twenty times its length.
#[test]
fn names_and_queued_statements_count_toward_budget() {
    let _watchdog = Watchdog::minutes(5, "names_and_queued_statements_count_toward_budget");
    let server = Server::start(&["--io-threads", "1"]);
    assert_eq!(server.wire().call(&[b"SET", b"v", &noise(1 << 20, 9)]), b"+OK\r\n");
    // These leave 16 MiB of the I/O thread's budget.
    let mut named: Vec<Wire> = (0..16).map(|_| server.wire()).collect();
    for wire in &mut named {
        assert_eq!(wire.call(&[b"CLIENT", b"SETNAME", &vec![b'n'; 15 << 20]]), b"+OK\r\n");
    }
    let text = "READ 'v';".repeat(200) + &format!("READ ''{};", ",''".repeat(65_000));
    let mut wires: Vec<Wire> = (0..5).map(|_| server.wire()).collect();
    let mut first_bytes = [0; 5];
    for (wire, first) in wires.iter_mut().zip(first_bytes.chunks_mut(1)) {
        wire.send(&request(&[b"STATEMENT", b"ROWS", text.as_bytes()]));
        wire.stream().peek(first).unwrap();
    }
    assert!(first_bytes.starts_with(b"**") && first_bytes.ends_with(b"-"), "{}", first_bytes.escape_ascii());
    assert!(wires[4].reply().starts_with(b"-ERR out of request memory"));
    assert_eq!(wires[4].say("PING"), "+PONG\\r\\n");
}

#[test]
fn introspection_commands_limit_argument_count() {
    let _watchdog = Watchdog::minutes(5, "introspection_commands_limit_argument_count");
    let server = Server::start(&[]);
    for words in ["COMMAND INFO", "COMMAND DOCS", "CONFIG GET"] {
        let answer = |names| server.wire().say(&format!("{words}{}", " client".repeat(names)));
        assert!(answer(512).starts_with('*'), "{words}");
        assert!(answer(513).starts_with("-ERR at most 512 "), "{words}");
    }
}
