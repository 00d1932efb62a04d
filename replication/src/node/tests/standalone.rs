//! A standalone replica: it serves requests while replaying old commands, and needs no read barrier afterwards.

use super::cluster::Cluster;
use crate::node::ReadAhead;
use crate::node::ReadyReads;
use skink_engine::command::{Command, StringCommand, Transaction};
use std::sync::Arc;

#[test]
#[ignore = "slow: takes several seconds"]
fn serves_during_replay_then_skips_read_barrier() {
    let mut cluster = Cluster::new(1);
    cluster.node(1).core.cx.options.checkpoint_log_bytes = u64::MAX;
    cluster.put(1, "quiet");
    let keys: Vec<String> = (0..3000).map(|number| format!("busy/{}", number % 500)).collect();
    let answers: Vec<_> = keys.iter().map(|key| cluster.write(1, key)).collect();
    cluster.until("all are answered", |_| answers.iter().all(|answer| answer.lock().is_some()));
    assert!(cluster.node(1).is_current_standalone());
    cluster.kill(1);
    cluster.heal();
    assert!(!cluster.node(1).is_current_standalone(), "the state lacks what the log has");
    let touches = vec![cluster.touches("busy/7"), cluster.touches("quiet")];
    let told = cluster.ask(1, touches);
    let answer = cluster.update(1, "busy/8");
    let is_told = |passes: &ReadyReads| if let ReadyReads::Some(reads) = passes { reads.len() } else { 2 };
    cluster.until("all is answered", |_| {
        answer.lock().is_some() && told.lock().iter().map(|(passes, _)| is_told(passes)).sum::<usize>() == 2
    });
    assert!(cluster.node(1).out_of_order_counts().commands > 0 && !cluster.node(1).is_current_standalone());
    cluster.has(1, &["busy/7".into(), "busy/8".into()]);
    cluster.until("it is up to date", |cluster| cluster.node(1).is_current_standalone());
    cluster.has(1, &keys);
    let out_of_order = cluster.node(1).out_of_order_counts().commands;
    // From now on execution is in order however large the backlog, so reads need no barrier.
    let answers: Vec<_> = keys.iter().map(|key| cluster.write(1, key)).collect();
    cluster.until("all are answered", |cluster| {
        assert!(cluster.node(1).is_current_standalone());
        answers.iter().all(|answer| answer.lock().is_some())
    });
    assert_eq!(cluster.node(1).out_of_order_counts().commands, out_of_order);
}

fn append(key: usize, bytes: &'static str) -> Command {
    Command::from(StringCommand::Append { key: format!("key/{key}").into(), bytes: bytes.into() })
}

/// Out-of-order execution may need more old batches than fit in memory.
#[test]
fn old_commands_execute_once_with_little_memory() {
    executes_each_once(false);
}

#[test]
fn old_commands_execute_once_with_read_ahead() {
    executes_each_once(true);
}

