//! For which members a leader waits. No minority can hold the others up for long.
//!
//! ```text
//!              done there       due                               ordered
//! ... -------------|-------------|----------------------------------|      a member is behind where it is before `due`, and late where
//!                  '-- excused --'------------ the window ----------'      that is by more than is excused: nothing new gets a place then
//!
//! keeps up --behind for half a second--> waited for: has to gain --not behind for a second--> keeps up
//!                                          |-- stands still ----> not waited for, until it moves again
//!                                          '-- far too slow ----> not waited for, for half a minute and more
//! ```

use crate::paxos::ReplicaId;
use skink_engine::position::Instance;
use std::collections::{BTreeMap, VecDeque};

/// Ticks without progress after which a member is not waited for: three of the words that it says in any case.
const PATIENCE: u64 = 30;
/// Ticks in which a member may be behind before it is waited for; and ticks on end without that, after which they are forgotten.
const TOLERANCE: u64 = 50;
const CALM: u64 = 100;
const _: () = assert!(PATIENCE < TOLERANCE, "nobody waits for one that kept up until it stood still");
/// A member that is behind has to gain one batch for so many that it has done.
const GAIN: u64 = 8;
/// It has one part in so many of the window beyond where it is: more than comes between two of its reports.
const SLACK: u64 = 4;
/// Ticks on end for which a leader is idle for a member's sake, at most; and how many of them each other tick makes up for.
const CREDIT: u64 = 100;
const EARNED: u64 = 2;
/// Ticks for which one that was too slow is not waited for; twice as many each time, so many times.
const LEFT_ALONE: u64 = 3000;
const MAX_DOUBLINGS: u32 = 5;

/// What a member does with each batch. It is waited for in each by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    /// It takes it in. What it has not waits at the others, whose sessions with it end where that is too much.
    Intake,
    Execution,
}

/// How a member stands in a stage, in numbers of instances.
#[derive(Debug, Clone, Copy)]
pub(super) struct Standing {
    pub(super) done: u64,
    /// What is due there in any case, by what it knows to be decided.
    pub(super) overdue: u64,
    /// Whether it is one to wait for.
    pub(super) may_hold: bool,
}

/// How a member keeps up.
#[derive(Debug, Default)]
struct Member {
    done: u64,
    overdue: u64,
    /// The last tick in which it got on, or had nothing to do.
    moved: u64,
    /// In how many ticks it was behind since it was last calm, and the last of them.
    behind: Option<(u64, u64)>,
    /// While it is waited for: batches by which it may be behind, times [`GAIN`].
    excused: Option<u64>,
    /// Of [`CREDIT`].
    spent: u64,
    /// It was too slow so many times since it last kept up, and is not waited for before this tick.
    failures: u32,
    left_until: u64,
}

impl Member {
    /// Batches by which it is behind, where so many are due at all members.
    fn behind_by(&self, due: u64) -> u64 {
        due.max(self.overdue).saturating_sub(self.done)
    }

    fn is_late(&self, due: u64) -> bool {
        self.excused.is_some_and(|excused| self.behind_by(due) > excused / GAIN)
    }
}

/// What a leader knows of how the members keep up, in one ballot.
#[derive(Debug, Default)]
pub(super) struct Window {
    /// The batches that were ordered last, and their work: one, or no more than fit.
    batches: VecDeque<(Instance, u64)>,
    work: u64,
    /// The last instance before them.
    due: u64,
    members: BTreeMap<(ReplicaId, Stage), Member>,
}

impl Window {
    /// A batch has its place; `work` and the window's `size` are of one unit.
    pub(super) fn push(&mut self, instance: Instance, work: u64, size: u64) {
        self.batches.push_back((instance, work));
        self.work += work;
        while self.work > size && self.batches.len() > 1 {
            let Some((instance, work)) = self.batches.pop_front() else { break };
            (self.due, self.work) = (instance.get(), self.work - work);
        }
    }

    /// Whether a member is late.
    pub(super) fn is_shut(&self) -> bool {
        self.members.values().any(|member| member.is_late(self.due))
    }

    /// How a member stands in this tick, in which the order ends at `ordered`.
    pub(super) fn note(&mut self, who: (ReplicaId, Stage), standing: Standing, ordered: Instance, now: u64) {
        let member = self.members.entry(who).or_default();
        let progress = standing.done.saturating_sub(member.done);
        (member.done, member.overdue) = (standing.done, standing.overdue);
        if progress > 0 || member.done >= ordered.get() {
            member.moved = now;
        }
        let behind = member.behind_by(self.due);
        if !standing.may_hold {
            member.behind = None;
        } else if behind > 0 {
            member.behind = Some((member.behind.map_or(1, |(ticks, last)| ticks + u64::from(now > last)), now));
        } else if member.behind.take_if(|(_, last)| now >= *last + CALM).is_some() {
            member.failures = 0;
        }
        let is_awaited = member.behind.is_some_and(|(ticks, _)| ticks > TOLERANCE)
            && now < member.moved + PATIENCE
            && now >= member.left_until;
        // It begins from where it is. What it gains by itself is not given back.
        let all = behind.saturating_add(self.batches.len() as u64 / SLACK).saturating_mul(GAIN);
        let excused = member.excused.map_or(all, |excused| excused.saturating_sub(progress).min(all));
        member.excused = is_awaited.then_some(excused);
    }

    /// A tick is over, at whose end the leader had little to do but to wait for late members, or not. Answers with those that are too slow for that.
    pub(super) fn tick(&mut self, is_idle: bool, now: u64) -> Vec<ReplicaId> {
        let mut too_slow = Vec::new();
        for ((replica, _), member) in &mut self.members {
            let is_charged = is_idle && member.is_late(self.due);
            member.spent = if is_charged { member.spent + 1 } else { member.spent.saturating_sub(EARNED) };
            if member.spent >= CREDIT {
                member.left_until = now + (LEFT_ALONE << member.failures);
                (member.excused, member.failures) = (None, (member.failures + 1).min(MAX_DOUBLINGS));
                too_slow.push(*replica);
            }
        }
        too_slow.dedup();
        too_slow
    }
}

#[cfg(test)]
mod tests;
