//! Membership changes (rule 15).

use super::cluster::{Cluster, id};
use crate::cluster::status::{Condition, ReplicaStatus};
use crate::paxos::{Configuration, MembershipChange};
use crate::recovery::RecoveryMode;
use crate::types::header::BatchId;
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use skink_engine::position::Instance;

pub(super) fn add(number: u8) -> MembershipChange {
    MembershipChange::Add { replica: id(number), address: format!("127.0.0.1:{number}") }
}

pub(super) fn remove(number: u8) -> MembershipChange {
    MembershipChange::Remove { replica: id(number) }
}

/// A cluster that has a leader, and some keys.
pub(super) fn cluster(members: u8) -> (Cluster, Vec<String>) {
    let mut cluster = Cluster::new(members);
    cluster.until("a leader is elected", |cluster| cluster.leader().is_some());
    let keys: Vec<String> = (0..20).map(|number| format!("first-{number}")).collect();
    keys.iter().for_each(|key| cluster.put(1, key));
    (cluster, keys)
}

#[test]
fn membership_changes_under_writes() {
    let (mut cluster, mut keys) = cluster(3);
    for number in [4, 5] {
        let asked = number - 2;
        assert_eq!(cluster.change(asked, add(number)), Ok(()));
        cluster.start_empty(number, asked);
        for round in 0..20 {
            keys.push(format!("{number}-{round}"));
            cluster.put(1 + round % 3, keys.last().unwrap());
        }
        cluster.until("the new one serves", |cluster| cluster.serves(number));
        cluster.is_there(number, &keys);
        keys.push(format!("at-{number}"));
        cluster.put(number, keys.last().unwrap());
    }
    cluster.check_equal(&[1, 2, 3, 4, 5]);
    assert_eq!(cluster.node(2).configuration().id(), 3);
    // The leader removes itself.
    let leader = cluster.leader().unwrap();
    assert_eq!(cluster.change(leader, remove(leader)), Ok(()));
    let own = cluster.node(leader).status();
    assert_eq!(own.own().unwrap().condition, Condition::Removed);
    let refused = cluster.write(leader, "nobody-has-it");
    let error = refused.lock().take().unwrap().unwrap_err().to_string();
    assert!(error.contains("was removed from the cluster"), "{error}");
    let rest: Vec<u8> = (1..=5).filter(|number| *number != leader).collect();
    cluster.put(rest[0], "after-the-leader");
    assert_eq!(cluster.change(rest[0], remove(rest[1])), Ok(()));
    let rest = [rest[0], rest[2], rest[3]];
    keys.push("after-the-leader".into());
    cluster.check_equal(&rest);
    rest.iter().for_each(|number| cluster.is_there(*number, &keys));
}

#[test]
fn invalid_changes_are_refused_with_reason() {
    let (mut cluster, _) = cluster(3);
    let refused = |cluster: &mut Cluster, change| cluster.change(2, change).unwrap_err();
    assert!(refused(&mut cluster, add(3)).contains("already a member"));
    assert!(refused(&mut cluster, remove(9)).contains("not a member"));
    let leader = cluster.leader().unwrap();
    let away = (1..=3).find(|number| ![leader, 2].contains(number)).unwrap_or(3);
    cluster.cut_off(away);
    cluster.run(5);
    let error = cluster.change(2, add(4)).unwrap_err();
    assert!(error.contains("2 of the remaining replicas can be reached, and a quorum needs 3"), "{error}");
    assert_eq!(cluster.change(2, remove(away)), Ok(()), "the one that is away can go");
    assert!(cluster.change(2, remove(2)).unwrap_err().contains("at least two"));
    let first = cluster.begin_change(2, add(5));
    let second = cluster.begin_change(2, add(6));
    assert!(second.lock().take().unwrap().unwrap_err().contains("in progress"));
    cluster.until("the first is answered", |_| first.lock().is_some());
    assert_eq!(first.lock().take(), Some(Ok(())));
}

