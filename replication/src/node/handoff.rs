//! Hand-off: a recovering replica fetches the changed keys from a donor instead of executing the commands it missed.
//! Hand-off is Skink's own technique and is not in the paper. It extends the paper's on-demand state recovery (section
//! V.B) from segments to single keys.
//!
//! ```text
//! recovering replica, executed up to C: Ask --> the donor pins a cut at F, an instance that it has executed
//!   a client waits for a key ------ PullKeys --> version at F --> commands after F on that key run, client is answered
//!   all segments, a few at a time - PullRange -> changes in C..F
//!   all segments received: the state is that at F, and in-order execution continues after F
//! ```
//!
//! The instance of the cut is the split point (`floor`): effects up to it arrive as versions, and commands after it are
//! executed. A key is *handed over* once its version at the cut, or a newer one, is present locally. Versions carry
//! their revisions and never replace a newer version, so the results of out-of-order execution are preserved. Until the
//! hand-off completes, the state corresponds to no single instance: the replica executes nothing in order, takes no cut
//! and does not act as a donor (R3).
//!
//! Other up-to-date replicas serve segments as secondary donors ([`helpers`]).
//!
//! If the donor fails, the replica asks another one for a later cut. For segments that were already complete, only the
//! writes since the earlier cut are transferred. None of this progress is durable: a replica that stops during a
//! hand-off restarts from its checkpoint.

mod asking;
mod behind;
mod donor;
mod finish;
mod helpers;
mod jump;
mod keys;
mod meanwhile;
pub mod message;
mod open;
mod options;
mod parts;
mod receiver;

use super::message::PeerMessage;
use super::{Channel, Node};
use crate::paxos::{ReplicaId, Request};
pub use asking::Fallback;
use asking::Why;
use behind::HeldBatches;
use donor::{Donor, Wish};
use jump::HeldSessions;
pub use jump::Jump;
use message::Handoff;
use open::Open;
pub use options::HandoffOptions;
pub(crate) use parts::PartReader;
use skink_engine::error::Fault;
use skink_engine::position::Instance;
use std::collections::{BTreeMap, BTreeSet};

/// Ticks to wait for a donor's answer before giving up on it.
const ANSWER_TICKS: u64 = 20;
/// Ticks between two donor requests of a lagging replica.
const ASK_AGAIN_TICKS: u64 = 20;
/// Ticks after which an unanswered request is repeated.
const RETRY_TICKS: u64 = 50;
/// Ticks without a donor after which a peer that refuses is asked for a full checkpoint instead.
const LOST_TICKS: u64 = 200;
/// Ticks without a donor after which a peer that refuses is assumed to need a donor itself.
const STRANDED_TICKS: u64 = 400;
/// Donor timeout: ticks of silence after which another replica is asked.
const PATIENCE: u64 = 200;
/// Number of hand-off attempts across a log gap before falling back to a full checkpoint.
const MAX_GAPS: u32 = 2;
/// Number of keys whose memory is prefetched together before they are written.
const FORESEEN: usize = 16;
/// Bytes of versions at which the donor stops answering a key request. The receiver then requests the remaining keys.
const MAX_ANSWERS: usize = 1 << 20;
/// One past the highest key digest.
const END: u64 = 1 << 32;

/// The hand-off state of a replica, as receiver and as donor.
#[derive(Default)]
pub(super) struct Handoffs {
    receiving: Receiving,
    pub(super) donor: Donor,
    /// The tick of the last donor request.
    asked: Option<u64>,
    /// The tick at which the current search for a donor began.
    began: u64,
    /// The peers asked in the current search.
    tried: BTreeSet<ReplicaId>,
    /// Why the replica fell back to replay.
    fallback: Option<Fallback>,
    /// The peer that was asked last.
    last_asked: Option<ReplicaId>,
    /// For each peer, the lowest local log end reported to it in this session, because an answer does not identify its
    /// request.
    told_log_ends: BTreeMap<ReplicaId, Instance>,
    /// A lower bound on the local log end that the donor of the pending jump has checked.
    checked_log_end: Instance,
    /// Donor requests made instead of a checkpoint request since the last jump.
    gaps: u32,
    /// Backlog, in batches, that justifies another hand-off. What remains after a hand-off is normally executed
    /// quickly.
    worth: usize,
    /// The pending jump: a donor and the cut that it has pinned.
    jump: Option<(ReplicaId, Jump)>,
    held: HeldSessions,
    pub(super) batches: HeldBatches,
    /// The instance of the last jump. Until a checkpoint covers it, its state may exist only in memory.
    jumped: Instance,
    /// The instance of the current or last hand-off's cut.
    handed_over: Instance,
    /// Whether this replica's barrier has been delivered. Everything that it proposed from a lost disk precedes that.
    has_own_barrier: bool,
    /// The tick at which the received state is due to be made durable.
    cut_due: Option<u64>,
    /// Progress of the current or last hand-off to this replica.
    report: Option<HandoffReport>,
}

