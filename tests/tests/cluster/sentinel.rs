//! Failover of Sentinel clients when a replica is killed, hangs or is cut off.

use crate::SMALL;
use redis::sentinel::{SentinelClient, SentinelServerType};
use skink_tests::cluster::{PATIENCE, REPLICAS, others, wait_until};
use skink_tests::wire::{pipeline, request};
use skink_tests::{Certificates, Cluster, Watchdog, Wire};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

fn sentinel(cluster: &Cluster, replica: usize) -> Wire {
    Wire::connect(&cluster.addresses().sentinel(replica))
}

/// Waits until the sentinels of `replicas` name the leader among them, and returns it.
fn master_of(cluster: &Cluster, replicas: &[usize]) -> usize {
    let named =
        |replica: &usize| sentinel(cluster, *replica).call(&[b"SENTINEL", b"get-master-addr-by-name", b"skink"]);
    let all_name_leader = || {
        let address = cluster.addresses().client(cluster.leader_of(replicas));
        let expected = request(&address.split(':').map(str::as_bytes).collect::<Vec<_>>());
        replicas.iter().all(|replica| named(replica) == expected)
    };
    wait_until("all sentinels to name the leader", all_name_leader, || named(&replicas[0]).escape_ascii().to_string());
    cluster.leader_of(replicas)
}

/// Returns the flags of the other sentinels, by address.
fn other_sentinels(cluster: &Cluster, replica: usize) -> BTreeMap<String, String> {
    let client = redis::Client::open(format!("redis://{}", cluster.addresses().sentinel(replica))).unwrap();
    let all: Vec<BTreeMap<String, String>> =
        redis::cmd("SENTINEL").arg(&["sentinels", "skink"]).query(&mut client.get_connection().unwrap()).unwrap();
    all.iter().map(|it| (format!("{}:{}", it["ip"], it["port"]), it["flags"].clone())).collect()
}

/// Increments a counter through the `redis` crate, which asks the sentinels for each new connection.
struct Counter {
    client: SentinelClient,
    connection: Option<redis::Connection>,
    /// The last acknowledged value.
    value: u64,
    /// Increments since then whose outcome is unknown.
    uncertain: u64,
}

impl Counter {
    fn new(cluster: &Cluster, sentinels: &[usize]) -> Counter {
        let urls = sentinels.iter().map(|replica| format!("redis://{}", cluster.addresses().sentinel(*replica)));
        let client = SentinelClient::build(urls.collect(), "skink".to_string(), None, SentinelServerType::Master);
        Counter { client: client.unwrap(), connection: None, value: 0, uncertain: 0 }
    }

    /// Gets `count` increments acknowledged, and checks that none is lost or executed after being refused.
    fn add(&mut self, count: u64) {
        let (began, mut acknowledged) = (Instant::now(), 0);
        while acknowledged < count {
            assert!(began.elapsed() < PATIENCE, "writes do not resume");
            let Some(connection) = &mut self.connection else {
                self.connection = self.client.get_connection().ok();
                continue;
            };
            match redis::cmd("INCR").arg("n").query::<u64>(connection) {
                Ok(value) => {
                    let possible = self.value + 1..=self.value + 1 + self.uncertain;
                    assert!(possible.contains(&value), "{value} is not in {possible:?}");
                    self.uncertain = possible.end() - value;
                    (self.value, acknowledged) = (value, acknowledged + 1);
                }
                Err(error) => {
                    self.uncertain += u64::from(!matches!(error.code(), Some("CLUSTERDOWN" | "TRYAGAIN")));
                    // Like redis-py, keep the connection unless it is broken.
                    self.connection.take_if(|_| error.code().is_none());
                    std::thread::sleep(Duration::from_millis(5));
                }
            }
        }
    }
}

#[test]
fn client_carries_on_while_any_replica_stays_down() {
    let _watchdog = Watchdog::minutes(5, "client_carries_on_while_any_replica_stays_down");
    let mut cluster = Cluster::start_with_sentinels(SMALL);
    let mut counter = Counter::new(&cluster, &REPLICAS);
    let leader = master_of(&cluster, &REPLICAS);
    for victim in [leader].into_iter().chain(others(leader)) {
        let witness = others(victim)[0];
        wait_until("both other sentinels", || other_sentinels(&cluster, witness).len() == 2, String::new);
        counter.add(20);
        std::thread::scope(|scope| {
            scope.spawn(|| counter.add(100));
            cluster.kill9(victim);
        });
        counter.add(20);
        master_of(&cluster, &others(victim));
        let flags = || other_sentinels(&cluster, witness)[&cluster.addresses().sentinel(victim)].clone();
        wait_until("the sentinel to be flagged", || flags() == "s_down,sentinel,disconnected", flags);
        cluster.restart(victim);
        master_of(&cluster, &REPLICAS);
    }
    cluster.finish();
}

