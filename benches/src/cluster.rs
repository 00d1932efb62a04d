//! A running contender: one or more server processes with their data, which scenarios load, kill and restart.
//!
//! A cluster is *ready* when it has a leader and every server is up to date. Scenarios leave it ready, so that they do
//! not affect each other.

mod contender;
mod endpoint;
mod network;
mod ports;
mod postgres;
mod sentinels;
mod slow_disk;

pub use contender::{Contender, System};
pub use endpoint::Endpoint;
pub use postgres::Postgres;
pub use sentinels::MASTER_NAME;
pub use slow_disk::SlowDisk;

use crate::load::{self, Control, Load, LoadError, Outcome, Wait, Writes};
use crate::machine::{self, Memory, ThreadTimes};
use crate::workload::Workload;
use crate::{Result, disk};
use network::Network;
use sentinels::Sentinels;
use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// Timeout for every wait.
pub const TIMEOUT: Duration = Duration::from_secs(150);
/// Number of clients that send transactions to etcd instead of pipelines. More would only queue.
const ETCD_TRANSACTION_CLIENTS: usize = 16;
/// The most keys, and the most bytes of values, in one `MSET` or `DEL`.
const BULK_KEYS: usize = 1000;
const BULK_BYTES: usize = 100 << 10;

/// The servers of a contender. Dropping the cluster kills them and removes their data.
#[derive(Debug)]
pub struct Cluster {
    contender: Contender,
    workload: Arc<Workload>,
    servers: Vec<Server>,
    sentinels: Sentinels,
    network: Network,
    /// The number of version ranges handed out.
    version_ranges: u64,
    // Declared last, so that the processes exit before their data is removed.
    folder: TempDir,
}

#[derive(Debug)]
struct Server {
    arguments: Vec<String>,
    endpoint: Endpoint,
    data: PathBuf,
    /// `None` while the server is down.
    process: Option<Process>,
}

/// A child process that is killed with SIGKILL when dropped.
#[derive(Debug)]
pub(crate) struct Process(pub(crate) Child);

impl Drop for Process {
    fn drop(&mut self) {
        // Both calls are harmless if the process has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Cluster {
    /// Starts all servers in `folder`, and writes every key of the workload.
    pub fn start(contender: Contender, workload: Arc<Workload>, folder: TempDir) -> Result<Self> {
        let mut cluster = Self::start_empty(contender, workload, folder)?;
        cluster.run(&Load::fill(cluster.endpoint(0).address).over(cluster.addresses(None)))?;
        let primary = cluster.monitored_address();
        cluster.sentinels.start(&cluster.contender, primary, cluster.folder.path())?;
        Ok(cluster)
    }

    /// Starts all servers in `folder`, without data or Valkey's sentinels.
    pub fn start_empty(contender: Contender, workload: Arc<Workload>, folder: TempDir) -> Result<Self> {
        let ports = ports::free_ports(2 * contender.replicas)?;
        let (client_ports, peer_ports) = ports.split_at(contender.replicas);
        let network =
            Network::new(&contender, if contender.system == System::Valkey { client_ports } else { peer_ports })?;
        let sentinels = Sentinels::new(&contender)?;
        let server = |(index, port): (usize, &u16)| {
            let data = folder.path().join(format!("replica-{}", index + 1));
            let endpoint = Endpoint { system: contender.system, address: (Ipv4Addr::LOCALHOST, *port).into() };
            let mut arguments = contender.arguments(index, *port, peer_ports[index], network.dialed_by(index), &data);
            arguments.extend(sentinels.server_arguments(index));
            Server { arguments, endpoint, data, process: None }
        };
        let servers = client_ports.iter().enumerate().map(server).collect();
        let mut cluster = Self { contender, workload, servers, sentinels, network, version_ranges: 0, folder };
        for server in 0..cluster.servers.len() {
            cluster.restart(server)?;
        }
        cluster.wait_until_ready()?;
        Ok(cluster)
    }

    /// Returns a load that writes or deletes every key once, many in each request.
    pub fn bulk(&self, writes: Writes) -> Load {
        let keys = (BULK_BYTES / self.workload.value_bytes()).clamp(1, BULK_KEYS);
        Load { writes, ..Load::fill(self.endpoint(0).address).over(self.addresses(None)).pipeline(keys) }
    }

    /// Writes every key with `MSET`. If that takes longer than `limit`, the workload shrinks to the keys written.
    pub fn fill(&mut self, limit: Option<Duration>) -> Result<Outcome> {
        let outcome = self.run(&Load { duration: limit, ..self.bulk(Writes::MultiSet) })?;
        self.workload = Arc::new(self.workload.first(outcome.requests));
        Ok(outcome)
    }

    /// Returns the bytes allocated to the largest data directory.
    pub fn disk_bytes(&self) -> u64 {
        self.servers.iter().map(|server| disk::allocated_bytes(&server.data)).max().unwrap_or(0)
    }

    /// Returns the memory of a server. Fails if it is down.
    pub fn memory(&self, server: usize) -> Result<Memory> {
        let process = self.servers[server].process.as_ref();
        Ok(process.and_then(|Process(child)| Memory::of(child.id())).ok_or("the server is down")?)
    }

    /// Returns the CPU time of a server's threads. Fails if it is down.
    pub fn thread_times(&self, server: usize) -> Result<ThreadTimes> {
        let process = self.servers[server].process.as_ref();
        Ok(process.and_then(|Process(child)| ThreadTimes::of(child.id())).ok_or("the server is down")?)
    }

    /// Returns the CPU time of all servers together, since their last start. Fails if one is down.
    pub fn cpu_time(&self) -> Result<Duration> {
        let times = self.servers.iter().map(|server| machine::process_cpu_time(server.process.as_ref()?.0.id()));
        Ok(times.sum::<Option<Duration>>().ok_or("a server is down")?)
    }

    /// Returns the addresses of the sentinels, if the contender has any.
    pub fn sentinels(&self) -> &[SocketAddr] {
        self.sentinels.addresses()
    }

    /// Returns the address at which Valkey's sentinels and replicas reach the first primary. It may be a proxy's.
    pub fn monitored_address(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.network.dialed_by(0)[0]).into()
    }

