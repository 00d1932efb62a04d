//! A running replica with clients that falls far behind.

use super::cluster::{Answer, Cluster};
use super::handoff::{busy, report, write};
use crate::batch::BatchOutcome;
use crate::recovery::RecoveryMode;
use skink_engine::command::{Command, KeyspaceCommand, Reply, StringCommand};

const MISSED: usize = 3000;

/// Reconnects replica 3 after a partition. The others still have the log that it missed, and it executes one batch per
/// time slice.
fn healed(busy_keys: usize) -> Cluster {
    let mut cluster = Cluster::of(3, RecoveryMode::Handoff);
    cluster.put(1, "gone");
    cluster.check_equal(&[1, 2, 3]);
    (1..=3).for_each(|number| cluster.node(number).core.cx.options.checkpoint_log_bytes = u64::MAX);
    let options = &mut cluster.node(3).core.cx.options;
    (options.slice_batches, options.handoff.busy_keys) = (1, busy_keys);
    cluster.cut_off(3);
    cluster.until("the others have a leader", |cluster| cluster.leader().is_some());
    // The burst must not cause a hand-off between the others, whose checkpoint would trim the log.
    let lag = cluster.node(1).core.cx.options.handoff.lag;
    (1..=2).for_each(|number| cluster.node(number).core.cx.options.handoff.lag = 100 * MISSED);
    let answers: Vec<_> = busy(MISSED).iter().map(|key| cluster.update(1, key)).collect();
    cluster.until("all are answered", |_| answers.iter().all(|answer| answer.lock().is_some()));
    cluster.run(30);
    cluster.until("both have executed it", |cluster| cluster.node(1).executed() == cluster.node(2).executed());
    (1..=2).for_each(|number| cluster.node(number).core.cx.options.handoff.lag = lag);
    cluster.heal();
    cluster
}

fn append(cluster: &mut Cluster, key: &str) -> Answer<BatchOutcome> {
    cluster.execute(3, Command::from(StringCommand::Append { key: key.to_owned().into(), bytes: "+".into() }))
}

/// Writes at replica 3 until it has caught up, and checks that each reply matches the write's position in the log.
fn serve(cluster: &mut Cluster) {
    let mut answers = Vec::new();
    cluster.until("it has caught up", |cluster| {
        answers.push(append(cluster, "busy/7"));
        cluster.node(3).executed().get() > MISSED as u64 && cluster.node(3).is_up_to_date()
    });
    cluster.until("all are answered", |_| answers.iter().all(|answer| answer.lock().is_some()));
    for (answer, len) in answers.iter().zip("busy/7+".len() as i64..) {
        assert_eq!(answer.lock().take().unwrap().unwrap(), [Reply::Integer(len)]);
    }
    cluster.check_equal(&[1, 2, 3]);
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn handoff_after_partition_loses_no_replies() {
    let mut cluster = healed(usize::MAX);
    let removed = cluster.execute(3, Command::from(KeyspaceCommand::Delete { keys: vec!["gone".into()] }));
    cluster.until("it is answered ahead of order", |_| removed.lock().is_some());
    assert!(!cluster.node(3).is_in_order() && cluster.node(3).handoff().is_none());
    cluster.node(3).core.cx.options.handoff.busy_keys = 1000;
    serve(&mut cluster);
    assert!(report(&mut cluster, 3).is_done);
    let (commands, ..) = cluster.node(3).counts();
    assert!(commands < MISSED as u64 / 3, "{commands} commands were executed");
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn small_backlog_is_replayed_without_handoff() {
    let mut cluster = healed(2 * MISSED);
    serve(&mut cluster);
    assert_eq!(cluster.node(3).handoff(), None);
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn held_batches_resume_when_peers_disconnect() {
    let mut cluster = healed(usize::MAX);
    let mut answers = vec![append(&mut cluster, "busy/7")];
    cluster.until("it is answered ahead of order", |_| answers[0].lock().is_some());
    cluster.run(2);
    answers.push(append(&mut cluster, "busy/7"));
    cluster.node(3).core.cx.options.handoff.busy_keys = 1;
    while !cluster.node(3).recovery.holds_batches() {
        assert!(cluster.node(3).core.cx.now < 1000, "nothing is held back");
        cluster.node(3).tick().unwrap();
    }
    answers.push(append(&mut cluster, "busy/7"));
    assert_eq!((cluster.node(3).recovery.held_batches(), cluster.node(3).outstanding()), (1, 2));
    cluster.cut_off(3);
    cluster.until("it goes on", |cluster| cluster.node(3).core.ordering.batches.len() == 2);
    cluster.heal();
    cluster.until("all are answered", |_| answers.iter().all(|answer| answer.lock().is_some()));
    assert!(answers.iter().all(|answer| answer.lock().take().unwrap().is_ok()));
    cluster.check_equal(&[1, 2, 3]);
}

#[test]
fn outdated_former_leader_does_not_retake_leadership() {
    let mut cluster = Cluster::of(3, RecoveryMode::Handoff);
    cluster.put(1, "before");
    cluster.check_equal(&[1, 2, 3]);
    assert_eq!(cluster.leader(), Some(3));
    cluster.cut_off(3);
    for _ in 0..2 {
        write(&mut cluster, &busy(1500));
        cluster.check_equal(&[1, 2]);
    }
    cluster.run(30);
    let (leader, promise) = (cluster.leader(), cluster.node(1).core.ordering.paxos.promise());
    cluster.heal();
    cluster.check_equal(&[1, 2, 3]);
    assert_eq!((cluster.leader(), cluster.node(1).core.ordering.paxos.promise()), (leader, promise));
    assert!(report(&mut cluster, 3).is_done);
}
