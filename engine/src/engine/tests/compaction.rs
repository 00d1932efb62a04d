//! Compaction scheduling.

use super::{context, get, options, put};
use crate::command::{Command, DatabaseCommand, KeyspaceCommand, Range as KeyRange, RangeQuery, WriteKind};
use crate::engine::{CompactionStatus, Engine, EngineOptions};
use crate::env::sim::{SimClock, environment};
use crate::wal::LogWriter;
use std::cell::Cell;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

/// An engine whose keys are rewritten round-robin.
struct Rewritten {
    engine: Arc<Engine>,
    wal: LogWriter,
    clock: SimClock,
    keys: u64,
}

impl Rewritten {
    fn new(segments: u16, keys: u64) -> Rewritten {
        let options = EngineOptions { segments, ..options() };
        let (environment, _, clock) = environment(1, 4 << 20);
        let (engine, opened) = Engine::open(environment, Path::new("/data"), options).unwrap();
        let rewritten = Rewritten { engine: Arc::new(engine), wal: opened.writer, clock, keys };
        rewritten.write(0..keys);
        while rewritten.engine.maintenance().maintain(&|_| ()).unwrap() {}
        rewritten
    }

    /// Uses a different value length in each round, so that nothing is updated in place.
    fn write(&self, numbers: Range<u64>) {
        for number in numbers {
            let (round, key) = (number / self.keys, number % self.keys);
            put(&self.engine, number + 1, &format!("k{key:05}"), vec![1; 1000 + 8 * round as usize]);
        }
    }

