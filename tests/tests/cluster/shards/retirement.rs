//! `SHARD RETIRE` as a barrier: what it refuses, what continues, and what it survives.

use crate::SMALL;
use skink_engine::command::{ShardState, SplitId};
use skink_engine::directory::manifest::Manifest;
use skink_tests::cluster::{REPLICAS, others, wait_until};
use skink_tests::server::run;
use skink_tests::{Cluster, Server, Watchdog, Wire};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

const REFUSED: &str = "-CLUSTERDOWN this cluster serves no data";

fn options() -> Vec<&'static str> {
    [SMALL, &["--redis-cluster"]].concat()
}

fn statement(wire: &mut Wire, arguments: &[&str]) -> String {
    let arguments: Vec<&[u8]> = ["STATEMENT"].iter().chain(arguments).map(|word| word.as_bytes()).collect();
    String::from_utf8(wire.call(&arguments)).unwrap()
}

/// Returns the shard state in a new backup.
fn backed_up_state(wire: &mut Wire) -> ShardState {
    let reply = wire.insist(&[b"BACKUP", b"BEGIN"]);
    let start = reply.iter().position(|byte| *byte == b'\n').unwrap() + 1;
    wire.exchange("BACKUP END", "+OK");
    Manifest::decode(&reply[start..reply.len() - 2]).unwrap().shard_state()
}

#[test]
fn retired_server_refuses_every_data_request_until_the_split_is_cancelled() {
    let _watchdog = Watchdog::minutes(5, "retired_server_refuses_every_data_request_until_the_split_is_cancelled");
    let folder = tempfile::tempdir().unwrap();
    let mut server = Server::on(folder.path(), &options());
    let mut wire = server.wire();
    wire.exchange("SET k v; RPUSH queue:a job; SCRIPT LOAD return(1); CHECKPOINT", "+OK; :1; ; +OK");
    wire.exchange("MULTI; SHARD RETIRE a; EXEC", "+OK; -ERR; -EXECABORT");
    wire.exchange("EVAL return(redis.call('SHARD','RETIRE','a')) 0", "-ERR This Redis command is not allowed");
    wire.exchange("SHARD RETIRE a; SHARD RETIRE a; SHARD RETIRE b", "+OK; +OK; -ERR the cluster is retired in split");
    server.kill9();

    // Without the Redis Cluster protocol, nothing checks a request before it executes.
    let server = Server::on(folder.path(), SMALL);
    let mut wire = server.wire();
    let large = format!("MSET{}", " key value".repeat(20_000));
    let requests = "GET k; MGET k l; SET k w; SET k w; GET k; DEL k; LLEN queue:a; RPUSH l a; RPUSH l b; RPOP queue:a; \
        BLPOP queue:a 0; BLPOP none 0; XREAD BLOCK 0 STREAMS s $; WATCH k; DBSIZE; KEYS *; SCAN 0; RANDOMKEY; \
        SORT l BY w*; FLUSHDB; FLUSHALL; PUBLISH c m; SPUBLISH c m; EVAL return(1) 0; EVAL_RO return(1) 0; \
        EVALSHA 0 0; SCRIPT LOAD return(2); SCRIPT FLUSH";
    for request in requests.split("; ").chain([large.as_str()]) {
        wire.exchange(request, REFUSED);
    }
    wire.exchange("UNWATCH; RPUSH l a; RPUSH l b; GET k", &format!("+OK; {REFUSED}; {REFUSED}; {REFUSED}"));
    for queued in ["GET k", "SET k w", "EVAL return(1) 0"] {
        wire.exchange(&format!("MULTI; PING; {queued}; EXEC"), &format!("+OK; +QUEUED; +QUEUED; {REFUSED}"));
    }
    wire.exchange("CLIENT STALE-READS ON; GET k; CLIENT STALE-READS OFF", &format!("+OK; {REFUSED}; +OK"));
    for arguments in [&["READ 'k'"][..], &["COUNT"], &["COUNT WHERE f = 1"], &["CURSOR", "READ WHERE KEY > ''"]] {
        assert!(statement(&mut wire, arguments).starts_with(REFUSED), "{arguments:?}");
    }

    wire.exchange("CHECKPOINT; COMPACT; CONFIG SET notify-keyspace-events Ex", "+OK; *4; +OK");
    assert_eq!(backed_up_state(&mut wire), ShardState::Retired(SplitId(10)));
    let exported = run(["export", "--connect", server.address()]);
    assert!(exported.code == Some(0) && exported.text.contains("queue:a"), "{}", exported.text);

    wire.exchange("SHARD CANCEL b; SHARD ACTIVATE a; SHARD CANCEL a; SHARD CANCEL a", "-ERR; -ERR; +OK; +OK");
    wire.exchange("DBSIZE; GET k; LRANGE queue:a 0 -1; SHARD REPLACE a", ":2; v; *1 job; -ERR the cluster is active");
    let history = || statement(&mut server.wire(), &["SHOW HISTORY"]);
    wait_until("the events", || history().contains("shard state is active"), history);
    assert!(history().contains("SHARD CANCEL 000000000000000a"), "{}", history());
    assert!(server.log().contains("shard state is retired in split 000000000000000a"), "{}", server.log());
}

