//! Hand-offs under adverse conditions.

use super::cluster::{Cluster, id};
use super::handoff::{busy, missed, report, slow, write};
use crate::node::ReadAhead;
use crate::node::ReadyReads;
use crate::paxos::{Barrier, CycleNumber, Delivered, DeliveredContent};
use crate::repair_log::RepairKind;
use skink_engine::command::{Command, DatabaseCommand, Put, PutMode, StringCommand, Transaction};

/// Returns a cluster with a slow hand-off in progress.
pub(super) fn begun() -> Cluster {
    begin(missed(&busy(900)))
}

fn begin(mut cluster: Cluster) -> Cluster {
    slow(&mut cluster);
    for number in [1, 2] {
        cluster.node(number).core.cx.options.handoff.per_tick = 64;
    }
    cluster.until("the hand-off has begun", |cluster| cluster.node(3).handoff().is_some_and(|it| it.versions > 0));
    cluster
}

/// Asserts that the recovering replica answers a write and a single-key read before the hand-off completes.
pub(super) fn serves(cluster: &mut Cluster, written: &str, read: &str) {
    let answer = cluster.write(3, written);
    let touches = cluster.touches(read);
    let told = cluster.ask(3, vec![touches]);
    let is_read = |told: &[(ReadyReads, bool)]| told.iter().any(|(passes, _)| *passes != ReadyReads::Some(Vec::new()));
    cluster.until("both are answered", |_| answer.lock().is_some() && is_read(&told.lock()));
    assert!(answer.lock().take().unwrap().is_ok());
    assert!(!report(cluster, 3).is_done, "both must be answered before the hand-off completes");
}

/// Clients that multiplex all requests over one connection send such batches.
#[test]
fn multi_key_read_after_write_blocks_nothing() {
    let mut cluster = begun();
    let put = Command::from(Put::new(PutMode::Upsert, "new", "new"));
    let keys = ["busy/7", "quiet"].map(Into::into).to_vec();
    let answer = cluster.submit_with_local_reads(3, vec![put, StringCommand::ReadMany { keys }.into()]);
    serves(&mut cluster, "other", "busy/9");
    cluster.until("both are answered", |_| answer.lock().is_some());
    assert!(answer.lock().take().unwrap().is_ok_and(|replies| replies.len() == 2));
    assert!(!report(&mut cluster, 3).is_done);
    cluster.check_equal(&[1, 2, 3]);
}

/// A client that refills a cache writes exactly the keys that have just expired.
#[test]
fn wide_sweep_does_not_block_its_keys() {
    let mut cluster = begun();
    let leader = cluster.leader().unwrap();
    cluster.node(leader).sweep(super::sweeps(busy(500)));
    cluster.run(5);
    serves(&mut cluster, "busy/7", "busy/9");
    cluster.check_equal(&[1, 2, 3]);
}

#[test]
fn not_serving_while_blocked_on_whole_state() {
    let mut cluster = begun();
    cluster.until("it serves", |cluster| cluster.node(3).is_serving());
    cluster.execute(1, Command::from(DatabaseCommand::FlushAll));
    cluster.run(5);
    assert!(!report(&mut cluster, 3).is_done && !cluster.node(3).is_serving());
    cluster.check_equal(&[1, 2, 3]);
    cluster.until("it serves again", |cluster| cluster.node(3).is_serving());
}

