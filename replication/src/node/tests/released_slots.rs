//! Recovery across the release of a cluster's slots.

use super::cluster::{Answer, Cluster};
use super::handoff::{busy, slow, write};
use crate::batch::BatchOutcome;
use crate::node::{ReadBatch, ReadSet, ReadView, ReadyReads};
use crate::recovery::RecoveryMode;
use skink_engine::command::{Command, CommandError, Move, ReadTime, Reply, Step, StringCommand};
use skink_engine::key::slot::{Slot, SlotSet};
use std::sync::Arc;

fn not_served(key: &str) -> Reply {
    Reply::Failed(CommandError::NotServed(Slot::of(key.as_bytes())))
}

fn reply(cluster: &mut Cluster, answer: &Answer<BatchOutcome>) -> Reply {
    cluster.until("a command is answered", |_| answer.lock().is_some());
    answer.lock().take().unwrap().unwrap().remove(0)
}

fn take_step(cluster: &mut Cluster, step: Step) {
    let change = cluster.node(1).core.cx.engine.store().ownership().change(step);
    let answer = cluster.execute(1, change.into());
    assert!(matches!(reply(cluster, &answer), Reply::Written(_)));
}

/// The slots of the keys that these tests write and read, apart from their backlogs.
fn slots() -> SlotSet {
    ["a", "b", "quiet", "late"].into_iter().map(|key| Slot::of(key.as_bytes())).collect()
}

fn release(cluster: &mut Cluster) {
    let moving = Move { slots: slots(), peer: "other".into(), peer_cluster: 1, peer_steps: 0 };
    for step in [Step::Export(moving), Step::Freeze, Step::Release { compared_at_ms: 0 }] {
        take_step(cluster, step);
    }
}

/// Reads a key linearizably at replica 3.
fn read(cluster: &mut Cluster, key: &'static str) -> Reply {
    let command = Command::from(StringCommand::Read { key: key.into() });
    let (engine, seen) = (Arc::clone(&cluster.node(3).core.cx.engine), Answer::default());
    let plan = engine.store().plan(command);
    let (read_sets, told) = (vec![ReadSet::of(&plan)], Arc::clone(&seen));
    let callback = Arc::new(move |ready, view: Result<ReadView, _>| {
        if ready != ReadyReads::Some(Vec::new()) {
            *told.lock() = view.unwrap().read_local(&engine, &plan, ReadTime::at(0)).unwrap();
        }
    });
    cluster.node(3).when_current(ReadBatch { read_sets, allows_stale: false, callback });
    cluster.until("the read is answered", |_| seen.lock().is_some());
    seen.lock().take().unwrap()
}

/// Lets replica 3 miss a backlog, which ends with a write of two keys.
fn miss_backlog(cluster: &mut Cluster) {
    write(cluster, &busy(60));
    let entries = ["a", "b"].map(|key| (key.into(), "refused".into())).into();
    let answer = cluster.execute(1, StringCommand::PutMany { entries, only_if_none_exists: false }.into());
    assert_eq!(reply(cluster, &answer), not_served("a"));
    cluster.run(30);
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn no_request_overtakes_a_release_or_sees_a_refused_write() {
    for (mode, misses_release) in RecoveryMode::ALL.into_iter().flat_map(|mode| [(mode, true), (mode, false)]) {
        let mut cluster = Cluster::of(3, mode);
        cluster.put(1, "quiet");
        if !misses_release {
            release(&mut cluster);
        }
        cluster.check_equal(&[1, 2, 3]);
        (1..=2).for_each(|number| cluster.node(number).core.cx.options.checkpoint_log_bytes = u64::MAX);
        cluster.kill(3);
        write(&mut cluster, &busy(60));
        if misses_release {
            release(&mut cluster);
        }
        miss_backlog(&mut cluster);
        cluster.heal();
        let answer = cluster.write(3, "late");
        assert_eq!([read(&mut cluster, "a"), read(&mut cluster, "quiet")], ["a", "quiet"].map(not_served), "{mode:?}");
        assert_eq!(reply(&mut cluster, &answer), not_served("late"), "{mode:?}");

        take_step(&mut cluster, Step::Claim(slots()));
        assert_eq!(read(&mut cluster, "a"), Reply::Missing, "{mode:?}");
        cluster.check_equal(&[1, 2, 3]);
    }
}

/// The release is then in neither its checkpoint nor its log.
#[test]
fn resumed_handoff_executes_nothing_before_it_has_a_donor() {
    let mut cluster = Cluster::of(3, RecoveryMode::Handoff);
    cluster.check_equal(&[1, 2, 3]);
    cluster.kill(3);
    write(&mut cluster, &busy(300));
    release(&mut cluster);
    cluster.run(30);
    slow(&mut cluster);
    (1..=2).for_each(|number| cluster.node(number).core.cx.options.handoff.per_tick = 1);
    cluster.heal();
    cluster.until("the hand-off has begun", |cluster| cluster.node(3).handoff().is_some());
    cluster.run(5);
    cluster.kill(3);

    (1..=2).for_each(|number| cluster.node(number).donor.handoff.is_corrupt = true);
    cluster.heal();
    cluster.until("the search has ended", |cluster| !cluster.node(3).recovery.phase().is_seeking_donor());
    let answer = cluster.write(3, "late");
    cluster.run(10);
    assert!(cluster.node(3).core.cx.engine.store().shard().is_none(), "test precondition");
    assert!(answer.lock().is_none(), "the write was answered from the old settings");

    for number in 1..=2 {
        cluster.node(number).donor.handoff.is_corrupt = false;
        cluster.node(number).core.cx.options.handoff.per_tick = 1 << 20;
    }
    cluster.check_equal(&[1, 2, 3]);
    assert_eq!(read(&mut cluster, "late"), not_served("late"));
}
