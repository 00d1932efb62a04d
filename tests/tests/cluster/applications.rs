//! Applications in Python, Node and Rust that find the cluster through Sentinel, with the examples of
//! `docs/guide/clients.md` and with their libraries' default settings. The `cluster_` modules use Redis Cluster mode.

pub mod caches;
mod cluster_clients;
mod cluster_failover;
mod cluster_moves;
mod eviction;
#[path = "../../../docs/examples/connect.rs"]
mod example;
mod frameworks;
mod job_queues;
mod program;
mod sentinel_options;
pub mod writer;

use crate::SMALL;
use serde_json::{Value, json};
use skink_tests::cluster::{Addresses, REPLICAS, others, wait_until};
use skink_tests::{Certificates, Cluster, Server, Watchdog, guide};
use std::cell::RefCell;
use std::fs;
use writer::{Library, Settings, Writer};

const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/examples");
const PASSWORD: &str = "a-long-password-of-app";

fn host_and_port(address: &str) -> (String, u16) {
    let (host, port) = address.rsplit_once(':').unwrap();
    (host.to_owned(), port.parse().unwrap())
}

/// Returns the sentinels of `replicas` as the writers expect them.
fn sentinels(addresses: Addresses, replicas: &[usize]) -> Value {
    let nodes = replicas.iter().map(|replica| host_and_port(&addresses.sentinel(*replica)));
    nodes.map(|(host, port)| json!({ "host": host, "port": port })).collect()
}

/// Runs `library` with both kinds of settings and with the sentinel of `first` listed first, and calls `fail`, which
/// must take `victim` out of the cluster. Checks that the writers carry on, and that no acknowledged write is lost.
fn survive(cluster: &mut Cluster, library: Library, first: usize, victim: usize, fail: impl FnOnce(&mut Cluster)) {
    let site = json!({ "sentinels": sentinels(cluster.addresses(), &[vec![first], others(first)].concat()) });
    let mut writers = [Settings::Guide, Settings::Defaults].map(|settings| Writer::start(library, settings, &site));
    let mut survivor = cluster.wire(others(victim)[0]);
    writers.iter_mut().for_each(|writer| writer.wait_for_new_writes(&mut survivor));
    fail(cluster);
    // Connect again, because a slow election closes client connections.
    let mut survivor = cluster.wire(cluster.leader_of(&others(victim)));
    writers.iter_mut().for_each(|writer| writer.wait_for_new_writes(&mut survivor));
    writers.into_iter().for_each(|writer| writer.stop_and_check(&mut survivor));
}

/// Kills the leader and a follower, each both when its sentinel is listed first and when it is not.
fn survive_any_kill(library: Library) {
    let mut cluster = Cluster::start_with_sentinels(SMALL);
    for (is_leader, is_first) in [(true, true), (true, false), (false, true), (false, false)] {
        let victim = if is_leader { cluster.leader() } else { cluster.follower() };
        let first = if is_first { victim } else { others(victim)[0] };
        eprintln!("{library:?}: killing replica {victim}; leader: {is_leader}, first sentinel: {is_first}");
        survive(&mut cluster, library, first, victim, |cluster| cluster.kill9(victim));
        cluster.restart(victim);
        cluster.wait_for_info(victim, "replica_state", |state| state == "serving");
    }
    cluster.finish();
}

#[test]
#[ignore = "needs Python and pip"]
fn redis_py_survives_any_kill() {
    let _watchdog = Watchdog::minutes(10, "redis_py_survives_any_kill");
    survive_any_kill(Library::RedisPy);
}

#[test]
#[ignore = "needs Node and npm"]
fn ioredis_survives_any_kill() {
    let _watchdog = Watchdog::minutes(10, "ioredis_survives_any_kill");
    survive_any_kill(Library::Ioredis);
}

#[test]
#[ignore = "needs Node and npm"]
fn node_redis_survives_any_kill() {
    let _watchdog = Watchdog::minutes(10, "node_redis_survives_any_kill");
    survive_any_kill(Library::NodeRedis);
}

#[test]
#[ignore = "needs Python and pip"]
fn redis_py_leaves_a_replica_that_is_cut_off() {
    let _watchdog = Watchdog::minutes(10, "redis_py_leaves_a_replica_that_is_cut_off");
    let mut cluster = Cluster::start_with_sentinels_and_network(SMALL);
    // The writers still reach this replica, and ask its sentinel first.
    let leader = cluster.leader();
    survive(&mut cluster, Library::RedisPy, leader, leader, |cluster| cluster.network().cut_off(leader));
    cluster.network().heal();
    cluster.finish();
}

