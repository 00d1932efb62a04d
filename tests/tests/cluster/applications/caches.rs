//! Client-side caches and function libraries through the loss of a leader, with real libraries.

use super::program::Program;
use super::writer::{node, python};
use skink_tests::cluster::{others, wait_until};
use skink_tests::{Cluster, Watchdog, Wire};
use std::process::Stdio;

/// A program that reads one key through its cache. For each empty line, it prints the value once that has changed.
fn reader(mut command: std::process::Command, address: &str) -> Program {
    Program::start(command.arg(address).stdin(Stdio::piped()))
}

#[test]
#[ignore = "needs redis-py and node-redis"]
fn caches_keep_no_stale_value_through_a_failover() {
    let _watchdog = Watchdog::minutes(10, "caches_keep_no_stale_value_through_a_failover");
    let mut cluster = Cluster::start(&[]);
    let leader = cluster.leader();
    let [near, far] = others(leader)[..] else { unreachable!() };
    let mut readers = Vec::new();
    for replica in [leader, near] {
        let address = cluster.server(replica).address();
        readers.extend([python("cache.py"), node("cache.js")].map(|command| reader(command, address)));
    }
    for value in 1..=12 {
        if value % 4 == 0 {
            let lost = if value == 8 { near } else { leader };
            cluster.kill9(lost);
            cluster.wire(far).insist_on("SET cached missed");
            cluster.restart(lost);
        }
        cluster.wire(far).insist_on(&format!("SET cached {value}"));
        for reader in &mut readers {
            reader.proceed();
            assert_eq!(reader.next(), Some(format!("{value} from the cache")));
        }
    }
}

#[test]
#[ignore = "needs streaq"]
fn streaq_runs_its_jobs_through_a_failover() {
    let _watchdog = Watchdog::minutes(10, "streaq_runs_its_jobs_through_a_failover");
    let mut cluster = Cluster::start(&[]);
    let leader = cluster.leader();
    let mut program = reader(python("streaq_jobs.py"), cluster.server(others(leader)[0]).address());
    assert_eq!(program.next().as_deref(), Some("20 results"));
    cluster.kill9(leader);
    program.proceed();
    assert_eq!(program.finish(), ["40 results"]);
}

fn client_id(wire: &mut Wire) -> String {
    wire.say("CLIENT ID").replace(|it: char| !it.is_ascii_digit(), "")
}

#[test]
fn redirection_outlives_an_election_and_the_readers_replica() {
    let _watchdog = Watchdog::minutes(10, "redirection_outlives_an_election_and_the_readers_replica");
    let mut cluster = Cluster::start_with_sentinels_and_network(&[]);
    let old = cluster.leader();
    let [new, third] = others(old)[..] else { unreachable!() };
    let mut listener = cluster.wire(old);
    wait_until("the leader is the master", || cluster.wire(old).say("ROLE").contains("master"), String::new);
    let id = client_id(&mut listener);
    listener.exchange("SUBSCRIBE __redis__:invalidate", "*3 subscribe");
    cluster.pin_leader(new);
    let mut reader = cluster.wire(new);
    while !reader.say(&format!("CLIENT TRACKING ON REDIRECT {id}")).starts_with("+OK") {
        std::thread::sleep(std::time::Duration::from_millis(50));
    }
    reader.insist_on("GET cached");
    cluster.wire(third).insist_on("SET cached 1");
    while !listener.words().ends_with("*1 cached") {}
    reader.insist_on("GET later");
    cluster.network().heal();
    cluster.kill9(new);
    cluster.wire(third).insist_on("SET later 1");
    while !listener.words().ends_with("*1 later") {}
}

#[test]
fn replica_without_a_quorum_ends_its_clients_caches() {
    let _watchdog = Watchdog::minutes(10, "replica_without_a_quorum_ends_its_clients_caches");
    let cluster = Cluster::start(&[]);
    let replica = cluster.follower();
    let mut reader = cluster.wire(replica);
    reader.say("HELLO 3");
    reader.exchange("CLIENT TRACKING ON; GET cached", "+OK; _");
    others(replica).into_iter().for_each(|other| cluster.server(other).pause());
    assert!(reader.rest().starts_with(b">2\r\n$10\r\ninvalidate\r\n_"));
    others(replica).into_iter().for_each(|other| cluster.server(other).resume());
}
