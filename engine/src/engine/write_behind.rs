//! Write-behind: what is appended to segments goes to the disk steadily, long before a checkpoint needs it
//! (`docs/decisions/0034-write-behind.md`).
//!
//! ```text
//! 0                                given               tail
//! |-- with the disk, never changed --|-- in memory alone --|      longer than its allowance: the next step is written
//! ```
//!
//! It promises nothing: a start uses no byte that a checkpoint has not synced. It keeps small what a checkpoint has to wait for, and what the
//! system writes all at once when it finds that time has come, with the log's writes behind it.

use super::Engine;
use super::pace::{Pace, WRITEBACK_STEP};
use crate::env::map::POPULATE_STEP;
use crate::error::Fault;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Bytes of all segments together that may stay in memory alone. Keys that are written again and again are overwritten there.
const ALLOWANCE: u64 = 32 << 20;
/// How many times as much may stay while the log needs all that the disk can write: a burst is not slowed down, and is made up for after it.
const BURST: u64 = 8;
/// Time after which it is looked again whether a burst is over.
const BURST_LOOK: Duration = Duration::from_millis(20);
/// Steps after which whoever calls has a turn, though the log wants none.
const MAX_STEPS: usize = 16;

/// Where writing behind stands. For the one thread that does [maintenance](Engine::maintain).
pub struct WriteBehind {
    pace: Pace,
    /// Bytes that one segment may keep.
    allowance: u64,
    /// The segment that is looked at first.
    next: usize,
    /// Until then the disk is the log's, by [`Clock::elapsed`](crate::env::Clock::elapsed).
    rests_until: Duration,
}

impl WriteBehind {
    /// For this engine.
    pub fn new(engine: &Engine) -> WriteBehind {
        let allowance = (ALLOWANCE / engine.segments.len() as u64).max(POPULATE_STEP);
        let pace = Pace::beside_the_log(engine, false);
        WriteBehind { pace, allowance, next: 0, rests_until: Duration::ZERO }
    }

    /// Writes some, unless it is the log's turn. Answers with the time after which to call again, or `None` where the disk has time for other work.
    ///
    /// # Errors
    /// A failed write, which is as final as a failed sync, since the system may tell of it only once: stop.
    pub fn go_on(&mut self, engine: &Engine) -> Result<Option<Duration>, Fault> {
        let clock = &engine.environment.clock;
        if let Some(rest) = self.rests_until.checked_sub(clock.elapsed()).filter(|rest| !rest.is_zero()) {
            return Ok(Some(rest));
        }
        // A state that is handed over comes faster than the disk takes it, and clients wait for that: it is written when all is here.
        if engine.is_adopting.load(Ordering::Acquire) {
            return Ok(Some(BURST_LOOK));
        }
        // So they do where it is given.
        let is_burst = self.pace.is_log_busy() || engine.pins.is_any_lasting();
        let allowance = if is_burst { BURST * self.allowance } else { self.allowance };
        for _ in 0..MAX_STEPS {
            if !self.step(engine, allowance)? {
                return Ok(is_burst.then_some(BURST_LOOK));
            }
            if let Some(turn) = self.pace.take_turn() {
                self.rests_until = clock.elapsed() + turn;
                return Ok(Some(turn));
            }
        }
        Ok(Some(Duration::ZERO))
    }

