//! What is written behind, and when.

use super::{BURST_LOOK, Behind, POPULATE_STEP, Unwritten, WriteBehind};
use crate::engine::backlog::{BURST, CALM};
use crate::engine::pace::Pace;
use crate::engine::tests::{get, put};
use crate::engine::{DiskIs, Engine, EngineOptions};
use crate::env::sim::{Faults, SimClock, SimDisk, environment};
use crate::error::Fault;
use crate::position::{Instance, LogPosition};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const KEYS: u64 = 300;
/// What the one segment may keep.
const ALLOWANCE: u64 = 2 * POPULATE_STEP;
const DONE: Behind = Behind { again_in: None, disk_is: DiskIs::Free };
const PUT_OFF: Behind = Behind { again_in: Some(BURST_LOOK), disk_is: DiskIs::Busy };
const REST: Duration = Duration::from_secs(100);

/// One segment that keeps more than it may, and of which nothing is overdue.
struct Filled {
    engine: Arc<Engine>,
    behind: WriteBehind,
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
        *engine.unwritten.lock() = Unwritten::new(1, ALLOWANCE);
        let mut filled = Filled { behind: WriteBehind::new(&engine), engine, disk, clock, rounds: 0 };
        filled.append();
        filled
    }

    /// All keys, with values of another length than they have.
    fn append(&mut self) {
        let value = vec![1; 1000 - 8 * (self.rounds % 2) as usize];
        (1..=KEYS).for_each(|key| put(&self.engine, self.rounds * KEYS + key, &format!("k{key}"), value.clone()));
        self.rounds += 1;
    }

    fn go_on(&mut self) -> Behind {
        self.behind.go_on(&self.engine).unwrap()
    }

    fn kept(&self) -> u64 {
        let guard = self.engine.lock_segment(0).unwrap();
        let kept = guard.installed().length() - guard.installed().given();
        assert_eq!(kept, self.engine.unwritten_bytes());
        kept
    }

    fn rest(&mut self) {
        self.behind.rests_until = self.engine.environment.clock.elapsed() + REST;
    }

    fn make_log_busy(&self) {
        (0..100).for_each(|_| self.engine.log_files.note_write_len(1 << 20));
    }

    /// Nothing is written until this has happened, and then all but the allowance.
    fn is_put_off_until(&mut self, end: impl FnOnce(&Filled)) {
        let before = self.kept();
        assert_eq!((self.go_on(), self.kept()), (PUT_OFF, before));
        end(self);
        assert_eq!(self.go_on().again_in, None);
        assert!(self.kept() < ALLOWANCE);
    }
}

#[test]
fn all_but_the_allowance_is_given_to_the_disk_and_only_that_is_overwritten() {
    let mut filled = Filled::new();
    assert_eq!(filled.go_on(), DONE);
    assert!((1..ALLOWANCE).contains(&filled.kept()));
    let engine = &filled.engine;
    let length = || engine.segment_cuts()[0].length;
    let before = length();
    put(engine, KEYS + 1, &format!("k{KEYS}"), vec![2; 1000]);
    assert_eq!(length(), before, "the last one is in memory alone");
    put(engine, KEYS + 2, "k1", vec![3; 1000]);
    assert!(length() > before, "the first one is with the disk");
    assert_eq!([get(engine, &format!("k{KEYS}")), get(engine, "k1")], [Some(vec![2; 1000]), Some(vec![3; 1000])]);
}

#[test]
fn nothing_is_written_in_the_logs_turn() {
    let mut filled = Filled::new();
    let before = filled.kept();
    filled.rest();
    assert_eq!((filled.go_on().again_in, filled.kept()), (Some(REST), before));
    filled.clock.advance(REST.as_millis() as u64);
    assert_eq!(filled.go_on(), DONE);
    assert!(filled.kept() < before);
}

#[test]
fn leftovers_go_when_they_are_taken_on_and_not_in_the_logs_turn() {
    let mut filled = Filled::new();
    assert_eq!(filled.go_on(), DONE);
    filled.behind.take_on_leftovers();
    filled.rest();
    filled.go_on();
    assert!(filled.engine.has_leftovers());
    filled.clock.advance(REST.as_millis() as u64);
    assert_eq!((filled.go_on(), filled.engine.has_leftovers()), (DONE, false));
}

#[test]
fn leftovers_go_in_a_burst_too() {
    let mut filled = Filled::new();
    filled.make_log_busy();
    filled.behind.take_on_leftovers();
    assert_eq!((filled.go_on(), filled.engine.has_leftovers()), (PUT_OFF, false));
}

#[test]
fn the_disk_is_shared_for_as_long_as_commands_gather_behind_log_writes() {
    let mut filled = Filled::new();
    (0..100).for_each(|_| filled.engine.log_files.note_write_len(20_000));
    assert_eq!(filled.go_on().disk_is, DiskIs::Shared);
    filled.clock.advance(CALM.as_millis() as u64);
    assert_eq!(filled.go_on(), DONE);
}

#[test]
fn no_rest_is_saved_up_while_there_is_nothing_to_write() {
    let mut filled = Filled::new();
    assert_eq!(filled.go_on(), DONE);
    filled.behind.pace.write(|| filled.clock.advance(10));
    assert_eq!(filled.go_on(), DONE);
    filled.append();
    assert_eq!(filled.go_on(), DONE);
}

