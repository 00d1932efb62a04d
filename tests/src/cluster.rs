//! A cluster of three replica processes.
//!
//! Each cluster has its own loopback addresses. Concurrent tests therefore do not collide, and a restarted replica
//! finds its ports free, because outgoing connections never use those addresses.

use crate::cgroup::Cgroup;
use crate::forwarder::Network;
use crate::server::Refusal;
use crate::slow_disk::SlowDisk;
use crate::{Certificates, Release, Server, Wire};
use rand::RngExt;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// The replica numbers.
pub const REPLICAS: [usize; 3] = [1, 2, 3];
/// Returns all replicas except `replica`.
pub fn others(replica: usize) -> Vec<usize> {
    REPLICAS.into_iter().filter(|other| *other != replica).collect()
}

/// Timeout for the cluster to reach an expected state on a busy machine.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// A pause long enough for a replica to detect it as a stall.
const STALL_THRESHOLD: Duration = Duration::from_millis(600);
/// A replica that leads a new cluster for this long has won a later round of the election.
const FIRST_ROUND: Duration = Duration::from_secs(2);

const UNDER_TEST: [Release; 3] = [Release::UnderTest; 3];

const CLIENT_PORT: u16 = 7379;
const PEER_PORT: u16 = 7380;
const SENTINEL_PORT: u16 = 27379;

/// A cluster's addresses: replica N is at `127.A.B.N`, and the forwarder from N to M is at `127.A.B.NM`.
#[derive(Debug, Clone, Copy)]
pub struct Addresses {
    net: (u8, u8),
}

impl Addresses {
    /// Picks a random unused address range.
    ///
    /// # Panics
    /// Panics if none is found.
    pub fn free() -> Addresses {
        let mut random = rand::rng();
        let any = (0..100).map(|_| Addresses { net: (random.random_range(1..=254), random.random_range(0..=254)) });
        let is_free = |addresses: &Addresses| {
            let mut all = REPLICAS.iter().flat_map(|replica| [addresses.client(*replica), addresses.peer(*replica)]);
            all.all(|address| TcpListener::bind(address).is_ok())
        };
        any.into_iter().find(is_free).expect("some of the loopback addresses are free")
    }

    /// Returns the IP address that ends in `last`. Replica N's ends in N.
    pub fn host(self, last: usize) -> String {
        format!("127.{}.{}.{last}", self.net.0, self.net.1)
    }

    /// Returns a replica's client address.
    pub fn client(self, replica: usize) -> String {
        format!("{}:{CLIENT_PORT}", self.host(replica))
    }

    /// Returns the address of a replica's Sentinel port, in a cluster that was started with sentinels.
    pub fn sentinel(self, replica: usize) -> String {
        format!("{}:{SENTINEL_PORT}", self.host(replica))
    }

    /// Returns a replica's peer address.
    pub fn peer(self, replica: usize) -> String {
        format!("{}:{PEER_PORT}", self.host(replica))
    }

    /// Returns the address of the forwarder through which `from` reaches `to`.
    pub fn way(self, from: usize, to: usize) -> String {
        format!("{}:{PEER_PORT}", self.host(10 * from + to))
    }

    /// Returns the value of `--cluster` for replica `own`.
    pub fn members(self, own: usize, has_network: bool) -> String {
        let entry = |replica: usize| match has_network && replica != own {
            true => format!("{replica}={}", self.way(own, replica)),
            false => format!("{replica}={}", self.peer(replica)),
        };
        REPLICAS.map(entry).join(",")
    }

    /// Returns the flags that start a server as `replica`, followed by `more`.
    pub fn options(self, replica: usize, has_network: bool, more: &[&str]) -> Vec<String> {
        let (number, members) = (replica.to_string(), self.members(replica, has_network));
        let own = ["--listen", &self.client(replica), "--replica", &number, "--cluster", &members];
        own.iter().chain(more).map(ToString::to_string).collect()
    }
}

/// Three replicas, which are killed on drop.
pub struct Cluster {
    servers: Vec<Server>,
    addresses: Addresses,
    network: Option<Network>,
    certificates: Option<Certificates>,
    /// Declared last, so that it is removed after the servers exit.
    folder: TempDir,
}

