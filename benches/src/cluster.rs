//! A running contender: its replica processes, its leader, and the faults that can be injected.
//!
//! ```text
//!  start ──► ready ◄──► load
//!              ├── kill ──► restart ──► await_ready
//!              └── pause ──► resume ──► await_ready
//! ```
//!
//! A cluster is *ready* when every replica answers a read and reports that it is up to date. Waiting for that keeps one
//! scenario's effects out of the next.
//!
//! | module | what it holds |
//! | --- | --- |
//! | [`contender`] | the contenders, and how a load is adapted to each |
//! | [`steady`] | throughput, latency and CPU time without faults |
//! | [`pause`] | the first write after a burst and a pause |
//! | [`failover`] | the leader is killed |
//! | [`outage`] | a follower is killed and restarted |
//! | [`recovery`] | how a follower that missed many commands serves during recovery |
//! | [`memory`] | overload, and a paused replica |
//! | [`intervals`] | checkpoints under load |
//! | [`comeback`] | a follower's restart, under the same load for all contenders |

pub mod comeback;
pub mod contender;
pub mod failover;
pub mod intervals;
pub mod memory;
pub mod outage;
pub mod pause;
mod ports;
pub mod recovery;
pub mod steady;

use crate::load::{Control, Load, LoadError, OnLoss, Outcome, Wait};
use crate::peers::redis_server;
use crate::peers::server::{PATIENCE, Server, ServerCommand, ServerError};
use crate::resp::{Client, Reply};
use crate::workload::Workload;
use contender::{Contender, Ports};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use thiserror::Error;

/// Timeout after which a single query is retried.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(5);
/// Polling interval while a cluster is not ready.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A load fails after this long without any reply. etcd's elections take seconds.
const LOAD_PATIENCE: Duration = Duration::from_secs(30);
/// An etcd member is up to date when it lags by fewer log entries than this.
#[cfg(feature = "etcd")]
const ETCD_STEP: u64 = 1000;

/// A scenario failed.
#[derive(Debug, Error)]
pub enum ClusterError {
    /// A replica failed.
    #[error(transparent)]
    Server(#[from] ServerError),
    /// The load failed.
    #[error("{contender}: {source}")]
    Load {
        /// The contender's name.
        contender: &'static str,
        /// The cause.
        source: LoadError,
    },
    /// A system call failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The cluster is not in the state that the scenario needs.
    #[error("{contender}: {what}")]
    State {
        /// The contender's name.
        contender: &'static str,
        /// A description of the problem.
        what: String,
    },
}

/// A contender's replicas.
#[derive(Debug)]
pub struct Cluster {
    contender: Contender,
    replicas: Vec<Replica>,
    // Declared last, so that the processes end before their data is removed.
    _folder: TempDir,
}

#[derive(Debug)]
struct Replica {
    command: ServerCommand,
    address: SocketAddr,
    folder: PathBuf,
    /// None while it is down.
    server: Option<Server>,
}

impl Cluster {
    /// Starts all replicas in `folder` and waits until they are ready. `skink` is Skink's binary.
    pub fn start(contender: Contender, skink: &Path, folder: TempDir) -> Result<Self, ClusterError> {
        Self::start_with(contender, skink, folder, &[])
    }

    /// Like [`Cluster::start`], with extra arguments for each replica.
    pub fn start_with(
        contender: Contender,
        skink: &Path,
        folder: TempDir,
        more: &[String],
    ) -> Result<Self, ClusterError> {
        let count = contender.replicas();
        let mut clients = ports::free_ports(2 * count)?;
        let peers = clients.split_off(count);
        let ports = Ports { clients, peers };
        let mut replicas = Vec::new();
        for (index, port) in ports.clients.iter().enumerate() {
            let command = contender.command(skink, index, &ports).with(more.iter().cloned());
            let folder = folder.path().join(format!("replica-{}", index + 1));
            let server = Some(command.spawn_on(&folder, *port)?);
            replicas.push(Replica { command, address: SocketAddr::from((Ipv4Addr::LOCALHOST, *port)), folder, server });
        }
        let mut cluster = Self { contender, replicas, _folder: folder };
        cluster.await_ready()?;
        Ok(cluster)
    }

    /// Returns the contender.
    pub fn contender(&self) -> Contender {
        self.contender
    }

    /// Returns the process IDs of the running replicas.
    pub fn pids(&self) -> Vec<u32> {
        self.servers().map(Server::pid).collect()
    }

    /// Returns the process IDs of the running replicas other than `replica`.
    fn pids_without(&self, replica: usize) -> Vec<u32> {
        let others = self.replicas.iter().enumerate().filter(|(index, _)| *index != replica);
        others.filter_map(|(_, replica)| replica.server.as_ref()).map(Server::pid).collect()
    }

    fn servers(&self) -> impl Iterator<Item = &Server> {
        self.replicas.iter().filter_map(|replica| replica.server.as_ref())
    }

