//! Compaction scheduling.

use super::{context, get, options, put};
use crate::command::{Command, Range as KeyRange, RangeQuery};
use crate::engine::{CompactionStatus, DiskLoad, Engine, EngineOptions};
use crate::env::sim::environment;
use std::cell::Cell;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

/// An engine whose keys are rewritten round-robin.
struct Rewritten {
    engine: Arc<Engine>,
    keys: u64,
}

impl Rewritten {
    fn new(segments: u16, keys: u64) -> Rewritten {
        let options = EngineOptions { segments, ..options() };
        let engine = Engine::open(environment(1, 4 << 20).0, Path::new("/data"), options).unwrap().0;
        let rewritten = Rewritten { engine: Arc::new(engine), keys };
        rewritten.write(0..keys);
        while rewritten.engine.maintain(&|_| ()).unwrap() {}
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
        let before = self.engine.segment_cuts();
        while maintain(&self.engine) {}
        let after = self.engine.segment_cuts();
        before.iter().zip(after).filter(|(before, after)| before.generation != after.generation).count()
    }
}

#[test]
fn evenly_rewritten_segments_compact_staggered() {
    let (segments, keys, step) = (16, 6400, 100);
    let rewritten = Rewritten::new(segments, keys);
    let (mut all, mut at_once) = (0, 0);
    for start in (keys..5 * keys).step_by(step) {
        rewritten.write(start..start + step as u64);
        let compacted = rewritten.compacted(|engine| engine.maintain(&|_| ()).unwrap());
        (all, at_once) = (all + compacted, at_once.max(compacted));
        let files: u64 = rewritten.engine.segment_cuts().iter().map(|cut| cut.length).sum();
        assert!(files < rewritten.engine.live_bytes() / 10 * 16, "{files} bytes");
    }
    assert!(at_once <= 4, "{at_once} at once, where all are half dead at the end of each round");
    assert!(all <= 5 * usize::from(segments), "{all} in total: should copy no more than about what was written");
}

#[test]
fn busier_disk_tolerates_more_dead_data() {
    let (keys, step) = (3200, 100);
    let courses =
        [(DiskLoad::Idle, 157), (DiskLoad::Shared, 179), (DiskLoad::Busy, 201)].map(|(disk_load, percent)| {
            let (rewritten, mut all) = (Rewritten::new(8, keys), 0);
            for start in (keys..6 * keys).step_by(step) {
                rewritten.write(start..start + step as u64);
                let at_once = rewritten.compacted(|engine| engine.maintain_with(disk_load, &|_| ()).unwrap());
                let files: u64 = rewritten.engine.segment_cuts().iter().map(|cut| cut.length).sum();
                let taken = 100 * files / rewritten.engine.live_bytes();
                assert!(taken < percent && at_once <= 4, "{disk_load:?}: {taken} %, {at_once} at once");
                all += at_once;
            }
            let made_up_for = rewritten.compacted(|engine| engine.maintain(&|_| ()).unwrap());
            assert_eq!(made_up_for > 0, disk_load != DiskLoad::Idle);
            all
        });
    assert!(courses.is_sorted_by(|more, less| more > less), "{courses:?}");
}

#[test]
fn lagging_disk_compacts_only_mostly_dead_segments() {
    let maintain = |engine: &Engine| engine.maintain_with(DiskLoad::Overloaded, &|_| ()).unwrap();
    let rewritten = Rewritten::new(4, 2000);
    rewritten.write(2000..7000);
    assert_eq!(rewritten.compacted(maintain), 0);
    rewritten.write(7000..9000);
    assert_eq!(rewritten.compacted(maintain), 4);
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
    let before = rewritten.engine.segment_cuts()[0].generation;
    assert!(rewritten.engine.maintain(&meanwhile).unwrap());
    assert!(rewritten.engine.segment_cuts()[0].generation > before);
    assert_eq!(get(&rewritten.engine, "hot").unwrap().len(), 70_000 + 8 * writes.get() as usize);
}

#[test]
fn tombstones_slowing_range_reads_are_compacted() {
    let rewritten = Rewritten::new(1, 1000);
    for number in 0..1000 {
        let key = format!("job{number}");
        put(&rewritten.engine, 2000 + 2 * number, &key, "v");
        let delete = Command::Delete { key: key.into(), condition: None };
        rewritten.engine.execute(&delete, context(2001 + 2 * number)).unwrap();
    }
    let first = Command::ReadRange(RangeQuery::new(KeyRange::all(), 1));
    let pinned = rewritten.engine.pin(context(5000).revision.instance(), 1000);
    let poll = |times| {
        (0..times).for_each(|_| drop(rewritten.engine.execute(&first, context(5000)).unwrap()));
        rewritten.compacted(|engine| engine.maintain(&|_| ()).unwrap())
    };
    assert_eq!([poll(100), poll(200), poll(1000)], [0, 1, 0]);
    rewritten.engine.execute(&Command::Flush, context(5001)).unwrap();
    (0..100).for_each(|_| drop(pinned.read(&first).unwrap()));
    assert!(!rewritten.engine.maintain(&|_| ()).unwrap(), "tombstones of an old generation do not count");
}

#[test]
fn nearly_full_segment_rejects_writes_allows_deletes() {
    let folder = tempfile::tempdir().unwrap();
    let options = crate::engine::EngineOptions { segments: 1, ..super::options() };
    let engine = super::open_with_small_segments(&folder.path().join("data"), options);
    let mut numbers = 1..;
    while engine.check_disk_space(false).is_ok() {
        let number = numbers.next().unwrap();
        put(&engine, number, &format!("k{number}"), vec![1; 1000]);
    }
    assert!(engine.check_disk_space(false).unwrap_err().to_string().contains("delete keys"));
    engine.check_disk_space(true).unwrap();
    let delete = crate::command::Command::Delete { key: "k1".into(), condition: None };
    engine.execute(&delete, super::context(numbers.next().unwrap())).unwrap();
    engine.check_disk_space(false).unwrap();
}

#[test]
fn requests_share_compactions_and_end_under_writes() {
    let rewritten = Rewritten::new(4, 400);
    rewritten.write(400..440);
    let engine = &rewritten.engine;
    assert_eq!(rewritten.compacted(|engine| engine.maintain(&|_| ()).unwrap()), 0, "too little is dead");
    drop(engine.request_compaction());
    assert!(!engine.maintain(&|_| ()).unwrap(), "a dropped request is cancelled");

    let (first, second) = (engine.request_compaction(), engine.request_compaction());
    let mut next = 440;
    while first.status() == CompactionStatus::Running {
        rewritten.write(next..next + 10);
        next += 10;
        assert!(engine.maintain(&|_| ()).unwrap());
    }
    assert_eq!((first.status(), next), (CompactionStatus::Done, 480));
    assert_eq!(rewritten.compacted(|engine| engine.maintain(&|_| ()).unwrap()), 0);
    assert_eq!(second.status(), CompactionStatus::Done);

    engine.set_adopting(true);
    let during_handoff = engine.request_compaction();
    assert_eq!(rewritten.compacted(|engine| engine.maintain(&|_| ()).unwrap()), 0);
    assert!(matches!(during_handoff.status(), CompactionStatus::Failed(why) if why.contains("recovering")));
}
