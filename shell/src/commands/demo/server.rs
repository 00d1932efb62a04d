//! The demo's servers: child processes of this binary that are killed when their handle is dropped.

use crate::config::environment;
use rustix::process::{Pid, Signal, kill_process};
use std::fs::{File, OpenOptions};
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};
use thiserror::Error;

/// Timeout for a server to start listening, and to shut down.
const PROCESS_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum length of the ready line, which contains a path of up to 4096 bytes.
const MAX_READY_LEN: u64 = 8192;
/// Number of bytes from the end of a server's log to include in an error.
const SHOWN_LOG_LEN: usize = 6000;

/// An error in starting or stopping a server.
#[derive(Debug, Error)]
pub enum ServerError {
    /// An operation on the process failed.
    #[error("error {action} the server process")]
    Process {
        /// The operation that failed.
        action: &'static str,
        /// The OS error.
        source: io::Error,
    },
    /// The server did not print its ready line.
    #[error("the server did not become ready")]
    NotReady,
    /// The graceful shutdown timed out.
    #[error("the server did not stop within {} s of SIGTERM", PROCESS_TIMEOUT.as_secs())]
    NotStopped,
    /// The server exited unexpectedly or with an error.
    #[error("the server exited with {0}")]
    Ended(ExitStatus),
}

/// The paths of a server's data directory and log file.
#[derive(Debug, Clone)]
pub struct Place {
    /// The data directory.
    pub data: PathBuf,
    log: PathBuf,
}

impl Place {
    /// Returns the paths for the server called `name` in `folder`.
    pub fn new(folder: &Path, name: &str) -> Place {
        Place { data: folder.join(name), log: folder.join(name).with_extension("log") }
    }
}

/// A server process.
#[derive(Debug)]
pub struct Server {
    child: Child,
    /// Receives the ready line.
    ready: mpsc::Receiver<String>,
}

impl Drop for Server {
    fn drop(&mut self) {
        // Both calls fail only if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Server {
    /// Starts a server and waits until it listens.
    ///
    /// # Errors
    /// Fails if the server does not start.
    pub fn start(place: &Place, arguments: &[String]) -> Result<Server, ServerError> {
        let mut server = Server::launch(place, arguments)?;
        server.wait_until_ready()?;
        Ok(server)
    }

    /// Starts a server without waiting for it. A replica may need its peers before it listens.
    ///
    /// # Errors
    /// Fails if the process cannot be spawned.
    pub fn launch(place: &Place, arguments: &[String]) -> Result<Server, ServerError> {
        let process = |action| move |source| ServerError::Process { action, source };
        let program = std::env::current_exe().map_err(process("finding the program of"))?;
        let stderr =
            OpenOptions::new().create(true).append(true).open(&place.log).map_err(process("opening the log of"))?;
        let mut command = Command::new(program);
        // The user's variables describe a real server, such as its cluster and its passwords.
        for name in environment::names() {
            command.env_remove(name);
        }
        let mut child = command
            .args(["serve", "--end-with-stdin"])
            .arg("--data")
            .arg(&place.data)
            .args(["--log", "warn"])
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(stderr)
            .spawn()
            .map_err(process("starting"))?;
        let (sender, ready) = mpsc::channel();
        if let Some(stdout) = child.stdout.take() {
            // The thread ends when the line arrives or the server exits.
            std::thread::spawn(move || drop(sender.send(first_line(stdout))));
        }
        Ok(Server { child, ready })
    }

    /// Waits until the server listens.
    ///
    /// # Errors
    /// Fails if the server exits or times out first.
    pub fn wait_until_ready(&mut self) -> Result<(), ServerError> {
        let line = self.ready.recv_timeout(PROCESS_TIMEOUT).unwrap_or_default();
        if line.contains(" ready on ") { Ok(()) } else { Err(ServerError::NotReady) }
    }

    /// Returns the process ID.
    pub fn process(&self) -> u32 {
        self.child.id()
    }

    /// Returns whether the process has exited.
    pub fn has_exited(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(Some(_)))
    }

    /// Kills the process with SIGKILL.
    ///
    /// # Errors
    /// Fails on an OS error, or if the server had already exited.
    pub fn kill(&mut self) -> Result<(), ServerError> {
        if let Some(status) =
            self.child.try_wait().map_err(|source| ServerError::Process { action: "watching", source })?
        {
            return Err(ServerError::Ended(status));
        }
        self.child.kill().map_err(|source| ServerError::Process { action: "killing", source })?;
        self.child.wait().map_err(|source| ServerError::Process { action: "waiting for the end of", source })?;
        Ok(())
    }

    /// Sends SIGTERM and waits for the server to exit.
    ///
    /// # Errors
    /// Fails if the server times out or exits with an error.
    pub fn stop(&mut self) -> Result<(), ServerError> {
        kill_process(Pid::from_child(&self.child), Signal::TERM)
            .map_err(|error| ServerError::Process { action: "signalling", source: error.into() })?;
        let asked = Instant::now();
        while asked.elapsed() < PROCESS_TIMEOUT {
            let status = self.child.try_wait().map_err(|source| ServerError::Process { action: "watching", source })?;
            match status {
                Some(status) if status.success() => return Ok(()),
                Some(status) => return Err(ServerError::Ended(status)),
                None => std::thread::sleep(Duration::from_millis(1)),
            }
        }
        Err(ServerError::NotStopped)
    }
}

/// Returns the tail of each log file in `folder`.
pub fn log_ends(folder: &Path) -> String {
    // Unreadable entries are skipped.
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let mut logs: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    logs.retain(|path| path.extension().is_some_and(|extension| extension == "log"));
    logs.sort();
    let ends = logs.iter().map(|path| {
        let mut log = Vec::new();
        let _ = File::open(path).and_then(|mut file| file.read_to_end(&mut log));
        let end = log.get(log.len().saturating_sub(SHOWN_LOG_LEN)..).unwrap_or_default();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        match String::from_utf8_lossy(end).trim() {
            "" => format!("{name}: (empty)"),
            end => format!("{name}:\n{end}"),
        }
    });
    ends.collect::<Vec<String>>().join("\n")
}

/// Reads the server's first line of output, or an empty string if there is none.
fn first_line(stdout: ChildStdout) -> String {
    let mut line = String::new();
    let _ = BufReader::new(stdout.take(MAX_READY_LEN)).read_line(&mut line);
    line
}
