//! Who is asked for a state, and what becomes of a replica to which nobody gives one.
//!
//! ```text
//! start: the first session's peer -> refuses, or says nothing -> the next one -> ... -> executes what it missed
//!                                                                nobody is left, and some are not there yet: whoever comes
//! ```

use super::super::{Channel, Node};
use super::message::Handoff;
use super::{ANSWER_TICKS, MAX_GAPS, Receiving};
use crate::paxos::ReplicaId;
use skink_engine::position::Instance;
use std::fmt;

/// Why a donor is asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Why {
    /// It has just started, and the order has not been shown any session yet.
    Start,
    /// The others' logs don't reach back so far, or its disk is empty.
    Gap,
    /// It has much to execute.
    Behind,
}

/// Why what was missed is executed, and not handed over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fallback {
    /// It is so little that it is as soon executed.
    Little,
    /// Nobody who is there has a whole state that is as new as it gets.
    Refused,
    /// Who was asked does not answer, or is gone.
    Silence,
    /// What was offered does not fit what is here.
    Unfit,
}

impl fmt::Display for Fallback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Fallback::Little => "little was missed",
            Fallback::Refused => "no other replica is up to date itself",
            Fallback::Silence => "no other replica answers",
            Fallback::Unfit => "another replica's state does not fit",
        })
    }
}

impl Node {
    /// Whether it is worth it to look for a donor.
    pub(super) fn wants_donor(&self) -> bool {
        (self.options.recovery.hands_over() || self.is_new()) && self.can_take_donor()
    }

    /// Whether segments may come from a donor as they are needed, in place of a whole checkpoint (the paper's section V.B).
    fn can_take_donor(&self) -> bool {
        !self.lacks_start() && self.can_jump()
    }

    /// The same where the order goes on behind the donor's cut, so that what was before these members is not needed.
    pub(super) fn can_jump(&self) -> bool {
        !self.options.recovery.installs_first()
            && matches!(self.handoffs.receiving, Receiving::Nothing)
            && !self.protocol.is_silent()
            && !self.transfers.is_receiving()
            && !self.needs_backup()
            && !self.execution.is_within_a_batch()
            // Nothing is compacted in a hand-off, which may be all that can make room.
            && !self.execution.is_full()
    }

    /// Whether a donor is going to be asked for, as the leader's log does not reach back to this one.
    pub(in crate::node) fn will_need_donor(&self, leader: ReplicaId) -> bool {
        let beyond = self.statuses.of(leader).checkpoint.get().saturating_sub(self.protocol.accepted().get());
        beyond > self.options.order.kept_entries as u64 && self.handoffs.gaps < MAX_GAPS && self.can_take_donor()
    }

    /// Whether nobody was asked yet since the start, and somebody will be.
    pub(in crate::node) fn looks_for_first_donor(&self) -> bool {
        self.handoffs.asked.is_none() && self.wants_donor()
    }

    /// A session is open: at a start, its peer may be a donor.
    pub(super) fn look_for_donor_at(&mut self, peer: ReplicaId) {
        let has_just_started = self.execution.batches == 0 && self.execution.early.commands == 0;
        let lacks_donor = self.handoffs.open().is_some_and(|open| open.donor.is_none());
        let is_next = matches!(self.handoffs.receiving, Receiving::Asking { peer: None, .. });
        let is_first = has_just_started && self.handoffs.asked.is_none() && (lacks_donor || self.wants_donor());
        if is_next || is_first {
            // Its clients' batches can't be in anybody's log yet.
            self.ask_donor(peer, Why::Start);
        }
    }

    /// Asks for a donor where a whole checkpoint would be asked for; whether that was so.
    pub(in crate::node) fn asks_donor_instead(&mut self, peer: ReplicaId) -> bool {
        if self.handoffs.is_open() {
            return self.asks_for_later_cut(peer);
        }
        let waits = self.handoffs.is_asking();
        if waits || !self.can_take_donor() || self.handoffs.gaps >= MAX_GAPS {
            return waits;
        }
        self.handoffs.gaps += 1;
        self.ask_donor(peer, Why::Gap);
        true
    }

