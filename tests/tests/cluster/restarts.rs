//! Planned restarts: a write is executed if and only if its client receives the acknowledgement.

use super::SMALL;
use skink_tests::cluster::{REPLICAS, others, wait_until};
use skink_tests::server::{Ended, run};
use skink_tests::tools::python_with_redis_py;
use skink_tests::wire::pipeline;
use skink_tests::{Cluster, Watchdog, Wire};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Only the shutdown may fail a request, however busy the machine is.
pub const PATIENT: &[&str] = &["--request-timeout-ms", "60000"];

fn safe_to_stop(cluster: &Cluster, asked: usize) -> Ended {
    run(["status", "--safe-to-stop", "--connect", &cluster.addresses().client(asked)])
}

/// Restarts every replica as the deployment guide says, the current leader first. `let_run` returns when the load has
/// made progress.
pub fn rolling_restart(cluster: &mut Cluster, let_run: impl Fn()) {
    let mut left = REPLICAS.to_vec();
    while !left.is_empty() {
        let leader = cluster.leader();
        let replica = left.remove(left.iter().position(|it| *it == leader).unwrap_or(0));
        let_run();
        let asked = || safe_to_stop(cluster, replica);
        wait_until("it to be safe to stop a replica", || asked().code == Some(0), || asked().text);
        cluster.server_mut(replica).stop();
        let_run();
        cluster.restart(replica);
    }
}

fn wait_for_progress(writes: impl Fn() -> u64) {
    let before = writes();
    wait_until("more writes", || writes() > before + 200, || writes().to_string());
}

/// Ends the load when it is dropped, so that a failure does not leave the test waiting.
struct Finish<'a>(&'a AtomicBool);

impl Drop for Finish<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

/// Keeps `window` requests in flight until the connection ends, or until `is_done`. Each increments the counter once.
fn increment(mut wire: Wire, request: &[&str], window: usize, acknowledged: &AtomicU64, is_done: &AtomicBool) {
    let (bytes, mut in_flight) = (pipeline(request), 0);
    loop {
        while in_flight < window && !is_done.load(Relaxed) && wire.try_send(&bytes).is_ok() {
            in_flight += 1;
        }
        if in_flight == 0 {
            return;
        }
        for _ in request {
            let Ok(reply) = wire.try_reply() else { return };
            assert_ne!(reply[0], b'-', "{}", reply.escape_ascii());
        }
        acknowledged.fetch_add(1, Relaxed);
        in_flight -= 1;
    }
}

#[test]
fn rolling_restart_executes_exactly_the_acknowledged_writes() {
    let _watchdog = Watchdog::minutes(5, "rolling_restart_executes_exactly_the_acknowledged_writes");
    let mut cluster = Cluster::start(&[SMALL, PATIENT].concat());
    let (acknowledged, is_done) = (&AtomicU64::new(0), &AtomicBool::new(false));
    let clients: [(&[&str], usize); 4] = [
        (&["INCR n"], 1),
        (&["DBSIZE", "GET n", "INCR n"], 10),
        (&["INCR n"], 100),
        (&["MULTI", "INCR n", "EXEC"], 10),
    ];
    std::thread::scope(|scope| {
        let _finish = Finish(is_done);
        for (replica, (request, window)) in REPLICAS.into_iter().flat_map(|it| clients.map(|client| (it, client))) {
            let address = cluster.addresses().client(replica);
            scope.spawn(move || {
                while !is_done.load(Relaxed) {
                    match Wire::try_connect(&address) {
                        Ok(wire) => increment(wire, request, window, acknowledged, is_done),
                        Err(_) => std::thread::sleep(Duration::from_millis(20)),
                    }
                }
            });
        }
        rolling_restart(&mut cluster, || wait_for_progress(|| acknowledged.load(Relaxed)));
    });
    assert_eq!(cluster.wire(1).say("INCRBY n 0"), format!(":{acknowledged:?}\\r\\n"));
    let logs = REPLICAS.map(|replica| cluster.server(replica).log()).concat();
    assert!(logs.contains("the leader is shutting down; taking over"), "{logs}");
    cluster.finish();
}

/// Increments from several threads until stdin closes, and prints the number of acknowledged increments. A lost
/// connection is the only error allowed.
const REDIS_PY: &str = r#"
import sys, threading, time
from concurrent.futures import ThreadPoolExecutor
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

addresses = [(host, int(port)) for host, port in (address.split(":") for address in sys.argv[1:])]
no_resends = dict(retry=Retry(NoBackoff(), 0), socket_timeout=60)
client = redis.Sentinel(addresses, **no_resends).master_for("skink", **no_resends)
done = threading.Event()

def load(count):
    acknowledged = 0
    while not done.is_set():
        try:
            if count == 1:
                client.incr("n")
            else:
                pipeline = client.pipeline(transaction=count == 5)
                for _ in range(count):
                    pipeline.incr("n")
                pipeline.execute()
            acknowledged += count
        except redis.ConnectionError:
            time.sleep(0.005)
    return acknowledged

with ThreadPoolExecutor(6) as pool:
    counts = pool.map(load, [1, 1, 1, 1, 5, 20])
    sys.stdin.read()
    done.set()
    print(sum(counts))
"#;

