//! `MULTI` and `WATCH`.

use super::{check, say};
use skink_tests::wire::pipeline;
use skink_tests::{Server, Watchdog};

#[test]
fn queueing_error_aborts_transaction() {
    let _watchdog = Watchdog::minutes(5, "queueing_error_aborts_transaction");
    let (server, long) = (Server::start(&[]), format!("SET l {}", "v".repeat((16 << 20) + 1)));
    for mut connection in [server.connect(), server.connect_resp3()] {
        for mistake in ["SET k", "NONSENSE", "GET", "SAVE", "MIGRATE k", &long] {
            check(&mut connection, &[("MULTI", "+OK"), ("SET k v", "+QUEUED")]);
            assert!(say(&mut connection, mistake).starts_with("-ERR "), "{mistake:.20}");
            check(
                &mut connection,
                &[
                    ("SET k w", "+QUEUED"),
                    ("EXEC", "-EXECABORT Transaction discarded because of previous errors."),
                    ("GET k", "nil"),
                    ("EXEC", "-ERR EXEC without MULTI"),
                ],
            );
        }
    }
}

#[test]
fn argument_errors_are_reported_by_exec() {
    let _watchdog = Watchdog::minutes(5, "argument_errors_are_reported_by_exec");
    let server = Server::start(&[]);
    for version in ["2", "3"] {
        let mut wire = server.wire();
        wire.say(&format!("HELLO {version}"));
        assert_eq!(wire.say("MULTI"), "+OK\\r\\n");
        let refused =
            "-EXECABORT Transaction discarded because of: wrong number of arguments for \\'exec\\' command\\r\\n";
        assert_eq!(wire.say("EXEC k"), refused);
        assert_eq!(wire.say("SET k 1"), "+OK\\r\\n");
        assert_eq!(wire.say("MULTI"), "+OK\\r\\n");
        let lines =
            ["SET k 2", "SET k v WHAT", "PING", "ECHO x", "PING a b", "SELECT 0", "INCRBY k x", "UNWATCH", "INCR k"];
        for line in lines {
            assert_eq!(wire.say(line), "+QUEUED\\r\\n", "{line}");
        }
        let expected = "*9\r\n+OK\r\n-ERR syntax error\r\n+PONG\r\n$1\r\nx\r\n\
                        -ERR wrong number of arguments for 'ping' command\r\n+OK\r\n\
                        -ERR value is not an integer or out of range\r\n+OK\r\n:3\r\n";
        assert_eq!(String::from_utf8(wire.call(&[b"EXEC"])).unwrap(), expected);
        // This transaction has no command for the engine.
        wire.send(&pipeline(&["MULTI", "PING", "EXEC"]));
        let replies: Vec<Vec<u8>> = (0..3).map(|_| wire.reply()).collect();
        assert_eq!(replies[2], b"*1\r\n+PONG\r\n");
        // Such commands also count toward the transaction's size limit.
        let long = vec![b'x'; 15 << 20];
        assert_eq!(wire.say("MULTI"), "+OK\\r\\n");
        let replies: Vec<Vec<u8>> = (0..6).map(|_| wire.call(&[b"ECHO", &long])).collect();
        assert!(replies.iter().any(|reply| reply.starts_with(b"-ERR the transaction is too large: ")));
        assert!(wire.say("EXEC").starts_with("-EXECABORT "));
    }
}

#[test]
fn requests_without_keys_are_answered_by_exec() {
    let _watchdog = Watchdog::minutes(5, "requests_without_keys_are_answered_by_exec");
    let server = Server::start(&[]);
    for mut connection in [server.connect(), server.connect_resp3()] {
        let dialogue =
            [("MULTI", "+OK"), ("CLIENT SETNAME ann", "+QUEUED"), ("DISCARD", "+OK"), ("CLIENT GETNAME", "nil")];
        check(&mut connection, &dialogue);
        let mut pipe = redis::pipe();
        pipe.atomic().cmd("TIME").cmd("CLIENT").arg(&["SETNAME", "bob"]).ignore().cmd("CLIENT").arg("GETNAME");
        pipe.cmd("CLIENT").arg(&["SETINFO", "LIB-NAME", "x"]).ignore().set("k", "v").ignore().get("k");
        pipe.cmd("INFO").arg("server");
        let before: (u64, u64) = redis::cmd("TIME").query(&mut connection).unwrap();
        let (time, name, value, info): ((u64, u64), String, String, String) = pipe.query(&mut connection).unwrap();
        assert!((before.0..before.0 + 300).contains(&time.0) && time.1 < 1_000_000, "{time:?}");
        assert!(name == "bob" && value == "v" && info.starts_with("# Server"), "{name} {value} {info}");
    }
    // Earlier writes are still pending at EXEC, and long replies are limited.
    let mut wire = server.wire();
    assert_eq!(wire.call(&[b"CLIENT", b"SETNAME", &vec![b'x'; 1 << 20]]), b"+OK\r\n");
    wire.send(&pipeline(&["SET k w", "MULTI", "CLIENT GETNAME", "INFO", "GET k", "EXEC", "PING"]));
    let replies: Vec<Vec<u8>> = (0..7).map(|_| wire.reply()).collect();
    assert!(replies[5].ends_with(b"exceed 1 MiB; send them outside MULTI\r\n$1\r\nw\r\n"));
    assert_eq!(replies[6], b"+PONG\r\n");
}

