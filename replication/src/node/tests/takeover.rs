//! Leader election under partial connectivity, and with a candidate that cannot lead.

use super::cluster::Cluster;
use super::handoff::{busy, missed, report, slow, write};
use super::members::cluster;
use super::scripts::{call, count};
use crate::cluster::status::Condition;
use crate::node::message::PeerMessage;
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
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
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

#[test]
fn takeover_comes_before_follower_reports_an_outage() {
    let (mut cluster, _) = cluster(3);
    cluster.check_equal(&[1, 2, 3]);
    cluster.run(100);
    let leader = cluster.leader().unwrap();
    let apart = leader % 3 + 1;
    cluster.apart = Some((leader.min(apart), leader.max(apart)));
    for _ in 0..200 {
        cluster.run(1);
        assert!(!cluster.node(apart).lacks_quorum());
    }
    assert_eq!(cluster.leader(), Some(6 - leader - apart));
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
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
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
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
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
fn silent_link_causes_a_takeover_before_its_session_ends() {
    for directions in [0..1, 1..2, 0..2] {
        let (mut cluster, _) = cluster(3);
        cluster.check_equal(&[1, 2, 3]);
        let leader = cluster.leader().unwrap();
        let (apart, third) = (leader % 3 + 1, (leader + 1) % 3 + 1);
        cluster.silent = [(leader, apart), (apart, leader)][directions].to_vec();
        let write = cluster.write(apart, "early");
        (0..70).for_each(|_| cluster.tick_with_delay());
        // This call would be uncertain if it were sent over the silent link.
        let answer = call(&mut cluster, apart, &["n"]);
        (0..130).for_each(|_| cluster.tick_with_delay());
        assert_eq!(cluster.leader(), Some(third));
        assert!(matches!(*write.lock(), Some(Ok(_))) && matches!(answer.lock().as_deref(), Some([Ok(_)])));
    }
}

#[test]
fn rivals_do_not_depose_each_other() {
    for members in [3, 5] {
        let (mut cluster, _) = cluster(members);
        cluster.check_equal(&Vec::from_iter(1..=members));
        let leader = cluster.leader().unwrap();
        let [rival, third, fourth] = [0, 1, 2].map(|offset| (leader + offset) % members + 1);
        if members == 5 {
            cluster.kill(fourth);
        }
        cluster.apart = Some((leader.min(rival), leader.max(rival)));
        cluster.run(1);
        cluster.node(rival).core.ordering.paxos.campaign();
        let mut changes = 0;
        for _ in 0..50 {
            cluster.write(leader, "one");
            cluster.write(rival, "other");
            changes += ballots(&mut cluster, third, 10);
        }
        assert_eq!(changes, 2, "the rival's ballot, and one takeover");
        assert_eq!([leader, rival].map(|at| count(&mut cluster, at)), [0, 1]);
    }
}

#[test]
fn up_to_date_replica_takes_over_from_recovering_leader() {
    let mut cluster = missed(&busy(1000));
    slow(&mut cluster);
    [1, 2].into_iter().for_each(|at| cluster.node(at).core.cx.options.handoff.per_tick = 1);
    cluster.until("a hand-off begins", |cluster| cluster.node(3).handoff().is_some());
    cluster.run(30);
    cluster.node(3).core.ordering.paxos.campaign();
    // The others abstain for longer than an election takes.
    for _ in 0..3 {
        [1, 2].into_iter().for_each(|at| cluster.node(at).on_thread_stall());
        cluster.run(50);
    }
    assert_eq!(cluster.leader(), Some(3));
    let answer = call(&mut cluster, 3, &["n"]);
    cluster.run(100);
    assert!(matches!(answer.lock().as_deref(), Some([Ok(_)])));
    assert_eq!(ballots(&mut cluster, 1, 300), 0);
    assert!(!report(&mut cluster, 3).is_done);
}

#[test]
fn replica_that_keeps_losing_the_lead_takes_over_less_often() {
    let (mut cluster, _) = cluster(3);
    cluster.check_equal(&[1, 2, 3]);
    cluster.apart = Some((1, 2));
    cluster.until("the connected replica leads", |cluster| cluster.leader() == Some(3));
    let mut takeovers = 0;
    for _ in 0..200 {
        cluster.run(10);
        if cluster.node(3).leads() {
            takeovers += 1;
            cluster.node(1).core.ordering.paxos.campaign();
        }
    }
    // It leads at the start, and then waits 60, 120, 240, 480 and 960 ticks.
    assert!((4..=6).contains(&takeovers), "{takeovers}");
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