    /// Returns the contender.
    pub fn contender(&self) -> &Contender {
        &self.contender
    }

    /// Returns the workload whose keys the cluster holds.
    pub fn workload(&self) -> Arc<Workload> {
        Arc::clone(&self.workload)
    }

    /// Returns a server's client address.
    pub fn endpoint(&self, server: usize) -> Endpoint {
        self.servers[server].endpoint
    }

    /// Returns the addresses that accept writes, except that of the server `excluded`.
    pub fn addresses(&self, excluded: Option<usize>) -> Vec<SocketAddr> {
        let count = if self.contender.has_elections() { self.servers.len() } else { 1 };
        (0..count).filter(|server| Some(*server) != excluded).map(|server| self.endpoint(server).address).collect()
    }

    /// Returns the start of a range of versions that no earlier write has used.
    pub fn new_version(&mut self) -> u64 {
        self.version_ranges += 1;
        self.version_ranges << 40
    }

    /// Returns a load of uniform updates over `addresses`, which runs until it is stopped or far too late.
    pub fn updates(&mut self, addresses: Vec<SocketAddr>) -> Load {
        let load = Load::updates(addresses[0]).over(addresses).duration(3 * TIMEOUT);
        Load { first_version: self.new_version(), ..load }
    }

    /// Runs `load` to its end.
    pub fn run(&self, load: &Load) -> Result<Outcome> {
        Ok(run(&self.contender, load, &self.workload, &Control::default())?)
    }

    /// Runs `action` under `load`, and stops the load when the action ends. If the load ends first, the action sees
    /// its control stopped.
    pub fn under_load<T>(
        &mut self,
        load: &Load,
        action: impl FnOnce(&mut Self, &Control) -> Result<T>,
    ) -> Result<(Outcome, T)> {
        let (contender, workload, control) = (self.contender.clone(), self.workload(), Control::default());
        let (outcome, result) = thread::scope(|scope| {
            let running = scope.spawn(|| {
                let outcome = run(&contender, load, &workload, &control);
                control.stop();
                outcome
            });
            let result = action(self, &control);
            control.stop();
            (running.join().expect("the load generator panicked"), result)
        });
        // Report the load's error first, because it explains why the action failed.
        Ok((outcome?, result?))
    }

