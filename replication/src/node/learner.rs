//! A replica that catches up is a learner first and an acceptor second (`docs/decisions/0030-a-learner-first.md`).
//!
//! ```text
//! entries come --> the others decide them --> executed ahead here, answered
//!       '--> gather for a tick --> one log write --> this replica's vote leaves (O1, O2); executed in order
//! ```
//!
//! Where the others are a majority without it, nobody waits for its vote, and its thread has better things to do than to wait for the
//! disk in each cycle. What a leader says to be decided is on the disks of a majority, so its clients need not wait for that either.

use super::Node;
use crate::paxos::OrderingFrame;

/// Bytes that gather for one write, at most.
const MAX_GATHERED: usize = 2 << 20;
/// Ticks for which the headers of what was missed wait for the first answer.
const FIRST_ANSWER_TICKS: u64 = 4;

impl Node {
    /// Whether it has so much to make up for that what is decided now is not executed in order for a while.
    pub(super) fn is_learner(&self) -> bool {
        let is_far = self.handoffs.is_open() || self.lag() > self.options.early_lag as u64;
        is_far && !self.lacks_room()
    }

    /// Whether a frame has the headers of what was missed, and nobody was answered yet. Those of a million commands take longer to write than
    /// to fetch.
    pub(super) fn would_delay_first_answer(&self, frame: &OrderingFrame) -> bool {
        let is_long = frame.suffix.as_ref().is_some_and(|suffix| suffix.entries.len() > self.options.early_lag);
        is_long && self.is_just_started() && !self.engine.is_disk_full()
    }

    /// Whether the log is to be written in this cycle.
    pub(super) fn is_write_due(&self) -> bool {
        self.log.has_work() && !self.may_put_off_write()
    }

    /// Until the next tick, and once after a start for some: that is what it costs the others' clients where one of that majority fails.
    fn may_put_off_write(&self) -> bool {
        let needs_written_log = self.handoffs.is_about_to_jump() || self.transfers.is_receiving();
        // The first answer may be of a request that needed nothing, while the next one lacks only a payload.
        let is_answer_near = self.is_just_started() || self.execution.early.expects_payload();
        let ticks = if self.log.defers() && is_answer_near { FIRST_ANSWER_TICKS } else { 1 };
        self.is_learner()
            && self.log.waited() < ticks
            && self.log.gathered() < MAX_GATHERED
            && !needs_written_log
            && self.protocol.owes_only_votes()
            && self.are_others_a_majority()
            // Another one may count on who says that it serves.
            && !self.is_up_to_date()
    }

    fn are_others_a_majority(&self) -> bool {
        let configuration = self.configuration();
        let serving = configuration.members().iter().filter(|it| **it != self.own && self.statuses.serves_now(**it));
        serving.count() >= configuration.majority()
    }
}