    /// The same while a state is handed over, as to a replica that was away again: it goes on with a cut behind the gap.
    fn asks_for_later_cut(&mut self, peer: ReplicaId) -> bool {
        let (now, gaps, is_jumping) = (self.now, self.handoffs.gaps, self.handoffs.jump.is_some());
        let Some(open) = self.handoffs.open() else { return false };
        if is_jumping || open.gap.is_some_and(|asked| now.saturating_sub(asked) < ANSWER_TICKS) {
            return true;
        }
        if gaps >= MAX_GAPS {
            return false;
        }
        (open.gap, open.donor) = (Some(now), None);
        self.handoffs.gaps += 1;
        // Another one each time.
        let next = self.next_donor().unwrap_or(peer);
        self.ask_donor(next, Why::Gap);
        true
    }

    pub(super) fn ask_donor(&mut self, peer: ReplicaId, why: Why) {
        self.handoffs.asked = Some(self.now);
        self.handoffs.last_asked = Some(peer);
        let (executed, at_least) = match &self.handoffs.receiving {
            Receiving::Open(open) if why == Why::Gap => (open.base, open.floor.max(self.execution.plan.last_early())),
            Receiving::Open(open) => (open.base, open.floor),
            _ if self.lacks_start() => (self.executed(), self.configuration().start()),
            _ if !self.is_in_order() => (self.executed(), self.execution.last_early()),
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

    /// Another peer each time: the one behind who was asked last.
    pub(super) fn next_donor(&self) -> Option<ReplicaId> {
        let last = self.handoffs.last_asked;
        self.sessions.keys().find(|peer| Some(**peer) > last).or_else(|| self.sessions.keys().next()).copied()
    }

    /// Who was asked gives nothing: each of the others is asked once, at a start also those who are not there yet. Where only much
    /// is to be executed, that goes on.
    pub(super) fn ask_next_donor(&mut self, fallback: Fallback) {
        let Receiving::Asking { why, .. } = self.handoffs.receiving else { return };
        self.let_go_of_jump();
        let is_patient = self.now.saturating_sub(self.handoffs.began) < ANSWER_TICKS;
        let others = self.configuration().members().iter().filter(|member| **member != self.own).count();
        let next = self.sessions.keys().find(|peer| !self.handoffs.tried.contains(peer)).copied();
        match next.filter(|_| why != Why::Behind) {
            Some(next) => self.ask_donor(next, why),
            _ if why == Why::Start && is_patient && self.sessions.len() < others => {
                self.handoffs.receiving = Receiving::Asking { peer: None, since: self.handoffs.began, why };
            }
            _ => self.go_on_without_donor(fallback),
        }
    }

    /// What was held back goes on.
    pub(super) fn go_on_without_donor(&mut self, fallback: Fallback) {
        if fallback != Fallback::Little && self.handoffs.fallback != Some(fallback) {
            tracing::info!(why = %fallback, "nobody hands over a state: what was missed is executed");
        }
        self.handoffs.fallback = Some(fallback);
        self.handoffs.receiving = Receiving::Nothing;
        self.let_go_of_jump();
        self.meet_held();
        self.propose_all();
        self.is_stirred = true;
    }

    /// A cut that was offered is not needed.
    fn let_go_of_jump(&mut self) {
        if let Some((donor, jump)) = self.handoffs.jump.take() {
            self.hand(donor, Channel::Control, Handoff::Done { instance: jump.instance });
        }
    }

    /// Why nobody handed over a state, the last time that one was asked for.
    pub fn fallback(&self) -> Option<Fallback> {
        self.handoffs.fallback
    }

    /// The recovery that this was of is over.
    pub(crate) fn forget_fallback(&mut self) {
        self.handoffs.fallback = None;
    }
}