/// The state of the receiving side.
#[derive(Default)]
enum Receiving {
    /// No hand-off is in progress.
    #[default]
    Nothing,
    /// Waiting for `peer` to answer a donor request or, if all connected peers have refused, for the next to connect.
    Asking { peer: Option<ReplicaId>, since: u64, why: Why },
    /// A hand-off is active.
    Open(Box<Open>),
}

/// The progress of a hand-off.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HandoffReport {
    /// The most recent donor.
    pub donor: ReplicaId,
    /// The last instance of its cut.
    pub instance: Instance,
    /// The number of segments received, and the total.
    pub segments: (u64, u64),
    /// Keys covered by the received chunks, whether changed or not.
    pub keys: u64,
    /// Keys fetched individually because a client was waiting for them.
    pub pulled_keys: u64,
    /// Versions received.
    pub versions: u64,
    /// Bytes of versions received.
    pub bytes: u64,
    /// The part of `bytes` that came from secondary donors.
    pub helped_bytes: u64,
    /// Whether the hand-off is complete.
    pub is_done: bool,
}

impl Handoffs {
    /// Returns the active hand-off to this replica.
    fn open(&mut self) -> Option<&mut Open> {
        match &mut self.receiving {
            Receiving::Open(open) => Some(open),
            _ => None,
        }
    }

    /// Returns whether a donor request is outstanding. Nothing may be proposed or executed meanwhile, because it must
    /// come after the cut.
    pub(super) fn is_asking(&self) -> bool {
        matches!(self.receiving, Receiving::Asking { .. })
    }

    /// Returns whether the initial donor request is outstanding, during which sessions are hidden from Paxos.
    pub(super) fn is_asking_first(&self) -> bool {
        matches!(self.receiving, Receiving::Asking { why: Why::Start, .. })
    }

    /// Returns whether a donor has pinned a cut to which the Paxos log is about to jump.
    pub(super) fn is_about_to_jump(&self) -> bool {
        self.jump.is_some()
    }

    /// Returns the last instance that was executed locally when the active hand-off began.
    pub(super) fn base(&self) -> Option<Instance> {
        if let Receiving::Open(open) = &self.receiving { Some(open.base) } else { None }
    }

    /// Returns the instance that a checkpoint must reach before everything decided is durable here. The received state
    /// is in neither the WAL nor the previous checkpoint.
    pub(super) fn handed_over(&self) -> Instance {
        self.handed_over
    }

    /// Returns `true`, once, when the received state is due to be made durable and the cut at `last` does not cover it.
    pub(super) fn is_cut_due(&mut self, now: u64, last: Instance) -> bool {
        self.cut_due.take_if(|due| now >= *due).is_some() && last < self.report.map_or(Instance::ZERO, |it| it.instance)
    }

    /// Schedules another attempt to make the received state durable.
    pub(super) fn save_later(&mut self, due: u64) {
        self.cut_due.get_or_insert(due);
    }

    /// Records that a fully durable state has replaced this one.
    fn saved_all(&mut self) {
        (self.handed_over, self.cut_due) = (self.jumped, None);
    }

    /// Makes the pending cut due now, because a peer needs a checkpoint that includes the received state.
    pub(super) fn save_now(&mut self, now: u64) {
        self.cut_due = self.cut_due.map(|due| due.min(now));
    }

