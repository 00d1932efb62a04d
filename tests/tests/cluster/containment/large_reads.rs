//! Replies that exceed the limit of commands in the log.

use super::{assert_starts, retry, start_of};
use crate::load::Stop;
use skink_tests::cluster::wait_until;
use skink_tests::wire::{pipeline, request};
use skink_tests::{Cluster, Server, Watchdog, Wire};
use std::sync::atomic::{AtomicBool, Ordering};

const JOB_LEN: usize = 15_000_000;

/// Sends a command five times, each with a large job as its last argument.
fn add_large_jobs(wire: &mut Wire, words: &str) {
    let job = vec![b'j'; JOB_LEN];
    let add = request(&Vec::from_iter(words.split(' ').map(str::as_bytes).chain([&job[..]])));
    for _ in 0..5 {
        wire.send(&add);
        let reply = wire.words();
        assert!(!reply.starts_with('-'), "{words}: {reply}");
    }
}

#[track_caller]
fn expect_large_jobs(wire: &mut Wire, start: &str) {
    let reply = wire.reply();
    assert_starts(&start_of(&reply), start);
    assert_eq!(reply.len() / JOB_LEN, 5);
}

#[test]
#[ignore = "slow: takes several seconds"]
fn queue_with_large_jobs_can_be_read_in_every_way() {
    let _watchdog = Watchdog::minutes(5, "queue_with_large_jobs_can_be_read_in_every_way");
    let mut cluster = Cluster::start(&["--request-timeout-ms", "60000"]);
    let follower = cluster.follower();
    let wire = &mut cluster.wire(follower);
    add_large_jobs(wire, "RPUSH queue");
    // The average job is short, so only the longest one foretells the reply.
    wire.exchange(&format!("RPUSH queue{}; SETRANGE long {} x", " short".repeat(5000), JOB_LEN - 1), ":5005; :15");

    wire.exchange("LLEN queue; LRANGE queue 0 49; LLEN queue", ":5005");
    expect_large_jobs(wire, "*50\r\n$15000000");
    wire.exchange("MULTI; LLEN queue; LRANGE queue 0 49; EXEC", ":5005; +OK; +QUEUED; +QUEUED");
    expect_large_jobs(wire, "*2\r\n:5005\r\n*50\r\n");
    wire.exchange("MULTI; DBSIZE; MGET long long long long long; EXEC", "+OK; +QUEUED; +QUEUED");
    expect_large_jobs(wire, "*2\r\n:2\r\n*5\r\n");
    wire.exchange(&format!("MGET{}{}", " long".repeat(5), " none".repeat(66_000)), "");
    expect_large_jobs(wire, "*66005\r\n");
    wire.exchange("EVAL return(1) 0; LRANGE queue 0 49", ":1");
    expect_large_jobs(wire, "*50\r\n");

    let must_stop = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        let (_stop, mut worker) = (Stop(must_stop), cluster.wire(cluster.leader()));
        scope.spawn(move || {
            while !must_stop.load(Ordering::Relaxed) {
                worker.exchange("LSET queue 20 other", "+OK");
            }
        });
        for _ in 0..3 {
            wire.exchange("LRANGE queue 0 49", "");
            expect_large_jobs(wire, "*50\r\n");
        }
    });

    // After a restart, the replica learns about the long jobs when it reads them.
    cluster.checkpoint(follower);
    cluster.kill9(follower);
    cluster.restart(follower);
    retry(&cluster, follower, "LLEN queue", ":5005");
    let wire = &mut cluster.wire(follower);
    wire.exchange("LRANGE queue 0 49", "");
    expect_large_jobs(wire, "*50\r\n");
    wire.exchange("LPUSH queue first; LRANGE queue 0 49; DEL queue", ":5006");
    expect_large_jobs(wire, "*50\r\n$5\r\nfirst");
    wire.exchange("", ":1");
    cluster.finish();
}

