//! The contenders of `skink-bench cluster`: how their replicas are started, where their clients connect, and how a load
//! is adapted to each.
//!
//! | contender | replicas | clients go to | a write counts when |
//! | --- | --- | --- | --- |
//! | `skink` | 3 | all | a majority has it on disk |
//! | `skink-sequential` | 3, which execute all commands one after the other | all | a majority has it on disk |
//! | `skink-threads` | 3, with two threads each that execute commands | all | a majority has it on disk |
//! | `skink-baseline` | 3, of another build | all | a majority has it on disk |
//! | `skink-alone` | 1 | it | it is on disk |
//! | `redis-wait` | 3 | the master | it is on the master's and on a replica's disk (`WAIT 1`) |
//! | `redis-alone` | 1 | it | it is on disk |
//! | `etcd` | 3 | all | a majority has it on disk |

use crate::load::{self, Control, Load, LoadError, Outcome, Wait};
use crate::peers::server::ServerCommand;
use crate::peers::{etcd_server, redis_server};
use crate::workload::Workload;
use std::env;
use std::path::{Path, PathBuf};

/// Number of clients that send transactions to etcd instead of pipelines. With 50 puts each, 400 are in flight.
const ETCD_TRANSACTION_CLIENTS: usize = 8;

/// A contender.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Contender {
    /// Three replicas of Skink.
    Skink,
    /// The same without a scheduler.
    SkinkSequential,
    /// The same with threads that execute commands, also where there are few processors.
    SkinkThreads,
    /// Three replicas of another build of Skink.
    SkinkBaseline,
    /// Standalone Skink.
    SkinkAlone,
    /// Redis with two replicas.
    RedisWait,
    /// Standalone Redis.
    RedisAlone,
    /// Three members of etcd.
    Etcd,
}

/// All contenders, in report order.
pub const CONTENDERS: [Contender; 8] = [
    Contender::Skink,
    Contender::SkinkSequential,
    Contender::SkinkThreads,
    Contender::SkinkBaseline,
    Contender::SkinkAlone,
    Contender::RedisWait,
    Contender::RedisAlone,
    Contender::Etcd,
];

/// Ports of a contender's replicas.
#[derive(Debug, Clone)]
pub struct Ports {
    /// For clients.
    pub clients: Vec<u16>,
    /// For traffic between replicas.
    pub peers: Vec<u16>,
}

