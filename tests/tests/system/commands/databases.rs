//! Numbered databases: isolation, transactions, statements, expiry and restarts.

use super::{check, say, send};
use skink_tests::wire::pipeline;
use skink_tests::{Server, Watchdog};

#[test]
fn commands_see_only_the_selected_database() {
    let _watchdog = Watchdog::minutes(5, "commands_see_only_the_selected_database");
    let server = Server::start(&[]);
    let mut one = server.connect();
    check(
        &mut one,
        &[
            ("MSET k zero other 0", "+OK"),
            ("SELECT 15", "+OK"),
            ("RANDOMKEY", "nil"),
            ("SET k last", "+OK"),
            ("DBSIZE", ":1"),
            ("KEYS *", "[\"k\"]"),
            ("SCAN 0 COUNT 1000", "[\"0\" [\"k\"]]"),
            ("RANDOMKEY", "\"k\""),
            ("MOVE k 0", ":0"),
            ("MOVE k 15", "-ERR source and destination objects are the same"),
            ("COPY k k DB 1", ":1"),
            ("FLUSHDB", "+OK"),
            ("GET k", "nil"),
            ("SELECT 1", "+OK"),
            ("GET k", "\"last\""),
            ("RESET", "+RESET"),
            ("GET k", "\"zero\""),
        ],
    );
    let info = say(&mut one, "INFO keyspace");
    assert!(info.contains("db0:keys=2,") && info.contains("db1:keys=1,") && !info.contains("db15"), "{info}");
    check(&mut one, &[("FLUSHALL", "+OK"), ("SELECT 1", "+OK"), ("DBSIZE", ":0")]);
}

#[test]
fn pipelined_requests_keep_their_database() {
    let _watchdog = Watchdog::minutes(5, "pipelined_requests_keep_their_database");
    let server = Server::start(&[]);
    let mut wire = server.wire();
    wire.send(&pipeline(&["INCR n", "SELECT 1", "INCRBY n 5", "MULTI", "SELECT 0", "EXEC", "INCR n", "QUIT"]));
    assert_eq!(wire.rest(), b":1\r\n+OK\r\n:5\r\n+OK\r\n+QUEUED\r\n*1\r\n+OK\r\n:2\r\n+OK\r\n");
}

#[test]
fn queued_select_lasts_only_if_the_transaction_commits() {
    let _watchdog = Watchdog::minutes(5, "queued_select_lasts_only_if_the_transaction_commits");
    let server = Server::start(&[]);
    let mut one = server.connect();
    let queue = &[("MULTI", "+OK"), ("INCR n", "+QUEUED"), ("SELECT 1", "+QUEUED"), ("INCR n", "+QUEUED")];
    check(&mut one, &[("SET n 10", "+OK"), ("WATCH w", "+OK"), ("SET w 1", "+OK")]);
    let ends: [&[_]; 3] =
        [&[("EXEC", "nil")], &[("DISCARD", "+OK")], &[("NONSENSE", "-ERR..."), ("EXEC", "-EXECABORT...")]];
    for end in ends {
        check(&mut one, &[queue, end, &[("GET n", "\"10\"")]].concat());
    }
    check(&mut one, queue);
    check(&mut one, &[("SELECT 16", "-ERR..."), ("EXEC", "-EXECABORT..."), ("SELECT 0", "+OK")]);
    check(&mut one, queue);
    check(&mut one, &[("EXEC", "[:11 +OK :1]"), ("GET n", "\"1\"")]);
    // A discarded `SELECT` does not make up for a failed one.
    check(&mut one, &[("SELECT 16", "-ERR..."), ("MULTI", "+OK")]);
    say(&mut one, "SELECT 0");
    check(&mut one, &[("DISCARD", "+OK"), ("GET n", "-ERR this connection's last SELECT failed...")]);
}

#[test]
fn watch_remembers_the_database() {
    let _watchdog = Watchdog::minutes(5, "watch_remembers_the_database");
    let server = Server::start(&[]);
    let mut one = server.connect();
    for (change, outcome) in
        [("SET k 1", "[]"), ("GET k", "[]"), ("MOVE k 1", "nil"), ("FLUSHDB", "[]"), ("FLUSHALL", "nil")]
    {
        check(&mut one, &[("SELECT 1", "+OK"), ("WATCH k", "+OK"), ("SELECT 2", "+OK"), (change, "...")]);
        check(&mut one, &[("MULTI", "+OK"), ("EXEC", outcome)]);
    }
}

#[test]
fn statements_and_cursors_use_the_selected_database() {
    let _watchdog = Watchdog::minutes(5, "statements_and_cursors_use_the_selected_database");
    let server = Server::start(&[]);
    let mut one = server.connect();
    check(&mut one, &[("MSET a zero b zero z zero", "+OK"), ("SELECT 4", "+OK")]);
    for text in [
        "CREATE 'a' = 'four'; CREATE 'z' = 'four'",
        "BEGIN; CREATE 'b' = 'four'; DELETE WHERE KEY > 'b'; COMMIT",
        "READ 'a', 'z'",
        "READ STALE 'b'",
        "READ WHERE KEY > ''",
    ] {
        let reply = send(&mut one, &[b"STATEMENT", text.as_bytes()]);
        assert!(!reply.contains('-') && !reply.contains("zero"), "{text}: {reply}");
        assert!(!text.starts_with("READ") || reply.contains("four"), "{text}: {reply}");
    }
    assert_eq!(send(&mut one, &[b"STATEMENT", b"CURSOR", b"READ WHERE KEY > ''"]), "+OK");
    check(
        &mut one,
        &[
            ("STATEMENT COUNT", ":2"),
            ("SELECT 0", "+OK"),
            ("STATEMENT COUNT", ":3"),
            ("STATEMENT NEXT", "[[\"a\" \"four\" ..."),
        ],
    );
}

#[test]
fn databases_survive_restarts_and_expire_separately() {
    let _watchdog = Watchdog::minutes(5, "databases_survive_restarts_and_expire_separately");
    let mut server = Server::start(&[]);
    let mut one = server.connect();
    check(
        &mut one,
        &[
            ("MSET k zero brief zero", "+OK"),
            ("COPY k k DB 3", ":1"),
            ("SELECT 1", "+OK"),
            ("SET k moved EXAT 33177117420", "+OK"),
            ("CHECKPOINT", "+OK"),
            ("MOVE k 2", ":1"),
            ("SET brief one PX 200", "+OK"),
            ("SELECT 3", "+OK"),
            ("FLUSHDB", "+OK"),
        ],
    );
    server.wait_for_info("expired_keys", |expired| expired == 1);
    for stop in [Server::kill9, Server::stop] {
        stop(&mut server);
        server.restart();
        let mut one = server.connect();
        check(&mut one, &[("MGET k brief", "[\"zero\" \"zero\"]"), ("SELECT 1", "+OK"), ("DBSIZE", ":0")]);
        check(
            &mut one,
            &[("SELECT 2", "+OK"), ("EXPIRETIME k", ":33177117420"), ("SELECT 3", "+OK"), ("GET k", "nil")],
        );
    }
    server.stop();
    server.assert_verifies();
}