#[test]
#[ignore = "slow: takes several seconds"]
fn long_read_that_a_recovering_replica_refuses_keeps_its_place_in_the_pipeline() {
    let _watchdog = Watchdog::minutes(5, "long_read_that_a_recovering_replica_refuses_keeps_its_place_in_the_pipeline");
    let mut cluster = Cluster::start(&["--recovery-rate-mb", "8"]);
    let (follower, wire) = (cluster.follower(), &mut cluster.wire(cluster.leader()));
    let mut value = vec![0; 1 << 20];
    rand::fill(&mut value[..]);
    assert_eq!(wire.insist(&[b"MSET", b"long", &value, b"a", b"A", b"b", b"B"]), b"+OK\r\n");
    cluster.assert_states_equal();
    cluster.kill9(follower);
    for number in 0..130 {
        assert_eq!(wire.insist(&[b"SET", format!("missed{number}").as_bytes(), &value]), b"+OK\r\n");
    }
    cluster.restart(follower);
    retry(&cluster, follower, "GET a", "$1");

    let wire = &mut cluster.wire(follower);
    wire.exchange(&format!("MGET{}; ECHO second; ECHO third", " long".repeat(70)), "");
    let first = start_of(&wire.reply());
    assert!(first.starts_with('-') || first.starts_with("*70"), "{first}");
    wire.exchange("", "second; third");
}

#[test]
#[ignore = "slow: takes several seconds"]
fn write_with_too_long_a_reply_has_no_effect_and_a_way_out() {
    let _watchdog = Watchdog::minutes(5, "write_with_too_long_a_reply_has_no_effect_and_a_way_out");
    let server = Server::start(&[]);
    let wire = &mut server.wire();
    let too_long = "-ERR the reply would have more than 67108864 bytes";
    add_large_jobs(wire, "RPUSH list");
    wire.exchange("MULTI; LRANGE list 0 -1; DEL list; EXEC", &format!("+OK; +QUEUED; +QUEUED; {too_long}"));
    wire.exchange("RENAME list taken; LRANGE taken 0 -1; DEL taken", "+OK");
    expect_large_jobs(wire, "*5\r\n");
    wire.exchange("XGROUP CREATE stream group 0 MKSTREAM", ":1; +OK");

    add_large_jobs(wire, "XADD stream * job");
    // A command that may do less takes a portion instead.
    for jobs in [3, 2] {
        wire.exchange("XREADGROUP GROUP group alice COUNT 10 STREAMS stream >", "");
        assert_eq!(wire.reply().len() / JOB_LEN, jobs);
    }
    wire.exchange("XRANGE stream - +", "");
    expect_large_jobs(wire, "*5\r\n");
}

#[test]
#[ignore = "needs root and a memory cgroup"]
fn unread_large_replies_cause_errors_but_lose_no_job() {
    let _watchdog = Watchdog::minutes(5, "unread_large_replies_cause_errors_but_lose_no_job");
    let server = Server::start_with_memory(1024, &["--io-threads", "4"]);
    let wire = &mut server.wire();
    add_large_jobs(wire, "RPUSH list");
    let pipelined = "LRANGE list 0 -1; ".repeat(4);
    let too_long = format!("+OK; {}-ERR the reply would have more than 268435456 bytes", "+QUEUED; ".repeat(4));
    wire.exchange(&format!("MULTI; {pipelined}EXEC"), &too_long);
    wait_until("the log line", || server.log().contains("more than 268435456 bytes"), || server.log());

    let start = |request: &str, count| {
        let mut wires: Vec<Wire> = (0..count).map(|_| server.wire()).collect();
        wires.iter_mut().for_each(|wire| wire.send(&pipeline(&[request])));
        wires.iter().for_each(|wire| assert_eq!(wire.stream().peek(&mut [0]).unwrap(), 1));
        wires
    };
    let count_successes = |wires: Vec<Wire>| {
        let replies = wires.into_iter().map(|mut wire| start_of(&wire.reply()));
        replies.filter(|reply| !reply.starts_with("-ERR out of ")).inspect(|reply| assert_starts(reply, "*")).count()
    };
    let readers = [start("LRANGE list 0 -1", 16), start("LRANGE list 0 0", 40)];
    // The list has no redelivery, so a pop must either fail without effect or deliver its job.
    let popped = count_successes(start("BRPOP list 0", 5));
    wire.exchange("LLEN list", &format!(":{}", 5 - popped));
    let [long, short] = readers.map(count_successes);
    assert!((1..16).contains(&long) && short < 40, "{long} and {short} reads succeeded");
    for left in (0..5 - popped).rev() {
        wait_until("memory for a job", || count_successes(start("BRPOP list 0", 1)) == 1, String::new);
        wire.exchange("LLEN list", &format!(":{left}"));
    }
}
