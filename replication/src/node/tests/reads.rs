//! Requests at a recovering replica that still has old commands: the commands that clients need are executed first.

use super::cluster::{Cluster, id};
use crate::batch::{Refusal, WriteError};
use crate::node::{ReadBatch, ReadSet, ReadView, ReadyReads};
use crate::paxos::Request;
use crate::recovery::RecoveryMode;
use parking_lot::Mutex;
use skink_engine::command::{Command, Put, PutMode, StringCommand};
use skink_engine::position::Instance;
use skink_engine::wal::BodyReader;
use std::sync::Arc;

/// Stops replica 3, updates each key in its own batch, and restarts the replica.
fn missed(cluster: &mut Cluster, keys: &[String]) {
    cluster.check_equal(&[1, 2, 3]);
    cluster.kill(3);
    let answers: Vec<_> = keys.iter().map(|key| cluster.update(1, key)).collect();
    cluster.until("all are answered", |_| answers.iter().all(|answer| answer.lock().is_some()));
    cluster.heal();
}

fn busy(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("busy/{}", number % 500)).collect()
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn read_waits_only_for_its_own_keys() {
    let mut cluster = Cluster::new(3);
    cluster.put(1, "quiet");
    let keys = busy(1000);
    missed(&mut cluster, &keys);
    let touches = vec![cluster.touches("busy/499"), cluster.touches("quiet"), ReadSet::Everything];
    let told = cluster.ask(3, touches);
    cluster.until("all reads are answered", |_| {
        let numbers = |passes: &ReadyReads| if let ReadyReads::Some(reads) = passes { reads.len() } else { 3 };
        told.lock().iter().map(|(passes, _)| numbers(passes)).sum::<usize>() >= 3
    });
    let told = std::mem::take(&mut *told.lock());
    let ready = told.iter().position(|(passes, _)| matches!(passes, ReadyReads::Some(reads) if reads.contains(&2)));
    let out_of_order =
        told.iter().position(|(passes, _)| matches!(passes, ReadyReads::Some(reads) if reads.contains(&0)));
    assert!(out_of_order < ready, "what touches everything waits for all: {told:?}");
    let counts = cluster.node(3).out_of_order_counts();
    assert_eq!((counts.parked_reads, counts.reads), (0, 2));
    assert_eq!(counts.commands, 2, "both writes of that key");
    cluster.has(3, &keys);
    cluster.check_equal(&[1, 2, 3]);
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn write_overtakes_old_commands_on_other_keys() {
    let mut cluster = Cluster::new(3);
    let keys = busy(1000);
    missed(&mut cluster, &keys);
    let answers: Vec<_> = ["new", "busy/7"].iter().map(|key| cluster.write(3, key)).collect();
    cluster.until("it is answered", |_| answers.iter().all(|answer| answer.lock().is_some()));
    let out_of_order = cluster.node(3).out_of_order_counts();
    assert!(out_of_order.commands >= 2, "{out_of_order:?}");
    for answer in &answers {
        assert!(answer.lock().take().unwrap().is_ok());
    }
    cluster.has(3, &["new".into()]);
    cluster.check_equal(&[1, 2, 3]);
    assert_eq!(cluster.node(3).out_of_order_counts().parked_batches, 0);
}

/// An example is an empty `MULTI`/`EXEC` behind a write on the same connection.
#[test]
fn keyless_command_does_not_await_old_commands() {
    let mut cluster = Cluster::new(3);
    missed(&mut cluster, &busy(400));
    cluster.check_equal(&[1, 2, 3]);
    // Make the replica fall behind while it is running.
    cluster.node(3).core.cx.options.slice_batches = 0;
    let answers: Vec<_> = busy(400).iter().map(|key| cluster.update(1, key)).collect();
    cluster.until("all are answered", |_| answers.iter().all(|answer| answer.lock().is_some()));
    let put = Command::from(Put::new(PutMode::Upsert, "new", ""));
    let nothing = Command::from(StringCommand::ReadMany { keys: Vec::new() });
    for commands in [vec![put, nothing.clone()], vec![nothing]] {
        let answer = cluster.submit_with_local_reads(3, commands);
        cluster.until("it is answered", |_| answer.lock().is_some());
        assert!(answer.lock().take().unwrap().is_ok());
    }
    assert!(cluster.node(3).lag() > 300);
    cluster.node(3).core.cx.options.slice_batches = 8;
    cluster.check_equal(&[1, 2, 3]);
}

/// A removed replica abandons its clients but continues to execute decided batches.
#[test]
fn partial_batch_executes_once_after_abandoning_clients() {
    let mut cluster = Cluster::new(3);
    cluster.check_equal(&[1, 2, 3]);
    cluster.node(3).core.cx.options.slice_batches = 0;
    cluster.node(3).core.cx.options.out_of_order_lag = usize::MAX;
    let answers: Vec<_> = busy(20).iter().map(|key| cluster.update(1, key)).collect();
    cluster.until("all are answered", |_| answers.iter().all(|answer| answer.lock().is_some()));
    let read = Command::from(StringCommand::Read { key: "other".into() });
    let count = Command::from(StringCommand::Increment { key: "count".into(), by: 1 });
    cluster.submit_with_local_reads(3, vec![read, count]);
    cluster.run(5);
    let instance = cluster.node(1).executed();
    let node = cluster.node(3);
    node.core.cx.options.out_of_order_lag = 1;
    node.recovery.enter_delivered(&mut node.core);
    node.recovery.speedy.begin_reads();
    let engine = Arc::clone(&node.core.cx.engine);
    assert!(
        node.recovery.out_of_order(&mut node.core).load(instance, &mut BodyReader::new(engine.log_files())).unwrap()
    );
    assert!(node.recovery.out_of_order(&mut node.core).execute_one(instance, 1).unwrap());
    node.recovery.speedy.dependency_log().partial_mut(instance).unwrap().unload();
    assert_eq!(node.core.ordering.batches.give_up().len(), 1);
    node.core.cx.options.slice_batches = 8;
    cluster.check_equal(&[1, 2, 3]);
}

/// A read that sees a write must see everything acknowledged before that write was sent, even if it executed out of
/// order.
#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn whole_state_read_sees_consistent_prefix() {
    let mut cluster = Cluster::new(3);
    let keys = busy(3000);
    missed(&mut cluster, &keys);
    cluster.until("it takes part", |cluster| cluster.node(3).status().leader.is_some());
    let engine = Arc::clone(&cluster.node(3).core.cx.engine);
    let is_there = move |key: &str| engine.store().read(key.as_bytes().into(), 0, |stored| stored.is_some()).unwrap();
    let seen: Arc<Mutex<Option<(bool, bool)>>> = Arc::default();
    let seen_when_told = Arc::clone(&seen);
    let tell = Arc::new(move |passes, _: Result<ReadView, _>| {
        if passes != ReadyReads::Some(Vec::new()) {
            *seen_when_told.lock() = Some((is_there("later"), is_there("earlier/199")));
        }
    });
    cluster.node(3).when_current(ReadBatch {
        read_sets: vec![ReadSet::Everything],
        allows_stale: false,
        callback: tell,
    });
    // The read gets its read index.
    cluster.run(3);
    // The later write is sent only after these are acknowledged.
    let earlier: Vec<_> = (0..200).map(|number| cluster.write(1, &format!("earlier/{number}"))).collect();
    cluster.until("the first are acknowledged", |_| earlier.iter().all(|answer| answer.lock().is_some()));
    assert!(seen.lock().is_none(), "there is something left to execute");
    let later = cluster.write(3, "later");
    cluster.until("the read is answered", |_| later.lock().is_some() && seen.lock().is_some());
    assert!(cluster.node(3).out_of_order_counts().commands > 0);
    let seen = *seen.lock();
    assert_ne!(seen, Some((true, false)));
}