    #[cfg(test)]
    pub(super) fn held_sessions(&self) -> usize {
        self.held.len()
    }

    /// Returns whether a peer is the donor, or has been asked and may be about to answer.
    fn may_be_donor(&self, peer: ReplicaId) -> bool {
        match &self.receiving {
            Receiving::Nothing => false,
            Receiving::Asking { peer: asked, .. } => *asked == Some(peer),
            Receiving::Open(open) => open.donor.or(self.last_asked) == Some(peer),
        }
    }

    pub(super) fn is_open(&self) -> bool {
        matches!(self.receiving, Receiving::Open(_))
    }

    /// Returns whether a hand-off is active and currently has a donor.
    pub(super) fn has_donor(&self) -> bool {
        matches!(&self.receiving, Receiving::Open(open) if open.donor.is_some())
    }

    fn of(&mut self, donor: ReplicaId, instance: Instance) -> Option<&mut Open> {
        self.open().filter(|open| open.donor == Some(donor) && open.floor == instance)
    }
}

impl Node {
    fn hand(&mut self, peer: ReplicaId, channel: Channel, handoff: Handoff) {
        self.send(peer, channel, &PeerMessage::Handoff(handoff));
    }

    pub(super) fn tick_handoffs(&mut self) {
        let now = self.now;
        self.handoffs.donor.tick(now);
        self.cut_handed_over();
        self.let_go_for_room();
        let takes_none = !self.takes_parts();
        match &mut self.handoffs.receiving {
            Receiving::Nothing => self.look_for_donor_if_behind(),
            Receiving::Asking { peer, since, .. } => {
                if now.saturating_sub(*since) >= ANSWER_TICKS {
                    let fallback = if peer.is_some() { Fallback::Silence } else { Fallback::Refused };
                    self.ask_next_donor(fallback);
                }
            }
            Receiving::Open(open) => {
                open.forget_late(now);
                open.spent = open.spent.saturating_sub(open.time_for_parts(now, self.options.handoff.taking));
                if takes_none {
                    open.heard = now;
                }
                if let Some(donor) = open.donor.filter(|_| now.saturating_sub(open.heard) >= PATIENCE) {
                    tracing::warn!(%donor, "hand-off donor timed out; trying another replica");
                    open.donor = None;
                }
                // Send keep-alives during a long transfer or while the disk is full, so that donors keep their cuts
                // pinned.
                let waits = now.is_multiple_of(RETRY_TICKS) && (takes_none || !open.on_the_way.is_empty());
                let givers = if waits { open.givers() } else { Vec::new() };
                let is_due = self.handoffs.asked.is_none_or(|asked| now.saturating_sub(asked) >= RETRY_TICKS);
                // A donor that released its cut for disk space should not pin a new one while nothing can be fetched.
                if open.donor.is_none()
                    && is_due
                    && !takes_none
                    && let Some(peer) = self.next_donor()
                {
                    self.ask_donor(peer, Why::Behind);
                }
                for (giver, instance) in givers {
                    self.hand(giver, Channel::Control, Handoff::PullKeys { instance, hashes: Vec::new() });
                }
            }
        }
    }

    /// Returns whether to request segment chunks: the disk has space, and no checkpoint that is needed anyway will
    /// replace them.
    fn takes_parts(&self) -> bool {
        let Receiving::Open(open) = &self.handoffs.receiving else { return false };
        let is_in_vain = self.transfers.bring(open.floor) && !self.has_headers_up_to(open.floor);
        !self.execution.is_full() && !is_in_vain
    }

    /// Records that a large message from `peer` is in flight. It may be a chunk, or be ahead of one, so requests to
    /// that peer are not repeated yet.
    pub fn hears(&mut self, peer: ReplicaId) {
        let now = self.now;
        self.transfers.hears(peer, now);
        if let Some(open) = self.handoffs.open() {
            open.hears(peer, now);
        }
    }

