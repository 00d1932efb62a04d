//! Replicas that are suspended and then resume, like a virtual machine during migration.

use crate::SMALL;
use crate::client::is_refused;
use crate::load::Load;
use skink_tests::cluster::{REPLICAS, others};
use skink_tests::wire::request;
use skink_tests::{Cluster, Watchdog, seed};
use std::time::Duration;

#[test]
#[ignore = "slow: injects faults repeatedly under load"]
fn paused_leader_gives_no_stale_reply() {
    let _watchdog = Watchdog::minutes(5, "paused_leader_gives_no_stale_reply");
    let cluster = Cluster::start(SMALL);
    for round in 0..4 {
        let leader = cluster.leader();
        let others = others(leader);
        assert_eq!(cluster.wire(leader).say("SET k old"), "+OK\\r\\n");
        let mut asked_before = cluster.wire(leader);
        let mut asked_meanwhile = cluster.wire(leader);
        assert_eq!(asked_meanwhile.say("PING"), "+PONG\\r\\n");
        // This request may still be unanswered when the pause begins.
        asked_before.send(&request(&[b"GET", b"k"]));
        cluster.server(leader).pause();
        cluster.leader_of(&others);
        let mut writer = cluster.wire(others[0]);
        assert_eq!(writer.say(&format!("SET k {round}")), "+OK\\r\\n");
        for words in [&[b"GET".as_slice(), b"k"][..], &[b"MGET", b"k", b"none"], &[b"STATEMENT", b"READ 'k'"]] {
            asked_meanwhile.send(&request(words));
        }
        cluster.server(leader).resume();
        let replies: Vec<Vec<u8>> = (0..3).map(|_| asked_meanwhile.reply()).collect();
        for reply in replies {
            let reply = reply.escape_ascii().to_string();
            assert!(reply.contains(&format!("\\n{round}\\r")) || is_refused(&reply), "{reply}");
        }
        let before = asked_before.reply().escape_ascii().to_string();
        assert!(before.contains("old") || before.contains(&round.to_string()) || before.starts_with('-'), "{before}");
        assert_eq!(writer.say("GET k"), format!("$1\\r\\n{round}\\r\\n"));
    }
    cluster.finish();
}

/// The replica needs a checkpoint first, and would block all clients if it led without one.
#[test]
#[ignore = "slow: injects faults repeatedly under load"]
fn paused_leader_needing_checkpoint_stays_follower() {
    let test = "paused_leader_needing_checkpoint_stays_follower";
    let _watchdog = Watchdog::minutes(5, test);
    let cluster = Cluster::start(&[SMALL, &["--checkpoint-log-mb", "2", "--recovery", "speedy"]].concat());
    for _ in 0..3 {
        let paused = cluster.leader();
        let others = others(paused);
        let mut asked = cluster.wire(paused);
        assert_eq!(asked.say("PING"), "+PONG\\r\\n");
        cluster.server(paused).pause();
        // On resuming, the replica handles these requests first, while it still believes that it is the leader.
        (0..50).for_each(|number| asked.send(&request(&[b"SET", format!("asked{number}").as_bytes(), b"v"])));
        // A shorter pause does not count as a stall.
        std::thread::sleep(std::time::Duration::from_millis(600));
        let leader = cluster.leader_of(&others);
        let mut writer = cluster.wire(leader);
        let value = vec![b'v'; 500_000];
        for number in 0..60 {
            assert_eq!(writer.call(&[b"SET", format!("k{number}").as_bytes(), &value]), b"+OK\r\n");
        }
        others.iter().for_each(|other| assert_eq!(cluster.wire(*other).say("CHECKPOINT"), "+OK\\r\\n"));
        cluster.server(paused).resume();
        // No write is refused while the replica recovers.
        while cluster.info(paused, "replica_state").as_deref() != Some("serving")
            || cluster.info(paused, "replica_lag").as_deref() != Some("0")
        {
            assert_eq!(writer.say("SET k v"), "+OK\\r\\n");
        }
        // On a busy machine, the third replica may be the leader by now.
        assert!(others.contains(&cluster.leader()), "replica {paused} leads again");
    }
    cluster.finish();
}

#[test]
#[ignore = "slow: takes several seconds"]
fn pause_delays_only_paused_replica() {
    let test = "pause_delays_only_paused_replica";
    let _watchdog = Watchdog::minutes(5, test);
    let cluster = Cluster::start(SMALL);
    let mut load = Load::new(&cluster, 4, seed(test));
    // Short and long pauses, of the leader and of followers.
    for (is_leader, pause) in [(true, 100), (true, 1000), (false, 1000), (true, 4000), (false, 4000)] {
        let paused = if is_leader { cluster.leader() } else { cluster.follower() };
        load.during(|progress| {
            progress.wait_for(&REPLICAS, 100);
            cluster.server(paused).pause();
            std::thread::sleep(Duration::from_millis(pause));
            progress.wait_for(&others(paused), 100);
            cluster.server(paused).resume();
            progress.wait_for(&REPLICAS, 100);
        });
        load.check(&cluster);
    }
    cluster.finish();
}

#[test]
#[ignore = "slow: injects faults repeatedly under load"]
fn pausing_all_replicas_is_harmless() {
    let test = "pausing_all_replicas_is_harmless";
    let _watchdog = Watchdog::minutes(5, test);
    let cluster = Cluster::start(SMALL);
    let mut load = Load::new(&cluster, 4, seed(test));
    for _ in 0..2 {
        load.during(|progress| {
            progress.wait_for(&REPLICAS, 100);
            REPLICAS.iter().for_each(|replica| cluster.server(*replica).pause());
            std::thread::sleep(Duration::from_millis(1500));
            REPLICAS.iter().for_each(|replica| cluster.server(*replica).resume());
            progress.wait_for(&REPLICAS, 100);
        });
        load.check(&cluster);
    }
    cluster.finish();
}
