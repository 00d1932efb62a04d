//! The evictor on a store, without a log.

use super::{Evictor, RecentReads};
use crate::command::cache::{Cache, CachePattern};
use crate::command::family::hash::HashOperation;
use crate::command::{Command, Context, DatabaseCommand, HashCommand, Put, PutMode, Reply};
use crate::engine::{Engine, EngineOptions};
use crate::env::sim::environment;
use crate::key::{Key, Space};
use crate::position::Instance;
use std::path::Path;
use std::sync::Arc;

struct Bench {
    engine: Engine,
    instance: Instance,
    reads: RecentReads,
    evictor: Evictor,
}

fn is_protected(key: Key<'_>) -> bool {
    key.name.starts_with(b"c:job")
}

fn name(number: usize) -> String {
    format!("c:{number}")
}

impl Bench {
    fn new(limit: u64) -> Bench {
        let options =
            EngineOptions { segments: 4, log_file_len: 1 << 20, max_value_len: 1 << 17, ..Default::default() };
        let (engine, _) = Engine::open(environment(1, 1 << 30).0, Path::new("/data"), options).unwrap();
        let patterns = vec![CachePattern { database: Some(Space::DEFAULT), glob: "c:*".into() }];
        let evictor = Evictor::new(engine.store(), Arc::new(Cache { patterns, limit }));
        Bench { engine, instance: Instance::ZERO, reads: RecentReads::new(limit), evictor }
    }

    fn run(&mut self, command: impl Into<Command>) -> Reply {
        self.instance = self.instance.next();
        let context = Context { revision: self.instance.revision(0), now_ms: 1, max_value_len: 1 << 17 };
        self.engine.store().execute(&command.into(), context).unwrap()
    }

    fn put(&mut self, name: &str, len: usize) {
        self.run(Put::new(PutMode::Upsert, name.to_owned(), vec![b'v'; len]));
    }

    fn choose(&mut self) -> Vec<Command> {
        self.evictor.update(self.engine.store(), &is_protected).unwrap();
        self.evictor.choose(self.engine.store(), &self.reads, &is_protected).unwrap()
    }

    fn settle(&mut self) {
        for _ in 0..10_000 {
            let evictions = self.choose();
            if !self.evictor.is_counting() && self.evictor.bytes() <= self.evictor.cache().limit {
                return;
            }
            evictions.into_iter().for_each(|it| assert_eq!(self.run(it), Reply::Integer(1)));
        }
        panic!("the cache stays above its limit");
    }

    fn size(&self, name: &str) -> u64 {
        self.engine.store().weigh(Key::new(Space::DEFAULT, name.as_bytes())).unwrap().map_or(0, |(_, len)| len)
    }
}

#[test]
fn cache_keeps_its_limit_and_the_keys_in_use() {
    let (limit, count) = (2 << 20, 20_000);
    let mut bench = Bench::new(limit);
    ["c:job", "other"].into_iter().for_each(|name| bench.put(name, 100_000));
    let elsewhere = Space::database(1).unwrap();
    bench.run(Command::new(elsewhere, Put::new(PutMode::Upsert, "c:1", "v")));
    for number in 0..count {
        // A few long values have a third of the bytes.
        bench.put(&name(number), if number % 500 == 499 { 80_000 } else { 50 + number % 400 });
        if number % 100 == 99 {
            for hot in (0..50).map(name) {
                let hash = bench.engine.store().hash(Key::new(Space::DEFAULT, hot.as_bytes()));
                bench.reads.record(hash, bench.instance);
            }
            bench.settle();
        }
    }
    let bytes: u64 = (0..count).map(|number| bench.size(&name(number))).sum();
    assert!((limit * 9 / 10..limit * 21 / 20).contains(&bytes), "{bytes}");
    let kept = |numbers: std::ops::Range<usize>| numbers.filter(|number| bench.size(&name(*number)) > 0).count();
    assert!(kept(0..50) >= 48, "two keys may share a slot of the table");
    assert_eq!((kept(50..count / 4), kept(count - 2000..count)), (0, 2000));
    assert!(bench.size("c:job") > 0 && bench.size("other") > 0);
    assert_eq!(bench.engine.store().key_count_in(elsewhere), 1);
}

#[test]
fn census_finds_a_cache_far_above_its_limit() {
    let (limit, count) = (100_000, 100_000);
    let mut bench = Bench::new(limit);
    (0..count).for_each(|number| bench.put(&name(number), 1));
    bench.evictor = Evictor::new(bench.engine.store(), Arc::clone(bench.evictor.cache()));
    bench.settle();
    let bytes: u64 = (0..count).map(|number| bench.size(&name(number))).sum();
    assert!((limit * 8 / 10..limit * 11 / 10).contains(&bytes), "{bytes}");
    bench.run(DatabaseCommand::FlushAll);
    bench.settle();
    assert_eq!(bench.evictor.bytes(), 0);
}

#[test]
fn collections_count_whole_and_a_key_written_meanwhile_stays() {
    let mut bench = Bench::new(100_000);
    let set = |key: &str, field: usize| {
        let entries = vec![(field.to_string().into(), vec![b'v'; 100].into())].into();
        HashCommand { key: key.to_owned().into(), operation: HashOperation::Set { entries, counts: true } }
    };
    for key in ["c:old", "c:new"] {
        (0..600).for_each(|field| drop(bench.run(set(key, field))));
    }
    let [eviction] = (0..3).flat_map(|_| bench.choose()).take(1).collect::<Vec<_>>().try_into().unwrap();
    let old_len = bench.size("c:old");
    for key in ["c:new", "c:old"] {
        bench.run(set(key, 600));
    }
    assert_eq!(bench.run(eviction), Reply::Integer(0));
    bench.settle();
    assert!(bench.size("c:old") > old_len && old_len > 60_000);
    assert_eq!((bench.size("c:new"), bench.engine.store().evicted_count()), (0, 1));
}
