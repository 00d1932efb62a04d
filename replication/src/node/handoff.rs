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
//! The instance of the cut is the split point (`snapshot_index`): effects up to it arrive as versions, and commands
//! after it are executed. A key is *handed over* once its version at the cut, or a newer one, is present locally.
//! Versions carry their revisions and never replace a newer version, so the results of out-of-order execution are
//! preserved. Until the hand-off completes, the state corresponds to no single instance: the replica executes nothing
//! in order, takes no cut and does not act as a donor (R3).
//!
//! Other up-to-date replicas serve segments as secondary donors ([`secondary_donors`]).
//!
//! If the donor fails, the replica asks another one for a later cut. For segments that were already complete, only the
//! writes since the earlier cut are transferred. None of this progress is durable: a replica that stops during a
//! hand-off restarts from its checkpoint.

mod active;
mod behind;
mod chunk_reader;
mod donor;
mod donor_selection;
mod fast_forward;
mod finish;
mod keys;
pub mod message;
mod new_commands;
mod options;
mod receiver;
mod secondary_donors;

use super::message::PeerMessage;
use super::{Channel, Node};
use crate::paxos::{ReplicaId, Request};
use active::ActiveHandoff;
use behind::HeldBatches;
pub(crate) use chunk_reader::ChunkReader;
use donor::{CutRequest, Donor};
pub use donor_selection::Fallback;
use donor_selection::Trigger;
pub use fast_forward::FastForward;
use fast_forward::HeldSessions;
use message::Handoff;
pub use options::HandoffOptions;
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
const TIMEOUT: u64 = 200;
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
    /// A lower bound on the local log end that the donor of the pending fast-forward has checked.
    checked_log_end: Instance,
    /// Donor requests made instead of a checkpoint request since the last fast-forward.
    gaps: u32,
    /// Backlog, in batches, that justifies another hand-off. What remains after a hand-off is normally executed
    /// quickly.
    worth: usize,
    /// The pending fast-forward: a donor and the cut that it has pinned.
    fast_forward: Option<(ReplicaId, FastForward)>,
    held: HeldSessions,
    pub(super) batches: HeldBatches,
    /// The instance of the last fast-forward. Until a checkpoint covers it, its state may exist only in memory.
    fast_forwarded: Instance,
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
    Asking { peer: Option<ReplicaId>, since: u64, why: Trigger },
    /// A hand-off is active.
    ActiveHandoff(Box<ActiveHandoff>),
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
    fn open(&mut self) -> Option<&mut ActiveHandoff> {
        match &mut self.receiving {
            Receiving::ActiveHandoff(open) => Some(open),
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
        matches!(self.receiving, Receiving::Asking { why: Trigger::Start, .. })
    }

    /// Returns whether a donor has pinned a cut to which the Paxos log is about to fast-forward.
    pub(super) fn is_about_to_fast_forward(&self) -> bool {
        self.fast_forward.is_some()
    }

    /// Returns the last instance that was executed locally when the active hand-off began.
    pub(super) fn base(&self) -> Option<Instance> {
        if let Receiving::ActiveHandoff(open) = &self.receiving { Some(open.base) } else { None }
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
        (self.handed_over, self.cut_due) = (self.fast_forwarded, None);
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
            Receiving::ActiveHandoff(open) => open.donor.or(self.last_asked) == Some(peer),
        }
    }

    pub(super) fn is_open(&self) -> bool {
        matches!(self.receiving, Receiving::ActiveHandoff(_))
    }

    /// Returns whether a hand-off is active and currently has a donor.
    pub(super) fn has_donor(&self) -> bool {
        matches!(&self.receiving, Receiving::ActiveHandoff(open) if open.donor.is_some())
    }

    fn of(&mut self, donor: ReplicaId, instance: Instance) -> Option<&mut ActiveHandoff> {
        self.open().filter(|open| open.donor == Some(donor) && open.snapshot_index == instance)
    }
}

impl Node {
    fn hand(&mut self, peer: ReplicaId, channel: Channel, handoff: Handoff) {
        self.send(peer, channel, &PeerMessage::Handoff(handoff));
    }

