//! The inbound path from sessions to OmniPaxos: queues, the receive gate, and handling added on top of OmniPaxos.
//!
//! `received` queues a message in its session. `pump` takes those that the gate admits, and `hand_over` passes each to
//! OmniPaxos. Heartbeats bypass the queues. At the end of a cycle, `ask` requests the payloads and checkpoints that
//! waiting messages and decided entries lack.
//!
//! The *gate* (`admission.rs`) holds a message back until this replica has the payloads or the checkpoint that it
//! builds on. A *sync* is the part of the sender's log that the receiver lacks.
//!
//! The *object* is the OmniPaxos instance, and `collect` takes its outgoing messages. A *round* is one exchange of
//! heartbeats, and a `Sign` is the content of one. A *probe* is a leader's report of how far its log goes.
//!
//! The numbered rules are in `docs/internals/consensus.md`. `rules.hold(..)` is always true in a server. Only tests
//! switch a rule off, to show that it is necessary.

use super::admission::{AdmissionState, Fit, MessageVerdict, Role};
use super::configuration::{Ballot, ReplicaId};
use super::fetch::MAX_ASKED;
use super::message::{Envelope, Heartbeat, Message, Request, Sign};
use super::object::{self, Object};
use super::protocol::Protocol;
use super::rules::Rule;
use super::sessions::SessionNumber;
use super::transition::Candidacy;
use crate::types::header::BatchId;
use skink_engine::position::Instance;
use std::collections::BTreeMap;

/// Maximum ballot increments per attempt to pre-empt a rival. A larger gap needs another tick.
const MAX_OUTBIDS: usize = 64;
/// Maximum number of missing payloads of decided headers requested at a time, unless more fit in the fetch window. On
/// a short link, more would arrive in a burst that delays all other work on both sides.
const MAX_INCOMPLETE: usize = 32;
/// Byte limit for those payloads. The first two are requested regardless.
const MAX_INCOMPLETE_BYTES: u64 = 16 << 20;

impl Protocol {
    /// Opens a new session, and repeats the requests that may have been lost without one.
    pub(super) fn connected(&mut self, peer: ReplicaId, session: SessionNumber, incarnation: u64) {
        if peer == self.own || !self.configuration.members().contains(&peer) {
            return;
        }
        // Messages that OmniPaxos has already produced belong to the previous session.
        self.collect();
        if !self.sessions.open(peer, session, incarnation) {
            return;
        }
        self.reads.forget(peer);
        if self.is_admitted(peer, session, incarnation) && self.options.rules.hold(Rule::Reconnected) {
            self.with_object(|object| object.reconnected(peer.pid()));
        }
        if self.role.leads {
            // This round's request was lost. A leader that ends the round without a quorum of replies is deposed.
            self.send_heartbeat(peer, Sign::Request { round: self.round });
        }
        self.liveness.meet(&self.options.ticks);
        self.session_opened(peer);
        if self.leader() == Some(peer) {
            // Read requests made while the leader was unreachable were lost.
            self.repeat_reads();
        }
    }