/// The same guarantee when two reads can be answered in one cycle and only the later one needs out-of-order execution.
#[test]
fn earlier_read_does_not_see_later_reads_dependencies() {
    let mut cluster = Cluster::new(3);
    let mut keys = busy(200);
    keys.extend(["x", "y"].map(String::from));
    keys.extend(busy(100));
    missed(&mut cluster, &keys);
    let node = cluster.node(3);
    // Disable both in-order and out-of-order execution.
    let (slice_batches, out_of_order_lag) = (node.core.cx.options.slice_batches, node.core.cx.options.out_of_order_lag);
    (node.core.cx.options.slice_batches, node.core.cx.options.out_of_order_lag) = (0, usize::MAX);
    let engine = Arc::clone(&node.core.cx.engine);
    let revision =
        move |key: &str| engine.store().read(key.as_bytes().into(), 0, |it| it.map(|it| it.revision)).unwrap();
    let seen: Arc<Mutex<Vec<_>>> = Arc::default();
    let both = cluster.touches_all(&["x", "y"]);
    let read = |cluster: &mut Cluster, touches: ReadSet| {
        let (seen, revision) = (Arc::clone(&seen), revision.clone());
        let tell = Arc::new(move |passes, _: Result<ReadView, _>| {
            if passes != ReadyReads::Some(Vec::new()) {
                seen.lock().push((revision("x"), revision("y")));
            }
        });
        cluster.node(3).when_current(ReadBatch { read_sets: vec![touches], allows_stale: false, callback: tell });
        let parked = cluster.node(3).out_of_order_counts().parked_reads;
        cluster.until("it waits", |cluster| cluster.node(3).out_of_order_counts().parked_reads > parked);
    };
    read(&mut cluster, both);
    // y is acknowledged before x is sent.
    cluster.put(1, "y");
    cluster.put(1, "x");
    let single = cluster.touches("x");
    read(&mut cluster, single);
    let node = cluster.node(3);
    node.core.cx.options.out_of_order_lag = out_of_order_lag;
    cluster.until("both are answered", |_| seen.lock().len() == 2);
    cluster.node(3).core.cx.options.slice_batches = slice_batches;
    cluster.check_equal(&[1, 2, 3]);
    let (x, y) = (revision("x"), revision("y"));
    let seen = std::mem::take(&mut *seen.lock());
    assert!(seen.iter().any(|(at, _)| *at == x));
    assert!(!seen.iter().take(1).any(|at| at.0 == x && at.1 != y), "{seen:?}: the first has the new x and the old y");
}