#[test]
fn no_read_ahead_during_handoff() {
    let mut cluster = begun();
    let read_ahead = ReadAhead::new(&cluster.node(3).core.cx.engine);
    cluster.node(3).set_read_ahead(read_ahead);
    write(&mut cluster, &busy(400));
    cluster.run(5);
    assert!(!report(&mut cluster, 3).is_done);
    assert!(cluster.node(3).core.execution.backlog().len() > 300);
    assert_eq!(cluster.node(3).core.execution.read_ahead().map(ReadAhead::last), Some(0));
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn peer_checkpoints_do_not_block_requests() {
    let mut cluster = begun();
    for _ in 0..8 {
        cluster.node(1).checkpoint(Box::new(drop));
        cluster.run(2);
    }
    serves(&mut cluster, "other", "busy/9");
    cluster.check_equal(&[1, 2, 3]);
}

#[test]
fn checkpoint_requested_during_handoff_is_not_reproposed_forever() {
    let mut cluster = missed(&busy(900));
    cluster.until("a donor is asked for", |cluster| cluster.node(3).recovery.phase().is_seeking_donor());
    cluster.node(3).checkpoint(Box::new(drop));
    let mut cluster = begin(cluster);
    cluster.run(5);
    assert_eq!(cluster.node(3).core.ordering.batches.len(), 1, "it is behind the cut");
    let donor = report(&mut cluster, 3).donor.get();
    cluster.kill(donor);
    // The checkpoint marker is covered by the next donor's cut.
    cluster.until("another donor takes over", |cluster| report(cluster, 3).donor != id(donor));
    cluster.node(3 - donor).core.cx.options.handoff.per_tick = 1 << 20;
    cluster.heal();
    cluster.check_equal(&[1, 2, 3]);
    assert_eq!(cluster.node(3).core.ordering.batches.len(), 0);
}

/// No replica still has the headers after the cut, and the donor has released its pin.
#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn interrupted_handoff_resumes_from_later_cut() {
    let mut cluster = begun();
    cluster.power_cut(3);
    for _ in 0..2 {
        write(&mut cluster, &busy(1500));
        cluster.check_equal(&[1, 2]);
    }
    cluster.run(30);
    cluster.heal();
    cluster.until("it goes on", |cluster| {
        assert!(!cluster.node(3).recovery.download.is_receiving(), "a whole checkpoint comes");
        cluster.node(3).handoff().is_some()
    });
    for number in [1, 2] {
        cluster.node(number).core.cx.options.handoff.per_tick = 64;
    }
    serves(&mut cluster, "other", "busy/9");
    for number in [1, 2] {
        cluster.node(number).core.cx.options.handoff.per_tick = 1 << 20;
    }
    cluster.until("all of it is handed over", |cluster| {
        assert!(!cluster.node(3).recovery.download.is_receiving(), "a whole checkpoint comes");
        report(cluster, 3).is_done
    });
    cluster.check_equal(&[1, 2, 3]);
    cluster.has(3, &busy(500));
}

#[test]
fn corrupt_donor_is_replaced_and_repaired() {
    let mut cluster = begun();
    let donor = report(&mut cluster, 3).donor.get();
    cluster.damage(donor);
    cluster.until("another donor takes over", |cluster| report(cluster, 3).donor != id(donor));
    cluster.node(3 - donor).core.cx.options.handoff.per_tick = 1 << 20;
    cluster.until("it is repaired", |cluster| cluster.began_again.contains(&donor) && cluster.node(donor).is_ready());
    cluster.check_equal(&[1, 2, 3]);
}

/// Without sessions the hand-off would stop, and nothing else frees disk space.
#[test]
fn full_disk_keeps_handoff_sessions_open() {
    let mut cluster = begun();
    let node = cluster.node(3);
    let mut instance = node.core.execution.delivered();
    let barrier = Barrier { replica: id(1), incarnation: 1 };
    let delivered = (0..1 << 17).map(|_| {
        instance = instance.next();
        Delivered { instance, cycle: CycleNumber::default(), content: DeliveredContent::Barrier(barrier) }
    });
    node.core.execution.deliver(delivered.collect());
    node.core.execution.set_blocked(Some("no room".into()));
    assert!(!node.core.execution.is_stalled());
    node.core.execution.set_snapshot_index(None);
    assert!(node.core.execution.is_stalled());
}

