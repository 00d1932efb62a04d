//! Slow and failed checkpoints, and checkpoint coordination between replicas.

use super::cluster::{Cluster, id};
use super::handoff::{busy, write};
use crate::batch::{Refusal, WriteError};
use crate::paxos::Request;
use parking_lot::Mutex;
use skink_engine::command::{Command, KeyspaceCommand};
use std::sync::Arc;

/// Once headers fill half a WAL file, no more are ordered until the next cut, so that cut must not need a log entry.
#[test]
#[ignore = "slow: takes several seconds"]
fn writes_resume_after_slow_checkpoint() {
    for members in [1, 3] {
        let mut cluster = Cluster::new(members);
        cluster.put(1, "before");
        cluster.slow_down();
        let leader = cluster.leader().unwrap();
        cluster.node(leader).checkpoint(Box::new(|_| ()));
        let many = |batch: u32| {
            Command::from(KeyspaceCommand::Delete {
                keys: (0..200).map(|key| format!("{batch}/{key}").into_bytes().into()).collect(),
            })
        };
        let mut answers = Vec::new();
        for batch in 0..800 {
            answers.push(cluster.execute(leader, many(batch)));
            cluster.run(usize::from(batch % 20 == 0));
        }
        cluster.run(100);
        let answered = answers.iter().filter(|answer| answer.lock().is_some()).count();
        assert_eq!(answered == answers.len(), members == 1, "{answered}: a standalone replica has no peer to sync");
        cluster.speed_up();
        cluster.until("all are answered", |_| answers.iter().all(|answer| answer.lock().is_some()));
        cluster.put(leader, "after");
    }
}

/// All replicas are up and reads work; only writes cannot be ordered.
#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn stuck_checkpoint_reports_overload_not_lost_quorum() {
    let mut cluster = Cluster::new(3);
    cluster.put(1, "before");
    cluster.slow_down();
    let leader = cluster.leader().unwrap();
    cluster.node(leader).checkpoint(Box::new(|_| ()));
    let keys = |batch: u32| (0..200).map(|key| format!("{batch}/{key}").into_bytes().into()).collect();
    let mut answers = Vec::new();
    for batch in 0..800 {
        answers.push(cluster.execute(leader, Command::from(KeyspaceCommand::Delete { keys: keys(batch) })));
        cluster.run(usize::from(batch % 20 == 0));
    }
    cluster.until("all are answered", |_| answers.iter().all(|answer| answer.lock().is_some()));
    let late = answers.iter().filter_map(|answer| answer.lock().take().unwrap().err()).collect::<Vec<_>>();
    assert!(
        !late.is_empty() && late.iter().all(|refusal| matches!(refusal, WriteError::Uncertain(_))),
        "{:?}",
        late.first()
    );
    let refused = cluster.write(leader, "more").lock().take();
    assert!(
        matches!(&refused, Some(Err(WriteError::Refused(Refusal::Unavailable(why)))) if why.contains("is overloaded")),
        "{refused:?}"
    );
    cluster.is_there(leader, &["before".to_string()]);
    cluster.speed_up();
    cluster.until("writes are taken again", |cluster| cluster.node(leader).write_refusal().is_none());
    cluster.put(leader, "after");
}

/// A replica is slower while it writes a checkpoint, so checkpoints are staggered.
#[test]
fn checkpoints_are_staggered_with_requester_first() {
    let mut cluster = Cluster::new(3);
    cluster.put(1, "before");
    let leader = cluster.leader().unwrap();
    let after = |replica: u8| replica % 3 + 1;
    for asked in 1..=3 {
        cluster.turns.clear();
        cluster.node(asked).checkpoint(Box::new(|_| ()));
        cluster.until("all have cut", |cluster| cluster.turns.len() == 3);
        let mut expected = [(asked, 0), (after(asked), 1), (after(after(asked)), 2)];
        expected.iter_mut().filter(|(replica, _)| *replica == leader).for_each(|(_, turn)| *turn = 0);
        cluster.turns.sort_unstable();
        expected.sort_unstable();
        assert_eq!(cluster.turns, expected, "{asked} was asked, {leader} leads");
    }
}

