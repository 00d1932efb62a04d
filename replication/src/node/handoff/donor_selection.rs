//! Donor selection, and the fallback to replay if no peer acts as donor.
//!
//! ```text
//! startup: ask the first peer to connect -> it refuses or times out -> ask the next -> ... -> replay the missed log
//!                                           all connected peers asked, others not connected yet: ask the next to
//!                                           connect
//! ```

use super::super::{Channel, Node};
use super::message::Handoff;
use super::{ANSWER_TICKS, MAX_GAPS, Receiving};
use crate::paxos::ReplicaId;
use skink_engine::position::Instance;
use std::fmt;

/// The trigger of a donor request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Trigger {
    /// The replica has just started, and its sessions are still hidden from Paxos.
    Start,
    /// The peers' logs do not reach back far enough, or the local disk is empty.
    Gap,
    /// The replica has a large backlog to execute.
    Behind,
}

/// Why a replica replays the missed commands instead of receiving a hand-off.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fallback {
    /// So little was missed that replay is just as fast.
    Little,
    /// No connected peer has a complete, up-to-date state.
    Refused,
    /// The peer that was asked timed out or disconnected.
    Silence,
    /// The offered cut is incompatible with the local state.
    Health,
}

impl fmt::Display for Fallback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Fallback::Little => "too few batches were missed",
            Fallback::Refused => "no other replica is up to date",
            Fallback::Silence => "no other replica responded",
            Fallback::Health => "the donor's state is not usable",
        })
    }
}

impl Node {
    /// Returns whether this replica should look for a donor.
    pub(super) fn wants_donor(&self) -> bool {
        (self.options.recovery.uses_handoff() || self.is_new()) && self.can_take_donor()
    }

    /// Returns whether segments may be fetched from a donor as needed instead of as a full checkpoint (on-demand state
    /// recovery, paper section V.B).
    fn can_take_donor(&self) -> bool {
        !self.lacks_start() && self.can_fast_forward()
    }

    /// Like `can_take_donor`, for a hand-off with a fast-forward, which does not need the log from before the current
    /// configuration.
    pub(super) fn can_fast_forward(&self) -> bool {
        !self.options.recovery.installs_first()
            && matches!(self.handoffs.receiving, Receiving::Nothing)
            && !self.protocol.is_silent()
            && !self.transfers.is_receiving()
            && !self.needs_backup()
            && !self.execution.is_within_a_batch()
            // Compaction pauses during a hand-off, and it may be the only way to free space.
            && !self.execution.is_full()
    }

    /// Returns whether a donor request will follow because the leader's log does not reach back to the local one.
    pub(in crate::node) fn will_need_donor(&self, leader: ReplicaId) -> bool {
        let beyond = self.statuses.of(leader).checkpoint.get().saturating_sub(self.protocol.accepted().get());
        beyond > self.options.order.kept_entries as u64 && self.handoffs.gaps < MAX_GAPS && self.can_take_donor()
    }

    /// Returns whether the first donor request since startup is still to come.
    pub(in crate::node) fn seeks_first_donor(&self) -> bool {
        self.handoffs.asked.is_none() && self.wants_donor()
    }

    /// Asks a newly connected peer to act as donor, if this replica has just started.
    pub(super) fn seek_donor_at(&mut self, peer: ReplicaId) {
        let has_just_started = self.execution.batches == 0 && self.execution.out_of_order.commands == 0;
        let lacks_donor = self.handoffs.open().is_some_and(|open| open.donor.is_none());
        let is_next = matches!(self.handoffs.receiving, Receiving::Asking { peer: None, .. });
        let is_first = has_just_started && self.handoffs.asked.is_none() && (lacks_donor || self.wants_donor());
        if is_next || is_first {
            // No batch from this replica's clients can be in any log yet.
            self.ask_donor(peer, Trigger::Start);
        }
    }

    /// Tries to request a hand-off instead of a full checkpoint. Returns `false` if the checkpoint must be requested.
    pub(in crate::node) fn asks_donor_instead(&mut self, peer: ReplicaId) -> bool {
        if self.handoffs.is_open() {
            return self.asks_for_later_cut(peer);
        }
        let waits = self.handoffs.is_asking();
        if waits || !self.can_take_donor() || self.handoffs.gaps >= MAX_GAPS {
            return waits;
        }
        self.handoffs.gaps += 1;
        self.ask_donor(peer, Trigger::Gap);
        true
    }