#[test]
fn replica_that_missed_change_catches_up() {
    let (mut cluster, mut keys) = cluster(5);
    cluster.cut_off(5);
    cluster.until("a new leader is elected", |cluster| cluster.leader().is_some());
    assert_eq!(cluster.change(1, remove(4)), Ok(()));
    keys.push("meanwhile".into());
    cluster.put(1, "meanwhile");
    cluster.heal();
    cluster.until("it has switched configuration", |cluster| cluster.node(5).configuration().id() == 2);
    cluster.check_equal(&[1, 2, 3, 5]);
    cluster.is_there(5, &keys);
}

#[test]
fn remaining_replica_recovers_missed_stop_sign() {
    // Nothing can be decided until this replica switches too, so only the checkpoint at the stop sign can help it.
    let (mut cluster, keys) = cluster(3);
    let leader = cluster.leader().unwrap();
    let others: Vec<u8> = (1..=3).filter(|number| *number != leader).collect();
    let change = cluster.begin_change(leader, remove(others[0]));
    cluster.until("the leader has switched", |cluster| cluster.node(leader).configuration().id() == 2);
    // The other remaining replica loses whatever it knew of the change that was not durable.
    cluster.power_cut(others[1]);
    cluster.cut_off(others[0]);
    cluster.start(others[1]);
    cluster.check_equal(&[leader, others[1]]);
    assert_eq!(change.lock().take(), Some(Ok(())));
    cluster.is_there(others[1], &keys);
}

#[test]
fn partitioned_replica_learns_of_its_removal() {
    let (mut cluster, _) = cluster(4);
    cluster.cut_off(4);
    cluster.until("a new leader is elected", |cluster| cluster.leader().is_some());
    assert_eq!(cluster.change(1, remove(4)), Ok(()));
    cluster.heal();
    cluster.until("it knows", |cluster| cluster.node(4).is_removed());
    assert!(cluster.node(4).core.refusal().unwrap().to_string().contains("removed"));
    cluster.kill(4);
    cluster.start(4);
    cluster.until("it knows again", |cluster| cluster.node(4).is_removed());
}

/// One remaining member is away for longer than sessions with removed members normally last.
#[test]
fn self_removal_waits_for_remaining_members() {
    let (mut cluster, _) = cluster(3);
    cluster.until("all serve", |cluster| (1..=3).all(|number| cluster.serves(number)));
    let leader = cluster.leader().unwrap();
    let (next, late) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let answer = cluster.begin_change(leader, remove(leader));
    cluster.cut_off(late);
    cluster.until("it is no member", |cluster| cluster.node(leader).is_removed());
    cluster.run(300);
    assert_eq!(*answer.lock(), None, "without it, the other one has no majority");
    cluster.heal();
    cluster.until("it is answered", |_| answer.lock().is_some());
    assert_eq!(*answer.lock(), Some(Ok(())));
    cluster.kill(leader);
    cluster.check_equal(&[next, late]);
}

