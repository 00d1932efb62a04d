//! Redis Cluster clients see one primary in each shard.

use crate::SMALL;
use skink_tests::cluster::{REPLICAS, others, wait_until};
use skink_tests::{Cluster, Watchdog};

#[test]
fn only_the_primary_is_a_master_and_counts_subscribers() {
    let _watchdog = Watchdog::minutes(3, "only_the_primary_is_a_master_and_counts_subscribers");
    let mut cluster = Cluster::start(&[SMALL, &["--redis-cluster"]].concat());
    let mut running = REPLICAS.to_vec();
    for _ in 0..2 {
        let subscribers = running.iter().map(|replica| {
            let mut wire = cluster.wire(*replica);
            wire.insist_on("SET a 1");
            wire.insist_on("SSUBSCRIBE calls");
            wire
        });
        let subscribers = Vec::from_iter(subscribers);
        let view = |replica: &usize| {
            let mut wire = cluster.wire(*replica);
            let is_master =
                [("INFO replication", "role:master"), ("INFO", "role:master"), ("ROLE", "master"), ("HELLO", "master")];
            let is_master = is_master.map(|(request, word)| wire.say(request).contains(word));
            wire.exchange("PUBSUB SHARDNUMSUB calls", "");
            (is_master, wire.words())
        };
        let expected = |replica: &usize| {
            let is_primary = *replica == cluster.leader_of(&running);
            ([is_primary; 4], format!("*2 calls :{}", if is_primary { subscribers.len() } else { 0 }))
        };
        let views = || Vec::from_iter(running.iter().map(view));
        wait_until(
            "one primary",
            || views() == Vec::from_iter(running.iter().map(expected)),
            || format!("{:?}", views()),
        );
        let leader = cluster.leader_of(&running);
        cluster.wait_for_info(leader, "connected_slaves", |count| count == (running.len() - 1).to_string());
        cluster.kill9(leader);
        running = others(leader);
    }
}

#[test]
fn wait_counts_the_replicas_that_have_the_write() {
    let _watchdog = Watchdog::minutes(3, "wait_counts_the_replicas_that_have_the_write");
    let cluster = Cluster::start_with_sentinels(SMALL);
    let leader = cluster.leader();
    for replica in REPLICAS {
        let mut wire = cluster.wire(replica);
        wire.insist_on("EVAL redis.call('set','lock',1) 0");
        wire.exchange("WAIT 2 0; WAITAOF 1 2 60000; WAIT 3 0", ":2; *2 :1 :2; :2");
    }
    let (mut wire, silent) = (cluster.wire(leader), cluster.server(others(leader)[0]));
    silent.pause();
    wire.insist_on("SET lock 2");
    wire.exchange("WAIT 2 200; WAIT 2 0", ":1");
    silent.resume();
    wire.exchange("", ":2");
}
