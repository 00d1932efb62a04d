//! Proposals: sends local batches to the leader and, on the leader, appends proposals to the replicated log.

use super::message::PeerMessage;
use super::{Channel, Node, OWN_PROXY, SMALL_NEW_PAYLOAD, SMALL_PAYLOAD};
use crate::batch::{LocalBatch, LocalCommand};
use crate::header::{BatchId, Content, Header};
use crate::paxos::{Delivered, Leadership, ReplicaId, Request};
use crate::progress::Progress;
use crate::runtime::BatchReply;
use bytes::Bytes;
use skink_engine::command::Command;
use skink_engine::error::Fault;
use skink_engine::position::Instance;
use std::sync::Arc;

/// No sweep starts while this many batches, or bytes, are outstanding without a waiter. Well below the limit at which
/// writes are rejected.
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

    /// Proposes the deletion of expired keys. Does nothing unless this replica leads.
    pub fn sweep(&mut self, keys: Vec<Bytes>) {
        // With a full disk or without a quorum, the same keys would be proposed again and again.
        let (count, bytes) = self.batches.unawaited();
        let has_room = !self.lacks_disk_space() && count < MAX_SWEEPS && bytes < MAX_SWEEP_BYTES;
        // During replay, keys that have expired in the old state are removed by the sweeps among the old commands.
        if self.leads() && self.refusal().is_none() && has_room && !self.is_replaying() {
            // One command per key, so that executing one out of order does not depend on the other keys.
            let batch = self.own_batch(keys.into_iter().map(|key| Command::Sweep { keys: vec![key] }).collect());
            let _ = self.add_batch(OWN_PROXY, batch, None);
        }
    }

    pub(super) fn add_batch(&mut self, proxy: u16, batch: LocalBatch, reply: Option<BatchReply>) -> Option<BatchId> {
        // Proxy numbers are unique across the cluster.
        let proxy = u32::from(self.own.get()) << 16 | u32::from(proxy);
        let batch = LocalBatch { time_ms: self.checked_time(batch.time_ms), ..batch };
        self.prefetch_batch(&batch.commands);
        let id = self.batches.add(proxy, batch, reply, self.now)?;
        if let Some(own) = self.batches.get(&id) {
            let (header, payload) = (Arc::clone(&own.header), own.payload.clone());
            self.broadcast_payload(&header, &payload);
            self.propose(vec![header]);
        }
        self.needs_poll = true;
        Some(id)
    }

    /// Broadcasts a local batch's payload, provided that the incarnation in its id is durable (O3).
    pub(super) fn broadcast_payload(&mut self, header: &Header, payload: &Bytes) {
        if needs_payload(header) && !self.has_unread_log() {
            let peers: Vec<ReplicaId> = self.sessions.keys().copied().collect();
            let channel = if payload.len() <= SMALL_NEW_PAYLOAD { Channel::Control } else { Channel::Payload };
            for peer in peers {
                self.send(peer, channel, &PeerMessage::Payload { id: header.id, bytes: payload.clone() });
            }
        }
    }

    /// Sends headers to the leader. If no leader is known they are dropped, and proposed again later.
    fn propose(&mut self, headers: Vec<Arc<Header>>) {
        // A batch proposed before the donor pins its cut could end up in the cut, and its reply would be lost.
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

    /// Proposes all unexecuted local batches again.
    pub(super) fn propose_all(&mut self) {
        if self.has_unread_log() {
            return;
        }
        let all = self.batches.propose_all(self.now);
        if let Some(leader) = self.leader().filter(|leader| *leader != self.own) {
            for (header, payload) in &all {
                // The leader requests large payloads itself if it lacks them.
                if needs_payload(header) && payload.len() <= SMALL_PAYLOAD {
                    self.send_payload(leader, header.id, payload.clone());
                }
            }
        }
        self.propose(all.into_iter().map(|(header, _)| header).collect());
    }

    pub(super) fn proposed(&mut self, headers: Vec<Arc<Header>>) {
        // Queue proposals during Prepare too: followers may treat this replica as leader before that phase ends.
        if matches!(self.protocol.leadership(), Leadership::Leads | Leadership::Prepares) {
            for header in headers {
                self.proposal_queue.push(header);
            }
            self.needs_poll = true;
        }
    }

    /// Appends queued proposals whose payloads are available to the replicated log, while it has capacity.
    pub(super) fn propose_waiting(&mut self) -> Result<(), Fault> {
        if !self.leads() || self.log.is_blocked() || self.has_long_log() || self.lacks_start() {
            return Ok(());
        }
        let ballot = self.protocol.promise();
        if !self.proposal_queue.has_begun(ballot) {
            let Progress { instance, ids, .. } = &self.execution.progress;
            let mut placed = ids.clone();
            // At startup the WAL may span several configurations, but the protocol holds only the entries of the last
            // one.
            let delivered = self.execution.delivered.iter().filter_map(Delivered::batch);
            for id in delivered.chain(self.protocol.ids_after(*instance)) {
                placed.deliver(&id);
            }
            self.proposal_queue.begin(ballot, placed);
            self.flow.clear();
        }
        let mut in_turn = self.proposal_queue.proxies();
        while let Some(proxy) = in_turn.pop_front() {
            let Some(header) = self.proposal_queue.next(proxy).cloned() else { continue };
            if self.must_hold_proposal() {
                break;
            }
            if needs_payload(&header) && !self.store_payload(header.id)? {
                let from = super::replica_of(proxy).filter(|from| *from != self.own);
                if self.payloads.is_fetch_due(header.id, self.now, true)
                    && let Some(from) = from
                {
                    self.payloads.asks(from, header.id, self.now);
                    let request = Request::Payload { id: header.id, instance: Instance::ZERO };
                    self.send(from, Channel::Control, &PeerMessage::Ask(request));
                }
                continue;
            }
            if self.protocol.try_propose(Arc::clone(&header)).is_err() {
                // Too much is in flight. Continue once something has been decided.
                break;
            }
            self.note_ordered(&header);
            self.proposal_queue.proposed(proxy);
            in_turn.push_back(proxy);
        }
        Ok(())
    }
}

fn needs_payload(header: &Header) -> bool {
    matches!(header.content, Content::Commands { .. })
}
