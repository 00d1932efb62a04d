//! Flow control when clients write faster than the slowest replica executes.

use super::cluster::{Answer, Cluster, id};
use super::cycle::{at_rest, vote};
use crate::batch::BatchOutcome;
use crate::cluster::status::{Condition, ReplicaStatus};
use skink_engine::position::{Instance, LogPosition};
use std::time::Duration;

/// Maximum lag in batches, under either bound.
const BOUND: u64 = 100;
/// Number of clients, each with one write in flight. A replica with a burst of one batch executes fewer per tick, but
/// more than half as many.
const CLIENTS: usize = 24;

/// The flow control bound that a test can reach.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Bound {
    Window,
    Backlog,
    Neither,
}

fn cluster(bound: Bound) -> (Cluster, u8) {
    let (mut cluster, leader) = at_rest();
    for number in 1..=3 {
        let options = &mut cluster.node(number).core.cx.options;
        options.flow_window = if bound == Bound::Window { BOUND * (8 << 10) } else { u64::MAX };
        options.out_of_order_lag = if bound == Bound::Backlog { 2 * BOUND as usize } else { 1 << 30 };
    }
    (cluster, leader)
}

/// Writes at replica `at` for `ticks` ticks, running only the given replicas. Returns the number of replies.
fn overload(cluster: &mut Cluster, at: u8, ticks: usize, running: &[u8]) -> usize {
    let (mut waiting, mut replies): (Vec<Answer<BatchOutcome>>, _) = (Vec::new(), 0);
    for _ in 0..ticks {
        waiting.extend((waiting.len()..CLIENTS).map(|client| cluster.write(at, &format!("key/{client}"))));
        running.iter().for_each(|number| cluster.node(*number).tick().unwrap());
        (0..20).flat_map(|_| running).for_each(|number| _ = cluster.cycle(id(*number)));
        waiting.retain(|answer| answer.lock().take().map(Result::unwrap).is_none());
        replies += CLIENTS - waiting.len();
    }
    replies
}

