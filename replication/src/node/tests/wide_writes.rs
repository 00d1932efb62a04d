//! Recovery after a few writes of many keys each: a read pays only for its own key.

use super::cluster::{Answer, Cluster};
use crate::node::{ReadBatch, ReadSet, ReadView, ReadyReads};
use crate::recovery::RecoveryMode;
use bytes::Bytes;
use skink_engine::command::{Command, ReadTime, Reply, StringCommand};
use std::ops::Range;
use std::sync::Arc;

fn key(number: usize) -> Bytes {
    format!("key/{number}").into()
}

fn put_many(keys: Range<usize>, value: &str) -> Command {
    let entries = keys.map(|number| (key(number), value.to_owned().into())).collect();
    StringCommand::PutMany { entries, only_if_none_exists: false }.into()
}

/// Restarts the last replica, which then has to catch up on ten writes of 200 keys each and the batch `last`.
fn restarted(members: u8, mode: RecoveryMode, last: Vec<Command>) -> Cluster {
    let mut cluster = Cluster::of(members, mode);
    (1..=members).for_each(|number| cluster.node(number).core.cx.options.checkpoint_log_bytes = u64::MAX);
    cluster.put(1, "quiet");
    if members > 1 {
        cluster.kill(members);
    }
    for batch in std::iter::repeat_n(vec![put_many(0..200, "old")], 10).chain([last]) {
        let answer = cluster.submit(1, batch);
        cluster.until("it is answered", |_| answer.lock().is_some());
    }
    cluster.run(30);
    if members == 1 {
        cluster.kill(members);
    }
    cluster.heal();
    cluster
}

/// What a read returned, and what the replica had done by then.
#[derive(Debug, PartialEq)]
struct Seen {
    values: Vec<Bytes>,
    installed_segments: usize,
    written_bytes: u64,
}

fn read(cluster: &mut Cluster, number: u8, keys: &[usize]) -> Seen {
    let command = Command::from(StringCommand::ReadMany { keys: keys.iter().copied().map(key).collect() });
    let (engine, seen) = (Arc::clone(&cluster.node(number).core.cx.engine), Answer::default());
    let plan = engine.store().plan(command);
    let (read_sets, told) = (vec![ReadSet::of(&plan)], Arc::clone(&seen));
    let callback = Arc::new(move |ready, view: Result<ReadView, _>| {
        if ready != ReadyReads::Some(Vec::new()) {
            let reply = view.unwrap().read_local(&engine, &plan, ReadTime::at(0)).unwrap();
            let Some(Reply::Array(replies)) = reply else { panic!("{reply:?}") };
            let value = |reply| if let Reply::Value(it) = reply { it.value } else { Bytes::new() };
            let (installed_segments, written_bytes) =
                (engine.store().installed_count(), engine.store().written_bytes());
            let values = replies.into_iter().map(value).collect();
            *told.lock() = Some(Seen { values, installed_segments, written_bytes });
        }
    });
    cluster.node(number).when_current(ReadBatch { read_sets, allows_stale: false, callback });
    cluster.until("the read is answered", |_| seen.lock().is_some());
    seen.lock().take().unwrap()
}

#[test]
fn read_of_one_key_executes_and_installs_nothing() {
    let last = vec![put_many(0..200, "older"), put_many(0..100, "new"), put_many(100..200, "other")];
    let mut cluster = restarted(1, RecoveryMode::OnDemand, last);
    let expected = Seen { values: vec!["new".into()], installed_segments: 0, written_bytes: 0 };
    assert_eq!(read(&mut cluster, 1, &[7]), expected);
    assert_eq!(read(&mut cluster, 1, &[8, 107]).values, ["new", "other"]);
}

#[test]
fn read_sees_what_executing_the_last_commands_would_leave() {
    let entries = vec![(key(7), "new".into()), (key(8), vec![0; 2 << 10].into())];
    let too_long = StringCommand::PutMany { entries, only_if_none_exists: false };
    let entries = vec![(key(7), "new".into()), (key(300), "new".into())];
    let if_absent = StringCommand::PutMany { entries, only_if_none_exists: true };
    let append = StringCommand::Append { key: key(7), bytes: "er".into() };
    for (last, value) in [
        (vec![too_long.into()], "old"),
        (vec![if_absent.into()], "old"),
        (vec![put_many(0..9, "new"), append.clone().into()], "newer"),
        (vec![append.into(), put_many(0..9, "new")], "new"),
    ] {
        for members in [1, 3] {
            let mut cluster = restarted(members, RecoveryMode::OnDemand, last.clone());
            assert_eq!(read(&mut cluster, members, &[7]).values, [value]);
        }
    }
}

#[test]
fn read_of_several_keys_executes_whole_commands() {
    let mut cluster = restarted(1, RecoveryMode::OnDemand, vec![put_many(0..200, "new")]);
    let seen = read(&mut cluster, 1, &[7, 8]);
    assert_eq!(seen.values, ["new", "new"]);
    assert_eq!(seen.written_bytes, 200 * skink_engine::key::record_len(7, 3) - 10 * 8, "ten keys have shorter names");
}

#[test]
fn few_large_batches_are_handed_off() {
    let mut cluster = restarted(3, RecoveryMode::Handoff, vec![put_many(0..200, "new")]);
    assert_eq!(read(&mut cluster, 3, &[7]).values, ["new"]);
    cluster.check_equal(&[1, 2, 3]);
    assert!(cluster.node(3).handoff().is_some());
    assert!(cluster.node(3).counts().0 < 10, "the old commands are not replayed");
}
