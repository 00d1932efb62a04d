//! Commands, maintenance and pins on several threads.

use super::{context, options, put};
use crate::command::family::collection::Indexes;
use crate::command::family::list::{ListOperation, Side};
use crate::command::{Command, DatabaseCommand, Item, ListCommand, Range, RangeQuery, ReadTime, Reply};
use crate::engine::Engine;
use crate::env::Environment;
use crate::position::Instance;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Sets the flag when dropped, including during a panic.
struct Done<'a>(&'a AtomicBool);

impl Drop for Done<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Calls `work` until `commands` has returned.
pub(super) fn meanwhile(commands: impl FnOnce(), work: impl Fn() + Send + Sync) {
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                work();
            }
        });
        let _done = Done(&is_done);
        commands();
    });
}

#[test]
fn flush_and_compaction_do_not_deadlock() {
    let folder = tempfile::tempdir().unwrap();
    let (engine, _) = Engine::open(Environment::real(), &folder.path().join("data"), options()).unwrap();
    let commands = || {
        for round in 0..12 {
            // Half of each file is dead soon, so that there is always something to compact.
            for number in 0..400 {
                put(&engine, round * 1000 + number + 1, &format!("k{:02}", number % 20), vec![1; 10_000]);
            }
            let context = context(round * 1000 + 999);
            assert_eq!(
                engine.store().execute(&Command::from(DatabaseCommand::FlushAll), context).unwrap(),
                Reply::Written(context.revision)
            );
        }
    };
    meanwhile(commands, || {
        engine.maintenance().maintain(&|_| ()).unwrap();
    });
    assert_eq!(engine.store().key_count(), 0);
}

#[test]
#[ignore = "slow: takes several seconds"]
fn dropping_one_pin_preserves_another() {
    let folder = tempfile::tempdir().unwrap();
    let (engine, _) = Engine::open(Environment::real(), &folder.path().join("data"), options()).unwrap();
    let engine = Arc::new(engine);
    let read = |number: u64| {
        let pinned = engine.store().pin(Instance::new(number).unwrap(), 1_000);
        engine.store().execute(&Command::from(DatabaseCommand::FlushAll), context(number)).unwrap();
        put(&engine, number + 1, "k", "v");
        let query = Command::from(DatabaseCommand::ReadRange(RangeQuery::new(Range::all(), 10)));
        let Reply::Entries { entries, .. } = pinned.read(&query).unwrap() else { panic!() };
        assert!(entries.len() <= 1);
    };
    let commands = || (1..2000).for_each(|number| read(number * 10));
    meanwhile(commands, || drop(engine.store().pin(Instance::ZERO, 1_000)));
}

/// Client-facing threads call `value_len` and must stay responsive to report a stalled disk.
#[test]
fn value_len_times_out_on_locked_segment() {
    let (environment, ..) = crate::env::sim::environment(1, 16 << 20);
    let (engine, _) = Engine::open(environment, std::path::Path::new("/data"), options()).unwrap();
    put(&engine, 1, "key", "value");
    let lengths = engine
        .store()
        .read(b"key".into(), 0, |_| {
            [engine.store().size_of(b"key".into()).value_len, engine.store().size_of(b"key".into()).value_len]
        })
        .unwrap();
    assert_eq!((lengths, engine.store().size_of(b"key".into()).value_len), ([options().max_value_len as usize; 2], 5));
}

/// Each list has nodes in every segment, so holding one segment's lock while waiting for another would deadlock.
#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn concurrent_commands_on_trees_see_whole_states() {
    const LEN: u8 = 200;
    let folder = tempfile::tempdir().unwrap();
    let (engine, _) = Engine::open(Environment::real(), &folder.path().join("data"), options()).unwrap();
    let run = |key: &'static str, first: u64| {
        let on_list = |operation| Command::from(ListCommand::One { key: key.into(), operation });
        let elements = (0..LEN).map(|number| vec![number; 8].into()).collect();
        let fill = on_list(ListOperation::Push { side: Side::Right, elements, only_if_exists: false });
        engine.store().execute(&fill, context(first)).unwrap();
        let rotate =
            ListCommand::Move { source: key.into(), from: Side::Left, destination: key.into(), to: Side::Right };
        let write = |number| drop(engine.store().execute(&rotate.clone().into(), context(first + number)).unwrap());
        let read = || {
            let reply =
                engine.store().read_local(&on_list(ListOperation::Range(Indexes::ALL)), ReadTime::at(0)).unwrap();
            let Some(Reply::Sequence(all)) = reply else { return reply.is_some() };
            let Some(Item::Bytes(&[start, ..])) = all.items().next() else { panic!("{all:?}") };
            let expected: Vec<_> = (start..LEN).chain(0..start).map(|number| [number; 8]).collect();
            assert!(all.items().eq(expected.iter().map(|it| Item::Bytes(it))), "{all:?}");
            true
        };
        meanwhile(|| (1..3000).for_each(write), || _ = read());
        assert!(read(), "nothing overtakes this read");
    };
    std::thread::scope(|scope| {
        scope.spawn(|| run("one", 1));
        run("other", 10_000);
    });
}
