//! `UPDATE` and `DELETE FROM` with a pattern or an expression, and statements that change only an expiry.

use super::sql::{ask, expect};
use super::{Said, piped, write};
use skink_tests::{Server, Watchdog};
use std::io::Write;

fn server_with_users() -> Server {
    let server = Server::start(&["--segments", "8"]);
    write(
        &server,
        [
            "HSET user:1 id 1 email Ann@X.no age 30 price 19.90",
            "HSET user:2 id 2 email BOB@x.no age unknown",
            "HSET user:3 id 3 age 41",
            "RPUSH user:list a",
            r#"MSET doc:1 {"state":"closed","n":1} doc:2 {"state":"open"} hits:1 9.50"#,
            "HSET order:1 user 1",
            "HSET order:2 user 1",
        ],
    );
    server
}

/// Checks that each statement fails with a message.
#[track_caller]
fn refuse(server: &Server, cases: &[(&str, &str)]) {
    for (text, expected) in cases {
        let Said { code, err, .. } = ask(server, text);
        assert!(code == Some(1) && err.contains(expected), "{text}: {code:?} {err}");
    }
}

#[test]
fn set_takes_any_expression() {
    let _watchdog = Watchdog::minutes(5, "set_takes_any_expression");
    let server = server_with_users();
    write(&server, (0..2500).map(|number| format!("HSET row:{number} n {number}")));
    expect(
        &server,
        &[
            ("UPDATE 'user:%' SET email = lower(email), old = email WHERE id > 0", "2,0"),
            ("SELECT email, old FROM 'user:%' WHERE id", "ann@x.no,Ann@X.no bob@x.no,BOB@x.no ,"),
            ("UPDATE 'user:%' SET price = price + 0.10, \"list price\" = 20.00 WHERE age = 30", "1,0"),
            ("UPDATE 'user:1' SET id = age, age = id, note = 'a''; DELETE ''doc:1' || X'0a'", "1,0"),
            ("SELECT id, age, price, \"list price\", length(note) FROM 'user:1'", "30,1,20.00,20.00,18"),
            ("UPDATE 'user:%' u SET n = (SELECT count(*) FROM 'order:%' o WHERE o.user = u.age) WHERE id", "3,0"),
            ("UPDATE WHERE KEY IN (SELECT 'user:' || user FROM 'order:%') SET n = n * 10, old = NULL", "1,0"),
            ("UPDATE WHERE KEY IN ('user:2', 'user:3') SET old = nullif(old, 'BOB@x.no') EXPIRE 1h", "2,0"),
            ("SELECT n, expires_at_ms > 0 FROM 'user:%' WHERE id", "20, 0,1 0,1"),
            ("SELECT count(*) FROM hash('user:%') WHERE field = 'old'", "0"),
            ("UPDATE 'doc:%' SET value = json_set(value, '$.state', 'done') WHERE value ->> 'n'", "1,0"),
            ("UPDATE 'hits:%' SET value = value + 1 WHERE true", "1,0"),
            ("SELECT value ->> 'state' FROM 'doc:%' UNION ALL SELECT value FROM 'hits:1'", "done open 10.50"),
            ("UPDATE 'row:%' SET n = n * 2 WHERE true", "2500,0"),
            ("DELETE FROM 'row:%' WHERE n >= 10 ORDER BY n DESC LIMIT 2494", "2494,0"),
            ("SELECT sum(n) FROM 'row:%'", "30"),
        ],
    );
}