    /// Returns the addresses that clients connect to.
    fn addresses(&self) -> Vec<SocketAddr> {
        self.replicas.iter().take(self.contender.takers()).map(|replica| replica.address).collect()
    }

    /// Returns the client addresses other than that of `follower`.
    fn addresses_without(&self, follower: usize) -> Vec<SocketAddr> {
        let avoided = self.replicas[follower].address;
        self.addresses().into_iter().filter(|address| *address != avoided).collect()
    }

    /// Returns a load of uniform updates over all replicas. It is not yet bounded or adapted to the contender.
    pub fn updates(&self) -> Load {
        let load = Load::updates(self.replicas[0].address).over(self.addresses());
        Load { patience: LOAD_PATIENCE, ..load }
    }

    /// Writes every key once.
    pub fn fill(&self, workload: &Workload) -> Result<(), ClusterError> {
        let load = Load::fill(self.replicas[0].address).over(self.addresses());
        let wait = if self.contender == Contender::RedisWait { Wait::AfterBatch } else { Wait::Never };
        self.run(&Load { wait, ..load }, workload).map(drop)
    }

    /// Runs `load` to its end.
    pub fn run(&self, load: &Load, workload: &Workload) -> Result<Outcome, ClusterError> {
        let outcome = self.contender.run(load, workload, &Control::default());
        outcome.map_err(|source| ClusterError::Load { contender: self.contender.name(), source })
    }

    /// Runs `action` under `load`, and stops the load when the action ends.
    fn under_load<T>(
        &mut self,
        load: &Load,
        workload: &Workload,
        action: impl FnOnce(&mut Self, &Control) -> Result<T, ClusterError>,
    ) -> Result<(Outcome, T), ClusterError> {
        let contender = self.contender;
        let control = Control::default();
        let (outcome, result) = thread::scope(|scope| {
            let running = scope.spawn(|| contender.run(load, workload, &control));
            let result = action(self, &control);
            control.stop();
            (running.join().expect("the load generator panicked"), result)
        });
        // Report the load's error first, because it explains why the action failed.
        let outcome = outcome.map_err(|source| ClusterError::Load { contender: contender.name(), source })?;
        Ok((outcome, result?))
    }

    /// Waits for a leader, and returns its index.
    pub fn leader(&mut self) -> Result<usize, ClusterError> {
        if !self.contender.is_led_by_any() {
            return Ok(0);
        }
        let mut leader = None;
        self.poll("no leader", |cluster| {
            leader = (0..cluster.replicas.len()).find(|index| cluster.leads(*index));
            Ok(leader.is_some())
        })?;
        leader.ok_or_else(|| self.state("no leader"))
    }

    /// Returns the index of a follower.
    pub fn follower(&mut self) -> Result<usize, ClusterError> {
        let count = self.replicas.len();
        if count < 2 { Err(self.state("there is no follower")) } else { Ok((self.leader()? + 1) % count) }
    }

    /// Kills a replica with SIGKILL.
    pub fn kill(&mut self, replica: usize) -> Result<(), ClusterError> {
        Ok(self.replicas[replica].server.take().map_or(Ok(()), Server::kill)?)
    }

    /// Starts a replica that is down; doesn't wait until it is ready.
    pub fn restart(&mut self, replica: usize) -> Result<(), ClusterError> {
        self.restart_with(replica, &[]).map(drop)
    }

    /// Restarts a replica with extra arguments, and returns the start time of its process.
    fn restart_with(&mut self, replica: usize, more: &[&str]) -> Result<Instant, ClusterError> {
        let replica = &mut self.replicas[replica];
        let command = replica.command.clone().with(more.iter().map(|argument| (*argument).to_owned()));
        Ok(replica.server.insert(command.spawn_on(&replica.folder, replica.address.port())?).started())
    }

    /// Pauses a replica with SIGSTOP.
    pub fn pause(&self, replica: usize) -> Result<(), ClusterError> {
        Ok(self.replicas[replica].server.as_ref().map_or(Ok(()), Server::pause)?)
    }

    /// Resumes a paused replica.
    pub fn resume(&self, replica: usize) -> Result<(), ClusterError> {
        Ok(self.replicas[replica].server.as_ref().map_or(Ok(()), Server::resume)?)
    }

    /// Minimizes the work of a later restart where the contender allows it: Redis rewrites its log.
    pub fn tidy(&self) -> Result<(), ClusterError> {
        if self.contender == Contender::RedisWait {
            self.servers().try_for_each(redis_server::rewrite_log)?;
        }
        Ok(())
    }

