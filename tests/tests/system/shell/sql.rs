//! Queries, and changes of the keys that they find. `sql_oracle` compares many more results with a plain evaluator.

use super::{Said, said, write};
use skink_tests::wire::request;
use skink_tests::{Server, Watchdog};
use std::io::Write;

/// Returns a command followed by `count` copies of `item`, with their numbers in place of each `#`.
pub(super) fn many(start: &str, item: &str, count: usize) -> String {
    start.to_string() + &String::from_iter((0..count).map(|it| format!(" {}", item.replace('#', &it.to_string()))))
}

pub(super) fn ask(server: &Server, text: &str) -> Said {
    said(&["--connect", server.address(), "-c", &format!(".mode raw\n{text}")])
}

/// Checks the rows of each statement, which are joined by spaces, and that it has no warning.
#[track_caller]
pub(super) fn expect(server: &Server, cases: &[(&str, &str)]) {
    for (text, expected) in cases {
        let Said { code, out, err } = ask(server, text);
        assert_eq!((code, err.as_str()), (Some(0), ""), "{text}");
        assert_eq!(Vec::from_iter(out.lines().skip(1)).join(" "), *expected, "{text}");
    }
}

fn server_with_users() -> Server {
    let server = Server::start(&["--segments", "8"]);
    write(
        &server,
        [
            "HSET user:1 name Ann age 30 city Oslo id 42 price 19.90 zip 007",
            "HSET user:2 name Bob age 25 city Rome id 12345678901234567890 zip 7",
            "HSET user:3 name Cid age 41 city Oslo id 12345678901234567891",
            r#"RPUSH queue:default {"class":"A","user":"42"} {"class":"B","user":42} {"class":"A"}"#,
            r#"SET session:1 {"user":"ann"}"#,
        ],
    );
    server
}

