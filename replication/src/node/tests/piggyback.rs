//! Decide messages are piggybacked on later messages, but never at the cost of a waiting client.

use super::cluster::{Cluster, id};
use super::cycle::{at_rest, vote};
use crate::paxos::MembershipChange;

/// Runs cycles without advancing time.
fn settle(cluster: &mut Cluster, leader: u8) {
    (0..10).for_each(|_| vote(cluster, leader));
}

/// Returns a cluster whose leader has answered a write, that leader, and a follower that does not know of the decision.
fn untold() -> (Cluster, u8, u8) {
    let (mut cluster, leader) = at_rest();
    let follower = leader % 3 + 1;
    let answer = cluster.write(leader, "key");
    settle(&mut cluster, leader);
    assert!(matches!(*answer.lock(), Some(Ok(_))));
    assert_eq!(cluster.node(follower).core.ordering.paxos.decided().next(), cluster.node(leader).executed());
    (cluster, leader, follower)
}

#[test]
fn decision_is_sent_with_batch_tick_or_shutdown() {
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
fn follower_write_needs_no_tick() {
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
fn follower_read_needs_no_tick() {
    let (mut cluster, leader, follower) = untold();
    let touches = cluster.touches("key");
    let told = cluster.ask(follower, vec![touches]);
    settle(&mut cluster, leader);
    assert!(told.lock().last().is_some_and(|(_, may_read)| *may_read));
    assert_eq!(cluster.node(follower).executed(), cluster.node(leader).executed());
}

#[test]
fn marker_and_stop_sign_need_no_tick() {
    let (mut cluster, leader, follower) = untold();
    cluster.node(leader).checkpoint(Box::new(drop));
    settle(&mut cluster, leader);
    assert_eq!(cluster.node(follower).executed(), cluster.node(leader).executed());
    cluster.begin_change(leader, MembershipChange::Remove { replica: id(follower % 3 + 1) });
    settle(&mut cluster, leader);
    assert_eq!(cluster.node(follower).configuration().members().len(), 2);
}

#[test]
fn unannounced_decision_survives_leader_crash() {
    let (mut cluster, leader, follower) = untold();
    cluster.power_cut(leader);
    cluster.is_there(follower, &["key".into()]);
}

#[test]
fn potential_donor_learns_decisions_immediately() {
    let (mut cluster, leader, follower) = untold();
    cluster.cut_off(follower % 3 + 1);
    cluster.write(leader, "missed");
    settle(&mut cluster, leader);
    assert_eq!(cluster.node(follower).executed(), cluster.node(leader).executed());
}
