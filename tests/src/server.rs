//! Runs the real server as a child process.

use crate::cgroup::Cgroup;
use crate::slow_disk::SlowDisk;
use crate::{Release, Wire, watchdog};
use rustix::process::{Pid, Signal, kill_process};
use std::ffi::{OsStr, OsString};
use std::fs::OpenOptions;
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// Timeout for a server to start or stop on a busy machine.
const PATIENCE: Duration = Duration::from_secs(120);

/// A server process, which is killed on drop.
pub struct Server {
    child: Child,
    address: String,
    launch: Launch,
    /// Declared last, so that it is removed after the server exits.
    _folder: Option<TempDir>,
}

/// How a server is started.
struct Launch {
    release: Release,
    cgroup: Option<Cgroup>,
    environment: Vec<(&'static str, OsString)>,
    data: PathBuf,
    log: PathBuf,
    options: Vec<String>,
}

impl Server {
    /// Starts a server on a new data directory.
    ///
    /// # Panics
    /// Panics if the server does not start.
    pub fn start(options: &[&str]) -> Server {
        let folder = tempfile::tempdir().expect("a folder for the data");
        let data = folder.path().join("data");
        let mut server = Server::on(&data, options);
        server._folder = Some(folder);
        server
    }

    /// Like [`Server::start`], with `mib` MiB of memory.
    ///
    /// # Panics
    /// Panics without root and a memory cgroup, or if the server does not start.
    pub fn start_with_memory(mib: u64, options: &[&str]) -> Server {
        let mut server = Server::start(options);
        server.kill9();
        server.set_cgroup(Cgroup::with_memory(mib << 20).expect("this test needs root and a memory cgroup"));
        server.restart();
        server
    }

    /// Starts a server on `data`, with its log file next to that directory.
    ///
    /// # Panics
    /// Panics if the server does not start.
    pub fn on(data: &Path, options: &[&str]) -> Server {
        match Server::try_on(data, options) {
            Ok(server) => server,
            Err(refusal) => panic!("the server does not start on {}: {refusal:?}", data.display()),
        }
    }

    /// Starts a server on `data` that may refuse to start.
    ///
    /// # Errors
    /// Fails with the server's output if it exits before it is ready.
    ///
    /// # Panics
    /// Panics if the server neither becomes ready nor exits.
    pub fn try_on(data: &Path, options: &[&str]) -> Result<Server, Refusal> {
        Server::try_release_on(Release::UnderTest, data, options)
    }

    /// Like [`Server::try_on`], with the binary of `release`.
    ///
    /// # Errors
    /// Fails with the server's output if it exits before it is ready.
    pub fn try_release_on(release: Release, data: &Path, options: &[&str]) -> Result<Server, Refusal> {
        let (data, log) = (data.to_path_buf(), data.with_extension("log"));
        let options: Vec<String> = options.iter().map(ToString::to_string).collect();
        let launch = Launch { release, cgroup: None, environment: Vec::new(), data, log, options };
        let (child, address) = spawn(&launch)?;
        Ok(Server { child, address, launch, _folder: None })
    }

    /// Selects the binary for all later restarts.
    pub fn set_release(&mut self, release: Release) {
        self.launch.release = release;
    }

    /// Selects the control group for all later restarts.
    pub fn set_cgroup(&mut self, cgroup: Cgroup) {
        self.launch.cgroup = Some(cgroup);
    }

    /// Selects a slow disk for all later restarts.
    pub fn set_slow_disk(&mut self, disk: &SlowDisk) {
        self.launch.environment = disk.environment();
    }

    /// Returns the listen address.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns the listen port.
    pub fn port(&self) -> &str {
        self.address.rsplit(':').next().unwrap_or_default()
    }

    /// Returns the process ID.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the data directory.
    pub fn data(&self) -> &Path {
        &self.launch.data
    }

