//! The statement language, through the `STATEMENT` command.

use super::{say, send};
use redis::Connection;
use skink_tests::{Server, Watchdog};

fn statement(connection: &mut Connection, text: &str) -> String {
    send(connection, &[b"STATEMENT", text.as_bytes()])
}

#[test]
fn statements_create_read_update_and_delete() {
    let _watchdog = Watchdog::minutes(5, "statements_create_read_update_and_delete");
    let server = Server::start(&[]);
    for mut connection in [server.connect(), server.connect_resp3()] {
        let dialogue = [
            ("CREATE 'ann' = 'one'", "+OK"),
            ("create 'ann' = 'two';", "-KEYEXISTS ..."),
            ("READ 'ann'", "\"one\""),
            ("READ 'none'", "nil"),
            ("READ STALE 'ann'", "\"one\""),
            ("READ STALE 'ann', 'none'", "[\"one\" nil]"),
            ("READ STALE WHERE KEY LIKE 'a%'", "[[\"ann\" \"one\"]]"),
            ("BEGIN; READ STALE 'ann'; COMMIT", "-SYNTAX ..."),
            ("READ STALE 'ann'; READ 'ann'", "-ERR READ STALE must be sent in a separate request"),
            ("READ 'ann', 'none'", "[\"one\" nil]"),
            ("UPDATE 'ann' = 'two' IF VALUE = 'one'", "+OK"),
            ("UPDATE 'ann' = 'three' IF VALUE = 'one'", "-CONDITIONFAILED ..."),
            ("UPDATE 'none' = 'x'", "-NOTFOUND ..."),
            ("UPSERT 'ben' = 'it''s'", "+OK"),
            ("READ 'ben'", "\"it\\'s\""),
            ("INCREMENT 'n' BY 5", ":5"),
            ("INCREMENT 'ben'", "-ERR value is not an integer or out of range"),
            ("COUNT", ":3"),
            ("READ WHERE KEY LIKE 'a%'", "[[\"ann\" \"two\"]]"),
            ("COUNT WHERE KEY LIKE 'b%'", ":1"),
            ("DELETE 'ann' IF VALUE = 'one'", "-CONDITIONFAILED ..."),
            ("DELETE 'ann', 'none'", ":1"),
            ("BEGIN; CREATE 'x' = '1'; INCREMENT 'x'; READ 'x'; COMMIT", "[+OK :2 \"2\"]"),
            (
                "BEGIN; UPDATE 'x' = '9'; UPDATE 'none' = '1'; COMMIT",
                "-NOTFOUND transaction rolled back at command 2...",
            ),
            ("READ 'x'", "\"2\""),
            ("BEGIN; UPDATE 'x' = '9'; ROLLBACK", "+ROLLBACK"),
            ("READ 'x'", "\"2\""),
            ("BEGIN; READ 'x'", "-SYNTAX ..."),
            ("COMMIT", "-SYNTAX ..."),
            ("CREATE 'y' = '1'; READ 'y'; DELETE 'y'; READ 'y'", "[+OK \"1\" :1 nil]"),
            ("CREATE 'y' = '1' EXPIRE 1ms", "+OK"),
            ("CHECKPOINT", "+OK"),
            ("SHOW STATUS", "[[\"name\" \"value\"]..."),
            ("SHOW REPLICAS", "[..."),
            ("SHOW SEGMENTS", "[..."),
            ("SHOW CHECKPOINTS", "[..."),
            ("SHOW RECOVERY", "[..."),
            ("SHOW CONFIG", "[..."),
            ("EXPLAIN READ 'x'", "[\"read \\'x\\': segment..."),
            ("SELECT * FROM x", "-SYNTAX ..."),
            ("READ 'x", "-SYNTAX ..."),
            ("CREATE 'x' = 'y' EXPIRE 5", "-SYNTAX ..."),
            ("READ WHERE KEY LIKE 'a%'; COUNT", "-ERR ..."),
            ("CHECKPOINT; COUNT", "-ERR ..."),
        ];
        for (text, expected) in dialogue {
            let reply = statement(&mut connection, text);
            let is_right = expected.strip_suffix("...").map_or(reply == expected, |start| reply.starts_with(start));
            assert!(is_right, "{text}: {reply}, not {expected}");
        }
        let rows = send(&mut connection, &[b"STATEMENT", b"ROWS", b"READ 'x', 'none'"]);
        assert!(rows.starts_with("[[\"x\" \"2\" :"), "{rows}");
        let revision = rows.trim_start_matches("[[\"x\" \"2\" :").split(' ').next().unwrap();
        let update = format!("UPDATE 'x' = '3' IF REVISION = {revision}");
        assert_eq!(statement(&mut connection, &update), "+OK");
        assert!(statement(&mut connection, &update).starts_with("-CONDITIONFAILED "));
        assert_eq!(say(&mut connection, "FLUSHALL"), "+OK");
    }
}

#[test]
fn multi_statement_request_works_right_after_start() {
    let _watchdog = Watchdog::minutes(5, "multi_statement_request_works_right_after_start");
    let mut server = Server::start(&[]);
    for number in 0..3 {
        let mut connection = server.connect();
        let text = format!("UPSERT 'a' = '{number}'; READ 'a'; INCREMENT 'n'; READ 'n'");
        let expected = format!("[+OK \"{number}\" :{n} \"{n}\"]", n = number + 1);
        assert_eq!(statement(&mut connection, &text), expected);
        assert_eq!(say(&mut connection, "PING"), "+PONG");
        server.kill9();
        server.restart();
    }
}

