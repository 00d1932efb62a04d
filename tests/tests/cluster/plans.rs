//! A replica works out a command's keys and cost once. The replicas run in this process, so that it can count.

use skink_engine::command::description_counts::{KEY_PREFIX, take_count};
use skink_replication::paxos::ReplicaId;
use skink_replication::runtime::ClusterOptions;
use skink_server::{RunningServer, ServerConfig};
use skink_tests::cluster::Addresses;
use skink_tests::{Watchdog, Wire};
use std::path::Path;
use std::time::Duration;

fn start_cluster(folder: &Path) -> [RunningServer; 3] {
    let addresses = Addresses::free();
    let members = [1, 2, 3].map(|number| (ReplicaId::new(number).unwrap(), addresses.peer(number.into())));
    let start = |(own, listen): &(ReplicaId, String)| {
        let mut config = ServerConfig::new(folder.join(own.to_string()), "127.0.0.1:0".parse().unwrap());
        (config.engine.segments, config.engine.log_file_len) = (16, 32 << 20);
        let (peers, request_timeout) = (members.iter().cloned().collect(), Duration::from_secs(60));
        let listen = listen.parse().unwrap();
        config.replica.cluster = Some(ClusterOptions { own: *own, listen, peers, tls: None, request_timeout });
        skink_server::start(config).unwrap()
    };
    std::thread::scope(|scope| members.each_ref().map(|it| scope.spawn(|| start(it))).map(|it| it.join().unwrap()))
}

#[test]
fn command_is_described_once_per_replica() {
    let _watchdog = Watchdog::minutes(5, "command_is_described_once_per_replica");
    let folder = tempfile::tempdir().unwrap();
    let servers = start_cluster(folder.path());
    let mut wires = servers.each_ref().map(|server| Wire::connect(&server.address().to_string()));
    wires.iter_mut().for_each(|wire| drop(wire.insist_on("SET ready 1")));
    let long = format!("SET KEY {}", "v".repeat(5000));
    // Only the replica of its client sees a read. The leader sends a script's writes as commands.
    let cases = [
        ("SET KEY v", "+OK", 3),
        (&long, "+OK", 3),
        ("APPEND KEY v", ":1", 3),
        ("HSET KEY field v", ":1", 3),
        ("LPUSH KEY v", ":1", 3),
        ("ZADD KEY 1 member", ":1", 3),
        ("MULTI; INCR KEY; EXEC", "+OK; +QUEUED; *1", 3),
        ("EVAL return(redis.call('INCR',KEYS[1])) 1 KEY", ":1", 3),
        ("GET KEY; PING", "; +PONG", 1),
        ("HLEN KEY", ":0", 1),
    ];
    for (number, (requests, replies, expected)) in cases.into_iter().enumerate() {
        for sender in 0..wires.len() {
            let key = format!("{KEY_PREFIX}{number}/{sender}");
            wires[sender].exchange(&requests.replace(" KEY", &format!(" {key}")), replies);
            // After a count of all keys, a replica has executed all earlier writes. A read of one key may skip them.
            wires.iter_mut().for_each(|wire| drop(wire.insist_on("DBSIZE")));
            assert_eq!(take_count(&key), expected, "{requests:.40}");
        }
    }
    servers.iter().for_each(|server| server.stopper().stop());
    servers.into_iter().for_each(|server| server.wait().unwrap());
}
