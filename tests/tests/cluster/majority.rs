//! Quorum loss. A lone replica refuses requests promptly, never replies incorrectly, and resumes when a peer returns.

use crate::SMALL;
use crate::client::is_refused;
use crate::load::Load;
use skink_tests::cluster::{REPLICAS, others, wait_until};
use skink_tests::wire::{pipeline, request};
use skink_tests::{Cluster, Watchdog, Wire, seed};

fn options() -> Vec<&'static str> {
    [SMALL, &["--request-timeout-ms", "700"]].concat()
}

#[test]
fn lone_replica_refuses_until_quorum_returns() {
    let _watchdog = Watchdog::minutes(5, "lone_replica_refuses_until_quorum_returns");
    let mut cluster = Cluster::start(&options());
    for round in 0..3 {
        // The surviving replica is either the leader or a follower.
        let alone = if round == 1 { cluster.leader() } else { cluster.follower() };
        let gone = others(alone);
        assert_eq!(cluster.wire(gone[0]).insist_on(&format!("SET k {round}")), "+OK\\r\\n");
        // Make sure that the survivor has the value, for the stale read below.
        assert_eq!(cluster.wire(alone).insist_on("GET k"), format!("$1\\r\\n{round}\\r\\n"));
        gone.iter().for_each(|replica| cluster.kill9(*replica));
        let mut wire = cluster.wire(alone);
        wire.send(&pipeline(&["SET k new", "GET k"]));
        let [write, read] = [(); 2].map(|()| wire.reply().escape_ascii().to_string());
        assert!(is_refused(&read), "a read is never uncertain, even in the batch of a write: {read}");
        assert!(write.starts_with("-UNCERTAIN "), "{write}");
        for words in ["GET k", "SET k newer", "DBSIZE", "KEYS *", "SCAN 0", "MGET k none", "INCR n", "CHECKPOINT"] {
            let reply = wire.say(words);
            assert!(
                reply.starts_with("-CLUSTERDOWN ") || words == "CHECKPOINT" && reply.starts_with("-ERR "),
                "{reply}"
            );
        }
        wire.send(&pipeline(&["MULTI", "SET k newest", "GET k", "EXEC"]));
        let replies: Vec<String> = (0..4).map(|_| wire.reply().escape_ascii().to_string()).collect();
        assert!(replies[3].starts_with("-CLUSTERDOWN "), "{replies:?}");
        assert!(wire.say("WATCH k").starts_with("-CLUSTERDOWN "));
        // Clients that opt in to stale reads get the local state.
        assert_eq!(wire.say("CLIENT STALE-READS ON"), "+OK\\r\\n");
        assert_eq!(wire.say("GET k"), format!("$1\\r\\n{round}\\r\\n"));
        assert_eq!(wire.say("MGET k none"), format!("*2\\r\\n$1\\r\\n{round}\\r\\n$-1\\r\\n"));
        assert!(wire.say("KEYS *").starts_with("*"));
        assert!(wire.say("INCR n").starts_with("-CLUSTERDOWN "), "writes still need a quorum");
        assert_eq!(wire.say("CLIENT STALE-READS OFF"), "+OK\\r\\n");
        assert!(wire.say("GET k").starts_with("-CLUSTERDOWN "));
        cluster.wait_for_info(alone, "replica_state", |state| state == "no majority");
        assert_eq!(wire.say("PING"), "+PONG\\r\\n");
        // Service resumes automatically, on the same connection.
        cluster.restart(gone[round % 2]);
        let write = || cluster.wire(alone).say("SET back 1");
        wait_until("writes to be taken again", || write() == "+OK\\r\\n", write);
        // The in-doubt write took effect before this one, or never will.
        let seen = wire.insist_on("GET k");
        assert!([format!("$1\\r\\n{round}\\r\\n"), "$3\\r\\nnew\\r\\n".to_string()].contains(&seen), "{seen}");
        cluster.restart(gone[1 - round % 2]);
        cluster.leader();
        assert_eq!(cluster.wire(gone[0]).insist_on("GET k"), seen);
    }
    cluster.finish();
}

#[test]
#[ignore = "slow: takes several seconds"]
fn quorum_loss_under_load_preserves_writes() {
    let test = "quorum_loss_under_load_preserves_writes";
    let _watchdog = Watchdog::minutes(5, test);
    let mut cluster = Cluster::start(&options());
    let mut load = Load::new(&cluster, 4, seed(test));
    for alone in REPLICAS {
        let gone = others(alone);
        load.during(|progress| {
            progress.wait_for(&REPLICAS, 100);
            gone.iter().for_each(|replica| cluster.kill9(*replica));
            cluster.wait_for_info(alone, "replica_state", |state| state == "no majority");
        });
        // Start a new run, so that the counts exclude earlier acknowledgements.
        load.during(|progress| {
            std::thread::sleep(std::time::Duration::from_millis(300));
            assert_eq!(progress.of(alone), 0, "writes were acknowledged without a majority");
            cluster.restart(gone[0]);
            progress.wait_for(&[alone, gone[0]], 100);
            cluster.restart(gone[1]);
            progress.wait_for(&REPLICAS, 100);
        });
        load.check(&cluster);
    }
    cluster.finish();
}

