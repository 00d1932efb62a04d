//! Network partitions between replicas, in one direction or both.

use crate::SMALL;
use crate::client::is_refused;
use crate::load::Load;
use skink_tests::cluster::{REPLICAS, others, wait_until};
use skink_tests::{Cluster, Watchdog, seed};
use std::time::Duration;

fn options() -> Vec<&'static str> {
    [SMALL, &["--request-timeout-ms", "1000"]].concat()
}

#[test]
fn isolated_leader_refuses_while_majority_continues() {
    let _watchdog = Watchdog::minutes(5, "isolated_leader_refuses_while_majority_continues");
    let cluster = Cluster::start_with_network(&options());
    for round in 0..2 {
        let leader = cluster.leader();
        let others = others(leader);
        assert_eq!(cluster.wire(leader).insist_on("SET k old"), "+OK\\r\\n");
        cluster.network().cut_off(leader);
        // The old leader may not have noticed yet, but must not answer from its local state.
        let first = cluster.wire(leader).say("GET k");
        assert!(is_refused(&first), "{first}");
        cluster.leader_of(&others);
        let mut writer = cluster.wire(others[0]);
        assert_eq!(writer.insist_on(&format!("SET k {round}")), "+OK\\r\\n");
        for _ in 0..5 {
            let read = cluster.wire(leader).say("GET k");
            assert!(is_refused(&read), "{read}");
            let write = cluster.wire(leader).say("INCR n");
            assert!(write.starts_with("-CLUSTERDOWN ") || write.starts_with("-UNCERTAIN "), "{write}");
        }
        assert_eq!(cluster.wire(others[1]).insist_on("GET k"), format!("$1\\r\\n{round}\\r\\n"));
        cluster.network().heal();
        // While the replica catches up, it may refuse reads but never returns a stale value.
        let read = || {
            let read = cluster.wire(leader).say("GET k");
            let is_right = read == format!("$1\\r\\n{round}\\r\\n");
            assert!(is_right || is_refused(&read), "{read}");
            is_right
        };
        wait_until("the replica to answer again", read, || cluster.server(leader).log());
    }
    cluster.finish();
}

#[test]
#[ignore = "slow: injects faults repeatedly under load"]
fn partitions_under_load_preserve_writes() {
    let test = "partitions_under_load_preserve_writes";
    let _watchdog = Watchdog::minutes(5, test);
    let cluster = Cluster::start_with_network(&options());
    let mut load = Load::new(&cluster, 3, seed(test));
    for ms in [300, 5000] {
        for is_leader in [true, false] {
            let lonely = if is_leader { cluster.leader() } else { cluster.follower() };
            load.during(|progress| {
                progress.wait_for(&REPLICAS, 50);
                cluster.network().cut_off(lonely);
                std::thread::sleep(Duration::from_millis(ms));
                progress.wait_for(&others(lonely), 50);
                cluster.network().heal();
                progress.wait_for(&REPLICAS, 50);
            });
            load.check(&cluster);
        }
    }
    cluster.finish();
}

#[test]
#[ignore = "slow: injects faults repeatedly under load"]
fn one_way_partitions_preserve_writes() {
    let test = "one_way_partitions_preserve_writes";
    let _watchdog = Watchdog::minutes(5, test);
    let cluster = Cluster::start_with_network(&options());
    let mut load = Load::new(&cluster, 3, seed(test));
    for is_heard in [true, false] {
        for is_leader in [true, false] {
            let lonely = if is_leader { cluster.leader() } else { cluster.follower() };
            load.during(|progress| {
                progress.wait_for(&REPLICAS, 50);
                for other in others(lonely) {
                    let (from, to) = if is_heard { (lonely, other) } else { (other, lonely) };
                    cluster.network().cut(from, to);
                }
                progress.wait_for(&others(lonely), 50);
                cluster.network().heal();
                progress.wait_for(&REPLICAS, 50);
            });
            load.check(&cluster);
        }
    }
    cluster.finish();
}

#[test]
#[ignore = "slow: injects faults repeatedly under load"]
fn partial_partition_keeps_cluster_available() {
    let test = "partial_partition_keeps_cluster_available";
    let _watchdog = Watchdog::minutes(5, test);
    let cluster = Cluster::start_with_network(&options());
    let mut load = Load::new(&cluster, 3, seed(test));
    for lasts in [false, true] {
        // The leader and one follower cannot reach each other, but both reach the third replica. Query the leader only
        // once, because it may change between queries.
        let leader = cluster.leader();
        let follower = leader % 3 + 1;
        let third = 6 - leader - follower;
        load.during(|progress| {
            progress.wait_for(&REPLICAS, 50);
            cluster.network().cut(leader, follower);
            cluster.network().cut(follower, leader);
            std::thread::sleep(Duration::from_millis(1500));
            progress.wait_for(&[third], 50);
            if lasts {
                // The third replica takes over once the session between the other two times out.
                progress.wait_for(&REPLICAS, 50);
            }
            cluster.network().heal();
            progress.wait_for(&REPLICAS, 50);
        });
        load.check(&cluster);
    }
    cluster.finish();
}

#[test]
#[ignore = "slow: injects faults repeatedly under load"]
fn repeated_connection_resets_preserve_writes() {
    let test = "repeated_connection_resets_preserve_writes";
    let _watchdog = Watchdog::minutes(5, test);
    let cluster = Cluster::start_with_network(&options());
    let mut load = Load::new(&cluster, 3, seed(test));
    load.during(|progress| {
        for ms in [50, 100, 200, 400, 800, 20, 20, 20] {
            cluster.network().break_all();
            std::thread::sleep(Duration::from_millis(ms));
        }
        progress.wait_for(&REPLICAS, 50);
    });
    load.check(&cluster);
    cluster.finish();
}

#[test]
#[ignore = "slow: takes several seconds"]
fn partitioned_replica_reports_recovery() {
    let _watchdog = Watchdog::minutes(5, "partitioned_replica_reports_recovery");
    let cluster = Cluster::start_with_network(SMALL);
    // Query the leader only once: in a new cluster, it may change a moment later.
    let leader = cluster.leader();
    let away = others(leader)[0];
    cluster.wait_for_info(away, "recovery_state", |state| state == "up to date");
    cluster.network().cut_off(away);
    let mut writer = cluster.wire(leader);
    (0..3000).for_each(|number| assert_eq!(writer.say(&format!("SET k{number} v")), "+OK\\r\\n"));
    // Otherwise the buffered messages would be delivered one by one, without a recovery.
    cluster.network().break_all();
    cluster.network().heal();
    cluster.wait_for_info(away, "recovery_old_batches", |old| old.parse().is_ok_and(|old: u64| old > 1000));
    cluster.wait_for_info(away, "recovery_state", |state| state == "up to date");
    cluster.finish();
}