impl Cluster {
    /// Starts a new cluster.
    ///
    /// # Panics
    /// Panics if a replica does not start.
    pub fn start(options: &[&str]) -> Cluster {
        Cluster::start_on(options, |folder, replica| folder.join(format!("data-{replica}")))
    }

    /// Starts a new cluster on the data directories that `data` returns.
    ///
    /// # Panics
    /// Panics if a replica does not start.
    pub fn start_on(options: &[&str], data: impl Fn(&Path, usize) -> PathBuf) -> Cluster {
        Cluster::begin(UNDER_TEST, Addresses::free(), None, None, [options; 3], data)
    }

    /// Starts a new cluster with different options for each replica.
    ///
    /// # Panics
    /// Panics if a replica does not start.
    pub fn start_each(options: [&[&str]; 3]) -> Cluster {
        Cluster::begin(UNDER_TEST, Addresses::free(), None, None, options, |folder, replica| {
            folder.join(format!("data-{replica}"))
        })
    }

    /// Starts a new cluster in which each replica runs the given release.
    ///
    /// # Panics
    /// Panics if a replica does not start.
    pub fn start_releases(releases: [Release; 3], options: &[&str]) -> Cluster {
        let data = |folder: &Path, replica| folder.join(format!("data-{replica}"));
        Cluster::begin(releases, Addresses::free(), None, None, [options; 3], data)
    }

    /// Like [`Cluster::start_releases`], on a network that can be partitioned.
    ///
    /// # Panics
    /// Panics if a replica does not start.
    pub fn start_releases_with_network(releases: [Release; 3], options: &[&str]) -> Cluster {
        let addresses = Addresses::free();
        let data = |folder: &Path, replica| folder.join(format!("data-{replica}"));
        Cluster::begin(releases, addresses, Some(Network::new(addresses)), None, [options; 3], data)
    }

    /// Starts a new cluster on a network that can be partitioned.
    ///
    /// # Panics
    /// Panics if a replica does not start.
    pub fn start_with_network(options: &[&str]) -> Cluster {
        Cluster::start_at(Addresses::free(), options)
    }

    /// Like [`Cluster::start_with_network`], at these addresses.
    ///
    /// # Panics
    /// Panics if a replica does not start.
    pub fn start_at(addresses: Addresses, options: &[&str]) -> Cluster {
        Cluster::start_at_on(addresses, options, |folder, replica| folder.join(format!("data-{replica}")))
    }

    /// Like [`Cluster::start_at`], on the data directories that `data` returns.
    ///
    /// # Panics
    /// Panics if a replica does not start.
    pub fn start_at_on(addresses: Addresses, options: &[&str], data: impl Fn(&Path, usize) -> PathBuf) -> Cluster {
        Cluster::begin(UNDER_TEST, addresses, Some(Network::new(addresses)), None, [options; 3], data)
    }

    /// Starts a new cluster in which every replica has a Sentinel port, at [`Addresses::sentinel`].
    ///
    /// # Panics
    /// Panics if a replica does not start.
    pub fn start_with_sentinels(options: &[&str]) -> Cluster {
        Cluster::begin_with_sentinels(Addresses::free(), None, options)
    }

    /// Like [`Cluster::start_with_sentinels`], on a network that can be partitioned.
    ///
    /// # Panics
    /// Panics if a replica does not start.
    pub fn start_with_sentinels_and_network(options: &[&str]) -> Cluster {
        let addresses = Addresses::free();
        Cluster::begin_with_sentinels(addresses, Some(Network::new(addresses)), options)
    }

    fn begin_with_sentinels(addresses: Addresses, network: Option<Network>, options: &[&str]) -> Cluster {
        let sentinels = REPLICAS.map(|replica| addresses.sentinel(replica));
        let options = sentinels.each_ref().map(|address| [options, &["--sentinel-listen", address]].concat());
        let data = |folder: &Path, replica| folder.join(format!("data-{replica}"));
        Cluster::begin(UNDER_TEST, addresses, network, None, options.each_ref().map(Vec::as_slice), data)
    }

