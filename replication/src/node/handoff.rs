//! Hand-off: a replica that comes back gets what has changed from another one, and executes none of what it missed.
//!
//! ```text
//! comes back, has executed up to C: asks --> donor pins a cut at F, which it has executed
//!   somebody waits for a key ------ PullKeys --> its version at F   --> what is after F on that key is executed, answered
//!   all segments, some at a time -- PullRange -> what changed in C..F
//!   all of them are here: the state is that at F, and execution goes on behind it
//! ```
//!
//! The instance of the cut is the split point (`floor`): what is up to it comes with versions, what is behind it is
//! executed. A key that is here as of the cut, or newer, is handed over. Versions come with their revisions, and one never
//! takes the place of a newer one: what was executed ahead on a key stays. Until all is handed over the state is that of no
//! instance: nothing is executed in order, there is no cut, and nothing is given to others (R3).
//!
//! Others that are whole help the donor with segments ([`helpers`]).
//!
//! Where the donor goes, another one is asked for a later cut: of segments that are here as a whole, only what was written since then
//! comes. Nothing of this is durable: a replica that stops meanwhile goes on from its checkpoint.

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

/// Ticks in which a donor must answer before it goes on without one.
const ANSWER_TICKS: u64 = 20;
/// Ticks between two times that a replica that is behind asks for a donor.
const ASK_AGAIN_TICKS: u64 = 20;
/// Ticks after which something that did not come is asked for again.
const RETRY_TICKS: u64 = 50;
/// Ticks without a donor after which one that refuses is asked for its whole checkpoint.
const LOST_TICKS: u64 = 200;
/// Ticks without a donor after which one that refuses is believed to be in need of one itself.
const STRANDED_TICKS: u64 = 400;
/// Ticks without anything from a donor after which another one is asked.
const PATIENCE: u64 = 200;
/// How often a donor is asked for in place of a whole checkpoint before that one comes.
const MAX_GAPS: u32 = 2;
/// Keys whose memory is asked for at once, before they are written.
const FORESEEN: usize = 16;
/// Bytes of versions at which the answers to one question for keys end: who has got as many asks for the rest.
const MAX_ANSWERS: usize = 1 << 20;
/// Past the last digest.
const END: u64 = 1 << 32;

/// What is handed over, at both ends.
#[derive(Default)]
pub(super) struct Handoffs {
    receiving: Receiving,
    pub(super) donor: Donor,
    /// Tick of the last question for a donor.
    asked: Option<u64>,
    /// Tick of the first question of those that go on.
    began: u64,
    /// Who was asked since then.
    tried: BTreeSet<ReplicaId>,
    /// Why nobody hands over a state.
    fallback: Option<Fallback>,
    /// Who was asked last.
    last_asked: Option<ReplicaId>,
    /// Of each peer, the shortest own log that it was told of in its session: an answer does not say to which question it belongs.
    told_log_ends: BTreeMap<ReplicaId, Instance>,
    /// How far the donor of the jump that is about to be made has looked at the own log, at least.
    checked_log_end: Instance,
    /// How often one was asked for in place of a checkpoint, since the last jump.
    gaps: u32,
    /// Batches that wait for execution from which on another one is worth it: what is left after one is soon executed.
    worth: usize,
    /// A cut that a donor holds, and to which this replica is about to jump.
    jump: Option<(ReplicaId, Jump)>,
    held: HeldSessions,
    pub(super) batches: HeldBatches,
    /// The last jump that was made: unless a checkpoint has it, its state may be in memory alone.
    jumped: Instance,
    /// The last cut that was handed over, or is being.
    handed_over: Instance,
    /// Everything that this replica proposed on a disk that it lost is before something that is delivered here.
    has_own_barrier: bool,
    /// Tick at which what was handed over is to be made durable.
    cut_due: Option<u64>,
    /// The last one that was taken part in.
    report: Option<HandoffReport>,
}

/// What this replica gets.
#[derive(Default)]
enum Receiving {
    /// Nothing.
    #[default]
    Nothing,
    /// A donor is asked for: this one, or whoever comes next, as those who are there have refused.
    Asking { peer: Option<ReplicaId>, since: u64, why: Why },
    /// A donor has a cut.
    Open(Box<Open>),
}

