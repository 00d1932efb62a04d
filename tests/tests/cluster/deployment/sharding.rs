//! Two clusters behind twemproxy and HAProxy, with the files of `docs/guide/sharding.md`.

use super::{PASSWORD, Process, Writers, assert_present, connect, wait_for_probe};
use skink_tests::cluster::{Addresses, REPLICAS, others, wait_until};
use skink_tests::{Certificates, Watchdog, binary};
use std::cell::OnceCell;
use std::fs;
use std::path::Path;
use std::process::Command;

const HAPROXY: &str = include_str!("../../../../shell/packaging/sharding/haproxy.cfg");
const TWEMPROXY: &str = include_str!("../../../../shell/packaging/sharding/nutcracker.yml");
const METRICS_PORT: u16 = 9379;

struct Shard {
    replicas: [Option<Process>; 3],
    addresses: Addresses,
    certificates: Certificates,
}

impl Shard {
    fn start(folder: &Path, name: &str) -> Shard {
        let (addresses, certificates) = (Addresses::free(), Certificates::create());
        let replicas = REPLICAS.map(|replica| {
            let mut command = Command::new(binary::skink());
            command.current_dir(folder).args(["serve", "--data", &format!("{name}-{replica}")]);
            command.args(addresses.options(replica, false, crate::SMALL)).args(certificates.peer_options(replica));
            command.args(["--password-file", "password", "--tls-cert", &certificates.path("server.pem")]);
            command.args(["--metrics-listen", &format!("{}:{METRICS_PORT}", addresses.host(replica))]);
            Some(Process::start(&mut command))
        });
        REPLICAS.into_iter().for_each(|replica| wait_for_probe(addresses, replica, METRICS_PORT, "/ready"));
        Shard { replicas, addresses, certificates }
    }

    fn ask<T: redis::FromRedisValue>(&self, replica: usize, words: &[&str]) -> Option<T> {
        redis::Cmd::new().arg(words).query(&mut connect(&self.addresses.client(replica)).ok()?).ok()
    }

    /// Waits until the shard has received at least 100 more keys.
    fn wait_for_writes(&self, replica: usize) {
        let before = OnceCell::new();
        let size = || self.ask::<u64>(replica, &["DBSIZE"]);
        let has_grown = || size().is_some_and(|size| size >= before.get_or_init(|| size) + 100);
        wait_until("writes to the shard", has_grown, || format!("{:?} keys", size()));
    }

    /// Kills the replica that has twemproxy's connection, and returns its number.
    fn kill_replica_in_use(&mut self) -> usize {
        let is_in_use = |replica: &usize| {
            self.ask::<String>(*replica, &["CLIENT", "LIST"]).is_some_and(|clients| clients.contains("cmd=set"))
        };
        let found = OnceCell::new();
        let search = || REPLICAS.into_iter().find(is_in_use).is_some_and(|replica| found.set(replica).is_ok());
        wait_until("twemproxy's connection", search, String::new);
        let replica = found.into_inner().unwrap();
        self.replicas[replica - 1] = None;
        replica
    }
}

#[test]
#[ignore = "needs haproxy and nutcracker"]
fn killing_one_replica_of_each_shard_preserves_writes() {
    let _watchdog = Watchdog::minutes(8, "killing_one_replica_of_each_shard_preserves_writes");
    let folder = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| fs::write(folder.path().join(name), text).unwrap();
    write("password", PASSWORD);
    let host = Addresses::free().host(100);
    let mut haproxy = HAPROXY.replace("127.0.0.1", &host);
    let mut shards = [("shard-a", "10.0.1"), ("shard-b", "10.0.2")].map(|(name, network)| {
        let shard = Shard::start(folder.path(), name);
        haproxy = haproxy.replace(&format!("/etc/haproxy/{name}/ca.pem"), &shard.certificates.path("ca.pem"));
        for replica in REPLICAS {
            haproxy = haproxy.replace(&format!(" {network}.{replica}"), &format!(" {}", shard.addresses.host(replica)));
        }
        shard
    });
    write("haproxy.cfg", &haproxy);
    write("nutcracker.yml", &TWEMPROXY.replace("127.0.0.1", &host).replace("PASSWORD", PASSWORD));
    let start =
        |program, arguments: &[&str]| Process::start(Command::new(program).current_dir(&folder).args(arguments));
    let _haproxy = start("haproxy", &["-db", "-f", "haproxy.cfg"]);
    let _twemproxy = start("nutcracker", &["-c", "nutcracker.yml", "-a", &host, "-o", "/dev/stderr", "-p", "pid"]);

    let proxy = format!("{host}:7400");
    let writers = Writers::start(&vec![proxy.clone(); 4]);
    shards.iter().for_each(|shard| shard.wait_for_writes(1));
    let killed = shards.each_mut().map(Shard::kill_replica_in_use);
    shards.iter().zip(killed).for_each(|(shard, killed)| shard.wait_for_writes(others(killed)[0]));
    let keys = writers.stop();
    assert!(!keys.is_empty());
    assert_present(&proxy, &keys, str::to_string);
    assert_documented_commands(&proxy);
}

/// Checks the guide's table of what passes through twemproxy.
fn assert_documented_commands(proxy: &str) {
    let run = |line: &str| redis::Cmd::new().arg(Vec::from_iter(line.split(' '))).exec(&mut connect(proxy)?);
    let script = "EVAL return(redis.call('XADD',KEYS[1],'*','f','v')) 1 x";
    for line in ["HSET h f v", "SADD s a", "ZADD z 1 a", "RPUSH l a", "LMOVE l {l}:2 LEFT LEFT", script] {
        wait_until(line, || run(line).is_ok(), || format!("{:?}", run(line)));
    }
    for line in ["MULTI", "BRPOP l 1", "XLEN x", "EVAL return 0", "SCRIPT LOAD return", "PUBLISH c m", "SUBSCRIBE c"] {
        assert!(run(line).is_err_and(|error| error.is_io_error()), "{line}");
    }
}