    pub(super) fn tick_handoffs(&mut self) {
        let now = self.now;
        self.handoffs.donor.tick(now);
        self.cut_after_handoff();
        self.release_for_disk_space();
        let takes_none = !self.accepts_chunks();
        match &mut self.handoffs.receiving {
            Receiving::Nothing => self.seek_donor_if_behind(),
            Receiving::Asking { peer, since, .. } => {
                if now.saturating_sub(*since) >= ANSWER_TICKS {
                    let fallback = if peer.is_some() { Fallback::Silence } else { Fallback::Refused };
                    self.ask_next_donor(fallback);
                }
            }
            Receiving::ActiveHandoff(open) => {
                open.forget_late(now);
                open.spent = open.spent.saturating_sub(open.time_for_chunks(now, self.options.handoff.taking));
                if takes_none {
                    open.heard = now;
                }
                if let Some(donor) = open.donor.filter(|_| now.saturating_sub(open.heard) >= TIMEOUT) {
                    tracing::warn!(%donor, "hand-off donor timed out; trying another replica");
                    open.donor = None;
                }
                // Send keep-alives during a long transfer or while the disk is full, so that donors keep their cuts
                // pinned.
                let waits = now.is_multiple_of(RETRY_TICKS) && (takes_none || !open.on_the_way.is_empty());
                let all_donors = if waits { open.all_donors() } else { Vec::new() };
                let is_due = self.handoffs.asked.is_none_or(|asked| now.saturating_sub(asked) >= RETRY_TICKS);
                // A donor that released its cut for disk space should not pin a new one while nothing can be fetched.
                if open.donor.is_none()
                    && is_due
                    && !takes_none
                    && let Some(peer) = self.next_donor()
                {
                    self.ask_donor(peer, Trigger::Behind);
                }
                for (source_donor, instance) in all_donors {
                    self.hand(source_donor, Channel::Control, Handoff::PullKeys { instance, hashes: Vec::new() });
                }
            }
        }
    }