/// How far a hand-off is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HandoffReport {
    /// The last donor.
    pub donor: ReplicaId,
    /// The last instance of its cut.
    pub instance: Instance,
    /// Segments that are here, and all of them.
    pub segments: (u64, u64),
    /// Keys in the parts of segments that are here, changed or not.
    pub keys: u64,
    /// Keys that came since somebody waited for them.
    pub pulled_keys: u64,
    /// Versions that came.
    pub versions: u64,
    /// Their bytes.
    pub bytes: u64,
    /// Bytes of those that came from others than the donor.
    pub helped_bytes: u64,
    /// It is over.
    pub is_done: bool,
}

impl Handoffs {
    /// The cut that is being handed over to this replica.
    fn open(&mut self) -> Option<&mut Open> {
        match &mut self.receiving {
            Receiving::Open(open) => Some(open),
            _ => None,
        }
    }

    /// Whether nothing may be proposed or executed before a donor has answered: it must come behind the cut.
    pub(super) fn is_asking(&self) -> bool {
        matches!(self.receiving, Receiving::Asking { .. })
    }

    /// The same, and the order knows no session yet.
    pub(super) fn is_asking_first(&self) -> bool {
        matches!(self.receiving, Receiving::Asking { why: Why::Start, .. })
    }

    /// Whether a donor has a cut behind which the order is to go on.
    pub(super) fn is_about_to_jump(&self) -> bool {
        self.jump.is_some()
    }

    /// What was executed here when the hand-off began that is open.
    pub(super) fn base(&self) -> Option<Instance> {
        if let Receiving::Open(open) = &self.receiving { Some(open.base) } else { None }
    }

    /// What a checkpoint must have before all that is decided is durable here: what was handed over is in neither the log nor
    /// the checkpoint before.
    pub(super) fn handed_over(&self) -> Instance {
        self.handed_over
    }

    /// Whether it is time to make durable what was handed over, if the last cut doesn't have it; once.
    pub(super) fn is_cut_due(&mut self, now: u64, last: Instance) -> bool {
        self.cut_due.take_if(|due| now >= *due).is_some() && last < self.report.map_or(Instance::ZERO, |it| it.instance)
    }

    /// What was handed over could not be made durable: it is tried again.
    pub(super) fn save_later(&mut self, due: u64) {
        self.cut_due.get_or_insert(due);
    }

    /// Another state took the place of this one, all of which is durable.
    fn saved_all(&mut self) {
        (self.handed_over, self.cut_due) = (self.jumped, None);
    }

    /// Somebody needs a checkpoint of what was handed over.
    pub(super) fn save_now(&mut self, now: u64) {
        self.cut_due = self.cut_due.map(|due| due.min(now));
    }

    #[cfg(test)]
    pub(super) fn held_sessions(&self) -> usize {
        self.held.len()
    }

    /// Whether a replica is the donor, or was asked to be it and may be about to answer.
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