#[test]
fn statements_keep_pipeline_order() {
    let _watchdog = Watchdog::minutes(5, "statements_keep_pipeline_order");
    let server = Server::start(&[]);
    let mut connection = server.connect();
    let mut pipe = redis::pipe();
    let mut expected = Vec::new();
    for number in 0..200_i64 {
        pipe.cmd("SET").arg("k").arg(number).ignore();
        pipe.cmd("STATEMENT").arg("INCREMENT 'k'");
        pipe.cmd("STATEMENT").arg("READ 'k'");
        pipe.cmd("STATEMENT").arg("COUNT");
        expected.extend([number + 1, number + 1, 1]);
    }
    let replies: Vec<i64> = pipe.query(&mut connection).unwrap();
    assert_eq!(replies, expected);
}

#[test]
fn backup_statement_creates_verifiable_copy() {
    let _watchdog = Watchdog::minutes(5, "backup_statement_creates_verifiable_copy");
    let server = Server::start(&[]);
    let mut connection = server.connect();
    for number in 0..500 {
        let _: () = redis::cmd("SET").arg(number).arg(number).query(&mut connection).unwrap();
    }
    let backup = server.data().with_file_name("data-backups").join("today");
    let text = format!("BACKUP TO '{}'", backup.display());
    let reply = statement(&mut connection, &text);
    assert!(reply.contains("\"keys\" :500"), "{reply}");
    let again = statement(&mut connection, &text);
    assert!(again.starts_with("-ERR the backup failed"), "{again}");
    let verified = skink_tests::server::verify(&backup);
    assert!(verified.is_clean, "{}", verified.text);
}

#[test]
fn statement_transaction_is_refused_under_watch() {
    let _watchdog = Watchdog::minutes(5, "statement_transaction_is_refused_under_watch");
    let server = Server::start(&[]);
    let mut connection = server.connect();
    let pay = "BEGIN; UPSERT 'account' = '90'; COMMIT";
    assert_eq!(say(&mut connection, "WATCH account"), "+OK");
    for text in [pay.to_owned(), format!("UPSERT 'account' = '1'; {pay}")] {
        assert!(statement(&mut connection, &text).starts_with("-ERR WATCH applies to EXEC"));
    }
    assert_eq!(statement(&mut connection, "BEGIN; READ 'account'; COMMIT"), "[nil]");
    assert_eq!(say(&mut connection, "UNWATCH"), "+OK");
    assert_eq!(statement(&mut connection, pay), "[+OK]");
}

#[test]
fn ranges_are_ordered_deleted_and_paged() {
    let _watchdog = Watchdog::minutes(5, "ranges_are_ordered_deleted_and_paged");
    let server = Server::start(&[]);
    let (mut connection, mut wire) = (server.connect(), server.wire());
    let keys = |numbers: std::ops::Range<u32>| numbers.map(|number| format!("k{number:05}"));
    // Half of the keys are in the segments' images, and half in their deltas.
    for half in 0..2 {
        let pairs: Vec<_> = keys(0..20_000).skip(half).step_by(2).map(|key| (key, "v")).collect();
        wire.say("CHECKPOINT");
        redis::cmd("MSET").arg(pairs).exec(&mut connection).unwrap();
    }
    let mut run = |text: &str| wire.call(&[b"STATEMENT", text.as_bytes()]).escape_ascii().to_string();
    let mut ask = |arguments: &[&str]| redis::cmd("STATEMENT").arg(arguments).query::<redis::Value>(&mut connection);
    ask(&["CURSOR", "READ WHERE KEY LIKE 'k%' AND KEY < 'k19000' ORDER BY KEY DESC LIMIT 10000"]).unwrap();

    assert_eq!(run("DELETE WHERE KEY LIKE 'k1%' ORDER BY KEY DESC LIMIT 9999"), r":9999\r\n");
    assert!(run("BEGIN; DELETE WHERE KEY >= ''; UPDATE 'k00000' = 1; COMMIT").starts_with("-NOTFOUND"));
    let last = run(
        "BEGIN; UPSERT 'k2' = 5; DELETE WHERE KEY LIKE '%0'; READ WHERE KEY > '' ORDER BY KEY DESC LIMIT 2; COMMIT",
    );
    assert!(last.contains(":1001") && last.ends_with(r"k2\r\n$1\r\n5\r\n*2\r\n$6\r\nk09999\r\n$1\r\nv\r\n"), "{last}");

    // The cursor still reads the state from before the deletions.
    let mut found = Vec::new();
    loop {
        let page: Vec<(String, String, i64, Option<i64>)> = redis::from_redis_value(ask(&["NEXT"]).unwrap()).unwrap();
        if page.is_empty() {
            break;
        }
        found.extend(page.into_iter().map(|row| row.0));
    }
    assert!(found.into_iter().eq(keys(9000..19_000).rev()));
    assert!(ask(&["NEXT"]).is_err() && ask(&["CURSOR", "DELETE WHERE KEY > ''"]).is_err());
    for _ in 0..20 {
        // A closed cursor counts until another thread has released its cut.
        while let Err(error) = ask(&["CURSOR", "READ STALE WHERE KEY > ''"]) {
            assert_eq!(error.code(), Some("TRYAGAIN"));
            std::thread::sleep(std::time::Duration::from_millis(10));
        }
        ask(&["CLOSE"]).unwrap();
    }
    assert_eq!(run("COUNT"), r":9001\r\n");
}