#[test]
fn checkpoint_request_fails_without_quorum() {
    let mut cluster = Cluster::new(3);
    cluster.put(1, "before");
    [2, 3].into_iter().for_each(|number| cluster.kill(number));
    let told = Arc::new(Mutex::new(None));
    let tell = Arc::clone(&told);
    cluster.node(1).checkpoint(Box::new(move |result| *tell.lock() = Some(result)));
    cluster.until("it is answered", |_| told.lock().is_some());
    let why = told.lock().take().and_then(Result::err).unwrap().to_string();
    assert!(why.contains("no majority"), "{why}");
    cluster.heal();
    cluster.check_equal(&[1, 2, 3]);
}

/// A returning replica receives all the leader's headers in one message and writes them as one frame.
#[test]
#[ignore = "slow: takes several seconds"]
fn headers_behind_slow_checkpoints_fit_one_wal_file() {
    let mut cluster = Cluster::new(3);
    cluster.put(1, "before");
    let leader = cluster.leader().unwrap();
    cluster.node(leader).core.cx.options.request_timeout *= 100;
    let file_len = cluster.node(leader).core.cx.engine.format().log_file_len as usize;
    for _ in 0..3 {
        cluster.slow_down();
        for batch in 0..file_len / 1200 {
            let keys = (0..200).map(|key| format!("{batch}/{key}").into_bytes().into()).collect();
            let answer = cluster.execute(leader, Command::from(KeyspaceCommand::Delete { keys }));
            cluster.run(2);
            if answer.lock().is_none() {
                break;
            }
        }
        let node = cluster.node(leader);
        let bytes =
            node.core.ordering.paxos.headers_after(node.core.cx.engine.checkpoints().last_checkpoint()).len() * 200 * 4;
        assert!(bytes <= file_len / 4 * 3, "{bytes} bytes of digests are behind the checkpoint");
        cluster.speed_up();
    }
    cluster.put(leader, "after");
}

#[test]
fn headers_before_restart_count_towards_checkpoint() {
    let mut cluster = Cluster::new(3);
    (0..3).for_each(|number| cluster.put(1, &number.to_string()));
    let before = cluster.node(1).core.ordering.wal.frame_bytes();
    cluster.kill(1);
    cluster.start(1);
    assert!(before > 0 && cluster.node(1).core.ordering.wal.frame_bytes() >= before);
}

#[test]
fn request_for_newer_checkpoint_triggers_one() {
    let mut cluster = Cluster::new(3);
    cluster.put(1, "before");
    let at_least = cluster.node(1).executed();
    assert!(cluster.node(1).core.cx.engine.checkpoints().last_checkpoint() < at_least);
    cluster.node(1).inject(id(2), Request::Checkpoint { at_least }).unwrap();
    cluster.take(id(1));
    assert_eq!(cluster.node(1).core.cx.engine.checkpoints().last_checkpoint(), at_least);
}

#[test]
fn follower_needing_space_awaits_leader_marker() {
    let mut cluster = Cluster::new(3);
    cluster.put(1, "before");
    let leader = cluster.leader().unwrap();
    let follower = leader % 3 + 1;
    let cuts_within = |cluster: &mut Cluster, ticks| {
        cluster.put(leader, "more");
        let before = cluster.node(follower).core.cx.engine.checkpoints().last_checkpoint();
        (0..ticks).any(|_| {
            cluster.node(follower).free_space();
            cluster.run(1);
            cluster.node(follower).core.cx.engine.checkpoints().last_checkpoint() > before
        })
    };
    cluster.run(20);
    assert!(!cuts_within(&mut cluster, 70));
    cluster.node(leader).free_space();
    cluster.run(20);
    assert!(!cuts_within(&mut cluster, 70), "the marker has ended that wait");
    assert!(cuts_within(&mut cluster, 70), "no marker comes");
}

#[test]
fn space_is_freed_while_member_is_down_if_it_returns_by_handoff() {
    let mut cluster = Cluster::of(3, crate::recovery::RecoveryMode::Handoff);
    cluster.put(1, "before");
    let leader = cluster.leader().unwrap();
    cluster.run(30);
    cluster.kill(leader % 3 + 1);
    cluster.put(leader, "missed");
    let before = cluster.node(leader).core.cx.engine.checkpoints().last_checkpoint();
    cluster.node(leader).free_space();
    cluster.run(20);
    assert!(cluster.node(leader).core.cx.engine.checkpoints().last_checkpoint() > before);
}

