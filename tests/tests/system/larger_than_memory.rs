//! A state four times as large as the memory that the server may use.

use skink_tests::cgroup::Cgroup;
use skink_tests::limited::LimitedServer;
use skink_tests::wire::request;
use skink_tests::{Watchdog, Wire};

const MEMORY: u64 = 64 << 20;
const VALUE_LEN: usize = 4000;
const KEYS: usize = 4 * MEMORY as usize / VALUE_LEN;
const OPTIONS: &[&str] = &["--segments", "64", "--log-file-mb", "4", "--max-value-mb", "1"];

fn key(number: usize) -> Vec<u8> {
    format!("key/{number}").into_bytes()
}

fn value(number: usize) -> Vec<u8> {
    format!("{number:08}").repeat(VALUE_LEN / 8).into_bytes()
}

fn assert_value(wire: &mut Wire, number: usize, suffix: &str) {
    let expected =
        [format!("${}\r\n", VALUE_LEN + suffix.len()).as_bytes(), &value(number), suffix.as_bytes(), b"\r\n"].concat();
    assert!(wire.call(&[b"GET", &key(number)]) == expected, "key {number}");
}

/// Returns the bytes that the IO threads have read from the disk.
fn bytes_read_for_clients(server: &LimitedServer) -> u64 {
    let threads = std::fs::read_dir(format!("/proc/{}/task", server.pid())).unwrap().map(|it| it.unwrap().path());
    let read = |thread: std::path::PathBuf| {
        std::fs::read_to_string(thread.join("comm")).ok().filter(|name| name.starts_with("skink-io"))?;
        let counters = std::fs::read_to_string(thread.join("io")).ok()?;
        counters.lines().find_map(|line| line.strip_prefix("read_bytes: "))?.parse::<u64>().ok()
    };
    threads.filter_map(read).sum()
}

fn major_faults(server: &LimitedServer) -> u64 {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", server.pid())).unwrap();
    stat.split(' ').nth(11).unwrap().parse().unwrap()
}

/// Reads all keys in order, and returns their number.
fn export(connection: &mut redis::Connection) -> usize {
    redis::cmd("EXPORT").arg("BEGIN").exec(connection).unwrap();
    let (mut last, mut count) = (None::<String>, 0);
    loop {
        let rows: Vec<(String, Vec<u8>, u64, Option<u64>)> =
            redis::cmd("EXPORT").arg("NEXT").arg(0).arg(&last).query(connection).unwrap();
        let Some((key, ..)) = rows.last() else { break };
        (last, count) = (Some(key.clone()), count + rows.len());
    }
    redis::cmd("EXPORT").arg("END").exec(connection).unwrap();
    count
}

#[test]
#[ignore = "needs root to limit the server's memory with a cgroup"]
fn state_of_four_times_the_memory_is_served() {
    let _watchdog = Watchdog::minutes(10, "state_of_four_times_the_memory_is_served");
    let cgroup = Cgroup::with_memory(MEMORY).expect("this test needs root and the cgroup memory controller");
    // The default temporary directory may be in memory.
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let server = LimitedServer::start_in(&cgroup, folder.path(), OPTIONS);
    let mut wire = server.wire();
    for numbers in (0..KEYS).collect::<Vec<_>>().chunks(100) {
        numbers.iter().for_each(|number| wire.send(&request(&[b"SET", &key(*number), &value(*number)])));
        numbers.iter().for_each(|_| assert_eq!(wire.reply(), b"+OK\r\n"));
    }
    assert_eq!(wire.say("CHECKPOINT"), "+OK\\r\\n");

    // A read fetches the pages of its record, and not their neighbours.
    let scattered = || (0..1000).map(|number| number * 7919 % KEYS);
    let before = bytes_read_for_clients(&server);
    scattered().for_each(|number| assert_value(&mut wire, number, ""));
    let per_read = (bytes_read_for_clients(&server) - before) / 1000;
    let page = rustix::param::page_size() as u64;
    assert!((page / 4..4 * page).contains(&per_read), "{per_read} bytes per read");

    for number in scattered() {
        assert_eq!(wire.call(&[b"APPEND", &key(number), b"+"]), format!(":{}\r\n", VALUE_LEN + 1).as_bytes());
    }
    drop(server);
    let server = LimitedServer::start_in(&cgroup, folder.path(), OPTIONS);
    let mut wire = server.wire();
    scattered().for_each(|number| assert_value(&mut wire, number, "+"));

    // An export leaves in memory most of what other clients have read.
    let mut connection =
        redis::Client::open(format!("redis://{}", server.address())).unwrap().get_connection().unwrap();
    let mut read_working_set = || {
        let before = bytes_read_for_clients(&server);
        (0..KEYS / 32).for_each(|number| assert!(wire.call(&[b"GET", &key(number)]).len() > VALUE_LEN));
        bytes_read_for_clients(&server) - before
    };
    read_working_set();
    assert_eq!(export(&mut connection), KEYS);
    let read_again = read_working_set();
    assert!(read_again < (KEYS / 32 * VALUE_LEN / 2) as u64, "{read_again} bytes were read again");

    // Scans and compaction read whole files, many pages at a time.
    let before = major_faults(&server);
    let (mut cursor, mut found) = (0_u64, 0);
    while found == 0 || cursor != 0 {
        let (next, keys): (u64, Vec<String>) =
            redis::cmd("SCAN").arg(cursor).arg("COUNT").arg(500).query(&mut connection).unwrap();
        (cursor, found) = (next, found + keys.len());
    }
    assert_eq!(found, KEYS);
    assert!(!wire.say("STATEMENT COMPACT").starts_with('-'));
    let faults = major_faults(&server) - before;
    assert!(faults < KEYS as u64 / 2, "{faults} page faults");
}
