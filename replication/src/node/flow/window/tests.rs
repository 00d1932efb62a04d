//! A leader under overload and one member, in numbers alone.

use super::{CALM, CREDIT, Instance, LEFT_ALONE, PATIENCE, ReplicaId, Stage, Standing, TOLERANCE, Window};

/// Batches in a window, and those that a leader can order in a tick.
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
    /// It is not one to wait for.
    is_exempt: bool,
    /// The ticks in which it was found too slow.
    failures: Vec<u64>,
}

impl Overload {
    /// So many ticks in which the member can execute so many batches each; answers with those that were ordered.
    fn run(&mut self, ticks: u64, speed: u64) -> u64 {
        let before = self.ordered;
        for _ in 0..ticks {
            self.now += 1;
            // It tells of it every tenth tick.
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

    /// In windows.
    fn lag(&self) -> u64 {
        (self.ordered - self.executed).div_ceil(SIZE + 1)
    }
}

#[test]
fn a_member_that_keeps_up_costs_nothing_and_a_slower_one_sets_the_pace() {
    let mut load = Overload::default();
    assert_eq!(load.run(1000, SPEED), 1000 * SPEED);
    load.run(2000, SPEED / 2);
    assert_eq!((load.run(5000, SPEED / 2), load.lag()), (5000 * SPEED / 2, 1));
    assert!(load.failures.is_empty());
}

#[test]
fn a_hiccup_costs_nothing_nor_does_one_that_stands_still_or_gains_by_itself() {
    let mut load = Overload::default();
    for (ticks, speed) in [(100, SPEED), (70, 1), (2 * CALM, 2 * SPEED), (70, 1), (2 * CALM, 2 * SPEED), (1000, 0)] {
        assert_eq!(load.run(ticks, speed), ticks * SPEED);
    }
    assert_eq!((load.run(2000, 2 * SPEED), load.lag()), (2000 * SPEED, 1));
}

#[test]
fn one_that_was_waited_for_and_stands_still_is_left_behind_and_has_to_gain_afterwards() {
    let mut load = Overload::default();
    load.run(1000, SPEED / 2);
    assert!(load.run(1000, 0) >= (1000 - PATIENCE) * SPEED);
    load.run(100, SPEED);
    assert_eq!(load.run(1000, SPEED), 1000 * SPEED / 8 * 7);
    load.run(10_000, SPEED);
    assert_eq!((load.run(1000, SPEED), load.lag()), (1000 * SPEED, 1));
}

#[test]
fn one_that_is_exempt_costs_nothing() {
    let mut load = Overload { is_exempt: true, ..Overload::default() };
    assert_eq!(load.run(1000, SPEED / 2), 1000 * SPEED);
}

#[test]
fn only_ticks_in_which_it_is_behind_count_against_it() {
    let mut window = Window::default();
    let first_hold = (1..).find(|now| {
        // One tick in ten.
        let overdue = if now % 10 == 0 { now + 1 } else { 0 };
        window.note(WHO, Standing { done: *now, overdue, may_hold: true }, at(now + 1), *now);
        window.members[&WHO].excused.is_some()
    });
    assert_eq!(first_hold, Some(10 * (TOLERANCE + 1)));
}

#[test]
fn one_that_is_far_too_slow_is_tried_ever_more_seldom() {
    let mut load = Overload::default();
    let ticks = 8 * LEFT_ALONE;
    assert!(load.run(ticks, 1) >= (ticks - 4 * 2 * CREDIT) * SPEED);
    let pauses: Vec<u64> = load.failures.windows(2).map(|pair| (pair[1] - pair[0]) / LEFT_ALONE).collect();
    assert_eq!(pauses, [1, 2, 4]);
}

#[test]
fn a_batch_that_is_larger_than_the_window_is_not_due_before_the_next_one() {
    let mut window = Window::default();
    let due = [1, 2].map(|number| {
        window.push(at(number), 2 * SIZE, SIZE);
        window.due
    });
    assert_eq!(due, [0, 1]);
}
