//! A replica that runs and is far behind, as after a partition or a pause (`docs/decisions/0038-a-donor-for-who-runs.md`).
//!
//! ```text
//! nothing of its clients is under way ------------------------------------------.
//!                                                                                +--> a donor is asked for a cut behind all that
//! else: new batches are held back --> those under way are executed ahead -------'    was executed ahead; held batches come behind it
//! ```
//!
//! A cut that had a batch of its clients would leave nobody here who knows the reply.

use super::super::Node;
use super::{ASK_AGAIN_TICKS, Why};
use crate::batch::LocalBatch;
use crate::paxos::ReplicaId;
use crate::replica::BatchReply;

/// Ticks for which batches are held back at most, and half of the ticks between two such times at least.
const HOLD_TICKS: u64 = 100;
/// How often that pause is doubled while the replica stays behind.
const MAX_DOUBLINGS: u32 = 6;
/// Batches whose keys are counted, to tell how many all have.
const SAMPLE: usize = 256;

/// Batches of own clients that wait until those before them are answered.
#[derive(Default)]
pub(in crate::node) struct HeldBatches {
    /// The tick up to which new ones are held back.
    until: Option<u64>,
    /// How often they were since the replica fell behind.
    times: u32,
    /// They are not held back again before this tick.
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

    /// Who waits for them; they are never proposed.
    pub(in crate::node) fn give_up(&mut self) -> Vec<BatchReply> {
        self.batches.drain(..).map(|(.., reply)| reply).collect()
    }

    pub(in crate::node) fn len(&self) -> usize {
        self.batches.len()
    }
}

impl Node {
    /// A tick in which nothing is handed over, and nobody is asked.
    pub(super) fn look_for_donor_if_behind(&mut self) {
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
            self.next_donor().into_iter().for_each(|peer| self.ask_donor(peer, Why::Behind));
        } else if is_far && now >= self.handoffs.batches.not_before && self.is_worth_holding() {
            let ticks = HOLD_TICKS.min(self.options.ticks(self.options.request_timeout) / 4);
            self.handoffs.batches.until = Some(now + ticks);
        }
    }

    /// Whether a hand-off, which may have to look at every key, is far less work than what waits for execution, and somebody can give one.
    fn is_worth_holding(&self) -> bool {
        let waiting = self.execution.delivered.len();
        let keys = self.expected_commands(SAMPLE).saturating_mul(waiting) / waiting.clamp(1, SAMPLE);
        let is_much = keys >= self.options.handoff.busy_keys && keys as u64 >= self.engine.key_count() / 2;
        // What waits for everything before it would not be answered in time; and who is handed a state leads no more (R3).
        let can_be_answered = self.execution.plan.barrier(self.execution.delivered()).is_none();
        is_much && can_be_answered && !self.leads() && self.serving_donor().is_some()
    }

    /// One that is up to date, another one each time.
    fn serving_donor(&self) -> Option<ReplicaId> {
        let serving = self.sessions.keys().copied().filter(|peer| self.statuses.serves_now(*peer));
        serving.min_by_key(|peer| (Some(*peer) <= self.handoffs.last_asked, *peer))
    }

    /// Asks for a donor as soon as no client waits for a batch that was proposed, and lets the others go on. They also do where that takes long.
    pub(in crate::node) fn ask_donor_when_answered(&mut self) {
        let Some(until) = self.handoffs.batches.until else { return };
        let is_far = self.execution.delivered.len() >= self.options.handoff.lag;
        if is_far && self.now < until && self.wants_donor() && self.refusal().is_none() {
            if self.batches.is_any_awaited() {
                return;
            }
            self.serving_donor().into_iter().for_each(|peer| self.ask_donor(peer, Why::Behind));
        }
        let times = (self.handoffs.batches.times + 1).min(MAX_DOUBLINGS);
        let next = HeldBatches { times, not_before: self.now + (HOLD_TICKS << times), ..HeldBatches::default() };
        for (proxy, batch, reply) in std::mem::replace(&mut self.handoffs.batches, next).batches {
            self.submit(proxy, batch, reply);
        }
    }
}
