//! A cluster with changing membership: one process per replica, each on its own loopback address.

use rand::RngExt;
use skink_tests::{Server, Wire, binary, server};
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read};
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// Timeout for any step on a busy machine.
const PATIENCE: Duration = Duration::from_secs(120);
const OPTIONS: &[&str] = &["--segments", "8", "--log-file-mb", "4", "--max-value-mb", "1", "--checkpoint-log-mb", "4"];

/// The client addresses of the running replicas.
pub type Clients = Arc<Mutex<BTreeMap<usize, String>>>;

/// The replicas, which are killed on drop.
pub struct Cluster {
    net: (u8, u8),
    servers: BTreeMap<usize, Server>,
    clients: Clients,
    /// Declared last, so that it is removed after the servers exit.
    folder: TempDir,
}

fn peer(net: (u8, u8), replica: usize) -> String {
    format!("127.{}.{}.{replica}:7380", net.0, net.1)
}

/// Picks an unused loopback range, whose ports outgoing connections never take.
fn free_net() -> (u8, u8) {
    let mut random = rand::rng();
    let mut any = (0..100).map(|_| (random.random_range(1..=254), random.random_range(0..=254)));
    any.find(|net| (1..=6).all(|replica| TcpListener::bind(peer(*net, replica)).is_ok())).unwrap()
}

impl Cluster {
    /// Starts a new cluster of replicas 1 to `replicas`.
    pub fn start(replicas: usize) -> Cluster {
        let folder = tempfile::tempdir().unwrap();
        let mut cluster = Cluster { net: free_net(), servers: BTreeMap::new(), clients: Clients::default(), folder };
        // Start them concurrently: no replica is ready until all are up.
        let launched: Vec<_> = (1..=replicas).map(|replica| (replica, cluster.begin(replica, replicas))).collect();
        for (replica, server) in launched {
            cluster.take_in(replica, server);
        }
        cluster.leader(1);
        cluster
    }

    fn begin(&self, replica: usize, known: usize) -> JoinHandle<Server> {
        let members: Vec<String> = (1..=known).map(|it| format!("{it}={}", peer(self.net, it))).collect();
        let (members, number, data) = (members.join(","), replica.to_string(), self.data(replica));
        std::thread::spawn(move || {
            let own = ["--replica", &number, "--cluster", &members];
            Server::on(&data, &own.iter().chain(OPTIONS).copied().collect::<Vec<_>>())
        })
    }

    fn data(&self, replica: usize) -> PathBuf {
        self.folder.path().join(format!("data-{replica}"))
    }

    /// Starts a replica that may not be a member yet. Its member list has itself and all lower numbers.
    pub fn launch_before(&self, replica: usize) -> JoinHandle<Server> {
        self.begin(replica, replica)
    }

    /// Waits until a launched replica is ready, and registers it.
    pub fn take_in(&mut self, replica: usize, launched: JoinHandle<Server>) {
        let server = launched.join().unwrap();
        self.clients.lock().unwrap().insert(replica, server.address().to_string());
        self.servers.insert(replica, server);
    }

    /// Returns a replica's peer address.
    pub fn peer(&self, replica: usize) -> String {
        peer(self.net, replica)
    }

    pub fn clients(&self) -> Clients {
        Arc::clone(&self.clients)
    }

    pub fn server(&self, replica: usize) -> &Server {
        &self.servers[&replica]
    }

    pub fn kill9(&mut self, replica: usize) {
        self.clients.lock().unwrap().remove(&replica);
        self.servers.get_mut(&replica).unwrap().kill9();
    }

    pub fn restart(&mut self, replica: usize) {
        let server = self.servers.get_mut(&replica).unwrap();
        server.restart();
        self.clients.lock().unwrap().insert(replica, server.address().to_string());
    }

    /// Runs `skink replica` against replica `at`, appending the address to the number after `add`.
    fn replica(&self, at: usize, arguments: &[&str]) -> server::Ended {
        let mut line: Vec<String> = vec!["replica".into()];
        line.extend(arguments.iter().map(ToString::to_string));
        if line[1] == "add" {
            let number: usize = line[2].parse().unwrap();
            line[2] = format!("{number}={}", peer(self.net, number));
        }
        line.extend(["--connect".into(), self.server(at).address().to_string()]);
        server::run(line)
    }

    /// Runs a `skink replica` command that must succeed, and returns its output.
    pub fn command(&mut self, at: usize, arguments: &[&str]) -> String {
        let (began, mut ended) = (Instant::now(), self.replica(at, arguments));
        // On a busy machine a replica may be briefly unresponsive. These refusals change nothing, so retry.
        let reasons = [
            "have the whole state",
            "remaining replicas can be reached",
            "is recovering by hand-off",
            "the handshake failed",
        ];
        while reasons.iter().any(|it| ended.text.contains(it)) && ended.code == Some(1) && began.elapsed() < PATIENCE {
            std::thread::sleep(Duration::from_millis(100));
            ended = self.replica(at, arguments);
        }
        assert_eq!(ended.code, Some(0), "{arguments:?}: {}", ended.text);
        if let ["remove", number] = arguments {
            self.clients.lock().unwrap().remove(&number.parse().unwrap());
        }
        ended.text
    }

