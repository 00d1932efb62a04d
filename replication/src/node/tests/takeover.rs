//! Leader election under partial connectivity, and with a candidate that cannot lead.

use super::cluster::Cluster;
use super::handoff::{busy, write};
use super::members::cluster;
use crate::cluster::status::Condition;
use crate::node::message::PeerMessage;
use crate::paxos::Message;
use crate::recovery::RecoveryMode;

/// Counts the ballot changes in `ticks` ticks, during which `writer` writes occasionally.
fn ballots(cluster: &mut Cluster, writer: u8, ticks: usize) -> usize {
    let mut promises = vec![cluster.node(writer).core.ordering.paxos.promise()];
    for tick in 0..ticks {
        if tick % 50 == 0 {
            cluster.write(writer, "now and then");
        }
        cluster.run(1);
        promises.push(cluster.node(writer).core.ordering.paxos.promise());
    }
    promises.dedup();
    promises.len() - 1
}

#[test]
fn fully_connected_replica_takes_over_once() {
    for members in [3, 5] {
        let (mut cluster, _) = cluster(members);
        let all: Vec<u8> = (1..=members).collect();
        cluster.check_equal(&all);
        let leader = cluster.leader().unwrap();
        let (apart, third) = (leader % members + 1, (leader + 1) % members + 1);
        assert_eq!(ballots(&mut cluster, third, 400), 0, "with full connectivity");
        cluster.apart = Some((leader.min(apart), leader.max(apart)));
        assert_eq!(ballots(&mut cluster, third, 1500), 1);
        all.iter().for_each(|number| cluster.put(*number, "at each"));
        cluster.check_equal(&all);
    }
}

/// The old leader hears of no higher ballot, and would otherwise keep claiming to lead.
#[test]
fn old_leader_reaching_only_follower_rejoins() {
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

/// Returns a cluster of five, its leader, and a replica that has been partitioned long enough to need a checkpoint.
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

/// The peers' promises are useless to the candidate until it has that checkpoint.
#[test]
fn candidate_with_full_disk_does_not_block_election() {
    let (mut cluster, leader, behind) = one_needs_a_checkpoint();
    cluster.leave_free(behind, 1 << 20);
    cluster.heal();
    cluster.until("its disk is full", |cluster| cluster.node(behind).own_status().condition == Condition::DiskFull);
    cluster.kill(leader);
    cluster.node(behind).core.ordering.paxos.campaign();
    cluster.run(150);
    assert!(cluster.leader().is_some_and(|leader| leader != behind), "{:?}", cluster.leader());
    cluster.put(cluster.leader().unwrap(), "after");
}

/// Each Prepare would be answered by a promise with a full sync, and would make the candidate look like a leader.
#[test]
fn candidate_awaiting_checkpoint_does_not_repeat_prepare() {
    let (mut cluster, _, behind) = one_needs_a_checkpoint();
    cluster.loses = Some(|message| matches!(message, PeerMessage::Transfer(_)));
    cluster.heal();
    cluster.run(5);
    cluster.node(behind).core.ordering.paxos.campaign();
    cluster.run(30);
    let waiting = cluster.node(behind).core.ordering.paxos.waiting_promises();
    assert!(waiting >= 4, "{waiting}");
    cluster.run(200);
    assert!(cluster.node(behind).core.ordering.paxos.waiting_promises() <= waiting);
}

#[test]
fn leadership_settles_when_takeover_does_not_help() {
    let (mut cluster, _) = cluster(3);
    cluster.check_equal(&[1, 2, 3]);
    let leader = cluster.leader().unwrap();
    // This replica reports that it cannot reach the leader, regardless of which replica leads.
    let down = cluster.node(leader % 3 + 1);
    down.core.ordering.mark_down(down.reads.new_id());
    cluster.loses = Some(
        |message| matches!(message, PeerMessage::Order(it) if matches!(it.message, Message::ReadRequest { .. } | Message::Confirm { .. })),
    );
    assert!((2..=6).contains(&ballots(&mut cluster, leader, 2500)));
    assert_eq!(ballots(&mut cluster, leader, 4000), 0);
}

#[test]
fn stopping_leader_hands_over_without_an_election() {
    for members in [3, 5] {
        let (mut cluster, _) = cluster(members);
        let all: Vec<u8> = (1..=members).collect();
        cluster.check_equal(&all);
        cluster.run(150);
        let old = cluster.leader().unwrap();
        let answers: Vec<_> = all.iter().map(|number| cluster.write(*number, "in flight")).collect();
        cluster.node(old).begin_shutdown();
        assert!(!cluster.node(old).has_handed_over());
        // An election would take at least ten ticks.
        cluster.run(4);
        let successor = if old == members { members - 1 } else { members };
        assert_eq!(cluster.leader(), Some(successor));
        assert!(cluster.node(old).has_handed_over());
        assert!(answers.iter().all(|answer| matches!(*answer.lock(), Some(Ok(_)))));
        assert_eq!(ballots(&mut cluster, old, 200), 0);
        cluster.put(old, "it still serves");
    }
}

#[test]
fn leader_stays_if_all_replicas_are_stopping() {
    let (mut cluster, _) = cluster(3);
    cluster.check_equal(&[1, 2, 3]);
    let leader = cluster.leader().unwrap();
    (1..=3).for_each(|number| cluster.node(number).begin_shutdown());
    assert_eq!(ballots(&mut cluster, leader, 100), 0);
    assert!((1..=3).all(|number| cluster.node(number).has_handed_over()));
}