/// The key has so many old commands that the remaining ones are not searched for on every attempt.
#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn read_of_hot_key_is_answered() {
    let mut cluster = Cluster::new(3);
    missed(&mut cluster, &vec!["one".to_owned(); 1500]);
    // Nothing is executed in order.
    let slice_batches = std::mem::take(&mut cluster.node(3).core.cx.options.slice_batches);
    let touches = cluster.touches("one");
    let told: Vec<_> = (0..100).map(|_| cluster.ask(3, vec![touches.clone()])).collect();
    let written = cluster.write(3, "one");
    for number in 0..5 {
        cluster.put(1, "one");
        cluster.put(1, &format!("other/{number}"));
    }
    let is_read = |told: &[(ReadyReads, bool)]| told.iter().any(|(passes, _)| *passes != ReadyReads::Some(Vec::new()));
    cluster.until("all are answered", |_| written.lock().is_some() && told.iter().all(|told| is_read(&told.lock())));
    assert!(cluster.node(3).out_of_order_counts().commands >= 1500);
    cluster.node(3).core.cx.options.slice_batches = slice_batches;
    cluster.check_equal(&[1, 2, 3]);
}

/// Out-of-order execution can resume in the next cycle, so a later state is not valid for a multi-key read.
#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn read_callback_provides_suitable_view() {
    let mut cluster = Cluster::new(3);
    cluster.put(1, "quiet");
    let keys = busy(3000);
    missed(&mut cluster, &keys);
    let several = |cluster: &mut Cluster| cluster.touches_all(&["quiet", "silent"]);
    let view = |cluster: &mut Cluster, touches: ReadSet| {
        let view: Arc<Mutex<Option<ReadView>>> = Arc::default();
        let told = Arc::clone(&view);
        let tell = Arc::new(move |passes, result: Result<ReadView, _>| {
            if passes != ReadyReads::Some(Vec::new()) {
                *told.lock() = result.ok();
            }
        });
        cluster.node(3).when_current(ReadBatch { read_sets: vec![touches], allows_stale: false, callback: tell });
        cluster.until("it is answered", |_| view.lock().is_some());
        view.lock().take().unwrap()
    };
    let wide = several(&mut cluster);
    assert!(matches!(view(&mut cluster, wide.clone()), ReadView::Now));
    let single = cluster.touches("quiet");
    cluster.check_equal(&[1, 2, 3]);
    assert!(matches!(view(&mut cluster, single), ReadView::Later));
    let held = view(&mut cluster, wide);
    assert!(matches!(held, ReadView::Held(_)));
    // Out-of-order execution pauses while a view is held, and resumes afterwards.
    let keys = busy(500);
    let missing = |cluster: &mut Cluster| {
        cluster.cut_off(3);
        let answers: Vec<_> = keys.iter().map(|key| cluster.update(1, key)).collect();
        cluster.until("all are answered", |_| answers.iter().all(|answer| answer.lock().is_some()));
        cluster.heal();
        let answer = cluster.write(3, "own");
        cluster.until("it is answered", |_| answer.lock().is_some());
        cluster.node(3).out_of_order_counts().commands
    };
    let before = cluster.node(3).out_of_order_counts().commands;
    assert_eq!(missing(&mut cluster), before);
    drop(held);
    assert!(missing(&mut cluster) > before);
}

