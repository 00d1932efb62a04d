//! Tests of what write-behind writes, and when.

use super::{BURST_POLL_INTERVAL, Pacer, WriteBehindStatus};
use crate::engine::tests::{get, put, store, writeback};
use crate::engine::{DiskLoad, Engine, EngineOptions};
use crate::env::map::POPULATE_STEP;
use crate::env::sim::{Faults, SimClock, SimDisk, environment};
use crate::error::Fault;
use crate::position::{Instance, LogPosition};
use crate::writeback::backlog::{BURST, BURST_COOLDOWN};
use crate::writeback::{Unwritten, WritebackThrottle};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const KEYS: u64 = 300;
/// Dirty bytes allowed for the single segment.
const ALLOWANCE: u64 = 2 * POPULATE_STEP;
const DONE: WriteBehindStatus = WriteBehindStatus { again_in: None, disk_load: DiskLoad::Idle };
const DEFERRED: WriteBehindStatus =
    WriteBehindStatus { again_in: Some(BURST_POLL_INTERVAL), disk_load: DiskLoad::Busy };
const REST: Duration = Duration::from_secs(100);

/// An engine with one segment that is above its allowance but not overdue.
struct Filled {
    engine: Arc<Engine>,
    behind: Pacer,
    disk: SimDisk,
    clock: SimClock,
    rounds: u64,
}

impl Filled {
    fn new() -> Filled {
        let (environment, disk, clock) = environment(1, 16 << 20);
        let options = EngineOptions { segments: 1, log_file_len: 1 << 20, max_value_len: 1000, identity: None };
        let (engine, mut opened) = Engine::open(environment, Path::new("/data"), options).unwrap();
        opened.writer.seal().unwrap();
        let engine = Arc::new(engine);
        *writeback(&engine).unwritten.lock() = Unwritten::new(1, ALLOWANCE);
        let mut filled = Filled { behind: Pacer::new(writeback(&engine)), engine, disk, clock, rounds: 0 };
        filled.append();
        filled
    }

    /// Rewrites all keys with values of a different length, so that the records are appended.
    fn append(&mut self) {
        let value = vec![1; 1000 - 8 * (self.rounds % 2) as usize];
        (1..=KEYS).for_each(|key| put(&self.engine, self.rounds * KEYS + key, &format!("k{key}"), value.clone()));
        self.rounds += 1;
    }

    fn step(&mut self) -> WriteBehindStatus {
        self.behind.step(writeback(&self.engine)).unwrap()
    }

    fn kept(&self) -> u64 {
        let guard = store(&self.engine).lock_segment(0).unwrap();
        let kept = guard.installed().length() - guard.installed().given();
        assert_eq!(kept, self.engine.unwritten_bytes());
        kept
    }

    fn rest(&mut self) {
        self.behind.rests_until = self.engine.environment().clock.elapsed() + REST;
    }

    fn make_log_busy(&self) {
        (0..100).for_each(|_| self.engine.log_files().note_write_len(1 << 20));
    }

    /// Asserts that nothing is written before `end` runs, and all but the allowance afterwards.
    fn is_deferred_until(&mut self, end: impl FnOnce(&Filled)) {
        let before = self.kept();
        assert_eq!((self.step(), self.kept()), (DEFERRED, before));
        end(self);
        assert_eq!(self.step().again_in, None);
        assert!(self.kept() < ALLOWANCE);
    }
}

#[test]
fn only_dirty_records_are_overwritten_in_place() {
    let mut filled = Filled::new();
    assert_eq!(filled.step(), DONE);
    assert!((1..ALLOWANCE).contains(&filled.kept()));
    let engine = &filled.engine;
    let length = || engine.segment_cuts()[0].length;
    let before = length();
    put(engine, KEYS + 1, &format!("k{KEYS}"), vec![2; 1000]);
    assert_eq!(length(), before, "the last record is dirty, so it is overwritten in place");
    put(engine, KEYS + 2, "k1", vec![3; 1000]);
    assert!(length() > before, "the first record was written back, so its update is appended");
    assert_eq!([get(engine, &format!("k{KEYS}")), get(engine, "k1")], [Some(vec![2; 1000]), Some(vec![3; 1000])]);
}

#[test]
fn writeback_pauses_for_wal() {
    let mut filled = Filled::new();
    let before = filled.kept();
    filled.rest();
    assert_eq!((filled.step().again_in, filled.kept()), (Some(REST), before));
    filled.clock.advance(REST.as_millis() as u64);
    assert_eq!(filled.step(), DONE);
    assert!(filled.kept() < before);
}

#[test]
fn disk_is_shared_during_group_commit() {
    let mut filled = Filled::new();
    (0..100).for_each(|_| filled.engine.log_files().note_write_len(20_000));
    assert_eq!(filled.step().disk_load, DiskLoad::Shared);
    filled.clock.advance(BURST_COOLDOWN.as_millis() as u64);
    assert_eq!(filled.step(), DONE);
}

#[test]
fn idle_polling_accumulates_no_pause() {
    let mut filled = Filled::new();
    assert_eq!(filled.step(), DONE);
    filled.behind.throttle.write(|| filled.clock.advance(10));
    assert_eq!(filled.step(), DONE);
    filled.append();
    assert_eq!(filled.step(), DONE);
}

