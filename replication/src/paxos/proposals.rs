//! Proposals: only at the leader, only with their payload, and no more than the pipeline takes (rules 9 and 10).
//!
//! The object has no back-pressure, and would forward what is proposed elsewhere, where it can vanish: neither is used.

use super::configuration::ReplicaId;
use super::entry::{Entry, Slot};
use super::event::{Effect, Refusal};
use super::frame::StopSign;
use super::object::Object;
use super::protocol::Protocol;
use super::rules::Rule;
use super::storage::stop_sign_to_object;
use crate::header::Header;
use std::sync::Arc;

impl Protocol {
    /// Gives a batch its place at once, or says why not. Its payload must have been stored.
    ///
    /// # Errors
    /// Why it has none. Nothing of it is in the order then.
    pub fn try_propose(&mut self, header: Arc<Header>) -> Result<(), Refusal> {
        self.propose(Entry::Header(header))
    }

    pub(super) fn proposed(&mut self, header: Arc<Header>) {
        let id = header.id;
        if let Err(refusal) = self.propose(Entry::Header(header)) {
            self.effects.push(Effect::Refuse { id, refusal });
        }
    }

    /// Gives an entry its place, if this replica leads.
    pub(super) fn propose(&mut self, entry: Entry) -> Result<(), Refusal> {
        if !self.role.leads || !self.role.accepts {
            return Err(Refusal::NotLeader(self.leader()));
        }
        {
            let state = self.log.lock();
            if !state.is_complete(&entry) && self.options.rules.hold(Rule::ProposeOwn) {
                return Err(Refusal::PayloadMissing);
            }
            let undecided = state.len() - state.decided();
            let bytes = state.undecided_bytes();
            // One that is larger than all room goes alone.
            let is_full = bytes > 0 && bytes + entry.payload_len() > self.options.max_undecided_bytes;
            // Many keys may have a short payload.
            let headers = state.max_encoded_len(state.decided().min(state.open_from()));
            let is_long = headers > 0 && headers + entry.max_encoded_len() > self.options.max_cycle_bytes;
            let is_busy = undecided >= self.options.max_undecided || is_full || is_long && entry.key_count() > 0;
            if is_busy && self.options.rules.hold(Rule::CapUndecided) {
                return Err(Refusal::Busy);
            }
        }
        match &mut self.object {
            Some(object) => object.append(Slot::Entry(entry)).map_err(|_| Refusal::Ending),
            None => self.append_alone(entry),
        }
    }

    /// The replica that this one follows.
    pub(super) fn leader(&self) -> Option<ReplicaId> {
        self.role.promise.replica().filter(|leader| *leader != self.own)
    }

    /// Rule 15: the last entry of the configuration, as an event.
    pub(super) fn reconfigured(&mut self, next: &StopSign) {
        // Refused where the configuration ends already, or is none: what is delivered tells.
        let _ = self.try_reconfigure(next);
    }

    /// Gives the last entry of the configuration its place at once, or says why not.
    ///
    /// # Errors
    /// Why it has none.
    pub fn try_reconfigure(&mut self, next: &StopSign) -> Result<(), Refusal> {
        if !self.role.leads || !self.role.accepts {
            return Err(Refusal::NotLeader(self.leader()));
        }
        if !self.configuration.can_end_with(next) {
            return Err(Refusal::Ending);
        }
        if self.is_alone() {
            return self.end_alone(next);
        }
        let next = stop_sign_to_object(next);
        let mut taken = false;
        self.with_object(|object: &mut Object| taken = object.reconfigure(next.next_config, next.metadata).is_ok());
        if taken { Ok(()) } else { Err(Refusal::Ending) }
    }
}
