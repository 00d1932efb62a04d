//! Both releases store the same bytes for scripts and for commands that share a collection, whichever of them leads.

use super::{version, wait_until_healthy, watchdog};
use crate::scripts::patient;
use rustix::process::Pid;
use skink_tests::Cluster;
use skink_tests::Release::{self, Current, Previous};
use skink_tests::cluster::REPLICAS;
use skink_tests::collections::fill;
use skink_tests::tools::node_with_redis_clients;
use skink_tests::watchdog::{adopt, forget};
use skink_tests::wire::pipeline;
use std::io::{BufRead, BufReader, Write};
use std::ops::Range;
use std::process::{Child, Stdio};

const BULLMQ_LOAD: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../benches/bullmq/load.js");
/// Enough for the set of completed jobs and the stream of events to have several nodes.
const JOBS: usize = 240;
/// The jobs that are added beside each round of pipelines.
const STEP: usize = 60;

/// BullMQ's process, which is killed on drop.
struct Load(Child);

impl Drop for Load {
    fn drop(&mut self) {
        forget(Pid::from_child(&self.0));
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns commands that grow, change and shrink each shared collection. `HINCRBY` fails.
fn commands(number: usize) -> [String; 14] {
    let earlier = number / 2;
    [
        format!("LPUSH shared:list {number:0200} {earlier:0200}"),
        "RPOP shared:list".to_owned(),
        format!("LSET shared:list 50 {number}"),
        format!("SADD shared:set {number:0200}"),
        format!("SREM shared:set {earlier:0200}"),
        format!("HSET shared:hash f{number} {number:0200} text text"),
        "HINCRBY shared:hash text 1".to_owned(),
        format!("HDEL shared:hash f{earlier}"),
        format!("ZADD shared:zset {} {number:0100}", number % 17),
        format!("ZINCRBY shared:zset 3 {earlier:0100}"),
        "ZPOPMIN shared:zset".to_owned(),
        format!("XADD shared:stream MAXLEN 150 * f {number:0200}"),
        // These create a key and remove it.
        "LMOVE shared:list shared:active LEFT LEFT".to_owned(),
        "LMOVE shared:active shared:list LEFT RIGHT".to_owned(),
    ]
}

/// Spreads the commands for `numbers` over one pipeline to each replica, all in flight at once.
fn run_pipelines(cluster: &Cluster, numbers: Range<usize>) {
    let sent = REPLICAS.map(|replica| {
        let lines = Vec::from_iter(numbers.clone().skip(replica - 1).step_by(REPLICAS.len()).flat_map(commands));
        let mut wire = cluster.wire(replica);
        wire.send(&pipeline(&Vec::from_iter(lines.iter().map(String::as_str))));
        (wire, lines)
    });
    for (mut wire, lines) in sent {
        for line in lines {
            let reply = String::from_utf8(wire.reply()).unwrap();
            assert_eq!(reply.starts_with('-'), line.starts_with("HINCRBY"), "{line}: {reply}");
        }
    }
}

/// Runs jobs and pipelines in a new cluster, and compares its digests.
fn run_led_by_replica_3(releases: [Release; 3], workers: &str) {
    let cluster = Cluster::start_releases_with_network(releases, &patient(&["--workers", workers]));
    assert_eq!(version(cluster.server(2)), 7, "a cluster that both releases found starts at the older version");
    wait_until_healthy(&cluster);
    cluster.pin_leader(3);
    fill(cluster.server(3), "shared", 0..100);

    let arguments = format!("--address {} --jobs {JOBS} --step {STEP} --lock 30000", cluster.addresses().client(1));
    let mut node = node_with_redis_clients();
    node.arg(BULLMQ_LOAD).args(arguments.split(' ')).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut load = Load(node.spawn().unwrap());
    adopt(Pid::from_child(&load.0));
    let mut events = BufReader::new(load.0.stdout.take().unwrap()).lines().map(Result::unwrap);
    for first in (0..JOBS).step_by(STEP) {
        cluster.wait_for_leader(3);
        writeln!(load.0.stdin.as_mut().unwrap()).unwrap();
        run_pipelines(&cluster, first..first + STEP);
        assert_eq!(events.by_ref().filter(|event| event.contains(" added ")).take(STEP).count(), STEP);
    }
    let summary = events.last().unwrap();
    assert!(summary.contains(&format!(" done added={JOBS} completed={JOBS} failed=0 lost=0 ")), "{summary}");
    assert!(!cluster.show(3, "SCRIPTS").is_empty(), "replica 3 has run no script");
    cluster.network().heal();
    cluster.finish();
}

#[test]
#[ignore = "needs Node and npm, and builds the previous release"]
fn digests_stay_equal_under_bullmq_with_each_release_as_leader() {
    let _watchdog = watchdog("digests_stay_equal_under_bullmq_with_each_release_as_leader");
    // BullMQ connects to replica 1, which forwards its scripts to the other release.
    for (releases, workers) in [([Current, Current, Previous], "1"), ([Previous, Current, Current], "2")] {
        run_led_by_replica_3(releases, workers);
    }
}
