//! A failing disk: `strace` injects errors into the server's writes and syncs.

use super::{OPTIONS, State, load, read_all};
use rand::SeedableRng;
use rand::rngs::StdRng;
use skink_tests::Server;
use skink_tests::wire::request;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

/// An `strace` process. Dropping it detaches from the server.
struct Tracer(Child);

impl Drop for Tracer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Makes the server's system calls in `calls` fail with EIO.
fn fail(server: &Server, calls: &str) -> Tracer {
    let (pid, trace, inject) =
        (server.pid().to_string(), format!("trace={calls}"), format!("inject={calls}:error=EIO"));
    let mut command = Command::new("strace");
    command.args(["-f", "-p", &pid, "-e", &trace, "-e", &inject]).stdin(Stdio::null()).stderr(Stdio::piped());
    let mut tracer = Tracer(command.spawn().expect("cannot run strace"));
    let mut said = BufReader::new(tracer.0.stderr.take().unwrap()).lines();
    let first = said.next().transpose().unwrap().unwrap_or_default();
    // Containers may forbid ptrace, and so may the kernel for non-root users.
    assert!(first.contains("attached"), "strace cannot attach: {first}");
    // Drain the output, or strace blocks.
    std::thread::spawn(move || said.for_each(drop));
    tracer
}

fn loaded() -> (Server, State) {
    let server = Server::start(OPTIONS);
    let mut state = State::new();
    load(&mut server.wire(), &mut state, &mut StdRng::seed_from_u64(5), 0..2_000, 50);
    (server, state)
}

/// Checks that the server exits and logs `why`, then restarts it.
fn ends(server: &mut Server, tracer: Tracer, why: &str) {
    assert!(!server.wait_for_end().success());
    drop(tracer);
    let log = server.log();
    assert!(log.contains(why) && log.contains("Input/output error"), "{log}");
    server.restart();
}

/// Checks that every acknowledged write is present once the disk works again.
fn has_all(server: Server, state: &State) {
    assert_eq!(read_all(&server, state).unwrap(), Vec::<String>::new());
    server.assert_verifies();
}

#[test]
#[ignore = "needs strace and permission to trace"]
fn wal_write_failure_stops_server_without_acknowledging() {
    let (mut server, state) = loaded();
    let mut wire = server.wire();
    let tracer = fail(&server, "pwrite64");
    wire.send(&request(&[b"SET", b"new", b"value"]));
    // The reply is an error, or the connection closes.
    let reply = wire.try_reply().unwrap_or_default();
    assert!(!reply.starts_with(b"+"), "{}", reply.escape_ascii());
    ends(&mut server, tracer, "writing ");
    has_all(server, &state);
}

#[test]
#[ignore = "needs strace and permission to trace"]
fn failed_sync_is_not_retried() {
    let (mut server, state) = loaded();
    let mut wire = server.wire();
    let tracer = fail(&server, "fsync,fdatasync,msync,syncfs");
    // The kernel may have dropped the dirty pages, so a retry could succeed without them. The WAL still has the data.
    wire.send(&request(&[b"STATEMENT", b"CHECKPOINT"]));
    let reply = wire.try_reply().unwrap_or_default();
    assert!(!reply.starts_with(b"+"), "{}", reply.escape_ascii());
    ends(&mut server, tracer, "syncing ");
    has_all(server, &state);
}

/// The kernel reports such a failure only once, so the next checkpoint's sync would wrongly succeed.
#[test]
#[ignore = "needs strace and permission to trace"]
fn segment_writeback_failure_stops_server() {
    let (mut server, mut state) = loaded();
    let mut wire = server.wire();
    let tracer = fail(&server, "sync_file_range");
    let value = vec![7; 100_000];
    // Write far more than the limit on dirty segment data.
    let unanswered = (0..2_000).map(|number| format!("long:{number}").into_bytes()).find(|key| {
        let reply = wire.try_send(&request(&[b"SET", key, &value])).and_then(|()| wire.try_reply());
        let is_written = reply.is_ok_and(|reply| reply.starts_with(b"+"));
        state.extend(is_written.then(|| (key.clone(), value.clone())));
        !is_written
    });
    let unanswered = unanswered.expect("the server ignored the writeback failure");
    ends(&mut server, tracer, "syncing ");
    server.wire().call(&[b"DEL", &unanswered]);
    has_all(server, &state);
}
