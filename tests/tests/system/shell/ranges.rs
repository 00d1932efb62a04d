//! Ranges that exceed one reply.

use super::{done, said, start};
use skink_tests::{Server, Watchdog};
use std::io::{BufRead, BufReader};

/// More keys than fit in one reply.
const KEYS: usize = 66_000;

pub fn fill(server: &Server) {
    let pairs: Vec<(String, &str)> = (0..KEYS).map(|number| (format!("key:{number:05}"), "v")).collect();
    for part in pairs.chunks(KEYS / 2) {
        redis::cmd("MSET").arg(part).exec(&mut server.connect()).unwrap();
    }
}

#[test]
fn large_range_streams_from_one_state() {
    let _watchdog = Watchdog::minutes(10, "large_range_streams_from_one_state");
    let mut server = Server::start(&[]);
    fill(&server);
    let address = server.address().to_string();
    let refused = said(&["--connect", &address, "-c", "DELETE WHERE KEY > ''"]);
    assert!(refused.code == Some(1) && refused.err.contains("add LIMIT 65536"), "{}", refused.err);
    let json = done(&["--connect", &address, "-c", ".mode json\nREAD WHERE KEY > '' ORDER BY KEY DESC LIMIT 65999"]);
    let rows: Vec<serde_json::Value> = serde_json::from_str(&json).unwrap();
    assert!(rows.iter().map(|row| row["key"].as_str().unwrap()).eq((1..KEYS).rev().map(|it| format!("key:{it:05}"))));

    // Each shell stops in its first page until the pipe is read.
    let [(mut whole, whole_lines), (cut, cut_lines)] = [(); 2].map(|()| {
        let mut shell = start(&["--connect", &address, "-c", ".mode csv\nREAD WHERE KEY LIKE 'key:%'"]);
        let mut lines = BufReader::new(shell.stdout.take().unwrap()).lines();
        assert_eq!(lines.next().unwrap().unwrap(), "key,value,revision,expires_at_ms,type,size");
        (shell, lines)
    });
    assert_eq!(server.wire().say("FLUSHALL"), "+OK\\r\\n");
    assert_eq!(whole_lines.count(), KEYS);
    assert!(whole.wait().unwrap().success());
    server.kill9();
    let (rows, output) = (cut_lines.count(), cut.wait_with_output().unwrap());
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.code() == Some(1) && error.contains(&format!("stopped after {rows} rows")), "{error}");
}

#[test]
fn search_shows_a_column_for_each_field() {
    let _watchdog = Watchdog::minutes(5, "search_shows_a_column_for_each_field");
    let server = Server::start(&[]);
    server.wire().exchange("HSET a name Ann age 30 key k; HSET b name Bob age 4", ":3; :2");
    let run = |mode: &str, text: &str| done(&["--connect", server.address(), "-c", &format!(".mode {mode}\n{text}")]);
    assert_eq!(run("csv", "READ name, town WHERE age > 3"), "key,name,town\na,Ann,\nb,Bob,\n");
    assert_eq!(run("json", "READ key, 'key' WHERE age > 4"), "[{\"key\":\"a\",\"'key'\":\"k\"}]\n");
    assert_eq!(run("list", "COUNT WHERE age != 4; READ age WHERE age < 0"), "count\n1\nkey|age\n");
    assert!(run("list", "READ WHERE age = 4").contains("|type|size\nb|(2 fields)|"));

    // This result does not fit in one reply.
    let long = "v".repeat(1 << 20);
    (0..5).for_each(|key| redis::cmd("HSET").arg(key).arg("f").arg(&long).exec(&mut server.connect()).unwrap());
    let csv = run("csv", "READ f, f, f, f, f, f, f, f WHERE f IS NOT NULL");
    assert!(csv.lines().map(|line| &line[..3]).eq(["key", "0,v", "1,v", "2,v", "3,v", "4,v"]));
}
