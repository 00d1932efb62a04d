//! What an admin asks for while one replica of three executes nothing, as its disk is full.

use super::cluster::{Answer, Cluster, id};
use super::members::{add, cluster, remove};
use crate::paxos::MembershipChange;
use crate::recovery::RecoveryMode;
use skink_engine::command::Command;

/// The leader, and the one whose execution waits for room.
fn with_one_full() -> (Cluster, u8, u8) {
    let (mut cluster, _) = cluster(3);
    let leader = cluster.leader().unwrap();
    let full = leader % 3 + 1;
    cluster.leave_free(full, 0);
    for number in 0..500 {
        if !cluster.node(full).is_full() {
            // It takes little of the log.
            let entries = (0..50).map(|key| (format!("{number}/{key}").into(), vec![0; 1000].into())).collect();
            cluster.execute(leader, Command::PutMany { entries, only_if_none_exists: false });
            cluster.run(1);
        }
    }
    assert!(cluster.node(full).is_full() && !cluster.node(full).is_stalled());
    cluster.run(30);
    (cluster, leader, full)
}

/// Three of four would be needed, of which the new one has no vote, and the full one does not get to the change.
#[test]
fn nobody_is_added_where_that_would_stop_all() {
    let (mut cluster, leader, full) = with_one_full();
    let error = cluster.change(leader, add(4)).unwrap_err();
    assert!(error.contains("have the whole state"), "{error}");
    cluster.put(leader, "after");
    cluster.leave_free(full, 1 << 30);
    cluster.check_equal(&[1, 2, 3]);
    assert_eq!(cluster.change(leader, add(4)), Ok(()));
}

#[test]
fn who_asks_for_a_checkpoint_there_hears_of_the_disk() {
    let (mut cluster, _, full) = with_one_full();
    let answer = Answer::default();
    let told = answer.clone();
    cluster.node(full).checkpoint(Box::new(move |result| *told.lock() = Some(result)));
    cluster.until("it is answered", |_| answer.lock().is_some());
    let error = answer.lock().take().unwrap().unwrap_err();
    assert!(error.contains("disk is full"), "{error}");
}

#[test]
fn who_knows_of_later_members_does_not_judge_a_change_by_its_own() {
    let (mut cluster, _) = cluster(3);
    cluster.node(2).heard_of(id(1), 2);
    let error = cluster.change(2, remove(4)).unwrap_err();
    assert!(error.contains("use another one"), "{error}");
}

#[test]
fn of_two_additions_of_one_replica_only_that_with_its_address_is_made() {
    let (mut cluster, _) = cluster(3);
    cluster.run(30);
    let leader = cluster.leader().unwrap();
    let first = cluster.begin_change(leader, add(4));
    let other = MembershipChange::Add { replica: id(4), address: "elsewhere:1".into() };
    // Its question reaches the leader when that has gone over.
    let late = leader % 3 + 1;
    for number in [leader, late, 6 - leader - late].repeat(20) {
        if first.lock().is_none() {
            cluster.cycle(id(number));
        }
    }
    let error = cluster.change(late, other).unwrap_err();
    assert!(error.contains("127.0.0.1:4"), "{error}");
}

/// It counts its start in the catalog, which is a new file each time.
#[test]
fn who_comes_with_an_empty_disk_that_gets_full_takes_requests_when_there_is_room() {
    for mode in [RecoveryMode::Handoff, RecoveryMode::Classic] {
        let mut cluster = Cluster::of(3, mode);
        cluster.put(1, "before");
        cluster.start_empty(3, 1);
        cluster.leave_free(3, 0);
        cluster.run(100);
        assert!(cluster.node(3).refusal().is_some());
        cluster.leave_free(3, 1 << 30);
        cluster.check_equal(&[1, 2, 3]);
        cluster.put(3, "after");
    }
}

/// The full one votes, so that two of three go on. It would not get to the change, and be needed behind it.
#[test]
fn nobody_is_removed_where_that_would_stop_all() {
    let (mut cluster, leader, full) = with_one_full();
    let dead = 6 - leader - full;
    cluster.kill(dead);
    cluster.run(5);
    let error = cluster.change(leader, remove(dead)).unwrap_err();
    assert!(error.contains("have the whole state"), "{error}");
    cluster.put(leader, "after");
    cluster.leave_free(full, 1 << 30);
    cluster.check_equal(&[leader, full]);
    assert_eq!(cluster.change(leader, remove(dead)), Ok(()));
}
