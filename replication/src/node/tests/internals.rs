//! Shortcuts with which tests query a node's components, or inject what would normally come from Paxos or a peer.

use crate::batch::Refusal;
use crate::cluster::metadata::fast_forward::FastForward;
use crate::core::peers::message::PeerMessage;
use crate::node::Node;
use crate::node::donor::handoff::{may_fast_forward, record_of_cut};
use crate::node::requests;
use crate::paxos::{ReplicaId, Request};
use skink_engine::error::Fault;
use skink_engine::position::Instance;

impl Node {
    pub(super) fn machine_ms(&self) -> u64 {
        self.core.cx.clock().system_ms()
    }

    pub(super) fn is_up_to_date(&self) -> bool {
        self.recovery.is_up_to_date(&self.core)
    }

    pub(super) fn write_refusal(&self) -> Option<Refusal> {
        requests::write_refusal(&self.core, &self.recovery)
    }

    pub(super) fn fast_forward_for(&self, peer: ReplicaId, log_end: Instance) -> Option<FastForward> {
        may_fast_forward(&self.core, &self.checkpoints, peer, log_end).then(|| record_of_cut(&self.core))
    }

    pub(super) fn has_chunk_to_send(&self) -> bool {
        self.donor.handoff.has_work(&self.throttle)
    }

    /// Handles a message without a session or encoding.
    pub(super) fn inject(&mut self, from: ReplicaId, message: impl Into<PeerMessage>) -> Result<(), Fault> {
        self.route(from, message.into())
    }

    /// Acts as if Paxos needed a payload or a checkpoint.
    pub(super) fn fetch(&mut self, peer: ReplicaId, request: Request) -> Result<(), Fault> {
        self.recovery.fetch(&mut self.core, peer, request)
    }

    pub(super) fn begin_donation(&mut self, peer: ReplicaId) -> Result<(), Fault> {
        let (donor, mut source) = self.donor();
        donor.checkpoint.begin(&mut source, peer)
    }

    pub(super) fn serve_handoffs(&mut self) -> Result<(), Fault> {
        let (donor, mut source) = self.donor();
        donor.handoff.serve(&mut source)
    }

    pub(super) fn cut_locally(&mut self) {
        self.checkpoints.cut_locally(&mut self.core);
    }

    pub(super) fn cut_as_at_marker(&mut self) {
        self.checkpoints.cut(&mut self.core, Vec::new(), 0, false);
    }

    pub(super) fn checkpoint_soon(&mut self) {
        let gate = self.gate();
        self.checkpoints.take_soon(&mut self.core, gate);
    }
}
