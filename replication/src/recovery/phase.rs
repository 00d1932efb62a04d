//! The state machine of recovery.
//!
//! ```text
//!  start                        up to date
//!    '------> Replaying <=======================> Live
//!              ^ ^   |      stalled, or deposed    |
//!              | |   '--------------.  .-----------'   first session, log gap or large backlog
//!              | |                  v  v
//!              | '------------- SeekingDonor           no donor, or little was missed
//!              |                     |
//!              |                     v                 a donor pins a cut
//!              '----------------- Handoff              complete, or replaced by a full checkpoint
//!                                    ^
//!  start after an interrupted        |                 a donor pins a cut, or none answers
//!  hand-off --------------------> Resuming
//! ```
//!
//! | Phase | Proposes | Executes in order | Out of order | Cuts, donates | Campaigns (R3) |
//! | --- | --- | --- | --- | --- | --- |
//! | `Replaying` | Yes | Yes | If far behind | While in order | If no peer serves |
//! | `SeekingDonor` | No | No | No | While in order | If no peer serves |
//! | `Handoff` | Yes | No | Yes | No | If no peer serves |
//! | `Resuming` | No | No | No | No | If no peer serves |
//! | `Live` | Yes | Yes | If far behind | While in order | Yes |
//!
//! A [checkpoint transfer](super::checkpoint_transfer) has its own states, because it runs beside any phase: it is the
//! fallback when a hand-off cannot complete.

use crate::paxos::ReplicaId;
use crate::recovery::handoff::active::ActiveHandoff;

/// The recovery phase: how a replica currently obtains the effects of decided commands.
pub(crate) enum Phase {
    /// It executes the log, and has missed part of it or does not know yet.
    Replaying,
    /// It waits for a peer to pin a cut. Nothing is proposed or executed meanwhile, because it must come after that
    /// cut.
    SeekingDonor(DonorRequest),
    /// It fetches the state at a donor's cut.
    Handoff(Box<ActiveHandoff>),
    /// It was restarted during a hand-off. Its state is incomplete, and it waits for a peer to pin a cut as after any
    /// start, so that it can fast-forward again.
    Resuming(DonorRequest, Box<ActiveHandoff>),
    /// It has caught up, and executes the log as it is decided.
    Live,
}

/// An outstanding request for a donor.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DonorRequest {
    /// The peer that was asked; `None` if no connected peer is left to ask, and the next to connect will be asked.
    pub(super) peer: Option<ReplicaId>,
    /// The tick of the request.
    pub(super) since: u64,
    pub(super) trigger: Trigger,
}

/// The trigger of a donor request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Trigger {
    /// The replica has just started, and its sessions are still hidden from Paxos.
    Start,
    /// The peers' logs do not reach back far enough, or the local disk is empty.
    Gap,
    /// The replica has a large backlog to execute.
    Behind,
}

impl Phase {
    // ---- transitions ----

    /// Starts or continues the search for a donor.
    pub(super) fn seek_donor(&mut self, request: DonorRequest) {
        *self = match self.take_handoff() {
            Some(handoff) => Phase::Resuming(request, handoff),
            None => Phase::SeekingDonor(request),
        };
    }

    /// Falls back to replay because no donor was found. An incomplete state is never given up for replay (R3), so its
    /// hand-off continues and keeps asking.
    pub(super) fn give_up_search(&mut self) {
        *self = self.take_handoff().map_or(Phase::Replaying, Phase::Handoff);
    }

    /// Starts a hand-off, or continues one with a later cut.
    pub(super) fn begin_handoff(&mut self, handoff: ActiveHandoff) {
        *self = Phase::Handoff(Box::new(handoff));
    }

    /// Continues from a complete state: that of the hand-off, which is returned, or a received checkpoint.
    pub(super) fn state_is_complete(&mut self) -> Option<Box<ActiveHandoff>> {
        self.take_handoff()
    }

    fn take_handoff(&mut self) -> Option<Box<ActiveHandoff>> {
        match std::mem::replace(self, Phase::Replaying) {
            Phase::Handoff(handoff) | Phase::Resuming(_, handoff) => Some(handoff),
            Phase::Replaying | Phase::SeekingDonor(_) | Phase::Live => None,
        }
    }

    pub(super) fn caught_up(&mut self) {
        if let Phase::Replaying = self {
            *self = Phase::Live;
        }
    }

    pub(super) fn fell_behind(&mut self) {
        if let Phase::Live = self {
            *self = Phase::Replaying;
        }
    }

    // ---- queries ----

    pub(crate) fn executes_in_order(&self) -> bool {
        matches!(self, Phase::Replaying | Phase::Live)
    }

    /// Returns the donor request that everything else waits for.
    pub(super) fn request(&self) -> Option<DonorRequest> {
        if let Phase::SeekingDonor(request) | Phase::Resuming(request, _) = self { Some(*request) } else { None }
    }

    pub(crate) fn is_seeking_donor(&self) -> bool {
        self.request().is_some()
    }

    /// Returns whether sessions are hidden from Paxos, as they are during the first donor request.
    pub(crate) fn holds_sessions(&self) -> bool {
        self.request().is_some_and(|request| request.trigger == Trigger::Start)
    }

    /// Returns whether the answer of this peer is awaited.
    pub(crate) fn awaits(&self, peer: ReplicaId) -> bool {
        self.request().is_some_and(|request| request.peer == Some(peer))
    }

    pub(crate) fn is_handoff(&self) -> bool {
        self.handoff().is_some()
    }

    pub(crate) fn handoff(&self) -> Option<&ActiveHandoff> {
        if let Phase::Handoff(handoff) | Phase::Resuming(_, handoff) = self { Some(handoff) } else { None }
    }

    pub(super) fn handoff_mut(&mut self) -> Option<&mut ActiveHandoff> {
        if let Phase::Handoff(handoff) | Phase::Resuming(_, handoff) = self { Some(handoff) } else { None }
    }
}
