//! Client libraries in cluster mode, and Valkey's tools, on two shards that fail.

use super::cluster_clients::{ClusterClients, Settings, TAGS};
use super::program::Program;
use crate::SMALL;
use skink_tests::cluster::{REPLICAS, others, wait_until};
use skink_tests::{Cluster, Shards, Watchdog, tools};

fn seeds(shards: &Shards<Cluster>) -> Vec<String> {
    [&shards.low, &shards.high].iter().flat_map(|shard| REPLICAS.map(|it| shard.addresses().client(it))).collect()
}

#[test]
#[ignore = "needs Python, pip, Node and npm"]
fn libraries_survive_a_kill_and_a_partition_in_each_shard() {
    let _watchdog = Watchdog::minutes(10, "libraries_survive_a_kill_and_a_partition_in_each_shard");
    let mut shards = Shards::of_clusters(SMALL);
    let seeds = seeds(&shards);
    let mut clients = ClusterClients::start(&seeds, &TAGS, Settings::Defaults);
    let mut both = [&mut shards.low, &mut shards.high];

    // The clients still reach the old leaders.
    both.iter().for_each(|shard| shard.network().cut_off(shard.leader()));
    clients.wait_for_progress("the partitions");
    for shard in &both {
        shard.network().heal();
    }
    for shard in &both {
        REPLICAS.iter().for_each(|replica| shard.wait_for_info(*replica, "safe_to_stop", |is_safe| is_safe == "1"));
    }

    let leaders = both.each_ref().map(|shard| shard.leader());
    both.iter_mut().zip(leaders).for_each(|(shard, leader)| shard.kill9(leader));
    clients.wait_for_progress("the kills");
    clients.stop_and_check(&shards.low.addresses().client(others(leaders[0])[0]));
}

#[test]
#[ignore = "needs Python, pip, Node and npm"]
fn tuned_libraries_survive_a_hung_leader_and_start_during_an_outage() {
    let _watchdog = Watchdog::minutes(10, "tuned_libraries_survive_a_hung_leader_and_start_during_an_outage");
    let mut shards = Shards::of_clusters(SMALL);
    let seeds = seeds(&shards);
    let mut clients = ClusterClients::start(&seeds, &TAGS, Settings::Tuned);
    let leader = shards.low.leader();
    shards.low.server(leader).pause();
    clients.wait_for_progress("the hang");
    clients.stop_and_check(&shards.low.addresses().client(others(leader)[0]));

    shards.low.kill9_all();
    shards.high.wait_for_info(1, "shards_unreachable", |names| names == "low");
    ClusterClients::start(&seeds, &TAGS[2..], Settings::Tuned).stop_and_check(&shards.high.addresses().client(1));
}

#[test]
#[ignore = "needs Node and npm"]
fn bull_and_socket_io_survive_a_kill_in_each_shard() {
    let _watchdog = Watchdog::minutes(10, "bull_and_socket_io_survive_a_kill_in_each_shard");
    let mut shards = Shards::of_clusters(SMALL);
    let leaders = [shards.low.leader(), shards.high.leader()];
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/applications/cluster_pubsub.js");
    let mut program = Program::start(tools::node_with_redis_clients().arg(script).args(seeds(&shards)));
    let mut run_round = |number: u32| {
        program.proceed();
        assert_eq!(program.next(), Some(format!("round {number}")));
    };
    run_round(1);
    for ((shard, leader), number) in [&mut shards.low, &mut shards.high].into_iter().zip(leaders).zip(2..) {
        shard.kill9(leader);
        shard.leader_of(&others(leader));
        run_round(number);
    }
}

#[test]
#[ignore = "needs valkey-cli and valkey-benchmark"]
fn valkey_tools_check_and_load_the_shards() {
    let _watchdog = Watchdog::minutes(5, "valkey_tools_check_and_load_the_shards");
    let shards = Shards::of_clusters(SMALL);
    let (seed, host) = (shards.high.addresses().client(1), shards.high.addresses().host(1));
    let check = || tools::output("valkey-cli", &["--cluster", "check", &seed], "");
    let text = || String::from_utf8(check().stdout).unwrap();
    wait_until("the check to pass", || check().status.success() && text().matches("| 2 replicas").count() == 2, text);
    let load = ["-h", &host, "-p", "7379", "--cluster", "-q", "-n", "200", "-c", "4", "-t", "set,get,lpush,mset"];
    assert_eq!(tools::run("valkey-benchmark", &load, "").matches("requests per second").count(), 4);
    for shard in [&shards.low, &shards.high] {
        assert_ne!(shard.wire(1).insist_on("DBSIZE"), ":0\\r\\n");
    }
}
