//! Searches: `READ` and `COUNT` with conditions on the fields of hashes.

use super::{say, send};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use redis::{Connection, FromRedisValue};
use skink_tests::wire::request;
use skink_tests::{Server, Watchdog, seed};
use std::collections::BTreeMap;

/// A key, and the values of the chosen fields.
type Row = (String, Vec<Option<String>>);

fn statement<T: FromRedisValue>(connection: &mut Connection, arguments: &[&str]) -> T {
    redis::cmd("STATEMENT").arg(arguments).query(connection).unwrap_or_else(|error| panic!("{arguments:?}: {error}"))
}

/// Reads the open cursor to its end.
fn pages(connection: &mut Connection) -> Vec<Vec<Row>> {
    type Record = (String, (String, u64, Vec<Option<String>>), i64, Option<i64>);
    let next = || Some(statement::<Vec<Record>>(connection, &["NEXT"])).filter(|page| !page.is_empty());
    std::iter::from_fn(next).map(|page| page.into_iter().map(|(key, hash, ..)| (key, hash.2)).collect()).collect()
}

#[test]
fn search_finds_hashes_by_their_fields() {
    let _watchdog = Watchdog::minutes(5, "search_finds_hashes_by_their_fields");
    let server = Server::start(&[]);
    for (mut connection, database) in [(server.connect(), 0), (server.connect_resp3(), 3)] {
        for line in [
            &format!("SELECT {database}"),
            "HSET user:1 name Ann age 30 id 9007199254740993",
            "HSET user:2 name Bob age 4 id 9007199254740992 key k from x",
            "HSET user:3 name Cid age old",
            "HSET user:4 name Expired age 99",
            "SET user:5 40",
            "ZADD user:6 50 age",
            &format!("HSET zoo{database} age 100"),
            "PEXPIRE user:4 1",
        ] {
            assert!(!say(&mut connection, line).starts_with('-'), "{line}");
        }
        std::thread::sleep(std::time::Duration::from_millis(5));
        for (text, expected) in [
            ("READ name, age WHERE KEY LIKE 'user:%' AND age >= 30 LIMIT 10", r#"[["user:1" ["Ann" "30"]]]"#),
            ("READ STALE WHERE KEY LIKE 'user:%' AND age >= 30", r#"[["user:1" [+hash :3]]]"#),
            ("READ from WHERE KEY < 'v' ORDER BY KEY DESC LIMIT 2", r#"[["user:3" [nil]] ["user:2" ["x"]]]"#),
            ("READ key, 'key' WHERE from = 'x' AND 'key' = 'k'", r#"[["user:2" ["k"]]]"#),
            ("READ KEY WHERE id = 9007199254740993", r#"[["user:1" []]]"#),
            ("READ KEY WHERE age > 0 LIMIT 0", "[]"),
            ("COUNT WHERE age >= 30", ":2"),
            ("COUNT WHERE age >= '30'", ":3"),
            ("COUNT WHERE age <> 4", ":2"),
            ("COUNT WHERE name IS NULL", ":1"),
            ("EXPLAIN COUNT WHERE age = 1", r#"["search: no index; ..."#),
            ("BEGIN; COUNT WHERE age = 1; COMMIT", "-SYNTAX a search by fields is not allowed between ..."),
            ("READ 'a'; COUNT WHERE age = 1", "-ERR DELETE WHERE, READ WHERE and COUNT must be sent in a ..."),
            ("DELETE WHERE KEY > '' AND age = 4", "-SYNTAX DELETE WHERE takes only conditions on KEY..."),
        ] {
            let reply = send(&mut connection, &[b"STATEMENT", text.as_bytes()]);
            let is_right = expected.strip_suffix("...").map_or(reply == expected, |start| reply.starts_with(start));
            assert!(is_right, "{text}: {reply}, not {expected}");
        }
        let count: &[u8] = b"COUNT WHERE age = 4";
        assert!(send(&mut connection, &[b"STATEMENT", b"CURSOR", count]).starts_with("-ERR a cursor reads"));
        assert_eq!(say(&mut connection, "WATCH a"), "+OK");
        assert!(send(&mut connection, &[b"STATEMENT", count]).contains("UNWATCH"));
    }
    // A search sees the writes before it in a pipeline, and none after it.
    let mut pipeline = redis::pipe();
    for number in 0..5 {
        pipeline.hset(number, "new", 1).ignore().cmd("STATEMENT").arg("COUNT WHERE new = 1");
    }
    assert_eq!(pipeline.query::<Vec<u32>>(&mut server.connect()).unwrap(), [1, 2, 3, 4, 5]);
}

const FIELDS: [&str; 3] = ["a", "limit", "value"];
const NUMBERS: [&str; 7] = ["-10", "-0.5", "0", "2", "2.0", "2.25", "10"];
const TEXTS: [&str; 7] = ["", "x", "2x", "x2", "02", "1e1", " 2"];

/// Tests a field's value, or `None` for a missing field.
type Test = Box<dyn Fn(Option<&str>) -> bool>;

/// Returns the text of a condition after its field, and its meaning.
fn random_condition(random: &mut StdRng) -> (String, Test) {
    let number = |text: &str| text.parse::<f64>().ok();
    let [low, high] = [(); 2].map(|()| *NUMBERS.choose(random).unwrap());
    let text = *[NUMBERS, TEXTS].concat().choose(random).unwrap();
    let operator = *["=", "!=", "<>", "<", "<=", ">", ">="].choose(random).unwrap();
    let holds = move |ordering: std::cmp::Ordering| {
        operator.replace("!=", "<>").contains(['<', '=', '>'][(ordering as i8 + 1) as usize])
    };
    let present = |test: Box<dyn Fn(&str) -> bool>| -> Test { Box::new(move |value| value.is_some_and(&test)) };
    match random.random_range(0..8) {
        0 => ("IS NULL".into(), Box::new(|value| value.is_none())),
        1 => ("IS NOT NULL".into(), present(Box::new(|_| true))),
        2 => (format!("LIKE '%{text}'"), present(Box::new(move |value| value.ends_with(text)))),
        3 => (
            format!("BETWEEN {low} AND {high}"),
            present(Box::new(move |value| (number(low)..=number(high)).contains(&number(value)))),
        ),
        4 | 5 => (format!("{operator} '{text}'"), present(Box::new(move |value| holds(value.cmp(text))))),
        _ => (
            format!("{operator} {low}"),
            present(Box::new(move |value| number(value).is_some_and(|it| holds(it.total_cmp(&number(low).unwrap()))))),
        ),
    }
}

#[test]
fn random_searches_agree_with_a_model() {
    let _watchdog = Watchdog::minutes(5, "random_searches_agree_with_a_model");
    let mut random = StdRng::seed_from_u64(seed("random_searches_agree_with_a_model"));
    let server = Server::start(&[]);
    let mut connection = server.connect();
    let mut hashes: BTreeMap<String, BTreeMap<&str, &str>> = BTreeMap::new();
    for _ in 0..60 {
        let mut writes = redis::pipe();
        for _ in 0..10 {
            let key = random.random_range(10..50).to_string();
            if random.random_ratio(1, 10) {
                writes.set(&key, "2");
                hashes.remove(&key);
                continue;
            }
            if !hashes.contains_key(&key) {
                writes.del(&key);
            }
            let (field, values) = (*FIELDS.choose(&mut random).unwrap(), [NUMBERS, TEXTS].concat());
            let value = *values.choose(&mut random).unwrap();
            writes.hset(&key, field, value);
            hashes.entry(key).or_default().insert(field, value);
        }
        writes.exec(&mut connection).unwrap();

        let (first, digit) = (random.random_range(0..30).to_string(), *["", "", "1"].choose(&mut random).unwrap());
        let mut found = Vec::from_iter(hashes.iter().filter(|(key, _)| **key >= first && key.contains(digit)));
        let mut clause = format!("WHERE KEY >= '{first}' AND KEY LIKE '%{digit}%'");
        for _ in 0..random.random_range(1..3) {
            let (field, (text, test)) = (FIELDS.choose(&mut random).unwrap(), random_condition(&mut random));
            found.retain(|(_, hash)| test(hash.get(field).copied()));
            clause += &format!(" AND {field} {text}");
        }
        assert_eq!(statement::<usize>(&mut connection, &[&format!("COUNT {clause}")]), found.len(), "{clause}");
        if random.random_bool(0.5) {
            found.reverse();
            clause += " ORDER BY KEY DESC";
        }
        if random.random_bool(0.5) {
            let limit = random.random_range(0..8);
            found.truncate(limit);
            clause += &format!(" LIMIT {limit}");
        }
        let values = |hash: &BTreeMap<_, &str>| FIELDS.map(|field| hash.get(field).map(|it| it.to_string())).into();
        let expected: Vec<Row> = found.into_iter().map(|(key, hash)| (key.clone(), values(hash))).collect();
        let read = format!("READ {} {clause}", FIELDS.join(", "));
        assert_eq!(statement::<Vec<Row>>(&mut connection, &[&read]), expected, "{read}");
        // A closed cursor counts until another thread has released its cut.
        while let Err(error) = redis::cmd("STATEMENT").arg("CURSOR").arg(&read).exec(&mut connection) {
            assert_eq!(error.code(), Some("TRYAGAIN"));
        }
        assert_eq!(pages(&mut connection).concat(), expected, "{read}");
    }
}

#[test]
fn large_result_needs_a_cursor_which_reads_one_state() {
    let _watchdog = Watchdog::minutes(5, "large_result_needs_a_cursor_which_reads_one_state");
    let server = Server::start(&[]);
    let mut connection = server.connect();
    let long = "v".repeat(1 << 20);
    (0..6).for_each(|key| redis::cmd("HSET").arg(key).arg("f").arg(&long).exec(&mut connection).unwrap());
    let read = |copies: usize| format!("READ f{} WHERE f > ''", ", f".repeat(copies - 1));
    let mut error = |text: String| send(&mut connection, &[b"STATEMENT", text.as_bytes()]);
    assert!(error(read(8)).ends_with("use STATEMENT CURSOR, or add LIMIT 4 and continue after the key '3'"));
    assert!(error(read(1000)).contains("ask for fewer"));

    statement::<()>(&mut connection, &["CURSOR", &read(1)]);
    assert_eq!(say(&mut connection, "FLUSHALL"), "+OK");
    let expected = Vec::from_iter((0..6).map(|key| vec![(key.to_string(), vec![Some(long.clone())])]));
    assert!(pages(&mut connection) == expected);
    assert!(say(&mut connection, "STATEMENT NEXT").contains("no export in progress"));
}

/// Creates hashes with a number `n` and a long field. Returns a condition that all meet, but only after milliseconds.
fn create_slow_hashes(connection: &mut Connection, count: u32) -> String {
    let long = "a".repeat(128 << 10) + "b";
    for number in 0..count {
        redis::cmd("HSET").arg(number).arg("n").arg(number).arg("long").arg(&long).exec(connection).unwrap();
    }
    format!(" AND long LIKE '%{}b'", "a".repeat(250))
}

#[test]
fn search_resumes_between_conditions() {
    let _watchdog = Watchdog::minutes(5, "search_resumes_between_conditions");
    let server = Server::start(&[]);
    let mut connection = server.connect();
    let slow = create_slow_hashes(&mut connection, 8).repeat(8);
    for (order, expected) in [("ASC", "0 2 3 5 7"), ("DESC", "7 5 3 2 0")] {
        let read = format!("READ n WHERE n != 1 AND n != 6{slow} AND n != 4 ORDER BY KEY {order}");
        let rows: Vec<Row> = statement(&mut connection, &[&read]);
        assert_eq!(Vec::from_iter(rows.into_iter().map(|row| row.0)).join(" "), expected);
    }
}

#[test]
fn long_searches_block_nobody_and_end_with_their_clients() {
    let _watchdog = Watchdog::minutes(5, "long_searches_block_nobody_and_end_with_their_clients");
    let server = Server::start(&[]);
    let mut connection = server.connect();
    let read = format!("READ n WHERE n >= 0{} AND n < 0", create_slow_hashes(&mut connection, 200).repeat(62));
    // There are more of them than permits for slices or long searches.
    let mut searchers = [(); 6].map(|()| server.wire());
    let [with_cursor, others @ ..] = &mut searchers;
    assert_eq!(with_cursor.call(&[b"STATEMENT", b"CURSOR", read.as_bytes()]), b"+OK\r\n");
    with_cursor.send(&request(&[b"STATEMENT", b"NEXT"]));
    others.iter_mut().for_each(|wire| wire.send(&request(&[b"STATEMENT", read.as_bytes()])));

    assert_eq!(say(&mut connection, "SET new 1"), "+OK");
    assert_eq!(say(&mut connection, "KEYS n*"), r#"["new"]"#);
    for wire in &mut searchers {
        wire.send(&request(&[b"PING"]));
        wire.finish();
    }
    searchers.iter_mut().for_each(|wire| wire.exchange("", "-ERR the search was cancelled; +PONG"));
    assert_eq!(statement::<u32>(&mut connection, &["COUNT WHERE n >= 100"]), 100);
}
