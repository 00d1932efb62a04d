//! Blind overwrites need no mutual order: new ones overtake old ones, and a read needs only the last one.

use super::cluster::Answer;
use super::cluster::Cluster;
use crate::batch::BatchOutcome;
use crate::node::{ReadBatch, ReadyReads};
use crate::recovery::RecoveryMode;
use bytes::Bytes;
use parking_lot::Mutex;
use skink_engine::command::{Command, KeyspaceCommand, Put, PutMode, Reply, StringCommand};
use skink_engine::key::KeyHash;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

const OLD: usize = 600;
const KEYS: usize = 10;

fn set(key: &str, value: impl ToString) -> Command {
    Command::from(Put::new(PutMode::Upsert, key.to_owned(), value.to_string()))
}

fn increment(key: &str) -> Command {
    Command::from(StringCommand::Increment { key: key.to_owned().into(), by: 1 })
}

/// Generates writes that cycle over a few keys, each storing its command number.
fn overwrites(numbers: std::ops::Range<usize>) -> impl Iterator<Item = Command> {
    numbers.map(|number| set(&format!("key/{}", number % KEYS), number))
}

/// Stops replica 3 and executes each command in its own batch. The replica's replay will get one payload per tick.
fn missed(mode: RecoveryMode, commands: impl IntoIterator<Item = Command>) -> Cluster {
    let mut cluster = Cluster::of(3, mode);
    cluster.check_equal(&[1, 2, 3]);
    cluster.kill(3);
    for number in 1..=2 {
        let options = &mut cluster.node(number).core.cx.options;
        (options.checkpoint_log_bytes, options.checkpoint_interval) = (u64::MAX, Duration::from_secs(3600));
        options.handoff.per_tick = 1;
    }
    let answers: Vec<_> = commands.into_iter().map(|command| cluster.execute(1, command)).collect();
    cluster.until("all are answered", |_| answers.iter().all(|answer| answer.lock().is_some()));
    cluster
}

fn back(mode: RecoveryMode, commands: impl IntoIterator<Item = Command>) -> Cluster {
    let mut cluster = missed(mode, commands);
    cluster.heal();
    cluster.node(3).core.cx.engine.store().install_all().unwrap();
    cluster.until("it has the headers", |cluster| cluster.node(3).core.execution.backlog().len() > OLD / 2);
    cluster
}

fn catch_up(cluster: &mut Cluster) {
    (1..=2).for_each(|number| cluster.node(number).core.cx.options.handoff.per_tick = 1 << 20);
    cluster.check_equal(&[1, 2, 3]);
}

fn value(cluster: &mut Cluster, key: &str) -> Option<Bytes> {
    cluster
        .node(3)
        .core
        .cx
        .engine
        .store()
        .read(key.as_bytes().into(), 0, |it| it.map(|it| Bytes::copy_from_slice(it.value)))
        .unwrap()
}

/// Reads a key as a client of replica 3.
fn read(cluster: &mut Cluster, key: &str) -> Option<Bytes> {
    let (touches, engine, key) =
        (vec![cluster.touches(key)], Arc::clone(&cluster.node(3).core.cx.engine), key.to_owned());
    let seen = Arc::new(Mutex::new(None));
    let sees = Arc::clone(&seen);
    let tell = Arc::new(move |passes, _| {
        if passes != ReadyReads::Some(Vec::new()) {
            *sees.lock() =
                engine.store().read(key.as_bytes().into(), 0, |it| it.map(|it| Bytes::copy_from_slice(it.value))).ok();
        }
    });
    cluster.node(3).when_current(ReadBatch { read_sets: touches, allows_stale: false, callback: tell });
    cluster.until("it is read", |_| seen.lock().is_some());
    seen.lock().take().unwrap()
}

/// Waits for the replies of a batch.
fn replies(cluster: &mut Cluster, answer: Answer<BatchOutcome>) -> Vec<Reply> {
    cluster.until("it is answered", |_| answer.lock().is_some());
    answer.lock().take().unwrap().unwrap()
}

fn reply(cluster: &mut Cluster, command: Command) -> Reply {
    let answer = cluster.execute(3, command);
    replies(cluster, answer).remove(0)
}