/// Starts a server with TLS, at which only the security guide's user `app` may log in.
fn secured_server(addresses: Addresses) -> (Server, Certificates) {
    let (client, sentinel) = (addresses.client(1), addresses.sentinel(1));
    let certificates = Certificates::for_hosts(&[&host_and_port(&client).0]);
    let (certificate, users) = (certificates.path("server.pem"), certificates.path("users.acl"));
    fs::write(&users, guide::user("app")).unwrap();
    let security = ["--tls-cert", &certificate, "--acl-file", &users];
    let server = Server::start(&[SMALL, &security, &["--listen", &client, "--sentinel-listen", &sentinel]].concat());
    (server, certificates)
}

#[test]
#[ignore = "needs Python, pip, Node and npm"]
fn examples_connect_with_a_user_and_tls() {
    let _watchdog = Watchdog::minutes(10, "examples_connect_with_a_user_and_tls");
    let addresses = Addresses::free();
    let (server, certificates) = secured_server(addresses);
    let mut wire = server.wire();
    assert_eq!(wire.say(&format!("AUTH app {PASSWORD}")), "+OK\\r\\n");
    let (sentinels, ca) = (sentinels(addresses, &[1]), certificates.path("ca.pem"));
    let site = json!({ "sentinels": sentinels, "username": "app", "password": PASSWORD, "ca": ca });
    let libraries = [Library::RedisPy, Library::Ioredis, Library::NodeRedis];
    for mut writer in libraries.map(|library| Writer::start(library, Settings::Guide, &site)) {
        writer.wait_for_new_writes(&mut wire);
        writer.stop_and_check(&mut wire);
    }
}

/// Returns a function that repeats a command through the Rust example until it gets the expected reply.
fn rust_example(addresses: Addresses, user: &str) -> impl Fn(redis::Cmd, &str) + use<> {
    let sentinels = REPLICAS.map(|replica| host_and_port(&addresses.sentinel(replica)));
    let sentinels = sentinels.map(|(host, port)| redis::ConnectionAddr::Tcp(host, port));
    let database = RefCell::new(example::Database::new(sentinels.into(), user, PASSWORD).unwrap());
    move |command, expected| {
        let reply = || database.borrow_mut().query::<String>(&command);
        wait_until(expected, || reply().is_ok_and(|reply| reply == expected), || format!("{:?}", reply()));
    }
}

#[test]
fn rust_example_logs_in() {
    let _watchdog = Watchdog::minutes(5, "rust_example_logs_in");
    let addresses = Addresses::free();
    let _server = secured_server(addresses);
    rust_example(addresses, "app")(redis::Cmd::set("app:key", "value"), "OK");
}

#[test]
fn rust_example_fails_over() {
    let _watchdog = Watchdog::minutes(5, "rust_example_fails_over");
    let mut cluster = Cluster::start_with_sentinels(SMALL);
    // Without a configured password, the default user accepts any.
    let expect = rust_example(cluster.addresses(), "default");
    expect(redis::Cmd::set("key", "value"), "OK");
    cluster.kill9(cluster.leader());
    expect(redis::Cmd::get("key"), "value");
}

#[test]
#[ignore = "needs Python and pip"]
fn lock_and_compare_and_set_examples_are_exclusive() {
    let _watchdog = Watchdog::minutes(10, "lock_and_compare_and_set_examples_are_exclusive");
    let cluster = Cluster::start_with_sentinels(SMALL);
    let sentinels = REPLICAS.map(|replica| cluster.addresses().sentinel(replica));
    assert!(writer::python("recipes.py").args(sentinels).status().unwrap().success());
}

#[test]
fn guide_shows_the_examples_that_run() {
    let guide = fs::read_to_string(format!("{EXAMPLES}/../guide/clients.md")).unwrap();
    let blocks = guide.split("```").skip(1).step_by(2).filter_map(|block| block.split_once('\n'));
    let mut shown: Vec<&str> = blocks.filter(|(language, _)| *language != "sh").map(|(_, code)| code).collect();
    let files = fs::read_dir(EXAMPLES).unwrap().map(|entry| entry.unwrap().path()).filter(|path| path.is_file());
    // "Getting started" shows this one.
    let files = files.filter(|path| !path.ends_with("job-queue.js"));
    let mut examples: Vec<String> = files.map(|path| fs::read_to_string(path).unwrap()).collect();
    shown.sort_unstable();
    examples.sort_unstable();
    assert_eq!(shown, examples, "the guide's code blocks are the files in docs/examples");
    let read = |path| fs::read_to_string(format!("{EXAMPLES}/{path}")).unwrap();
    assert!(read("../guide/getting-started.md").contains(&read("job-queue.js")));
    for entry in fs::read_dir(format!("{EXAMPLES}/failover")).unwrap() {
        let settings = fs::read_to_string(entry.unwrap().path()).unwrap();
        assert!(read("../guide/job-queues.md").contains(&settings), "{settings}");
    }
}
