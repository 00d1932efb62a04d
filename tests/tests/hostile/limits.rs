//! Limits of the process. More connections than it may have files: the server's own files come first.

use skink_tests::wire::request;
use skink_tests::{Watchdog, Wire, binary};
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

/// Ends the server with the test.
struct Limited(Child);

impl Drop for Limited {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A server whose shell sets this limit.
fn limited(folder: &std::path::Path, limit: &str) -> Command {
    let mut command = Command::new("sh");
    command
        .args(["-c", &format!("ulimit {limit} && exec \"$0\" \"$@\"")])
        .arg(binary::skink())
        .args(["serve", "--segments", "8", "--listen", "127.0.0.1:0", "--data"])
        .arg(folder.join("data"));
    command
}

/// The same, and where it listens.
fn start(folder: &std::path::Path, limit: &str) -> (Limited, String) {
    let mut child = limited(folder, limit)
        .stdout(Stdio::piped())
        .stderr(std::fs::File::create(folder.join("log")).unwrap())
        .spawn()
        .unwrap();
    let mut line = String::new();
    BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();
    let address = line.split(' ').find(|word| word.starts_with("127.0.0.1:")).unwrap().to_string();
    (Limited(child), address)
}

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
    let (_server, address) = start(folder.path(), "-n 300");
    let refused = crowd(&address, 150);
    assert!((60..100).contains(&refused), "{refused} were refused");
    let log = std::fs::read_to_string(folder.path().join("log")).unwrap();
    assert!(log.contains("ulimit -n"), "{log}");
}

#[test]
fn a_low_limit_is_raised_where_that_is_allowed() {
    let _watchdog = Watchdog::minutes(5, "a_low_limit_is_raised_where_that_is_allowed");
    let folder = tempfile::tempdir().unwrap();
    let (_server, address) = start(folder.path(), "-Sn 100");
    assert_eq!(crowd(&address, 150), 0);
}

/// The system would end the process without a word.
#[test]
fn who_may_not_make_long_files_is_told_so() {
    let _watchdog = Watchdog::minutes(5, "who_may_not_make_long_files_is_told_so");
    let folder = tempfile::tempdir().unwrap();
    let output = limited(folder.path(), "-f 1000").output().unwrap();
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code().is_some_and(|code| code != 0) && text.contains("ulimit -f"), "{output:?}");
}

#[test]
fn who_may_not_open_the_files_of_all_segments_is_told_so_before_they_have_keys() {
    let _watchdog = Watchdog::minutes(1, "who_may_not_open_the_files_of_all_segments_is_told_so");
    let folder = tempfile::tempdir().unwrap();
    let output = limited(folder.path(), "-n 39").output().unwrap();
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(1) && text.contains("each of its 8 segments keeps one open"), "{output:?}");
}