    /// Takes a checkpoint of Skink, and waits until all replicas have it.
    pub fn checkpoint(&mut self) -> Result<(), ClusterError> {
        let newest = |server: &Server| -> Result<u64, ClusterError> {
            let told = server.info(&mut Client::connect(server.address(), PATIENCE)?, "last_checkpoint_instance")?;
            Ok(told.and_then(|told| told.parse().ok()).unwrap_or(0))
        };
        recovery::ask(self.replicas[0].address, &[b"CHECKPOINT"])?;
        let instance = self.servers().next().map_or(Ok(0), newest)?;
        self.poll("no checkpoint", |cluster| {
            cluster.servers().try_fold(true, |all, it| Ok(all && newest(it)? >= instance))
        })
    }

    /// Waits until every replica is running, answers and is up to date.
    pub fn await_ready(&mut self) -> Result<(), ClusterError> {
        self.poll("not ready", |cluster| {
            for replica in &mut cluster.replicas {
                match &mut replica.server {
                    Some(server) => server.check_alive()?,
                    None => return Ok(false),
                }
            }
            Ok(cluster.is_ready())
        })
    }

    /// Shuts down all replicas.
    pub fn stop(self) -> Result<(), ClusterError> {
        for server in self.replicas.into_iter().filter_map(|replica| replica.server) {
            server.stop()?;
        }
        Ok(())
    }

    fn poll(
        &mut self,
        what: &str,
        mut is_so: impl FnMut(&mut Self) -> Result<bool, ClusterError>,
    ) -> Result<(), ClusterError> {
        let begin = Instant::now();
        while begin.elapsed() < PATIENCE {
            if is_so(self)? {
                return Ok(());
            }
            thread::sleep(POLL_INTERVAL);
        }
        Err(self.state(&format!("{what} for {PATIENCE:?}")))
    }

    fn state(&self, what: &str) -> ClusterError {
        ClusterError::State { contender: self.contender.name(), what: what.to_owned() }
    }

    #[cfg(feature = "etcd")]
    fn etcd_status(&self, replica: usize) -> Option<crate::etcd::MemberStatus> {
        let address = self.replicas[replica].address;
        crate::etcd::BlockingClient::connect(address, QUESTION_TIMEOUT).ok()?.status().ok()
    }

    /// Returns whether a replica reports that it is the leader. An unreachable replica does not.
    fn leads(&self, replica: usize) -> bool {
        #[cfg(feature = "etcd")]
        if !self.contender.speaks_redis() {
            return self.replicas[replica].server.is_some()
                && self.etcd_status(replica).is_some_and(|status| status.is_leader);
        }
        let role = || -> Option<String> {
            let server = self.replicas[replica].server.as_ref()?;
            let mut client = Client::connect(server.address(), QUESTION_TIMEOUT).ok()?;
            // Every Skink replica reports the Redis role "master", so prefer Skink's own field.
            let own = server.info(&mut client, "replica_role").ok()?;
            own.or(server.info(&mut client, "role").ok()?)
        };
        role().is_some_and(|role| ["leader", "master"].contains(&role.as_str()))
    }

    fn is_ready(&self) -> bool {
        #[cfg(feature = "etcd")]
        if !self.contender.speaks_redis() {
            return self.is_etcd_ready();
        }
        let is_led = !self.contender.is_led_by_any() || (0..self.replicas.len()).any(|replica| self.leads(replica));
        is_led && self.servers().all(|server| is_in_step(server).unwrap_or(false))
    }

    #[cfg(feature = "etcd")]
    fn is_etcd_ready(&self) -> bool {
        let all: Option<Vec<_>> = (0..self.replicas.len()).map(|replica| self.etcd_status(replica)).collect();
        let Some(all) = all else { return false };
        let newest = all.iter().map(|status| status.applied).max().unwrap_or_default();
        let answers = |replica: &Replica| {
            let client = crate::etcd::BlockingClient::connect(replica.address, QUESTION_TIMEOUT);
            client.is_ok_and(|mut client| client.read(b"ready").is_ok())
        };
        all.iter().all(|status| status.has_leader && newest - status.applied < ETCD_STEP)
            && all.iter().any(|status| status.is_leader)
            && self.replicas.iter().all(answers)
    }
}

/// Returns whether a server that speaks the Redis protocol answers and reports that it is up to date. Fields that the
/// server does not have are ignored.
fn is_in_step(server: &Server) -> Result<bool, ServerError> {
    let Ok(mut client) = Client::connect(server.address(), QUESTION_TIMEOUT) else { return Ok(false) };
    let is_answered = matches!(client.request(&[b"GET", b"ready"]), Ok(Reply::Null | Reply::Bulk(_)));
    let mut is = |field: &str, good: &str| -> Result<bool, ServerError> {
        Ok(server.info(&mut client, field)?.is_none_or(|value| value == good))
    };
    let is_linked = is("master_link_status", "up")? && is("replica_state", "serving")?;
    Ok(is_answered && is("loading", "0")? && is("async_loading", "0")? && is_linked)
}

/// Adapts a load to scenarios that kill servers: clients fail over to another one.
fn resilient(load: Load) -> Load {
    Load { on_loss: OnLoss::Retry, ..load }
}
