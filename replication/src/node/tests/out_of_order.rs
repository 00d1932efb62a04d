//! Out-of-order execution in edge cases: very many keys, large batches, a clock that is ahead.

use super::cluster::{Cluster, id};
use super::handoff::{busy, write};
use crate::recovery::RecoveryMode;
use skink_engine::command::{Command, Expiry, KeyspaceCommand, Put, PutMode, Reply};

/// Runs `meanwhile` while replica 3 is down, then restarts it with in-order execution disabled.
fn back_after(meanwhile: impl FnOnce(&mut Cluster)) -> Cluster {
    let mut cluster = Cluster::of(3, RecoveryMode::Speedy);
    cluster.check_equal(&[1, 2, 3]);
    cluster.kill(3);
    for number in 1..=2 {
        cluster.node(number).core.cx.options.checkpoint_log_bytes = u64::MAX;
    }
    write(&mut cluster, &busy(100));
    meanwhile(&mut cluster);
    cluster.heal();
    cluster.node(3).core.cx.options.slice_batches = 0;
    cluster
}

fn replies(cluster: &mut Cluster, number: u8, commands: Vec<Command>) -> Vec<Reply> {
    let answer = cluster.submit(number, commands);
    cluster.until("it is answered", |_| answer.lock().is_some());
    answer.lock().take().unwrap().unwrap()
}

/// Processing all keys of the command once per key would take gigabytes.
#[test]
fn wide_command_is_processed_once() {
    let mut cluster = back_after(|_| ());
    let keys = (0..20_000).map(|number| format!("busy/{number}").into()).collect();
    assert_eq!(replies(&mut cluster, 3, vec![Command::from(KeyspaceCommand::Delete { keys })]), [Reply::Integer(100)]);
    assert_eq!(cluster.node(3).out_of_order_counts().commands, 101);
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn cycle_loads_fewer_batches_when_they_are_large() {
    let put = Command::from(Put::new(PutMode::Upsert, "hot", vec![1; 1000]));
    let mut cluster = back_after(|cluster| (0..60).for_each(|_| drop(replies(cluster, 1, vec![put.clone(); 1100]))));
    let answer = cluster.execute(3, Command::from(KeyspaceCommand::Delete { keys: vec!["hot".into()] }));
    let mut most = 0;
    cluster.until("it is answered", |cluster| {
        for number in [1, 2, 3].repeat(30) {
            let before = cluster.node(3).out_of_order_counts().commands;
            cluster.cycle(id(number));
            most = most.max((cluster.node(3).out_of_order_counts().commands - before) / 1100);
        }
        answer.lock().is_some()
    });
    assert!((1..=44).contains(&most), "{most} batches of more than a megabyte");
}

#[test]
fn in_order_execution_yields_to_dependency_indexing() {
    let delete =
        Command::from(KeyspaceCommand::Delete { keys: (0..2000).map(|number| number.to_string().into()).collect() });
    let mut cluster = Cluster::new(3);
    cluster.check_equal(&[1, 2, 3]);
    (1..=3).for_each(|number| cluster.node(number).core.cx.options.checkpoint_log_bytes = u64::MAX);
    cluster.node(3).core.cx.options.slice_batches = 0;
    (0..50).for_each(|_| drop(replies(&mut cluster, 1, vec![delete.clone()])));
    let node = cluster.node(3);
    node.core.cx.options.slice_batches = 1;
    node.recovery.speedy.dependency_log().clear();
    node.recovery.speedy.assume_clients();
    let before = node.executed();
    node.recovery.enter_delivered(&mut node.core);
    node.execute_in_order().unwrap();
    assert_eq!(node.executed(), before);
    (0..2).for_each(|_| node.recovery.enter_delivered(&mut node.core));
    node.execute_in_order().unwrap();
    assert!(node.executed() > before);
}

#[test]
fn key_expired_by_early_command_is_not_read() {
    let mut cluster = back_after(|cluster| {
        let put = Put { expiry: Expiry::InMs(1000), ..Put::new(PutMode::Upsert, "brief", "v") };
        replies(cluster, 1, vec![Command::from(put)]);
        [1, 2].into_iter().for_each(|number| cluster.advance_clock(number, 3000));
        cluster.put(1, "by clocks that are ahead");
    });
    let delete = Command::from(KeyspaceCommand::Delete { keys: vec!["brief".into()] });
    assert_eq!(replies(&mut cluster, 3, vec![delete]), [Reply::Integer(0)]);
    let node = cluster.node(3);
    let is_read = |time_ms: u64| {
        node.core.cx.engine.store().read(b"brief".into(), time_ms.max(node.machine_ms()), |it| it.is_some()).unwrap()
    };
    assert!(is_read(node.time_ms()), "in order it has not expired yet");
    assert!(!is_read(node.read_time_ms()));
}
