//! Follows the guide to a split while client libraries run, and interrupts each step once.

use super::cluster_clients::{ClusterClients, Settings, TAGS};
use super::program::Program;
use super::{host_and_port, writer};
use crate::SMALL;
use crate::shards::split::{SplitFiles, assert_keys_divided, refusal, succeed, write_keys};
use skink_tests::cluster::{Addresses, REPLICAS, others};
use skink_tests::server::run;
use skink_tests::shards::map_entry;
use skink_tests::{Cluster, Server, Shards, Watchdog, binary};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

fn servers(addresses: Addresses) -> Vec<String> {
    REPLICAS.map(|replica| addresses.client(replica)).into()
}

/// Kills `skink` as soon as it has created something in `folder`, and returns whether it had succeeded by then.
fn interrupt(arguments: &[&str], folder: &str) -> bool {
    let mut process = Command::new(binary::skink()).args(arguments).stdout(Stdio::null()).spawn().unwrap();
    let has_begun = || Path::new(folder).read_dir().is_ok_and(|entries| entries.count() > 1);
    while !has_begun() && process.try_wait().unwrap().is_none() {
        std::thread::sleep(Duration::from_micros(200));
    }
    process.kill().unwrap();
    process.wait().unwrap().success()
}

#[test]
#[ignore = "needs Python, pip, Node and npm"]
fn running_clients_and_queues_follow_an_interrupted_split() {
    let _watchdog = Watchdog::minutes(10, "running_clients_and_queues_follow_an_interrupted_split");
    let mut shards = Shards::of_clusters(SMALL);
    let (old, old_servers) = (shards.low.addresses(), servers(shards.low.addresses()));
    write_keys(&[old.client(1), shards.high.addresses().client(1)]);
    // The clients know only the shard that will be replaced.
    let mut clients = ClusterClients::start(&old_servers, &TAGS, Settings::Defaults);
    let (host, port) = host_and_port(&old_servers[0]);
    let mut backlog = Program::start(writer::node("cluster_backlog.js").args([host, port.to_string()]).args(TAGS));
    assert_eq!(backlog.next().unwrap(), "half");

    let (first, second) = (Addresses::free(), Addresses::free());
    let entries = [
        map_entry("first", "0-4095", &servers(first)) + "from_split = true\n",
        map_entry("second", "4096-8191", &[second.client(1)]) + "from_split = true\n",
        map_entry("high", "8192-16383", &servers(shards.high.addresses())),
    ];
    let files = SplitFiles::new(old_servers.join(","), &entries);

    // The leader dies during the retirement.
    let leader = shards.low.leader();
    std::thread::scope(|scope| {
        scope.spawn(|| files.split("retire"));
        shards.low.kill9(leader);
    });
    shards.low.leader_of(&others(leader));
    succeed(files.split("retire"));
    shards.low.restart(leader);
    std::fs::copy(&files.map, shards.map()).unwrap();

    let backups = files.path("backups");
    let backup = ["backup", "--from", &files.old, "--to", &backups];
    interrupt(&backup, &backups);
    succeed(run(backup));
    let restore = |name: &str, data: &str| {
        let arguments = ["restore", &backups, "--data", data, "--shard", name, "--shard-map", &files.map];
        let arguments = [&arguments[..], &["--log-file-mb", "2"]].concat();
        if !interrupt(&arguments, data) {
            let again = run(&arguments);
            // The kill may have come between the last write and the exit.
            assert!(again.code == Some(0) || again.text.contains("not empty"), "{}", again.text);
        }
    };
    REPLICAS.iter().for_each(|replica| restore("first", &files.path(&format!("first-{replica}"))));
    restore("second", &files.path("second"));

    let options = |name| [SMALL, &["--shard", name, "--shard-map", &files.map]].concat();
    let data = |_: &Path, replica| files.path(&format!("first-{replica}")).into();
    let mut first_shard = Cluster::start_at_on(first, &options("first"), data);
    assert!(refusal(files.split("finish")).contains("shard second is not ready"));
    let listen = second.client(1);
    let second_shard =
        Server::on(files.path("second").as_ref(), &[options("second"), vec!["--listen", &listen]].concat());
    first_shard.kill9_all();
    first_shard.restart_all();
    first_shard.leader();

    // `skink split finish` dies just after the commit point, and so does the old cluster.
    let split = shards.low.info(shards.low.leader(), "shard_split").unwrap();
    assert_eq!(shards.low.wire(1).insist_on(&format!("SHARD REPLACE {split}")), "+OK\\r\\n");
    shards.low.kill9_all();
    shards.low.restart_all();
    shards.low.leader();
    assert!(refusal(files.split("cancel")).contains("replaced"));
    succeed(files.split("finish"));

    clients.wait_for_progress("the split");
    backlog.proceed();
    backlog.finish();
    clients.stop_and_check(&old.client(1));
    assert_keys_divided(&[&first.client(1), second_shard.address(), &shards.high.addresses().client(1)]);
}