    /// Starts a new cluster with mutual TLS between its replicas, on a network that can be partitioned. The client
    /// ports offer TLS too, and also accept this machine's plaintext connections.
    ///
    /// # Panics
    /// Panics if a replica does not start.
    pub fn start_with_tls(options: &[&str]) -> Cluster {
        let addresses = Addresses::free();
        let hosts = REPLICAS.map(|replica| addresses.host(replica));
        let certificates = Certificates::for_hosts(&hosts.each_ref().map(String::as_str));
        let server = certificates.path("server.pem");
        let options = [options, &["--tls-cert", &server]].concat();
        let data = |folder: &Path, replica| folder.join(format!("data-{replica}"));
        Cluster::begin(
            UNDER_TEST,
            addresses,
            Some(Network::new(addresses)),
            Some(certificates),
            [&options[..]; 3],
            data,
        )
    }

    fn begin(
        releases: [Release; 3],
        addresses: Addresses,
        network: Option<Network>,
        certificates: Option<Certificates>,
        options: [&[&str]; 3],
        data: impl Fn(&Path, usize) -> PathBuf,
    ) -> Cluster {
        let folder = tempfile::tempdir().expect("a folder for the data");
        let data: Vec<PathBuf> = REPLICAS.iter().map(|replica| data(folder.path(), *replica)).collect();
        let has_network = network.is_some();
        // Start them concurrently: no replica is ready until all are up.
        let servers = std::thread::scope(|scope| {
            let start = |replica: usize, data: &Path| {
                let mut options = addresses.options(replica, has_network, options[replica - 1]);
                options.extend(certificates.iter().flat_map(|certificates| certificates.peer_options(replica)));
                let options: Vec<&str> = options.iter().map(String::as_str).collect();
                Server::try_release_on(releases[replica - 1], data, &options).expect("the replica starts")
            };
            let starts = REPLICAS.iter().zip(&data).map(|(replica, data)| scope.spawn(move || start(*replica, data)));
            let starts: Vec<_> = starts.collect();
            starts.into_iter().map(|start| start.join().expect("a replica starts")).collect()
        });
        let cluster = Cluster { servers, addresses, network, certificates, folder };
        // All founders campaign in the first round, so others may lead briefly before the highest number wins.
        let began = Instant::now();
        let is_settled = || cluster.leader() == REPLICAS.len() || began.elapsed() > FIRST_ROUND;
        wait_until("the first election", is_settled, String::new);
        cluster
    }

    /// Returns the replicas' addresses.
    pub fn addresses(&self) -> Addresses {
        self.addresses
    }

    /// Returns the network between the replicas.
    ///
    /// # Panics
    /// Panics if the cluster was started without one.
    pub fn network(&self) -> &Network {
        self.network.as_ref().expect("the cluster was started with a network")
    }

    /// Returns the cluster's certificates.
    ///
    /// # Panics
    /// Panics if the cluster was started without TLS.
    pub fn certificates(&self) -> &Certificates {
        self.certificates.as_ref().expect("the cluster was started with TLS")
    }

    /// Returns the temporary directory that holds the data directories by default.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Returns a replica's server.
    pub fn server(&self, replica: usize) -> &Server {
        &self.servers[replica - 1]
    }

    /// Returns a replica's server for modification.
    pub fn server_mut(&mut self, replica: usize) -> &mut Server {
        &mut self.servers[replica - 1]
    }

    /// Connects to a replica.
    ///
    /// # Panics
    /// Panics if the connection fails.
    pub fn wire(&self, replica: usize) -> Wire {
        self.server(replica).wire()
    }

    /// Kills a replica with SIGKILL.
    ///
    /// # Panics
    /// Panics if the replica had already exited.
    pub fn kill9(&mut self, replica: usize) {
        self.server_mut(replica).kill9();
    }

    /// Kills all replicas at once.
    ///
    /// # Panics
    /// Panics if a replica had already exited.
    pub fn kill9_all(&mut self) {
        std::thread::scope(|scope| self.servers.iter_mut().for_each(|server| drop(scope.spawn(|| server.kill9()))));
    }

    /// Restarts a replica.
    ///
    /// # Panics
    /// Panics if it does not start.
    pub fn restart(&mut self, replica: usize) {
        self.server_mut(replica).restart();
    }

