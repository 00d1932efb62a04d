//! A running `skink import --follow`.

use crate::{binary, watchdog};
use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead, BufReader, Lines, Write};
use std::process::{Child, ChildStderr, Command, Stdio};

/// An import, which is killed on drop. Its waits rely on the test's watchdog.
pub struct LiveImport {
    child: Child,
    lines: Lines<BufReader<ChildStderr>>,
    text: String,
}

impl LiveImport {
    /// Starts to follow `redis://{from}`.
    ///
    /// # Panics
    /// Panics if the process cannot be spawned.
    pub fn start(from: &str, to: &str, options: &[&str]) -> LiveImport {
        let mut command = Command::new(binary::skink());
        command.args(["import", "--follow", "--from", &format!("redis://{from}"), "--connect", to]).args(options);
        let mut child = command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("skink can be run");
        watchdog::adopt(Pid::from_child(&child));
        let lines = BufReader::new(child.stderr.take().expect("it is piped")).lines();
        LiveImport { child, lines, text: String::new() }
    }

    /// Starts an import, and waits until it accepts a confirmation.
    ///
    /// # Panics
    /// Panics if it ends first.
    pub fn ready(from: &str, to: &str) -> LiveImport {
        let mut import = LiveImport::start(from, to, &[]);
        import.wait_for("ready:");
        import
    }

    /// Reads up to a line with `part`, and returns the lines since the previous call.
    ///
    /// # Panics
    /// Panics if the import ends first.
    #[track_caller]
    pub fn wait_for(&mut self, part: &str) -> String {
        let start = self.text.len();
        while !self.text[start..].contains(part) {
            let Some(Ok(line)) = self.lines.next() else { panic!("no {part:?} in: {}", self.text) };
            self.text += &(line + "\n");
        }
        self.text[start..].to_string()
    }

    /// Presses Enter, unless the import has ended.
    pub fn confirm(&mut self) {
        self.enter("");
    }

    /// Types a line, unless the import has ended.
    pub fn enter(&mut self, line: &str) {
        let _ = self.child.stdin.as_mut().map(|stdin| writeln!(stdin, "{line}"));
    }

    /// Closes stdin.
    pub fn close_input(&mut self) {
        self.child.stdin = None;
    }

    /// Sends a signal.
    ///
    /// # Panics
    /// Panics on an OS error.
    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).expect("the process exists");
    }

    /// Waits for the end, and returns all output.
    ///
    /// # Panics
    /// Panics if the exit code is not `code`, or the output lacks `part`.
    #[track_caller]
    pub fn expect_end(mut self, code: i32, part: &str) -> String {
        self.text.extend(self.lines.by_ref().map_while(Result::ok).map(|line| line + "\n"));
        let status = self.child.wait().expect("a child can be waited for");
        assert!(status.code() == Some(code) && self.text.contains(part), "{status}, expected {part:?}: {}", self.text);
        std::mem::take(&mut self.text)
    }

    /// Confirms once, and returns all output.
    ///
    /// # Panics
    /// Panics unless the import then succeeds.
    #[track_caller]
    pub fn succeed(mut self) -> String {
        self.confirm();
        self.close_input();
        self.expect_end(0, "both sides are equal")
    }
}

impl Drop for LiveImport {
    fn drop(&mut self) {
        // Both calls fail only if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
        watchdog::forget(Pid::from_child(&self.child));
    }
}