/// A checkpoint truncates the log, which the absent member needs for its replay.
#[test]
fn no_space_checkpoint_while_member_is_down() {
    let mut cluster = Cluster::new(3);
    cluster.put(1, "before");
    let leader = cluster.leader().unwrap();
    let away = leader % 3 + 1;
    let checkpoint_after_asking = |cluster: &mut Cluster| {
        cluster.node(leader).free_space();
        cluster.run(20);
        cluster.node(leader).core.cx.engine.checkpoints().last_checkpoint()
    };
    cluster.kill(away);
    let before = cluster.node(leader).core.cx.engine.checkpoints().last_checkpoint();
    cluster.put(leader, "missed");
    assert_eq!(checkpoint_after_asking(&mut cluster), before);
    cluster.start(away);
    cluster.until("it is back", |cluster| cluster.serves(away));
    cluster.run(20);
    assert!(checkpoint_after_asking(&mut cluster) > before);
}

#[test]
fn ticks_free_entries_covered_by_checkpoint() {
    let mut cluster = Cluster::new(3);
    write(&mut cluster, &busy(2000));
    cluster.check_equal(&[1, 2, 3]);
    cluster.run(20);
    assert!((1..=3).all(|number| !cluster.node(number).core.ordering.paxos.free_dropped(1)));
}

/// Makes a checkpoint of new data fail, as on a temporarily full disk. Nothing is written afterwards.
fn after_a_failure(members: u8) -> (Cluster, u8) {
    let mut cluster = Cluster::new(members);
    cluster.put(1, "acknowledged");
    let leader = cluster.leader().unwrap();
    cluster.slow_down();
    cluster.node(leader).checkpoint(Box::new(|_| ()));
    cluster.until("all have cut", |cluster| cluster.turns.len() == usize::from(members));
    cluster.fail_checkpoints_of(leader);
    assert!(cluster.node(leader).core.cx.engine.checkpoints().last_checkpoint() < cluster.node(leader).executed());
    (cluster, leader)
}

#[test]
fn shutdown_retries_failed_checkpoint() {
    for members in [1, 3] {
        let (mut cluster, leader) = after_a_failure(members);
        let node = cluster.node(leader);
        assert_eq!(node.last_cut().map(|cut| cut.instance), Some(node.executed()));
    }
}

#[test]
fn shutdown_does_not_rely_on_running_checkpoint() {
    let mut cluster = Cluster::new(1);
    cluster.put(1, "acknowledged");
    cluster.slow_down();
    cluster.node(1).checkpoint(Box::new(|_| ()));
    cluster.until("it has cut", |cluster| cluster.turns.len() == 1);
    let last = cluster.node(1).last_cut().unwrap();
    cluster.speed_up();
    assert_eq!(cluster.node(1).core.cx.engine.checkpoint(&last, false).unwrap().instance, last.instance, "once more");
    assert!(cluster.node(1).last_cut().is_none());
    cluster.kill(1);
    cluster.start(1);
    cluster.is_there(1, &["acknowledged".into()]);
}

#[test]
fn follower_retries_its_own_failed_checkpoint() {
    let mut cluster = Cluster::new(3);
    cluster.put(1, "acknowledged");
    let leader = cluster.leader().unwrap();
    let (follower, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    cluster.slow_down();
    cluster.node(leader).checkpoint(Box::new(|_| ()));
    cluster.until("all have cut", |cluster| cluster.turns.len() == 3);
    cluster.fail_checkpoints_of(follower);
    let executed = cluster.node(other).core.cx.engine.checkpoints().last_checkpoint();
    assert!(cluster.node(follower).core.cx.engine.checkpoints().last_checkpoint() < executed);
    cluster.until("there is one", |cluster| {
        cluster.node(follower).core.cx.engine.checkpoints().last_checkpoint() == executed
    });
}

#[test]
fn failed_checkpoint_is_retried_after_interval() {
    for members in [1, 3] {
        let (mut cluster, leader) = after_a_failure(members);
        let executed = cluster.node(leader).executed();
        cluster.run(400);
        assert!(cluster.node(leader).core.cx.engine.checkpoints().last_checkpoint() < executed);
        cluster.until("there is one", |cluster| {
            cluster.node(leader).core.cx.engine.checkpoints().last_checkpoint() >= executed
        });
        let taken = cluster.turns.len();
        cluster.run(1200);
        assert_eq!(cluster.turns.len(), taken, "and no other one");
    }
}