fn executes_each_once(reads_ahead: bool) {
    const KEYS: usize = 40;
    let mut cluster = Cluster::new(1);
    cluster.node(1).core.cx.options.checkpoint_log_bytes = u64::MAX;
    // The first key of each group of ten depends on all earlier commands on the other nine.
    let old = |number: usize| {
        let (group, round) = (number % 4 * 10, number / 4);
        let last = group + 1 + round % 9;
        let commands = if round % 50 == 49 { (group..group + 10).collect() } else { vec![last] };
        let commands = commands.into_iter().map(|key| append(key, "x")).collect();
        Command::from(Transaction { preconditions: Vec::new(), commands, all_or_nothing: true })
    };
    let answers: Vec<_> = (0..400).map(|number| cluster.execute(1, old(number))).collect();
    cluster.until("all are answered", |_| answers.iter().all(|answer| answer.lock().is_some()));
    let lens = |cluster: &mut Cluster| {
        let engine = Arc::clone(&cluster.node(1).core.cx.engine);
        let len = |key| {
            engine
                .store()
                .read(format!("key/{key}").as_bytes().into(), 0, |it| it.map_or(0, |it| it.value.len()))
                .unwrap()
        };
        (0..KEYS).map(len).collect::<Vec<_>>()
    };
    let before = lens(&mut cluster);
    cluster.kill(1);
    cluster.heal();
    if reads_ahead {
        let read_ahead = ReadAhead::new(&cluster.node(1).core.cx.engine);
        cluster.node(1).set_read_ahead(read_ahead);
    }
    let mut answers = Vec::new();
    for key in 0..KEYS {
        answers.push(cluster.execute(1, append(key, "yy")));
        cluster.tick();
    }
    cluster.until("all are answered", |_| answers.iter().all(|answer| answer.lock().is_some()));
    assert!(cluster.node(1).out_of_order_counts().commands > 0);
    cluster.until("it is up to date", |cluster| cluster.node(1).is_current_standalone());
    assert_eq!(cluster.node(1).core.execution.read_ahead().is_some_and(|it| it.taken() > 100), reads_ahead);
    assert_eq!(lens(&mut cluster), before.iter().map(|len| len + 2).collect::<Vec<_>>());
    let engine = Arc::clone(&cluster.node(1).core.cx.engine);
    for key in 0..KEYS {
        let is_last = |value: &[u8]| value.ends_with(b"xyy");
        assert!(
            engine
                .store()
                .read(format!("key/{key}").as_bytes().into(), 0, |it| it.is_some_and(|it| is_last(it.value)))
                .unwrap()
        );
    }
}

/// Keys that look expired in an old state are removed by the sweeps already in the log.
#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn no_sweep_during_replay() {
    let mut cluster = Cluster::new(1);
    cluster.node(1).core.cx.options.checkpoint_log_bytes = u64::MAX;
    super::handoff::write(&mut cluster, &super::handoff::busy(3000));
    cluster.kill(1);
    cluster.heal();
    cluster.cycle(super::cluster::id(1));
    let sweeps = |cluster: &mut Cluster| {
        cluster.node(1).sweep(super::sweeps(["busy/7"]));
        cluster.node(1).outstanding()
    };
    assert!(cluster.node(1).core.is_behind() && cluster.node(1).leads());
    assert_eq!(sweeps(&mut cluster), 0);
    cluster.until("it is up to date", |cluster| cluster.node(1).is_current_standalone());
    assert_eq!(sweeps(&mut cluster), 1);
}

/// Otherwise corruption of the last write would look like a torn write until the next write.
#[test]
fn startup_seals_existing_log() {
    let mut cluster = Cluster::new(1);
    cluster.put(1, "last");
    cluster.kill(1);
    cluster.heal();
    let found = cluster.node(1).core.ordering.wal.end();
    cluster.run(10);
    assert!(cluster.node(1).core.ordering.wal.end() > found);
}

/// This process wrote no frames, and does not know the positions of earlier ones.
#[test]
fn replayed_log_is_truncated_without_new_writes() {
    let mut cluster = Cluster::new(1);
    cluster.node(1).core.cx.options.checkpoint_log_bytes = u64::MAX;
    let start = |cluster: &mut Cluster| cluster.node(1).core.cx.engine.log_files().start().unwrap();
    while cluster.node(1).core.cx.engine.log_files().list().unwrap().len() < 4 {
        cluster.put(1, "key");
    }
    cluster.run(20);
    for stops_in_order in [true, false] {
        cluster.kill(1);
        cluster.heal();
        cluster.node(1).core.cx.options.checkpoint_log_bytes = u64::MAX;
        cluster.until("it is up to date", |cluster| cluster.node(1).is_current_standalone());
        if stops_in_order {
            let cut = cluster.node(1).last_cut().unwrap();
            cluster.node(1).core.cx.engine.checkpoint(&cut, false).unwrap();
        }
    }
    let before = start(&mut cluster);
    cluster.leave_free(1, 100 << 10);
    for _ in 0..3 {
        cluster.node(1).checkpoint_soon();
        cluster.run(20);
    }
    assert!(start(&mut cluster) > before);
}
