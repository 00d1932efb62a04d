//! A replica that is catching up acts as a learner first and as an acceptor second.
//!
//! ```text
//! entries arrive --> the other replicas decide them --> executed out of order here, clients answered
//!       '--> accumulate for a tick --> one WAL write --> this replica votes (O1, O2); executed in order
//! ```
//!
//! If the other replicas form a quorum, no decision waits for this replica's vote, so it need not block on the disk in
//! every cycle. An entry that the leader reports as decided is durable on a quorum, so local clients need not wait for
//! the local write either.

use super::Node;
use crate::paxos::OrderingFrame;

/// Maximum bytes accumulated for one deferred write.
const MAX_GATHERED: usize = 2 << 20;
/// Ticks for which writing the missed headers is deferred in favor of the first answer.
const FIRST_ANSWER_TICKS: u64 = 4;

impl Node {
    /// Returns whether this replica is so far behind that newly decided batches will not be executed in order for a
    /// while.
    pub(super) fn is_learner(&self) -> bool {
        let is_far = self.handoffs.is_open() || self.lag() > self.options.out_of_order_lag as u64;
        is_far && !self.lacks_disk_space()
    }

    /// Returns whether a frame holds the missed headers and no client has been answered yet. The headers of a million
    /// commands take longer to write than to fetch.
    pub(super) fn would_delay_first_answer(&self, frame: &OrderingFrame) -> bool {
        let is_long = frame.suffix.as_ref().is_some_and(|suffix| suffix.entries.len() > self.options.out_of_order_lag);
        is_long && self.is_just_started() && !self.engine.is_disk_full()
    }

    /// Returns whether the WAL must be written in this cycle.
    pub(super) fn is_write_due(&self) -> bool {
        self.log.has_work() && !self.may_defer_write()
    }

    /// Returns whether the write may be deferred: until the next tick, or once after startup for a few ticks. This
    /// bounds the delay for other replicas' clients if a member of their quorum fails.
    fn may_defer_write(&self) -> bool {
        let needs_written_log = self.handoffs.is_about_to_fast_forward() || self.transfers.is_receiving();
        // The first answered request may have needed nothing, while the next one lacks only a payload.
        let is_answer_near = self.is_just_started() || self.execution.out_of_order.expects_payload();
        let ticks = if self.log.defers() && is_answer_near { FIRST_ANSWER_TICKS } else { 1 };
        self.is_learner()
            && self.log.waited() < ticks
            && self.log.gathered() < MAX_GATHERED
            && !needs_written_log
            && self.protocol.owes_only_votes()
            && self.are_others_a_majority()
            // Peers may rely on the vote of a replica that reports itself as serving.
            && !self.is_up_to_date()
    }

    fn are_others_a_majority(&self) -> bool {
        let configuration = self.configuration();
        let serving = configuration.members().iter().filter(|it| **it != self.own && self.statuses.serves_now(**it));
        serving.count() >= configuration.majority()
    }
}
