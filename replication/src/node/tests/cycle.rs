//! Which work happens before a cycle's WAL write, and which after it.

use super::cluster::{Cluster, id, write_wal};
use skink_engine::command::{Command, MAX_KEY_LEN, Put, PutMode};

/// Returns an idle cluster and its leader.
pub(super) fn at_rest() -> (Cluster, u8) {
    let mut cluster = Cluster::new(3);
    cluster.put(1, "before");
    cluster.run(150);
    let leader = cluster.leader().unwrap();
    (cluster, leader)
}

/// Runs one cycle on the leader and on each follower, leaving the followers' votes in flight.
pub(super) fn vote(cluster: &mut Cluster, leader: u8) {
    for number in [leader, leader % 3 + 1, (leader + 1) % 3 + 1] {
        cluster.cycle(id(number));
    }
}

fn run_up_to_the_write(cluster: &mut Cluster, number: u8) {
    cluster.receive(id(number)).unwrap();
    cluster.node(number).begin_cycle().unwrap();
    cluster.node(number).answer_decided().unwrap();
    cluster.take(id(number));
    assert!(cluster.node(number).core.ordering.wal.has_unsubmitted());
}

#[test]
fn decided_batch_does_not_await_next_write() {
    let (mut cluster, leader) = at_rest();
    let first = cluster.write(leader, "first");
    vote(&mut cluster, leader);
    assert!(first.lock().is_none());
    let second = cluster.write(leader, "second");
    run_up_to_the_write(&mut cluster, leader);
    assert!(matches!(*first.lock(), Some(Ok(_))) && second.lock().is_none());
    cluster.power_cut(leader);
    cluster.heal();
    cluster.is_there(leader, &["first".into()]);
}

#[test]
fn follower_writes_before_executing_for_others() {
    let (mut cluster, leader) = at_rest();
    let follower = leader % 3 + 1;
    let before = cluster.node(follower).executed();
    cluster.write(leader, "first");
    vote(&mut cluster, leader);
    cluster.write(leader, "second");
    cluster.cycle(id(leader));
    run_up_to_the_write(&mut cluster, follower);
    let node = cluster.node(follower);
    assert_eq!(node.core.execution.delivered(), before.next());
    assert_eq!(node.executed(), before);
    cluster.check_equal(&[1, 2, 3]);
}

#[test]
fn vote_follows_write_and_precedes_execution() {
    let (mut cluster, leader) = at_rest();
    let follower = leader % 3 + 1;
    let before = cluster.node(follower).executed();
    cluster.write(leader, "first");
    vote(&mut cluster, leader);
    let second = cluster.write(leader, "second");
    cluster.cycle(id(leader));
    run_up_to_the_write(&mut cluster, follower);
    for is_written in [false, true] {
        assert!(!is_written || write_wal(cluster.node(follower)).unwrap());
        cluster.node(follower).vote().unwrap();
        cluster.take(id(follower));
        cluster.cycle(id(leader));
        assert_eq!(second.lock().is_some(), is_written);
    }
    assert_eq!(cluster.node(follower).executed(), before);
}

/// Otherwise a follower without clients would execute only half as much per cycle as the leader orders.
#[test]
fn large_backlog_executes_before_short_write() {
    let (mut cluster, leader) = at_rest();
    let follower = leader % 3 + 1;
    let before = cluster.node(follower).executed();
    let put = |number| Command::from(Put::new(PutMode::Upsert, format!("{number}"), "v"));
    cluster.submit(leader, (0..600).map(put).collect());
    vote(&mut cluster, leader);
    cluster.write(leader, "second");
    cluster.cycle(id(leader));
    run_up_to_the_write(&mut cluster, follower);
    assert!(cluster.node(follower).executed() > before);
}

#[test]
fn cut_waits_for_wal_write() {
    let (mut cluster, leader) = at_rest();
    let before = cluster.node(leader).executed();
    cluster.node(leader).checkpoint(Box::new(|_| ()));
    vote(&mut cluster, leader);
    cluster.write(leader, "next");
    run_up_to_the_write(&mut cluster, leader);
    let node = cluster.node(leader);
    assert_eq!((node.core.execution.delivered(), node.executed()), (before.next(), before));
}

#[test]
fn payload_predating_session_is_fetched_immediately() {
    let (mut cluster, leader) = at_rest();
    let (back, gone) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    cluster.kill(back);
    let answer = cluster.write(leader, "waits");
    cluster.heal();
    cluster.kill(gone);
    for number in [leader, back].repeat(10) {
        cluster.cycle(id(number));
    }
    assert!(matches!(*answer.lock(), Some(Ok(_))), "without a tick");
}

#[test]
fn sweeps_are_bounded_at_partitioned_leader() {
    let mut cluster = Cluster::new(3);
    cluster.put(1, "before");
    let leader = cluster.leader().unwrap();
    cluster.cut_off(leader);
    (0..1000).for_each(|_| cluster.node(leader).sweep(super::sweeps(["expired"])));
    assert!((1..100).contains(&cluster.node(leader).outstanding()));
}

#[test]
fn sweep_of_long_keys_fits_in_batches() {
    let (mut cluster, leader) = at_rest();
    cluster.node(leader).sweep(super::sweeps(vec![vec![b'k'; MAX_KEY_LEN]; 100]));
    assert!(cluster.node(leader).outstanding() > 3, "a WAL file has 1 MiB");
    cluster.put(leader, "after");
}

#[test]
fn full_proposal_queue_is_fair_to_replicas() {
    let (mut cluster, _) = at_rest();
    let many: Vec<_> = (0..3).flat_map(|_| 0..1000).map(|number| cluster.write(1, &format!("many/{number}"))).collect();
    let one = cluster.write(3, "one");
    cluster.until("it is answered", |_| one.lock().is_some());
    let revision =
        cluster.node(3).core.cx.engine.store().read(b"one".into(), 0, |stored| stored.unwrap().revision).unwrap();
    assert!(revision.instance().get() < 20, "at {} behind {} of another one", revision.instance(), many.len());
}
