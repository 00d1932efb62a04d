//! The paper's two techniques, outside hand-off mode: executing new commands alongside old ones, and fetching segments
//! from a donor.

use super::cluster::{Cluster, Told, id};
use super::handoff::{busy, report, write};
use crate::node::ReadyReads;
use crate::paxos::{CycleNumber, Delivered, DeliveredContent};
use crate::recovery::RecoveryMode;
use crate::types::header::{BatchId, Content, Digests, Header, KeyDigests};
use skink_engine::command::{Command, KeyspaceCommand, StringCommand};

fn away(missed: usize) -> Cluster {
    let mut cluster = Cluster::new(3);
    cluster.check_equal(&[1, 2, 3]);
    cluster.kill(3);
    write(&mut cluster, &busy(missed));
    cluster
}

#[test]
fn independent_new_commands_execute_during_replay() {
    let mut cluster = away(500);
    (1..=2).for_each(|number| cluster.node(number).core.cx.options.handoff.per_tick = 1);
    cluster.heal();
    cluster.node(3).core.cx.engine.store().install_all().unwrap();
    cluster.put(3, "own");
    cluster.update(1, "busy/100");
    write(&mut cluster, &["free".into()]);
    cluster.run(5);
    cluster.has(3, &["free".into()]);
    assert_eq!(cluster.node(3).new_commands(), 2);
    (1..=2).for_each(|number| cluster.node(number).core.cx.options.handoff.per_tick = 1 << 20);
    cluster.check_equal(&[1, 2, 3]);
    assert_eq!(cluster.node(3).new_commands(), 3);
}

