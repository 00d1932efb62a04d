//! Message flow of linearizable reads between a replica and the leader. `read_index.rs` computes the index.
//!
//! `read_arrived` asks the leader for the *read index*: the instance up to which this replica must execute before it
//! answers. The leader queues the request in `read_requested`. At the end of a cycle, `answer_reads` starts a *round*,
//! in which the followers confirm that it still leads, and answers the requests that a quorum has confirmed.
//!
//! `rules.hold(..)` is always true in a server. Only tests switch a rule off, to show that it is necessary.

use super::configuration::{Ballot, ReplicaId};
use super::event::Effect;
use super::message::Message;
use super::protocol::Protocol;
use super::read_index::ReadId;
use super::rules::Rule;

impl Protocol {
    pub(super) fn read_arrived(&mut self, read: ReadId) {
        if self.reads.add_own(read) {
            self.ask_for_index(read);
        } else {
            self.effects.push(Effect::RefuseRead { read });
        }
    }

    /// Requests a read index from the leader. If no leader is known, the request is retried later.
    ///
    /// A replica that does not vote (rules 14 and 15) has no promise, so it can confirm nothing.
    fn ask_for_index(&mut self, read: ReadId) {
        match self.leader() {
            Some(leader) => self.send_ungated(leader, Message::ReadRequest { read, ballot: self.role.promise }),
            None => self.read_requested(None, read, false),
        }
    }

    /// Queues a request if this replica leads. `from` is `None` for its own read. One that `is_confirmed` needs no
    /// round.
    fn read_requested(&mut self, from: Option<ReplicaId>, read: ReadId, is_confirmed: bool) {
        // No replica learns of this leader's decisions before they are durable here.
        let decided = self.configuration.instance(self.log.lock().deliverable());
        self.reads.arrived(from, read, is_confirmed, decided, self.options.rules);
    }

    /// Returns whether this leader and a follower that has promised `ballot` are a quorum for the current ballot.
    fn is_quorum_with(&self, ballot: Ballot) -> bool {
        let rules = self.options.rules;
        (self.configuration.majority() == 2 || !rules.hold(Rule::QuorumOfTwo))
            && (ballot == self.role.promise || !rules.hold(Rule::CurrentBallot))
    }

    fn begin_round(&mut self, (ballot, round): (Ballot, u64), is_for_all: bool) {
        for peer in self.sessions.peers() {
            if is_for_all || self.reads.asks(peer, self.configuration.majority()) {
                self.send_ungated(peer, Message::ConfirmRequest { ballot, round });
            }
        }
    }

    /// Requests all waiting local reads again, after a change of the leader or of the session with it.
    pub(super) fn repeat_reads(&mut self) {
        for read in self.reads.all_own() {
            self.ask_for_index(read);
        }
    }

    pub(super) fn tick_reads(&mut self) {
        let retry = self.options.ticks.retry;
        for read in self.reads.tick_own(retry) {
            self.ask_for_index(read);
        }
        if let Some(round) = self.reads.tick_leader(retry) {
            self.begin_round(round, true);
        }
    }

    /// Handles the messages that do not wait in a session's queues, because they depend on no durable state: those of
    /// reads, and those of a replica that rejoins after losing its disk.
    pub(super) fn aside(&mut self, peer: ReplicaId, message: Message) {
        let rules = self.options.rules;
        match message {
            Message::SeedRequest { incarnation } => self.seed_requested(peer, incarnation),
            Message::Seed { incarnation, ballot } => self.seeded(incarnation, ballot),
            Message::ReadRequest { read, ballot } => self.read_requested(Some(peer), read, self.is_quorum_with(ballot)),
            Message::ConfirmRequest { ballot, round } if ballot == self.role.promise => {
                self.send_ungated(peer, Message::Confirm { ballot, round });
            }
            Message::Confirm { ballot, round } => {
                self.reads.confirmed(peer, ballot, if rules.hold(Rule::ConfirmOwnRound) { round } else { u64::MAX });
            }
            Message::ReadAnswer { read, index } if self.reads.answered(read) => {
                self.effects.push(Effect::ReadIndex { read, index });
                if !rules.hold(Rule::RequestAfterArrival)
                    && let Some(read) = self.reads.all_own().pop()
                {
                    self.aside(peer, Message::ReadAnswer { read, index });
                }
            }
            _ => {}
        }
    }

    pub(super) fn answer_reads(&mut self) {
        let (ready, next) = self.reads.ready(self.configuration.majority());
        for waiting in ready {
            match waiting.from {
                Some(peer) => {
                    self.send_ungated(peer, Message::ReadAnswer { read: waiting.read, index: waiting.index });
                }
                None if self.reads.answered(waiting.read) => {
                    self.effects.push(Effect::ReadIndex { read: waiting.read, index: waiting.index });
                }
                None => {}
            }
        }
        if let Some(round) = next {
            self.begin_round(round, false);
        }
    }
}