#[test]
fn doubtful_repair_changes_nothing() {
    let _watchdog = Watchdog::minutes(5, "doubtful_repair_changes_nothing");
    let server = server_with_users();
    let state = || ask(&server, "SELECT key, revision FROM keys").out;
    let before = state();
    refuse(
        &server,
        &[
            ("UPDATE 'user:%' SET email = lower(emial) WHERE id", "did you mean email?"),
            ("UPDATE WHERE KEY IN ('user:1') SET email = lower(emial)", "did you mean email?"),
            ("DELETE FROM 'user:%' WHERE emial IS NULL", "did you mean email?"),
            ("DELETE FROM 'user:%' WHERE id NOT IN (SELECT member FROM set('actve'))", "no key matches"),
            ("DELETE FROM 'user:%' WHERE 'email' != 'x'", "compares two constants"),
            ("UPDATE 'user:%' SET age = age * 2 WHERE id", "age of 'user:2' would be NULL"),
            ("UPDATE 'doc:%' SET value = value ->> 'n' WHERE true", "value of 'doc:2' would be NULL"),
            ("UPDATE 'user:%' SET a = 1 WHERE true", "'user:list' is a list"),
            ("UPDATE 'user:%' SET Email = lower(Email) WHERE id", "in SET, write email"),
            ("UPDATE 'user:%' SET 'email' = lower('email') WHERE id", "not the field"),
            ("UPDATE 'user:%' SET n = 1 + max(id) WHERE id", "cannot total"),
            ("UPDATE 'user:%' SET expires_at_ms = 5 WHERE id", "EXPIRE 1h"),
            ("UPDATE 'user:%' u SET u.age = 5 WHERE id", "leave out the alias"),
            ("UPDATE 'user:%' SET day = 2024-01-31 WHERE id", "single quotes"),
            ("UPDATE 'user:%' SET a = lower(id) IF REVISION = 1", "takes no IF"),
            ("UPDATE 'user:9' SET a = lower(a)", "NOTFOUND"),
            ("UPDATE 'user:%' SET a = 1", "add WHERE true"),
            ("UPDATE 'user:%' SET email = lower(email)", "add WHERE true"),
            ("UPDATE 'user:%' EXPIRE 1h", "add WHERE true"),
            ("DELETE FROM 'user:%'", "this works: DELETE FROM 'user:%' WHERE true;"),
        ],
    );
    let truncated = piped(&["--connect", server.address()], "DELETE FROM 'user:%' WHERE id");
    assert!(truncated.code == Some(1) && truncated.err.contains("may be truncated"), "{}", truncated.err);
    assert_eq!(state(), before);
}

#[test]
fn only_a_percent_sign_with_where_makes_a_pattern() {
    let _watchdog = Watchdog::minutes(5, "only_a_percent_sign_with_where_makes_a_pattern");
    let server = Server::start(&["--segments", "8"]);
    write(&server, ["a%b", "a_b", "axb"].map(|key| format!("HSET {key} n 1")));
    expect(
        &server,
        &[
            ("UPDATE 'a%b' SET n = 2", ""),
            ("UPDATE 'a%b' SET n = n * 2", "1,0"),
            ("UPDATE 'a_b' SET n = 7 WHERE n", "1,0"),
            ("SELECT n FROM 'a%'", "4 7 1"),
            (r"DELETE FROM 'a\%b' WHERE true", "1,0"),
            ("DELETE FROM 'a%b' WHERE true", "2,0"),
        ],
    );
}

