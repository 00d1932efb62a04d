//! Blocked or closed output and SIGHUP neither stall nor stop a server.

use super::process::Process;
use rustix::process::Signal;
use skink_tests::Watchdog;
use skink_tests::cluster::{Addresses, wait_until};
use std::io::{BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

const PASSWORD: &str = "the password of the tests";

/// Returns the read end and the server's end of a stream whose buffer is full, as when journald hangs.
fn blocked_stream() -> (UnixStream, OwnedFd) {
    let (reader, mut writer) = UnixStream::pair().unwrap();
    writer.set_nonblocking(true).unwrap();
    while writer.write(b"\n").is_ok() {}
    writer.set_nonblocking(false).unwrap();
    (reader, writer.into())
}

fn dropped_lines(server: &Process) -> u64 {
    let metrics = server.http("/metrics");
    metrics.lines().find_map(|line| line.strip_prefix("skink_log_lines_dropped_total ")?.parse().ok()).unwrap_or(0)
}

#[test]
fn blocked_log_drops_and_counts_lines() {
    let _watchdog = Watchdog::minutes(3, "blocked_log_drops_and_counts_lines");
    let folder = tempfile::tempdir().unwrap();
    // Each reload logs this long path, which fills the queue quickly.
    let passwords = folder.path().join("./".repeat(1800)).join("passwords");
    std::fs::write(&passwords, PASSWORD).unwrap();
    let (reader, output) = blocked_stream();
    let server = Process::spawn(&folder.path().join("data"), &Addresses::free().client(1), |command| {
        command.arg("--password-file").arg(&passwords).stdout(output.try_clone().unwrap()).stderr(output)
    });
    let mut wire = server.wire();
    assert_eq!(wire.call(&[b"AUTH", PASSWORD.as_bytes()]), b"+OK\r\n");
    assert_eq!([wire.say("SET k v"), wire.say("CHECKPOINT")], ["+OK\\r\\n"; 2]);
    while dropped_lines(&server) == 0 {
        server.signal(Signal::HUP);
    }
    let info = wire.say("INFO");
    assert!(info.contains("log_lines_dropped:") && !info.contains("log_lines_dropped:0"), "{info}");
    let mut missing = vec![" ready on ", " log lines because stderr was blocked"];
    let mut lines = BufReader::new(reader).lines();
    while !missing.is_empty() {
        let line = lines.next().unwrap().unwrap();
        missing.retain(|text| !line.contains(text));
    }
}

#[test]
#[ignore = "slow: takes several seconds"]
fn server_exits_despite_blocked_output() {
    let _watchdog = Watchdog::minutes(3, "server_exits_despite_blocked_output");
    let (folder, address) = (tempfile::tempdir().unwrap(), Addresses::free().client(1));
    let (_reader, output) = blocked_stream();
    let start = |name: &str| {
        Process::spawn(&folder.path().join(name), &address, |command| {
            command.stdout(output.try_clone().unwrap()).stderr(output.try_clone().unwrap())
        })
    };
    let mut server = start("data");
    assert_eq!(server.wire().say("SET k v"), "+OK\\r\\n");
    assert_eq!(start("second").wait_for_exit().code(), Some(1), "the port is in use");
    server.signal(Signal::TERM);
    assert!(server.wait_for_exit().success());
}

#[test]
fn closed_log_pipe_counts_dropped_lines() {
    let _watchdog = Watchdog::minutes(3, "closed_log_pipe_counts_dropped_lines");
    let folder = tempfile::tempdir().unwrap();
    let (_, output) = std::io::pipe().unwrap();
    let server = Process::spawn(&folder.path().join("data"), &Addresses::free().client(1), |command| {
        command.stdout(output.try_clone().unwrap()).stderr(output)
    });
    let checkpoints = || server.wire().say("SET k v") == server.wire().say("CHECKPOINT") && dropped_lines(&server) > 0;
    wait_until("dropped lines", checkpoints, || server.http("/metrics"));
}

#[test]
fn sighup_during_bootstrap_reloads_passwords() {
    let _watchdog = Watchdog::minutes(3, "sighup_during_bootstrap_reloads_passwords");
    let (folder, addresses) = (tempfile::tempdir().unwrap(), Addresses::free());
    let (passwords, certificates) = (folder.path().join("passwords"), skink_tests::Certificates::create());
    std::fs::write(&passwords, PASSWORD).unwrap();
    let start = |replica: usize| {
        Process::spawn(&folder.path().join(replica.to_string()), &addresses.client(replica), |command| {
            command.args(["--replica", &replica.to_string(), "--cluster", &addresses.members(replica, false)]);
            command.arg("--password-file").arg(&passwords).args(certificates.peer_options(replica))
        })
    };
    let first = start(1);
    first.wait_for_log("metrics on");
    first.signal(Signal::HUP);
    first.wait_for_log("will be reloaded when start-up completes");
    let _others = [start(2), start(3)];
    first.wait_for_log(&format!("reloaded {}", passwords.display()));
    std::fs::write(&passwords, "short").unwrap();
    first.signal(Signal::HUP);
    first.wait_for_log("reload failed, the previous contents stay in use");
    assert_eq!(first.wire().call(&[b"AUTH", PASSWORD.as_bytes()]), b"+OK\r\n");
}
