//! A recovering replica as a learner: what it answers before its own WAL has it, and when it writes.

use super::cluster::{Cluster, id};
use super::handoff::{busy, missed, slow};

/// Returns a cluster with replica 3 in the middle of a slow hand-off.
fn catching_up() -> Cluster {
    let mut cluster = missed(&busy(1000));
    slow(&mut cluster);
    (1..=2).for_each(|number| cluster.node(number).core.cx.options.handoff.per_tick = 1);
    cluster.run(30);
    assert!(cluster.node(3).recovery.phase().is_handoff());
    cluster
}

fn cycles_without_a_tick(cluster: &mut Cluster, replicas: &[u8]) {
    for number in replicas.repeat(10) {
        cluster.cycle(id(number));
    }
}

#[test]
fn answer_before_local_write_survives_power_loss() {
    let mut cluster = catching_up();
    let durable = cluster.node(3).core.ordering.paxos.durable();
    let answer = cluster.write(3, "new");
    cycles_without_a_tick(&mut cluster, &[1, 2, 3]);
    assert!(matches!(*answer.lock(), Some(Ok(_))));
    assert_eq!(cluster.node(3).core.ordering.paxos.durable(), durable);
    assert!(!cluster.node(3).has_work(), "its thread may sleep");
    (1..=3).for_each(|number| cluster.power_cut(number));
    cluster.heal();
    cluster.check_equal(&[1, 2, 3]);
    cluster.is_there(3, &["new".into()]);
}

#[test]
fn votes_on_next_tick_when_peer_hangs() {
    let mut cluster = catching_up();
    let leader = cluster.leader().unwrap();
    let answer = cluster.write(leader, "new");
    cycles_without_a_tick(&mut cluster, &[leader, 3]);
    assert!(answer.lock().is_none(), "O1: buffered entries do not count as accepted");
    cluster.node(3).tick().unwrap();
    cycles_without_a_tick(&mut cluster, &[leader, 3]);
    assert!(matches!(*answer.lock(), Some(Ok(_))));
}

#[test]
fn votes_immediately_when_peer_is_down() {
    let mut cluster = catching_up();
    let leader = cluster.leader().unwrap();
    cluster.kill(3 - leader);
    let answer = cluster.write(leader, "new");
    cycles_without_a_tick(&mut cluster, &[leader, 3]);
    assert!(matches!(*answer.lock(), Some(Ok(_))));
}

#[test]
fn in_order_execution_waits_for_local_write() {
    let mut cluster = Cluster::new(3);
    cluster.put(1, "before");
    cluster.run(150);
    let leader = cluster.leader().unwrap();
    let (other, behind) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    for key in busy(5) {
        cluster.write(leader, &key);
    }
    cycles_without_a_tick(&mut cluster, &[leader, other]);
    cluster.take(id(leader));
    cluster.receive(id(behind)).unwrap();
    let node = cluster.node(behind);
    node.core.ordering.paxos.learn_ahead(true);
    node.end_cycle().unwrap();
    assert!(node.core.execution.delivered() > node.core.ordering.paxos.durable(), "it has learned ahead");
    assert!(node.executed() <= node.core.ordering.paxos.durable());
    cluster.check_equal(&[1, 2, 3]);
}
