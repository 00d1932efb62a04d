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