    /// Runs maintenance to completion and returns the number of segments compacted.
    fn compacted(&self, maintain: impl Fn(&Engine) -> bool) -> usize {
        let before = self.engine.store().segment_cuts();
        while maintain(&self.engine) {}
        let after = self.engine.store().segment_cuts();
        before.iter().zip(after).filter(|(before, after)| before.generation != after.generation).count()
    }
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn evenly_rewritten_segments_compact_staggered() {
    let (segments, keys, step) = (16, 6400, 100);
    let rewritten = Rewritten::new(segments, keys);
    let (mut all, mut at_once) = (0, 0);
    for start in (keys..5 * keys).step_by(step) {
        rewritten.write(start..start + step as u64);
        let compacted = rewritten.compacted(|engine| engine.maintenance().maintain(&|_| ()).unwrap());
        (all, at_once) = (all + compacted, at_once.max(compacted));
        let files: u64 = rewritten.engine.store().segment_cuts().iter().map(|cut| cut.length).sum();
        assert!(files < rewritten.engine.store().live_bytes() / 10 * 16, "{files} bytes");
    }
    assert!(at_once <= 4, "{at_once} at once, where all are half dead at the end of each round");
    assert!(all <= 5 * usize::from(segments), "{all} in total: should copy no more than about what was written");
}

#[test]
fn dead_data_is_tolerated_under_load_and_reclaimed_when_idle() {
    let (keys, step) = (3200, 100);
    let mut rewritten = Rewritten::new(8, keys);
    let mut percents = Vec::new();
    let percent = |engine: &Engine| 100 * engine.store().file_bytes() / engine.store().live_bytes();
    for start in (keys..6 * keys).step_by(step) {
        rewritten.write(start..start + step as u64);
        rewritten.wal.seal().unwrap();
        assert!(rewritten.compacted(|engine| engine.maintenance().maintain(&|_| ()).unwrap()) <= 4);
        percents.push(percent(&rewritten.engine));
    }
    assert!((175..187).contains(percents.iter().max().unwrap()), "{percents:?}");
    // A trickle of writes counts as idle.
    rewritten.clock.advance(10_000);
    put(&rewritten.engine, 10 * keys, "trickle", "value");
    rewritten.wal.seal().unwrap();
    assert!(rewritten.compacted(|engine| engine.maintenance().maintain(&|_| ()).unwrap()) > 0);
    assert!(percent(&rewritten.engine) < 158);
}

#[test]
fn dead_data_is_debt_only_if_compaction_can_reclaim_it() {
    let rewritten = Rewritten::new(4, 2000);
    let engine = &rewritten.engine;
    engine.debt().set_unit(64 << 10);
    let debt_after_maintenance = || {
        while engine.maintenance().maintain(&|_| ()).unwrap() {}
        engine.debt().measure().dead
    };
    rewritten.write(2000..8000);
    assert!(engine.debt().measure().dead > 200, "{:?}", engine.debt().gauges());
    assert_eq!(debt_after_maintenance(), 0);

    engine.store().set_adopting(true);
    rewritten.write(8000..14_000);
    assert_eq!(debt_after_maintenance(), 0);
    assert!(engine.store().file_bytes() > 3 * engine.store().live_bytes());
}

#[test]
fn mass_deletion_shrinks_files_without_debt() {
    let rewritten = Rewritten::new(16, 16_000);
    let engine = &rewritten.engine;
    engine.debt().set_unit(1 << 20);
    for key in 0..16_000 {
        let delete = Command::from(KeyspaceCommand::Delete { keys: vec![format!("k{key:05}").into()] });
        engine.store().execute(&delete, context(20_000 + key)).unwrap();
        if key % 1000 == 999 {
            assert!(engine.debt().measure().dead <= 100, "{:?} after {key} deletions", engine.debt().gauges());
        }
    }
    assert_eq!(rewritten.compacted(|engine| engine.maintenance().maintain(&|_| ()).unwrap()), 16);
    assert!(engine.store().file_bytes() <= 16 * 4096, "only headers are left");
}

#[test]
fn keys_deleted_during_compaction_leave_no_allocated_space() {
    let rewritten = Rewritten::new(1, 1000);
    let (engine, is_deleted) = (&rewritten.engine, Cell::new(false));
    rewritten.write(1000..2500);
    let delete_nearly_all = |_| {
        for key in (1..1000).filter(|_| !is_deleted.get()) {
            let delete = Command::from(KeyspaceCommand::Delete { keys: vec![format!("k{key:05}").into()] });
            engine.store().execute(&delete, context(20_000 + key)).unwrap();
        }
        is_deleted.set(true);
    };
    while engine.maintenance().maintain(&delete_nearly_all).unwrap() {}
    assert!(is_deleted.get() && engine.store().key_count() == 1);
    let bytes = super::allocated_bytes(engine);
    assert!(bytes < 256 << 10, "{bytes}");
}

#[test]
fn compaction_finishes_despite_hot_large_value() {
    let rewritten = Rewritten::new(1, 100);
    rewritten.write(100..400);
    let writes = Cell::new(0);
    let meanwhile = |_| {
        writes.set(writes.get() + 1);
        assert!(writes.get() < 30, "compaction does not finish");
        put(&rewritten.engine, 1000 + writes.get(), "hot", vec![1; 70_000 + 8 * writes.get() as usize]);
    };
    let before = rewritten.engine.store().segment_cuts()[0].generation;
    assert!(rewritten.engine.maintenance().maintain(&meanwhile).unwrap());
    assert!(rewritten.engine.store().segment_cuts()[0].generation > before);
    assert_eq!(get(&rewritten.engine, "hot").unwrap().len(), 70_000 + 8 * writes.get() as usize);
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn tombstones_slowing_range_reads_are_compacted() {
    let rewritten = Rewritten::new(1, 1000);
    for number in 0..1000 {
        let key = format!("job{number}");
        put(&rewritten.engine, 2000 + 2 * number, &key, "v");
        let delete = Command::from(KeyspaceCommand::Delete { keys: vec![key.into()] });
        rewritten.engine.store().execute(&delete, context(2001 + 2 * number)).unwrap();
    }
    let first = Command::from(DatabaseCommand::ReadRange(RangeQuery::new(KeyRange::all(), 1)));
    let pinned = rewritten.engine.store().pin(context(5000).revision.instance(), 1000);
    let poll = |times| {
        (0..times).for_each(|_| drop(rewritten.engine.store().execute(&first, context(5000)).unwrap()));
        rewritten.compacted(|engine| engine.maintenance().maintain(&|_| ()).unwrap())
    };
    assert_eq!([poll(100), poll(200), poll(1000)], [0, 1, 0]);
    rewritten.engine.store().execute(&Command::from(DatabaseCommand::FlushAll), context(5001)).unwrap();
    (0..100).for_each(|_| drop(pinned.read(&first).unwrap()));
    assert!(!rewritten.engine.maintenance().maintain(&|_| ()).unwrap(), "tombstones of an old generation do not count");
}

#[test]
fn nearly_full_segment_rejects_writes_allows_deletes() {
    let folder = tempfile::tempdir().unwrap();
    let options = crate::engine::EngineOptions { segments: 1, ..super::options() };
    let engine = super::open_with_small_segments(&folder.path().join("data"), options);
    let mut numbers = 1..;
    while engine.disk_space().check_disk_space(WriteKind::Add).is_ok() {
        let number = numbers.next().unwrap();
        put(&engine, number, &format!("k{number}"), vec![1; 1000]);
    }
    assert!(engine.disk_space().check_disk_space(WriteKind::Add).unwrap_err().to_string().contains("delete keys"));
    engine.disk_space().check_disk_space(WriteKind::Remove).unwrap();
    let delete = Command::from(KeyspaceCommand::Delete { keys: vec!["k1".into()] });
    engine.store().execute(&delete, super::context(numbers.next().unwrap())).unwrap();
    engine.disk_space().check_disk_space(WriteKind::Add).unwrap();
}

#[test]
fn requests_share_compactions_and_end_under_writes() {
    let rewritten = Rewritten::new(4, 400);
    rewritten.write(400..440);
    let engine = &rewritten.engine;
    assert_eq!(rewritten.compacted(|engine| engine.maintenance().maintain(&|_| ()).unwrap()), 0, "too little is dead");
    drop(engine.maintenance().request_compaction());
    assert!(!engine.maintenance().maintain(&|_| ()).unwrap(), "a dropped request is cancelled");

    let (first, second) = (engine.maintenance().request_compaction(), engine.maintenance().request_compaction());
    let mut next = 440;
    while first.status() == CompactionStatus::Running {
        rewritten.write(next..next + 10);
        next += 10;
        assert!(engine.maintenance().maintain(&|_| ()).unwrap());
    }
    assert_eq!((first.status(), next), (CompactionStatus::Done, 480));
    assert_eq!(rewritten.compacted(|engine| engine.maintenance().maintain(&|_| ()).unwrap()), 0);
    assert_eq!(second.status(), CompactionStatus::Done);

    engine.store().set_adopting(true);
    let during_handoff = engine.maintenance().request_compaction();
    assert_eq!(rewritten.compacted(|engine| engine.maintenance().maintain(&|_| ()).unwrap()), 0);
    assert!(matches!(during_handoff.status(), CompactionStatus::Failed(why) if why.contains("recovering")));
}
