//! A server whose output, environment and signals the test controls, and the views an operator has of its alarms.

use rustix::process::{Pid, Signal, kill_process};
use skink_tests::cluster::{PATIENCE, wait_until};
use skink_tests::server::run;
use skink_tests::{Wire, binary, watchdog};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

/// A server process. Dropping it kills the server.
pub struct Process {
    child: Child,
    log: PathBuf,
    pub address: String,
}

impl Process {
    /// Starts a server on `data`, without waiting for it. Unless `configure` redirects it, its log is beside `data`.
    pub fn spawn(data: &Path, address: &str, configure: impl FnOnce(&mut Command) -> &mut Command) -> Process {
        Process::spawn_with(Command::new(binary::skink()), data, address, configure)
    }

    /// Like [`Process::spawn`], but through a wrapper `command` that passes its arguments to `skink`.
    pub fn spawn_with(
        mut command: Command,
        data: &Path,
        address: &str,
        configure: impl FnOnce(&mut Command) -> &mut Command,
    ) -> Process {
        let log = data.with_extension("log");
        command.args(["serve", "--log", "info", "--listen", address, "--metrics-listen", &metrics_address(address)]);
        command.args(super::OPTIONS).arg("--data").arg(data).stdin(Stdio::null()).stdout(Stdio::null());
        let child = configure(command.stderr(std::fs::File::create(&log).unwrap())).spawn().unwrap();
        watchdog::adopt(Pid::from_child(&child));
        Process { child, log, address: address.to_string() }
    }

    /// Connects as soon as the server listens.
    pub fn wire(&self) -> Wire {
        let began = Instant::now();
        loop {
            match Wire::try_connect(&self.address) {
                Ok(wire) => return wire,
                Err(error) => assert!(began.elapsed() < PATIENCE, "{error}: {}", self.log()),
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap()
    }

    pub fn wait_for_log(&self, text: &str) {
        wait_until(text, || self.log().contains(text), || self.log());
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    pub fn wait_for_exit(&mut self) -> ExitStatus {
        let began = Instant::now();
        loop {
            if let Some(status) = self.child.try_wait().unwrap() {
                return status;
            }
            assert!(began.elapsed() < PATIENCE, "the server does not exit");
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Returns the HTTP response for `path`, or an empty string if the server is not listening yet.
    pub fn http(&self, path: &str) -> String {
        let mut response = String::new();
        if let Ok(mut stream) = TcpStream::connect(metrics_address(&self.address)) {
            write!(stream, "GET {path} HTTP/1.1\r\nHost: test\r\n\r\n").unwrap();
            stream.read_to_string(&mut response).unwrap();
        }
        response
    }

    /// Waits until metrics and the log show that the alarm was raised, or cleared.
    pub fn wait_for_alarm(&self, name: &str, is_active: bool) {
        let sample = format!("skink_alarm{{name=\"{name}\"}} {}\n", u8::from(is_active));
        wait_until(&sample, || self.http("/metrics").contains(&sample), || self.log());
        self.wait_for_log(&format!("alarm {name} {}", if is_active { "raised" } else { "cleared" }));
    }

    /// Waits until `skink status` exits with this code and prints these texts.
    pub fn wait_for_status(&self, options: &[&str], code: i32, texts: &[&str]) {
        let status = || run([&["status", "--connect", &self.address], options].concat());
        let is_expected = || {
            let ended = status();
            ended.code == Some(code) && texts.iter().all(|text| ended.text.contains(text))
        };
        wait_until(&format!("status {code} with {texts:?}"), is_expected, || format!("{:?}", status()));
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Both fail only if it has exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
        watchdog::forget(Pid::from_child(&self.child));
    }
}

/// Each replica of the tests has a loopback address of its own, so the port can be fixed.
fn metrics_address(address: &str) -> String {
    format!("{}:9379", address.rsplit_once(':').unwrap().0)
}
