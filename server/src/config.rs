//! Configuration of a server.

use crate::backup_dir;
use crate::encryption::Certificate;
use skink_engine::engine::EngineOptions;
use skink_replication::replica::ReplicaOptions;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

/// What a server is started with.
#[derive(Debug, Clone)]
pub struct ServerConfig {
    /// The data directory; made where there is none.
    pub data: PathBuf,
    /// The folder below which `BACKUP TO` writes; see [`ServerConfig::effective_backup_dir`].
    pub backup_dir: Option<PathBuf>,
    /// Where clients connect.
    pub listen: SocketAddr,
    /// What a new data directory is made with.
    pub engine: EngineOptions,
    /// How the replica works; its `engine` is replaced by the one above.
    pub replica: ReplicaOptions,
    /// Threads that serve connections; 0 for as many as suit the machine.
    pub io_threads: usize,
    /// Connections at the same time.
    pub max_connections: usize,
    /// A file with passwords of clients, one in each line; without one, clients need none and must be on this machine.
    pub password_file: Option<PathBuf>,
    /// With it clients may use TLS, and those of other machines must.
    pub certificate: Option<Certificate>,
    /// Where metrics and health are told over HTTP.
    pub metrics_listen: Option<SocketAddr>,
    /// The number of log lines that the process has dropped, for `INFO` and metrics.
    pub log_lines_dropped: Arc<AtomicU64>,
}

impl ServerConfig {
    /// The defaults for this data directory and address.
    pub fn new(data: PathBuf, listen: SocketAddr) -> ServerConfig {
        ServerConfig {
            data,
            backup_dir: None,
            listen,
            engine: EngineOptions::default(),
            replica: ReplicaOptions::default(),
            io_threads: 0,
            max_connections: 10_000,
            password_file: None,
            certificate: None,
            metrics_listen: None,
            log_lines_dropped: Arc::default(),
        }
    }

    /// The absolute path of the backup directory: by default `DATA-backups`, beside the data directory.
    pub fn effective_backup_dir(&self) -> PathBuf {
        self.backup_dir.as_deref().map_or_else(|| backup_dir::default_for(&self.data), backup_dir::absolute)
    }

    /// How many threads execute commands where nobody says it: as many as connections leave cores, the thread that orders among them.
    pub fn default_workers(&self) -> usize {
        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        workers_for(cores, self.effective_io_threads())
    }

    /// Threads that serve connections: half of the cores, as ordering and execution need the others.
    pub fn effective_io_threads(&self) -> usize {
        match self.io_threads {
            0 => std::thread::available_parallelism().map_or(1, |cores| (cores.get() / 2).clamp(1, 16)),
            threads => threads.min(64),
        }
    }
}

fn workers_for(cores: usize, io_threads: usize) -> usize {
    match cores.saturating_sub(io_threads) {
        0 | 1 => 0,
        left => left.min(64),
    }
}

#[cfg(test)]
mod tests {
    use super::workers_for;

    #[test]
    fn there_are_workers_where_several_are_worth_it() {
        let workers =
            [(1, 1), (2, 1), (3, 1), (4, 2), (8, 4), (8, 7), (128, 16)].map(|(cores, io)| workers_for(cores, io));
        assert_eq!(workers, [0, 0, 2, 2, 4, 0, 64]);
    }
}