/// The write has been ordered, so the error must not blame a lost quorum.
#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn write_timeout_during_replay_reports_catching_up() {
    let mut cluster = Cluster::new(3);
    let keys = busy(400);
    missed(&mut cluster, &keys);
    cluster.node(3).core.cx.options.slice_batches = 0;
    let answer = cluster.write(3, "busy/7");
    cluster.node(3).core.cx.options.out_of_order_lag = usize::MAX;
    cluster.until("it is answered", |_| answer.lock().is_some());
    let answer = answer.lock().take().unwrap();
    assert!(matches!(&answer, Err(WriteError::Uncertain(what)) if what.contains("catching up")), "{answer:?}");
    assert!(!cluster.node(3).core.ordering.is_down());
    cluster.node(3).core.cx.options.slice_batches = 8;
    cluster.check_equal(&[1, 2, 3]);
    cluster.has(3, &["busy/7".into()]);
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn read_timeout_during_replay_is_retryable() {
    let mut cluster = Cluster::new(3);
    missed(&mut cluster, &busy(400));
    cluster.node(3).core.cx.options.slice_batches = 0;
    let refusal: Arc<Mutex<Option<Refusal>>> = Arc::default();
    let told = Arc::clone(&refusal);
    let tell = Arc::new(move |_, result: Result<ReadView, Refusal>| *told.lock() = result.err());
    cluster.node(3).when_current(ReadBatch {
        read_sets: vec![ReadSet::Everything],
        allows_stale: false,
        callback: tell,
    });
    cluster.until("it is refused", |_| refusal.lock().is_some());
    let refusal = refusal.lock().take();
    assert!(matches!(&refusal, Some(Refusal::Unavailable(why)) if why.contains("has not executed")), "{refusal:?}");
    assert_eq!(cluster.node(3).out_of_order_counts().parked_reads, 0);
}

/// The view given to a read, and whether the state had its key at that moment.
type Seen = Option<(Option<ReadView>, bool)>;

/// Replica 3 has the missed headers, executes none in order, and receives a checkpoint that covers some of them.
struct Overtaken {
    cluster: Cluster,
}

impl Overtaken {
    fn new() -> Overtaken {
        // With on-demand recovery it would request segments instead of a checkpoint.
        let mut cluster = Cluster::of(3, RecoveryMode::Speedy);
        cluster.put(1, "quiet");
        cluster.check_equal(&[1, 2, 3]);
        cluster.kill(3);
        let write = |cluster: &mut Cluster, keys: &[String]| {
            let answers: Vec<_> = keys.iter().map(|key| cluster.write(1, key)).collect();
            cluster.until("all are answered", |_| answers.iter().all(|answer| answer.lock().is_some()));
        };
        write(&mut cluster, &busy(300));
        let is_taken: Arc<Mutex<bool>> = Arc::default();
        let told = Arc::clone(&is_taken);
        cluster.node(1).checkpoint(Box::new(move |result| *told.lock() = result.is_ok()));
        cluster.until("there is a checkpoint", |_| *is_taken.lock());
        write(&mut cluster, &busy(300));
        write(&mut cluster, &["later".into()]);
        cluster.heal();
        cluster.node(3).core.cx.options.slice_batches = 0;
        Overtaken { cluster }
    }

    /// Requests the checkpoint.
    fn overtake(&mut self) {
        let request = Request::Checkpoint { at_least: Instance::ZERO };
        self.cluster.node(3).fetch(id(1), request).unwrap();
    }

    fn until_overtaken(&mut self) {
        let engine = Arc::clone(&self.cluster.node(3).core.cx.engine);
        let checkpoint = self.cluster.node(1).core.cx.engine.checkpoints().last_checkpoint();
        self.cluster.until("the checkpoint is there", |_| engine.checkpoints().last_checkpoint() >= checkpoint);
    }

    /// Submits a read of the last key written, and returns where its result is recorded.
    fn read(&mut self) -> Arc<Mutex<Seen>> {
        let touches = vec![self.cluster.touches("later")];
        let seen: Arc<Mutex<Seen>> = Arc::default();
        let told = Arc::clone(&seen);
        let engine = Arc::clone(&self.cluster.node(3).core.cx.engine);
        let tell = Arc::new(move |passes, result: Result<ReadView, _>| {
            if passes != ReadyReads::Some(Vec::new()) {
                let is_there = engine.store().read(b"later".into(), 0, |stored| stored.is_some()).unwrap();
                *told.lock() = Some((result.ok(), is_there));
            }
        });
        self.cluster.node(3).when_current(ReadBatch { read_sets: touches, allows_stale: false, callback: tell });
        seen
    }
}