    /// Returns the server's log, across all restarts.
    pub fn log(&self) -> String {
        std::fs::read(&self.launch.log).map(|log| String::from_utf8_lossy(&log).into_owned()).unwrap_or_default()
    }

    /// Opens a byte-level connection.
    ///
    /// # Panics
    /// Panics if the connection fails.
    pub fn wire(&self) -> Wire {
        Wire::connect(&self.address)
    }

    /// Opens a connection with the redis crate.
    ///
    /// # Panics
    /// Panics if the connection fails.
    pub fn connect(&self) -> redis::Connection {
        self.connect_as("")
    }

    /// Opens a RESP3 connection with the redis crate.
    ///
    /// # Panics
    /// Panics if the connection fails.
    pub fn connect_resp3(&self) -> redis::Connection {
        self.connect_as("?protocol=resp3")
    }

    fn connect_as(&self, query: &str) -> redis::Connection {
        let client = redis::Client::open(format!("redis://{}/{query}", self.address)).expect("a valid Redis URL");
        let connection = client.get_connection().expect("the server takes a connection");
        connection.set_read_timeout(Some(PATIENCE)).expect("a socket has timeouts");
        connection
    }

    /// Returns whether the process is running.
    ///
    /// # Panics
    /// Panics on an OS error.
    pub fn is_alive(&mut self) -> bool {
        self.child.try_wait().expect("a child can be watched").is_none()
    }

    /// Kills the server with SIGKILL.
    ///
    /// # Panics
    /// Panics if the server had already exited.
    pub fn kill9(&mut self) {
        let ended = self.child.try_wait().expect("a child can be watched");
        assert!(ended.is_none(), "the server ended by itself with {ended:?}; its log:\n{}", self.log());
        self.kill9_if_alive();
    }

    /// Kills the server with SIGKILL, unless it has exited.
    ///
    /// # Panics
    /// Panics on an OS error.
    pub fn kill9_if_alive(&mut self) {
        self.child.kill().expect("a child can be killed");
        self.wait_for_end();
    }

    /// Shuts the server down gracefully and waits for it to exit.
    ///
    /// # Panics
    /// Panics on timeout or a nonzero exit code.
    pub fn stop(&mut self) {
        let status = self.terminate();
        assert!(status.success(), "the server stopped with {status}; its log:\n{}", self.log());
    }

    /// Sends SIGTERM and returns the exit status.
    ///
    /// # Panics
    /// Panics on timeout.
    pub fn terminate(&mut self) -> ExitStatus {
        self.ask_to_stop();
        self.wait_for_end()
    }

    /// Sends SIGTERM.
    ///
    /// # Panics
    /// Panics if the server has exited.
    pub fn ask_to_stop(&self) {
        kill_process(Pid::from_child(&self.child), Signal::TERM).expect("a child can be signalled");
    }

    /// Suspends the server with SIGSTOP. Its sockets stay open.
    ///
    /// # Panics
    /// Panics if the server has exited.
    pub fn pause(&self) {
        kill_process(Pid::from_child(&self.child), Signal::STOP).expect("a child can be signalled");
    }

    /// Resumes a paused server.
    ///
    /// # Panics
    /// Panics if the server has exited.
    pub fn resume(&self) {
        kill_process(Pid::from_child(&self.child), Signal::CONT).expect("a child can be signalled");
    }