    pub(super) fn received(&mut self, peer: ReplicaId, envelope: Envelope) {
        let Envelope { configuration, session, message } = envelope;
        let rules = self.options.rules;
        let Some(open) = self.sessions.get_mut(peer) else { return };
        let is_stale = open.number != session && rules.hold(Rule::DropStale);
        if configuration != self.configuration.id() || is_stale {
            return;
        }
        if !message.is_possible(peer, &self.configuration) {
            return self.restart_session(peer, "invalid message");
        }
        // Messages about reads and about rejoining after a lost disk may overtake the queue.
        if !message.is_ordered() {
            return self.aside(peer, message);
        }
        // This replica takes no part in consensus: it is no member, or has lost its disk and may not vote yet.
        if self.object.is_none() {
            return;
        }
        // Note the peer's incarnation. If it reports less than in an earlier session, it has lost durable state.
        self.hear(peer);
        if self.sessions.get(peer).is_some_and(|session| !self.high_water.holds(peer, session, &message)) {
            self.effects.push(super::Effect::Forgot { peer });
        }
        // Drop rather than queue: a checkpoint transfer may take hours, and a queue overflow would abort it by ending
        // the session. A new sync follows the checkpoint. If this sync becomes usable earlier, the next message or
        // probe reveals the loss (rule 12).
        let goes_on = matches!(message, Message::AcceptDecide { .. } | Message::Decide { .. } | Message::Probe { .. });
        if goes_on && self.awaits_checkpoint(peer) {
            return;
        }
        let is_ahead = matches!(message, Message::Prepare { .. }) && rules.hold(Rule::PrepareOvertakes);
        if is_ahead {
            self.hand_over(peer, message);
        } else if let Some(open) = self.sessions.get_mut(peer) {
            open.push_inbound(message);
            if open.inbound_weight > self.options.max_held {
                return self.restart_session(peer, "too many messages are waiting for payloads");
            }
        }
        self.pump();
    }

    /// Returns the number of promises waiting for payloads or a checkpoint.
    #[cfg(test)]
    pub(crate) fn waiting_promises(&self) -> usize {
        let sessions = self.sessions.peers().into_iter().filter_map(|peer| self.sessions.get(peer));
        sessions.flat_map(|it| &it.inbound).filter(|it| matches!(it, Message::Promise { .. })).count()
    }

    /// Passes queued messages to OmniPaxos until the receive gate admits no more.
    pub(super) fn pump(&mut self) {
        loop {
            let mut has_moved = false;
            for peer in self.sessions.peers() {
                while let Some(message) = self.next_inbound(peer) {
                    self.hand_over(peer, message);
                    has_moved = true;
                }
            }
            if !has_moved {
                return;
            }
        }
    }

    /// Takes a peer's next message, if the gate admits it and its entries fit in this cycle's WAL frame.
    fn next_inbound(&mut self, peer: ReplicaId) -> Option<Message> {
        let rules = self.options.rules;
        let state = self.log.lock();
        let view = AdmissionState { role: self.role, state: &state, configuration: &self.configuration, rules };
        let session = self.sessions.get_mut(peer)?;
        let is_free = |message: &Message| view.judge(message) == MessageVerdict::HandOver;
        if !rules.hold(Rule::WaitInOrder)
            && let Some(at) = session.inbound.iter().position(is_free)
        {
            let message = session.inbound.remove(at)?;
            session.inbound_weight -= message.weight();
            return Some(message);
        }
        let next = session.inbound.front().filter(|next| is_free(next))?;
        let open = state.max_encoded_len(state.open_from());
        if open > 0 && next.accepted_len() > self.options.max_cycle_bytes.saturating_sub(open) {
            self.is_pump_due = true;
            return None;
        }
        session.pop_inbound()
    }

    /// Returns whether a peer's queue is blocked by a sync that needs a checkpoint.
    fn awaits_checkpoint(&self, peer: ReplicaId) -> bool {
        let Some(front @ Message::AcceptSync { .. }) = self.sessions.get(peer).and_then(|it| it.inbound.front()) else {
            return false;
        };
        let state = self.log.lock();
        let view = AdmissionState {
            role: self.role,
            state: &state,
            configuration: &self.configuration,
            rules: self.options.rules,
        };
        matches!(view.judge(front), MessageVerdict::NeedsCheckpoint(_))
    }

