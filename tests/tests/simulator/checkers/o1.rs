//! O1: a durable WAL holds no accepted header without its payload, unless the header was already decided, is covered by
//! the checkpoint that recovery starts from, or was replaced before that checkpoint's cut.

use skink_engine::position::Instance;
use skink_engine::wal::{Frame, FrameKind};
use skink_replication::paxos::OrderingFrame;
use skink_replication::types::header::BatchId;
use std::ops::RangeInclusive;

pub fn check_frame(
    frame: &OrderingFrame,
    counted: RangeInclusive<Instance>,
    has_payload: impl Fn(&BatchId) -> bool,
) -> Result<(), String> {
    let Some(suffix) = &frame.suffix else { return Ok(()) };
    let mut instance = suffix.after;
    for entry in &suffix.entries {
        instance = instance.next();
        if instance > frame.decided && counted.contains(&instance) && !entry.payload().is_none_or(|id| has_payload(&id))
        {
            return Err(format!("O1: {instance} is accepted without its payload"));
        }
    }
    Ok(())
}

/// Checks that every payload position in the frame points to a payload frame.
pub fn check_payloads(frame: &OrderingFrame, frames: &[Frame]) -> Result<(), String> {
    let first = frames.first().map(|frame| frame.position);
    for (id, position) in &frame.payloads {
        let is_here = frames.iter().any(|it| it.position == *position && it.kind == FrameKind::Payload);
        // Earlier positions may have been covered by a previous scan.
        if Some(*position) >= first && !is_here {
            return Err(format!("O1: the payload of {id:?} is not at {position}"));
        }
    }
    Ok(())
}
