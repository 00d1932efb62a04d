//! Waiters under elections, partitions, recovery and crashes.

use super::{PATIENT, blocked};
use crate::SMALL;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use skink_tests::cluster::{REPLICAS, others, wait_until};
use skink_tests::wire::pipeline;
use skink_tests::{Cluster, Watchdog, Wire, seed};
use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

#[test]
fn waiters_outlive_the_leader() {
    let _watchdog = Watchdog::minutes(5, "waiters_outlive_the_leader");
    let mut cluster = Cluster::start(&[SMALL, PATIENT].concat());
    cluster.assert_states_equal();
    let old = cluster.leader();
    let waiters: Vec<Wire> = others(old).iter().map(|replica| blocked(cluster.wire(*replica), "BLPOP l 0")).collect();
    cluster.kill9(old);
    cluster.wire(cluster.leader_of(&others(old))).exchange("RPUSH l a a", ":2");
    waiters.into_iter().for_each(|mut waiter| waiter.exchange("", "*2 l a"));
}

#[test]
#[ignore = "waits for the request timeout"]
fn lost_quorum_releases_all_but_stale_readers() {
    let _watchdog = Watchdog::minutes(5, "lost_quorum_releases_all_but_stale_readers");
    let cluster = Cluster::start_with_network(SMALL);
    cluster.assert_states_equal();
    let alone = cluster.follower();
    cluster.wire(alone).exchange("RPUSH full a b; LLEN full", ":2; :2");
    let mut waiter = blocked(cluster.wire(alone), "CLIENT STALE-READS ON; BLPOP l 0");
    let mut reader = blocked(cluster.wire(alone), "CLIENT STALE-READS ON; XREAD BLOCK 0 STREAMS s $");
    cluster.network().cut_off(alone);
    let in_flight = cluster.wire(alone).say("BLPOP full 0.01");
    assert!(in_flight.starts_with("-UNCERTAIN") || in_flight.starts_with("-CLUSTERDOWN"), "{in_flight}");
    waiter.exchange("BLPOP l 0.01", "+OK; -CLUSTERDOWN; -CLUSTERDOWN");
    cluster.wire(others(alone)[0]).exchange("RPUSH l a; XADD s 1 f v", ":1; 1-0");
    cluster.network().heal();
    reader.exchange("", "+OK; *1 *2 s *1 *2 1-0");
    assert_eq!(waiter.insist_on("LLEN l"), ":1\\r\\n");
    assert_ne!(waiter.insist_on("LLEN full"), ":0\\r\\n", "an uncertain pop is not repeated");
}

#[test]
#[ignore = "slow: a replica misses many writes"]
fn waiter_is_served_by_a_replica_that_skips_the_push() {
    let _watchdog = Watchdog::minutes(10, "waiter_is_served_by_a_replica_that_skips_the_push");
    for (mode, small_writes) in [("handoff", 1100), ("classic", 0)] {
        let options = ["--recovery", mode, "--request-timeout-ms", "60000"];
        let cluster = Cluster::start_with_network(&[SMALL, &options].concat());
        cluster.assert_states_equal();
        let late = cluster.follower();
        let mut wire = cluster.wire(others(late)[0]);
        wire.exchange("XGROUP CREATE s g 0 MKSTREAM", "+OK");
        let mut waiter = blocked(cluster.wire(late), "BLPOP l 0");
        let mut consumer = blocked(cluster.wire(late), "XREADGROUP GROUP g c BLOCK 0 STREAMS s >");
        cluster.network().cut_off(late);
        cluster.network().break_all();
        wire.exchange("RPUSH l a; DEL s", ":1; :1");
        (0..small_writes).for_each(|_| drop(wire.insist_on("SET k v")));
        // These make the others trim their logs.
        let mut noise = vec![0_u8; 512 << 10];
        StdRng::seed_from_u64(1).fill(&mut noise[..]);
        for _ in 0..4 {
            (0..8).for_each(|_| drop(wire.insist(&[b"SET", b"noise", &noise])));
            others(late).into_iter().for_each(|replica| _ = cluster.checkpoint(replica));
        }
        cluster.network().heal();
        waiter.exchange("", "*2 l a");
        consumer.exchange("", "-NOGROUP");
        let log = || cluster.server(late).log();
        let skip = || ["hand-off complete", "installed checkpoint"].into_iter().find(|line| log().contains(line));
        wait_until("the push to be skipped", || skip().is_some(), log);
        println!("{mode}: {:?}", skip());
    }
}