    /// Passes an admitted message to OmniPaxos, unless it is invalid, a promise from a replaced disk, or a probe, which
    /// is handled here.
    fn hand_over(&mut self, peer: ReplicaId, message: Message) {
        let rules = self.options.rules;
        if matches!(message, Message::Promise { .. }) && self.ends_before_barrier(peer) {
            return;
        }
        if let Message::Prepare { .. } = message
            && let Some(session) = self.sessions.get_mut(peer)
        {
            session.promised = None;
        }
        let fit = {
            let state = self.log.lock();
            AdmissionState { role: self.role, state: &state, configuration: &self.configuration, rules }.fit(message)
        };
        let message = match fit {
            Fit::Message(message) => self.limit_vote(peer, message),
            Fit::TooShort => return self.with_object(|object| object.reconnected(peer.pid())),
            Fit::Impossible(what) => return self.restart_session(peer, what),
            Fit::Over => return,
        };
        if let Message::Promise { ballot, sync, .. } = &message
            && (*ballot == self.role.promise && self.role.leads && !self.role.accepts)
            && rules.hold(Rule::VoidPromise)
            && !self.counts_promise(peer, sync.as_ref())
        {
            return;
        }
        // Rule 11: a follower that promised to a failed candidate stays excluded until a leader exceeds that ballot.
        // `above` is the sender's promise, which may be such a ballot.
        let above = match message {
            Message::PrepareRequest { ballot } if rules.hold(Rule::OutbidRequest) => Some(ballot),
            Message::NotAccepted { ballot } if rules.hold(Rule::OutbidRefusal) => Some(ballot),
            Message::Probe { ballot, .. } if ballot < self.role.promise => return self.probed_from_below(peer),
            Message::Probe { ballot, accepted, decided } => {
                return self.probed(peer, ballot == self.role.promise, accepted, decided);
            }
            _ => None,
        };
        let is_of_accept_phase =
            matches!(message, Message::AcceptDecide { .. } | Message::Accepted { .. } | Message::Decide { .. });
        let candidacy = if let Message::Prepare { ballot, .. } = message { Some(ballot) } else { None };
        let Some(message) = object::to_object(message, peer, self.own, &self.configuration) else { return };
        self.with_object(|object| object.handle_incoming(message));
        if let Some(ballot) = candidacy.filter(|ballot| *ballot == self.role.promise) {
            self.follow(peer, ballot);
        }
        match above.filter(|_| self.role.leads) {
            Some(above) if rules.hold(Rule::OutbidOnlyFailed) => self.liveness.note_rival(above),
            Some(above) => self.preempt(above),
            None => {}
        }
        // Until its messages are collected, OmniPaxos appends new entries to the last AcceptDecide, even if a sync
        // without them is queued after it. The follower's log would then silently lack those entries.
        if !is_of_accept_phase && rules.hold(Rule::TakeBetween) {
            self.collect();
        }
    }

    /// Counts a follower's vote only as far as this leader's log is durable, and keeps the rest for later (rule 7).
    /// OmniPaxos takes the leader's own vote for granted. A decision that relied on it could not be sent yet, and would
    /// hold back the next entries, and the news of earlier decisions that the followers' reads wait for.
    fn limit_vote(&mut self, peer: ReplicaId, message: Message) -> Message {
        let Message::Accepted { ballot, accepted } = message else { return message };
        let durable = self.durable();
        let is_limited = self.role.leads && ballot == self.role.promise && self.options.rules.hold(Rule::EagerBound);
        let Some(session) = self.sessions.get_mut(peer).filter(|_| is_limited) else { return message };
        session.early_vote = (accepted > durable).then_some(message);
        Message::Accepted { ballot, accepted: accepted.min(durable) }
    }

    /// Counts more of the votes that `limit_vote` has kept, because more of this leader's log is durable.
    pub(super) fn count_early_votes(&mut self) {
        for peer in self.sessions.peers() {
            if let Some(vote) = self.sessions.get_mut(peer).and_then(|session| session.early_vote.take()) {
                self.hand_over(peer, vote);
            }
        }
    }

    /// Raises this replica's ballot to pre-empt `above` (rule 11).
    pub(super) fn preempt(&mut self, above: Ballot) {
        for _ in 0..MAX_OUTBIDS {
            if self.role.promise >= above {
                break;
            }
            self.with_object(Object::try_become_leader);
        }
    }

