//! A disk that fails: writes and syncs answer with an error from some moment on, by `strace`, which gets between the server and
//! the system.

use super::{OPTIONS, State, load, read_all};
use rand::SeedableRng;
use rand::rngs::StdRng;
use skink_tests::wire::request;
use skink_tests::{Server, tools};
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

/// Ends with the test, and lets the server go.
struct Tracer(Child);

impl Drop for Tracer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// From now on these system calls of a server fail with EIO. `None` where nobody may get between: the test passes by then.
fn fail(server: &Server, calls: &str) -> Option<Tracer> {
    if !tools::is_there("strace") {
        return None;
    }
    let (pid, trace, inject) =
        (server.pid().to_string(), format!("trace={calls}"), format!("inject={calls}:error=EIO"));
    let mut command = Command::new("strace");
    command.args(["-f", "-p", &pid, "-e", &trace, "-e", &inject]).stdin(Stdio::null()).stderr(Stdio::piped());
    let mut tracer = Tracer(command.spawn().unwrap());
    let mut said = BufReader::new(tracer.0.stderr.take().unwrap()).lines();
    let first = said.next().transpose().unwrap().unwrap_or_default();
    if !first.contains("attached") {
        // Containers may forbid it, and so may the system where nobody is root, whatever is installed.
        tools::forbidden(&format!("strace can't look at another process here: {first}"));
        return None;
    }
    // It stops where nobody reads what it says.
    std::thread::spawn(move || said.for_each(drop));
    Some(tracer)
}

fn loaded() -> (Server, State) {
    let server = Server::start(OPTIONS);
    let mut state = State::new();
    load(&mut server.wire(), &mut state, &mut StdRng::seed_from_u64(5), 0..2_000, 50);
    (server, state)
}

/// It says why it ended, and is started again.
fn ends(server: &mut Server, tracer: Tracer, why: &str) {
    assert!(!server.wait_for_end().success());
    drop(tracer);
    let log = server.log();
    assert!(log.contains(why) && log.contains("Input/output error"), "{log}");
    server.restart();
}

/// Everything that it acknowledged is there when the disk works again.
fn has_all(server: Server, state: &State) {
    assert_eq!(read_all(&server, state).unwrap(), Vec::<String>::new());
    server.assert_verifies();
}

#[test]
fn what_the_log_does_not_take_is_not_acknowledged_and_the_server_ends() {
    let (mut server, state) = loaded();
    let mut wire = server.wire();
    let Some(tracer) = fail(&server, "pwrite64") else { return };
    wire.send(&request(&[b"SET", b"new", b"value"]));
    // An error, or the end of the connection.
    let reply = wire.try_reply().unwrap_or_default();
    assert!(!reply.starts_with(b"+"), "{}", reply.escape_ascii());
    ends(&mut server, tracer, "writing ");
    has_all(server, &state);
}

#[test]
fn a_failed_sync_is_not_tried_again() {
    let (mut server, state) = loaded();
    let mut wire = server.wire();
    let Some(tracer) = fail(&server, "fsync,fdatasync,msync,syncfs") else { return };
    // What the system had of the file may be gone, and the next sync would succeed without it: the log has it all.
    wire.send(&request(&[b"STATEMENT", b"CHECKPOINT"]));
    let reply = wire.try_reply().unwrap_or_default();
    assert!(!reply.starts_with(b"+"), "{}", reply.escape_ascii());
    ends(&mut server, tracer, "syncing ");
    has_all(server, &state);
}

/// The system tells of such a failure once: the sync of the next checkpoint would say that all is well.
#[test]
fn a_segment_that_can_not_be_written_behind_ends_the_server() {
    let (mut server, mut state) = loaded();
    let mut wire = server.wire();
    let Some(tracer) = fail(&server, "sync_file_range") else { return };
    let value = vec![7; 100_000];
    // Far more than segments may keep in memory alone.
    let unanswered = (0..2_000).map(|number| format!("long:{number}").into_bytes()).find(|key| {
        let reply = wire.try_send(&request(&[b"SET", key, &value])).and_then(|()| wire.try_reply());
        let is_written = reply.is_ok_and(|reply| reply.starts_with(b"+"));
        state.extend(is_written.then(|| (key.clone(), value.clone())));
        !is_written
    });
    let unanswered = unanswered.expect("it goes on without its disk");
    ends(&mut server, tracer, "syncing ");
    server.wire().call(&[b"DEL", &unanswered]);
    has_all(server, &state);
}
