//! The outbound path from OmniPaxos to sessions: the send gate and the end of a cycle.
//!
//! At the end of a cycle, `collect` queues OmniPaxos's messages in their sessions, `close_cycle` emits the frame for
//! the WAL, and `release` sends the messages whose state is durable. Heartbeats bypass the queues.
//!
//! The *send gate* holds a message until the state that it reports is durable (O2). The *object* is the OmniPaxos
//! instance. A `Sign` is the body of a heartbeat, and a reply `is_happy` if its sender sees no need for another leader.

use super::configuration::{Ballot, ReplicaId};
use super::durability::CycleNumber;
use super::event::{Effect, Leadership};
use super::message::{Envelope, Heartbeat, Message, Sign};
use super::object::{Outgoing, from_object};
use super::protocol::Protocol;
use super::rules::Rule;
use super::send_gate::{Departing, Durable};
use super::transition::Candidacy;

impl Protocol {
    /// Collects OmniPaxos's outgoing messages. They depend on the current state, so they wait for the current cycle.
    pub(super) fn collect(&mut self) {
        let mut outgoing = Vec::new();
        if let Some(object) = &mut self.object {
            object.take_outgoing_messages(&mut outgoing);
        }
        if outgoing.is_empty() {
            return;
        }
        let needs = self.log.lock().present_cycle();
        // A candidate cannot win if a connected peer has a barrier that supersedes the candidate's incarnation.
        let is_in_vain = self.cannot_win_election();
        for message in outgoing {
            let outgoing = from_object(message, &self.configuration);
            if let Some((_, Outgoing::Sign(Sign::Request { round }))) = outgoing {
                self.round = round;
                self.supporters.clear();
            }
            match outgoing {
                // A Prepare would make its recipient treat this replica as leader again.
                Some((_, Outgoing::Ordered(Message::Prepare { .. }))) if is_in_vain => {}
                // Skip a peer whose promise is already queued here: it would only resend the promise and its sync.
                Some((peer, Outgoing::Ordered(Message::Prepare { ballot, .. })))
                    if self.sessions.get(peer).is_some_and(|session| session.has_waiting_promise(ballot)) => {}
                Some((peer, Outgoing::Ordered(message))) => self.send_after(peer, message, needs),
                Some((peer, Outgoing::Sign(sign))) => self.send_heartbeat(peer, sign),
                None => {}
            }
        }
    }

    pub(super) fn send_heartbeat(&mut self, peer: ReplicaId, mut sign: Sign) {
        if self.withholds_heartbeats() {
            return;
        }
        // OmniPaxos replies with what it knew when its last round ended. If a leader has taken its ballot or reached a
        // quorum since then, such a reply would make its followers elect another.
        let ballot = self.role.promise;
        let has_quorum = self.supporters.len() + 1 >= self.configuration.majority();
        if let Sign::Reply { round, leader, .. } = sign
            && self.role.leads
            && (leader < ballot || leader == ballot && has_quorum)
        {
            sign = Sign::Reply { round, ballot, leader: ballot, is_happy: true };
        }
        let heartbeat = Heartbeat { configuration: self.configuration.id(), sign };
        self.effects.push(Effect::SendHeartbeat { peer, heartbeat });
    }

    fn withholds_heartbeats(&self) -> bool {
        self.is_wal_stalled() || self.candidacy == Candidacy::Silent || self.cannot_win_election()
    }

    /// Returns whether a WAL write takes so long that this replica cannot lead, and must not appear able to (rule 13).
    pub(crate) fn is_wal_stalled(&self) -> bool {
        self.liveness.is_stalled(&self.options.ticks) && self.options.rules.hold(Rule::SilentWhenStalled)
    }

    /// Records that the size of the WAL writes in flight explains how long they have taken so far.
    pub(crate) fn excuse_slow_write(&mut self) {
        self.liveness.excuse_stall();
    }

