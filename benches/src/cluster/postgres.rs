//! A PostgreSQL server for BullMQ. Its defaults sync every commit.

use super::{Contender, ports, wait_for};
use crate::{Result, machine};
use rustix::process::{Pid, Signal, geteuid, kill_process};
use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tempfile::TempDir;

/// A running server. Dropping it stops all its processes and removes its data.
#[derive(Debug)]
pub struct Postgres {
    process: Child,
    url: String,
    _folder: TempDir,
}

impl Postgres {
    /// Creates a database in `folder`, starts its server, and waits until that accepts connections. Fails unless
    /// `initdb` is in the same directory as the contender's program, after following links.
    pub fn start(contender: &Contender, folder: TempDir) -> Result<Self> {
        let program = machine::output("sh", &["-c", r#"command -v "$0""#, &contender.program.to_string_lossy()]);
        let program = fs::canonicalize(program.ok_or("PostgreSQL is not installed")?)?;
        let [data, log, password_file] = ["data", "log", "password"].map(|name| folder.path().join(name));

        // A superuser can run programs, so other users of this machine must not be able to log in.
        let password = fs::read_to_string("/proc/sys/kernel/random/uuid")?;
        fs::set_permissions(folder.path(), Permissions::from_mode(0o700))?;
        fs::write(&password_file, &password)?;
        // The C locale compares bytes, as the other systems do, and is the fastest.
        let initdb = command(&program.with_file_name("initdb"))
            .args(["--username=postgres", "--auth=scram-sha-256", "--locale=C", "--encoding=UTF8", "--pwfile"])
            .args([&password_file, &data])
            .output()?;
        if !initdb.status.success() {
            return Err(format!("initdb failed: {}", String::from_utf8_lossy(&initdb.stderr)).into());
        }

        let port = ports::free_ports(1)?[0];
        let arguments = contender.arguments(0, port, 0, &[], &data);
        let process = command(&program).args(arguments).stderr(File::create(&log)?).spawn()?;
        let url = format!("postgres://postgres:{}@127.0.0.1:{port}/postgres", password.trim());
        let mut server = Self { process, url, _folder: folder };
        wait_for("PostgreSQL to start", || match (server.process.try_wait()?, fs::read_to_string(&log)?) {
            (Some(status), log) => Err(format!("PostgreSQL exited with {status}; its log is:\n{log}").into()),
            (None, log) => Ok(log.contains("ready to accept connections")),
        })?;
        Ok(server)
    }

    /// Returns the connection URL, which includes the password.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Returns the CPU time of all the server's processes, including those that have exited.
    pub fn cpu_time(&self) -> Result<Duration> {
        Ok(machine::process_cpu_time(self.process.id()).ok_or("the server is down")?)
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        // SIGKILL would leave the server's children and its shared memory behind.
        if let Ok(None) = self.process.try_wait() {
            let _ = kill_process(Pid::from_child(&self.process), Signal::QUIT);
            let _ = self.process.wait();
        }
    }
}

/// PostgreSQL refuses to run as root. In a user namespace it has another user ID, and still reaches a program and data
/// below root's private directories.
fn command(program: &Path) -> Command {
    let mut command = Command::new(program);
    if geteuid().is_root() {
        command = Command::new("unshare");
        command.arg("--map-user=nobody").arg(program);
    }
    command.stdin(Stdio::null());
    command
}