#[test]
fn runtime_error_does_not_abort_transaction() {
    let _watchdog = Watchdog::minutes(5, "runtime_error_does_not_abort_transaction");
    let server = Server::start(&[]);
    let mut wire = server.wire();
    let lines = ["MULTI", "SET k v", "INCR k", "SET l w", "GETDEL k", "GETEX l PERSIST", "MGET k l", "EXEC"];
    wire.send(&pipeline(&lines));
    (1..lines.len()).for_each(|_| drop(wire.reply()));
    let reply = String::from_utf8(wire.reply()).unwrap();
    let expected = "*6\r\n+OK\r\n-ERR value is not an integer or out of range\r\n+OK\r\n$1\r\nv\r\n$1\r\nw\r\n\
                    *2\r\n$-1\r\n$1\r\nw\r\n";
    assert_eq!(reply, expected);
    assert_eq!(wire.say("MULTI"), "+OK\\r\\n");
    assert_eq!(wire.say("MULTI"), "-ERR MULTI calls can not be nested\\r\\n");
    assert_eq!(wire.say("WATCH k"), "-ERR WATCH inside MULTI is not allowed\\r\\n");
    assert_eq!(wire.say("EXEC"), "*0\\r\\n");
}

#[test]
fn changed_watched_key_aborts_transaction() {
    let _watchdog = Watchdog::minutes(5, "changed_watched_key_aborts_transaction");
    let server = Server::start(&["--io-threads", "2"]);
    let (mut one, mut other) = (server.connect(), server.connect_resp3());
    let begin = [("WATCH k l", "+OK"), ("MULTI", "+OK"), ("SET k mine", "+QUEUED")];
    let changes = [
        "SET k theirs",
        "DEL k",
        "SET l theirs",
        "APPEND k x",
        "FLUSHALL",
        "INCR l",
        "EXPIRE l 100",
        "MSET a b k d",
        "GETDEL l",
        "SETRANGE k 0 x",
        "RENAME k m",
        "COPY m l REPLACE",
        "RENAME m k",
        "DELIFEQ l 1",
        "PEXPIRE l 1",
    ];
    for change in changes {
        check(&mut other, &[("MSET k 1 l 1", "+OK")]);
        check(&mut one, &begin);
        say(&mut other, change);
        let (k, l) = (say(&mut other, "GET k"), say(&mut other, "GET l"));
        if change.starts_with("PEXPIRE") {
            std::thread::sleep(std::time::Duration::from_millis(20));
        }
        assert_eq!(say(&mut one, "EXEC"), "nil", "{change}");
        assert_eq!(say(&mut other, "GET k"), k, "{change}");
        assert!(change.starts_with("PEXPIRE") || say(&mut other, "GET l") == l, "{change}");
    }
    // Commands that change no watched key do not abort the transaction, and EXEC clears the watch.
    let others = ["GET k", "SET m 1", "SET k new NX", "DEL none", "EXPIRE none 100", "COPY k m REPLACE", "RENAME k k"];
    for other_command in others {
        check(&mut other, &[("MSET k 1 l 1", "+OK")]);
        check(&mut one, &begin);
        say(&mut other, other_command);
        assert_eq!(say(&mut one, "EXEC"), "[+OK]", "{other_command}");
        check(&mut other, &[("SET k 2", "+OK")]);
        check(&mut one, &[("MULTI", "+OK"), ("GET k", "+QUEUED"), ("EXEC", "[\"2\"]")]);
    }
    for stop in ["UNWATCH", "DISCARD"] {
        check(&mut one, &[("WATCH k", "+OK")]);
        if stop == "DISCARD" {
            check(&mut one, &[("MULTI", "+OK")]);
        }
        check(&mut one, &[(stop, "+OK")]);
        check(&mut other, &[("SET k 3", "+OK")]);
        check(&mut one, &[("MULTI", "+OK"), ("GET k", "+QUEUED"), ("EXEC", "[\"3\"]")]);
    }
    // A DISCARD without MULTI does not clear the watch.
    check(&mut one, &[("WATCH k", "+OK"), ("DISCARD", "-ERR DISCARD without MULTI")]);
    check(&mut other, &[("SET k 4", "+OK")]);
    check(&mut one, &[("MULTI", "+OK"), ("GET k", "+QUEUED"), ("EXEC", "nil")]);
    // A missing key can be watched too.
    check(&mut one, &[("DEL k", ":1"), ("WATCH k", "+OK"), ("MULTI", "+OK"), ("SET k mine", "+QUEUED")]);
    check(&mut other, &[("SET k theirs", "+OK")]);
    check(&mut one, &[("EXEC", "nil"), ("GET k", "\"theirs\"")]);
}

