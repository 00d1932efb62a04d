//! Starts a hand-off for a running replica that has fallen far behind, for example after a partition or a pause.
//!
//! ```text
//! no local batches in flight ---------------------------------------.
//!                                                                    +--> request a cut after everything executed
//! otherwise: hold new batches --> execute in-flight ones early -----'    out of order; held batches follow the cut
//! ```
//!
//! If the cut included a local client's batch, this replica would never learn the reply.

use super::super::Node;
use super::{ASK_AGAIN_TICKS, Trigger};
use crate::batch::LocalBatch;
use crate::paxos::ReplicaId;
use crate::runtime::BatchReply;

/// Maximum ticks for which batches are held. The pause between two holds is at least twice as long.
const HOLD_TICKS: u64 = 100;
/// Maximum number of times that the pause doubles while the replica stays behind.
const MAX_DOUBLINGS: u32 = 6;
/// Number of batches sampled to estimate the key count of the backlog.
const SAMPLE: usize = 256;

/// Local batches that are held until the batches in flight are answered.
#[derive(Default)]
pub(in crate::node) struct HeldBatches {
    /// The tick until which new batches are held.
    until: Option<u64>,
    /// The number of holds since the replica fell behind.
    times: u32,
    /// The earliest tick for the next hold.
    not_before: u64,
    batches: Vec<(u16, LocalBatch, BatchReply)>,
}

impl HeldBatches {
    pub(in crate::node) fn is_holding(&self) -> bool {
        self.until.is_some()
    }

    pub(in crate::node) fn push(&mut self, proxy: u16, batch: LocalBatch, reply: BatchReply) {
        self.batches.push((proxy, batch, reply));
    }

    /// Drops the held batches without proposing them, and returns their reply handles.
    pub(in crate::node) fn give_up(&mut self) -> Vec<BatchReply> {
        self.batches.drain(..).map(|(.., reply)| reply).collect()
    }

    pub(in crate::node) fn len(&self) -> usize {
        self.batches.len()
    }
}

impl Node {
    /// Looks for a donor if the backlog is large. Called in ticks without an active hand-off or donor request.
    pub(super) fn seek_donor_if_behind(&mut self) {
        let (now, waiting, lag) = (self.now, self.execution.delivered.len(), self.options.handoff.lag);
        if waiting < lag {
            (self.handoffs.worth, self.handoffs.batches.times) = (lag, 0);
        }
        let is_due = self.handoffs.asked.is_none_or(|asked| now.saturating_sub(asked) >= ASK_AGAIN_TICKS);
        let is_far = waiting >= self.handoffs.worth.max(lag);
        if !is_due || !self.wants_donor() || self.handoffs.batches.is_holding() {
            return;
        }
        if self.is_new() || is_far && self.batches.len() == 0 && self.is_in_order() {
            self.next_donor().into_iter().for_each(|peer| self.ask_donor(peer, Trigger::Behind));
        } else if is_far && now >= self.handoffs.batches.not_before && self.is_worth_holding() {
            let ticks = HOLD_TICKS.min(self.options.ticks(self.options.request_timeout) / 4);
            self.handoffs.batches.until = Some(now + ticks);
        }
    }

    /// Returns whether a donor is available and a hand-off, which may examine every key, is much less work than the
    /// backlog.
    fn is_worth_holding(&self) -> bool {
        let waiting = self.execution.delivered.len();
        let keys = self.expected_commands(SAMPLE).saturating_mul(waiting) / waiting.clamp(1, SAMPLE);
        let is_much = keys >= self.options.handoff.busy_keys && keys as u64 >= self.engine.key_count() / 2;
        // Batches behind a barrier would not be answered in time. A leader would have to step down for a hand-off (R3).
        let can_be_answered = self.execution.dependency_log.barrier(self.execution.delivered()).is_none();
        is_much && can_be_answered && !self.leads() && self.serving_donor().is_some()
    }

    /// Returns an up-to-date peer, in round-robin order.
    fn serving_donor(&self) -> Option<ReplicaId> {
        let serving = self.sessions.keys().copied().filter(|peer| self.statuses.serves_now(*peer));
        serving.min_by_key(|peer| (Some(*peer) <= self.handoffs.last_asked, *peer))
    }

    /// Requests a donor once no client waits for a proposed batch, then releases the held batches. Also releases them
    /// if the hold times out.
    pub(in crate::node) fn ask_donor_when_answered(&mut self) {
        let Some(until) = self.handoffs.batches.until else { return };
        let is_far = self.execution.delivered.len() >= self.options.handoff.lag;
        if is_far && self.now < until && self.wants_donor() && self.refusal().is_none() {
            if self.batches.is_any_awaited() {
                return;
            }
            self.serving_donor().into_iter().for_each(|peer| self.ask_donor(peer, Trigger::Behind));
        }
        let times = (self.handoffs.batches.times + 1).min(MAX_DOUBLINGS);
        let next = HeldBatches { times, not_before: self.now + (HOLD_TICKS << times), ..HeldBatches::default() };
        for (proxy, batch, reply) in std::mem::replace(&mut self.handoffs.batches, next).batches {
            self.submit(proxy, batch, reply);
        }
    }
}
