//! Damage to a running server's files. The scrubber must find it and report its location, and a bad index is rebuilt.

use super::{OPTIONS, State, files, load, newest_checkpoint, read_all};
use crate::access::monitoring::{get, metrics_address};
use rand::SeedableRng;
use rand::rngs::StdRng;
use skink_tests::cluster::wait_until;
use skink_tests::server::verify;
use skink_tests::{Server, Watchdog, seed};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

/// Number of keys, small enough for a quick scrubber pass.
const KEYS: usize = 1000;
/// Length of the record header that precedes the key; see docs/reference/formats.md.
const HEAD_LEN: usize = 48;

/// Returns the segment file and offset of the record with this key and value.
fn record_of(server: &Server, key: &[u8], value: &[u8]) -> (PathBuf, usize) {
    let sought = [key, value].concat();
    let found = files(&server.data().join("segments"), ".seg").into_iter().find_map(|file| {
        let bytes = std::fs::read(&file).unwrap();
        let at = bytes.windows(sought.len()).position(|window| window == sought)?;
        Some((file, at - HEAD_LEN))
    });
    found.unwrap_or_else(|| panic!("{} is in no segment file", key.escape_ascii()))
}

#[test]
fn scrubber_finds_unread_corruption() {
    let test = "scrubber_finds_unread_corruption";
    let _watchdog = Watchdog::minutes(5, test);
    let (mut state, mut random) = (State::new(), StdRng::seed_from_u64(seed(test)));
    let mut server = Server::start(OPTIONS);
    let mut wire = server.wire();
    load(&mut wire, &mut state, &mut random, 0..KEYS, 500);
    assert_eq!(wire.say("CHECKPOINT"), "+OK\\r\\n");
    load(&mut wire, &mut state, &mut random, KEYS..2 * KEYS, 500);
    // Corrupt one record from before the checkpoint and one from after it, in different files.
    let mut damaged: Vec<(&[u8], PathBuf)> = Vec::new();
    let mut lines = Vec::new();
    for numbers in [0..KEYS, KEYS..2 * KEYS] {
        let (key, file, record) = numbers
            .map(|number| {
                let (key, value) = state.get_key_value(format!("key:{number:05}").as_bytes()).unwrap();
                let (file, record) = record_of(&server, key, value);
                (key, file, record)
            })
            .find(|(_, file, _)| damaged.iter().all(|(_, other)| other != file))
            .unwrap();
        assert!(!server.log().contains(&format!("{} is damaged", file.display())), "{}", server.log());
        let bytes = std::fs::OpenOptions::new().read(true).write(true).open(&file).unwrap();
        let (mut byte, at) = ([0], (record + HEAD_LEN + key.len() + 3) as u64);
        bytes.read_exact_at(&mut byte, at).unwrap();
        bytes.write_all_at(&[byte[0] ^ 4], at).unwrap();
        let line = format!("{} is damaged at offset {record}", file.display());
        let is_found = || {
            let log = server.log();
            log.lines().any(|found| found.contains("the scrubber found corruption") && found.contains(&line))
        };
        wait_until("the scrubber", is_found, || format!("{line}; the server's log:\n{}", server.log()));
        damaged.push((key, file));
        lines.push(line);
    }
    // Passes are quick, so the scrubber has revisited the corrupt records by now.
    let log = server.log();
    assert!(lines.iter().all(|line| log.matches(line).count() == 1), "each corruption is logged once:\n{log}");
    // Only the two corrupt values are unreadable.
    let errors = read_all(&server, &state).unwrap();
    assert_eq!(errors.len(), damaged.len(), "{errors:?}");
    for (key, _) in &damaged {
        let reply = wire.call(&[b"GET", key]).escape_ascii().to_string();
        assert!(reply.starts_with("-DAMAGED "), "{reply}");
    }
    assert_eq!(wire.say("SET new value"), "+OK\\r\\n");
    assert!(server.is_alive());
}

#[test]
fn corruption_during_compaction_is_not_fatal() {
    let _watchdog = Watchdog::minutes(5, "corruption_during_compaction_is_not_fatal");
    let mut server = Server::start(&["--segments", "1", "--log-file-mb", "2", "--max-value-mb", "1"]);
    let mut wire = server.wire();
    assert_eq!(wire.say("SET damaged its-value"), "+OK\\r\\n");
    let (file, record) = record_of(&server, b"damaged", b"its-value");
    let file = std::fs::OpenOptions::new().write(true).open(file).unwrap();
    file.write_all_at(b"x", (record + HEAD_LEN + "damaged".len()) as u64).unwrap();
    // Vary the length, so that no write updates the previous record in place.
    (0..100).for_each(|number| assert_eq!(wire.call(&[b"SET", b"other", &vec![1; 100_000 + number]]), b"+OK\r\n"));
    wait_until("compaction", || server.log().contains("a segment cannot be compacted"), || server.log());
    assert!(wire.say("GET damaged").starts_with("-DAMAGED "));
    assert_eq!(wire.say("SET other value"), "+OK\\r\\n");
    assert!(server.is_alive());
}