    /// Waits for a leader, and returns its index.
    pub fn leader(&mut self) -> Result<usize> {
        if self.contender.has_elections() { self.primary(None) } else { Ok(0) }
    }

    /// Waits until a server other than `excluded` leads, or is named by all of Valkey's sentinels. Returns its index.
    pub fn primary(&mut self, excluded: Option<usize>) -> Result<usize> {
        let mut primary = 0;
        self.wait_for("a primary", |cluster| {
            let is_primary = |server: &usize| match cluster.contender.system {
                System::Valkey => cluster.sentinels.agree_on(cluster.endpoint(*server).address),
                _ => cluster.endpoint(*server).is_leader().unwrap_or(false),
            };
            let mut candidates = (0..cluster.servers.len()).filter(|server| Some(*server) != excluded);
            candidates.find(is_primary).inspect(|found| primary = *found).is_some()
        })?;
        Ok(primary)
    }

    /// Cuts the leader off from its peers for good, and waits for its successor. Returns the old leader's index.
    /// The contender must have proxies.
    pub fn cut_off_leader(&mut self) -> Result<usize> {
        let leader = self.leader()?;
        self.network.isolate(leader);
        self.primary(Some(leader))?;
        Ok(leader)
    }

    /// Starts a server that is down as a replica of the current primary, and waits until another failure is tolerable.
    pub fn rejoin(&mut self, server: usize) -> Result<()> {
        let port = self.primary(Some(server)).map(|primary| self.endpoint(primary).address.port())?;
        if self.contender.system == System::Valkey {
            self.servers[server].arguments.extend(["--replicaof", "127.0.0.1", &port.to_string()].map(str::to_owned));
        }
        self.restart(server)?;
        self.wait_until_ready()?;
        self.wait_for("the sentinels to reach all replicas", |cluster| cluster.sentinels.reach_replicas())
    }

    /// Returns the index of a follower, or of the only server.
    pub fn follower(&mut self) -> Result<usize> {
        Ok((self.leader()? + 1) % self.servers.len())
    }

    /// Kills a server with SIGKILL.
    pub fn kill(&mut self, server: usize) {
        self.servers[server].process = None;
    }

    /// Stops a server with SIGTERM, and waits until it has exited.
    pub fn stop(&mut self, server: usize) -> Result<()> {
        let Process(child) = &mut self.servers[server].process.take().ok_or("the server is down")?;
        machine::output("sh", &["-c", &format!("kill {}", child.id())]).ok_or("cannot send SIGTERM")?;
        wait_for("a server to stop", || Ok(child.try_wait()?.is_some()))
    }

    /// Stops a server, drops its files from the page cache, starts it, and waits until the cluster is ready.
    pub fn restart_cold(&mut self, server: usize) -> Result<()> {
        self.stop(server)?;
        self.evict(server)?;
        self.restart(server)?;
        self.wait_until_ready()
    }

    /// Drops the files of a server that is down from the page cache.
    pub fn evict(&self, server: usize) -> Result<()> {
        Ok(disk::evict(&self.servers[server].data)?)
    }

    /// Removes the data of a server that is down.
    pub fn erase(&mut self, server: usize) -> Result<()> {
        Ok(fs::remove_dir_all(&self.servers[server].data)?)
    }

    /// Starts a server that is down, without waiting for it. Returns the start time of its process.
    pub fn restart(&mut self, server: usize) -> Result<Instant> {
        let Server { arguments, data, process, .. } = &mut self.servers[server];
        fs::create_dir_all(&data)?;
        let log = File::options().create(true).append(true).open(data.with_extension("log"))?;
        let mut command = self.contender.command();
        command.args(arguments).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let start = Instant::now();
        let child = command.spawn().map_err(|error| format!("{}: {error}", self.contender.program.display()))?;
        *process = Some(Process(child));
        Ok(start)
    }