    /// Returns whether to request segment chunks: the disk has space, and no checkpoint that is needed anyway will
    /// replace them.
    fn accepts_chunks(&self) -> bool {
        let Receiving::ActiveHandoff(open) = &self.handoffs.receiving else { return false };
        let is_in_vain = self.transfers.bring(open.snapshot_index) && !self.has_headers_up_to(open.snapshot_index);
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
                self.continue_without_donor(Fallback::Silence);
            }
            Receiving::ActiveHandoff(open) if open.donor == Some(peer) => {
                tracing::warn!(donor = %peer, "hand-off donor disconnected; trying another replica");
                open.donor = None;
                self.handoffs.asked = None;
            }
            Receiving::ActiveHandoff(open) => open.lose_secondary(peer),
            _ => {}
        }
    }

    pub(super) fn handoff_arrived(&mut self, from: ReplicaId, handoff: Handoff) -> Result<(), Fault> {
        match handoff {
            Handoff::Ask { executed, at_least, log_end } => {
                let cut_request = CutRequest { executed, at_least, log_end, since: self.now, is_help: false };
                self.handoffs.donor.asked(from, cut_request);
            }
            Handoff::AskHelp { snapshot_index } => {
                let (at_least, log_end) = (snapshot_index, Instance::ZERO);
                let cut_request =
                    CutRequest { executed: snapshot_index, at_least, log_end, since: self.now, is_help: true };
                self.handoffs.donor.asked(from, cut_request);
            }
            Handoff::Helps { snapshot_index, instance } => self.has_secondary_donors(from, snapshot_index, instance),
            Handoff::PullKeys { instance, hashes } => self.serve_keys(from, instance, hashes)?,
            Handoff::PullRange { segment, .. } if usize::from(segment) >= self.engine.segment_count() => {}
            Handoff::PullRange { instance, base, segment, from: digest } => {
                if let Some(answer) = self.handoffs.donor.pulled(from, instance, base, segment, digest, self.now) {
                    self.hand(from, Channel::Control, answer);
                }
            }
            Handoff::Done { instance } => self.handoffs.donor.done(from, instance),
            Handoff::Pinned { instance, time_ms, fast_forward } => self.pinned(from, instance, time_ms, fast_forward),
            Handoff::Refused => match self.handoffs.receiving {
                Receiving::Asking { peer, .. } if peer == Some(from) => self.ask_next_donor(Fallback::Refused),
                Receiving::ActiveHandoff(ref mut open) if open.donor == Some(from) => {
                    tracing::warn!(donor = %from, "hand-off donor cannot continue; trying another replica");
                    open.donor = None;
                    self.handoffs.asked = None;
                }
                Receiving::ActiveHandoff(ref open)
                    if open.is_stranded(self.now) && self.can_restart_without_donor() =>
                {
                    return Err(Fault::StartAgain(format!(
                        "no replica can complete the hand-off at instance {}: recovering from the local checkpoint \
                         by replay instead",
                        open.snapshot_index
                    )));
                }
                Receiving::ActiveHandoff(ref mut open) if open.secondaries.contains_key(&from) => {
                    open.lose_secondary(from)
                }
                // No donor completes a hand-off across a membership change, so fall back to a full checkpoint.
                Receiving::ActiveHandoff(ref open) if open.donor.is_none() && self.now >= open.heard + LOST_TICKS => {
                    let at_least = open.snapshot_index.next();
                    self.send(from, Channel::Control, &PeerMessage::Ask(Request::Checkpoint { at_least }));
                }
                _ => {}
            },
            Handoff::Little => match self.handoffs.receiving {
                Receiving::Asking { peer, .. } if peer == Some(from) => self.continue_without_donor(Fallback::Little),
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

    /// Returns whether a restart could recover without a donor. After a fast-forward it cannot: the entries up to the
    /// cut are in neither the checkpoint nor the WAL.
    fn can_restart_without_donor(&self) -> bool {
        self.handoffs.fast_forwarded <= self.engine.last_checkpoint() && !self.transfers.is_receiving()
    }

    /// Returns whether the state may stop reflecting a log prefix: no batch is half executed and no multi-key read is
    /// in progress.
    fn may_leave_order(&self) -> bool {
        !self.execution.is_within_a_batch() && !self.execution.out_of_order.is_seen()
    }

    /// Handles a peer's offer of a pinned cut.
    fn pinned(&mut self, from: ReplicaId, instance: Instance, time_ms: u64, fast_forward: Option<Box<FastForward>>) {
        let base = self.executed();
        let is_of_use = match &self.handoffs.receiving {
            Receiving::Asking { peer, .. } => {
                // A key deleted out of order may have left no tombstone, so an earlier cut would resurrect it.
                let is_late = instance > base && instance >= self.execution.last_out_of_order();
                *peer == Some(from) && is_late && !self.execution.is_within_a_batch()
            }
            Receiving::ActiveHandoff(open) => open.donor.is_none() && instance >= open.snapshot_index,
            Receiving::Nothing => false,
        };
        if !is_of_use {
            return self.hand(from, Channel::Control, Handoff::Done { instance });
        }
        let why = match &self.handoffs.receiving {
            Receiving::Asking { why, .. } => *why,
            Receiving::ActiveHandoff(open) if open.has_gap(self.now) => Trigger::Gap,
            _ => Trigger::Behind,
        };
        if let Some(fast_forward) =
            fast_forward.filter(|fast_forward| fast_forward.instance == instance && why != Trigger::Behind)
        {
            self.handoffs.fast_forward = Some((from, *fast_forward));
            self.handoffs.checked_log_end = self.handoffs.told_log_ends.get(&from).copied().unwrap_or_default();
            self.needs_poll = true;
            return;
        }
        if why == Trigger::Gap {
            // Without a fast-forward, the headers up to the cut would never arrive.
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
        self.execution.out_of_order.time_ms = self.execution.out_of_order.time_ms.max(time_ms);
        // The effects of those payloads arrive as versions.
        self.protocol.skip_payloads(instance);
        self.meet_held();
        self.propose_all();
    }

    /// Creates the hand-off for a donor's cut, continuing from an incomplete earlier one if there is one.
    fn next_open(&mut self, donor: ReplicaId, executed: Instance, instance: Instance) -> ActiveHandoff {
        let (now, segments) = (self.now, self.engine.segment_count());
        let Some(before) = self.handoffs.open() else {
            return ActiveHandoff::new(Some(donor), executed, instance, segments, now);
        };
        let mut open = ActiveHandoff::new(Some(donor), before.base, instance, segments, now);
        open.resume_from(before);
        open
    }

    /// Activates a hand-off.
    fn open_handoff(&mut self, open: ActiveHandoff) {
        if let Some(donor) = open.donor {
            let before = self.handoffs.report.filter(|report| !report.is_done);
            self.handoffs.report = Some(HandoffReport {
                donor,
                instance: open.snapshot_index,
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
        self.handoffs.handed_over = open.snapshot_index;
        self.execution.set_snapshot_index(Some(open.snapshot_index));
        self.handoffs.receiving = Receiving::ActiveHandoff(Box::new(open));
        self.request_secondary_donors();
        self.needs_poll = true;
    }

    /// Returns the progress of the current or last hand-off to this replica.
    pub fn handoff(&self) -> Option<HandoffReport> {
        self.handoffs.report
    }
}
