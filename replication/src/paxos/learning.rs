//! Learning ahead of the own disk: the exception from rule 7 for a follower that catches up.
//!
//! Rule 7 delivers only what is durable here, as a leader's decided index counts its own vote before that is. No decided index leaves a
//! replica before the votes in it are durable. So once a follower's promise is durable, and with it every vote that it counted while it led,
//! all that it knows to be decided is on the disks of a majority.

use super::entry::Entry;
use super::message::Message;
use super::protocol::Protocol;
use super::rules::Rule;
use super::state::LogState;
use skink_engine::position::Instance;

impl Protocol {
    /// From now on, batches of commands are delivered as soon as a leader has said that they are decided; or no longer. No cut may have
    /// them before they are [deliverable](Protocol::deliverable).
    pub fn learn_ahead(&mut self, is_on: bool) {
        self.learns_ahead = is_on;
    }

    /// The last instance that is decided, and durable here (rule 7).
    pub fn deliverable(&self) -> Instance {
        self.configuration.instance(self.log.lock().deliverable())
    }

    /// Whether nothing waits for the log but this follower's votes.
    pub fn owes_only_votes(&self) -> bool {
        let mut waiting =
            self.sessions.peers().into_iter().filter_map(|peer| self.sessions.get(peer)).flat_map(|it| &it.outbound);
        let state = self.log.lock();
        self.follows_durably(&state)
            && self.delivered >= state.decided()
            && waiting.all(|departing| matches!(departing.message, Message::Accepted { .. }))
    }

    /// Whether the next entry is delivered though it is not durable here.
    pub(super) fn is_next_learned(&self, state: &LogState) -> bool {
        let is_of_commands = |(entry, _): (&Entry, _)| entry.payload().is_some();
        self.learns_ahead
            && self.delivered < state.decided()
            && (self.follows_durably(state) || !self.options.rules.hold(Rule::LearnAsFollower))
            && state.entry(self.delivered).is_some_and(is_of_commands)
    }

    fn follows_durably(&self, state: &LogState) -> bool {
        self.role.accepts && self.leader().is_some() && state.durability().durable().promise == state.promise()
    }
}
