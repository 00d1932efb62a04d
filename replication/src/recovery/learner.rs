//! A replica that is catching up acts as a learner first and as an acceptor second.
//!
//! ```text
//! entries arrive --> the other replicas decide them --> executed out of order here, clients answered
//!       '--> accumulate for a tick --> one WAL write --> this replica votes (O1, O2); executed in order
//! ```
//!
//! If the other replicas form a quorum, no decision waits for this replica's vote, so it need not block on the disk in
//! every cycle. An entry that the leader reports as decided is durable on a quorum, so local clients need not wait for
//! the local write either.

use super::Recovery;
use crate::core::Core;
use crate::paxos::OrderingFrame;

/// Maximum bytes accumulated for one deferred write.
const MAX_GATHERED: usize = 2 << 20;
/// Ticks for which writing the missed headers is deferred in favor of the first answer.
const FIRST_ANSWER_TICKS: u64 = 4;
/// Returns whether this replica is so far behind that newly decided batches will not be executed in order for a
/// while.
pub(crate) fn is_learner(core: &Core, recovery: &Recovery) -> bool {
    let is_far = recovery.phase().is_handoff() || core.lag() > core.cx.options.out_of_order_lag as u64;
    is_far && !core.lacks_disk_space()
}

/// Returns whether a frame holds the missed headers and no client has been answered yet. The headers of a million
/// commands take longer to write than to fetch.
pub(crate) fn would_delay_first_answer(core: &Core, recovery: &Recovery, frame: &OrderingFrame) -> bool {
    let is_long = frame.suffix.as_ref().is_some_and(|suffix| suffix.entries.len() > core.cx.options.out_of_order_lag);
    is_long && recovery.is_just_started(core) && !core.cx.engine.disk_space().is_disk_full()
}

/// Returns whether the write may be deferred: until the next tick, or once after startup for a few ticks. This
/// bounds the delay for other replicas' clients if a member of their quorum fails.
pub(crate) fn may_defer_write(core: &Core, recovery: &Recovery) -> bool {
    let wal = &core.ordering.wal;
    // The first answered request may have needed nothing, while the next one lacks only a payload.
    let is_answer_near = || recovery.is_just_started(core) || recovery.speedy.expects_payload();
    is_learner(core, recovery)
        && wal.waited() < if wal.defers() && is_answer_near() { FIRST_ANSWER_TICKS } else { 1 }
        && wal.buffered_bytes() < MAX_GATHERED
        && !recovery.needs_written_wal()
        && core.paxos().owes_only_votes()
        && core.statuses().serving(core.cx.id, core.configuration()) >= core.configuration().majority()
        // Peers may rely on the vote of a replica that reports itself as serving.
        && !recovery.is_up_to_date(core)
}