/// Otherwise the voucher could be spent twice.
#[test]
fn observed_transient_key_aborts_transaction() {
    let _watchdog = Watchdog::minutes(5, "observed_transient_key_aborts_transaction");
    let server = Server::start(&[]);
    let (mut one, mut other) = (server.connect(), server.connect());
    let spend = |outcome| [("MULTI", "+OK"), ("DEL voucher", "+QUEUED"), ("EXEC", outcome)];
    check(&mut other, &[("SET rate 2", "+OK")]);
    let reads = [
        ("GET voucher", "nil", "\"100\""),
        ("EXISTS voucher", ":0", ":1"),
        ("STRLEN voucher", ":0", ":3"),
        ("TTL voucher", ":-2", ":-1"),
        ("MGET rate voucher", "[\"2\" nil]", "[\"2\" \"100\"]"),
    ];
    for (read, without, with) in reads {
        check(&mut one, &[("WATCH rate voucher", "+OK"), (read, without)]);
        check(&mut other, &[("SET voucher 100", "+OK")]);
        check(&mut one, &[(read, with), (read, with)]);
        check(&mut other, &[("DEL voucher", ":1")]);
        check(&mut one, &spend("nil"));
        // The next attempt starts afresh.
        check(&mut one, &[("WATCH rate voucher", "+OK"), (read, without)]);
        check(&mut one, &spend("[:0]"));
    }
    let mut wire = server.wire();
    wire.send(&pipeline(&["WATCH k", "GET k", "SET k 1", "GET k", "DEL k", "GET k", "MULTI", "SET k 2", "EXEC"]));
    let replies: Vec<u8> = (0..9).flat_map(|_| wire.reply()).collect();
    let expected = "+OK\r\n$-1\r\n+OK\r\n$1\r\n1\r\n:1\r\n$-1\r\n+OK\r\n+QUEUED\r\n*-1\r\n";
    assert_eq!(String::from_utf8(replies).unwrap(), expected);
}

#[test]
fn optimistic_increments_lose_no_updates() {
    let _watchdog = Watchdog::minutes(5, "optimistic_increments_lose_no_updates");
    let server = Server::start(&["--io-threads", "2"]);
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                let mut connection = server.connect();
                let mut done = 0;
                while done < 50 {
                    redis::cmd("WATCH").arg("n").exec(&mut connection).unwrap();
                    let n: Option<i64> = redis::cmd("GET").arg("n").query(&mut connection).unwrap();
                    let mut pipe = redis::pipe();
                    pipe.atomic().cmd("SET").arg("n").arg(n.unwrap_or(0) + 1);
                    let result: Option<Vec<String>> = pipe.query(&mut connection).unwrap();
                    done += u32::from(result.is_some());
                }
            });
        }
    });
    assert_eq!(server.wire().say("GET n"), "$3\\r\\n150\\r\\n");
}

#[test]
fn inspection_commands_reply_as_outside_a_transaction() {
    let _watchdog = Watchdog::minutes(5, "inspection_commands_reply_as_outside_a_transaction");
    let server = Server::start(&[]);
    let mut wire = server.wire();
    wire.say("CONFIG SET slowlog-max-len 0");
    let lines = "COMMAND COUNT, COMMAND INFO get, COMMAND DOCS get, COMMAND GETKEYS GET k, CONFIG GET databases, \
                 ACL WHOAMI, ACL USERS, ACL CAT, SLOWLOG GET, SLOWLOG LEN, LASTSAVE, ROLE, OBJECT HELP, CLIENT HELP";
    for line in lines.split(", ") {
        let [alone, _, _, queued] = [line, "MULTI", line, "EXEC"].map(|line| wire.say(line));
        assert_eq!(queued, format!("*1\\r\\n{alone}"), "{line}");
    }
    let [.., clients] = ["SELECT 2", "MULTI", "CLIENT INFO", "CLIENT LIST", "EXEC"].map(|line| wire.say(line));
    assert_eq!(clients.matches(" db=2 ").count(), 2, "{clients}");
}
