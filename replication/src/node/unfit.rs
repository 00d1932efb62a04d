//! When a replica had better leave things to the others: it comes back, its disk is full, or its state is damaged.

use super::Node;
use crate::paxos::{Candidacy, ReplicaId};
use crate::status::Condition;
use skink_engine::error::Fault;
use skink_engine::position::Instance;

/// Ticks for which a disk may be full before others should lead, or have no room either before this one may.
const PATIENCE: u64 = 50;
/// Ticks in which others find a leader among them, if they can.
const ELECTION: u64 = 100;
/// Ticks after which they may try again.
const TRY_AGAIN: u64 = 3000;
/// Ticks by which each replica gives way to the one before it, so that two that are damaged don't both leave.
const TURN: u64 = 200;
/// Ticks for which a corrupt replica stays up, so that its alarm reaches the others.
const ALARM_DELAY: u64 = 15;
/// Ticks in which it hears how far the others are.
const NEWS: u64 = 100;

/// What is wrong here.
#[derive(Default)]
pub(super) struct Unfit {
    /// Since which tick the disk is full.
    full_since: Option<u64>,
    /// The last tick at which it was, and a majority of others had room.
    others_had_room: Option<u64>,
    /// Ticks for which it was full, and nobody else led.
    leaderless: u64,
    /// Whether it has been up to date since the start, or since it stood still.
    has_served: bool,
    /// Up to this tick it can't know whether it is, as it has just gone on after standing still.
    doubtful_until: u64,
    /// Ticks for which it came back, and nobody led.
    leaderless_return: u64,
    /// What was found, and since which tick the others can do without this replica.
    damage: Option<(Fault, u64)>,
    /// The tick before which it does not stop because of that.
    stays_until: u64,
}

impl Node {
    /// Takes note of a disk that is full. Where a majority of others has room, this replica leaves it to them to lead; where it
    /// has not, reads go on here.
    pub(super) fn watch_room(&mut self) {
        self.watch_return();
        if self.log.has_refused_payload() && self.engine.check_room(false).is_ok() {
            self.log.forget_refusal();
        }
        // What waits for room then is what others hand over: they are asked for some of it, to see whether it fits.
        let is_looked = self.handoffs.is_open() && self.execution.is_full() && self.now.is_multiple_of(PATIENCE);
        if is_looked && (self.now.is_multiple_of(TRY_AGAIN) || self.engine.check_room(false).is_ok()) {
            self.execution.note_room(None);
        }
        let Unfit { full_since, others_had_room, .. } = self.unfit;
        if !self.lacks_room() {
            (self.unfit.full_since, self.unfit.others_had_room, self.unfit.leaderless) = (None, None, 0);
            return;
        }
        let since = full_since.unwrap_or(self.now);
        self.unfit.full_since = Some(since);
        let others_have_room = self.are_most_others(&[Condition::Serving, Condition::CatchingUp]);
        // Who has just met the others again does not know yet how they are.
        let is_cut_off = others_had_room.is_some() && self.sessions.is_empty();
        if self.now.saturating_sub(since) >= PATIENCE && (others_have_room || is_cut_off) {
            self.unfit.others_had_room = Some(self.now);
        }
        self.unfit.leaderless = self.count_leaderless(self.unfit.leaderless);
    }

    /// The process goes on after it stood still for long, as one does that was stopped, or whose machine was moved. The others have gone on, and dropped
    /// what it lacks perhaps: if it led, and took the lead back, nobody could do anything before it has got a checkpoint.
    pub fn stood_still(&mut self) {
        (self.unfit.has_served, self.unfit.doubtful_until) = (false, self.now + NEWS);
        self.protocol.set_candidacy(self.candidacy());
    }

    /// A peer says what is decided. Where this replica leads and lacks some of that, it was cut off, and the others have gone on. It hears so before
    /// any ballot of theirs, which it would outbid.
    pub(super) fn note_decided_elsewhere(&mut self, decided: Instance) {
        if self.leads() && decided > self.protocol.accepted() {
            self.unfit.has_served = false;
            self.protocol.set_candidacy(self.candidacy());
        }
    }

    /// Takes note of whether the state is all here.
    fn watch_return(&mut self) {
        self.unfit.has_served |= self.is_up_to_date() && self.now >= self.unfit.doubtful_until;
        self.unfit.leaderless_return = if self.comes_back() || self.needs_checkpoint() {
            self.count_leaderless(self.unfit.leaderless_return)
        } else {
            0
        };
    }