#[test]
fn backlog_is_bounded_during_endless_pause() {
    for is_burst in [false, true] {
        let mut filled = Filled::new();
        filled.rest();
        if is_burst {
            filled.make_log_busy();
        }
        for round in 0..20 {
            filled.append();
            filled.step();
            // The slack adds half an allowance and one segment.
            let most = (if is_burst && round < 4 { BURST } else { 1 } + 3) * ALLOWANCE;
            assert!(filled.kept() < most, "{} bytes in round {round}; a burst: {is_burst}", filled.kept());
        }
    }
}

fn much_overdue() -> Engine {
    let options = EngineOptions { segments: 64, log_file_len: 1 << 20, max_value_len: 1000, identity: None };
    let engine = Engine::open(environment(1, 4 << 20).0, Path::new("/data"), options).unwrap().0;
    *writeback(&engine).unwritten.lock() = Unwritten::new(64, 64 * POPULATE_STEP);
    (1..=64 * KEYS).for_each(|key| put(&engine, key, &format!("k{key}"), vec![1; 1000]));
    engine
}

#[test]
fn overdue_writeback_yields_and_reports_lag() {
    let engine = much_overdue();
    let mut behind = Pacer::new(writeback(&engine));
    let turns = [(); 8].map(|()| behind.step(writeback(&engine)).unwrap());
    assert_eq!(
        (turns[0], turns[7]),
        (WriteBehindStatus { again_in: Some(Duration::ZERO), disk_load: DiskLoad::Overloaded }, DONE)
    );
    assert!(engine.unwritten_bytes() < 64 * POPULATE_STEP);
}

#[test]
fn shutdown_skips_overdue_writeback() {
    let mut filled = Filled::new();
    filled.append();
    let (before, mut throttle) =
        (filled.kept(), WritebackThrottle::sharing_disk_with_wal(&writeback(&filled.engine).data, false));
    filled.engine.disable_writeback_throttle();
    assert_eq!(
        (writeback(&filled.engine).keep_up(&mut throttle).unwrap(), filled.kept()),
        (DiskLoad::Overloaded, before)
    );
}

#[test]
fn checkpoint_skips_data_already_on_disk() {
    let mut filled = Filled::new();
    (0..5).for_each(|_| filled.append());
    assert_eq!(filled.step(), DONE);
    filled.append();
    let (kept, before) = (filled.kept(), filled.disk.written_back());
    let instance = Instance::new(filled.rounds * KEYS).unwrap();
    let cut = filled.engine.cut(instance, 0, LogPosition::ZERO, Vec::new(), Vec::new());
    filled.engine.checkpoint(&cut, false).unwrap();
    let written = filled.disk.written_back() - before;
    assert!((kept / 2..2 * kept).contains(&written), "{written} bytes for {kept}");
}

#[test]
fn checkpoint_writes_overdue_data_in_pauses() {
    let mut filled = Filled::new();
    filled.append();
    let mut throttle = WritebackThrottle::sharing_disk_with_wal(&writeback(&filled.engine).data, false);
    throttle.write(|| filled.clock.advance(2));
    // No maintenance, which would compact the segment.
    writeback(&filled.engine).pause_for_wal(&mut throttle, |_| Ok(false)).unwrap();
    assert!(filled.kept() < ALLOWANCE);
}

#[test]
fn checkpoint_writes_overdue_data_during_cleanup() {
    let mut filled = Filled::new();
    let engine = Arc::clone(&filled.engine);
    let cut = |number| engine.cut(Instance::new(KEYS + number).unwrap(), 0, LogPosition::ZERO, Vec::new(), Vec::new());
    (0..2).for_each(|number| _ = engine.checkpoint(&cut(number), false).unwrap());
    let unchanged = cut(2);
    (0..2).for_each(|_| filled.append());
    engine.checkpoint(&unchanged, false).unwrap();
    assert!(filled.kept() < ALLOWANCE);
}

#[test]
fn writeback_resumes_after_burst() {
    let mut filled = Filled::new();
    filled.make_log_busy();
    filled.is_deferred_until(|filled| filled.clock.advance(BURST_COOLDOWN.as_millis() as u64));
}

#[test]
fn replay_is_not_a_burst() {
    let mut filled = Filled::new();
    filled.make_log_busy();
    filled.is_deferred_until(|filled| filled.engine.expect_lasting_load());
}

#[test]
fn writeback_is_deferred_during_handoff() {
    let mut filled = Filled::new();
    filled.engine.set_adopting(true);
    (0..5).for_each(|_| filled.append());
    filled.is_deferred_until(|filled| filled.engine.set_adopting(false));
}

#[test]
fn lasting_pin_defers_writeback() {
    let mut filled = Filled::new();
    let pin = filled.engine.pin_lasting(Instance::new(KEYS).unwrap(), 0);
    filled.is_deferred_until(|_| drop(pin));
}

#[test]
fn writeback_failure_is_fatal_even_for_enospc() {
    for is_overdue in [false, true] {
        let mut filled = Filled::new();
        if is_overdue {
            filled.append();
        }
        filled.disk.set_faults(Faults { syncs_until_full: Some(0), ..Faults::default() });
        let fault = filled.behind.step(writeback(&filled.engine)).unwrap_err();
        assert!(matches!(fault, Fault::Io { action: "syncing", .. }) && !fault.is_transient(), "{fault}");
    }
}
