//! A deployment grows and shrinks while client libraries run, and Valkey's tools move its slots.

use super::cluster_clients::{ClusterClients, Settings, TAGS};
use crate::SMALL;
use skink_engine::key::slot::{Slot, SlotSet};
use skink_tests::cluster::{Addresses, REPLICAS, others, wait_until};
use skink_tests::server::run;
use skink_tests::shards::{cluster_info, map_entry, wait_for_cluster_info};
use skink_tests::{Cluster, Server, Watchdog, Wire, tools};
use std::collections::BTreeSet;

/// The keys that make a move last long enough to interrupt it, and the bytes of each.
const KEY_COUNT: usize = 1500;
const VALUE_LEN: usize = 16 << 10;

fn servers(addresses: Addresses) -> Vec<String> {
    REPLICAS.map(|replica| addresses.client(replica)).into()
}

fn write_keys(wire: &mut Wire, value_len: usize) {
    for number in 0..KEY_COUNT {
        let key = format!("key:{number}");
        assert_eq!(wire.insist(&[b"SET", key.as_bytes(), &vec![b'v'; value_len]]), b"+OK\r\n");
    }
}

/// Checks that these shards store only keys of their own slots, and all those of [`write_keys`].
fn assert_keys_divided(servers: &[&str]) {
    let mut written = BTreeSet::new();
    for server in servers {
        wait_for_cluster_info(server, "shard_state", "idle");
        let slots: SlotSet = cluster_info(server, "shard_slots").unwrap().parse().unwrap();
        let mut connection = redis::Client::open(format!("redis://{server}")).unwrap().get_connection().unwrap();
        // An idle shard hides no key.
        for key in redis::cmd("KEYS").arg("*").query::<Vec<String>>(&mut connection).unwrap() {
            assert!(slots.contains(Slot::of(key.as_bytes())), "{server} has {key}");
            assert!(!key.starts_with("key:") || written.insert(key));
        }
    }
    assert_eq!(written.len(), KEY_COUNT);
}

/// Runs `skink slots move`, and kills the leader of one shard as soon as that takes part.
fn move_through_a_kill(arguments: &[&str], seeds: &[String], victim: &mut Cluster) {
    let leader = victim.leader();
    let ended = std::thread::scope(|scope| {
        let mover = scope.spawn(|| run([&["slots", "move"], arguments, &["--connect", &seeds.join(",")]].concat()));
        while cluster_info(&victim.addresses().client(leader), "shard_state").as_deref() == Some("idle") {
            assert!(!mover.is_finished(), "{}", mover.join().unwrap().text);
        }
        victim.kill9(leader);
        mover.join().unwrap()
    });
    assert_eq!(ended.code, Some(0), "{}", ended.text);
    victim.leader_of(&others(leader));
    victim.restart(leader);
    REPLICAS.iter().for_each(|replica| victim.wait_for_info(*replica, "safe_to_stop", |is_safe| is_safe == "1"));
}

#[test]
#[ignore = "needs Python, pip, Node and npm"]
fn deployment_grows_and_shrinks_under_running_clients() {
    let _watchdog = Watchdog::minutes(10, "deployment_grows_and_shrinks_under_running_clients");
    let (first, second, map) = (Addresses::free(), Addresses::free(), tempfile::NamedTempFile::new().unwrap());
    let path = map.path().to_str().unwrap();
    std::fs::write(path, map_entry("a", &servers(first))).unwrap();
    let mut a = Cluster::start_at(first, &[SMALL, &["--redis-cluster"]].concat());
    write_keys(&mut a.wire(a.leader()), VALUE_LEN);
    let mut clients = ClusterClients::start(&servers(first), &TAGS, Settings::Tuned);

    std::fs::write(path, map_entry("a", &servers(first)) + &map_entry("b", &servers(second))).unwrap();
    let mut b = Cluster::start_at(second, &[SMALL, &["--shard", "b", "--shard-map", path]].concat());
    for replica in REPLICAS {
        a.wait_for_info(replica, "safe_to_stop", |is_safe| is_safe == "1");
        a.server_mut(replica).stop();
        a.server_mut(replica).add_options(&["--shard", "a", "--shard-map", path]);
        a.restart(replica);
    }
    clients.wait_for_progress("the rolling restart");

    move_through_a_kill(&["8192-16383", "--to", "b"], &servers(first), &mut a);
    clients.wait_for_progress("the first move");
    assert_keys_divided(&[&first.client(a.leader()), &second.client(b.leader())]);

    move_through_a_kill(&["--from", "a", "--to", "b"], &servers(first), &mut b);
    clients.wait_for_progress("the second move");
    assert_keys_divided(&[&first.client(a.leader()), &second.client(b.leader())]);

    std::fs::write(path, map_entry("b", &servers(second))).unwrap();
    a.kill9_all();
    clients.wait_for_progress("the removal");
    clients.stop_and_check(&second.client(1));
    b.finish();
}

#[test]
#[ignore = "needs valkey-cli"]
fn valkey_cli_rebalances_and_reshards() {
    let _watchdog = Watchdog::minutes(5, "valkey_cli_rebalances_and_reshards");
    let (addresses, map) = (Addresses::free(), tempfile::NamedTempFile::new().unwrap());
    let (path, [a, b, c]) = (map.path().to_str().unwrap(), REPLICAS.map(|number| addresses.client(number)));
    let shards = [("a", &a), ("b", &b), ("c", &c)];
    std::fs::write(path, String::from_iter(shards.map(|(name, server)| map_entry(name, std::slice::from_ref(server)))))
        .unwrap();
    let servers = shards
        .map(|(name, at)| Server::start(&[SMALL, &["--listen", at, "--shard", name, "--shard-map", path]].concat()));
    skink_tests::shards::assign(&a, "0-16383");
    write_keys(&mut servers[0].wire(), 10);
    let cli = |arguments: &[&str]| {
        let check = || tools::output("valkey-cli", &["--cluster", "check", &a], "");
        let text = || String::from_utf8(check().stdout).unwrap();
        wait_until("the check to pass", || check().status.success() && text().contains("in 3 primaries"), text);
        tools::run("valkey-cli", &[&["--cluster"], arguments, &["--cluster-use-atomic-slot-migration"]].concat(), "")
    };
    let count = |server| cluster_info(server, "shard_slots").unwrap().parse::<SlotSet>().unwrap().len();

    cli(&["rebalance", &a, "--cluster-use-empty-primaries"]);
    assert!([&a, &b, &c].iter().all(|server| count(server).abs_diff(16384 / 3) <= 1));
    let (before, id) =
        (count(&c), redis::cmd("CLUSTER").arg("MYID").query::<String>(&mut servers[2].connect()).unwrap());
    cli(&["reshard", &a, "--cluster-from", "all", "--cluster-to", &id, "--cluster-slots", "1000", "--cluster-yes"]);
    assert!(count(&c).abs_diff(before + 1000) <= 1);
    assert_keys_divided(&[&a, &b, &c]);
}