    /// Tells OmniPaxos that the peer it just promised to is the leader. Heartbeat replies from earlier in this round
    /// reported no leader, so it would otherwise pre-empt that peer when the round ends.
    fn follow(&mut self, peer: ReplicaId, ballot: Ballot) {
        // A candidate that receives nothing repeats its Prepare, which must not keep the others from electing a leader.
        if self.sessions.get_mut(peer).is_some_and(|session| session.followed.replace(ballot) == Some(ballot)) {
            return;
        }
        self.liveness.hear(peer, true);
        let sign = Sign::Reply { round: self.round, ballot, leader: ballot, is_happy: true };
        let message = object::sign_to_object(sign, peer, self.own, &self.configuration);
        self.with_object(|object| object.handle_incoming(message));
    }

    /// Handles a probe (rule 12). Sessions are FIFO, so if the leader reports more than this replica has, a message was
    /// lost.
    fn probed(&mut self, peer: ReplicaId, is_followed: bool, accepted: Instance, decided: Instance) {
        let is_behind = !self.role.accepts || self.accepted() < accepted || self.decided() < decided;
        let has_said_all = self.sessions.get(peer).is_some_and(|session| session.outbound.is_empty());
        if is_followed && is_behind && has_said_all {
            self.with_object(|object| object.reconnected(peer.pid()));
        }
    }

    /// Applies rule 11 in an idle cluster, where no write triggers a NotAccepted: tells the leader about a higher
    /// promise to an unresponsive candidate.
    fn probed_from_below(&mut self, leader: ReplicaId) {
        let Role { promise, leads, accepts } = self.role;
        let candidate = promise.replica().and_then(|candidate| self.sessions.get(candidate));
        let is_left = !leads && !accepts && candidate.is_none_or(|session| session.inbound.is_empty());
        if is_left && self.liveness.is_passed_over(promise) {
            self.with_object(|object| object.reconnected(leader.pid()));
        }
    }

    /// Validates a heartbeat, notes what it says about the leader, and passes it to OmniPaxos.
    pub(super) fn heartbeat_received(&mut self, peer: ReplicaId, heartbeat: Heartbeat) {
        let Heartbeat { configuration, sign } = heartbeat;
        let is_member = peer != self.own && self.configuration.members().contains(&peer);
        if configuration != self.configuration.id() || !is_member || self.sessions.get(peer).is_none() {
            return;
        }
        if let Sign::Reply { round, ballot, leader, is_happy } = sign {
            let is_possible = self.configuration.has_ballot(ballot) && self.configuration.has_ballot(leader);
            if !is_possible || ballot.replica() != Some(peer) || self.heard.insert(peer, round) == Some(round) {
                return;
            }
            // Count even a leader that currently lacks a quorum: while it keeps leading, fast elections are
            // unnecessary.
            self.liveness.hear(peer, ballot == leader);
            if is_happy {
                self.liveness.note_working_leader(leader);
            }
            // An abstaining replica sees only the leader's replies. It can thus report a leader, but never sees a
            // quorum that would elect it.
            if self.candidacy == Candidacy::Abstains && !(is_happy && ballot == leader) {
                return;
            }
            if round == self.round && leader <= self.role.promise {
                self.supporters.insert(peer);
            }
        }
        let message = object::sign_to_object(sign, peer, self.own, &self.configuration);
        self.with_object(|object| object.handle_incoming(message));
    }

    /// Sets how many bytes of missing payloads to keep in flight because of the network's delay.
    pub fn set_fetch_window(&mut self, bytes: usize) {
        self.fetch.window = bytes as u64;
    }