impl Contender {
    /// Its name in arguments and reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::Skink => "skink",
            Self::SkinkSequential => "skink-sequential",
            Self::SkinkThreads => "skink-threads",
            Self::SkinkBaseline => "skink-baseline",
            Self::SkinkAlone => "skink-alone",
            Self::RedisWait => "redis-wait",
            Self::RedisAlone => "redis-alone",
            Self::Etcd => etcd_server::NAME,
        }
    }

    /// How many replicas it has.
    pub fn replicas(self) -> usize {
        match self {
            Self::Skink
            | Self::SkinkBaseline
            | Self::SkinkSequential
            | Self::SkinkThreads
            | Self::RedisWait
            | Self::Etcd => 3,
            Self::SkinkAlone | Self::RedisAlone => 1,
        }
    }

    /// Returns whether every replica accepts requests and a failed leader is replaced automatically.
    pub fn is_led_by_any(self) -> bool {
        !matches!(self, Self::SkinkAlone | Self::RedisWait | Self::RedisAlone)
    }

    /// Returns how many replicas, counting from the first, accept requests.
    pub fn takers(self) -> usize {
        if self == Self::RedisWait { 1 } else { self.replicas() }
    }

    /// Whether it speaks the Redis protocol.
    pub fn speaks_redis(self) -> bool {
        self != Self::Etcd
    }

    /// Returns the reason why the contender cannot run on this machine, if any.
    pub fn obstacle(self, skink: &Path) -> Option<String> {
        let program = match self {
            Self::Skink | Self::SkinkBaseline | Self::SkinkSequential | Self::SkinkThreads | Self::SkinkAlone => skink,
            Self::RedisWait | Self::RedisAlone => Path::new(redis_server::PROGRAM),
            Self::Etcd if !cfg!(feature = "etcd") => return Some("this program was built without `etcd`".to_owned()),
            Self::Etcd => Path::new(etcd_server::PROGRAM),
        };
        (!is_there(program)).then(|| format!("{} is not there", program.display()))
    }

    /// How to start replica `replica` (from 0). `skink` is Skink's binary.
    pub fn command(self, skink: &Path, replica: usize, ports: &Ports) -> ServerCommand {
        let skink_command = || {
            let arguments = ["serve", "--data", "{dir}", "--listen", "127.0.0.1:{port}"].map(str::to_owned);
            ServerCommand::new(self.name(), skink, arguments)
        };
        match self {
            Self::SkinkAlone => skink_command(),
            Self::Skink | Self::SkinkBaseline | Self::SkinkSequential | Self::SkinkThreads => {
                let place = |(index, port): (usize, &u16)| format!("{}=127.0.0.1:{port}", index + 1);
                let cluster: Vec<String> = ports.peers.iter().enumerate().map(place).collect();
                let number = (replica + 1).to_string();
                let how: &[&str] = match self {
                    Self::SkinkSequential => &["--scheduler", "sequential"],
                    Self::SkinkThreads => &["--workers", "2"],
                    _ => &[],
                };
                skink_command()
                    .with(["--replica".to_owned(), number, "--cluster".to_owned(), cluster.join(",")])
                    .with(how.iter().map(|argument| (*argument).to_owned()))
            }
            Self::RedisAlone => redis_server::command(),
            Self::RedisWait if replica == 0 => redis_server::master_command(),
            Self::RedisWait => redis_server::replica_command(ports.clients.first().copied().unwrap_or_default()),
            Self::Etcd => etcd_server::command(replica, &ports.peers),
        }
    }

    /// Adapts `load` to this contender: adds `WAIT` for Redis, and replaces pipelines by transactions for etcd.
    pub fn shape(self, load: Load) -> Load {
        let is_pipelined = load.pipeline > 1;
        match self {
            Self::RedisWait if is_pipelined => Load { wait: Wait::AfterBatch, ..load },
            Self::RedisWait => Load { wait: Wait::AfterEach, ..load },
            Self::Etcd if is_pipelined => load.connections(ETCD_TRANSACTION_CLIENTS),
            _ => load,
        }
    }

    /// Runs `load` in its protocol until its end or until `control` stops it.
    pub fn run(self, load: &Load, workload: &Workload, control: &Control) -> Result<Outcome, LoadError> {
        #[cfg(feature = "etcd")]
        if !self.speaks_redis() {
            return load::etcd::run_until(load, workload, control);
        }
        load::run_until(load, workload, control)
    }
}

/// Whether a program exists, as a path or somewhere on the search path.
fn is_there(program: &Path) -> bool {
    if program.components().count() > 1 {
        return program.is_file();
    }
    let folders = env::var_os("PATH").map(|path| env::split_paths(&path).collect::<Vec<PathBuf>>());
    folders.unwrap_or_default().iter().any(|folder| folder.join(program).is_file())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_missing_is_an_obstacle() {
        let missing = Path::new("./no/such/skink");
        assert_eq!(Contender::Skink.obstacle(missing), Some("./no/such/skink is not there".to_owned()));
        let present = env::current_exe().unwrap();
        assert_eq!(Contender::SkinkAlone.obstacle(&present), None);
        assert!(is_there(Path::new("ls")) && !is_there(Path::new("no-such-program")));
    }

    #[test]
    fn redis_waits_once_a_pipeline_and_etcd_has_transactions() {
        let load = Load::updates("127.0.0.1:1".parse().unwrap()).connections(64);
        assert_eq!(Contender::RedisWait.shape(load.clone()).wait, Wait::AfterEach);
        assert_eq!(Contender::RedisWait.shape(load.clone().pipeline(50)).wait, Wait::AfterBatch);
        assert_eq!(Contender::RedisAlone.shape(load.clone().pipeline(50)).wait, Wait::Never);
        assert_eq!(Contender::Etcd.shape(load.clone().pipeline(50)).connections, ETCD_TRANSACTION_CLIENTS);
        assert_eq!(Contender::Etcd.shape(load).connections, 64);
    }
}
