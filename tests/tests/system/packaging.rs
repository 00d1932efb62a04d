//! Running Skink as a service: environment variables, JSON logs, systemd, and the files in `shell/packaging/`.

mod dashboard;
mod environment;
mod files;
mod logs;
mod systemd;

use rustix::process::{Pid, Signal, kill_process};
use skink_tests::{Wire, binary};
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// The variables of a small server on a free port, with its data in the working directory.
const SMALL: [(&str, &str); 5] = [
    ("SKINK_DATA", "data"),
    ("SKINK_LISTEN", "127.0.0.1:0"),
    ("SKINK_SEGMENTS", "4"),
    ("SKINK_LOG_FILE_MB", "2"),
    ("SKINK_MAX_VALUE_MB", "1"),
];

/// Returns a command that runs `skink` in `folder`, with [`SMALL`] and `variables` in its environment.
fn skink(folder: &Path, line: &str, variables: &[(&str, &str)]) -> Command {
    let mut command = Command::new(binary::skink());
    command
        .args(line.split(' '))
        .current_dir(folder)
        .env_remove("RUST_LOG")
        .envs(SMALL)
        .envs(variables.iter().copied());
    command
}

/// Runs a command to completion, and returns its exit code, stdout and stderr.
fn finish(mut command: Command) -> (i32, String, String) {
    let output = command.stdin(Stdio::null()).output().unwrap();
    (
        output.status.code().unwrap(),
        String::from_utf8(output.stdout).unwrap(),
        String::from_utf8(output.stderr).unwrap(),
    )
}

/// A server that exits when this handle is dropped.
struct Service(Child);

impl Service {
    fn spawn(mut command: Command) -> Service {
        command.arg("--end-with-stdin").stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        Service(command.spawn().unwrap())
    }

    /// Waits for the ready line, and returns the client address.
    fn address(&mut self) -> String {
        let line = BufReader::new(self.0.stdout.take().unwrap()).lines().next().expect("the server starts").unwrap();
        line.split_once(" ready on ").unwrap().1.split(' ').next().unwrap().to_string()
    }

    fn wire(&mut self) -> Wire {
        Wire::connect(&self.address())
    }

    /// Stops the server gracefully, and returns its log.
    fn stop(mut self) -> String {
        kill_process(Pid::from_child(&self.0), Signal::TERM).unwrap();
        let log = std::io::read_to_string(self.0.stderr.take().unwrap()).unwrap();
        assert!(self.0.wait().unwrap().success(), "{log}");
        log
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        // Waiting closes stdin first.
        let _ = self.0.wait();
    }
}
