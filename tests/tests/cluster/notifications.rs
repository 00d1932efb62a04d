//! Keyspace notifications across replicas and failures.

use crate::SMALL;
use skink_tests::cluster::{REPLICAS, others, wait_until};
use skink_tests::server::run;
use skink_tests::{Cluster, Server, Watchdog, Wire};
use std::collections::BTreeSet;

const SET: &str = "CONFIG SET notify-keyspace-events";
const GET: &str = "CONFIG GET notify-keyspace-events";

/// Starts a cluster in which a busy machine neither fails a request nor disconnects a subscriber.
fn start() -> Cluster {
    let cluster = Cluster::start(&[SMALL, &["--request-timeout-ms", "60000"]].concat());
    cluster.wire(1).exchange(&format!("{SET} Ex"), "+OK");
    cluster.assert_states_equal();
    cluster
}

fn subscriber(cluster: &Cluster, replica: usize) -> Wire {
    let mut wire = cluster.wire(replica);
    wire.exchange("SUBSCRIBE __keyevent@0__:expired", "*3");
    wire
}

fn next_key(subscriber: &mut Wire) -> String {
    subscriber.words().strip_prefix("*3 message __keyevent@0__:expired ").unwrap().into()
}

/// Sends writes in one pipeline.
fn write(wire: &mut Wire, requests: impl Iterator<Item = String>) {
    let requests: Vec<String> = requests.collect();
    wire.exchange(&requests.join("; "), &"+OK; ".repeat(requests.len()));
}

#[test]
#[ignore = "slow: takes several seconds"]
fn each_key_expires_once_while_the_leader_is_killed_twice() {
    let _watchdog = Watchdog::minutes(5, "each_key_expires_once_while_the_leader_is_killed_twice");
    let mut cluster = start();
    // Either follower may win the first election, and then be killed.
    let followers = others(cluster.leader()).into_iter();
    let mut subscribers: Vec<_> = followers.map(|replica| (replica, subscriber(&cluster, replica))).collect();
    for keys in [0..5000, 5000..10_000] {
        let leader = cluster.leader();
        let mut witness = subscriber(&cluster, leader);
        write(&mut cluster.wire(leader), keys.map(|key| format!("SET {key} v PX {}", 1 + key % 1000)));
        // The leader has begun to sweep.
        next_key(&mut witness);
        cluster.kill9(leader);
        subscribers.retain(|(replica, _)| *replica != leader);
        cluster.leader_of(&others(leader));
        cluster.restart(leader);
        cluster.wait_for_info(leader, "replica_state", |state| state == "serving");
    }
    let (replica, subscriber) = &mut subscribers[0];
    let keys: BTreeSet<u32> = (0..10_000).map(|_| next_key(subscriber).parse().unwrap()).collect();
    assert!(keys.into_iter().eq(0..10_000));
    cluster.wire(*replica).insist_on("SET last v PX 1");
    assert_eq!(next_key(subscriber), "last");
}

#[test]
#[ignore = "slow: takes several seconds"]
fn flags_hold_everywhere_and_after_a_restart_or_a_restore() {
    let _watchdog = Watchdog::minutes(5, "flags_hold_everywhere_and_after_a_restart_or_a_restore");
    let mut cluster = Cluster::start(&[SMALL, &["--request-timeout-ms", "1500"]].concat());
    let assert_flags = |mut wire: Wire, flags: &str| {
        let reply = wire.insist_on(GET);
        assert!(reply.ends_with(&format!("\\n{flags}\\r\\n")), "{reply}");
    };
    for flags in ["gK", "xE", "AKE"] {
        let late = cluster.follower();
        cluster.server(late).pause();
        assert!(cluster.wire(others(late)[0]).insist_on(&format!("{SET} {flags}")).starts_with("+OK"));
        cluster.server(late).resume();
        assert_flags(cluster.wire(late), flags);
    }
    cluster.kill9_all();
    cluster.restart_all();
    REPLICAS.into_iter().for_each(|replica| assert_flags(cluster.wire(replica), "AKE"));
    let [backup, data] = ["backup", "restored"].map(|name| cluster.folder().join(name).display().to_string());
    let from = cluster.server(cluster.leader()).address();
    for ended in [run(["backup", "--from", from, "--to", &backup]), run(["restore", &backup, "--data", &data])] {
        assert_eq!(ended.code, Some(0), "{}", ended.text);
    }
    let restored = Server::on(data.as_ref(), &[]);
    assert_flags(restored.wire(), "AKE");

    others(1).into_iter().for_each(|replica| cluster.kill9(replica));
    let mut wire = cluster.wire(1);
    wire.exchange(&format!("CONFIG SET timeout 500; {SET} Ex timeout 600; {GET}"), "+OK; -; -");
    wire.exchange("CONFIG GET timeout; CONFIG GET *", "*2 timeout 500; *");
}

/// The engine's tests count the records that a search reads. Here, no timer may be missed.
#[test]
#[ignore = "slow: takes several seconds"]
fn timers_in_a_checkpoint_expire_after_all_replicas_restart() {
    let _watchdog = Watchdog::minutes(5, "timers_in_a_checkpoint_expire_after_all_replicas_restart");
    let mut cluster = start();
    let expiry = |key| if key % 100 == 0 { " PX 3000" } else { "" };
    write(&mut cluster.wire(1), (0..5000).map(|key| format!("SET {key} {key:01000}{}", expiry(key))));
    // A graceful stop takes a checkpoint, whose records the next start does not read.
    REPLICAS.into_iter().for_each(|replica| cluster.server_mut(replica).stop());
    cluster.restart_all();
    let size = || cluster.wire(1).insist_on("DBSIZE");
    wait_until("the timers to expire", || size().starts_with(":4950"), size);
}
