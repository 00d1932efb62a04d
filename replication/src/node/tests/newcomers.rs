//! Changes of the members while a replica has yet to get the state, or has just stopped saying anything.

use super::cluster::{Cluster, id};
use super::members::{add, cluster, remove};
use crate::node::message::PeerMessage;
use crate::recovery::RecoveryMode;
use crate::status::Condition;

/// Its sessions are still there, and the last that it said is that it serves.
#[test]
fn nobody_is_added_beside_one_that_hangs() {
    let (mut cluster, _) = cluster(3);
    cluster.until("all serve", |cluster| (1..=3).all(|number| cluster.serves(number)));
    cluster.run(30);
    cluster.loses = Some(|message| matches!(message, PeerMessage::Status(..)));
    let leader = cluster.leader().unwrap();
    cluster.run(1);
    cluster.advance_clock(leader, 600);
    cluster.run(1);
    let error = cluster.change(leader, add(4)).unwrap_err();
    assert!(error.contains("have the whole state"), "{error}");
    cluster.loses = None;
    assert_eq!(cluster.change(leader, add(4)), Ok(()));
}

/// Three of four are needed to elect somebody.
#[test]
fn who_has_its_vote_and_not_the_state_helps_to_elect_a_leader() {
    let mut cluster = Cluster::of(3, RecoveryMode::Classic);
    cluster.put(1, "before");
    assert_eq!(cluster.change(1, add(4)), Ok(()));
    cluster.loses = Some(|message| matches!(message, PeerMessage::Transfer(_)));
    cluster.start_empty(4, 1);
    cluster.until("it has its vote", |cluster| !cluster.node(4).protocol.is_silent());
    cluster.run(30);
    let leader = cluster.leader().unwrap();
    cluster.kill(leader);
    cluster.put(leader % 3 + 1, "after");
    assert!(cluster.node(4).lacks_start() && cluster.leader() != Some(4));
    cluster.loses = None;
    cluster.heal();
    cluster.check_equal(&[1, 2, 3, 4]);
}

/// Lets the first three give so many bytes in a tick.
fn give(cluster: &mut Cluster, bytes: usize) {
    for number in 1..=3 {
        let options = &mut cluster.node(number).options.handoff;
        (options.per_tick, options.part) = (bytes, bytes.min(1 << 10));
    }
}

#[test]
fn who_is_handed_the_state_asks_for_no_checkpoint_because_the_members_change() {
    let (mut cluster, mut keys) = cluster(3);
    keys.extend((0..300).map(|number| format!("more/{number}")));
    super::handoff::write(&mut cluster, &keys);
    assert_eq!(cluster.change(1, add(4)), Ok(()));
    give(&mut cluster, 1);
    cluster.start_empty(4, 1);
    cluster.until("it takes requests", |cluster| cluster.node(4).handoff().is_some() && cluster.node(4).is_ready());
    let error = cluster.change(4, add(5)).unwrap_err();
    assert!(error.contains("use another one"), "it would not hear of it in time: {error}");
    assert_eq!(cluster.change(1, add(5)), Ok(()));
    cluster.run(200);
    assert_eq!(cluster.node(4).transfer(), None);
    assert!(cluster.node(4).handoff().is_some_and(|report| !report.is_done));
    give(&mut cluster, 1 << 20);
    cluster.check_equal(&[1, 2, 3, 4]);
    assert_eq!(cluster.node(4).transfer(), None);
    cluster.is_there(4, &keys);
}

/// `skink replica add` waits until it is told that the new one serves.
#[test]
fn what_a_replica_said_before_its_removal_does_not_count_when_it_is_added_again() {
    let (mut cluster, _) = cluster(4);
    cluster.until("all serve", |cluster| (1..=4).all(|number| cluster.serves(number)));
    cluster.run(30);
    let leader = cluster.leader().unwrap();
    let gone = leader % 4 + 1;
    cluster.begin_change(leader, remove(gone));
    cluster.until("it is no member", |cluster| !cluster.node(leader).configuration().has_member(id(gone)));
    assert_eq!(cluster.node(leader).statuses.of(id(gone)).condition, Condition::Unreachable);
}