    /// Runs `skink replica replace`, calls `start` once the command reports the replica as down, and returns the
    /// command's output when it exits.
    pub fn replace(&mut self, at: usize, replica: usize, start: impl FnOnce(&mut Cluster)) -> String {
        let mut child = Command::new(binary::skink())
            .args(["replica", "replace", &replica.to_string(), "--connect", self.server(at).address()])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut out = BufReader::new(child.stdout.take().unwrap());
        let mut told = String::new();
        out.read_line(&mut told).unwrap();
        assert_eq!(told, format!("replica {replica} is down, and remains a member\n"));
        // Wait for the command's next poll.
        out.read_line(&mut told).unwrap();
        start(self);
        out.read_to_string(&mut told).unwrap();
        assert_eq!(child.wait().unwrap().code(), Some(0), "{told}");
        told
    }

    /// Runs a `skink replica` command that must be refused, and returns its output.
    pub fn refused(&self, at: usize, arguments: &[&str]) -> String {
        let ended = self.replica(at, arguments);
        assert_eq!(ended.code, Some(1), "{arguments:?}: {}", ended.text);
        ended.text
    }

    /// Returns the rows of a `SHOW` statement, without the header row.
    fn show(&self, at: usize, what: &str) -> Vec<Vec<String>> {
        let mut connection = self.server(at).connect();
        let rows: redis::RedisResult<Vec<Vec<String>>> =
            redis::cmd("STATEMENT").arg(format!("SHOW {what}")).query(&mut connection);
        rows.unwrap_or_default().into_iter().skip(1).collect()
    }

    /// Returns the state of `replica` according to replica `at`.
    pub fn state(&self, at: usize, replica: usize) -> String {
        let rows = self.show(at, "REPLICAS");
        rows.into_iter().find(|row| row[0] == replica.to_string()).map(|row| row[2].clone()).unwrap_or_default()
    }

    /// Returns the leader according to replica `at`.
    pub fn leader(&self, at: usize) -> usize {
        let leads = || self.show(at, "REPLICAS").into_iter().find(|row| row[1] == "leader");
        self.until("a leader is elected", |_| leads().is_some());
        leads().map_or_else(|| self.leader(at), |row| row[0].parse().unwrap())
    }

    /// Polls until `is_so` returns true.
    pub fn until(&self, what: &str, is_so: impl Fn(&Cluster) -> bool) {
        let began = Instant::now();
        while !is_so(self) {
            let stand = || self.servers.keys().map(|it| (*it, self.show(*it, "REPLICAS"))).collect::<Vec<_>>();
            assert!(began.elapsed() < PATIENCE, "timed out waiting until {what}: {:?}", stand());
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Checks that `replicas` reach the same instance and equal checkpoints. No client may write during the check.
    pub fn assert_states_equal(&self, replicas: &[usize]) {
        let executed = |replica: usize| {
            let rows = self.show(replica, "REPLICAS");
            rows.into_iter().find(|row| row[0] == replica.to_string()).map(|row| row[4].clone())
        };
        let states = |replica: usize| -> Vec<(String, String, String)> {
            let rows = self.show(replica, "SEGMENTS");
            rows.into_iter().map(|row| (row[0].clone(), row[3].clone(), row[5].clone())).collect()
        };
        let first = replicas[0];
        // A replica that fails to answer has no rows, which must not count as agreement.
        let is_level = |replica: &usize| executed(*replica).is_some_and(|own| Some(own) == executed(first));
        self.until("all have executed the same", |_| replicas.iter().all(is_level));
        assert_eq!(self.server(first).wire().say("CHECKPOINT"), "+OK\\r\\n");
        self.until("all states are equal", |_| {
            let expected = states(first);
            !expected.is_empty() && replicas.iter().all(|it| states(*it) == expected)
        });
    }

    /// Checks that a replica has all of `keys`, each with its own name as its value.
    pub fn assert_there(&self, replica: usize, keys: &[String]) {
        let mut connection = self.server(replica).connect();
        let values: Vec<Option<String>> = redis::cmd("MGET").arg(keys).query(&mut connection).unwrap();
        for (key, value) in keys.iter().zip(values) {
            assert_eq!(value.as_ref(), Some(key), "at replica {replica}");
        }
    }

    /// Stops all servers, `replicas` first, and verifies their directories.
    pub fn stop(mut self, replicas: &[usize]) {
        std::thread::scope(|scope| {
            for (_, server) in self.servers.iter_mut().filter(|(replica, _)| replicas.contains(replica)) {
                scope.spawn(|| server.stop());
            }
        });
        for server in self.servers.values_mut() {
            if server.is_alive() {
                server.stop();
            }
            server.assert_verifies();
        }
    }
}

/// Connects to the running replica selected by `number`.
pub fn connect_any(clients: &Clients, number: usize) -> Option<Wire> {
    let addresses: Vec<String> = clients.lock().unwrap().values().cloned().collect();
    Wire::try_connect(addresses.get(number % addresses.len().max(1))?).ok()
}