#[test]
fn exec_aborts_after_refused_watch() {
    let _watchdog = Watchdog::minutes(5, "exec_aborts_after_refused_watch");
    let mut cluster = Cluster::start(&options());
    cluster.leader();
    [2, 3].iter().for_each(|replica| cluster.kill9(*replica));
    let [mut wire, mut pooled, mut patient] = [(); 3].map(|()| cluster.wire(1));
    for wire in [&mut wire, &mut pooled, &mut patient] {
        assert!(wire.say("WATCH k").starts_with("-CLUSTERDOWN "));
    }
    [2, 3].iter().for_each(|replica| cluster.restart(*replica));
    let set = || cluster.wire(1).say("SET k other");
    wait_until("a write", || set() == "+OK\\r\\n", set);
    let exec = |wire: &mut Wire| ["MULTI", "SET k own", "EXEC"].map(|words| wire.say(words))[2].clone();
    assert!(exec(&mut wire).starts_with("-EXECABORT "));
    // A pooled connection's next user relies on no WATCH, or on its own. Libraries retry when a watch fails.
    pooled.send(&request(&[b"STATEMENT", b"BEGIN; UPSERT 'other' = 'v'; COMMIT"]));
    assert_eq!(pooled.reply(), b"*1\r\n+OK\r\n");
    assert_eq!(pooled.say("WATCH other"), "+OK\\r\\n");
    assert_eq!(exec(&mut pooled), "*-1\\r\\n");
    assert_eq!(cluster.wire(1).say("GET k"), "$5\\r\\nother\\r\\n");
    assert_eq!(exec(&mut wire), "*1\\r\\n+OK\\r\\n");
    assert_eq!(patient.say("WATCH k"), "+OK\\r\\n");
    assert_eq!(exec(&mut patient), "*1\\r\\n+OK\\r\\n");
    cluster.finish();
}

/// `EXEC` only detects changes after its `WATCH`, so it cannot protect a stale read.
#[test]
fn watch_disables_stale_reads() {
    let _watchdog = Watchdog::minutes(5, "watch_disables_stale_reads");
    // The default request timeout outlasts an election.
    let mut cluster = Cluster::start(SMALL);
    let mut wire = cluster.wire(1);
    wire.exchange("SET k v; CLIENT STALE-READS ON; WATCH k missing", "+OK; +OK; +OK");
    [2, 3].iter().for_each(|replica| cluster.kill9(*replica));
    for words in ["GET k", "GET missing"] {
        assert!(wire.say(words).starts_with("-CLUSTERDOWN "), "{words}");
    }
    let replies = ["MULTI", "GET k", "EXEC"].map(|words| wire.say(words));
    assert!(replies[2].starts_with("-CLUSTERDOWN "), "{replies:?}");
    assert_eq!(wire.say("GET k"), "$1\\r\\nv\\r\\n");
    [2, 3].iter().for_each(|replica| cluster.restart(*replica));
    cluster.finish();
}

#[test]
#[ignore = "slow: takes several seconds"]
fn shutdown_fails_requests_waiting_for_quorum() {
    let _watchdog = Watchdog::minutes(5, "shutdown_fails_requests_waiting_for_quorum");
    let mut cluster = Cluster::start(&[SMALL, &["--request-timeout-ms", "600000"]].concat());
    assert_eq!(cluster.wire(1).say("SET k v"), "+OK\\r\\n");
    [2, 3].iter().for_each(|replica| cluster.kill9(*replica));
    let mut wires = ["GET k", "DBSIZE", "SET k w", "CHECKPOINT"].map(|words| {
        let mut wire = cluster.wire(1);
        // The server reads both at once, so the second has started by the time the first is answered.
        wire.send(&pipeline(&["PING", words]));
        assert_eq!(wire.reply(), b"+PONG\r\n");
        (words, wire)
    });
    cluster.server_mut(1).stop();
    for (words, wire) in &mut wires {
        let reply = wire.reply().escape_ascii().to_string();
        assert!(reply.contains("the server is shutting down"), "{words}: {reply}");
        let code = if *words == "SET k w" { "-UNCERTAIN " } else { "-TRYAGAIN " };
        assert!(reply.starts_with(code), "{words}: {reply}");
    }
    cluster.restart_all();
    cluster.finish();
}