    /// Like `asks_donor_instead`, when a new log gap opens during a hand-off: requests a cut after the gap.
    fn asks_for_later_cut(&mut self, peer: ReplicaId) -> bool {
        let (now, gaps, is_fast_forwarding) = (self.now, self.handoffs.gaps, self.handoffs.fast_forward.is_some());
        let Some(open) = self.handoffs.open() else { return false };
        if is_fast_forwarding || open.gap.is_some_and(|asked| now.saturating_sub(asked) < ANSWER_TICKS) {
            return true;
        }
        if gaps >= MAX_GAPS {
            return false;
        }
        (open.gap, open.donor) = (Some(now), None);
        self.handoffs.gaps += 1;
        // Rotate through the peers.
        let next = self.next_donor().unwrap_or(peer);
        self.ask_donor(next, Trigger::Gap);
        true
    }

    pub(super) fn ask_donor(&mut self, peer: ReplicaId, why: Trigger) {
        self.handoffs.asked = Some(self.now);
        self.handoffs.last_asked = Some(peer);
        let (executed, at_least) = match &self.handoffs.receiving {
            Receiving::ActiveHandoff(open) if why == Trigger::Gap => {
                (open.base, open.snapshot_index.max(self.execution.dependency_log.last_out_of_order()))
            }
            Receiving::ActiveHandoff(open) => (open.base, open.snapshot_index),
            _ if self.lacks_start() => (self.executed(), self.configuration().start()),
            _ if !self.is_in_order() => (self.executed(), self.execution.last_out_of_order()),
            _ => (self.executed(), Instance::ZERO),
        };
        if !self.handoffs.is_open() {
            if !self.handoffs.is_asking() {
                self.handoffs.began = self.now;
                self.handoffs.tried.clear();
            }
            self.handoffs.tried.insert(peer);
            self.handoffs.receiving = Receiving::Asking { peer: Some(peer), since: self.now, why };
        }
        let log_end = self.protocol.accepted();
        self.handoffs.told_log_ends.entry(peer).and_modify(|told| *told = log_end.min(*told)).or_insert(log_end);
        self.hand(peer, Channel::Control, Handoff::Ask { executed, at_least, log_end });
    }

    /// Returns the next peer in round-robin order after the one asked last.
    pub(super) fn next_donor(&self) -> Option<ReplicaId> {
        let last = self.handoffs.last_asked;
        self.sessions.keys().find(|peer| Some(**peer) > last).or_else(|| self.sessions.keys().next()).copied()
    }

    /// Moves on after a failed donor request. Each peer is asked once; at startup that includes peers that have not
    /// connected yet. If the trigger was only a large backlog, replay continues instead.
    pub(super) fn ask_next_donor(&mut self, fallback: Fallback) {
        let Receiving::Asking { why, .. } = self.handoffs.receiving else { return };
        self.abandon_fast_forward();
        let is_patient = self.now.saturating_sub(self.handoffs.began) < ANSWER_TICKS;
        let others = self.configuration().members().iter().filter(|member| **member != self.own).count();
        let next = self.sessions.keys().find(|peer| !self.handoffs.tried.contains(peer)).copied();
        match next.filter(|_| why != Trigger::Behind) {
            Some(next) => self.ask_donor(next, why),
            _ if why == Trigger::Start && is_patient && self.sessions.len() < others => {
                self.handoffs.receiving = Receiving::Asking { peer: None, since: self.handoffs.began, why };
            }
            _ => self.continue_without_donor(fallback),
        }
    }

    /// Falls back to replay, and releases the sessions and proposals that were held back.
    pub(super) fn continue_without_donor(&mut self, fallback: Fallback) {
        if fallback != Fallback::Little && self.handoffs.fallback != Some(fallback) {
            tracing::info!(why = %fallback, "no hand-off donor available; replaying the missed commands");
        }
        self.handoffs.fallback = Some(fallback);
        self.handoffs.receiving = Receiving::Nothing;
        self.abandon_fast_forward();
        self.meet_held();
        self.propose_all();
        self.needs_poll = true;
    }

    /// Releases the cut of a pending fast-forward.
    fn abandon_fast_forward(&mut self) {
        if let Some((donor, fast_forward)) = self.handoffs.fast_forward.take() {
            self.hand(donor, Channel::Control, Handoff::Done { instance: fast_forward.instance });
        }
    }

    /// Returns why the last donor request did not lead to a hand-off.
    pub fn fallback(&self) -> Option<Fallback> {
        self.handoffs.fallback
    }

    /// Clears the fallback reason once recovery is complete.
    pub(crate) fn forget_fallback(&mut self) {
        self.handoffs.fallback = None;
    }
}