#[test]
fn damaged_mapped_index_is_rebuilt_without_a_wrong_answer() {
    let test = "damaged_mapped_index_is_rebuilt_without_a_wrong_answer";
    let _watchdog = Watchdog::minutes(5, test);
    let (mut state, mut random) = (State::new(), StdRng::seed_from_u64(seed(test)));
    let mut server = Server::start(OPTIONS);
    let mut wire = server.wire();
    load(&mut wire, &mut state, &mut random, 0..16_000, 500);
    assert_eq!(wire.say("SAVE"), "+OK\\r\\n");
    let images = files(&newest_checkpoint(server.data()), ".idx");
    let open = |image| std::fs::OpenOptions::new().write(true).open(image).unwrap();
    // Unchanged pages of a mapping show what is written to the file.
    let first_tag = std::fs::read(&images[0]).unwrap()[4096];
    open(&images[0]).write_all_at(&[first_tag ^ 1], 4096).unwrap();
    open(&images[1]).write_all_at(&[0; 4096], 4096).unwrap();
    let script = "for n = 0, 15999 do local key = string.format('key:%05d', n) \
                  if redis.call('EXISTS', key) == 0 then redis.call('SET', key, 'default') end end";
    assert_eq!(wire.call(&[b"EVAL", script.as_bytes(), b"0"]), b"$-1\r\n");
    assert_eq!(read_all(&server, &state).unwrap(), [""; 0]);
    wait_until("the repair", || verify(server.data()).is_clean, || server.log());
    let log = server.log();
    assert_eq!(log.matches("rebuilding the index").count(), 2, "{log}");
    server.kill9();
    server.restart();
    assert_eq!(read_all(&server, &state).unwrap(), [""; 0]);
    assert_eq!(server.log().matches("rebuilding the index").count(), 2, "{}", server.log());
}

/// More repairs than would stop a member of a cluster.
#[test]
fn every_index_repair_is_reported_once_and_a_single_server_has_no_limit() {
    let test = "every_index_repair_is_reported_once_and_a_single_server_has_no_limit";
    let _watchdog = Watchdog::minutes(5, test);
    let (mut state, mut random) = (State::new(), StdRng::seed_from_u64(seed(test)));
    let mut server = Server::start(&[
        "--segments",
        "1",
        "--log-file-mb",
        "2",
        "--max-value-mb",
        "1",
        "--metrics-listen",
        "127.0.0.1:0",
    ]);
    load(&mut server.wire(), &mut state, &mut random, 0..4000, 500);
    assert_eq!(server.wire().say("SAVE"), "+OK\\r\\n");
    let image = files(&newest_checkpoint(server.data()), ".idx").remove(0);
    for count in 1..=6 {
        std::fs::OpenOptions::new().write(true).open(&image).unwrap().write_all_at(&[0; 4096], 4096).unwrap();
        let info = || server.wire().say("INFO skink");
        wait_until("the repair", || info().contains(&format!("repairs:index={count},segment=0,wal=0,replica=0")), info);
    }
    let file = image.file_name().unwrap().to_str().unwrap();
    for _ in 0..2 {
        server.wait_for_info("ready", |ready| ready == 1);
        let (info, history) = (server.wire().say("INFO skink"), server.wire().call(&[b"STATEMENT", b"SHOW HISTORY"]));
        assert!(info.contains("alarms:\\r") && info.contains(&format!("last_repair_file:{file}")), "{info}");
        let history = String::from_utf8(history).unwrap();
        for (number, step) in (1..=6).flat_map(|number| [(number, "began"), (number, "finished")]) {
            assert_eq!(history.matches(&format!("repair {number} (index) {step}: {file}")).count(), 1, "{history}");
        }
        let log = server.log();
        let address = metrics_address(&log[log.rfind("metrics on").unwrap()..]).unwrap();
        let ((_, metrics), (_, console)) = (get(&address, "GET", "/metrics"), get(&address, "GET", "/api/status"));
        assert!(metrics.contains("skink_repairs_total{kind=\"index\"} 6\n"), "{metrics}");
        assert!(metrics.contains(&format!("skink_last_repair_timestamp_seconds{{file=\"{file}\"}} 1")), "{metrics}");
        assert_eq!(console.matches(file).count(), 6, "{console}");
        server.stop();
        server.restart();
    }
    assert_eq!(read_all(&server, &state).unwrap(), [""; 0]);
}
