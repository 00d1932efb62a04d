//! Blocking commands on one server and on three replicas.

mod faults;

use crate::SMALL;
use skink_engine::command::family::stream::SEEN_PRECISION_MS;
use skink_tests::cluster::{REPLICAS, wait_until};
use skink_tests::small_disk::SmallDisk;
use skink_tests::{Cluster, RedisServer, Server, Watchdog, Wire};
use std::time::{Duration, Instant};

/// With these options, a busy machine neither fails a request nor releases a waiter.
const PATIENT: &[&str] = &["--request-timeout-ms", "60000", "--workers", "2", "--io-threads", "2"];
/// In place of replies: the client must block.
const BLOCKS: &str = "blocks";

/// Each step is a client, its requests and the replies, as for [`Wire::exchange`]. The clients 0 to 2 use different
/// replicas, and 3 shares that of 0.
const CASES: &[&[(usize, &str, &str)]] = &[
    // A waiter wakes the next.
    &[
        (0, "BLPOP to 0", BLOCKS),
        (1, "BRPOPLPUSH from to 0", BLOCKS),
        (2, "LPUSH from v", ":1"),
        (1, "", "v"),
        (0, "EXISTS from to", "*2 to v; :0"),
    ],
    // Earlier requests are answered, and later ones wait.
    &[
        (0, "INCR n; BRPOPLPUSH l m 0; BRPOPLPUSH l m 0", ":1"),
        (0, "INCR n", BLOCKS),
        (1, "RPUSH l job", ":1"),
        (0, "", "job"),
        (0, "", BLOCKS),
        (1, "GET n; RPUSH l next", "1; :1"),
        (0, "", "next; :2"),
    ],
    &[
        (0, "BLPOP l 0.01; BRPOPLPUSH l m 0.01; BZMPOP 0.01 1 z MIN; XREAD BLOCK 1 STREAMS s $", "*-1; *-1; *-1; *-1"),
        (0, "MULTI; BLPOP l 0; BRPOPLPUSH l m 0; XREAD BLOCK 0 STREAMS s $; EXEC", "+OK; +Q; +Q; +Q; *3 *-1 *-1"),
        (0, "SET k v; BLPOP l k 0; XREAD BLOCK 0 STREAMS k $; XREAD BLOCK 0 STREAMS s x", "+OK; -WRONG; -WRONG; -ERR"),
        (0, "RPUSH l a; BLPOP l k 0; HELLO 3; BLMOVE l m LEFT LEFT 0.01", ":1; *2 l a; %; _"),
    ],
    // Every way of creating a key wakes its waiters, and only in its database.
    &[
        (0, "BLPOP l 0", BLOCKS),
        (1, "MULTI; RPUSH l x; DEL l; EXEC; RPUSH m a; RENAME m l", "+OK; +Q; +Q; *2; :1; +OK"),
        (0, "", "*2 l a"),
        (0, "BLMPOP 0 1 l LEFT COUNT 5", BLOCKS),
        (1, "SELECT 1; RPUSH l b; RPUSH l c; COPY l l DB 0", "+OK; :1; :2; :1"),
        (0, "", "*2 l *2 b c"),
        (0, "BRPOP l 0", BLOCKS),
        (1, "MOVE l 0", ":1"),
        (0, "", "*2 l c"),
        (0, "BZPOPMAX z 0", BLOCKS),
        (2, "MULTI; ZADD y 1 a 2 b; ZUNIONSTORE z 1 y; EXEC", "+OK; +Q; +Q; *2"),
        (0, "", "*3 z b 2"),
    ],
    // Other types leave a waiter asleep, and one that fails passes the element on.
    &[
        (0, "BRPOPLPUSH l k 0", BLOCKS),
        (3, "BLPOP l 0", BLOCKS),
        (1, "MSET k v l v; DEL l; ZADD l 1 a; DEL l; RPUSH l a", "+OK; :1; :1; :1; :1"),
        (0, "", "-WRONGTYPE"),
        (3, "", "*2 l a"),
        (3, "BLPOP m l 0", BLOCKS),
        (1, "SET m v; RPUSH l a", "+OK; :1"),
        (3, "", "-WRONGTYPE"),
    ],
    &[
        (0, "XREADGROUP GROUP g c BLOCK 3000 STREAMS s >; XGROUP CREATE s g 0 MKSTREAM", "-NOGROUP No such; +OK"),
        (0, "XREADGROUP GROUP g c BLOCK 0 STREAMS s 0", "*1 *2 s *0"),
        (0, "XREADGROUP GROUP g c BLOCK 0 STREAMS s >", BLOCKS),
        (3, "XREADGROUP GROUP g d BLOCK 0 STREAMS s >", BLOCKS),
        (1, "XGROUP CREATECONSUMER s g d; XADD s 1-0 f v", ":0; 1-0"),
        (0, "", "*1 *2 s *1 *2 1-0 *2 f v"),
        (1, "XGROUP DESTROY s g; XGROUP CREATE s h $", ":1; +OK"),
        (3, "", "-NOGROUP No such key"),
        (2, "XREADGROUP GROUP h c BLOCK 0 STREAMS s >", BLOCKS),
        (0, "XREAD BLOCK 0 STREAMS t s $ $", BLOCKS),
        (3, "XREAD BLOCK 0 STREAMS s 1", BLOCKS),
        (1, "FLUSHALL", "+OK"),
        (2, "", "-NOGROUP No such key"),
        (1, "XADD s 1-0 f v; XADD s 2-0 f w", "1-0; 2-0"),
        (0, "", "*1 *2 s *1 *2 2-0 *2 f w"),
        (3, "", "*1 *2 s *1 *2 2-0 *2 f w"),
    ],
    // Emptying a list is a change for `WATCH`, and waiting for one is not.
    &[
        (0, "RPUSH l a; WATCH l", ":1; +OK"),
        (1, "LPOP l", "a"),
        (0, "MULTI; SET k a; EXEC; EXISTS l; WATCH l m", "+OK; +Q; *-1; :0; +OK"),
        (0, "BRPOPLPUSH l m 0.01; MULTI; SET k a; EXEC; WATCH l", "*-1; +OK; +Q; *1 +OK; +OK"),
        (0, "BLPOP l 0", BLOCKS),
        (1, "RPUSH l b", ":1"),
        (0, "MULTI; SET k a; EXEC", "*2 l b; +OK; +Q; *-1"),
    ],
    // An expired collection has no elements.
    &[
        (0, "HSET h old 1; RPUSH l old; PEXPIRE h 100; PEXPIRE l 100; BLPOP pause 0.2", ":1; :1; :1; :1; *-1"),
        (0, "BLPOP l 0.01; HSET h new 2; RPUSH l new", "*-1; :1; :1"),
        (1, "HGETALL h; LRANGE l 0 -1; TTL h", "*2 new 2; *1 new; :-1"),
    ],
];