    /// Takes a checkpoint of Skink, and waits until all replicas have it.
    pub fn checkpoint(&mut self) -> Result<()> {
        let newest =
            |server: &Server| server.endpoint.info().ok()?.get("last_checkpoint_instance")?.parse::<u64>().ok();
        self.endpoint(0).request(&[b"CHECKPOINT"])?;
        let instance = newest(&self.servers[0]).ok_or("INFO has no last_checkpoint_instance")?;
        self.wait_for("the checkpoint", |cluster| cluster.servers.iter().all(|server| newest(server) >= Some(instance)))
    }

    /// Waits until the cluster is ready.
    pub fn wait_until_ready(&mut self) -> Result<()> {
        self.wait_for("all servers to be up to date", |cluster| {
            cluster.servers.iter().all(|server| server.endpoint.is_up_to_date(&cluster.workload))
        })?;
        self.leader().map(drop)
    }

    /// Like [`wait_for`], but fails with a server's log as soon as that server exits.
    pub fn wait_for(&mut self, event: &str, mut condition: impl FnMut(&Self) -> bool) -> Result<()> {
        wait_for(event, || {
            self.check_running()?;
            Ok(condition(self))
        })
    }

    /// Fails with a server's log if that server has exited without being killed or stopped here.
    pub fn check_running(&mut self) -> Result<()> {
        for Server { data, process, .. } in &mut self.servers {
            if let Some(Process(child)) = process
                && let Some(status) = child.try_wait()?
            {
                let log = fs::read(data.with_extension("log"))?;
                let tail = String::from_utf8_lossy(&log[log.len().saturating_sub(2000)..]);
                return Err(format!("a server exited with {status}; its log ends with:\n{tail}").into());
            }
        }
        Ok(())
    }
}

/// Polls `condition` until it holds. The interval is 1 ms or 2% of the time waited, so that short waits are measured
/// precisely and long ones take little CPU time from the servers.
pub fn wait_for(event: &str, mut condition: impl FnMut() -> Result<bool>) -> Result<()> {
    let start = Instant::now();
    while !condition()? {
        if start.elapsed() > TIMEOUT {
            return Err(format!("timed out after {TIMEOUT:?} waiting for {event}").into());
        }
        thread::sleep((start.elapsed() / 50).max(Duration::from_millis(1)));
    }
    Ok(())
}

/// Runs `load` in the contender's protocol.
fn run(
    contender: &Contender,
    load: &Load,
    workload: &Workload,
    control: &Control,
) -> std::result::Result<Outcome, LoadError> {
    let load = adapt(contender, load.clone());
    #[cfg(feature = "etcd")]
    if contender.system == System::Etcd {
        return load::etcd::run_until(&load, workload, control);
    }
    load::run_until(&load, workload, control)
}

/// Adds `WAIT` for replicated Valkey, and limits the clients that send transactions to etcd.
fn adapt(contender: &Contender, load: Load) -> Load {
    let wait = if load.pipeline > 1 { Wait::AfterBatch } else { Wait::AfterEach };
    match contender.system {
        System::Valkey if contender.replicas > 1 => Load { wait, ..load },
        System::Etcd if load.pipeline > 1 => load.connections(ETCD_TRANSACTION_CLIENTS),
        _ => load,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_is_adapted_to_the_contender() {
        let load = Load::updates("127.0.0.1:1".parse().unwrap()).connections(64);
        let adapted = |system, replicas, pipeline| {
            let load = adapt(&Contender::new("", system, "", replicas), load.clone().pipeline(pipeline));
            (load.wait, load.connections)
        };
        assert_eq!(adapted(System::Valkey, 3, 1), (Wait::AfterEach, 64));
        assert_eq!(adapted(System::Valkey, 3, 50), (Wait::AfterBatch, 64));
        assert_eq!(adapted(System::Valkey, 1, 50), (Wait::Never, 64));
        assert_eq!(adapted(System::Etcd, 3, 1), (Wait::Never, 64));
        assert_eq!(adapted(System::Etcd, 3, 50), (Wait::Never, ETCD_TRANSACTION_CLIENTS));
    }

    #[test]
    fn server_exit_is_reported_with_its_log() {
        // `cat` rejects the server's arguments.
        let contender = Contender::new("broken", System::Skink, "cat", 1);
        let error = Cluster::start(contender, Arc::new(Workload::new(1, 64, 1)), tempfile::tempdir().unwrap());
        assert!(error.unwrap_err().to_string().contains("--data"));
    }
}