#[test]
#[ignore = "needs Python and pip to install redis-py"]
fn rolling_restart_under_redis_py_loses_no_reply() {
    let _watchdog = Watchdog::minutes(5, "rolling_restart_under_redis_py_loses_no_reply");
    let mut cluster = Cluster::start_with_sentinels(&[SMALL, PATIENT].concat());
    let addresses = cluster.addresses();
    let mut python = python_with_redis_py();
    python.args(["-c", REDIS_PY]).args(REPLICAS.map(|replica| addresses.sentinel(replica)));
    let python = python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let counter = || {
        let mut wire = REPLICAS.iter().find_map(|it| Wire::try_connect(&addresses.client(*it)).ok()).unwrap();
        let reply = String::from_utf8(wire.insist(&[b"INCRBY", b"n", b"0"])).unwrap();
        reply[1..].trim().parse::<u64>().unwrap()
    };
    rolling_restart(&mut cluster, || wait_for_progress(counter));
    let output = python.wait_with_output().unwrap();
    assert!(output.status.success());
    assert_eq!(String::from_utf8(output.stdout).unwrap().trim(), counter().to_string());
    cluster.finish();
}

#[test]
fn stopping_master_announces_its_successor() {
    let _watchdog = Watchdog::minutes(5, "stopping_master_announces_its_successor");
    let mut cluster = Cluster::start_with_sentinels(SMALL);
    wait_until("all to serve", || safe_to_stop(&cluster, 1).code == Some(0), String::new);
    let (old, addresses) = (cluster.leader(), cluster.addresses());
    let mut subscriber = Wire::connect(&addresses.sentinel(old));
    subscriber.say("SUBSCRIBE +switch-master");
    cluster.server_mut(old).stop();
    let events = String::from_utf8(subscriber.rest()).unwrap();
    let switch = |new: &usize| format!("skink {} {}", addresses.client(old), addresses.client(*new)).replace(':', " ");
    assert!(others(old).iter().any(|new| events.contains(&switch(new))), "{events}");
    for replica in others(old) {
        let named = Wire::connect(&addresses.sentinel(replica)).say("SENTINEL get-master-addr-by-name skink");
        let is_named = |it: &usize| named.contains(&format!("{}\\r", addresses.client(*it).split(':').next().unwrap()));
        assert!(others(old).iter().any(is_named), "{named}");
    }
}

#[test]
fn status_tells_whether_another_replica_may_stop() {
    let _watchdog = Watchdog::minutes(5, "status_tells_whether_another_replica_may_stop");
    let mut cluster = Cluster::start(SMALL);
    let asked = cluster.leader();
    let away = others(asked)[0];
    let says = |cluster: &Cluster, code: i32, text: &str| {
        let is_so = |ended: Ended| ended.code == Some(code) && ended.text == text;
        wait_until(text, || is_so(safe_to_stop(cluster, asked)), || safe_to_stop(cluster, asked).text);
    };
    says(&cluster, 0, "safe to stop one replica\n");
    cluster.server_mut(away).stop();
    let reason = format!("replica {away} is unreachable");
    says(&cluster, 1, &format!("not safe to stop a replica: {reason}\n"));
    let json = run(["status", "--json", "--connect", &cluster.addresses().client(asked)]).text;
    let status: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!(status["safe_to_stop"], false);
    assert!(status["unsafe_to_stop_reason"].as_str().unwrap().contains(&reason), "{json}");
    assert_eq!(safe_to_stop(&cluster, away).code, Some(3));
    cluster.restart(away);
    says(&cluster, 0, "safe to stop one replica\n");
}

#[test]
fn broken_link_between_followers_makes_a_stop_unsafe() {
    let _watchdog = Watchdog::minutes(5, "broken_link_between_followers_makes_a_stop_unsafe");
    let cluster = Cluster::start_with_network(SMALL);
    let leader = cluster.leader();
    let asked = || safe_to_stop(&cluster, leader);
    wait_until("all to serve", || asked().code == Some(0), || asked().text);
    let followers = others(leader);
    cluster.network().cut(followers[0], followers[1]);
    cluster.network().cut(followers[1], followers[0]);
    wait_until("the link to be reported", || asked().text.contains("has no contact with"), || asked().text);
    cluster.network().heal();
    wait_until("the link to work", || asked().code == Some(0), || asked().text);
}

#[test]
fn sentinel_port_is_quiet_until_requests_in_flight_are_answered() {
    let _watchdog = Watchdog::minutes(5, "sentinel_port_is_quiet_until_requests_in_flight_are_answered");
    let mut cluster = Cluster::start_with_sentinels(&[SMALL, PATIENT].concat());
    wait_until("all to serve", || safe_to_stop(&cluster, 1).code == Some(0), String::new);
    let old = cluster.leader();
    let mut subscriber = Wire::connect(&cluster.addresses().sentinel(old));
    subscriber.say("SUBSCRIBE +slave");
    let mut client = cluster.wire(old);
    // The second request waits for its timeout, because there are not that many replicas.
    client.send(&pipeline(&["PING", "WAIT 9 1500"]));
    client.reply();
    cluster.server(old).ask_to_stop();
    // Either an event or the end of this connection makes node-redis drop its data connection.
    let _ = subscriber.try_reply();
    client.stream().set_nonblocking(true).unwrap();
    assert_eq!(client.try_reply().unwrap(), b":2\r\n");
    drop((client, subscriber));
    assert!(cluster.server_mut(old).wait_for_end().success());
}
