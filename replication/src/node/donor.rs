//! Serves recovering peers: [old payloads](payloads) for a replay, [changed keys](handoff) for a hand-off, or a full
//! [checkpoint]. All three share one [throttle] (R4). A peer can also get a [single segment](segment_copy) of a
//! checkpoint.

pub(crate) mod checkpoint;
pub(crate) mod chunk_reader;
pub(crate) mod handoff;
pub(crate) mod payload_reader;
pub(crate) mod payloads;
pub(crate) mod segment_copy;
pub(crate) mod throttle;

use crate::core::Core;
use crate::core::checkpoint::Checkpoints;
use crate::node::health::Health;
use crate::paxos::ReplicaId;
use crate::recovery::Recovery;
use checkpoint::CheckpointDonor;
use handoff::HandoffDonor;
use payloads::PayloadDonor;
use throttle::RecoveryThrottle;

/// The transfers to recovering peers.
#[derive(Default)]
pub(crate) struct Donor {
    pub(crate) payloads: PayloadDonor,
    pub(crate) handoff: HandoffDonor,
    pub(crate) checkpoint: CheckpointDonor,
}

impl Donor {
    pub(crate) fn session_ended(&mut self, peer: ReplicaId) {
        self.handoff.release(peer);
        self.checkpoint.session_ended(peer);
    }
}

/// What a donor borrows in order to serve a peer.
pub(crate) struct Source<'a> {
    pub(crate) core: &'a mut Core,
    pub(crate) checkpoints: &'a mut Checkpoints,
    pub(crate) recovery: &'a Recovery,
    /// Receives reports of corruption in the data that is served.
    pub(crate) health: &'a mut Health,
    pub(crate) throttle: &'a mut RecoveryThrottle,
}