/// Waits until the server lists a client as blocked.
fn wait_until_blocked(wire: &Wire) {
    let (server, own) = (wire.stream().peer_addr().unwrap(), wire.stream().local_addr().unwrap());
    let list = || Wire::connect(&server.to_string()).say("CLIENT LIST");
    let is_blocked = |line: &str| line.contains(&format!(" addr={own} ")) && line.contains(" flags=b");
    wait_until("the client to block", || list().split("\\n").any(is_blocked), list);
}

pub fn blocked(mut wire: Wire, requests: &str) -> Wire {
    wire.exchange(requests, "");
    wait_until_blocked(&wire);
    wire
}

fn run_cases(connect: impl Fn(usize) -> Wire) {
    for case in CASES {
        let mut wires = [1, 2, 3, 1].map(&connect);
        wires[0].exchange("FLUSHALL", "+OK");
        for &(client, requests, replies) in *case {
            wires[client].exchange(requests, if replies == BLOCKS { "" } else { replies });
            if replies == BLOCKS {
                wait_until_blocked(&wires[client]);
            }
        }
    }
}

#[test]
fn cases_pass_on_one_server() {
    let _watchdog = Watchdog::minutes(5, "cases_pass_on_one_server");
    for options in [&[][..], &PATIENT[2..]] {
        let server = Server::start(&[SMALL, options].concat());
        run_cases(|_| server.wire());
    }
}

