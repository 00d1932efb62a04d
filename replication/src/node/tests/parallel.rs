//! A node that executes batches on a worker pool, and reads that run concurrently.

use super::cluster::Cluster;
use crate::batch::LocalCommand;
use crate::node::{ReadBatch, ReadView};
use crate::parallelizer::Kind;
use crate::parallelizer::driver::simulated::Simulated;
use crate::parallelizer::driver::{OnEngine, ParallelExecutor};
use crate::parallelizer::pool::{Done, Options, OwnedWork, Pool};
use parking_lot::Mutex;
use skink_engine::command::family::list::{ListOperation, Side};
use skink_engine::command::{Command, ListCommand, Reply, StringCommand};
use skink_engine::error::Fault;
use skink_engine::position::Instance;
use skink_engine::wal::BodyReader;
use std::sync::Arc;
use std::time::Duration;

/// Gives a node three workers.
fn give_parallel_executor(cluster: &mut Cluster, number: u8) {
    let node = cluster.node(number);
    let engine = Arc::clone(&node.core.cx.engine);
    let executor = OnEngine::new(&engine);
    node.set_parallel_executor(Box::new(Simulated::new(Kind::Table, 3, 7, executor)));
}

/// During a parallel round, some commands have executed while earlier ones have not.
#[test]
fn multi_key_read_blocks_parallel_execution() {
    let mut cluster = Cluster::new(3);
    give_parallel_executor(&mut cluster, 3);
    cluster.put(1, "a");
    cluster.until("it is executed", |cluster| cluster.node(3).parallel_batches() > 0);
    let told: Arc<Mutex<Option<ReadView>>> = Arc::default();
    let view = Arc::clone(&told);
    let tell = Arc::new(move |_, result: Result<ReadView, _>| *view.lock() = result.ok());
    let touches = vec![cluster.touches_all(&["a", "b"])];
    cluster.node(3).when_current(ReadBatch { read_sets: touches, allows_stale: false, callback: tell });
    cluster.until("it is answered", |_| told.lock().is_some());
    let held = told.lock().take();
    assert!(matches!(held, Some(ReadView::Held(_))));
    let before = cluster.node(3).parallel_batches();
    for number in 0..20 {
        cluster.put(1, &format!("meanwhile/{number}"));
    }
    cluster.check_equal(&[1, 2, 3]);
    assert_eq!(cluster.node(3).parallel_batches(), before);
    drop(held);
    cluster.put(1, "afterwards");
    cluster.check_equal(&[1, 2, 3]);
    assert!(cluster.node(3).parallel_batches() > before);
}

#[test]
fn workers_replay_fewer_commands_with_clients() {
    let mut cluster = Cluster::new(1);
    cluster.until("it serves", |cluster| cluster.serves(1));
    cluster.node(1).core.cx.options.checkpoint_log_bytes = u64::MAX;
    let command = Command::from(StringCommand::Increment { key: "counter".into(), by: 1 });
    let answers: Vec<_> = (0..60).map(|_| cluster.submit(1, vec![command.clone(); 100])).collect();
    cluster.until("all are answered", |_| answers.iter().all(|answer| answer.lock().is_some()));
    cluster.kill(1);
    cluster.heal();
    give_parallel_executor(&mut cluster, 1);
    cluster.node(1).core.cx.options.slice_batches = 0;
    cluster.until("it knows what is old", |cluster| cluster.node(1).core.is_replaying());
    let node = cluster.node(1);
    node.core.cx.options.slice_batches = 64;
    node.core.execution.set_installed(true);
    let engine = Arc::clone(&node.core.cx.engine);
    let mut reader = BodyReader::new(engine.log_files());
    let mut execute = |node: &mut crate::node::Node| {
        let (core, partial) = (&mut node.core, node.recovery.speedy.dependency_log());
        let commands = core.execution.totals().commands;
        core.execution.execute_in_parallel(&mut core.cx, &mut core.ordering, partial, &mut reader).unwrap();
        core.execution.totals().commands - commands
    };
    assert!(execute(node) >= 512);
    node.core.execution.backoff.asked(node.core.cx.now);
    assert_eq!(execute(node), 200);
}

/// A worker pool that is stuck on a full disk.
struct Stuck(usize);

impl ParallelExecutor for Stuck {
    fn submit(&mut self, _work: OwnedWork) {
        self.0 += 1;
    }

    fn join(&mut self, _done: &mut Vec<Done>) -> Result<Option<String>, Fault> {
        Ok(Some("there is no room".into()))
    }

    fn in_flight(&self) -> usize {
        self.0
    }

    fn parallel(&self) -> u64 {
        0
    }
}

#[test]
fn stuck_execution_times_out_as_uncertain() {
    for members in [1, 3] {
        let mut cluster = Cluster::new(members);
        cluster.put(1, "before");
        let node = cluster.node(1);
        node.set_parallel_executor(Box::new(Stuck(0)));
        node.core.cx.options.request_timeout = Duration::from_secs(1);
        let answers: Vec<_> = (0..3).map(|number| cluster.write(1, &format!("key {number}"))).collect();
        cluster.run(50);
        assert!(answers.iter().all(|answer| answer.lock().is_none()));
        cluster.until("all are answered", |_| answers.iter().all(|answer| answer.lock().is_some()));
        for answer in answers {
            let refusal = answer.lock().take().unwrap().unwrap_err().to_string();
            assert!(refusal.contains("may have been executed") && refusal.contains("disk"), "{refusal}");
        }
    }
}

/// The leader prevents duplicates, but execution does not rely on that.
#[test]
fn duplicate_batch_executes_once() {
    let mut cluster = Cluster::new(3);
    cluster.put(1, "first");
    let leader = cluster.leader().unwrap();
    give_parallel_executor(&mut cluster, leader % 3 + 1);
    let batch =
        cluster.execute_to_repeat(leader, Command::from(StringCommand::Increment { key: "counter".into(), by: 1 }));
    let before = cluster.node(leader).executed();
    cluster.repeat(leader, batch);
    cluster.put(leader, "last");
    assert_eq!(cluster.node(leader).executed(), before.next().next());
    cluster.check_equal(&[1, 2, 3]);
    for number in 1..=3 {
        let count = cluster
            .node(number)
            .core
            .cx
            .engine
            .store()
            .read(b"counter".into(), 0, |stored| stored.unwrap().value.to_vec());
        assert_eq!(count.unwrap(), b"1", "O3 at replica {number}");
    }
}

#[test]
fn batch_with_hot_collections_uses_the_workers() {
    let mut cluster = Cluster::new(1);
    let engine = Arc::clone(&cluster.node(1).core.cx.engine);
    let options = Options { workers: 3, parallelizer: Kind::Table, inline_below_ns: 0 };
    let mut pool = Pool::start(&options, Arc::new(OnEngine::new(&engine))).unwrap();
    let push = |number: i64| {
        let operation =
            ListOperation::Push { side: Side::Left, elements: vec![vec![0; 100].into()].into(), only_if_exists: false };
        LocalCommand::ordered(
            engine.store().plan(ListCommand::One { key: format!("list {}", number / 100).into(), operation }.into()),
        )
    };
    let (commands, mut done) = ((0..300).map(push).collect(), Vec::new());
    let work = OwnedWork { instance: Instance::new(100).unwrap(), time_ms: 0, commands, is_awaited: true };
    pool.submit(work);
    pool.join(&mut done).unwrap();
    assert_eq!(done[0].replies, Vec::from_iter((0..300).map(|number| Reply::Integer(number % 100 + 1))));
    assert_eq!(pool.handed_over(), 1);
}