#[test]
fn overwrites_skip_old_writes_and_reads_need_last() {
    let mut cluster = back(RecoveryMode::Speedy, overwrites(0..OLD));
    reply(&mut cluster, set("key/1", "new"));
    assert_eq!(read(&mut cluster, "key/1").unwrap(), "new");
    assert_eq!(cluster.node(3).out_of_order_counts().commands, 1);
    assert_eq!(read(&mut cluster, "key/2").unwrap(), "592");
    assert_eq!(cluster.node(3).out_of_order_counts().commands, 2);
    catch_up(&mut cluster);
    assert_eq!(value(&mut cluster, "key/1").unwrap(), "new");
}

#[test]
fn non_blind_commands_are_ordered_with_overwrites() {
    let witness = Command::from(StringCommand::PutMany {
        entries: vec![("key/1".into(), "0".into()), ("witness".into(), "1".into())],
        only_if_none_exists: true,
    });
    let gone = Command::from(KeyspaceCommand::Delete { keys: vec!["key/1".into()] });
    let mut cluster =
        back(RecoveryMode::Speedy, overwrites(0..OLD - 50).chain([gone, witness]).chain(overwrites(OLD - 50..OLD)));
    // If this ran before the old commands, it would prevent the witness from being written.
    reply(&mut cluster, set("key/1", "new"));
    assert_eq!(read(&mut cluster, "witness").unwrap(), "1");
    assert_eq!(read(&mut cluster, "key/2").unwrap(), "592");
    assert_eq!(reply(&mut cluster, increment("key/2")), Reply::Integer(593));
    // An old overwrite must not resurrect a deleted key.
    assert_eq!(read(&mut cluster, "key/3").unwrap(), "593");
    reply(&mut cluster, Command::from(KeyspaceCommand::Delete { keys: vec!["key/3".into()] }));
    let (digest, all) = (KeyHash::of(b"key/3".into(), 8).digest(), cluster.node(3).core.execution.delivered());
    assert_eq!(cluster.node(3).recovery.speedy.dependency_log().chain(digest, all).count(), 0);
    assert!(cluster.node(3).lag() > OLD as u64 / 2);
    catch_up(&mut cluster);
    assert_eq!(value(&mut cluster, "key/3"), None);
}

#[test]
fn multi_key_delete_follows_all_earlier_overwrites() {
    let both = Command::from(KeyspaceCommand::Delete { keys: vec!["key/3".into(), "other".into()] });
    let mut cluster = back(RecoveryMode::Speedy, overwrites(0..OLD).chain([both]));
    assert_eq!(read(&mut cluster, "other"), None);
    assert!(cluster.node(3).out_of_order_counts().commands > (OLD / KEYS / 2) as u64);
    catch_up(&mut cluster);
}

#[test]
fn read_in_overwrite_batch_sees_earlier_writes() {
    let mut cluster = back(RecoveryMode::Speedy, overwrites(0..OLD));
    let answer =
        cluster.submit_with_local_reads(3, vec![set("key/5", 1), StringCommand::Read { key: "key/4".into() }.into()]);
    let replies = replies(&mut cluster, answer);
    assert!(matches!(&replies[1], Reply::Value(version) if version.value == "594"), "{replies:?}");
}

#[test]
fn read_skips_colliding_or_failed_overwrite() {
    let mut seen = HashMap::new();
    let twins = (0_u32..).map(|number| number.to_string());
    let [one, other] = twins
        .into_iter()
        .find_map(|key| Some([seen.insert(KeyHash::of(key.as_bytes().into(), 8).digest(), key.clone())?, key]))
        .unwrap();
    let last = [set(&one, "one"), set(&other, "other"), set("key/1", "long".repeat(1000))];
    let mut cluster = back(RecoveryMode::Speedy, overwrites(0..OLD).chain(last));
    assert_eq!(read(&mut cluster, &other).unwrap(), "other");
    assert_eq!(read(&mut cluster, &one).unwrap(), "one");
    assert_eq!(read(&mut cluster, "key/1").unwrap(), "591");
    assert!(cluster.node(3).lag() > OLD as u64 / 2);
}