#[test]
fn retirement_ends_waits_and_cursors_but_not_expiry_or_confirmations() {
    let _watchdog = Watchdog::minutes(5, "retirement_ends_waits_and_cursors_but_not_expiry_or_confirmations");
    let server = Server::start(&options());
    let [mut wire, mut worker, mut reader] = [(); 3].map(|()| server.wire());
    let waits = ["BLPOP l 0", "BLPOP l 0", "BLMOVE l l LEFT LEFT 0", "BZPOPMIN z 0", "XREAD BLOCK 0 STREAMS s $"];
    let mut waiters = waits.map(|request| (server.wire(), request));
    waiters.iter_mut().for_each(|(waiter, request)| waiter.exchange(request, ""));
    server.wait_for_info("blocked_clients", |count| count == 5);
    wire.exchange("RPUSH queue:a job; SET k v", ":1; +OK");
    assert_eq!(statement(&mut reader, &["CURSOR", "READ WHERE KEY > ''"]), "+OK\r\n");
    worker.exchange("BRPOP queue:a 0", "*2 queue:a job");

    wire.exchange("SET short v PX 300; SHARD RETIRE 1", "+OK; +OK");
    waiters.iter_mut().for_each(|(waiter, _)| waiter.exchange("", "-CLUSTERDOWN"));
    assert!(statement(&mut reader, &["NEXT"]).starts_with(REFUSED));
    worker.exchange("BRPOP queue:a 0", "-CLUSTERDOWN");
    server.wait_for_info("deliveries_open", |open| open == 0);
    server.wait_for_info("expired_keys", |count| count == 1);
    wire.exchange("SHARD CANCEL 1; SHARD RETIRE 1; KEYS *", "+OK; -ERR the cluster is active; *1 k");
}

#[test]
#[ignore = "slow: restarts a cluster"]
fn retirement_under_load_binds_a_replica_that_missed_it() {
    let _watchdog = Watchdog::minutes(5, "retirement_under_load_binds_a_replica_that_missed_it");
    let mut cluster = Cluster::start_with_network(&options());
    let absent = cluster.follower();
    let (is_retired, answered, uncertain) = (AtomicBool::new(false), AtomicU64::new(0), AtomicU64::new(0));
    std::thread::scope(|scope| {
        for (replica, request) in REPLICAS.into_iter().flat_map(|replica| {
            ["INCR n", "EVAL return(redis.call('INCR',KEYS[1])) 1 n", "GET n"].map(|request| (replica, request))
        }) {
            let (mut wire, is_retired, answered, uncertain) =
                (cluster.wire(replica), &is_retired, &answered, &uncertain);
            scope.spawn(move || {
                loop {
                    let was_retired = is_retired.load(SeqCst);
                    // A replica that is cut off may close the connection.
                    let sent = wire.try_send(format!("{request}\r\n").as_bytes());
                    let reply = sent.and_then(|()| wire.try_reply());
                    let is_open = reply.is_ok();
                    let reply = String::from_utf8(reply.unwrap_or_else(|_| "-UNCERTAIN".into())).unwrap();
                    answered.fetch_add(reply.starts_with(':').into(), SeqCst);
                    uncertain.fetch_add(reply.starts_with("-UNCERTAIN").into(), SeqCst);
                    if was_retired || !is_open {
                        return assert!(reply.starts_with('-'), "{request} at {replica}: {reply}");
                    }
                    if reply.starts_with('-') {
                        std::thread::sleep(std::time::Duration::from_millis(10));
                    }
                }
            });
        }
        wait_until("load", || answered.load(SeqCst) > 100, String::new);
        cluster.network().cut_off(absent);
        let follower = others(absent).into_iter().find(|it| *it != cluster.leader_of(&others(absent))).unwrap();
        let reply = cluster.wire(follower).insist_on("SHARD RETIRE 1");
        is_retired.store(true, SeqCst);
        assert_eq!(reply, "+OK\\r\\n");
    });

    cluster.network().heal();
    for replica in REPLICAS {
        cluster.wait_for_info(replica, "shard_state", |state| state == "retired");
        assert_eq!(backed_up_state(&mut cluster.wire(replica)), ShardState::Retired(SplitId(1)));
    }
    cluster.kill9_all();
    cluster.restart_all();
    REPLICAS.into_iter().for_each(|replica| cluster.wire(replica).exchange("INCR n", "-CLUSTERDOWN"));

    let mut wire = cluster.wire(cluster.follower());
    assert_eq!(wire.insist_on("SHARD CANCEL 1"), "+OK\\r\\n");
    let count = String::from_utf8(wire.insist(&[b"GET", b"n"])).unwrap();
    let count: u64 = count.lines().last().unwrap().parse().unwrap();
    let (answered, uncertain) = (answered.into_inner(), uncertain.into_inner());
    assert!((answered..=answered + uncertain).contains(&count), "{count} after {answered} and {uncertain} uncertain");
    cluster.assert_states_equal();
    cluster.finish();
}