#[test]
fn the_backlog_is_bounded_though_it_is_always_the_logs_turn() {
    for is_burst in [false, true] {
        let mut filled = Filled::new();
        filled.rest();
        if is_burst {
            filled.make_log_busy();
        }
        for round in 0..20 {
            filled.append();
            filled.go_on();
            // Half an allowance and the segment come on top.
            let most = (if is_burst && round < 4 { BURST } else { 1 } + 3) * ALLOWANCE;
            assert!(filled.kept() < most, "{} bytes in round {round}; a burst: {is_burst}", filled.kept());
        }
    }
}

fn much_overdue() -> Engine {
    let options = EngineOptions { segments: 64, log_file_len: 1 << 20, max_value_len: 1000, identity: None };
    let engine = Engine::open(environment(1, 4 << 20).0, Path::new("/data"), options).unwrap().0;
    *engine.unwritten.lock() = Unwritten::new(64, 64 * POPULATE_STEP);
    (1..=64 * KEYS).for_each(|key| put(&engine, key, &format!("k{key}"), vec![1; 1000]));
    engine
}

#[test]
fn leftovers_go_while_much_is_overdue_too() {
    let engine = much_overdue();
    let mut behind = WriteBehind::new(&engine);
    behind.take_on_leftovers();
    assert!(engine.has_leftovers());
    assert_eq!((behind.go_on(&engine).unwrap().disk_is, engine.has_leftovers()), (DiskIs::Behind, false));
}

#[test]
fn who_calls_has_turns_while_much_is_overdue_and_hears_of_that() {
    let engine = much_overdue();
    let mut behind = WriteBehind::new(&engine);
    let turns = [(); 8].map(|()| behind.go_on(&engine).unwrap());
    assert_eq!((turns[0], turns[7]), (Behind { again_in: Some(Duration::ZERO), disk_is: DiskIs::Behind }, DONE));
    assert!(engine.unwritten_bytes() < 64 * POPULATE_STEP);
}

#[test]
fn a_stop_does_not_wait_for_what_is_overdue() {
    let mut filled = Filled::new();
    filled.append();
    let (before, mut pace) = (filled.kept(), Pace::beside_the_log(&filled.engine, false));
    filled.engine.hurry();
    assert_eq!((filled.engine.keep_up(&mut pace).unwrap(), filled.kept()), (DiskIs::Behind, before));
}

#[test]
fn a_checkpoint_does_not_write_back_again_what_was_written_behind() {
    let mut filled = Filled::new();
    (0..5).for_each(|_| filled.append());
    assert_eq!(filled.go_on(), DONE);
    filled.append();
    let (kept, before) = (filled.kept(), filled.disk.written_back());
    let instance = Instance::new(filled.rounds * KEYS).unwrap();
    let cut = filled.engine.cut(instance, 0, LogPosition::ZERO, Vec::new(), Vec::new());
    filled.engine.checkpoint(&cut, false).unwrap();
    let written = filled.disk.written_back() - before;
    assert!((kept / 2..2 * kept).contains(&written), "{written} bytes for {kept}");
}

#[test]
fn a_checkpoint_writes_what_is_overdue_in_its_rests() {
    let mut filled = Filled::new();
    filled.append();
    let mut pace = Pace::beside_the_log(&filled.engine, false);
    pace.write(|| filled.clock.advance(2));
    // Or it would be compacted.
    filled.engine.set_catching_up(true);
    filled.engine.leave_the_disk(&mut pace).unwrap();
    assert!(filled.kept() < ALLOWANCE);
}

#[test]
fn a_checkpoint_writes_what_is_overdue_while_it_removes_files() {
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
fn a_burst_of_long_log_writes_is_made_up_for_when_it_is_over() {
    let mut filled = Filled::new();
    filled.make_log_busy();
    filled.is_put_off_until(|filled| filled.clock.advance(CALM.as_millis() as u64));
}

#[test]
fn a_replay_is_no_burst() {
    let mut filled = Filled::new();
    filled.make_log_busy();
    filled.is_put_off_until(|filled| filled.engine.expect_lasting_load());
}

#[test]
fn a_state_that_is_handed_over_is_written_afterwards() {
    let mut filled = Filled::new();
    filled.engine.set_adopting(true);
    (0..5).for_each(|_| filled.append());
    filled.is_put_off_until(|filled| filled.engine.set_adopting(false));
}

#[test]
fn more_may_wait_while_a_cut_is_pinned() {
    let mut filled = Filled::new();
    let pin = filled.engine.pin_lasting(Instance::new(KEYS).unwrap(), 0);
    filled.is_put_off_until(|_| drop(pin));
}

#[test]
fn a_failure_is_final_also_where_it_says_that_the_disk_is_full() {
    for is_overdue in [false, true] {
        let mut filled = Filled::new();
        if is_overdue {
            filled.append();
        }
        filled.disk.set_faults(Faults { syncs_until_full: Some(0), ..Faults::default() });
        let fault = filled.behind.go_on(&filled.engine).unwrap_err();
        assert!(matches!(fault, Fault::Io { action: "syncing", .. }) && !fault.is_transient(), "{fault}");
    }
}
