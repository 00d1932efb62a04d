//! Who leads where not all reach each other, and where one can't.

use super::cluster::Cluster;
use super::handoff::{busy, write};
use super::members::cluster;
use crate::node::message::PeerMessage;
use crate::paxos::Message;
use crate::recovery::RecoveryMode;
use crate::status::Condition;

/// How often another ballot was promised in so many ticks, in which a replica writes now and then.
fn ballots(cluster: &mut Cluster, writer: u8, ticks: usize) -> usize {
    let mut promises = vec![cluster.node(writer).protocol.promise()];
    for tick in 0..ticks {
        if tick % 50 == 0 {
            cluster.write(writer, "now and then");
        }
        cluster.run(1);
        promises.push(cluster.node(writer).protocol.promise());
    }
    promises.dedup();
    promises.len() - 1
}

#[test]
fn who_reaches_all_takes_over_once_from_a_leader_that_does_not() {
    for members in [3, 5] {
        let (mut cluster, _) = cluster(members);
        let all: Vec<u8> = (1..=members).collect();
        cluster.check_equal(&all);
        let leader = cluster.leader().unwrap();
        let (apart, third) = (leader % members + 1, (leader + 1) % members + 1);
        assert_eq!(ballots(&mut cluster, third, 400), 0, "where all is well");
        cluster.apart = Some((leader.min(apart), leader.max(apart)));
        assert_eq!(ballots(&mut cluster, third, 1500), 1);
        all.iter().for_each(|number| cluster.put(*number, "at each"));
        cluster.check_equal(&all);
    }
}

/// It hears of no higher ballot, and would go on to say that it leads.
#[test]
fn a_leader_of_before_that_reaches_only_a_follower_is_brought_back() {
    let (mut cluster, _) = cluster(3);
    cluster.check_equal(&[1, 2, 3]);
    let old = cluster.leader().unwrap();
    cluster.cut_off(old);
    cluster.until("another one leads", |cluster| cluster.leader().is_some());
    let new = cluster.leader().unwrap();
    cluster.put(new, "meanwhile");
    cluster.apart = Some((old.min(new), old.max(new)));
    cluster.heal();
    cluster.check_equal(&[1, 2, 3]);
    assert_eq!(cluster.leader(), Some(6 - old - new));
}

/// Five, who leads, and who is cut off, and has been for long.
fn one_needs_a_checkpoint() -> (Cluster, u8, u8) {
    let mut cluster = Cluster::of(5, RecoveryMode::Classic);
    cluster.check_equal(&[1, 2, 3, 4, 5]);
    cluster.run(150);
    let leader = cluster.leader().unwrap();
    let behind = if leader == 5 { 4 } else { 5 };
    let rest: Vec<u8> = (1..=5).filter(|number| *number != behind).collect();
    cluster.cut_off(behind);
    for _ in 0..2 {
        write(&mut cluster, &busy(1500));
        cluster.check_equal(&rest);
    }
    (cluster, leader, behind)
}

/// What the others promise it is of no use before it has that checkpoint.
#[test]
fn who_has_no_room_for_the_checkpoint_that_it_needs_keeps_no_majority_from_leading() {
    let (mut cluster, leader, behind) = one_needs_a_checkpoint();
    cluster.leave_free(behind, 1 << 20);
    cluster.heal();
    cluster.until("it has no room", |cluster| cluster.node(behind).own_status().condition == Condition::DiskFull);
    cluster.kill(leader);
    cluster.node(behind).protocol.campaign();
    cluster.run(150);
    assert!(cluster.leader().is_some_and(|leader| leader != behind), "{:?}", cluster.leader());
    cluster.put(cluster.leader().unwrap(), "after");
}

/// Each would be answered with a promise that has a whole sync in it, and makes its sender look like a leader.
#[test]
fn a_candidate_does_not_prepare_again_those_whose_promises_wait_for_its_checkpoint() {
    let (mut cluster, _, behind) = one_needs_a_checkpoint();
    cluster.loses = Some(|message| matches!(message, PeerMessage::Transfer(_)));
    cluster.heal();
    cluster.run(5);
    cluster.node(behind).protocol.campaign();
    cluster.run(30);
    let waiting = cluster.node(behind).protocol.waiting_promises();
    assert!(waiting >= 4, "{waiting}");
    cluster.run(200);
    assert!(cluster.node(behind).protocol.waiting_promises() <= waiting);
}

#[test]
fn the_lead_comes_to_rest_where_taking_over_does_not_help() {
    let (mut cluster, _) = cluster(3);
    cluster.check_equal(&[1, 2, 3]);
    let leader = cluster.leader().unwrap();
    // It says so whoever leads.
    let down = cluster.node(leader % 3 + 1);
    down.down = Some(down.reads.new_id());
    cluster.loses = Some(
        |message| matches!(message, PeerMessage::Order(it) if matches!(it.message, Message::ReadRequest { .. } | Message::Confirm { .. })),
    );
    assert!((2..=6).contains(&ballots(&mut cluster, leader, 2500)));
    assert_eq!(ballots(&mut cluster, leader, 4000), 0);
}