#[test]
fn statement_changes_only_the_expiry() {
    let _watchdog = Watchdog::minutes(5, "statement_changes_only_the_expiry");
    let server = server_with_users();
    let mut wire = server.wire();
    wire.exchange("EXPIRE user:1 100; SELECT 2; SADD s a", ":1; +OK; :1");
    let revision = ask(&server, ".use 2\nSELECT revision FROM keys").out.lines().last().unwrap().to_string();
    let guarded = format!(".use 2\nUPDATE 's' EXPIRE 1h IF REVISION = {revision}");
    let hours = "SELECT round((expires_at_ms - unixepoch() * 1000) / 3.6e6) FROM 'user:%'";
    expect(
        &server,
        &[
            (&guarded, "1"),
            ("UPDATE 'user:%' EXPIRE 2h WHERE expires_at_ms IS NULL", "3,0"),
            ("UPDATE 'user:2' EXPIRE NEVER", "1"),
            ("BEGIN; UPDATE 'user:3' EXPIRE 5h; COMMIT", "1"),
            ("UPDATE 'user:9' EXPIRE 5h", "0"),
            (hours, "0.0  5.0 2.0"),
            ("UPDATE WHERE KEY IN (SELECT key FROM 'user:%') EXPIRE NEVER", "3,0"),
            ("SELECT count(expires_at_ms), sum(elements) FROM 'user:%'", "0,10"),
        ],
    );
    refuse(
        &server,
        &[
            (&guarded, "CONDITIONFAILED"),
            ("BEGIN; UPDATE 'user:1' EXPIRE 1h IF REVISION = 1; COMMIT", "takes no IF"),
            ("UPDATE 'user:%' EXPIRE 60 WHERE true", "has no unit"),
        ],
    );
}

#[test]
fn expiry_needs_the_permission_of_its_command() {
    let _watchdog = Watchdog::minutes(5, "expiry_needs_the_permission_of_its_command");
    let mut users = tempfile::NamedTempFile::new().unwrap();
    users.write_all(b"user default on nopass ~* +@all\nuser app on >app ~app:* +@read +@connection +expire\n").unwrap();
    let server = Server::start(&["--acl-file", users.path().to_str().unwrap()]);
    write(&server, ["MSET app:1 a secret b"]);
    let as_app = |text: &str| ask(&server, &format!("AUTH app app\n{text}"));
    assert_eq!(as_app("UPDATE 'app:%' EXPIRE 1h WHERE true").out.lines().last(), Some("1,0"));
    for text in ["UPDATE 'app:1' EXPIRE NEVER", "UPDATE 'secret' EXPIRE 1h IF REVISION = 1", "SELECT * FROM queues"] {
        assert!(as_app(text).err.contains("NOPERM"), "{text}");
    }
}

#[test]
fn queues_are_a_table_and_changing_their_keys_gets_a_warning() {
    let _watchdog = Watchdog::minutes(5, "queues_are_a_table_and_changing_their_keys_gets_a_warning");
    let server = server_with_users();
    expect(&server, &[("SELECT count(*) FROM queues", "0")]);
    write(
        &server,
        [
            "HSET bull:it's:meta opts.maxLenEvents 1",
            "HSET shop:007:meta opts.maxLenEvents 1",
            "ZADD shop:007:failed 1 1 2 2",
            "HSET shop:007:1 failedReason x",
            "HSET bull:it's:1 name a",
            "HSET bull:other name a",
            "SADD rq:queues rq:queue:low",
            "HSET rq:job:1 status failed",
        ],
    );
    expect(
        &server,
        &[
            ("SELECT queue, failed FROM queues WHERE library = 'BullMQ' ORDER BY failed DESC", "shop:007,2 it's,0"),
            ("SELECT count(*) FROM queues q, zset(q.queue || ':failed')", "2"),
            ("WITH queues AS (SELECT 5) SELECT * FROM queues", "5"),
            ("DELETE FROM 'bull:o%' WHERE true", "1,0"),
            ("DELETE WHERE KEY LIKE 'doc:%'", "2"),
        ],
    );
    for (text, library) in [
        ("DELETE FROM 'shop:%' WHERE failedReason IS NOT NULL", "BullMQ"),
        ("UPDATE 'bull:it''s:1' SET name = upper(name)", "BullMQ"),
        ("DELETE WHERE KEY LIKE 'rq:job:%'", "RQ"),
        ("DELETE WHERE KEY LIKE 'bull:%'", "BullMQ"),
    ] {
        let Said { code, err, .. } = ask(&server, text);
        let is_warned = err.lines().count() == 1 && err.contains(&format!("{library}'s own tools are safer"));
        assert!(code == Some(0) && is_warned, "{text}: {err}");
    }
}
