//! Proposals: batches of this replica's clients to the leader, and at the leader into the order.

use super::message::PeerMessage;
use super::{Channel, Node, OWN_PROXY, SMALL_NEW_PAYLOAD, SMALL_PAYLOAD};
use crate::batch::{LocalBatch, LocalCommand};
use crate::header::{BatchId, Content, Header};
use crate::paxos::{Delivered, Leadership, ReplicaId, Request};
use crate::progress::Progress;
use crate::replica::BatchReply;
use bytes::Bytes;
use skink_engine::command::Command;
use skink_engine::error::Fault;
use skink_engine::position::Instance;
use std::sync::Arc;

/// Batches that nobody waits for, and their bytes, beside which no sweep is begun. Well below what makes the replica refuse writes.
const MAX_SWEEPS: usize = 64;
const MAX_SWEEP_BYTES: usize = 8 << 20;

impl Node {
    pub(super) fn own_batch(&mut self, commands: Vec<Command>) -> LocalBatch {
        let commands: Vec<LocalCommand> =
            commands.into_iter().map(|command| LocalCommand { command, is_ordered: true }).collect();
        let (content, payload) = self.encoder.encode(&commands, |key| self.engine.hash(key));
        let time_ms = self.engine.environment().clock.now_ms();
        LocalBatch { proxy: 0, time_ms, commands, content, payload }
    }

    /// Removes keys that have expired; at a replica that doesn't lead, nothing.
    pub fn sweep(&mut self, keys: Vec<Bytes>) {
        // On a full disk, or without a majority, the same keys would come again and again.
        let (count, bytes) = self.batches.unawaited();
        let has_room = !self.lacks_room() && count < MAX_SWEEPS && bytes < MAX_SWEEP_BYTES;
        // What has expired in an old state, the sweeps among the old commands remove.
        if self.leads() && self.refusal().is_none() && has_room && !self.is_replaying() {
            // A command each: who executes one key ahead of order needs none of the others.
            let batch = self.own_batch(keys.into_iter().map(|key| Command::Sweep { keys: vec![key] }).collect());
            let _ = self.add_batch(OWN_PROXY, batch, None);
        }
    }

    pub(super) fn add_batch(&mut self, proxy: u16, batch: LocalBatch, reply: Option<BatchReply>) -> Option<BatchId> {
        // Numbers of proxies are those of the whole cluster.
        let proxy = u32::from(self.own.get()) << 16 | u32::from(proxy);
        let batch = LocalBatch { time_ms: self.checked_time(batch.time_ms), ..batch };
        self.foresee_batch(&batch.commands);
        let id = self.batches.add(proxy, batch, reply, self.now)?;
        if let Some(own) = self.batches.get(&id) {
            let (header, payload) = (Arc::clone(&own.header), own.payload.clone());
            self.spread_payload(&header, &payload);
            self.propose(vec![header]);
        }
        self.is_stirred = true;
        Some(id)
    }

    /// Sends an own batch's payload to all, once the start is counted whose number its id has (O3).
    pub(super) fn spread_payload(&mut self, header: &Header, payload: &Bytes) {
        if needs_payload(header) && !self.has_unread_log() {
            let peers: Vec<ReplicaId> = self.sessions.keys().copied().collect();
            let channel = if payload.len() <= SMALL_NEW_PAYLOAD { Channel::Control } else { Channel::Payload };
            for peer in peers {
                self.send(peer, channel, &PeerMessage::Payload { id: header.id, bytes: payload.clone() });
            }
        }
    }

    /// Hands headers to whoever leads; to nobody, if nobody is known to: they are proposed again.
    fn propose(&mut self, headers: Vec<Arc<Header>>) {
        // What is proposed before a donor has its cut might be in it: nobody here would know the reply.
        if headers.is_empty() || self.handoffs.is_asking() || self.has_unread_log() || !self.clocks.are_compared() {
            return;
        }
        match self.leader() {
            Some(leader) if leader == self.own => self.proposed(headers),
            Some(leader) if self.will_need_donor(leader) => {}
            Some(leader) => self.send(leader, Channel::Control, &PeerMessage::Propose(headers)),
            None => {}
        }
    }

    /// Proposes everything again that was not executed yet.
    pub(super) fn propose_all(&mut self) {
        if self.has_unread_log() {
            return;
        }
        let all = self.batches.propose_all(self.now);
        if let Some(leader) = self.leader().filter(|leader| *leader != self.own) {
            for (header, payload) in &all {
                // Large ones are asked for if they did not get there.
                if needs_payload(header) && payload.len() <= SMALL_PAYLOAD {
                    self.send_payload(leader, header.id, payload.clone());
                }
            }
        }
        self.propose(all.into_iter().map(|(header, _)| header).collect());
    }

    pub(super) fn proposed(&mut self, headers: Vec<Arc<Header>>) {
        // Who follows may know of it before it is so.
        if matches!(self.protocol.leadership(), Leadership::Leads | Leadership::Prepares) {
            for header in headers {
                self.inbox.push(header);
            }
            self.is_stirred = true;
        }
    }

    /// Gives places to proposals whose payloads are here, while there is room.
    pub(super) fn propose_waiting(&mut self) -> Result<(), Fault> {
        if !self.leads() || self.log.is_blocked() || self.has_long_log() || self.lacks_start() {
            return Ok(());
        }
        let ballot = self.protocol.promise();
        if !self.inbox.has_begun(ballot) {
            let Progress { instance, ids, .. } = &self.execution.progress;
            let mut placed = ids.clone();
            // A start may find several configurations in the log: the protocol has what is of the last one alone.
            let delivered = self.execution.delivered.iter().filter_map(Delivered::batch);
            for id in delivered.chain(self.protocol.ids_after(*instance)) {
                placed.deliver(&id);
            }
            self.inbox.begin(ballot, placed);
            self.flow.clear();
        }
        let mut in_turn = self.inbox.proxies();
        while let Some(proxy) = in_turn.pop_front() {
            let Some(header) = self.inbox.next(proxy).cloned() else { continue };
            if self.must_hold_proposal() {
                break;
            }
            if needs_payload(&header) && !self.store_payload(header.id)? {
                let from = super::replica_of(proxy).filter(|from| *from != self.own);
                if self.payloads.is_question_due(header.id, self.now, true)
                    && let Some(from) = from
                {
                    self.payloads.asks(from, header.id, self.now);
                    let request = Request::Payload { id: header.id, instance: Instance::ZERO };
                    self.send(from, Channel::Control, &PeerMessage::Ask(request));
                }
                continue;
            }
            if self.protocol.try_propose(Arc::clone(&header)).is_err() {
                // No room: it goes on when something was decided.
                break;
            }
            self.note_ordered(&header);
            self.inbox.proposed(proxy);
            in_turn.push_back(proxy);
        }
        Ok(())
    }
}

fn needs_payload(header: &Header) -> bool {
    matches!(header.content, Content::Commands { .. })
}
