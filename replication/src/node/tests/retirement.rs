//! Recovery across the retirement of a cluster.

use super::cluster::{Answer, Cluster};
use super::handoff::{busy, slow, write};
use crate::batch::BatchOutcome;
use crate::node::{ReadBatch, ReadSet, ReadView, ReadyReads};
use crate::recovery::RecoveryMode;
use skink_engine::command::{
    Action, Command, CommandError, ReadTime, Reply, ShardChange, ShardState, SplitId, SplitStep, StringCommand,
};
use std::sync::Arc;

const SPLIT: SplitId = SplitId(7);
const INACTIVE: Reply = Reply::Failed(CommandError::Inactive);

fn reply(cluster: &mut Cluster, answer: &Answer<BatchOutcome>) -> Reply {
    cluster.until("a command is answered", |_| answer.lock().is_some());
    answer.lock().take().unwrap().unwrap().remove(0)
}

fn take_step(cluster: &mut Cluster, step: SplitStep) {
    let answer = cluster.execute(1, Action::ChangeShard(ShardChange { step, split: SPLIT, last_ended: None }).into());
    assert!(matches!(reply(cluster, &answer), Reply::Written(_)));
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
    assert_eq!(reply(cluster, &answer), INACTIVE);
    cluster.run(30);
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn no_request_overtakes_a_retirement_or_sees_a_refused_write() {
    for (mode, misses_retirement) in RecoveryMode::ALL.into_iter().flat_map(|mode| [(mode, true), (mode, false)]) {
        let mut cluster = Cluster::of(3, mode);
        cluster.put(1, "quiet");
        if !misses_retirement {
            take_step(&mut cluster, SplitStep::Retire);
        }
        cluster.check_equal(&[1, 2, 3]);
        (1..=2).for_each(|number| cluster.node(number).core.cx.options.checkpoint_log_bytes = u64::MAX);
        cluster.kill(3);
        write(&mut cluster, &busy(60));
        if misses_retirement {
            take_step(&mut cluster, SplitStep::Retire);
        }
        miss_backlog(&mut cluster);
        cluster.heal();
        let answer = cluster.write(3, "late");
        assert_eq!([read(&mut cluster, "a"), read(&mut cluster, "quiet")], [INACTIVE; 2], "{mode:?}");
        assert_eq!(reply(&mut cluster, &answer), INACTIVE, "{mode:?}");

        take_step(&mut cluster, SplitStep::Cancel);
        assert_eq!(read(&mut cluster, "a"), Reply::Missing, "{mode:?}");
        cluster.check_equal(&[1, 2, 3]);
    }
}

/// The retirement is then in neither its checkpoint nor its log.
#[test]
fn resumed_handoff_executes_nothing_before_it_has_a_donor() {
    let mut cluster = Cluster::of(3, RecoveryMode::Handoff);
    cluster.check_equal(&[1, 2, 3]);
    cluster.kill(3);
    write(&mut cluster, &busy(300));
    take_step(&mut cluster, SplitStep::Retire);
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
    assert_eq!(cluster.node(3).core.cx.engine.store().shard_state(), ShardState::Active, "test precondition");
    assert!(answer.lock().is_none(), "the write was answered from the old settings");

    for number in 1..=2 {
        cluster.node(number).donor.handoff.is_corrupt = false;
        cluster.node(number).core.cx.options.handoff.per_tick = 1 << 20;
    }
    cluster.check_equal(&[1, 2, 3]);
    assert_eq!(read(&mut cluster, "late"), INACTIVE);
}

#[test]
fn each_retirement_is_one_incident() {
    let mut cluster = Cluster::new(1);
    cluster.put(1, "quiet");
    let before = cluster.node(1).incidents().outages;
    for step in [SplitStep::Retire, SplitStep::Cancel] {
        take_step(&mut cluster, step);
        cluster.run(2);
        assert_eq!(cluster.node(1).incidents().outages, before + 1, "{step:?}");
    }
    let change = |step| Action::ChangeShard(ShardChange { step, split: SplitId(8), last_ended: Some(SPLIT) }).into();
    let commands = [SplitStep::Retire, SplitStep::Cancel].map(change);
    cluster.submit(1, commands.into());
    cluster.run(3);
    assert_eq!(cluster.node(1).incidents().outages, before + 2, "between two ticks");
}
