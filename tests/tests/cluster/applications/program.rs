//! An application's process, which runs beside the test.

use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use skink_tests::watchdog;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

/// The time that a program may run on a busy machine. The programs themselves wait without timeouts.
const LIFETIME: Duration = Duration::from_secs(540);

/// A running program, and an iterator over the lines of its stdout. It is killed on drop, with its children.
pub struct Program {
    process: Child,
    name: String,
    lines: Receiver<String>,
    deadline: Instant,
}

impl Program {
    pub fn start(command: &mut Command) -> Program {
        let name = format!("{command:?}");
        let process = command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut process = process.unwrap_or_else(|error| panic!("cannot run {name}: {error}"));
        watchdog::adopt(Pid::from_child(&process));
        let (output, (sender, lines)) = (BufReader::new(process.stdout.take().unwrap()), channel());
        std::thread::spawn(move || output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
        Program { process, name, lines, deadline: Instant::now() + LIFETIME }
    }

    /// Sends an empty line to stdin.
    pub fn proceed(&mut self) {
        writeln!(self.process.stdin.as_mut().unwrap()).unwrap();
    }

    /// Waits for a successful exit, and returns the unread lines.
    pub fn finish(mut self) -> Vec<String> {
        let lines = self.by_ref().collect();
        assert!(self.process.wait().unwrap().success(), "{} failed", self.name);
        lines
    }

    pub fn has_exited(&mut self) -> bool {
        self.process.try_wait().unwrap().is_some()
    }

    /// Sends SIGTERM to the program, but not to its children.
    pub fn ask_to_stop(&self) {
        kill_process(Pid::from_child(&self.process), Signal::TERM).unwrap();
    }

    pub fn kill(&mut self) {
        // This fails only if all its processes have exited.
        let _ = kill_process_group(Pid::from_child(&self.process), Signal::KILL);
    }
}

impl Iterator for Program {
    type Item = String;

    fn next(&mut self) -> Option<String> {
        let left = self.deadline.saturating_duration_since(Instant::now());
        let line = self.lines.recv_timeout(left);
        assert!(!left.is_zero() && line != Err(RecvTimeoutError::Timeout), "{} timed out", self.name);
        line.ok()
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        watchdog::forget(Pid::from_child(&self.process));
        self.kill();
        let _ = self.process.wait();
        if std::thread::panicking() {
            self.lines.try_iter().for_each(|line| eprintln!("{line}"));
        }
    }
}