    /// Requests the payloads and checkpoints that block this replica.
    pub(super) fn ask(&mut self) {
        let mut needs = Vec::new();
        // The first `urgent` needs block messages at the gate. The others are payloads of decided entries.
        let urgent;
        {
            let rules = self.options.rules;
            let state = self.log.lock();
            let view = AdmissionState { role: self.role, state: &state, configuration: &self.configuration, rules };
            for peer in self.sessions.peers() {
                let Some(front) = self.sessions.get(peer).and_then(|session| session.inbound.front()) else { continue };
                match view.judge(front) {
                    MessageVerdict::HandOver => {}
                    MessageVerdict::NeedsCheckpoint(at_least) => {
                        needs.push((Request::Checkpoint { at_least }, Some(peer)))
                    }
                    MessageVerdict::NeedsPayloads(missing) => needs.extend(
                        missing.into_iter().map(|(id, instance)| (Request::Payload { id, instance }, Some(peer))),
                    ),
                }
            }
            urgent = needs.len();
            let first = self.role.promise.replica().filter(|leader| *leader != self.own);
            let is_here = |id: &BatchId| state.payload(id).is_some();
            let most = if self.fetch.window > 0 { MAX_ASKED } else { MAX_INCOMPLETE };
            let oldest = first_incomplete(&mut self.incomplete, most, is_here);
            let mut bytes = 0;
            for (number, (instance, id)) in oldest.into_iter().enumerate() {
                let entry = self.configuration.len_at(instance).and_then(|len| state.entry(len.checked_sub(1)?));
                bytes += entry.map_or(0, |(entry, _)| entry.payload_len());
                // Beyond the first two, the byte limit applies. Beyond `MAX_INCOMPLETE`, the fetch window does too.
                if number >= 2 && bytes > MAX_INCOMPLETE_BYTES || number >= MAX_INCOMPLETE && bytes > self.fetch.window
                {
                    break;
                }
                needs.push((Request::Payload { id, instance }, first));
            }
        }
        if needs.is_empty() && !self.fetch.is_waiting() {
            return;
        }
        let questions = self.fetch.needed(needs, urgent, &self.sessions.peers(), self.options.ticks.retry);
        self.effects.extend(questions.into_iter().map(|(peer, request)| super::Effect::Ask { peer, request }));
    }
}

/// Returns the first `most` missing payloads. Entries whose payloads have arrived are removed only as far as the search
/// goes: a few seconds of downtime leave tens of thousands missing, and this runs many times per cycle.
fn first_incomplete(
    incomplete: &mut BTreeMap<Instance, BatchId>,
    most: usize,
    is_here: impl Fn(&BatchId) -> bool,
) -> Vec<(Instance, BatchId)> {
    let mut first = Vec::new();
    let mut complete = Vec::new();
    for (instance, id) in incomplete.iter() {
        if is_here(id) {
            complete.push(*instance);
        } else {
            first.push((*instance, *id));
        }
        if first.len() == most {
            break;
        }
    }
    for instance in complete {
        incomplete.remove(&instance);
    }
    first
}

#[cfg(test)]
mod tests {
    use super::{BTreeMap, BatchId, Instance, MAX_INCOMPLETE, first_incomplete};
    use std::cell::Cell;

    #[test]
    fn finding_missing_payloads_avoids_full_scan() {
        let at = |number| Instance::new(number).unwrap();
        let id = |sequence| BatchId { proxy: 1, incarnation: 1, sequence };
        let many = 100_000;
        let mut incomplete: BTreeMap<Instance, BatchId> = (1..=many).map(|number| (at(number), id(number))).collect();
        let looks = Cell::new(0);
        let mut first = |here: u64| {
            looks.set(0);
            let is_here = |id: &BatchId| {
                looks.set(looks.get() + 1);
                id.sequence <= here || id.sequence == many
            };
            (first_incomplete(&mut incomplete, MAX_INCOMPLETE, is_here), looks.get())
        };
        let (missing, looked) = first(10);
        assert_eq!((missing.first(), missing.len()), (Some(&(at(11), id(11))), MAX_INCOMPLETE));
        assert_eq!(looked, MAX_INCOMPLETE + 10);
        assert_eq!(first(10), (missing, MAX_INCOMPLETE), "each arrived payload is examined only once");
        assert!(first(many).0.is_empty());
        assert!(incomplete.is_empty());
    }
}