    /// Restarts all replicas, each with its own limit on memory in MiB.
    ///
    /// # Panics
    /// Panics if the machine has no usable memory controller.
    pub fn limit_memory(&mut self, mib: [u64; 3]) {
        self.kill9_all();
        for (server, mib) in self.servers.iter_mut().zip(mib) {
            server.set_cgroup(Cgroup::with_memory(mib << 20).expect("this test needs root and a memory cgroup"));
        }
        self.restart_all();
        self.leader();
    }

    /// Restarts all replicas on slow disks.
    ///
    /// # Panics
    /// Panics if one does not start.
    pub fn move_to_slow_disks(&mut self, disks: [&SlowDisk; 3]) {
        self.kill9_all();
        self.servers.iter_mut().zip(disks).for_each(|(server, disk)| server.set_slow_disk(disk));
        self.restart_all();
        self.leader();
    }

    /// Restarts all replicas.
    ///
    /// # Panics
    /// Panics if one does not start.
    pub fn restart_all(&mut self) {
        std::thread::scope(|scope| self.servers.iter_mut().for_each(|server| drop(scope.spawn(|| server.restart()))));
    }

    /// Restarts a replica that may refuse to start.
    ///
    /// # Errors
    /// Fails if the replica exits before it is ready.
    ///
    /// # Panics
    /// Panics if the replica is still running.
    pub fn try_restart(&mut self, replica: usize) -> Result<(), Refusal> {
        self.server_mut(replica).try_restart()
    }

