//! Delivery ahead of local durability: the exception to rule 7 for a follower that is catching up or has reads waiting.
//!
//! Rule 7 delivers only locally durable entries, because a cut must find them in the WAL. Everything that a replica
//! knows to be decided is durable on a quorum, however, so clients may rely on it before that.

use super::entry::Entry;
use super::message::Message;
use super::protocol::Protocol;
use super::state::LogState;
use skink_engine::position::Instance;

impl Protocol {
    /// Enables or disables delivering command batches as soon as a leader reports them decided. No cut may include them
    /// before they are [deliverable](Protocol::deliverable).
    pub fn learn_ahead(&mut self, is_on: bool) {
        self.learns_ahead = is_on;
    }

    /// Returns the last instance that is both decided and locally durable (rule 7).
    pub fn deliverable(&self) -> Instance {
        self.configuration.instance(self.log.lock().deliverable())
    }

    /// Returns whether this follower's Accepted messages are the only thing waiting for the WAL.
    pub fn owes_only_votes(&self) -> bool {
        let mut waiting =
            self.sessions.peers().into_iter().filter_map(|peer| self.sessions.get(peer)).flat_map(|it| &it.outbound);
        let state = self.log.lock();
        self.follows_durably(&state)
            && self.delivered >= state.decided()
            && waiting.all(|departing| matches!(departing.message, Message::Accepted { .. }))
    }

    /// Returns whether the next entry may be delivered before it is locally durable.
    pub(super) fn is_next_learned(&self, state: &LogState) -> bool {
        let is_command_batch = |(entry, _): (&Entry, _)| entry.payload().is_some();
        self.learns_ahead
            && self.delivered < state.decided()
            && state.entry(self.delivered).is_some_and(is_command_batch)
    }

    fn follows_durably(&self, state: &LogState) -> bool {
        self.role.accepts && self.leader().is_some() && state.durability().durable().promise == state.promise()
    }
}