    /// Returns a heartbeat reply, for any round, that keeps the current leader in place. A follower cannot tell whether
    /// that leader is still alive, so it counts towards its quorum but does not object to an election. The
    /// heartbeat thread sends this reply while the replica thread is busy.
    pub(crate) fn heartbeat_reply(&self) -> Option<Heartbeat> {
        let leader = self.role.promise;
        let sign = match self.leadership() {
            _ if self.is_silent() || self.withholds_heartbeats() => return None,
            Leadership::Unknown => return None,
            Leadership::Leads | Leadership::Prepares => {
                Sign::Reply { round: 0, ballot: leader, leader, is_happy: true }
            }
            Leadership::Follows(_) => {
                Sign::Reply { round: 0, ballot: Ballot::lowest(self.own), leader, is_happy: false }
            }
        };
        Some(Heartbeat { configuration: self.configuration.id(), sign })
    }

    /// Queues a message, to be sent once the cycle `needs` is durable.
    pub(super) fn send_after(&mut self, peer: ReplicaId, message: Message, needs: CycleNumber) {
        let (rules, max_held) = (self.options.rules, self.options.max_held);
        // Without a session the message is dropped; OmniPaxos resynchronizes on the next one.
        let Some(session) = self.sessions.get_mut(peer) else { return };
        if !session.is_new_promise(&message, rules) {
            return;
        }
        session.say(Departing { needs, message });
        if session.outbound_weight > max_held {
            self.restart_session(peer, "too many messages are waiting for the WAL");
        }
    }

    /// Sends a message immediately, bypassing the gates.
    pub(super) fn send_ungated(&mut self, peer: ReplicaId, message: Message) {
        let configuration = self.configuration.id();
        if let Some(session) = self.sessions.get(peer) {
            let envelope = Envelope { configuration, session: session.number, message };
            self.effects.push(Effect::Send { peer, envelope });
        }
    }

    pub(super) fn restart_session(&mut self, peer: ReplicaId, reason: &'static str) {
        if let Some(session) = self.sessions.get_mut(peer) {
            session.end();
            self.effects.push(Effect::RestartSession { peer, session: session.number, reason });
        }
    }

    /// Emits one frame with all changes of the cycle (rule 2).
    pub(super) fn close_cycle(&mut self) {
        let closed = self.log.lock().close_cycle();
        if let Some((cycle, frames)) = closed {
            self.effects.extend(frames.into_iter().map(|frame| Effect::Append { cycle, frame }));
        }
    }

    /// Sends the messages that the send gate allows.
    pub(super) fn release(&mut self) {
        let (rules, gate, configuration) = (self.options.rules, self.options.gate, self.configuration.id());
        let facts = *self.log.lock().durability().durable();
        let durable = Durable { facts: &facts, end: self.configuration.instance(facts.len) };
        for peer in self.sessions.peers() {
            let Some(session) = self.sessions.get_mut(peer) else { continue };
            let number = session.number;
            for message in session.leaving(&durable, gate, rules) {
                let envelope = Envelope { configuration, session: number, message };
                self.effects.push(Effect::Send { peer, envelope });
            }
        }
    }

    /// Sends this leader's log position on idle sessions (rule 12).
    pub(super) fn probe(&mut self) {
        // Pending OmniPaxos messages go first and make the probe unnecessary.
        self.collect();
        let probe = Message::Probe { ballot: self.role.promise, accepted: self.accepted(), decided: self.decided() };
        for peer in self.sessions.peers() {
            let Some(session) = self.sessions.get_mut(peer) else { continue };
            // Queuing any message clears `is_idle`. The probe must not count as one, so the flag is set again.
            if std::mem::replace(&mut session.is_idle, true) && session.outbound.is_empty() {
                self.say(peer, probe.clone());
                if let Some(session) = self.sessions.get_mut(peer) {
                    session.is_idle = true;
                }
            }
        }
    }
}
