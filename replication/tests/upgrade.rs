//! Tests rolling upgrades: replicas switch releases one at a time while the others serve. Future releases are simulated
//! by the current protocol under other version numbers.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking, in its helpers too")]

use skink_engine::command::{Command, DatabaseCommand, Put, PutMode, Reply};
use skink_engine::engine::EngineOptions;
use skink_engine::env::Environment;
use skink_replication::batch::{BatchEncoder, LocalBatch, LocalCommand};
use skink_replication::paxos::ReplicaId;
use skink_replication::runtime::{ClusterOptions, Replica, ReplicaOptions};
use skink_replication::status::Condition;
use skink_replication::wire::WireVersions;
use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::PathBuf;
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// Timeout for events that must happen.
const TIMEOUT: Duration = Duration::from_secs(60);

struct Cluster {
    folder: tempfile::TempDir,
    addresses: BTreeMap<ReplicaId, String>,
    replicas: BTreeMap<ReplicaId, Replica>,
    written: u64,
}

fn id(number: u8) -> ReplicaId {
    ReplicaId::new(number).unwrap()
}

fn options(own: ReplicaId, addresses: &BTreeMap<ReplicaId, String>, versions: WireVersions) -> ReplicaOptions {
    ReplicaOptions {
        engine: EngineOptions { segments: 4, log_file_len: 4 << 20, max_value_len: 1 << 10, identity: None },
        cluster: Some(ClusterOptions {
            own,
            listen: addresses[&own].parse().unwrap(),
            peers: addresses.clone(),
            tls: None,
            request_timeout: Duration::from_secs(5),
            versions,
        }),
        ..ReplicaOptions::default()
    }
}

impl Cluster {
    /// Starts three replicas that support `versions`.
    fn new(versions: WireVersions) -> Cluster {
        let folder = tempfile::tempdir().unwrap();
        let listeners = [1, 2, 3].map(|number| (id(number), TcpListener::bind("127.0.0.1:0").unwrap()));
        let addresses =
            listeners.iter().map(|(own, listener)| (*own, listener.local_addr().unwrap().to_string())).collect();
        drop(listeners);
        let mut cluster = Cluster { folder, addresses, replicas: BTreeMap::new(), written: 0 };
        // Start them concurrently, because a new cluster forms only when all members are up.
        let starts: Vec<_> = cluster
            .addresses
            .keys()
            .map(|own| {
                let (root, options) = (cluster.root(*own), options(*own, &cluster.addresses, versions));
                let own = *own;
                std::thread::spawn(move || (own, Replica::start(Environment::real(), &root, options).unwrap()))
            })
            .collect();
        cluster.replicas = starts.into_iter().map(|start| start.join().unwrap()).collect();
        cluster
    }

    fn root(&self, own: ReplicaId) -> PathBuf {
        self.folder.path().join(own.to_string())
    }

    fn stop(&mut self, number: u8) {
        let replica = self.replicas.remove(&id(number)).unwrap();
        replica.stop();
        replica.wait().unwrap();
    }

    /// Starts a replica as the release that supports `versions`.
    fn start(&mut self, number: u8, versions: WireVersions) {
        let own = id(number);
        let replica = Replica::start(Environment::real(), &self.root(own), options(own, &self.addresses, versions));
        self.replicas.insert(own, replica.unwrap());
    }

    /// Executes a command through a replica, retrying while a leader is being elected.
    fn execute(&self, number: u8, command: &Command) -> Reply {
        let (replica, started) = (&self.replicas[&id(number)], Instant::now());
        loop {
            let commands = vec![LocalCommand { command: command.clone(), is_ordered: true }];
            let (content, payload) = BatchEncoder::default().encode(&commands, |key| replica.engine().hash(key));
            let batch = LocalBatch { proxy: 1, time_ms: replica.read_time().now_ms, commands, content, payload };
            let (answer, answered) = mpsc::channel();
            replica.submit(batch, Box::new(move |outcome| drop(answer.send(outcome))));
            match answered.recv_timeout(TIMEOUT).unwrap() {
                Ok(mut replies) => return replies.pop().unwrap(),
                Err(refusal) => assert!(started.elapsed() < TIMEOUT, "{refusal:?}"),
            }
        }
    }

    fn write(&mut self, number: u8) {
        self.written += 1;
        let key = format!("key {}", self.written);
        self.execute(number, &Command::from(Put::new(PutMode::Upsert, key, "value")));
    }

    /// Waits until a replica sees all others serving and has caught up.
    fn until_up_to_date(&self, number: u8) {
        let started = Instant::now();
        loop {
            let status = self.replicas[&id(number)].status();
            let serve = |condition| status.replicas.iter().filter(|it| it.condition == condition).count();
            let lag = status.own().map(|own| status.lag(own));
            if serve(Condition::Serving) == self.replicas.len() && lag == Some(0) && status.leader.is_some() {
                return;
            }
            assert!(started.elapsed() < TIMEOUT, "{status:?}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

const FIRST: WireVersions = WireVersions::new(1, 1);
const SECOND: WireVersions = WireVersions::new(1, 2);
const THIRD: WireVersions = WireVersions::new(2, 3);

impl Cluster {
    /// Upgrades the followers first and the leader last, as the documentation recommends.
    fn bring_to(&mut self, versions: WireVersions) {
        let leader = self.replicas[&id(1)].status().leader.unwrap().get();
        let followers = (1..=3).filter(|number| *number != leader);
        for number in followers.chain([leader]).collect::<Vec<u8>>() {
            self.replace_program(number, versions);
        }
    }

    /// Restarts a replica as another release. Writes go to the others while it is down, and to the replica afterwards.
    fn replace_program(&mut self, number: u8, versions: WireVersions) {
        let others: Vec<u8> = (1..=3).filter(|other| *other != number).collect();
        self.stop(number);
        others.iter().for_each(|other| self.write(*other));
        self.start(number, versions);
        self.write(number);
        (1..=3).for_each(|number| self.until_up_to_date(number));
    }

    fn check(&self) {
        for number in 1..=3 {
            assert_eq!(
                self.execute(number, &Command::from(DatabaseCommand::Count)),
                Reply::Integer(self.written as i64),
                "at {number}"
            );
        }
    }
}

#[test]
fn rolling_upgrade_rollback_and_second_upgrade() {
    let mut cluster = Cluster::new(FIRST);
    (1..=3).for_each(|number| cluster.write(number));
    (1..=3).for_each(|number| cluster.until_up_to_date(number));
    cluster.bring_to(SECOND);
    cluster.replace_program(2, FIRST);
    cluster.replace_program(2, SECOND);
    cluster.check();
    // The third release lacks version 1, so this step shows that the others now use version 2.
    cluster.bring_to(THIRD);
    cluster.check();
}