#[test]
fn parked_read_keeps_waiting_across_checkpoint_install() {
    let mut overtaken = Overtaken::new();
    overtaken.cluster.node(3).core.cx.options.out_of_order_lag = usize::MAX;
    let seen = overtaken.read();
    overtaken.cluster.until("the read waits", |cluster| cluster.node(3).out_of_order_counts().parked_reads == 1);
    overtaken.overtake();
    overtaken.until_overtaken();
    assert!(seen.lock().is_none(), "what it must see is not executed");
    overtaken.cluster.node(3).core.cx.options.slice_batches = 8;
    overtaken.cluster.until("the read is answered", |_| seen.lock().is_some());
    assert!(matches!(*seen.lock(), Some((Some(_), true))), "{seen:?}");
    overtaken.cluster.check_equal(&[1, 2, 3]);
}

#[test]
fn early_read_is_answered_before_older_checkpoint_installs() {
    let mut overtaken = Overtaken::new();
    let seen = overtaken.read();
    overtaken.cluster.until("the read is answered", |_| seen.lock().is_some());
    assert!(overtaken.cluster.node(3).out_of_order_counts().commands > 0, "it was executed ahead");
    assert!(matches!(*seen.lock(), Some((Some(ReadView::Now), true))), "{seen:?}");
    overtaken.overtake();
    overtaken.until_overtaken();
    // A new read is released only once the write after the checkpoint has been executed again.
    let next = overtaken.read();
    overtaken.cluster.until("the next read is answered", |_| next.lock().is_some());
    assert!(matches!(*next.lock(), Some((Some(_), true))), "{next:?}");
    overtaken.cluster.node(3).core.cx.options.slice_batches = 8;
    overtaken.cluster.check_equal(&[1, 2, 3]);
}

/// The first commands install segments, which is slow, and peers must be able to connect during that time.
#[test]
fn one_batch_per_slice_until_segments_are_installed() {
    let mut cluster = Cluster::new(3);
    for number in [1, 2, 3] {
        cluster.node(number).core.cx.options.checkpoint_log_bytes = 8 << 20;
    }
    let keys: Vec<String> = (0..60).map(|_| "one".to_owned()).collect();
    let answers: Vec<_> = keys.iter().map(|key| cluster.write(1, key)).collect();
    cluster.until("all are answered", |_| answers.iter().all(|answer| answer.lock().is_some()));
    // The WAL marks an entry as decided only when the next one is written.
    for _ in 0..2 {
        cluster.put(1, "one");
        let end = cluster.node(1).executed();
        cluster.until("it has all of them", |cluster| cluster.node(3).executed() >= end);
    }
    cluster.kill(3);
    cluster.start(3);
    let node = cluster.node(3);
    // Make the backlog too small to trigger out-of-order execution.
    node.core.cx.options.out_of_order_lag = 32 * 1000;
    assert_eq!(node.core.cx.engine.store().installed_count(), 0);
    let mut turns = 0;
    while node.executed() < Instance::new(20).unwrap() {
        let before = node.executed();
        node.begin_cycle().unwrap();
        super::cluster::write_wal(node).unwrap();
        node.end_cycle().unwrap();
        assert!(node.executed().get() <= before.get() + 1, "turn {turns}");
        turns += 1;
        assert!(turns < 200, "it must know what is decided");
    }
    assert_eq!(node.core.cx.engine.store().installed_count(), 1);
    node.core.cx.engine.store().install_all().unwrap();
    let before = node.executed();
    node.begin_cycle().unwrap();
    node.end_cycle().unwrap();
    assert!(node.executed().get() > before.get() + 1, "from now on a turn is as long as always");
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn restored_quorum_is_noticed_after_many_reads() {
    let mut cluster = Cluster::new(3);
    cluster.put(3, "one");
    cluster.node(3).core.cx.options.request_timeout *= 2;
    cluster.cut_off(3);
    let touches = cluster.touches("one");
    // Submit each read in its own cycle, and more of them than Paxos keeps track of.
    for _ in 0..1100 {
        cluster.ask(3, vec![touches.clone()]);
        cluster.tick();
    }
    cluster.until("it refuses", |cluster| cluster.node(3).core.ordering.is_down());
    cluster.heal();
    cluster.until("it accepts requests", |cluster| !cluster.node(3).core.ordering.is_down());
    cluster.put(3, "two");
}

/// Installing frees the previous state's files, and no later command may come to notice the free space.
#[test]
fn checkpoint_install_ends_wait_for_disk_space() {
    let mut overtaken = Overtaken::new();
    overtaken.cluster.node(3).core.execution.set_blocked(Some("the disk is full".into()));
    overtaken.overtake();
    overtaken.until_overtaken();
    assert!(!overtaken.cluster.node(3).is_full());
}
