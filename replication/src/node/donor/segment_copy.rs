//! Serves a segment file of a retained checkpoint to a peer that repairs its own checkpoint of that instance.
//!
//! Any replica does this, also one that is being repaired itself: it sends no live state, and the receiver verifies
//! the whole file. The recovery throttle does not apply, because the peer's clients wait for the data (R4).

use crate::core::context::Context;
use crate::core::context::output::Channel;
use crate::core::peers::message::{PeerMessage, SegmentCopy, SegmentPart};
use crate::paxos::ReplicaId;
use skink_engine::error::Fault;
use skink_engine::key::SegmentId;
use skink_engine::position::Instance;

/// Bytes of a file per message.
const PART_LEN: usize = 512 << 10;

/// Answers a request for a part of a segment file.
pub(crate) fn answer(cx: &mut Context, peer: ReplicaId, instance: Instance, segment: u16, offset: u64) {
    let part = read(cx, instance, SegmentId(segment), offset).unwrap_or_else(|fault| {
        tracing::debug!(%peer, %fault, "cannot send a copy of a segment");
        None
    });
    cx.send_on(Channel::Payload, peer, &PeerMessage::SegmentCopy(SegmentCopy::Answer { instance, segment, part }));
}

fn read(cx: &Context, instance: Instance, segment: SegmentId, offset: u64) -> Result<Option<SegmentPart>, Fault> {
    let Some(checkpoint) = cx.engine.checkpoints().checkpoint_at(instance)? else { return Ok(None) };
    let bytes = checkpoint.read(segment, offset, PART_LEN)?.into();
    let cut = checkpoint.manifest().segments[segment.index()];
    Ok(Some(SegmentPart {
        generation: cut.generation,
        file: cut.file,
        length: cut.length,
        pointer_sum: cut.pointer_sum,
        offset,
        bytes,
    }))
}