    /// Waits for the server to exit, without signalling it.
    ///
    /// # Panics
    /// Panics on timeout.
    pub fn wait_for_end(&mut self) -> ExitStatus {
        let asked = Instant::now();
        loop {
            if let Some(status) = self.child.try_wait().expect("a child can be watched") {
                watchdog::forget(Pid::from_child(&self.child));
                return status;
            }
            assert!(asked.elapsed() < PATIENCE, "the server does not end; its log:\n{}", self.log());
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Restarts an exited server on the same data directory.
    ///
    /// # Panics
    /// Panics if the server does not start.
    pub fn restart(&mut self) {
        match self.try_restart() {
            Ok(()) => {}
            Err(refusal) => panic!("the server does not start again: {refusal:?}; its log:\n{}", self.log()),
        }
    }

    /// Restarts an exited server that may refuse to start.
    ///
    /// # Errors
    /// Fails if the server exits before it is ready.
    ///
    /// # Panics
    /// Panics if the server is still running.
    pub fn try_restart(&mut self) -> Result<(), Refusal> {
        assert!(!self.is_alive(), "the server still runs");
        (self.child, self.address) = spawn(&self.launch)?;
        Ok(())
    }

    /// Restarts an exited server and kills it after `after`, whether or not it is ready.
    ///
    /// # Panics
    /// Panics if the server is still running.
    pub fn kill9_while_starting(&mut self, after: Duration) {
        self.restart_without_waiting();
        std::thread::sleep(after);
        self.kill9();
    }

    /// Adds options for the next start.
    pub fn add_options(&mut self, options: &[&str]) {
        self.launch.options.extend(options.iter().map(ToString::to_string));
    }

    /// Restarts an exited server, which may never get ready. Its address stays valid only if its options fix it.
    ///
    /// # Panics
    /// Panics if the server is still running.
    pub fn restart_without_waiting(&mut self) {
        assert!(!self.is_alive(), "the server still runs");
        self.child = process(&self.launch);
    }

    /// Returns a numeric `INFO` field.
    ///
    /// # Panics
    /// Panics if the field is missing or not a number.
    pub fn info(&self, field: &str) -> u64 {
        let text = String::from_utf8(self.wire().call(&[b"INFO"])).expect("INFO is text");
        let value = text.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
        let number = value.and_then(|value| value.trim().parse().ok());
        number.unwrap_or_else(|| panic!("INFO has no number {field}: {text}"))
    }

    /// Returns the process's resident anonymous memory, which excludes mapped files, in bytes.
    ///
    /// # Panics
    /// Panics if `/proc` does not report it.
    pub fn anonymous_memory(&self) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid())).expect("the process runs");
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).expect("Linux reports RssAnon");
        let kib: u64 = line.trim().trim_end_matches(" kB").parse().expect("a number of KiB");
        kib << 10
    }

    /// Waits until a numeric `INFO` field satisfies `is_right`.
    ///
    /// # Panics
    /// Panics on timeout.
    pub fn wait_for_info(&self, field: &str, is_right: impl Fn(u64) -> bool) {
        let asked = Instant::now();
        while !is_right(self.info(field)) {
            assert!(asked.elapsed() < PATIENCE, "{field} stays at {}", self.info(field));
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Checks that `skink verify` finds the data directory clean.
    ///
    /// # Panics
    /// Panics if it finds corruption.
    pub fn assert_verifies(&self) {
        let verified = verify_as(self.launch.release, self.data());
        assert!(verified.is_clean, "skink verify: {}\nthe server's log:\n{}", verified.text, self.log());
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // Both calls fail only if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
        watchdog::forget(Pid::from_child(&self.child));
        let log = self.log();
        if !std::thread::panicking() {
            assert!(!log.contains("panicked at"), "a thread of the server panicked:\n{log}");
        } else {
            let start = log.char_indices().rev().nth(4000).map_or(0, |(at, _)| at);
            eprintln!("the end of the server's log:\n{}", &log[start..]);
        }
    }
}

/// The result of a server that refused to start.
#[derive(Debug)]
pub struct Refusal {
    /// The exit status.
    pub status: ExitStatus,
    /// This attempt's output on stderr.
    pub text: String,
}

fn process(Launch { release, cgroup, environment, data, log, options }: &Launch) -> Child {
    let stderr = OpenOptions::new().create(true).append(true).open(log).expect("a file for the log");
    let has_address = options.iter().any(|option| option == "--listen");
    let listen: &[&str] = if has_address { &[] } else { &["--listen", "127.0.0.1:0"] };
    let child = cgroup
        .as_ref()
        .map_or_else(|| Command::new(release.binary()), |cgroup| cgroup.command(release.binary()))
        .envs(release.environment())
        .envs(environment.iter().cloned())
        .arg("serve")
        .arg("--data")
        .arg(data)
        .args(["--log", "info"])
        .args(listen)
        .args(options)
        // Keep the log readable: the panic message is enough.
        .env("RUST_BACKTRACE", "0")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(stderr)
        .spawn()
        .expect("skink can be run");
    watchdog::adopt(Pid::from_child(&child));
    child
}

fn spawn(launch: &Launch) -> Result<(Child, String), Refusal> {
    let before = std::fs::metadata(&launch.log).map_or(0, |metadata| metadata.len() as usize);
    let mut child = process(launch);
    let line = ready_line(child.stdout.take().expect("stdout is a pipe"));
    if let Some(address) = line.as_deref().and_then(address_in) {
        return Ok((child, address.to_string()));
    }
    // The server has exited, or is hung and must be killed.
    if line.is_none() {
        let _ = child.kill();
    }
    let status = child.wait().expect("a child can be waited for");
    watchdog::forget(Pid::from_child(&child));
    let all = std::fs::read(&launch.log).unwrap_or_default();
    let text = String::from_utf8_lossy(all.get(before..).unwrap_or_default()).into_owned();
    assert!(line.is_some(), "the server neither got ready nor ended:\n{text}");
    Err(Refusal { status, text })
}

/// Returns the first line of stdout, an empty string if the server exits first, or `None` on timeout.
fn ready_line(stdout: ChildStdout) -> Option<String> {
    let (sender, receiver) = mpsc::channel();
    // The thread ends when the line arrives or the server exits.
    std::thread::spawn(move || {
        let mut line = String::new();
        let _ = BufReader::new(stdout.take(8192)).read_line(&mut line);
        let _ = sender.send(line);
    });
    receiver.recv_timeout(PATIENCE).ok()
}

/// Extracts the address from `skink 0.3.0 ready on 127.0.0.1:7379 (data DIR)`.
fn address_in(line: &str) -> Option<&str> {
    let (_, rest) = line.split_once(" ready on ")?;
    rest.split_once(" (data").map(|(address, _)| address)
}

/// The result of `skink verify`.
#[derive(Debug)]
pub struct Verified {
    /// Whether it found no corruption.
    pub is_clean: bool,
    /// Its output.
    pub text: String,
}

/// The result of a `skink` command.
#[derive(Debug)]
pub struct Ended {
    /// The exit code, or `None` if a signal killed the process.
    pub code: Option<i32>,
    /// The output on stdout, followed by that on stderr.
    pub text: String,
}

/// Runs `skink` with `arguments` to completion.
///
/// # Panics
/// Panics if the process cannot be spawned.
pub fn run(arguments: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Ended {
    run_release(Release::UnderTest, arguments)
}

/// Like [`run`], with the binary of `release`.
///
/// # Panics
/// Panics if the process cannot be spawned.
pub fn run_release(release: Release, arguments: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Ended {
    let output = Command::new(release.binary())
        .envs(release.environment())
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .expect("skink can be run");
    let text = [output.stdout, output.stderr].concat();
    Ended { code: output.status.code(), text: String::from_utf8_lossy(&text).into_owned() }
}

/// Runs `skink verify`.
///
/// # Panics
/// Panics if the process cannot be spawned, or exits with a code other than 0 or 1.
pub fn verify(folder: &Path) -> Verified {
    verify_as(Release::UnderTest, folder)
}

fn verify_as(release: Release, folder: &Path) -> Verified {
    let Ended { code, text } = run_release(release, ["verify".as_ref(), folder.as_os_str()]);
    assert!(matches!(code, Some(0 | 1)), "skink verify ended with {code:?}: {text}");
    Verified { is_clean: code == Some(0), text }
}