    /// Whether one is open, and goes on.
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
                    tracing::warn!(%donor, "the replica that hands over its state says nothing more: another one is asked");
                    open.donor = None;
                }
                // Something long is on its way, or there is no room for anything: nobody must think that nothing is needed any more.
                let waits = now.is_multiple_of(RETRY_TICKS) && (takes_none || !open.on_the_way.is_empty());
                let givers = if waits { open.givers() } else { Vec::new() };
                let is_due = self.handoffs.asked.is_none_or(|asked| now.saturating_sub(asked) >= RETRY_TICKS);
                // A donor that has let go of its cut for room is not to keep a new one of which nothing is taken.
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

    /// Whether parts of segments are asked for: there is room for them, and it is not that of a checkpoint which has to come anyway.
    fn takes_parts(&self) -> bool {
        let Receiving::Open(open) = &self.handoffs.receiving else { return false };
        let is_in_vain = self.transfers.bring(open.floor) && !self.has_headers_up_to(open.floor);
        !self.execution.is_full() && !is_in_vain
    }

    /// Something long is on its way from a peer. If it gives a state, that may be a part of it, or in front of one: nothing is asked for again.
    pub fn hears(&mut self, peer: ReplicaId) {
        let now = self.now;
        self.transfers.hears(peer, now);
        if let Some(open) = self.handoffs.open() {
            open.hears(peer, now);
        }
    }

    /// A peer is gone.
    pub(super) fn handoff_session_ended(&mut self, peer: ReplicaId) {
        self.handoffs.donor.let_go(peer);
        self.handoffs.told_log_ends.remove(&peer);
        match &mut self.handoffs.receiving {
            Receiving::Asking { peer: asked, .. } if *asked == Some(peer) => {
                self.handoffs.asked = None;
                self.go_on_without_donor(Fallback::Silence);
            }
            Receiving::Open(open) if open.donor == Some(peer) => {
                tracing::warn!(donor = %peer, "the replica that hands over its state is gone: another one is asked");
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
                    tracing::warn!(donor = %from, "the replica that hands over its state can't go on: another one is asked");
                    open.donor = None;
                    self.handoffs.asked = None;
                }
                Receiving::Open(ref open) if open.is_stranded(self.now) && self.can_begin_again() => {
                    return Err(Fault::StartAgain(format!(
                        "no replica hands over the rest of the state at instance {}: what is missing is executed, from this \
                         replica's own checkpoint on",
                        open.floor
                    )));
                }
                Receiving::Open(ref mut open) if open.helpers.contains_key(&from) => open.lose_helper(from),
                // On the other side of a change of members nobody hands over the rest. A checkpoint has all.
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

    /// Whether it came with an empty disk, and has not had the state yet.
    fn is_new(&self) -> bool {
        self.batches.incarnation().is_none()
    }

    /// Whether a start would find all that is needed to go on without a donor: after a jump, what is up to the cut is in
    /// neither the checkpoint nor the log.
    fn can_begin_again(&self) -> bool {
        self.handoffs.jumped <= self.engine.last_checkpoint() && !self.transfers.is_receiving()
    }

    /// Whether the state may cease to be that of an instance: no batch is half executed, and no read of several keys counts on it.
    fn may_leave_order(&self) -> bool {
        !self.execution.is_within_a_batch() && !self.execution.early.is_seen()
    }

    /// A peer has a cut for this replica.
    fn pinned(&mut self, from: ReplicaId, instance: Instance, time_ms: u64, jump: Option<Box<Jump>>) {
        let base = self.executed();
        let is_of_use = match &self.handoffs.receiving {
            Receiving::Asking { peer, .. } => {
                // A key that was removed ahead of order may have left no trace, and an earlier cut would bring it back.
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
            // The headers up to the cut would never come.
            return self.decline(from, instance, "its headers are gone, and too few others have all that is decided");
        }
        if self.lacks_start() {
            return self.decline(
                from,
                instance,
                "the members have changed, and too few others have all that is decided",
            );
        }
        if self.handoffs.is_asking() && !self.may_leave_order() {
            return self.decline(from, instance, "a read of several keys is under way");
        }
        let open = self.next_open(from, base, instance);
        tracing::info!(donor = %from, %instance, base = %open.base, "another replica hands over its state");
        self.open_handoff(open);
        // Reads don't wait for the headers up to the cut, which would say so.
        self.execution.early.time_ms = self.execution.early.time_ms.max(time_ms);
        // What they are for comes with versions.
        self.protocol.skip_payloads(instance);
        self.meet_held();
        self.propose_all();
    }

    /// A cut of a donor, which goes on from an earlier one if that is not all here.
    fn next_open(&mut self, donor: ReplicaId, executed: Instance, instance: Instance) -> Open {
        let (now, segments) = (self.now, self.engine.segment_count());
        let Some(before) = self.handoffs.open() else {
            return Open::new(Some(donor), executed, instance, segments, now);
        };
        let mut open = Open::new(Some(donor), before.base, instance, segments, now);
        open.go_on_from(before);
        open
    }

    /// From now on the state is handed over.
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

    /// How far the last hand-off to this replica is.
    pub fn handoff(&self) -> Option<HandoffReport> {
        self.handoffs.report
    }
}
