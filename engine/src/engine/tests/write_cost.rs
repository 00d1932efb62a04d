//! What appends cost: the bytes that a checkpoint has to write, and the calls that populate a segment file.

use super::{options, put};
use crate::engine::{CompactionStatus, Engine, EngineOptions};
use crate::env::BLOCK;
use crate::env::map::MAX_POPULATE_STEP;
use crate::env::sim::{SimDisk, environment};
use crate::position::{Instance, LogPosition};
use std::path::Path;

/// An engine with one segment.
struct Growing {
    engine: Engine,
    disk: SimDisk,
    keys: u64,
}

impl Growing {
    fn new() -> Growing {
        let (environment, disk, _) = environment(1, 8 << 20);
        let options = EngineOptions { segments: 1, ..options() };
        Growing { engine: Engine::open(environment, Path::new("/data"), options).unwrap().0, disk, keys: 0 }
    }

    fn length(&self) -> u64 {
        self.engine.store().segment_cuts()[0].length
    }

    /// Appends records of about 1 KB, and returns the number of calls that populated the file.
    fn append(&mut self, records: u64) -> u64 {
        let before = self.disk.populate_calls();
        for _ in 0..records {
            self.keys += 1;
            put(&self.engine, self.keys, &format!("k{}", self.keys), vec![1; 950]);
        }
        self.disk.populate_calls() - before
    }

    /// Takes a checkpoint, and returns the bytes of the segment file that it had to write.
    fn checkpoint(&self) -> u64 {
        let (dirty, instance) = (self.disk.dirty_mapped_bytes(), Instance::new(self.keys).unwrap());
        let cut = self.engine.checkpoints().cut(instance, 0, LogPosition::ZERO, Vec::new(), Vec::new()).unwrap();
        self.engine.checkpoint(&cut, false).unwrap();
        assert_eq!(self.disk.dirty_mapped_bytes(), 0);
        dirty
    }

    /// Takes `count` checkpoints with `records` new records each, and returns the most bytes that one had to write.
    fn dearest_checkpoint(&mut self, count: u64, records: u64) -> u64 {
        let mut round = || {
            self.append(records);
            self.checkpoint()
        };
        (0..count).map(|_| round()).max().unwrap()
    }

    /// Compacts the segment, and returns the number of calls that populated the new file.
    fn compact(&mut self) -> u64 {
        self.keys += 1;
        put(&self.engine, self.keys, "k1", "shorter");
        let (before, request) = (self.disk.populate_calls(), self.engine.maintenance().request_compaction());
        while self.engine.maintenance().maintain(&|_| ()).unwrap() {}
        assert!(matches!(request.status(), CompactionStatus::Done));
        self.disk.populate_calls() - before
    }
}

#[test]
fn checkpoint_writes_little_more_than_the_new_records() {
    for records in [1, 10, 40, 100] {
        let mut file = Growing::new();
        // The first steps are longer: one includes the header page, and the rate is not known yet.
        file.dearest_checkpoint(6, records);
        let most = file.dearest_checkpoint(12, records);
        assert!(most <= records * 1500 + 2 * BLOCK as u64, "{most} bytes for {records} records");
    }
}

#[test]
fn bulk_load_populates_in_long_steps_across_checkpoints_and_compactions() {
    let mut file = Growing::new();
    assert!(file.append(1000) <= 1_000_000 / MAX_POPULATE_STEP + 6, "the steps double");
    file.checkpoint();
    assert!(file.append(1000) <= 1_000_000 / MAX_POPULATE_STEP + 2);
    file.compact();
    assert!(file.append(1000) <= 1_000_000 / MAX_POPULATE_STEP + 2);
}

#[test]
fn checkpoints_become_cheap_after_a_bulk_load() {
    let mut file = Growing::new();
    file.dearest_checkpoint(1, 500);
    // The last long step has to be filled first.
    file.dearest_checkpoint(20, 4);
    assert!(file.dearest_checkpoint(10, 1) <= 2 * BLOCK as u64);
}

#[test]
fn compaction_copies_in_long_steps_and_leaves_a_short_one_at_the_tail() {
    let mut file = Growing::new();
    file.dearest_checkpoint(1, 500);
    file.dearest_checkpoint(20, 4);
    assert!(file.compact() <= file.length() / MAX_POPULATE_STEP + 4);
    file.checkpoint();
    assert!(file.dearest_checkpoint(10, 1) <= 2 * BLOCK as u64);
}