    /// Writes a step of the next segment that keeps too much; whether there was one.
    fn step(&mut self, engine: &Engine, allowance: u64) -> Result<bool, Fault> {
        let count = engine.segments.len();
        for index in (self.next..count).chain(0..self.next) {
            let Some(mut guard) = engine.segments[index].lock_installed() else { continue };
            let (start, tail) = (guard.installed().given(), guard.installed().length());
            if tail - start < allowance {
                continue;
            }
            // Pages are made in such pieces, and the system may write a piece as a whole only.
            let end = (start + WRITEBACK_STEP).min(tail) / POPULATE_STEP * POPULATE_STEP;
            let Some((file, path)) = guard.installed_mut().give_to_disk(end) else { continue };
            drop(guard);
            self.next = index;
            self.pace.write(|| file.write_back(start, end - start)).map_err(Fault::sync(&path))?;
            return Ok(true);
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use super::{BURST, BURST_LOOK, POPULATE_STEP, WriteBehind};
    use crate::engine::tests::{get, put};
    use crate::engine::{Engine, EngineOptions};
    use crate::env::sim::{Faults, SimClock, SimDisk, environment};
    use crate::error::Fault;
    use crate::position::Instance;
    use std::path::Path;
    use std::sync::Arc;
    use std::time::Duration;

    const KEYS: u64 = 1000;

    /// One segment with a megabyte, of which it may keep two pieces.
    fn filled() -> (Engine, WriteBehind, SimDisk, SimClock) {
        let (environment, disk, clock) = environment(1, 4 << 20);
        let options = EngineOptions { segments: 1, log_file_len: 1 << 20, max_value_len: 1000, identity: None };
        let (engine, _) = Engine::open(environment, Path::new("/data"), options).unwrap();
        (1..=KEYS).for_each(|number| put(&engine, number, &format!("k{number}"), vec![1; 1000]));
        let behind = WriteBehind { allowance: 2 * POPULATE_STEP, ..WriteBehind::new(&engine) };
        (engine, behind, disk, clock)
    }

    fn kept(engine: &Engine) -> u64 {
        let guard = engine.lock_segment(0).unwrap();
        guard.installed().length() - guard.installed().given()
    }

    #[test]
    fn all_but_the_allowance_is_given_to_the_disk_and_only_that_is_overwritten() {
        let (engine, mut behind, ..) = filled();
        assert_eq!(behind.go_on(&engine).unwrap(), None);
        assert!((1..behind.allowance).contains(&kept(&engine)));
        let length = || engine.segment_cuts()[0].length;
        let before = length();
        put(&engine, KEYS + 1, &format!("k{KEYS}"), vec![2; 1000]);
        assert_eq!(length(), before, "the last one is in memory alone");
        put(&engine, KEYS + 2, "k1", vec![3; 1000]);
        assert!(length() > before, "the first one is with the disk");
        assert_eq!([get(&engine, &format!("k{KEYS}")), get(&engine, "k1")], [Some(vec![2; 1000]), Some(vec![3; 1000])]);
    }

    #[test]
    fn nothing_is_written_in_the_logs_turn() {
        let (engine, mut behind, _, clock) = filled();
        let before = kept(&engine);
        behind.rests_until = engine.environment.clock.elapsed() + Duration::from_millis(5);
        assert_eq!((behind.go_on(&engine).unwrap(), kept(&engine)), (Some(Duration::from_millis(5)), before));
        clock.advance(5);
        assert_eq!(behind.go_on(&engine).unwrap(), None);
        assert!(kept(&engine) < before);
    }

    #[test]
    fn a_burst_of_long_log_writes_is_made_up_for_when_it_is_over() {
        let (engine, mut behind, _, clock) = filled();
        behind.allowance = 3 * POPULATE_STEP;
        let before = kept(&engine);
        (0..100).for_each(|_| engine.log_files.note_write_len(1 << 20));
        assert_eq!((behind.go_on(&engine).unwrap(), kept(&engine)), (Some(BURST_LOOK), before));
        behind.allowance = POPULATE_STEP;
        behind.go_on(&engine).unwrap();
        assert!((behind.allowance..BURST * behind.allowance).contains(&kept(&engine)), "one that lasts is bounded");
        clock.advance(1000);
        assert_eq!(behind.go_on(&engine).unwrap(), None);
        assert!(kept(&engine) < behind.allowance);
    }

    #[test]
    fn a_state_that_is_handed_over_is_written_afterwards() {
        let (engine, mut behind, ..) = filled();
        let before = kept(&engine);
        engine.set_adopting(true);
        assert_eq!((behind.go_on(&engine).unwrap(), kept(&engine)), (Some(BURST_LOOK), before));
        engine.set_adopting(false);
        assert_eq!(behind.go_on(&engine).unwrap(), None);
        assert!(kept(&engine) < behind.allowance);
    }

    #[test]
    fn more_may_wait_while_a_cut_is_pinned() {
        let (engine, mut behind, ..) = filled();
        let engine = Arc::new(engine);
        behind.allowance = 3 * POPULATE_STEP;
        let (before, pin) = (kept(&engine), engine.pin_lasting(Instance::new(KEYS).unwrap(), 0));
        assert_eq!((behind.go_on(&engine).unwrap(), kept(&engine)), (Some(BURST_LOOK), before));
        drop(pin);
        assert_eq!(behind.go_on(&engine).unwrap(), None);
        assert!(kept(&engine) < behind.allowance);
    }

    #[test]
    fn a_failure_is_final_also_where_it_says_that_the_disk_is_full() {
        let (engine, mut behind, disk, _) = filled();
        disk.set_faults(Faults { syncs_until_full: Some(0), ..Faults::default() });
        let fault = behind.go_on(&engine).unwrap_err();
        assert!(matches!(fault, Fault::Io { action: "syncing", .. }) && !fault.is_transient(), "{fault}");
    }
}