#[test]
fn switch_is_published_when_the_leader_hangs() {
    let _watchdog = Watchdog::minutes(5, "switch_is_published_when_the_leader_hangs");
    let cluster = Cluster::start_with_sentinels(SMALL);
    let old = master_of(&cluster, &REPLICAS);
    let [mut by_channel, mut by_pattern] = [0, 1].map(|at| sentinel(&cluster, others(old)[at]));
    by_channel.say("SUBSCRIBE +switch-master");
    by_pattern.say("HELLO 3");
    by_pattern.say("PSUBSCRIBE +s[l]*");
    cluster.wire(old).insist_on("SET k v");
    cluster.server(old).pause();
    let message = String::from_utf8(by_channel.reply()).unwrap();
    let address = |replica| cluster.addresses().client(replica).replace(':', " ");
    let is_switch_to = |new: &usize| {
        let text = format!("skink {} {}", address(old), address(*new));
        message.as_bytes() == request(&[b"message", b"+switch-master", text.as_bytes()])
    };
    assert!(others(old).iter().any(is_switch_to), "{message}");
    let push = String::from_utf8(by_pattern.reply()).unwrap();
    assert!(push.starts_with(">4\r\n$8\r\npmessage\r\n$6\r\n+s[l]*\r\n$6\r\n+slave\r\n"), "{push}");
    cluster.server(old).resume();
    master_of(&cluster, &REPLICAS);
}

#[test]
#[ignore = "slow: takes several seconds"]
fn cut_off_leader_names_no_master_and_sends_clients_elsewhere() {
    let _watchdog = Watchdog::minutes(5, "cut_off_leader_names_no_master_and_sends_clients_elsewhere");
    // Requests in flight are answered when the quorum is lost, not by this timeout.
    let cluster = Cluster::start_with_sentinels_and_network(&[SMALL, &["--request-timeout-ms", "600000"]].concat());
    let old = master_of(&cluster, &REPLICAS);
    let mut counter = Counter::new(&cluster, &[vec![old], others(old)].concat());
    counter.add(10);
    let [mut idle, mut writer, mut stale] = [(); 3].map(|()| cluster.wire(old));
    assert_eq!(idle.insist_on("SET k v"), "+OK\\r\\n");
    stale.say("CLIENT STALE-READS ON");
    let mut subscriber = sentinel(&cluster, old);
    subscriber.say("SUBSCRIBE +sdown");

    cluster.network().cut_off(old);
    // The second write waits for the range read, which waits for the first write.
    writer.send(&pipeline(&["SET a 1", "DBSIZE", "SET b 1"]));
    counter.add(10);
    let replies = String::from_utf8(writer.rest()).unwrap();
    let codes: Vec<_> = replies.lines().filter_map(|line| line.split(' ').next()).collect();
    assert_eq!(codes, ["-UNCERTAIN", "-CLUSTERDOWN", "-CLUSTERDOWN"], "{replies}");
    assert_eq!(idle.rest(), b"");
    assert_eq!(stale.say("GET k"), "$1\\r\\nv\\r\\n");
    assert!(subscriber.reply().starts_with(b"*3\r\n$7\r\nmessage\r\n$6\r\n+sdown\r\n"));

    let mut client = sentinel(&cluster, old);
    assert_eq!(client.say("SENTINEL get-master-addr-by-name skink"), "*-1\\r\\n");
    assert_eq!(client.say("SENTINEL masters"), "*0\\r\\n");
    assert!(client.say("SENTINEL master skink").starts_with("-NOQUORUM "));
    assert!(client.say("SENTINEL ckquorum skink").starts_with("-NOQUORUM "));
    let mut admin = cluster.wire(old);
    assert!(admin.say("INFO replication").contains("replica_state:no majority"));
    assert!(admin.call(&[b"STATEMENT", b"SHOW REPLICAS"]).starts_with(b"*4\r\n"));
    assert!(admin.say("SET b 1").starts_with("-CLUSTERDOWN "));
    assert_eq!(admin.rest(), b"");
    let mut watcher = cluster.wire(old);
    assert!(watcher.say("WATCH k").starts_with("-CLUSTERDOWN "));
    assert_eq!(watcher.rest(), b"");

    cluster.network().heal();
    master_of(&cluster, &REPLICAS);
    assert_eq!(cluster.wire(old).insist_on("EXISTS b"), ":0\\r\\n");
    counter.add(10);
    cluster.finish();
}

#[test]
fn settings_that_break_failover_are_reported_at_start() {
    let _watchdog = Watchdog::minutes(5, "settings_that_break_failover_are_reported_at_start");
    let certificate = Certificates::create();
    let port = ["--sentinel-listen", "127.0.0.1:0"];
    let odd = ["--sentinel-name", "odd", "--advertise", "db.example:1", "--tls-cert", &certificate.path("server.pem")];
    let cluster = Cluster::start_each([&[SMALL, &port].concat(), &[SMALL, &port, &odd].concat(), SMALL]);
    let log = |replica| cluster.server(replica).log();
    for (replica, warning) in [
        (1, "replica 2: give both the same --sentinel-name"),
        (1, "replica 2: set --tls-cert on both"),
        (1, "replica 2: give each its own reachable address with --listen"),
        (1, "replica 3: set --sentinel-listen on both"),
        (2, "certificate is not valid for db.example"),
        (3, "replica 1: set --sentinel-listen on both"),
    ] {
        wait_until(warning, || log(replica).contains(warning), || log(replica));
    }
    assert_eq!(log(1).matches("unable to fail over").count(), 4, "{}", log(1));
    assert_eq!(log(2).matches("is not valid for").count(), 1, "{}", log(2));
}
