//! Which Decides wait for another message, and that no client waits with them.

use super::cluster::{Cluster, id};
use super::cycle::{at_rest, vote};
use crate::paxos::MembershipChange;

/// All that happens without a tick.
fn settle(cluster: &mut Cluster, leader: u8) {
    (0..10).for_each(|_| vote(cluster, leader));
}

/// A cluster whose leader has answered a write, that leader, and a follower that does not know of the decision.
fn untold() -> (Cluster, u8, u8) {
    let (mut cluster, leader) = at_rest();
    let follower = leader % 3 + 1;
    let answer = cluster.write(leader, "key");
    settle(&mut cluster, leader);
    assert!(matches!(*answer.lock(), Some(Ok(_))));
    assert_eq!(cluster.node(follower).protocol.decided().next(), cluster.node(leader).executed());
    (cluster, leader, follower)
}

#[test]
fn a_decision_comes_with_the_next_batch_or_tick_or_at_a_stop() {
    let reasons: [fn(&mut Cluster, u8); 3] = [
        |cluster, leader| drop(cluster.write(leader, "next")),
        |cluster, leader| cluster.node(leader).tick().unwrap(),
        |cluster, leader| cluster.node(leader).shut_down(),
    ];
    for reason in reasons {
        let (mut cluster, leader, follower) = untold();
        let decided = cluster.node(leader).executed();
        reason(&mut cluster, leader);
        vote(&mut cluster, leader);
        assert_eq!(cluster.node(follower).executed(), decided);
    }
}

#[test]
fn a_write_at_a_follower_waits_for_no_tick() {
    let (mut cluster, leader, follower) = untold();
    let answers = [follower, leader, follower, leader].map(|number| {
        let answer = cluster.write(number, "key");
        vote(&mut cluster, leader);
        answer
    });
    settle(&mut cluster, leader);
    assert!(answers.iter().all(|answer| matches!(*answer.lock(), Some(Ok(_)))));
    let last = cluster.write(follower, "key");
    settle(&mut cluster, leader);
    assert!(matches!(*last.lock(), Some(Ok(_))));
}

#[test]
fn a_read_at_a_follower_waits_for_no_tick() {
    let (mut cluster, leader, follower) = untold();
    let touches = cluster.touches("key");
    let told = cluster.ask(follower, vec![touches]);
    settle(&mut cluster, leader);
    assert!(told.lock().last().is_some_and(|(_, may_read)| *may_read));
    assert_eq!(cluster.node(follower).executed(), cluster.node(leader).executed());
}

#[test]
fn a_marker_and_a_stop_sign_wait_for_no_tick() {
    let (mut cluster, leader, follower) = untold();
    cluster.node(leader).checkpoint(Box::new(drop));
    settle(&mut cluster, leader);
    assert_eq!(cluster.node(follower).executed(), cluster.node(leader).executed());
    cluster.begin_change(leader, MembershipChange::Remove { replica: id(follower % 3 + 1) });
    settle(&mut cluster, leader);
    assert_eq!(cluster.node(follower).configuration().members().len(), 2);
}

#[test]
fn what_only_the_leader_knew_to_be_decided_outlives_it() {
    let (mut cluster, leader, follower) = untold();
    cluster.power_cut(leader);
    cluster.is_there(follower, &["key".into()]);
}

#[test]
fn who_may_be_asked_for_its_state_is_told_at_once() {
    let (mut cluster, leader, follower) = untold();
    cluster.cut_off(follower % 3 + 1);
    cluster.write(leader, "missed");
    settle(&mut cluster, leader);
    assert_eq!(cluster.node(follower).executed(), cluster.node(leader).executed());
}