/// Sends requests until the caller drops `count`, and reconnects after failures. No request is sent twice. Returns and
/// counts the elements that `acknowledged` finds in a request and its reply.
fn client(
    address: String,
    count: &Arc<AtomicU64>,
    request: impl Fn(u64) -> String + Send + 'static,
    acknowledged: fn(&str, &str) -> Vec<String>,
) -> JoinHandle<Vec<String>> {
    let count = Arc::downgrade(count);
    std::thread::spawn(move || {
        let (mut elements, mut wire) = (Vec::new(), Wire::try_connect(&address).ok());
        for request in (0..).map(request).take_while(|_| count.strong_count() > 0) {
            let call = |wire: &mut Wire| wire.try_send(&pipeline(&[&request])).and_then(|()| wire.try_reply()).ok();
            match wire.as_mut().and_then(call).map(|reply| String::from_utf8(reply).unwrap()) {
                Some(reply) if !reply.starts_with('-') => {
                    let new = acknowledged(&request, &reply);
                    count.upgrade().inspect(|count| _ = count.fetch_add(new.len() as u64, Ordering::Relaxed));
                    elements.extend(new);
                }
                error => {
                    let codes = ["-UNCERTAIN", "-CLUSTERDOWN", "-TRYAGAIN"];
                    assert!(error.iter().all(|it| codes.iter().any(|code| it.starts_with(code))), "{error:?}");
                    std::thread::sleep(Duration::from_millis(20));
                    wire = Wire::try_connect(&address).ok();
                }
            }
        }
        elements
    })
}

#[test]
#[ignore = "slow: kills servers repeatedly"]
fn kills_lose_and_duplicate_no_element() {
    let test = "kills_lose_and_duplicate_no_element";
    let _watchdog = Watchdog::minutes(15, test);
    let (mut cluster, mut random) = (Cluster::start(SMALL), StdRng::seed_from_u64(seed(test)));
    let [pushes, moves]: [[Arc<AtomicU64>; 3]; 2] = Default::default();
    let (mut producers, mut consumers) = (Vec::new(), Vec::new());
    for replica in REPLICAS {
        let address = cluster.addresses().client(replica);
        // A burst gives the source nodes. Between bursts, the consumers empty it and block.
        let push = move |number| {
            let elements = 0..if number % 64 == 0 { 64 } else { 1 };
            elements.fold("LPUSH jobs".to_owned(), |line, index| format!("{line} e{replica}.{number}.{index:0>80}"))
        };
        producers.push(client(address.clone(), &pushes[replica - 1], push, |request, _| elements_in(request)));
        for timeout in [0.01, 0.1, 1.0, 1.0] {
            let take = move |_| format!("BLMOVE jobs done RIGHT LEFT {timeout}");
            consumers.push(client(address.clone(), &moves[replica - 1], take, |_, reply| elements_in(reply)));
        }
    }
    let progress = |replicas: &[usize]| {
        for count in replicas.iter().flat_map(|replica| [&pushes[replica - 1], &moves[replica - 1]]) {
            let goal = count.load(Ordering::Relaxed) + 20;
            wait_until("progress", || count.load(Ordering::Relaxed) >= goal, || format!("{pushes:?} {moves:?}"));
        }
    };
    for round in 0..9 {
        progress(&REPLICAS);
        if round % 4 == 3 {
            cluster.kill9_all();
            cluster.restart_all();
            continue;
        }
        let victim = if round % 2 == 0 { cluster.leader() } else { random.random_range(1..=3) };
        cluster.kill9(victim);
        progress(&others(victim));
        if round % 4 == 1 {
            // The victim misses enough for a hand-off.
            let survivor = cluster.server(others(victim)[0]);
            for _ in 0..6 {
                let goal = survivor.info("instance") + 200;
                survivor.wait_for_info("instance", |instance| instance > goal);
            }
        }
        cluster.restart(victim);
    }
    progress(&REPLICAS);
    drop((pushes, moves));
    let [pushed, moved] =
        [producers, consumers].map(|all| Vec::from_iter(all.into_iter().flat_map(|it| it.join().unwrap())));
    assert_eq!(HashSet::<&String>::from_iter(&moved).len(), moved.len(), "an element was delivered twice");
    cluster.assert_states_equal();
    for replica in REPLICAS {
        let mut wire = cluster.wire(replica);
        wire.exchange("MULTI; LRANGE jobs 0 -1; ECHO |; LRANGE done 0 -1; EXEC", "+OK; +Q; +Q; +Q");
        let lists = wire.words();
        let (all, done) = (elements_in(&lists), elements_in(lists.split_once('|').expect(&lists).1));
        let [distinct, done] = [&all, &done].map(HashSet::<&String>::from_iter);
        assert_eq!(distinct.len(), all.len(), "an element was duplicated");
        assert_eq!(pushed.iter().find(|element| !distinct.contains(element)), None, "a push was lost");
        assert_eq!(moved.iter().find(|element| !done.contains(element)), None, "a move was lost");
    }
    let handoffs = REPLICAS.map(|replica| cluster.server(replica).log()).concat().matches("hand-off complete").count();
    println!("{} elements pushed, {} moved, {handoffs} hand-offs", pushed.len(), moved.len());
    cluster.finish();
}

fn elements_in(text: &str) -> Vec<String> {
    text.split_whitespace().filter(|word| word.starts_with('e')).map(str::to_owned).collect()
}