/// Returns a slow replica's lag behind the leader's log, after enough writes at another replica to use up the initial
/// tolerance.
fn lag(bound: Bound, is_leader_slow: bool) -> u64 {
    let (mut cluster, leader) = cluster(bound);
    let (one, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let slow = if is_leader_slow { leader } else { one };
    cluster.node(slow).core.cx.options.slice_batches = 1;
    let replies = overload(&mut cluster, other, 450, &[1, 2, 3]);
    assert!(replies > 450 * CLIENTS / 2, "{replies}: writes continue at the slow replica's pace");
    assert_eq!(cluster.node(leader).flow_control_ticks() > 0, bound != Bound::Neither);
    let lag = cluster.node(leader).core.ordering.paxos.accepted().get() - cluster.node(slow).executed().get();
    cluster.check_equal(&[1, 2, 3]);
    lag
}

#[test]
#[ignore = "slow: takes several seconds"]
fn slowest_replica_lag_is_bounded() {
    for is_leader_slow in [true, false] {
        let lags = [Bound::Window, Bound::Backlog, Bound::Neither].map(|bound| lag(bound, is_leader_slow));
        assert!(lags[0] < 2 * BOUND && lags[1] < 2 * BOUND && lags[2] > 5 * BOUND, "{lags:?}");
    }
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn recovering_replica_gets_thirty_second_grace() {
    let (mut cluster, leader) = cluster(Bound::Window);
    let (well, late) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    (1..=3).for_each(|number| {
        let options = &mut cluster.node(number).core.cx.options;
        (options.checkpoint_log_bytes, options.checkpoint_interval) = (u64::MAX, Duration::from_secs(3600));
    });
    cluster.cut_off(late);
    overload(&mut cluster, leader, 60, &[leader, well]);
    cluster.node(late).core.cx.options.slice_batches = 1;
    cluster.heal();
    let lag_after = |cluster: &mut Cluster, ticks| {
        overload(cluster, leader, ticks, &[1, 2, 3]);
        cluster.node(leader).core.ordering.paxos.accepted().get() - cluster.node(late).executed().get()
    };
    let (first, second) = (lag_after(&mut cluster, 20), lag_after(&mut cluster, 60));
    assert!(second > first && cluster.node(leader).flow_control_ticks() == 0, "{first}, {second}");
    (1..=3).for_each(|number| cluster.advance_clock(number, 30_000));
    let third = lag_after(&mut cluster, 150);
    assert!(third < second && cluster.node(leader).flow_control_ticks() > 0, "{second}, {third}");
    cluster.check_equal(&[1, 2, 3]);
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn recovering_replica_with_slow_intake_throttles_leader() {
    let (mut cluster, leader) = cluster(Bound::Window);
    let (well, late) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let mut status = ReplicaStatus { condition: Condition::CatchingUp, ..cluster.node(late).own_status() };
    let mut replies = 0;
    for _ in 0..30 {
        replies += overload(&mut cluster, leader, 5, &[leader, well]);
        let ordered = cluster.node(leader).core.ordering.paxos.accepted();
        status.decided = Instance::new(status.decided.get() + 4 * CLIENTS as u64).unwrap().min(ordered);
        cluster.node(leader).on_peer_status(id(late), status, 1);
    }
    assert!(cluster.node(leader).flow_control_ticks() > 0, "{replies} replies");
}

#[test]
fn follower_reports_drained_backlog_without_tick() {
    let (mut cluster, leader) = cluster(Bound::Backlog);
    let slow = leader % 3 + 1;
    cluster.node(slow).core.cx.options.slice_batches = 1;
    overload(&mut cluster, leader, 20, &[1, 2, 3]);
    let backlog = |cluster: &mut Cluster| {
        let told = cluster.node(leader).core.cx.peers.statuses.of(id(slow));
        told.decided.get() - told.executed.get()
    };
    assert!(backlog(&mut cluster) > BOUND / 2);
    (0..BOUND).for_each(|_| vote(&mut cluster, leader));
    assert!(backlog(&mut cluster) <= BOUND / 2);
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn dead_or_hung_follower_does_not_throttle() {
    for is_gone in [true, false] {
        let (mut cluster, leader) = cluster(Bound::Window);
        let (well, ill) = (leader % 3 + 1, (leader + 1) % 3 + 1);
        if is_gone {
            cluster.kill(ill);
        }
        assert_eq!(overload(&mut cluster, leader, 80, &[leader, well]), 80 * CLIENTS);
        assert_eq!(cluster.node(leader).flow_control_ticks(), 0);
    }
}

/// Writes at the leader for `times` rounds of five ticks. One follower does not run, but each round reports `condition`
/// and `batches` more executed batches. Returns the ticks in which proposals were throttled.
fn beside_one_that_says(cluster: &mut Cluster, leader: u8, condition: Condition, batches: u64, times: usize) -> u64 {
    let (well, slow) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let before = cluster.node(leader).flow_control_ticks();
    for _ in 0..times {
        let node = cluster.node(leader);
        let (told, decided) = (node.core.cx.peers.statuses.of(id(slow)), node.core.ordering.paxos.decided());
        let executed = Instance::new(told.executed.get() + batches).unwrap().min(decided);
        node.on_peer_status(id(slow), ReplicaStatus { condition, decided, executed, ..told }, 1);
        overload(cluster, leader, 5, &[leader, well]);
    }
    cluster.node(leader).flow_control_ticks() - before
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn follower_with_full_disk_does_not_throttle() {
    let held = [Condition::Serving, Condition::DiskFull].map(|condition| {
        let (mut cluster, leader) = cluster(Bound::Window);
        beside_one_that_says(&mut cluster, leader, condition, 4 * CLIENTS as u64, 30)
    });
    assert!(held[0] > 0 && held[1] == 0, "{held:?}");
}

#[test]
#[ignore = "slow: takes several seconds"]
fn follower_that_idles_leader_is_eventually_ignored() {
    let (mut cluster, leader) = cluster(Bound::Window);
    let held = [70, 30].map(|times| beside_one_that_says(&mut cluster, leader, Condition::Serving, 1, times));
    assert!(held[0] >= 100 && held[1] == 0, "{held:?}");
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn replaying_leader_does_not_throttle_itself() {
    let (mut cluster, leader) = cluster(Bound::Neither);
    for number in 1..=3 {
        let options = &mut cluster.node(number).core.cx.options;
        (options.checkpoint_log_bytes, options.checkpoint_interval) = (u64::MAX, Duration::from_secs(3600));
    }
    overload(&mut cluster, leader, 300, &[1, 2, 3]);
    (1..=3).for_each(|number| cluster.kill(number));
    cluster.heal();
    cluster.until("a leader", |cluster| cluster.leader().is_some());
    let leader = cluster.leader().unwrap();
    cluster.node(leader).core.cx.options.slice_batches = 1;
    // The cluster decides far more per tick than the leader executes.
    for _ in 0..100 {
        (0..CLIENTS).for_each(|client| _ = cluster.write(leader, &format!("new/{client}")));
        for number in 1..=3 {
            cluster.node(number).tick().unwrap();
            cluster.cycle(id(number));
        }
    }
    let node = cluster.node(leader);
    assert_eq!((node.core.is_replaying(), node.flow_control_ticks()), (true, 0));
}

/// Makes a replica run into storage debt, as if a checkpoint were stuck.
fn run_into_debt(cluster: &mut Cluster, number: u8) {
    let engine = &cluster.node(number).core.cx.engine;
    engine.debt().set_unit(1);
    // Everything that is written while this cut is pending counts.
    engine.checkpoints().cut(Instance::ZERO, 0, LogPosition::ZERO, Vec::new(), Vec::new()).unwrap();
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn storage_debt_of_quorum_throttles_writes_but_not_checkpoints() {
    let (mut cluster, leader) = cluster(Bound::Neither);
    let (one, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    (1..=3).for_each(|number| {
        let options = &mut cluster.node(number).core.cx.options;
        (options.checkpoint_log_bytes, options.checkpoint_interval) = (u64::MAX, Duration::from_secs(3600));
    });
    // Returns the ticks that the slowest of several writes takes.
    let longest_wait = |cluster: &mut Cluster| {
        let waits = (0..60).map(|_| {
            let answer = cluster.write(leader, "key");
            let ticks = (1..).find(|_| {
                (1..=3).for_each(|it| cluster.advance_clock(it, 10));
                cluster.run(1);
                answer.lock().is_some()
            });
            assert!(answer.lock().take().unwrap().is_ok());
            ticks.unwrap()
        });
        waits.max().unwrap()
    };
    run_into_debt(&mut cluster, one);
    assert!(longest_wait(&mut cluster) < 5, "a minority cannot stop the cluster");

    run_into_debt(&mut cluster, other);
    assert!((50..110).contains(&longest_wait(&mut cluster)), "writes wait, but never until they time out");
    assert!(cluster.node(leader).flow_control_ticks() > 0);

    cluster.run(2);
    let held = cluster.write(leader, "held");
    let before = cluster.node(leader).core.cx.engine.checkpoints().last_checkpoint();
    cluster.node(leader).checkpoint(Box::new(drop));
    cluster.run(1);
    assert!(held.lock().is_none() && cluster.node(leader).core.cx.engine.checkpoints().last_checkpoint() > before);

    [one, other].into_iter().for_each(|number| cluster.node(number).core.cx.engine.debt().set_unit(32 << 20));
    cluster.run(20);
    assert!(held.lock().is_some() && longest_wait(&mut cluster) < 5, "the throttle ends with the debt");
    cluster.check_equal(&[1, 2, 3]);
}
