//! `PUBLISH` reaches the subscribers of every shard.

use crate::SMALL;
use skink_tests::cluster::{REPLICAS, others, wait_until};
use skink_tests::{Shards, Watchdog, Wire};

fn subscriber(mut wire: Wire, request: &str) -> Wire {
    assert!(wire.insist_on(request).contains("subscribe"));
    wire
}

#[test]
fn messages_of_commands_transactions_and_scripts_arrive_once_and_in_order() {
    let _watchdog = Watchdog::minutes(3, "messages_of_commands_transactions_and_scripts_arrive_once_and_in_order");
    let shards = Shards::of_servers(SMALL);
    let mut publisher = shards.low.wire();
    publisher.exchange("CONFIG SET notify-keyspace-events KEA", "+OK");
    let mut pattern = subscriber(shards.high.wire(), "PSUBSCRIBE *");
    publisher.exchange(
        "SET b 1; SPUBLISH b sharded; PUBLISH news 1; MULTI; PUBLISH news 2; PUBLISH other 3; EXEC; \
         EVAL return(redis.call('publish','news',4)) 1 b",
        "+OK; :0; :0; +OK; +QUEUED; +QUEUED; *2; :0",
    );
    for expected in ["news 1", "news 2", "other 3", "news 4"] {
        assert_eq!(pattern.words(), format!("*4 pmessage * {expected}"));
    }
    // A new subscription gets no message that its server has had already, and misses none while a fetch is waiting.
    let mut channel = subscriber(shards.high.wire(), "SUBSCRIBE news");
    drop(pattern);
    for number in 0..50 {
        channel.exchange(&format!("SUBSCRIBE {number}"), "*3 subscribe");
        publisher.exchange(&format!("PUBLISH {number} m"), ":0");
        assert_eq!(channel.words(), format!("*3 message {number} m"));
    }
    let longest = vec![b'x'; 1 << 20];
    publisher.call(&[b"PUBLISH", b"news", &longest]);
    assert!(channel.reply().len() > longest.len());
    shards.high.wire().exchange("PUBLISH news local", ":1");
    assert_eq!(channel.words(), "*3 message news local");
}

#[test]
fn fetching_resumes_after_a_restart_of_the_other_shard() {
    let _watchdog = Watchdog::minutes(3, "fetching_resumes_after_a_restart_of_the_other_shard");
    let mut shards = Shards::of_servers(SMALL);
    let mut early = subscriber(shards.high.wire(), "SUBSCRIBE news");
    for is_graceful in [false, true] {
        shards.low.wire().exchange("PUBLISH news before", ":0");
        assert_eq!(early.words(), "*3 message news before");
        if is_graceful {
            shards.low.stop()
        } else {
            shards.low.kill9()
        }
        let mut late = subscriber(shards.high.wire(), "SUBSCRIBE news");
        shards.high.wire().exchange("PUBLISH news during", ":");
        shards.low.restart();
        shards.low.wire().exchange("PUBLISH news after", ":0");
        for wire in [&mut early, &mut late] {
            wire.exchange("", "*3 message news during; *3 message news after");
        }
    }
    // These messages are gone when the subscriber's server asks for them.
    let mut sharded = subscriber(shards.high.wire(), "SSUBSCRIBE a");
    shards.high.pause();
    shards.low.wire().exchange("PUBLISH news 1; SET b 1", ":0; +OK");
    shards.low.wire().exchange("PUBLISH news 2", ":0");
    shards.low.stop();
    shards.low.restart();
    shards.high.resume();
    assert!(!early.rest().ends_with(b"2\r\n"));
    sharded.exchange("PING", "*2 pong");
}

#[test]
fn fetching_continues_at_another_replica() {
    let _watchdog = Watchdog::minutes(5, "fetching_continues_at_another_replica");
    let mut shards = Shards::of_clusters(SMALL);
    shards.high.leader();
    let mut subscribers = REPLICAS.map(|replica| subscriber(shards.high.wire(replica), "SUBSCRIBE news"));
    let mut last = 0;
    for is_silent in [false, true] {
        let leader = shards.low.leader();
        let mut publisher = shards.low.wire(others(leader)[0]);
        // A repeated request publishes another number.
        let mut publish_next = || _ = publisher.insist_on("EVAL redis.call('publish','news',redis.call('incr','b')) 0");
        (0..20).for_each(|_| publish_next());
        if is_silent {
            shards.low.server(leader).pause()
        } else {
            shards.low.kill9(leader)
        }
        (0..20).for_each(|_| publish_next());
        let count: u64 =
            publisher.insist_on("INCRBY b 0").trim_matches(|it: char| !it.is_ascii_digit()).parse().unwrap();
        for number in last + 1..=count {
            subscribers.iter_mut().for_each(|wire| assert_eq!(wire.words(), format!("*3 message news {number}")));
        }
        last = count;
        if is_silent {
            shards.low.server(leader).resume()
        } else {
            shards.low.restart(leader)
        }
        shards.low.wait_for_info(leader, "replica_state", |state| state == "serving");
    }
}

#[test]
fn fetching_needs_all_channels_and_its_failure_is_reported() {
    let _watchdog = Watchdog::minutes(3, "fetching_needs_all_channels_and_its_failure_is_reported");
    let folder = tempfile::tempdir().unwrap();
    let users = folder.path().join("users.acl");
    std::fs::write(&users, "user default on nopass &news +@all\n").unwrap();
    let shards = Shards::of_servers(&[SMALL, &["--acl-file", users.to_str().unwrap()]].concat());
    let mut wire = subscriber(shards.high.wire(), "SUBSCRIBE news");
    shards.low.wire().exchange("CLUSTER MESSAGES x; PUBLISH news 1", "-NOPERM; :0");
    let info = || shards.high.wire().say("INFO cluster");
    wait_until("the error", || info().contains("cannot fetch the messages of shard low"), info);
    std::fs::write(&users, "user default on nopass &* +@all\n").unwrap();
    shards.low.wire().exchange("ACL LOAD; CLUSTER MESSAGES x", "+OK; -ERR invalid request");
    assert_eq!(wire.words(), "*3 message news 1");
    wait_until("the end of the error", || !info().contains("cannot fetch"), info);
}
