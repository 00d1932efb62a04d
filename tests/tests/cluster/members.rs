//! Membership changes with real processes under load: no acknowledged write is lost, and all states stay equal.

mod cluster;
mod load;
mod refusals;

use cluster::Cluster;
use load::Load;
use skink_tests::Watchdog;
use std::time::Duration;

#[test]
#[ignore = "slow: changes the membership repeatedly under load"]
fn membership_changes_under_load_preserve_writes() {
    let _watchdog = Watchdog::minutes(8, "membership_changes_under_load_preserve_writes");
    let mut cluster = Cluster::start(3);
    let load = Load::start(cluster.clients());
    load.goes_on();
    let waiting = cluster.launch_before(4);
    cluster.command(2, &["add", "4", "--no-wait"]);
    cluster.take_in(4, waiting);
    cluster.until("replica 4 serves", |cluster| cluster.state(1, 4) == "serving");
    load.goes_on();
    let waiting = cluster.launch_before(5);
    let told = cluster.command(3, &["add", "5"]);
    assert!(told.contains("replica 5 is serving"), "{told}");
    cluster.take_in(5, waiting);
    load.goes_on();
    // Each replica restarts from a disk whose log spans two stop signs.
    for replica in [3, 4] {
        cluster.kill9(replica);
        load.goes_on();
        cluster.restart(replica);
        cluster.until("it serves again", |cluster| cluster.state(1, replica) == "serving");
    }
    let refused = cluster.refused(1, &["add", "5"]);
    assert!(refused.contains("replica 5 is already a member"), "{refused}");
    cluster.command(1, &["remove", "4"]);
    load.goes_on();
    cluster.command(2, &["remove", "5"]);
    load.goes_on();
    // Ask replica 2: it handled the removal of replica 5, which may have been the leader. The others may lag briefly.
    let leader = cluster.leader(2);
    let others: Vec<usize> = (1..=3).filter(|replica| *replica != leader).collect();
    // Both remaining replicas must have their whole state on disk, including anything received by hand-off.
    for other in &others {
        cluster.until("a checkpoint is taken", |cluster| {
            !cluster.server(*other).wire().say("CHECKPOINT").starts_with('-')
        });
    }
    // The leader removes itself.
    cluster.command(leader, &["remove", &leader.to_string()]);
    load.goes_on();
    for gone in [4, 5, leader] {
        let answer = cluster.server(gone).wire().say("SET k v");
        assert!(answer.contains("was removed from the cluster"), "{gone}: {answer}");
        let mut stale = cluster.server(gone).wire();
        assert_eq!(stale.say("CLIENT STALE-READS ON"), "+OK\\r\\n");
        assert!(stale.say("GET k").contains("was removed from the cluster"), "a removed replica's state is frozen");
        cluster.until("all peers are unreachable", |cluster| {
            others.iter().all(|it| cluster.state(gone, *it) == "unreachable")
        });
        let refused = cluster.refused(gone, &["replace", &others[0].to_string()]);
        assert!(refused.contains("was removed from the cluster: connect to another one"), "{gone}: {refused}");
    }
    let refused = cluster.refused(others[0], &["add", "4"]);
    assert!(refused.contains("data from an earlier membership"), "{refused}");
    std::thread::sleep(Duration::from_millis(500));
    let acknowledged = load.stop();
    eprintln!("{} writes were acknowledged", acknowledged.len());
    cluster.assert_states_equal(&others);
    for replica in &others {
        for keys in acknowledged.chunks(500) {
            cluster.assert_there(*replica, keys);
        }
    }
    cluster.stop(&others);
}

/// Kills replica 3 of a four-replica cluster, then adds the replicas in `come` and removes those in `go`.
fn with_one_left_behind(come: &[usize], go: &[usize]) -> Cluster {
    let mut cluster = Cluster::start(3);
    assert_eq!(cluster.server(3).wire().say("SET before before"), "+OK\\r\\n");
    let waiting = cluster.launch_before(4);
    cluster.command(1, &["add", "4"]);
    cluster.take_in(4, waiting);
    cluster.kill9(3);
    for new in come {
        let waiting = cluster.launch_before(*new);
        cluster.command(1, &["add", &new.to_string()]);
        cluster.take_in(*new, waiting);
    }
    for gone in go {
        cluster.command(5, &["remove", &gone.to_string()]);
        cluster.kill9(*gone);
    }
    assert_eq!(cluster.server(5).wire().say("SET meanwhile meanwhile"), "+OK\\r\\n");
    cluster
}