    /// Returns a field of a replica's `INFO`, or `None` if the replica does not answer.
    pub fn info(&self, replica: usize, field: &str) -> Option<String> {
        let mut wire = Wire::try_connect(&self.addresses.client(replica)).ok()?;
        wire.set_patience(Duration::from_secs(5));
        wire.try_send(&crate::wire::request(&[b"INFO", b"all"])).ok()?;
        let text = String::from_utf8(wire.try_reply().ok()?).ok()?;
        text.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':')).map(|value| value.trim().to_string())
    }

    /// Waits until an `INFO` field satisfies `is_right`.
    ///
    /// # Panics
    /// Panics on timeout.
    pub fn wait_for_info(&self, replica: usize, field: &str, is_right: impl Fn(&str) -> bool) {
        let found = || self.info(replica, field).unwrap_or_default();
        wait_until(&format!("{field} of replica {replica}"), || is_right(&found()), || self.tell(found()));
    }

    /// Waits until all responsive replicas agree on a leader, and returns it.
    ///
    /// # Panics
    /// Panics on timeout.
    pub fn leader(&self) -> usize {
        self.leader_of(&REPLICAS)
    }

    /// Waits until `replicas` agree on a leader among themselves, and returns it.
    ///
    /// # Panics
    /// Panics on timeout.
    pub fn leader_of(&self, replicas: &[usize]) -> usize {
        let seen = || replicas.iter().filter_map(|replica| self.info(*replica, "leader_id")).collect::<Vec<_>>();
        let agreed = || {
            let seen = seen();
            let leader: usize = seen.first()?.parse().ok()?;
            let is_one = seen.iter().all(|other| *other == seen[0]) && replicas.contains(&leader);
            let leads = || self.info(leader, "replica_role").as_deref() == Some("leader");
            (is_one && leads()).then_some(leader)
        };
        wait_until("one leader", || agreed().is_some(), || self.tell(seen()));
        agreed().unwrap_or_else(|| self.leader_of(replicas))
    }

    /// Returns a follower.
    ///
    /// # Panics
    /// Panics if no leader is elected.
    pub fn follower(&self) -> usize {
        self.leader() % REPLICAS.len() + 1
    }

    /// Makes `replica` the leader, by pausing the current leader while the third replica is ineligible.
    ///
    /// # Panics
    /// Panics if `replica` does not become the leader.
    pub fn make_leader(&mut self, replica: usize) {
        for _ in 0..30 {
            let leader = self.leader();
            if leader == replica {
                return;
            }
            // A replica that has just stalled votes but does not campaign.
            let rival = self.server(REPLICAS.iter().sum::<usize>() - leader - replica);
            rival.pause();
            std::thread::sleep(STALL_THRESHOLD);
            self.server(leader).pause();
            rival.resume();
            self.leader_of(&others(leader));
            self.server(leader).resume();
        }
        panic!("replica {replica} did not become the leader: {}", self.tell(()));
    }

    /// Makes `replica` the leader until the network is healed, by cutting the link between the other two. They cannot
    /// elect a leader without it, and after a stall it takes over again, because only it reaches all members.
    ///
    /// # Panics
    /// Panics if the cluster was started without a network, or on timeout.
    pub fn pin_leader(&self, replica: usize) {
        let followers = others(replica);
        self.network().cut(followers[0], followers[1]);
        self.network().cut(followers[1], followers[0]);
        self.wait_for_leader(replica);
    }

    /// Waits until all responsive replicas agree that `replica` leads.
    ///
    /// # Panics
    /// Panics on timeout.
    pub fn wait_for_leader(&self, replica: usize) {
        wait_until(&format!("replica {replica} to lead"), || self.leader() == replica, || self.tell(()));
    }

    /// Returns the rows of a `SHOW` statement, without the header row.
    ///
    /// # Panics
    /// Panics if the statement fails.
    pub fn show(&self, replica: usize, what: &str) -> Vec<Vec<String>> {
        let mut connection = self.server(replica).connect();
        let text = format!("SHOW {what}");
        let rows: Vec<Vec<String>> = redis::cmd("STATEMENT").arg(text).query(&mut connection).expect("SHOW succeeds");
        rows.into_iter().skip(1).collect()
    }

    /// Waits until all replicas have executed the same instance, takes a checkpoint, and checks that their states are
    /// equal. No client may write during the check.
    ///
    /// # Panics
    /// Panics if the replicas do not converge.
    pub fn assert_states_equal(&self) {
        let states = |replica: usize| -> Vec<(String, String, String)> {
            let rows = self.show(replica, "SEGMENTS");
            rows.into_iter().map(|row| (row[0].clone(), row[3].clone(), row[5].clone())).collect()
        };
        let executed = || REPLICAS.map(|replica| self.info(replica, "executed_instance"));
        let is_level = || executed().iter().all(|instance| instance.is_some() && *instance == executed()[0]);
        wait_until("all replicas to execute the same", is_level, || self.tell(executed()));
        let marker = self.checkpoint(1);
        for replica in REPLICAS {
            let is_there = |instance: &str| instance.parse::<u64>().is_ok_and(|instance| instance >= marker);
            self.wait_for_info(replica, "checkpoint_instance", is_there);
        }
        let are_equal = || states(1) == states(2) && states(1) == states(3);
        wait_until("all states to be equal", are_equal, || self.tell((states(1), states(2), states(3))));
    }

    /// Takes a checkpoint on a replica, retrying until it succeeds, and returns its instance.
    ///
    /// # Panics
    /// Panics on timeout.
    pub fn checkpoint(&self, replica: usize) -> u64 {
        let reply = || self.wire(replica).say("CHECKPOINT");
        wait_until("a checkpoint", || reply() == "+OK\\r\\n", || self.tell(reply()));
        self.info(replica, "last_checkpoint_instance").and_then(|instance| instance.parse().ok()).expect("an instance")
    }

    /// Checks that all states are equal, shuts down all replicas gracefully, and runs `skink verify` on each directory.
    ///
    /// # Panics
    /// Panics if any step fails.
    pub fn finish(mut self) {
        self.leader();
        self.assert_states_equal();
        std::thread::scope(|scope| self.servers.iter_mut().for_each(|server| drop(scope.spawn(|| server.stop()))));
        self.servers.iter().for_each(Server::assert_verifies);
    }

    fn tell(&self, found: impl std::fmt::Debug) -> String {
        let one = |replica: usize| {
            let fields = ["leader_id", "replica_role", "replica_state", "executed_instance", "durable_instance"];
            fields.map(|field| self.info(replica, field).unwrap_or_default()).join(" ")
        };
        format!("{found:?}; leader, role, state, executed, durable: {:?}", REPLICAS.map(one))
    }
}

/// Polls until `is_so` returns true.
///
/// # Panics
/// Panics on timeout, with `what` and the result of `found` in the message.
pub fn wait_until(what: &str, is_so: impl Fn() -> bool, found: impl Fn() -> String) {
    let began = Instant::now();
    while !is_so() {
        assert!(began.elapsed() < PATIENCE, "timed out waiting for {what}: {}", found());
        std::thread::sleep(Duration::from_millis(20));
    }
}
