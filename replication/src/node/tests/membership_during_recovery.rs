//! Membership changes while a replica is still receiving the state, or has just gone silent.

use super::cluster::{Cluster, id};
use super::members::{add, cluster, remove};
use crate::cluster::status::Condition;
use crate::node::message::PeerMessage;
use crate::recovery::RecoveryMode;

/// The hung replica's sessions are still open, and its last status says that it is serving.
#[test]
fn addition_is_refused_while_member_hangs() {
    let (mut cluster, _) = cluster(3);
    cluster.until("all serve", |cluster| (1..=3).all(|number| cluster.serves(number)));
    cluster.run(30);
    cluster.loses = Some(|message| matches!(message, PeerMessage::Status(..)));
    let leader = cluster.leader().unwrap();
    cluster.run(1);
    (1..=3).for_each(|number| cluster.advance_clock(number, 600));
    cluster.run(1);
    let error = cluster.change(leader, add(4)).unwrap_err();
    assert!(error.contains("have the whole state"), "{error}");
    cluster.loses = None;
    assert_eq!(cluster.change(leader, add(4)), Ok(()));
}

/// An election needs three of the four members.
#[test]
fn new_member_votes_before_it_has_state() {
    let mut cluster = Cluster::of(3, RecoveryMode::Classic);
    cluster.put(1, "before");
    assert_eq!(cluster.change(1, add(4)), Ok(()));
    cluster.loses = Some(|message| matches!(message, PeerMessage::Transfer(_)));
    cluster.start_empty(4, 1);
    cluster.until("it has its vote", |cluster| !cluster.node(4).core.ordering.paxos.is_silent());
    cluster.run(30);
    let leader = cluster.leader().unwrap();
    cluster.kill(leader);
    cluster.put(leader % 3 + 1, "after");
    assert!(cluster.node(4).core.lacks_initial_state() && cluster.leader() != Some(4));
    cluster.loses = None;
    cluster.heal();
    cluster.check_equal(&[1, 2, 3, 4]);
}

/// Limits the first three replicas to donating `bytes` per tick.
fn give(cluster: &mut Cluster, bytes: usize) {
    for number in 1..=3 {
        let options = &mut cluster.node(number).core.cx.options.handoff;
        (options.per_tick, options.part) = (bytes, bytes.min(1 << 10));
    }
}

#[test]
fn membership_change_during_handoff_needs_no_checkpoint() {
    let (mut cluster, mut keys) = cluster(3);
    keys.extend((0..300).map(|number| format!("more/{number}")));
    super::handoff::write(&mut cluster, &keys);
    assert_eq!(cluster.change(1, add(4)), Ok(()));
    give(&mut cluster, 1);
    cluster.start_empty(4, 1);
    cluster.until("it takes requests", |cluster| cluster.node(4).handoff().is_some() && cluster.node(4).is_serving());
    let error = cluster.change(4, add(5)).unwrap_err();
    assert!(error.contains("use another replica"), "it would not hear of it in time: {error}");
    assert_eq!(cluster.change(1, add(5)), Ok(()));
    cluster.run(200);
    assert_eq!(cluster.node(4).transfer(), None);
    assert!(cluster.node(4).handoff().is_some_and(|report| !report.is_done));
    give(&mut cluster, 1 << 20);
    cluster.check_equal(&[1, 2, 3, 4]);
    assert_eq!(cluster.node(4).transfer(), None);
    cluster.is_there(4, &keys);
}

/// The restart resumes the hand-off at a cut from before the change, which every donor refuses. The WAL is already in
/// the new configuration, so no peer appears to be ahead.
#[test]
fn handoff_resumed_across_change_ends_with_checkpoint() {
    let mut cluster = Cluster::of(4, RecoveryMode::Handoff);
    cluster.put(1, "before");
    cluster.check_equal(&[1, 2, 3, 4]);
    cluster.kill(4);
    let keys = super::handoff::busy(500);
    super::handoff::write(&mut cluster, &keys);
    cluster.check_equal(&[1, 2, 3]);
    cluster.run(30);
    cluster.slow_down();
    cluster.heal();
    cluster.until("it is handed over", |cluster| cluster.node(4).handoff().is_some_and(|it| it.is_done));
    assert_eq!(cluster.change(1, remove(3)), Ok(()));
    cluster.put(4, "after");
    cluster.kill(4);
    cluster.speed_up();
    cluster.start(4);
    cluster.check_equal(&[1, 2, 4]);
    assert!(cluster.node(4).transfer().is_some_and(|it| it.installation.is_some()));
    cluster.is_there(4, &keys);
}

/// `skink replica add` waits until the new replica is reported as serving.
#[test]
fn status_before_removal_is_discarded() {
    let (mut cluster, _) = cluster(4);
    cluster.until("all serve", |cluster| (1..=4).all(|number| cluster.serves(number)));
    cluster.run(30);
    let leader = cluster.leader().unwrap();
    let gone = leader % 4 + 1;
    cluster.begin_change(leader, remove(gone));
    cluster.until("it is no member", |cluster| !cluster.node(leader).configuration().has_member(id(gone)));
    assert_eq!(cluster.node(leader).core.cx.peers.statuses.of(id(gone)).condition, Condition::Unreachable);
}