#[test]
fn cases_pass_on_three_replicas() {
    let _watchdog = Watchdog::minutes(5, "cases_pass_on_three_replicas");
    let cluster = Cluster::start(&[SMALL, PATIENT].concat());
    cluster.assert_states_equal();
    run_cases(|replica| cluster.wire(replica));
    cluster.finish();
}

#[test]
#[ignore = "needs redis72-server"]
fn cases_pass_on_redis() {
    let _watchdog = Watchdog::minutes(5, "cases_pass_on_redis");
    let redis = RedisServer::start();
    run_cases(|_| redis.wire());
}

#[test]
fn only_elements_cause_log_entries() {
    let _watchdog = Watchdog::minutes(5, "only_elements_cause_log_entries");
    const EACH: u64 = 50;
    let cluster = Cluster::start(&[SMALL, PATIENT].concat());
    cluster.assert_states_equal();
    let mut wire = cluster.wire(1);
    let logged = || {
        cluster.wire(1).exchange("DBSIZE", ":");
        cluster.server(1).info("ordered_commands")
    };
    let wait_for_blocked = |expected: u64| {
        let count = || REPLICAS.iter().map(|replica| cluster.server(*replica).info("blocked_clients")).sum::<u64>();
        wait_until("the number of blocked clients", || count() == expected, || count().to_string());
    };
    wire.exchange("XGROUP CREATE s g 0 MKSTREAM", "+OK");
    cluster.assert_states_equal();
    let before = logged();
    let mut waiters: Vec<Wire> = REPLICAS.repeat(EACH as usize).into_iter().map(|it| cluster.wire(it)).collect();
    for waiter in &mut waiters {
        waiter.exchange("BRPOP l 0.01; XREAD BLOCK 1 STREAMS s $; BRPOP other l 0", "");
    }
    waiters.iter_mut().for_each(|waiter| waiter.exchange("", "*-1; *-1"));
    wait_for_blocked(3 * EACH);
    wire.exchange("BRPOP l 0.3", "*-1");
    assert_eq!(logged(), before);

    wire.exchange("LPUSH l 0", ":1");
    wait_for_blocked(3 * EACH - 1);
    wire.exchange("BRPOP pause 0.3", "*-1");
    // The push, and an attempt at each replica. The winner's successor may have counted just before the pop.
    assert!((2..=5).contains(&(logged() - before)), "{}", logged() - before);

    wire.exchange(&(1..3 * EACH).fold("LPUSH l".to_owned(), |line, element| format!("{line} {element}")), ":");
    let mut taken: Vec<u64> = waiters.iter_mut().map(|it| it.words().replace("*2 l ", "").parse().unwrap()).collect();
    taken.sort_unstable();
    assert!(taken.into_iter().eq(0..3 * EACH));
}

#[test]
#[ignore = "slow: takes several seconds"]
fn polling_consumer_is_seen_with_few_writes() {
    let _watchdog = Watchdog::minutes(5, "polling_consumer_is_seen_with_few_writes");
    let cluster = Cluster::start(&[SMALL, PATIENT].concat());
    let (follower, started) = (cluster.follower(), Instant::now());
    let mut wire = cluster.wire(follower);
    wire.exchange("XGROUP CREATE s g 0 MKSTREAM; XADD s 1 f v; XREADGROUP GROUP g c STREAMS s >", "+OK; 1-0; *1");
    let before = cluster.server(follower).info("ordered_commands");
    let mut last_seen = Vec::new();
    while last_seen.len() < 3 {
        wire.exchange("XREADGROUP GROUP g c BLOCK 10 STREAMS s >; XINFO CONSUMERS s g", "*-1");
        let report = wire.words();
        let times = report.split_once("pending :1 idle :").and_then(|(_, times)| times.split_once(" inactive :"));
        let (idle_ms, inactive_ms) = times.unwrap_or_else(|| panic!("{report}"));
        last_seen.push(inactive_ms.parse::<u64>().unwrap() - idle_ms.parse::<u64>().unwrap());
        last_seen.dedup();
    }
    // An update may have been repeated before this replica executed it.
    let writes = cluster.server(follower).info("ordered_commands") - before;
    assert!(writes <= started.elapsed().as_secs() + 2, "{writes} writes for {last_seen:?}");
}