    /// Whether it has yet to get or execute what it has missed.
    pub(super) fn comes_back(&self) -> bool {
        !self.unfit.has_served || self.handoffs.is_open()
    }

    /// Whether a whole checkpoint is on its way, or has no room. As a candidate it would keep all waiting for that, whoever else can lead.
    fn needs_checkpoint(&self) -> bool {
        self.transfers.is_receiving() || self.lacks_room_for_checkpoint()
    }

    /// One tick more in which nobody else leads, or none.
    fn count_leaderless(&self, ticks: u64) -> u64 {
        let is_led = self.leader().is_some_and(|leader| self.is_reached(leader));
        if is_led || self.sessions.is_empty() { 0 } else { ticks + 1 }
    }

    /// What part this replica takes in elections. One that comes back has enough to do (R3): where another one serves, it only
    /// helps that one to a majority, unless nobody leads for long, as the others don't reach each other.
    pub(super) fn candidacy(&self) -> Candidacy {
        if self.leaves_leading_to_others() {
            return Candidacy::Silent;
        }
        // It could order nothing; but it is one of those that a majority is counted of.
        if self.lacks_start() {
            return Candidacy::Abstains;
        }
        let others_may_lead = self.unfit.leaderless_return % TRY_AGAIN < ELECTION;
        // Sessions that ended meanwhile say nothing of who serves now.
        let is_doubtful = self.now < self.unfit.doubtful_until;
        if is_doubtful || others_may_lead && (self.needs_checkpoint() || self.comes_back() && self.does_another_serve())
        {
            Candidacy::Abstains
        } else {
            Candidacy::Stands
        }
    }

    pub(super) fn does_another_serve(&self) -> bool {
        let serves = |member: &ReplicaId| *member != self.own && self.statuses.serves_now(*member);
        self.configuration().members().iter().any(serves)
    }

    /// Whether others should lead: this one's disk is full, and theirs are not. Where they find no leader, as they don't reach each
    /// other, it has to be this one.
    pub(super) fn leaves_leading_to_others(&self) -> bool {
        let Unfit { others_had_room, leaderless, .. } = self.unfit;
        others_had_room.is_some_and(|at| self.now.saturating_sub(at) < PATIENCE) && leaderless % TRY_AGAIN < ELECTION
    }

    /// Somebody has met a damaged record here.
    pub fn met_damage(&mut self, fault: Fault) {
        if !self.is_damaged() {
            self.unfit.damage = Some((fault, self.now));
            self.unfit.stays_until = self.now + ALARM_DELAY;
        }
    }

    /// The first corruption that was found here.
    pub(crate) fn damage(&self) -> Option<&Fault> {
        self.unfit.damage.as_ref().map(|(fault, _)| fault)
    }

    pub(super) fn is_damaged(&self) -> bool {
        self.unfit.damage.is_some()
    }

    /// How many members have a lower number: where several might do the same, they go first.
    pub(super) fn members_before(&self) -> u64 {
        self.configuration().members().iter().filter(|member| **member < self.own).count() as u64
    }

    /// Stops a replica whose state is damaged as soon as the others can do without it.
    pub(super) fn leave_if_damaged(&mut self) -> Result<(), Fault> {
        let before = self.members_before();
        let is_needed = self.is_damaged() && !self.are_most_others(&[Condition::Serving]);
        let Some((_, since)) = &mut self.unfit.damage else { return Ok(()) };
        if is_needed {
            *since = self.now;
        }
        if is_needed || self.now.saturating_sub(*since) < before * TURN || self.now < self.unfit.stays_until {
            return Ok(());
        }
        tracing::error!(
            "the state here is damaged, and the others can go on: start this replica with an empty data directory, and it gets theirs"
        );
        self.unfit.damage.take().map_or(Ok(()), |(fault, _)| Err(fault))
    }

    /// Whether so many others are in one of these conditions that they are a majority.
    fn are_most_others(&self, conditions: &[Condition]) -> bool {
        let configuration = self.protocol.configuration();
        let is_one =
            |member: &&ReplicaId| **member != self.own && conditions.contains(&self.statuses.of(**member).condition);
        configuration.members().iter().filter(is_one).count() >= configuration.majority()
    }

    fn is_reached(&self, other: ReplicaId) -> bool {
        other != self.own && self.statuses.of(other).condition != Condition::Unreachable
    }
}
