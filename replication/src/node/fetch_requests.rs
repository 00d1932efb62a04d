//! Sends and serves fetch requests for missing payloads and checkpoints.
//!
//! ```text
//! Ask:    a vote or a client waits for it --> answered at once
//! AskOld: a replay will need it ------------> queued, and answered as the recovery throttle allows (R4)
//! ```

use super::message::PeerMessage;
use super::payloads::Need;
use super::{Channel, Node};
use crate::header::BatchId;
use crate::paxos::{Event, ReplicaId, Request};
use skink_engine::error::Fault;
use skink_engine::position::Instance;
use std::collections::VecDeque;

/// Maximum queued requests for old payloads. A peer whose request is dropped asks again.
const MAX_WAITING: usize = 512;
/// Maximum old payloads being read at once, which bounds how many an urgent payload can wait behind.
const MAX_READING: usize = 8;

/// Queued requests for old payloads, oldest first.
pub(super) type OldPayloadRequests = VecDeque<(ReplicaId, BatchId, Instance)>;

impl Node {
    /// Requests a missing payload or checkpoint from a peer, unless it is already in flight.
    pub(super) fn ask(&mut self, peer: ReplicaId, request: Request) -> Result<(), Fault> {
        let Request::Payload { id, instance } = request else {
            // While an abandoned checkpoint is being removed, a donor may be asked, but another checkpoint would be
            // declined.
            if !self.transfers.is_receiving() && !self.asks_donor_instead(peer) && !self.transfers.is_busy() {
                self.send(peer, Channel::Control, &PeerMessage::Ask(request));
            }
            return Ok(());
        };
        if self.store_payload(id)? || self.transfers.bring(instance) {
            return Ok(());
        }
        // The payload of a batch that was decided long ago arrives only on request.
        let decided = self.protocol.decided();
        let is_old = decided.get().saturating_sub(instance.get()) > self.options.out_of_order_lag as u64;
        let is_sent = instance > decided && self.may_be_in_flight(&id);
        if is_old && (self.log.defers() || self.waits_for_table()) || !self.payloads.is_fetch_due(id, self.now, is_sent)
        {
            return Ok(());
        }
        // Rotate peers here, because the protocol's rotation also advances for requests that were suppressed.
        let peer = self.payloads.last_asked(&id).and_then(|last| self.member_after(last)).unwrap_or(peer);
        self.payloads.asks(peer, id, self.now);
        let question =
            if is_old && !self.leads() { PeerMessage::AskOld { id, instance } } else { PeerMessage::Ask(request) };
        self.send(peer, Channel::Control, &question);
        Ok(())
    }

    /// Returns the next connected member after `last`, wrapping around.
    fn member_after(&self, last: ReplicaId) -> Option<ReplicaId> {
        let members = self.sessions.keys().copied().filter(|peer| self.configuration().has_member(*peer));
        members.min_by_key(|peer| (*peer <= last, *peer))
    }

    /// Handles a peer's request for a payload or a checkpoint.
    pub(super) fn asked(&mut self, peer: ReplicaId, request: Request) -> Result<(), Fault> {
        if let Request::Payload { id, instance } = request {
            if let Some(bytes) = self.payload_in_memory(&id) {
                self.send_payload(peer, id, bytes);
                return Ok(());
            }
            if let (None, Some(position)) = (self.protocol.payload(&id), self.members.earlier_payload(&id)) {
                return self.send_payload_at(peer, id, position, Need::Urgent);
            }
            // A leader is asking for a batch that is not ordered yet, so no checkpoint can cover it.
            if instance == Instance::ZERO && self.protocol.payload(&id).is_none() {
                return Ok(());
            }
        }
        if let Request::Checkpoint { at_least } = request {
            self.cut_for_peer(at_least);
        }
        self.protocol.handle(Event::Asked { peer, request });
        Ok(())
    }

    /// Queues a peer's request for a payload that it needs for replay.
    pub(super) fn asked_for_old(&mut self, peer: ReplicaId, id: BatchId, instance: Instance) {
        if self.old_payload_requests.len() < MAX_WAITING && !self.old_payload_requests.contains(&(peer, id, instance)) {
            self.old_payload_requests.push_back((peer, id, instance));
        }
    }

    /// Answers queued requests for old payloads, as far as the recovery throttle allows in this tick.
    pub(super) fn serve_old_payload_requests(&mut self) -> Result<(), Fault> {
        while self.recovery_throttle.has_room()
            && self.payloads.reading() < MAX_READING
            && let Some((peer, id, instance)) = self.old_payload_requests.pop_front()
        {
            match self.protocol.payload(&id) {
                Some(position) => self.send_payload_at(peer, id, position, Need::Old)?,
                None => {
                    self.asked(peer, Request::Payload { id, instance })?;
                    self.needs_poll = true;
                }
            }
        }
        Ok(())
    }
}