#[test]
fn answer_before_header_write_survives_power_loss() {
    let mut cluster = away(500);
    cluster.heal();
    let mut answer = None;
    for number in [1, 2, 3].repeat(30) {
        cluster.cycle(id(number));
        if cluster.node(3).core.ordering.wal.defers() && answer.is_none() {
            answer = Some(cluster.write(3, "new"));
        }
    }
    assert!(matches!(*answer.unwrap().lock(), Some(Ok(_))));
    assert!(cluster.node(3).core.ordering.paxos.durable().get() < 500);
    (1..=3).for_each(|number| cluster.power_cut(number));
    cluster.heal();
    cluster.check_equal(&[1, 2, 3]);
    cluster.is_there(3, &["new".into()]);
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn segments_come_from_donor_when_checkpoint_is_unusable() {
    for loses_disk in [false, true] {
        let mut cluster = away(2000);
        cluster.check_equal(&[1, 2]);
        cluster.run(30);
        if loses_disk {
            cluster.start_empty(3, 1)
        } else {
            cluster.heal();
            cluster.put(3, "its reply is not lost");
        }
        cluster.check_equal(&[1, 2, 3]);
        assert!(report(&mut cluster, 3).is_done);
        assert_eq!(cluster.node(3).transfer(), None);
    }
}

#[test]
fn speedy_empty_replica_answers_before_replay_ends() {
    let mut cluster = Cluster::of(3, RecoveryMode::Speedy);
    cluster.put(3, "of the old disk");
    cluster.kill(3);
    write(&mut cluster, &busy(500));
    (1..=2).for_each(|number| cluster.node(number).core.cx.options.handoff.per_tick = 1);
    cluster.start_empty(3, 1);
    cluster.until("it takes requests", |cluster| cluster.node(3).is_serving());
    cluster.put(3, "of the new disk");
    assert!(cluster.node(3).lag() > 300, "{}", cluster.node(3).lag());
    cluster.power_cut(3);
    (1..=2).for_each(|number| cluster.node(number).core.cx.options.handoff.per_tick = 1 << 20);
    cluster.heal();
    cluster.check_equal(&[1, 2, 3]);
    cluster.put(3, "of its next start");
    cluster.is_there(1, &["of the old disk", "of the new disk", "of its next start"].map(String::from));
}

#[test]
fn cold_replay_pauses_while_client_awaits_payload() {
    let mut cluster = Cluster::new(3);
    cluster.check_equal(&[1, 2, 3]);
    write(&mut cluster, &vec!["in its own log".into(); 50]);
    (0..2).for_each(|_| cluster.put(3, "in its own log"));
    cluster.kill(3);
    write(&mut cluster, &busy(300));
    cluster.heal();
    let touches = cluster.touches("busy/299");
    cluster.ask(3, vec![touches]);
    for number in [1, 2, 3].repeat(100) {
        if !cluster.node(3).recovery.speedy.expects_payload() {
            cluster.cycle(id(number));
        }
    }
    cluster.node(3).recovery.speedy.end_reads(true);
    let before = cluster.node(3).executed();
    cluster.node(3).recovery.speedy.dependency_log().index(usize::MAX, before);
    cluster.node(3).execute_in_order().unwrap();
    assert_eq!(cluster.node(3).executed(), before);
    cluster.node(3).core.execution.set_installed(true);
    cluster.node(3).execute_in_order().unwrap();
    assert!(cluster.node(3).executed() > before);
}

#[test]
fn header_write_briefly_yields_to_client_payload() {
    let mut cluster = away(500);
    cluster.heal();
    let touches = cluster.touches("busy/499");
    cluster.ask(3, vec![touches]);
    for number in [1, 2, 3].repeat(100) {
        if !cluster.node(3).recovery.speedy.expects_payload() {
            cluster.cycle(id(number));
        }
    }
    let node = cluster.node(3);
    node.recovery.speedy.end_reads(true);
    let are_due = [(); 4].map(|()| {
        node.core.ordering.wal.tick().unwrap();
        node.is_write_due()
    });
    assert_eq!(are_due, [false, false, false, true]);
}

/// Restarts replica 3, with payloads that no client needs throttled to one per tick.
fn back_slowly(cluster: &mut Cluster) {
    (1..=2).for_each(|number| cluster.node(number).core.cx.options.handoff.per_tick = 1);
    cluster.heal();
    cluster.node(3).core.cx.engine.store().install_all().unwrap();
}

fn read(cluster: &mut Cluster, keys: &[impl AsRef<[u8]>]) -> Told {
    let touches = cluster.touches_all(keys);
    cluster.ask(3, vec![touches])
}

fn is_read(told: &Told) -> bool {
    told.lock().iter().any(|(passes, may_read)| *passes != ReadyReads::Some(Vec::new()) && *may_read)
}

fn execute(cluster: &mut Cluster, command: Command) {
    let answer = cluster.execute(1, command);
    cluster.until("it is answered", |_| answer.lock().is_some());
}

#[test]
fn key_of_wide_command_is_read_early() {
    let mut cluster = away(500);
    let entries = (0..300).map(|number| (format!("wide/{number}").into(), "v".into())).collect();
    execute(&mut cluster, Command::from(StringCommand::PutMany { entries, only_if_none_exists: false }));
    let leader = cluster.leader().unwrap();
    cluster.node(leader).sweep(super::sweeps(busy(500)));
    cluster.run(5);
    back_slowly(&mut cluster);
    for key in ["wide/7", "busy/400"] {
        let told = read(&mut cluster, &[key]);
        cluster.until(key, |_| is_read(&told));
        assert!(cluster.node(3).lag() > 400 && cluster.node(3).out_of_order_counts().commands < 10, "{key}");
    }
}

/// The read needs more batches at once than fit in memory.
#[test]
#[ignore = "slow: takes several seconds"]
fn unservable_early_read_is_not_retried_every_cycle() {
    let mut cluster = away(500);
    let keys: Vec<String> = (0..120).map(|number| format!("deleted/{number}")).collect();
    keys.iter().for_each(|key| drop(cluster.update(1, key)));
    execute(
        &mut cluster,
        Command::from(KeyspaceCommand::Delete { keys: keys.iter().cloned().map(Into::into).collect() }),
    );
    execute(&mut cluster, Command::from(StringCommand::Increment { key: "last".into(), by: 1 }));
    back_slowly(&mut cluster);
    let first = read(&mut cluster, &keys[..1]);
    cluster.run(30);
    let second = read(&mut cluster, &["last"]);
    cluster.run(10);
    assert_eq!([is_read(&first), is_read(&second)], [false, true]);
    cluster.until("the first one is answered, too", |cluster| cluster.node(3).out_of_order_counts().parked_reads == 0);
}

#[test]
fn wide_read_requests_payloads_together() {
    let mut cluster = away(500);
    back_slowly(&mut cluster);
    cluster.run(30);
    read(&mut cluster, &busy(350)[300..]);
    for number in [1, 2, 3].repeat(100) {
        if !cluster.node(3).recovery.speedy.expects_payload() {
            cluster.cycle(id(number));
        }
    }
    let asked: usize = (1..=2).map(|to| super::fetch_requests::asked(&mut cluster, 3, to)).sum();
    assert!(asked > 40, "{asked}: some may have come by themselves");
}

#[test]
fn few_large_batches_count_as_backlog() {
    let mut cluster = Cluster::new(3);
    cluster.check_equal(&[1, 2, 3]);
    let node = cluster.node(3);
    node.core.execution.set_installed(true);
    assert!(!node.core.is_behind() && node.is_up_to_date());
    let mut instance = node.executed();
    let delivered = (1..=10).map(|sequence| {
        instance = instance.next();
        let digests = Digests::Keys(KeyDigests::default());
        let content =
            Content::Commands { guard: None, payload_len: 32 << 20, payload_crc: 0, max_written: 0, work: 0, digests };
        let header = Header { id: BatchId { proxy: 9, incarnation: 1, sequence }, time_ms: 0, content }.into();
        Delivered {
            instance,
            cycle: CycleNumber::default(),
            content: DeliveredContent::Header { header, payload: None },
        }
    });
    node.core.execution.deliver(delivered.collect());
    assert!(node.core.is_behind() && !node.is_up_to_date());
    while node.core.execution.skip_next(instance).is_some() {}
    assert!(!node.core.is_behind() && node.is_up_to_date());
}