    /// Handles the end of a session with a peer.
    pub(super) fn handoff_session_ended(&mut self, peer: ReplicaId) {
        self.handoffs.donor.let_go(peer);
        self.handoffs.told_log_ends.remove(&peer);
        match &mut self.handoffs.receiving {
            Receiving::Asking { peer: asked, .. } if *asked == Some(peer) => {
                self.handoffs.asked = None;
                self.go_on_without_donor(Fallback::Silence);
            }
            Receiving::Open(open) if open.donor == Some(peer) => {
                tracing::warn!(donor = %peer, "hand-off donor disconnected; trying another replica");
                open.donor = None;
                self.handoffs.asked = None;
            }
            Receiving::Open(open) => open.lose_helper(peer),
            _ => {}
        }
    }

    pub(super) fn handoff_arrived(&mut self, from: ReplicaId, handoff: Handoff) -> Result<(), Fault> {
        match handoff {
            Handoff::Ask { executed, at_least, log_end } => {
                let wish = Wish { executed, at_least, log_end, since: self.now, is_help: false };
                self.handoffs.donor.asked(from, wish);
            }
            Handoff::AskHelp { floor } => {
                let (at_least, log_end) = (floor, Instance::ZERO);
                let wish = Wish { executed: floor, at_least, log_end, since: self.now, is_help: true };
                self.handoffs.donor.asked(from, wish);
            }
            Handoff::Helps { floor, instance } => self.is_helped(from, floor, instance),
            Handoff::PullKeys { instance, hashes } => self.give_keys(from, instance, hashes)?,
            Handoff::PullRange { segment, .. } if usize::from(segment) >= self.engine.segment_count() => {}
            Handoff::PullRange { instance, base, segment, from: digest } => {
                if let Some(answer) = self.handoffs.donor.pulled(from, instance, base, segment, digest, self.now) {
                    self.hand(from, Channel::Control, answer);
                }
            }
            Handoff::Done { instance } => self.handoffs.donor.done(from, instance),
            Handoff::Pinned { instance, time_ms, jump } => self.pinned(from, instance, time_ms, jump),
            Handoff::Refused => match self.handoffs.receiving {
                Receiving::Asking { peer, .. } if peer == Some(from) => self.ask_next_donor(Fallback::Refused),
                Receiving::Open(ref mut open) if open.donor == Some(from) => {
                    tracing::warn!(donor = %from, "hand-off donor cannot continue; trying another replica");
                    open.donor = None;
                    self.handoffs.asked = None;
                }
                Receiving::Open(ref open) if open.is_stranded(self.now) && self.can_begin_again() => {
                    return Err(Fault::StartAgain(format!(
                        "no replica can complete the hand-off at instance {}: recovering from the local checkpoint \
                         by replay instead",
                        open.floor
                    )));
                }
                Receiving::Open(ref mut open) if open.helpers.contains_key(&from) => open.lose_helper(from),
                // No donor completes a hand-off across a membership change, so fall back to a full checkpoint.
                Receiving::Open(ref open) if open.donor.is_none() && self.now >= open.heard + LOST_TICKS => {
                    let at_least = open.floor.next();
                    self.send(from, Channel::Control, &PeerMessage::Ask(Request::Checkpoint { at_least }));
                }
                _ => {}
            },
            Handoff::Little => match self.handoffs.receiving {
                Receiving::Asking { peer, .. } if peer == Some(from) => self.go_on_without_donor(Fallback::Little),
                _ => {}
            },
            Handoff::Keys { instance, hashes, versions } => self.take_keys(from, instance, &hashes, &versions)?,
            Handoff::Range { instance, part } => self.range_arrived(from, instance, &part, None)?,
            Handoff::Changes { instance, part, removals } => {
                self.range_arrived(from, instance, &part, Some(&removals))?
            }
        }
        Ok(())
    }

    /// Returns whether this replica started with an empty disk and has not received the state yet.
    fn is_new(&self) -> bool {
        self.batches.incarnation().is_none()
    }

    /// Returns whether a restart could recover without a donor. After a jump it cannot: the entries up to the cut are
    /// in neither the checkpoint nor the WAL.
    fn can_begin_again(&self) -> bool {
        self.handoffs.jumped <= self.engine.last_checkpoint() && !self.transfers.is_receiving()
    }

