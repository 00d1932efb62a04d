//! Limits of the process. More connections than it may have files: the server's own files come first.

use skink_tests::limited::{self, LimitedServer};
use skink_tests::wire::request;
use skink_tests::{Watchdog, Wire};

const SMALL: &[&str] = &["--segments", "8"];

/// Connects so many clients, of which each asks something and stays; answers with how many were refused.
fn crowd(address: &str, count: usize) -> usize {
    let mut wires: Vec<Wire> = (0..count).map(|_| Wire::try_connect(address).unwrap()).collect();
    let is_refused = |wire: &mut Wire| {
        // Who is refused may be gone before the question.
        let _ = wire.try_send(&request(&[b"PING"]));
        !wire.try_reply().is_ok_and(|reply| reply == b"+PONG\r\n")
    };
    let refused = wires.iter_mut().filter_map(|wire| is_refused(wire).then_some(())).count();
    // The files that work takes are there: a new log file, a checkpoint.
    let one = wires.first_mut().unwrap();
    for number in 0..10 {
        assert_eq!(one.call(&[b"SET", format!("k{number}").as_bytes(), &[b'v'; 9_000]]), b"+OK\r\n");
        assert_eq!(one.say("CHECKPOINT"), "+OK\\r\\n");
    }
    refused
}

#[test]
fn idle_connections_leave_the_server_the_files_that_it_needs() {
    let _watchdog = Watchdog::minutes(5, "idle_connections_leave_the_server_the_files_that_it_needs");
    let folder = tempfile::tempdir().unwrap();
    let server = LimitedServer::start(folder.path(), "-n 300", SMALL);
    let refused = crowd(server.address(), 150);
    assert!((60..100).contains(&refused), "{refused} were refused");
    let log = std::fs::read_to_string(folder.path().join("log")).unwrap();
    assert!(log.contains("ulimit -n"), "{log}");
}

#[test]
fn a_low_limit_is_raised_where_that_is_allowed() {
    let _watchdog = Watchdog::minutes(5, "a_low_limit_is_raised_where_that_is_allowed");
    let folder = tempfile::tempdir().unwrap();
    let server = LimitedServer::start(folder.path(), "-Sn 100", SMALL);
    assert_eq!(crowd(server.address(), 150), 0);
}

/// The system would end the process without a word.
#[test]
fn who_may_not_make_long_files_is_told_so() {
    let _watchdog = Watchdog::minutes(5, "who_may_not_make_long_files_is_told_so");
    let folder = tempfile::tempdir().unwrap();
    let output = limited::serve(folder.path(), "-f 1000", SMALL).output().unwrap();
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code().is_some_and(|code| code != 0) && text.contains("ulimit -f"), "{output:?}");
}

#[test]
fn who_may_not_open_the_files_of_all_segments_is_told_so_before_they_have_keys() {
    let _watchdog = Watchdog::minutes(1, "who_may_not_open_the_files_of_all_segments_is_told_so");
    let folder = tempfile::tempdir().unwrap();
    let output = limited::serve(folder.path(), "-n 39", SMALL).output().unwrap();
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(1) && text.contains("each of its 8 segments keeps one open"), "{output:?}");
}