#[test]
fn values_have_the_types_that_their_text_shows() {
    let _watchdog = Watchdog::minutes(5, "values_have_the_types_that_their_text_shows");
    let server = server_with_users();
    server.wire().call(&[b"SET", b"bin:\xff", b"\x00\xfe"]);
    expect(
        &server,
        &[
            ("SELECT price * 10, \"price#text\", zip, typeof(zip) FROM 'user:1'", "199.0,19.90,007,text"),
            ("SELECT name FROM 'user:%' WHERE id = 42 AND id = '42' AND id IN ('42') AND price = '19.90'", "Ann"),
            ("SELECT name FROM 'user:%' WHERE id = 12345678901234567891", "Cid"),
            (
                "SELECT name FROM 'user:%' WHERE zip = 7 UNION ALL SELECT name FROM 'user:%' WHERE zip = '007'",
                "Ann Bob Ann",
            ),
            ("SELECT name, j.position FROM list('queue:%') j JOIN 'user:%' ON id = j.value ->> 'user'", "Ann,0 Ann,1"),
            ("SELECT count(*) FROM 'user:%' WHERE name LIKE 'a%' OR key LIKE 'USER%'", "0"),
            ("SELECT value ->> 'class', count(*) FROM list('queue:default') GROUP BY 1", "A,2 B,1"),
            ("SELECT type, count(*), sum(bytes) FROM keys WHERE key LIKE 'session:%' GROUP BY 1", "string,1,14"),
            ("SELECT hex(key), hex(value), typeof(value) FROM '%' WHERE key = X'62696e3aff'", "62696E3AFF,00FE,blob"),
            ("SELECT k.key, count(*) FROM keys k, list(k.key) GROUP BY 1", "queue:default,3"),
            ("DESCRIBE 'session:%'", r#"key,text,1 of 1,session:1 value,json,1 of 1,"{""user"":""ann""}""#),
            (".tables session:%", "'session:%',string,1,14"),
        ],
    );
    let query = "SELECT name AS \"first name\", price, zip FROM 'user:%' LIMIT 1";
    for (mode, expected) in [
        ("json", "[{\"first name\":\"Ann\",\"price\":19.90,\"zip\":\"007\"}]\n"),
        ("list", "first name|price|zip\nAnn|19.90|007\n"),
        ("vertical", "Ann\n"),
        ("table", "│ Ann        ┆ 19.90 ┆ 007 │\n"),
    ] {
        let out = ask(&server, &format!(".mode {mode}\n{query}")).out;
        assert!(out.contains(expected), "{out}");
    }
    assert_eq!(ask(&server, ".use 1\nSELECT count(*) FROM keys").out.lines().last(), Some("0"));
}

#[test]
fn hints_for_sql_in_statements_work() {
    let _watchdog = Watchdog::minutes(5, "hints_for_sql_in_statements_work");
    let server = server_with_users();
    for (text, expected) in [
        ("READ name WHERE KEY LIKE 'user:%' AND (city = 'Rome' OR age > 40);", "user:2,Bob user:3,Cid"),
        ("READ name WHERE KEY LIKE 'user:%' AND city IN ('Bern', 'Rome');", "user:2,Bob"),
        ("READ age WHERE KEY LIKE 'user:%' ORDER BY age DESC;", "user:3,41 user:1,30 user:2,25"),
        ("COUNT WHERE KEY LIKE 'user:%' GROUP BY city;", "Oslo,2 Rome,1"),
        ("UPDATE WHERE KEY LIKE 'user:%' AND city = 'Oslo' SET country = 'NO';", "2,0"),
        ("DELETE WHERE KEY LIKE 'user:%' AND age < 26;", "1,0"),
    ] {
        let Said { code, err, .. } = ask(&server, text);
        let (_, hint) = err.split_once("hint: this works: ").unwrap_or_else(|| panic!("{text}: {err}"));
        assert_eq!(code, Some(1));
        expect(&server, &[(hint, expected)]);
    }
    expect(
        &server,
        &[
            ("UPDATE 'user:1' SET age = age + 1, price = price - 0.05, visits = visits+2", ""),
            ("UPDATE WHERE KEY IN (SELECT key FROM 'session:%') SET value = 'none'", "1,0"),
            ("READ * WHERE KEY LIKE 'session:%'", "session:1,none"),
            ("SELECT name, age, country, visits FROM 'user:%'", "Ann,31,NO,2 Cid,41,NO,"),
        ],
    );
    // The statement is atomic, so the first sum is not kept.
    assert!(ask(&server, "UPDATE 'user:1' SET age = age + 1, name = name + 1").err.contains("not a decimal number"));
    server.wire().exchange("HMGET user:1 age price", "*2 31 19.85");
}

#[test]
fn mistakes_get_a_warning_or_an_error_and_change_nothing() {
    let _watchdog = Watchdog::minutes(5, "mistakes_get_a_warning_or_an_error_and_change_nothing");
    let server = server_with_users();
    for (text, code, expected) in [
        ("SELECT nmae FROM 'user:%'", 0, "no row of 'user:%' has the column nmae, so it is NULL; did you mean name?"),
        ("SELECT * FROM 'user:*'", 0, "the wildcard of a pattern is %"),
        ("SELECT value FROM 'queue:default'", 0, "so use FROM list('queue:default')"),
        ("SELECT member FROM list('queue:default')", 1, "has key, position, value"),
        ("SELECT name ->> 'a' FROM 'user:%'", 1, "json_valid"),
        ("WITH a AS (SELECT 1) DELETE FROM keys", 1, "a query only reads"),
        ("SELECT 1 FROM keys; ATTACH 'file' AS other", 1, "unknown command"),
        ("SELECT load_extension('file')", 1, "no such function"),
        ("SELECT * FROM pragma_database_list", 1, "no such table"),
        ("DELETE WHERE KEY IN (SELECT key, name FROM 'user:%')", 1, "exactly one column"),
        ("DELETE WHERE KEY IN (SELECT key FROM 'user:%') AND age > 1", 1, "into the query"),
        ("DELETE WHERE KEY IN (SELECT name FROM 'user:%')", 0, "are not existing keys"),
        ("UPDATE WHERE KEY IN (SELECT key FROM 'queue:%') SET a = 1", 1, "WRONGTYPE"),
        ("UPDATE 'user:1' SET age = idd + 1", 1, "did you mean id?"),
        ("UPDATE 'user:1' SET age = 1, age = age + 1", 1, "only once"),
        ("BEGIN; DELETE 'user:1'; SELECT 1 FROM keys; COMMIT;", 1, "a query cannot run between"),
        ("SELECT 2; FLUSHDB", 1, "did not switch databases"),
        ("GETT user:1", 1, "did you mean GET?"),
    ] {
        let said = ask(&server, text);
        assert!(said.code == Some(code) && said.err.contains(expected), "{text}: {:?} {}", said.code, said.err);
    }
    server.wire().exchange("DBSIZE; HGET user:1 age", ":5; 30");
}

#[test]
fn large_tables_are_read_in_pages() {
    let _watchdog = Watchdog::minutes(5, "large_tables_are_read_in_pages");
    let server = Server::start(&["--segments", "8"]);
    let collections = [("RPUSH list", "#"), ("SADD set", "#"), ("ZADD zset", "# m#"), ("HSET hash", "f# #")];
    write(&server, collections.map(|(start, item)| many(start, item, 6000)));
    write(&server, (0..6000).map(|number| format!("XADD stream * n {number}")));
    write(
        &server,
        (0..3000).map(|number| format!("HSET row:{number:04} n {number}")).chain(["HSET row:z late 1".into()]),
    );
    let (mut wire, largest) = (server.wire(), vec![b'x'; 16 << 20]);
    wire.send(&[request(&[b"SET", b"big:1", &largest]), request(&[b"RPUSH", b"big:2", b"1", &largest])].concat());
    let long = &largest[..2 << 20];
    wire.send(&request(&[b"HSET", b"doc", b"a", long, b"b", long, b"c", long, b"title", b"t", b"owner", b"o"]));
    wire.exchange("", "+OK; :2; :5");
    assert_eq!(ask(&server, "DESCRIBE 'doc'").out.lines().count(), 7);
    let sum = "6000,17997000";
    expect(
        &server,
        &[
            ("SELECT count(*), sum(value) FROM list('list') WHERE value = position", sum),
            ("SELECT count(*), sum(member) FROM set('set')", sum),
            ("SELECT count(*), sum(score) FROM zset('zset') WHERE member = 'm' || score", sum),
            ("SELECT count(*), sum(value) FROM hash('hash')", sum),
            ("SELECT count(DISTINCT id), sum(n) FROM stream('stream')", sum),
            ("SELECT f0 + f2999 + f5999 FROM 'hash'", "8998"),
            ("SELECT count(*) FROM 'row:%' a JOIN 'row:%' b ON a.n = b.n + 1", "2999"),
            ("SELECT * FROM 'row:%' WHERE n IS NULL", "row:z,,1"),
            (
                "SELECT length(value) FROM 'big:1' UNION ALL SELECT length(value) FROM list('big:2')",
                "16777216 1 16777216",
            ),
            ("UPDATE WHERE KEY IN (SELECT key FROM 'row:%' WHERE n > 99) SET n = n - 100", "2900,0"),
            ("DELETE WHERE KEY IN (SELECT key FROM 'row:%' WHERE n < 1500)", "1600,0"),
        ],
    );
    // The header has been printed when the last row shows another field.
    let Said { out, err, .. } = ask(&server, "SELECT * FROM 'row:%'");
    assert!(out.lines().count() == 1402 && err.contains("leaves out: \"late\""), "{err}");

    let requests = |text: &str| {
        let before = server.info("total_commands_processed");
        assert_eq!(ask(&server, text).code, Some(0));
        server.info("total_commands_processed") - before
    };
    write(&server, (0..10).map(|part| many("MSET", &format!("many:{part}:# #"), 10_000)));
    let (first, all) = (requests("SELECT * FROM keys LIMIT 1"), requests("SELECT count(*) FROM keys"));
    assert!(first + 20 < all, "{first} and {all} requests");
}

#[test]
fn ids_match_as_numbers_and_as_texts() {
    let _watchdog = Watchdog::minutes(5, "ids_match_as_numbers_and_as_texts");
    let server = server_with_users();
    write(&server, [r#"HSET order:1 data {"user":"42"} low -12345678901234567890"#, "SADD index 42", "SET 42 x"]);
    let conditions = [
        "CASE id WHEN '41' THEN 0 WHEN '42' THEN 1 END",
        "(id) = '42' AND coalesce(id, 0) IN ('42') AND '42' IN (id, name) AND id IS NOT DISTINCT FROM '42'",
        "id = CAST(42 AS TEXT) AND id = '42' COLLATE NOCASE",
        "id IN (SELECT data ->> 'user' AS id FROM 'order:%')",
        "EXISTS (SELECT 1 FROM json_each('[\"42\"]') j WHERE u.id = j.value)",
        "EXISTS (WITH o AS (SELECT data ->> 'user' AS who FROM 'order:%') SELECT 1 FROM o WHERE o.who = u.id)",
        "EXISTS (SELECT 1 AS id FROM 'order:%' o WHERE o.data ->> 'user' = u.id AND low = -12345678901234567890)",
        "EXISTS (SELECT 1 FROM keys k WHERE k.key = u.id)",
        "name = 'Ann' AND (SELECT data ->> 'user' IN (SELECT id FROM 'user:%') FROM 'order:1')",
        "name = 'Ann' AND (SELECT count(*) FROM keys WHERE key IN (SELECT member FROM set('index')))",
    ];
    for condition in conditions {
        expect(&server, &[(&format!("SELECT name FROM 'user:%' u WHERE {condition}"), "Ann")]);
    }
}

#[test]
fn change_never_guesses_what_its_query_means() {
    let _watchdog = Watchdog::minutes(5, "change_never_guesses_what_its_query_means");
    let server = Server::start(&["--segments", "8"]);
    write(&server, (0..1500).map(|number| format!("HSET job:{number:04} state ok")));
    write(
        &server,
        ["HSET job:z customer ann type admin Email x", "HSET ses:1 customer ann", "HSET ses:2 customer bob n 1"],
    );
    write(&server, ["MSET 1.1 keep 1.10 old v1.1 keep v1.10 old", "SADD old 1.10"]);
    for (query, advice) in [
        ("SELECT key FROM 'ses:%' WHERE n IN (SELECT n FROM 'job:%')", "takes it from the outer query"),
        ("SELECT member + 0 FROM set('old')", "return a text"),
    ] {
        let Said { code, err, .. } = ask(&server, &format!("DELETE WHERE KEY IN ({query})"));
        assert!(code == Some(1) && err.contains("nothing was changed") && err.contains(advice), "{query}: {err}");
    }
    // No sample of the jobs has these fields.
    assert_eq!(ask(&server, "SELECT type FROM 'job:%'").out.trim_end().replace(['\r', '\n', '"'], ""), "typeadmin");
    expect(
        &server,
        &[
            ("DELETE WHERE KEY IN (SELECT key FROM 'ses:%' WHERE customer IN (SELECT customer FROM 'job:%'))", "1,0"),
            ("UPDATE WHERE KEY IN (SELECT key FROM 'job:%' WHERE email IS NULL) SET state = 'new'", "1500,0"),
            ("DELETE WHERE KEY IN (SELECT key FROM 'job:%' WHERE type IS NOT 'admin')", "1500,0"),
            ("DELETE WHERE KEY IN (SELECT p || member FROM set('old'), (SELECT '' p UNION SELECT 'v'))", "2,0"),
            ("SELECT key FROM keys", "1.1 job:z old ses:2 v1.1"),
        ],
    );
}

#[test]
fn query_has_the_permissions_of_its_user() {
    let _watchdog = Watchdog::minutes(5, "query_has_the_permissions_of_its_user");
    let mut users = tempfile::NamedTempFile::new().unwrap();
    users.write_all(b"user default on nopass ~* +@all\nuser app on >app ~app:* +@read +@connection\n").unwrap();
    let server = Server::start(&["--acl-file", users.path().to_str().unwrap()]);
    write(&server, ["HSET app:1 n 1", "HSET secret n classified"]);
    let as_app = |text: &str| ask(&server, &format!("AUTH app app\n{text}"));
    for text in
        ["SELECT n FROM 'app:%'", "SELECT n FROM '%' WHERE key LIKE 'app:%'", "SELECT count(*) FROM hash('app:1')"]
    {
        let Said { out, err, .. } = as_app(text);
        assert_eq!((out.lines().last(), err.as_str()), (Some("1"), ""), "{text}");
    }
    for text in
        ["SELECT * FROM '%'", "SELECT n FROM 'secret'", ".tables", "DELETE WHERE KEY IN (SELECT key FROM 'app:%')"]
    {
        let Said { code, out, err } = as_app(text);
        assert!(code == Some(1) && err.contains("NOPERM") && !out.contains("classified"), "{text}: {out}{err}");
    }
    server.wire().exchange("DBSIZE", ":2");
}

#[test]
fn snapshot_keeps_its_state_and_refuses_invalid_requests() {
    let _watchdog = Watchdog::minutes(5, "snapshot_keeps_its_state_and_refuses_invalid_requests");
    let server = Server::start(&[]);
    let mut wire = server.wire();
    wire.exchange("MSET a 1 b 2 c 3; STATEMENT SCAN; STATEMENT SNAPSHOT; FLUSHALL", "+OK; -ERR; 0-16383; +OK");
    wire.exchange("STATEMENT CALL GET b; STATEMENT SCAN MAX (c DESC COUNT 1", "2; *2 b *1 *7 b +string :1");
    wire.exchange("STATEMENT SCAN KEYS none c; STATEMENT SCAN MIN (b MAX (b", "*2 *1 *7 c; *2 *0");
    for invalid in
        ["SNAPSHOT", "SCAN COUNT 0", "SCAN MIN a", "SCAN CONTENTS x", "SCAN LIKE", "SCAN DESC KEYS a", "CALL KEYS *"]
    {
        wire.exchange(&format!("STATEMENT {invalid}"), "-ERR");
    }
    wire.exchange("STATEMENT CLOSE; STATEMENT CALL GET b; DBSIZE", "+OK; -ERR; :0");
}