/// Every peer that the replica knows is gone, and the current members do not need it for a quorum.
#[test]
#[ignore = "slow: takes several seconds"]
fn returning_replica_learns_new_membership() {
    let _watchdog = Watchdog::minutes(5, "returning_replica_learns_new_membership");
    let mut cluster = with_one_left_behind(&[5, 6], &[1, 2, 4]);
    // Right after a change, the members may contact their peers anyway, so wait for that to end.
    cluster.until("both serve", |cluster| [5, 6].iter().all(|it| cluster.state(*it, *it) == "serving"));
    std::thread::sleep(Duration::from_millis(1500));
    cluster.restart(3);
    cluster.until("it serves", |cluster| cluster.state(5, 3) == "serving");
    cluster.assert_there(3, &["before", "meanwhile"].map(String::from));
    cluster.stop(&[3, 5, 6]);
}

/// The replica is needed for a quorum, and has never heard of the only member that has the state.
#[test]
#[ignore = "slow: takes several seconds"]
fn returning_replica_recovers_from_new_member() {
    let _watchdog = Watchdog::minutes(5, "returning_replica_recovers_from_new_member");
    let mut cluster = with_one_left_behind(&[5], &[1, 2]);
    cluster.kill9(4);
    cluster.restart(3);
    cluster.until("two are a majority", |cluster| cluster.server(3).wire().say("SET after after") == "+OK\\r\\n");
    cluster.restart(4);
    cluster.until("all serve", |cluster| (3..=5).all(|replica| cluster.state(5, replica) == "serving"));
    let keys = ["before", "meanwhile", "after"].map(String::from);
    (3..=5).for_each(|replica| cluster.assert_there(replica, &keys));
    cluster.assert_states_equal(&[3, 4, 5]);
    cluster.stop(&[3, 4, 5]);
}

#[test]
#[ignore = "slow: takes several seconds"]
fn replace_waits_only_for_lost_replica() {
    let _watchdog = Watchdog::minutes(5, "replace_waits_only_for_lost_replica");
    let mut cluster = Cluster::start(3);
    let keys: Vec<String> = (0..100).map(|number| format!("key/{number}")).collect();
    let mut wire = cluster.server(2).wire();
    keys.iter().for_each(|key| assert_eq!(wire.say(&format!("SET {key} {key}")), "+OK\\r\\n"));
    let lost = cluster.leader(1) % 3 + 1;
    let asked = lost % 3 + 1;
    cluster.until("all serve", |cluster| (1..=3).all(|replica| cluster.state(asked, replica) == "serving"));
    for replica in [lost, asked] {
        let told = cluster.command(asked, &["replace", &replica.to_string()]);
        assert!(told.contains(&format!("replica {replica} is serving: it needs no replacement")), "{told}");
    }
    let refused = cluster.refused(asked, &["replace", "4"]);
    assert!(refused.contains("replica 4 is not a member: add it with `skink replica add 4=HOST:PORT`"), "{refused}");
    let load = Load::start(cluster.clients());
    load.goes_on();
    cluster.kill9(lost);
    std::fs::remove_dir_all(cluster.server(lost).data()).unwrap();
    cluster.until("it is away", |cluster| cluster.state(asked, lost) == "unreachable");
    let told = cluster.replace(asked, lost, |cluster| cluster.restart(lost));
    assert!(
        told.contains(&format!("replica {lost} is unreachable; start it with an empty data directory: skink serve")),
        "{told}"
    );
    assert!(told.contains(&format!("\nreplica {lost} is serving as ")), "{told}");
    load.goes_on();
    [keys, load.stop()].concat().chunks(500).for_each(|keys| cluster.assert_there(lost, keys));
    assert_eq!(cluster.server(lost).wire().say("SET after it"), "+OK\\r\\n");
    cluster.assert_states_equal(&[1, 2, 3]);
    cluster.stop(&[1, 2, 3]);
}