#[test]
fn readded_replica_needs_new_disk() {
    let (mut cluster, mut keys) = cluster(4);
    cluster.kill(4);
    cluster.until("a leader is elected", |cluster| cluster.leader().is_some());
    assert_eq!(cluster.change(1, remove(4)), Ok(()));
    assert_eq!(cluster.change(2, add(4)), Ok(()));
    cluster.start(4);
    cluster.until("the old disk is refused", |cluster| cluster.refused.contains(&id(4)));
    cluster.heal();
    cluster.start_empty(4, 1);
    keys.push("again".into());
    cluster.put(3, "again");
    cluster.until("it serves", |cluster| cluster.serves(4));
    cluster.is_there(4, &keys);
    cluster.check_equal(&[1, 2, 3, 4]);
    // A replica that has learned of its removal does not rejoin either.
    assert_eq!(cluster.change(1, remove(4)), Ok(()));
    cluster.until("it knows", |cluster| cluster.node(4).is_removed());
    assert_eq!(cluster.change(1, add(4)), Ok(()));
    cluster.kill(4);
    cluster.start(4);
    cluster.run(300);
    assert!(cluster.node(4).is_removed());
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn power_loss_around_stop_sign_loses_nothing() {
    for ticks in 0..12 {
        let (mut cluster, mut keys) = cluster(3);
        let before = cluster.begin_change(2, add(4));
        cluster.run(ticks);
        let is_told = before.lock().take();
        (1..=3).for_each(|number| cluster.power_cut(number));
        (1..=3).for_each(|number| cluster.start(number));
        cluster.until("a leader is elected", |cluster| cluster.leader().is_some());
        keys.push("after".into());
        cluster.put(1, "after");
        cluster.run(50);
        let ids: Vec<u32> = (1..=3).map(|number| cluster.node(number).configuration().id()).collect();
        assert!(ids.iter().all(|id| *id == ids[0]), "{ids:?}");
        assert!(is_told != Some(Ok(())) || ids[0] == 2, "{ticks}");
        cluster.check_equal(&[1, 2, 3]);
        (1..=3).for_each(|number| cluster.is_there(number, &keys));
    }
}

/// None of the frames read at startup has an entry, so only the checkpoint determines the stop sign's instance.
#[test]
fn startup_finds_stop_sign_directly_after_checkpoint() {
    let (mut cluster, keys) = cluster(4);
    // The last frames before the cuts are promises.
    cluster.node(2).core.ordering.paxos.campaign();
    cluster.run(50);
    (1..=3).for_each(|number| cluster.node(number).cut_locally());
    cluster.run(1);
    cluster.slow_down();
    assert_eq!(cluster.change(1, remove(4)), Ok(()));
    cluster.put(1, "after");
    (1..=3).for_each(|number| cluster.kill(number));
    (1..=3).for_each(|number| cluster.start(number));
    cluster.put(1, "at-last");
    cluster.is_there(1, &[keys, vec!["after".into()]].concat());
}

/// The leader's WAL has batches from before the change that its checkpoint does not cover.
#[test]
fn restarted_leader_accepts_next_batch_across_change() {
    let (mut cluster, _) = cluster(3);
    cluster.until("all serve", |cluster| (1..=3).all(|number| cluster.serves(number)));
    let leader = cluster.leader().unwrap();
    let (other, gone) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    cluster.slow_down();
    (0..10).for_each(|number| cluster.put(other, &format!("before-{number}")));
    cluster.kill(gone);
    assert_eq!(cluster.change(leader, remove(gone)), Ok(()));
    cluster.put(other, "behind");
    cluster.kill(leader);
    cluster.run(300);
    cluster.start(leader);
    cluster.until("a leader is elected", |cluster| cluster.leader().is_some());
    cluster.put(other, "after");
    cluster.put(leader, "after-that");
}

/// Clients write at all replicas while replicas crash, lose power, are partitioned, added and removed. Then all faults
/// heal.
#[test]
#[ignore = "slow: takes several seconds"]
fn nothing_acknowledged_is_lost_under_membership_churn() {
    let seeds = std::env::var("SKINK_SIM_SEEDS").ok().and_then(|seeds| seeds.parse().ok()).unwrap_or(12);
    let first = std::env::var("SKINK_SIM_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(0);
    for seed in first..first + seeds {
        eprintln!("SKINK_SIM_SEED={seed} SKINK_SIM_SEEDS=1 cargo test -p skink-replication --lib nothing_acknowledged");
        come_and_go(seed);
    }
}

fn come_and_go(seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let (mut cluster, mut keys) = cluster(3);
    let mut answers = Vec::new();
    let mut changes = Vec::new();
    for step in 0..400 {
        let number = random.random_range(1..=5);
        let is_member = |cluster: &mut Cluster, number| {
            let leader = cluster.leader();
            leader.is_some_and(|leader| cluster.node(leader).configuration().has_member(id(number)))
        };
        match random.random_range(0..100) {
            0..50 if cluster.runs(number) => {
                let key = format!("key-{step}");
                answers.push((key.clone(), cluster.write(number, &key)));
            }
            50..54 if cluster.runs(number) => {
                let other = random.random_range(1..=5);
                let change = if random.random() { add(other) } else { remove(other) };
                changes.push(cluster.begin_change(number, change));
            }
            54..58 if is_member(&mut cluster, number) && number > 3 => {
                let leader = cluster.leader().unwrap();
                // A replica without a usable disk rejoins empty; a running member keeps its disk.
                if !cluster.runs(number) || cluster.node(number).is_removed() {
                    cluster.start_empty(number, leader);
                }
            }
            58..61 if cluster.runs(number) && number <= 3 => cluster.kill(number),
            61..64 if cluster.runs(number) && number <= 3 => cluster.power_cut(number),
            64..67 => cluster.cut_off(number),
            67..74 => cluster.heal(),
            _ => {}
        }
        let ticks = random.next_u32() as usize % 8;
        cluster.run(ticks);
    }
    cluster.heal();
    cluster.until("a leader is elected", |cluster| cluster.leader().is_some());
    cluster.run(300);
    let leader = cluster.leader().unwrap();
    let members: Vec<u8> = cluster.node(leader).configuration().members().iter().map(|member| member.get()).collect();
    for number in &members {
        // A replica that was removed and added again, or never started, gets an empty disk.
        if !cluster.runs(*number) || cluster.node(*number).is_removed() || cluster.refused.contains(&id(*number)) {
            cluster.start_empty(*number, leader);
        }
    }
    cluster.check_equal(&members);
    let acknowledged = answers.iter().filter(|(_, answer)| matches!(&*answer.lock(), Some(Ok(_))));
    keys.extend(acknowledged.map(|(key, _)| key.clone()));
    let done = changes.iter().filter(|answer| matches!(&*answer.lock(), Some(Ok(())))).count();
    eprintln!("{} writes and {done} changes were acknowledged, members {members:?}", keys.len());
    members.iter().for_each(|number| cluster.is_there(*number, &keys));
}

/// It may have been admitted by a peer that does not know of its removal yet.
#[test]
fn empty_replica_waits_to_be_readded() {
    let mut cluster = Cluster::new(3);
    cluster.put(1, "k");
    cluster.start_empty(3, 1);
    let of = |number, members: &[u8]| {
        Configuration::new(number, members.iter().map(|member| id(*member)).collect(), Instance::ZERO).unwrap()
    };
    let node = cluster.node(3);
    assert!(!node.discovered(id(1), &of(2, &[1, 2])) && !node.is_removed());
    assert!(node.discovered(id(1), &of(3, &[1, 2, 3])), "it may go over at once");
}

#[test]
fn removal_waits_briefly_for_remaining_members() {
    for comes_to_serve in [true, false] {
        let (mut cluster, _) = cluster(3);
        cluster.run(100);
        let leader = cluster.leader().unwrap();
        let (stays, goes) = (leader % 3 + 1, (leader + 1) % 3 + 1);
        let node = cluster.node(leader);
        let status = ReplicaStatus { condition: Condition::CatchingUp, ..node.core.cx.peers.statuses.of(id(stays)) };
        let time_ms = node.core.cx.engine.environment().clock.now_ms();
        node.on_peer_status(id(stays), status, time_ms);
        let answer = cluster.begin_change(leader, remove(goes));
        cluster.until("it is answered", |cluster| {
            if !comes_to_serve {
                cluster.node(leader).on_peer_status(id(stays), status, time_ms);
            }
            answer.lock().is_some()
        });
        match answer.lock().take().unwrap() {
            Ok(()) => assert!(comes_to_serve),
            Err(why) => assert!(!comes_to_serve && why.contains("have the whole state"), "{why}"),
        }
    }
}

/// In a new session, a donor may answer a request that the replica made with its old disk. The promise in that
/// checkpoint could be mistaken for one that a leader gave after a barrier.
#[test]
fn checkpoint_gives_no_vote_after_disk_loss() {
    let mut cluster = Cluster::new(3);
    cluster.put(1, "before");
    cluster.check_equal(&[1, 2, 3]);
    cluster.kill(2);
    cluster.start_empty(3, 1);
    cluster.run(1);
    cluster.node(1).begin_donation(id(3)).unwrap();
    cluster.run(10);
    cluster.kill(3);
    cluster.start(3);
    assert!(cluster.node(3).core.ordering.paxos.is_silent(), "O4");
    cluster.heal();
    cluster.check_equal(&[1, 2, 3]);
}

/// Simulates a crash between receiving the state and persisting the incarnation.
#[test]
fn new_disk_never_reuses_old_batch_ids() {
    let mut cluster = Cluster::new(3);
    cluster.put(3, "before");
    cluster.start_empty(3, 1);
    cluster.check_equal(&[1, 2, 3]);
    let engine = &cluster.node(3).core.cx.engine;
    for name in ["facts", "facts.copy"] {
        engine.environment().disk.remove_file(&engine.directory().catalog().join(name)).unwrap();
    }
    cluster.kill(3);
    cluster.start(3);
    let node = cluster.node(3);
    assert!(node.core.ordering.batches.incarnation() > Some(node.core.cx.incarnation), "O3");
}

#[test]
fn empty_replica_gets_handoff_after_membership_change() {
    for stops_in_the_middle in [false, true] {
        let (mut cluster, keys) = cluster(3);
        assert_eq!(cluster.change(1, add(4)), Ok(()));
        if stops_in_the_middle {
            (1..=3).for_each(|number| cluster.node(number).core.cx.options.handoff.per_tick = 1);
            (1..=3).for_each(|number| cluster.node(number).core.cx.options.handoff.part = 1);
        }
        cluster.start_empty(4, 1);
        cluster
            .until("it takes requests", |cluster| cluster.node(4).handoff().is_some() && cluster.node(4).is_serving());
        cluster.put(4, "own");
        if stops_in_the_middle {
            assert!(cluster.node(4).handoff().is_some_and(|report| !report.is_done));
            cluster.power_cut(4);
            (1..=3).for_each(|number| cluster.node(number).core.cx.options.handoff.per_tick = 1 << 20);
            cluster.heal();
        }
        cluster.check_equal(&[1, 2, 3, 4]);
        assert!(cluster.node(4).handoff().is_some_and(|report| report.is_done));
        assert_eq!(cluster.node(4).transfer(), None);
        cluster.is_there(4, &[keys, vec!["own".into()]].concat());
    }
}

/// The replica's last WAL write has no promise, and no checkpoint shows that it ever had one.
#[test]
fn added_replica_keeps_vote_after_crash_at_change() {
    let mut cluster = Cluster::of(3, RecoveryMode::Classic);
    cluster.put(1, "k");
    assert_eq!(cluster.change(1, add(4)), Ok(()));
    cluster.run(20);
    cluster.slow_down();
    cluster.start_empty(4, 1);
    cluster.until("it serves", |cluster| cluster.serves(4));
    cluster.run(20);
    let leader = cluster.leader().unwrap();
    cluster.begin_change(leader, add(5));
    for number in [leader, 1, 2, 3, 4, leader, 4] {
        while cluster.node(4).configuration().id() == 2 && cluster.cycle(id(number)) {}
    }
    assert_eq!(cluster.node(4).configuration().id(), 3);
    cluster.cut_off(4);
    let batch = BatchId { proxy: 1, incarnation: 9, sequence: 1 };
    cluster.node(4).core.ordering.payload_arrived(batch, "p".into()).unwrap();
    assert!(cluster.node(4).core.ordering.store_payload(batch).unwrap());
    cluster.cycle(id(4));
    cluster.kill(4);
    cluster.run(20);
    cluster.speed_up();
    // Of the five members, one never started and one is killed here.
    cluster.heal();
    cluster.kill(leader);
    cluster.until("three serve", |cluster| (1..=4).all(|number| number == leader || cluster.serves(number)));
    cluster.put(4, "after");
    cluster.heal();
    cluster.check_equal(&[1, 2, 3, 4]);
}
