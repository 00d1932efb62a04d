//! A replica that catches up: what it answers before its own disk has it, and when it writes.

use super::cluster::{Cluster, id};
use super::handoff::{busy, missed, slow};

/// Replica 3 is in the middle of a hand-off that takes long.
fn catching_up() -> Cluster {
    let mut cluster = missed(&busy(1000));
    slow(&mut cluster);
    (1..=2).for_each(|number| cluster.node(number).options.handoff.per_tick = 1);
    cluster.run(30);
    assert!(cluster.node(3).handoffs.is_open());
    cluster
}

fn cycles_without_a_tick(cluster: &mut Cluster, replicas: &[u8]) {
    for number in replicas.repeat(10) {
        cluster.cycle(id(number));
    }
}

#[test]
fn what_the_others_decide_is_answered_before_it_is_written_here_and_survives_a_power_cut_of_all() {
    let mut cluster = catching_up();
    let durable = cluster.node(3).protocol.durable();
    let answer = cluster.write(3, "new");
    cycles_without_a_tick(&mut cluster, &[1, 2, 3]);
    assert!(matches!(*answer.lock(), Some(Ok(_))));
    assert_eq!(cluster.node(3).protocol.durable(), durable);
    assert!(!cluster.node(3).has_work(), "its thread may sleep");
    (1..=3).for_each(|number| cluster.power_cut(number));
    cluster.heal();
    cluster.check_equal(&[1, 2, 3]);
    cluster.is_there(3, &["new".into()]);
}

#[test]
fn its_vote_comes_with_the_next_tick_where_another_one_hangs() {
    let mut cluster = catching_up();
    let leader = cluster.leader().unwrap();
    let answer = cluster.write(leader, "new");
    cycles_without_a_tick(&mut cluster, &[leader, 3]);
    assert!(answer.lock().is_none(), "O1: what has only gathered counts for nothing");
    cluster.node(3).tick().unwrap();
    cycles_without_a_tick(&mut cluster, &[leader, 3]);
    assert!(matches!(*answer.lock(), Some(Ok(_))));
}

#[test]
fn its_vote_comes_at_once_where_another_one_is_gone() {
    let mut cluster = catching_up();
    let leader = cluster.leader().unwrap();
    cluster.kill(3 - leader);
    let answer = cluster.write(leader, "new");
    cycles_without_a_tick(&mut cluster, &[leader, 3]);
    assert!(matches!(*answer.lock(), Some(Ok(_))));
}

#[test]
fn nothing_is_executed_in_order_before_it_is_written_here() {
    let mut cluster = Cluster::new(3);
    cluster.put(1, "before");
    cluster.run(150);
    let leader = cluster.leader().unwrap();
    let (other, behind) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    for key in busy(5) {
        cluster.write(leader, &key);
    }
    cycles_without_a_tick(&mut cluster, &[leader, other]);
    cluster.node(leader).send_all_decisions();
    cluster.take(id(leader));
    cluster.receive(id(behind)).unwrap();
    let node = cluster.node(behind);
    node.protocol.learn_ahead(true);
    node.end_cycle().unwrap();
    assert!(node.execution.delivered() > node.protocol.durable(), "it has learned ahead");
    assert!(node.executed() <= node.protocol.durable());
    cluster.check_equal(&[1, 2, 3]);
}
