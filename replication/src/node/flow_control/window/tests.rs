//! Tests of the flow control window with a numeric model of an overloaded leader and one member.

use super::{CALM, CREDIT, EXEMPT_TICKS, Instance, ReplicaId, Stage, Standing, Window};
use crate::constants::timeouts::{LAG_TOLERANCE_TICKS, PROGRESS_TIMEOUT_TICKS};

/// Batches per window, and batches that the leader can order per tick.
const SIZE: u64 = 1000;
const SPEED: u64 = 20;
const WHO: (ReplicaId, Stage) = (ReplicaId::FIRST, Stage::Execution);

fn at(number: u64) -> Instance {
    Instance::new(number).unwrap()
}

/// A leader with more proposals than it can take, and one member.
#[derive(Default)]
struct Overload {
    window: Window,
    now: u64,
    ordered: u64,
    executed: u64,
    /// Whether the member is exempt from flow control.
    is_exempt: bool,
    /// The ticks in which the member was found too slow.
    failures: Vec<u64>,
}

impl Overload {
    /// Runs `ticks` ticks in which the member can execute `speed` batches each. Returns the number of batches ordered.
    fn run(&mut self, ticks: u64, speed: u64) -> u64 {
        let before = self.ordered;
        for _ in 0..ticks {
            self.now += 1;
            // The member reports every tenth tick.
            if self.now.is_multiple_of(10) {
                self.executed = (self.executed + 10 * speed).min(self.ordered);
            }
            let standing = Standing { done: self.executed, overdue: 0, may_hold: !self.is_exempt };
            self.window.note(WHO, standing, at(self.ordered), self.now);
            let is_idle = self.window.is_shut();
            self.failures.extend(self.window.tick(is_idle, self.now).iter().map(|_| self.now));
            for _ in 0..SPEED {
                if !self.window.is_shut() {
                    self.ordered += 1;
                    self.window.push(at(self.ordered), 1, SIZE);
                }
            }
        }
        self.ordered - before
    }

    /// Returns the member's lag in windows, rounded up.
    fn lag(&self) -> u64 {
        (self.ordered - self.executed).div_ceil(SIZE + 1)
    }
}

#[test]
fn only_slower_member_limits_throughput() {
    let mut load = Overload::default();
    assert_eq!(load.run(1000, SPEED), 1000 * SPEED);
    load.run(2000, SPEED / 2);
    assert_eq!((load.run(5000, SPEED / 2), load.lag()), (5000 * SPEED / 2, 1));
    assert!(load.failures.is_empty());
}

#[test]
fn hiccups_stalls_and_catching_up_do_not_throttle() {
    let mut load = Overload::default();
    for (ticks, speed) in [(100, SPEED), (70, 1), (2 * CALM, 2 * SPEED), (70, 1), (2 * CALM, 2 * SPEED), (1000, 0)] {
        assert_eq!(load.run(ticks, speed), ticks * SPEED);
    }
    assert_eq!((load.run(2000, 2 * SPEED), load.lag()), (2000 * SPEED, 1));
}

#[test]
fn stalled_member_is_skipped_then_must_catch_up() {
    let mut load = Overload::default();
    load.run(1000, SPEED / 2);
    assert!(load.run(1000, 0) >= (1000 - PROGRESS_TIMEOUT_TICKS) * SPEED);
    load.run(100, SPEED);
    assert_eq!(load.run(1000, SPEED), 1000 * SPEED / 8 * 7);
    load.run(10_000, SPEED);
    assert_eq!((load.run(1000, SPEED), load.lag()), (1000 * SPEED, 1));
}

#[test]
fn exempt_member_does_not_throttle() {
    let mut load = Overload { is_exempt: true, ..Overload::default() };
    assert_eq!(load.run(1000, SPEED / 2), 1000 * SPEED);
}

#[test]
fn only_lagging_ticks_count_toward_tolerance() {
    let mut window = Window::default();
    let first_hold = (1..).find(|now| {
        // One tick in ten.
        let overdue = if now % 10 == 0 { now + 1 } else { 0 };
        window.note(WHO, Standing { done: *now, overdue, may_hold: true }, at(now + 1), *now);
        window.members[&WHO].tolerated_lag.is_some()
    });
    assert_eq!(first_hold, Some(10 * (LAG_TOLERANCE_TICKS + 1)));
}

#[test]
fn very_slow_member_is_retried_with_backoff() {
    let mut load = Overload::default();
    let ticks = 8 * EXEMPT_TICKS;
    assert!(load.run(ticks, 1) >= (ticks - 4 * 2 * CREDIT) * SPEED);
    let pauses: Vec<u64> = load.failures.windows(2).map(|pair| (pair[1] - pair[0]) / EXEMPT_TICKS).collect();
    assert_eq!(pauses, [1, 2, 4]);
}

#[test]
fn oversized_batch_is_due_only_after_next() {
    let mut window = Window::default();
    let due = [1, 2].map(|number| {
        window.push(at(number), 2 * SIZE, SIZE);
        window.due
    });
    assert_eq!(due, [0, 1]);
}