/// The commands already executed on the key are also in the next donor's cut.
#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn hot_key_commands_execute_once_across_donor_failover() {
    let mut cluster = begun();
    let increment = |key: String| Command::from(StringCommand::Increment { key: key.into(), by: 1 });
    let both = |number: usize| {
        let commands = vec![increment("all".into()), increment(format!("busy-count/{number}"))];
        Command::from(Transaction { preconditions: Vec::new(), commands, all_or_nothing: false })
    };
    let is_read = |told: &[(ReadyReads, bool)]| told.iter().any(|(passes, _)| *passes != ReadyReads::Some(Vec::new()));
    let touches = cluster.touches("all");
    let told = cluster.ask(3, vec![touches.clone()]);
    cluster.until("it is here", |_| is_read(&told.lock()));
    let donor = report(&mut cluster, 3).donor.get();
    let other = 3 - donor;
    let write = |cluster: &mut Cluster, numbers: std::ops::Range<usize>| {
        let answers: Vec<_> = numbers.map(|number| cluster.execute(other, both(number))).collect();
        cluster.until("all are answered", |_| answers.iter().all(|answer| answer.lock().is_some()));
    };
    // Each transaction's second key has not been transferred yet.
    write(&mut cluster, 0..400);
    cluster.run(5);
    let first = cluster.ask(3, vec![touches.clone()]);
    cluster.until("it waits", |cluster| cluster.node(3).out_of_order_counts().parked_reads == 1);
    cluster.kill(donor);
    cluster.until("another donor takes over", |cluster| report(cluster, 3).donor == id(other));
    write(&mut cluster, 400..410);
    let second = cluster.ask(3, vec![touches]);
    cluster.until("both are answered", |_| is_read(&first.lock()) && is_read(&second.lock()));
    assert!(!report(&mut cluster, 3).is_done);
    cluster.node(other).core.cx.options.handoff.per_tick = 1 << 20;
    cluster.heal();
    cluster.check_equal(&[1, 2, 3]);
}

/// Returns a cluster that takes no size-triggered checkpoints, its leader and followers, and some keys to write.
fn with_a_log() -> (Cluster, [u8; 3], Vec<String>) {
    let mut cluster = Cluster::new(3);
    (1..=3).for_each(|number| cluster.node(number).core.cx.options.checkpoint_log_bytes = u64::MAX);
    cluster.until("all serve", |cluster| (1..=3).all(|number| cluster.serves(number)));
    let leader = cluster.leader().unwrap();
    let who = [leader, leader % 3 + 1, (leader + 1) % 3 + 1];
    let keys: Vec<String> = (0..10).map(|number| format!("logged-{number}")).collect();
    (cluster, who, keys)
}

#[test]
fn corrupt_wal_batch_is_fetched_from_peers() {
    let (mut cluster, [leader, other, _], keys) = with_a_log();
    keys.iter().for_each(|key| cluster.put(leader, key));
    // Corruption in the last write would look like a torn write, so let another one follow.
    cluster.run(20);
    cluster.damage_log(other);
    cluster.kill(other);
    cluster.start(other);
    cluster.until("it serves", |cluster| cluster.serves(other));
    cluster.is_there(other, &keys);
    check_wal_repair(&mut cluster, other);
}

/// Checks that a replica records one repair for the corrupt batches of a WAL file, and ends it with a checkpoint.
fn check_wal_repair(cluster: &mut Cluster, number: u8) {
    cluster.until("it is recorded", |cluster| cluster.node(number).repairs().count(RepairKind::Wal) > 0);
    cluster.heal();
    cluster.check_equal(&[1, 2, 3]);
    cluster.until("it is finished", |cluster| !cluster.node(number).repairs().has_unfinished(RepairKind::Wal));
    let repairs: Vec<_> = cluster.node(number).repairs().repairs().collect();
    assert!(matches!(repairs[..], [repair] if repair.file.ends_with(".log")), "{repairs:?}");
}

#[test]
fn corrupt_batch_at_peer_does_not_block_recovery() {
    let (mut cluster, [leader, other, gone], keys) = with_a_log();
    cluster.kill(other);
    keys.iter().for_each(|key| cluster.put(leader, key));
    cluster.damage_log(leader);
    cluster.kill(gone);
    cluster.start(other);
    cluster.until("it serves", |cluster| cluster.serves(other));
    cluster.is_there(other, &keys);
    check_wal_repair(&mut cluster, leader);
}

#[test]
fn cut_is_released_when_recipient_dies_or_hangs() {
    for is_killed in [true, false] {
        let mut cluster = missed(&busy(1000));
        (1..=2).for_each(|number| cluster.node(number).core.cx.options.handoff.per_tick = 1);
        let cuts =
            |cluster: &mut Cluster| (1..=2).map(|number| cluster.node(number).donor.handoff.cuts()).sum::<usize>();
        cluster.until("the donor holds a cut", |cluster| cuts(cluster) == 1);
        if is_killed {
            cluster.kill(3);
        }
        for _ in 0..if is_killed { 0 } else { 600 } {
            for number in 1..=2 {
                cluster.node(number).tick().unwrap();
                cluster.cycle(id(number));
            }
        }
        assert_eq!(cuts(&mut cluster), 0);
    }
}
