//! Tests of what write-behind writes, and of the debt that it pays.

use crate::engine::tests::{get, put, writeback};
use crate::engine::{Engine, EngineOptions};
use crate::env::map::MAX_POPULATE_STEP;
use crate::env::sim::{Faults, SimDisk, environment};
use crate::error::Fault;
use crate::position::{Instance, LogPosition};
use std::cell::Cell;
use std::path::Path;

const KEYS: u64 = 300;
/// The dirty bytes that the single segment may keep.
const TARGET: u64 = 2 * MAX_POPULATE_STEP;

/// An engine with one segment that is above its target.
struct Filled {
    engine: Engine,
    disk: SimDisk,
    rounds: u64,
}

impl Filled {
    fn new() -> Filled {
        let (environment, disk, _) = environment(1, 32 << 20);
        let options = EngineOptions { segments: 1, log_file_len: 1 << 20, max_value_len: 1000, ..Default::default() };
        let engine = Engine::open(environment, Path::new("/data"), options).unwrap().0;
        engine.debt().set_unit(TARGET);
        let mut filled = Filled { engine, disk, rounds: 0 };
        filled.insert();
        filled
    }

    /// Adds about 300 KB of new keys.
    fn insert(&mut self) {
        let first = self.rounds * KEYS;
        (first + 1..=first + KEYS).for_each(|key| put(&self.engine, key, &format!("k{key}"), vec![1; 1000]));
        self.rounds += 1;
    }

    fn write_behind(&self) {
        while writeback(&self.engine).write_behind(1).unwrap() {}
    }

    fn dirty(&self) -> u64 {
        let guard = self.engine.store().lock_segment(0).unwrap();
        let dirty = guard.installed().length() - guard.installed().given();
        assert_eq!(dirty, self.engine.store().unwritten_bytes());
        dirty
    }
}

#[test]
fn only_dirty_records_are_overwritten_in_place() {
    let filled = Filled::new();
    filled.write_behind();
    assert!((1..TARGET).contains(&filled.dirty()));
    let engine = &filled.engine;
    let length = || engine.store().segment_cuts()[0].length;
    let (before, written) = (length(), engine.store().written_bytes());
    put(engine, KEYS + 1, &format!("k{KEYS}"), vec![2; 1000]);
    assert_eq!(length(), before, "the last record is dirty, so it is overwritten in place");
    assert!(engine.store().written_bytes() > written + 1000, "a replay would still have to repeat it");
    put(engine, KEYS + 2, "k1", vec![3; 1000]);
    assert!(length() > before, "the first record was written back, so its update is appended");
    assert_eq!([get(engine, &format!("k{KEYS}")), get(engine, "k1")], [Some(vec![2; 1000]), Some(vec![3; 1000])]);
}

#[test]
fn dirty_bytes_are_debt_until_written() {
    let mut filled = Filled::new();
    (0..3).for_each(|_| filled.insert());
    let gauges = filled.engine.debt().measure();
    assert!(gauges.dirty > 70 && gauges.debt() == gauges.dirty, "{gauges:?}");
    while filled.engine.maintenance().maintain(&|_| ()).unwrap() {}
    assert_eq!(filled.engine.debt().measure().debt(), 0);
}

#[test]
fn many_small_segments_cause_no_lasting_debt() {
    let options = EngineOptions { segments: 64, log_file_len: 1 << 20, max_value_len: 1000, ..Default::default() };
    let engine = Engine::open(environment(1, 4 << 20).0, Path::new("/data"), options).unwrap().0;
    engine.debt().set_unit(TARGET);
    (1..=2000).for_each(|key| put(&engine, key, &format!("k{key}"), vec![1; 1000]));
    while engine.maintenance().maintain(&|_| ()).unwrap() {}
    assert_eq!(engine.debt().measure().debt(), 0);
}

#[test]
fn writes_during_pending_checkpoint_are_debt() {
    let mut filled = Filled::new();
    assert_eq!(filled.engine.debt().measure().checkpoint, 0);
    let cut = filled
        .engine
        .checkpoints()
        .cut(Instance::new(KEYS).unwrap(), 0, LogPosition::ZERO, Vec::new(), Vec::new())
        .unwrap();
    (0..2).for_each(|_| filled.insert());
    assert!(filled.engine.debt().measure().checkpoint > 40);
    filled.engine.checkpoint(&cut, false).unwrap();
    filled.insert();
    assert_eq!(filled.engine.debt().measure().checkpoint, 0);
}

#[test]
fn checkpoint_skips_data_already_on_disk() {
    let mut filled = Filled::new();
    (0..5).for_each(|_| filled.insert());
    filled.write_behind();
    filled.insert();
    let (dirty, before) = (filled.dirty(), filled.disk.written_back());
    let instance = Instance::new(filled.rounds * KEYS).unwrap();
    let cut = filled.engine.checkpoints().cut(instance, 0, LogPosition::ZERO, Vec::new(), Vec::new()).unwrap();
    filled.engine.checkpoint(&cut, false).unwrap();
    let written = filled.disk.written_back() - before;
    assert!((dirty / 2..2 * dirty).contains(&written), "{written} bytes for {dirty}");
}

#[test]
fn long_compaction_writes_its_output_as_it_goes() {
    let mut filled = Filled::new();
    (0..40).for_each(|_| filled.insert());
    filled.write_behind();
    put(&filled.engine, 100_000, "k1", "shorter");
    let (_request, copied) = (filled.engine.maintenance().request_compaction(), Cell::new(0));
    filled.engine.maintenance().maintain(&|bytes| copied.set(copied.get() + bytes)).unwrap();
    assert!(copied.get() > 12_000_000 && filled.dirty() < 5 << 20, "{} of {}", filled.dirty(), copied.get());
    assert_eq!(get(&filled.engine, "k1"), Some(b"shorter".to_vec()));
    filled.engine.store().scrub(0).unwrap();
}

#[test]
fn writeback_is_deferred_during_handoff() {
    let filled = Filled::new();
    let before = filled.dirty();
    filled.engine.store().set_adopting(true);
    filled.write_behind();
    assert_eq!(filled.dirty(), before);
    filled.engine.store().set_adopting(false);
    filled.write_behind();
    assert!(filled.dirty() < TARGET);
}

#[test]
fn writeback_failure_is_fatal_even_for_enospc() {
    let filled = Filled::new();
    filled.disk.set_faults(Faults { syncs_until_full: Some(0), ..Faults::default() });
    let fault = filled.engine.maintenance().maintain(&|_| ()).unwrap_err();
    assert!(matches!(fault, Fault::Io { action: "syncing", .. }) && !fault.is_transient(), "{fault}");
}
