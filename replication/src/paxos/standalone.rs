//! Standalone mode: a configuration with one member. That member is a quorum by itself, so an entry is decided as soon
//! as it is durable. OmniPaxos does not support this case and is not instantiated.

use super::admission::Role;
use super::entry::Entry;
use super::event::PaxosRefusal;
use super::frame::StopSign;
use super::protocol::Protocol;
use skink_engine::position::Instance;

impl Protocol {
    /// Returns whether this replica is the only member.
    pub fn is_standalone(&self) -> bool {
        self.configuration.members() == [self.own]
    }

    /// Becomes leader. No other replica can compete, so the ballot need not be persisted.
    pub(super) fn lead_standalone(&mut self) {
        let state = self.log.lock();
        let (promise, accepted) = (state.promise().next(self.own), self.configuration.instance(state.len()));
        drop(state);
        self.role = Role { promise, leads: true, accepts: true };
        self.reads.observe(Some(promise), accepted);
        self.decide_standalone();
    }

    /// Decides all durable entries (O1 with a quorum of one).
    pub(super) fn decide_standalone(&mut self) {
        let mut state = self.log.lock();
        let durable = state.durability().durable().len;
        if durable > state.decided() {
            state.set_decided(durable);
        }
    }

    /// Reports that everything up to `instance` has been executed. A standalone replica drops those entries from
    /// memory.
    pub fn executed(&mut self, instance: Instance) {
        if self.is_standalone()
            && let Some(len) = self.configuration.len_at(instance)
        {
            let mut state = self.log.lock();
            let len = len.min(state.entries_len());
            state.forget_below(len);
        }
    }

    /// Appends an entry to the log.
    pub(super) fn append_standalone(&mut self, entry: Entry) -> Result<(), PaxosRefusal> {
        let mut state = self.log.lock();
        if state.stop_sign().is_some() {
            return Err(PaxosRefusal::Ending);
        }
        state.append(vec![entry]);
        Ok(())
    }

    /// Appends the stop sign to the log.
    pub(super) fn end_standalone(&mut self, next: &StopSign) -> Result<(), PaxosRefusal> {
        let mut state = self.log.lock();
        if state.stop_sign().is_some() {
            return Err(PaxosRefusal::Ending);
        }
        state.set_stop_sign(Some(next.clone()));
        Ok(())
    }
}
