//! A real Redis server, for differential tests.

use crate::{Wire, watchdog};
use rustix::process::Pid;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// Start-up timeout on a busy machine.
const PATIENCE: Duration = Duration::from_secs(60);

/// A `redis-server` without persistence, which is killed on drop.
pub struct RedisServer {
    child: Child,
    address: String,
    _folder: TempDir,
}

impl RedisServer {
    /// Starts Redis 7.2, which must be on the PATH as `redis72-server`.
    ///
    /// # Panics
    /// Panics if Redis does not start.
    pub fn start() -> RedisServer {
        RedisServer::start_with(&[])
    }

    /// Starts Redis like [`RedisServer::start`], with extra arguments.
    ///
    /// # Panics
    /// Panics if Redis does not start.
    pub fn start_with(arguments: &[&str]) -> RedisServer {
        RedisServer::start_program("redis72-server", arguments)
    }

    /// Starts another program with the same options, such as `valkey-server`.
    ///
    /// # Panics
    /// Panics if it does not start.
    pub fn start_program(program: &str, arguments: &[&str]) -> RedisServer {
        RedisServer::start_each_time(program, || arguments.iter().map(ToString::to_string).collect())
    }

    /// Starts a Valkey Sentinel with these lines of configuration.
    ///
    /// # Panics
    /// Panics if it does not start.
    pub fn start_sentinel(configuration: &str) -> RedisServer {
        RedisServer::spawn(|folder| {
            let (file, mut command) = (folder.join("sentinel.conf"), Command::new("valkey-server"));
            std::fs::write(&file, configuration).expect("the folder is writable");
            command.arg(file).arg("--sentinel");
            command
        })
    }

    /// Like [`RedisServer::start_program`], with new arguments for each attempt.
    pub(crate) fn start_each_time(program: &str, mut arguments: impl FnMut() -> Vec<String>) -> RedisServer {
        RedisServer::spawn(|_| {
            let mut command = Command::new(program);
            command.args(["--save", "", "--appendonly", "no", "--slowlog-log-slower-than", "-1"]).args(arguments());
            command
        })
    }

    /// Runs a command, which is made from the server's folder, with a free port.
    fn spawn(mut command: impl FnMut(&Path) -> Command) -> RedisServer {
        let folder = tempfile::tempdir().expect("a folder for it");
        // Another process may take the port before Redis binds it, so retry with a new one.
        for _ in 0..10 {
            let free = TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr());
            let address = free.expect("there are free ports");
            let mut command = command(folder.path());
            let program = command.get_program().display().to_string();
            let mut child = command
                // `SORT ALPHA` depends on the locale.
                .env("LC_ALL", "C")
                .args(["--bind", "127.0.0.1", "--port", &address.port().to_string()])
                .current_dir(folder.path())
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .spawn()
                .unwrap_or_else(|error| panic!("cannot run {program}: {error}"));
            watchdog::adopt(Pid::from_child(&child));
            let asked = Instant::now();
            while child.try_wait().expect("a child can be watched").is_none() {
                // A cluster node listens for clients before it finds that its other port is taken.
                let ping = |mut wire: Wire| wire.try_send(b"PING\r\n").and_then(|()| wire.try_reply());
                if Wire::try_connect(&address.to_string()).and_then(ping).is_ok() {
                    return RedisServer { child, address: address.to_string(), _folder: folder };
                }
                assert!(asked.elapsed() < PATIENCE, "{program} does not get ready");
                std::thread::sleep(Duration::from_millis(5));
            }
            watchdog::forget(Pid::from_child(&child));
        }
        panic!("{:?} does not start", command(folder.path()));
    }

    /// Returns its address, as `HOST:PORT`.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Opens a byte-level connection.
    ///
    /// # Panics
    /// Panics if the connection fails.
    pub fn wire(&self) -> Wire {
        Wire::connect(&self.address)
    }
}

impl Drop for RedisServer {
    fn drop(&mut self) {
        // Both calls fail only if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
        watchdog::forget(Pid::from_child(&self.child));
    }
}