#[test]
#[ignore = "needs root to mount a file system"]
fn empty_polls_succeed_on_a_nearly_full_disk() {
    let _watchdog = Watchdog::minutes(5, "empty_polls_succeed_on_a_nearly_full_disk");
    let disk = SmallDisk::mount(40);
    let server = Server::on(&disk.path("data"), &["--log-file-mb", "2", "--max-value-mb", "1", "--segments", "4"]);
    let mut wire = server.wire();
    wire.exchange("XGROUP CREATE s g 0 MKSTREAM; XGROUP CREATECONSUMER s g c", "+OK; :1");
    let mut value = vec![0; 50_000];
    let mut set = |number: usize| {
        rand::fill(&mut value[..]);
        wire.call(&[b"SET", number.to_string().as_bytes(), &value])
    };
    assert!((0..).map(&mut set).find(|reply| reply != b"+OK\r\n").unwrap().starts_with(b"-DISKFULL "));
    std::thread::sleep(Duration::from_millis(SEEN_PRECISION_MS));
    let script = "EVAL return(redis.call('XREADGROUP','GROUP','g','c','STREAMS','s','>')or(0)) 0";
    wire.exchange(&format!("XREADGROUP GROUP g c BLOCK 10 STREAMS s >; {script}"), "*-1; :0");
}

#[test]
fn waiters_that_leave_take_nothing() {
    let _watchdog = Watchdog::minutes(5, "waiters_that_leave_take_nothing");
    let mut server = Server::start(&[SMALL, &["--io-threads", "2"]].concat());
    let mut admin = server.wire();
    let mut waiters = [(); 7].map(|()| {
        let mut wire = server.wire();
        wire.exchange("CLIENT ID", "");
        (wire.words().replace(':', ""), blocked(wire, "BLMOVE l m LEFT LEFT 0"))
    });
    let [timeout, error, killed, gone, first, second, last] = &mut waiters;
    admin.exchange(&format!("CLIENT UNBLOCK {0}; CLIENT UNBLOCK {0}", timeout.0), ":1; :0");
    timeout.1.exchange("PING", "*-1; +PONG");
    admin.exchange(&format!("CLIENT UNBLOCK {} ERROR; CLIENT KILL ID {}", error.0, killed.0), ":1; :1");
    error.1.exchange("", "-UNBLOCKED client unblocked via CLIENT UNBLOCK");
    gone.1.send(&b"SET late 1\r\n".repeat(100_000));
    gone.1.finish();
    assert_eq!([killed.1.rest(), gone.1.rest()], [b""; 2]);
    assert_eq!(server.info("blocked_clients"), 3);
    for (_, waiter) in [first, second] {
        admin.exchange("RPUSH l a", ":1");
        waiter.exchange("EXISTS late", "a; :0");
    }
    server.stop();
    last.1.exchange("", "-TRYAGAIN the server is shutting down");
}

#[test]
fn sleep_is_neither_idle_nor_slow() {
    let _watchdog = Watchdog::minutes(5, "sleep_is_neither_idle_nor_slow");
    let server = Server::start(SMALL);
    let mut wire = server.wire();
    wire.exchange("CONFIG SET timeout 1; BLPOP l 3; CONFIG SET timeout 0", "+OK; *-1; +OK");
    let statistics = wire.say("INFO commandstats");
    let (_, rest) = statistics.split_once("cmdstat_blpop:calls=1,usec=").expect(&statistics);
    assert!(rest.split(',').next().unwrap().parse::<u64>().unwrap() < 3_000_000, "{statistics}");
}
