//! The systems under test, and their command lines.
//!
//! Every system syncs a write to disk before it acknowledges it, and otherwise keeps its defaults except as noted here.

use super::SlowDisk;
use crate::machine;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

/// A database server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum System {
    /// Skink.
    Skink,
    /// Valkey or Redis. With replicas, the first server is the primary.
    Valkey,
    /// Kvrocks, without replicas.
    Kvrocks,
    /// etcd.
    Etcd,
    /// PostgreSQL, without replicas. It serves only BullMQ, and runs as a [`Postgres`](super::Postgres).
    Postgres,
}

/// A system in one configuration.
#[derive(Debug, Clone)]
pub struct Contender {
    /// The name in results.
    pub name: String,
    /// The system.
    pub system: System,
    /// The server binary.
    pub program: PathBuf,
    /// The number of server processes.
    pub replicas: usize,
    /// Additional arguments for every server, separated by spaces.
    pub options: String,
    /// The number of sentinels: none, or one per replica.
    pub sentinels: usize,
    /// The `cgroup.procs` file of a cgroup that the servers join.
    pub cgroup: Option<PathBuf>,
    /// The time that proxies add to a round trip between servers. With `None`, there are no proxies.
    pub round_trip: Option<Duration>,
    /// What delays the servers' syncs. It excludes a cgroup.
    pub slow_disk: Option<Arc<SlowDisk>>,
}

impl Contender {
    /// Creates a contender without additional arguments.
    pub fn new(name: &str, system: System, program: impl Into<PathBuf>, replicas: usize) -> Self {
        let (name, program) = (name.to_owned(), program.into());
        let (options, sentinels, cgroup, round_trip, slow_disk) = Default::default();
        Self { name, system, program, replicas, options, sentinels, cgroup, round_trip, slow_disk }
    }

    /// Sets the additional arguments.
    pub fn options(self, options: impl Into<String>) -> Self {
        Self { options: options.into(), ..self }
    }

    /// Adds a sentinel per replica: a port of each Skink replica, or a process beside each Valkey server.
    pub fn with_sentinels(self) -> Self {
        Self { sentinels: self.replicas, ..self }
    }

    /// Returns the program's version, or `None` if the contender cannot run on this machine.
    pub fn version(&self) -> Option<String> {
        if self.system == System::Etcd && !cfg!(feature = "etcd") {
            return None;
        }
        let text = machine::output(&self.program, &["--version"])?;
        let mut words = text.split_whitespace().map(|word| word.trim_start_matches("v="));
        words.find(|word| word.starts_with(|first: char| first.is_ascii_digit())).map(str::to_owned)
    }

    /// Returns whether the replicas elect a leader, and all accept requests.
    pub fn has_elections(&self) -> bool {
        self.replicas > 1 && self.system != System::Valkey
    }

    /// Returns the command that starts a server, without arguments.
    pub(super) fn command(&self) -> Command {
        if let Some(disk) = &self.slow_disk {
            assert!(self.cgroup.is_none(), "a slow disk excludes a cgroup");
            return disk.command(self.system, &self.program);
        }
        let Some(cgroup) = &self.cgroup else { return Command::new(&self.program) };
        // The process joins before it becomes the server, so that all of the server's memory counts.
        let mut command = Command::new("sh");
        command.args(["-c", r#"echo $$ > "$0" && exec "$@""#]).arg(cgroup).arg(&self.program);
        command
    }

    /// Returns the arguments of the server with this index. It listens for its peers on the port `peer`, and
    /// connects to them on the ports `dialed`.
    pub(super) fn arguments(&self, index: usize, port: u16, peer: u16, dialed: &[u16], data: &Path) -> Vec<String> {
        let number = index + 1;
        let members = |scheme: &str| {
            let members = dialed.iter().zip(1..).map(|(port, number)| format!("{number}={scheme}127.0.0.1:{port}"));
            members.collect::<Vec<_>>().join(",")
        };
        let mut line = match self.system {
            System::Skink => format!("serve --data DATA --listen 127.0.0.1:{port}"),
            // A primary sends its snapshot at once, instead of waiting five seconds for more replicas.
            System::Valkey => format!(
                "--dir DATA --bind 127.0.0.1 --port {port} --appendonly yes --appendfsync always --save EMPTY \
                 --rdbcompression no --repl-diskless-sync-delay 0"
            ),
            System::Kvrocks => format!("--dir DATA --bind 127.0.0.1 --port {port} --rocksdb.write_options.sync yes"),
            System::Postgres => format!("-D DATA -h 127.0.0.1 -p {port} -k EMPTY"),
            // The quota is the largest that etcd's manual recommends, and old revisions are compacted.
            System::Etcd => format!(
                "--name {number} --data-dir DATA --initial-cluster {members} --logger zap --log-level error \
                 --listen-client-urls {url}:{port} --advertise-client-urls {url}:{port} \
                 --listen-peer-urls {url}:{peer} --initial-advertise-peer-urls {url}:{advertised} \
                 --quota-backend-bytes 8589934592 --auto-compaction-mode revision --auto-compaction-retention 100000",
                members = members("http://"),
                url = "http://127.0.0.1",
                advertised = dialed[index],
            ),
        };
        match self.system {
            System::Skink if self.replicas > 1 => {
                line += &format!(" --replica {number} --peer-listen 127.0.0.1:{peer} --cluster {}", members(""));
            }
            System::Valkey if index > 0 => line += &format!(" --replicaof 127.0.0.1 {}", dialed[0]),
            _ => {}
        }
        // These two arguments would not survive being split at spaces.
        let substitute = |word: &str| match word {
            "DATA" => data.to_string_lossy().into_owned(),
            "EMPTY" => String::new(),
            word => word.to_owned(),
        };
        line.split_whitespace().chain(self.options.split_whitespace()).map(substitute).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::{Contender, System};

    #[test]
    fn missing_program_has_no_version() {
        assert_eq!(Contender::new("valkey", System::Valkey, "./no/such/server", 1).version(), None);
        assert!(Contender::new("cargo", System::Valkey, env!("CARGO"), 1).version().unwrap().starts_with("1."));
    }
}