    /// Returns whether the state may stop reflecting a log prefix: no batch is half executed and no multi-key read is
    /// in progress.
    fn may_leave_order(&self) -> bool {
        !self.execution.is_within_a_batch() && !self.execution.early.is_seen()
    }

    /// Handles a peer's offer of a pinned cut.
    fn pinned(&mut self, from: ReplicaId, instance: Instance, time_ms: u64, jump: Option<Box<Jump>>) {
        let base = self.executed();
        let is_of_use = match &self.handoffs.receiving {
            Receiving::Asking { peer, .. } => {
                // A key deleted out of order may have left no tombstone, so an earlier cut would resurrect it.
                let is_late = instance > base && instance >= self.execution.last_early();
                *peer == Some(from) && is_late && !self.execution.is_within_a_batch()
            }
            Receiving::Open(open) => open.donor.is_none() && instance >= open.floor,
            Receiving::Nothing => false,
        };
        if !is_of_use {
            return self.hand(from, Channel::Control, Handoff::Done { instance });
        }
        let why = match &self.handoffs.receiving {
            Receiving::Asking { why, .. } => *why,
            Receiving::Open(open) if open.has_gap(self.now) => Why::Gap,
            _ => Why::Behind,
        };
        if let Some(jump) = jump.filter(|jump| jump.instance == instance && why != Why::Behind) {
            self.handoffs.jump = Some((from, *jump));
            self.handoffs.checked_log_end = self.handoffs.told_log_ends.get(&from).copied().unwrap_or_default();
            self.is_stirred = true;
            return;
        }
        if why == Why::Gap {
            // Without a jump, the headers up to the cut would never arrive.
            return self.decline(from, instance, "its headers are trimmed, and no quorum of peers is up to date");
        }
        if self.lacks_start() {
            return self.decline(
                from,
                instance,
                "the membership has changed, and no quorum of other replicas is up to date",
            );
        }
        if self.handoffs.is_asking() && !self.may_leave_order() {
            return self.decline(from, instance, "a multi-key read is in progress");
        }
        let open = self.next_open(from, base, instance);
        tracing::info!(donor = %from, %instance, base = %open.base, "hand-off started");
        self.open_handoff(open);
        // Take the time from the cut: reads do not wait for the headers that would supply it.
        self.execution.early.time_ms = self.execution.early.time_ms.max(time_ms);
        // The effects of those payloads arrive as versions.
        self.protocol.skip_payloads(instance);
        self.meet_held();
        self.propose_all();
    }

    /// Creates the hand-off for a donor's cut, continuing from an incomplete earlier one if there is one.
    fn next_open(&mut self, donor: ReplicaId, executed: Instance, instance: Instance) -> Open {
        let (now, segments) = (self.now, self.engine.segment_count());
        let Some(before) = self.handoffs.open() else {
            return Open::new(Some(donor), executed, instance, segments, now);
        };
        let mut open = Open::new(Some(donor), before.base, instance, segments, now);
        open.go_on_from(before);
        open
    }

    /// Activates a hand-off.
    fn open_handoff(&mut self, open: Open) {
        if let Some(donor) = open.donor {
            let before = self.handoffs.report.filter(|report| !report.is_done);
            self.handoffs.report = Some(HandoffReport {
                donor,
                instance: open.floor,
                segments: (0, open.segments.len() as u64),
                keys: 0,
                pulled_keys: before.map_or(0, |report| report.pulled_keys),
                versions: before.map_or(0, |report| report.versions),
                bytes: before.map_or(0, |report| report.bytes),
                helped_bytes: before.map_or(0, |report| report.helped_bytes),
                is_done: false,
            });
        }
        self.engine.set_adopting(true);
        self.handoffs.fallback = None;
        self.handoffs.handed_over = open.floor;
        self.execution.set_floor(Some(open.floor));
        self.handoffs.receiving = Receiving::Open(Box::new(open));
        self.ask_for_help();
        self.is_stirred = true;
    }

    /// Returns the progress of the current or last hand-off to this replica.
    pub fn handoff(&self) -> Option<HandoffReport> {
        self.handoffs.report
    }
}
