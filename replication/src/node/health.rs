//! Health and leader eligibility: a replica defers to its peers while it is recovering, its disk is full or its state
//! is corrupt.

use super::Node;
use crate::paxos::{Candidacy, ReplicaId};
use crate::status::Condition;
use skink_engine::error::Fault;
use skink_engine::position::Instance;

/// Ticks of a full disk after which a peer should lead, and ticks without space on the peers after which this replica
/// may lead again.
const TIMEOUT: u64 = 50;
/// Ticks that the peers get to elect a leader among themselves.
const ELECTION: u64 = 100;
/// Ticks after which the peers get another chance to do so.
const TRY_AGAIN: u64 = 3000;
/// Ticks by which corrupt replicas stagger their shutdown, in id order, so that two do not stop together.
const TURN: u64 = 200;
/// Ticks for which a corrupt replica stays up, so that its alarm reaches the others.
const ALARM_DELAY: u64 = 15;
/// Ticks needed to learn the peers' progress after a stall.
const NEWS: u64 = 100;

/// The health of this replica.
#[derive(Default)]
pub(super) struct Health {
    /// The tick since which the disk has been full.
    full_since: Option<u64>,
    /// The last tick at which the disk was full while a quorum of peers had space.
    others_had_room: Option<u64>,
    /// Ticks with a full disk and no other leader.
    leaderless: u64,
    /// Whether this replica has been up to date since startup or since its last stall.
    has_served: bool,
    /// The tick until which, after a stall, it cannot know whether it is up to date.
    doubtful_until: u64,
    /// Ticks spent recovering without another leader.
    leaderless_return: u64,
    /// The corruption found, and the tick since which the cluster can do without this replica.
    damage: Option<(Fault, u64)>,
    /// The earliest tick at which the replica may stop because of that corruption.
    stays_until: u64,
}

impl Node {
    /// Tracks whether the disk is full. If a quorum of peers has space, this replica lets them lead; otherwise it keeps
    /// serving reads.
    pub(super) fn watch_disk_space(&mut self) {
        self.watch_return();
        if self.log.has_refused_payload() && self.engine.check_disk_space(false).is_ok() {
            self.log.forget_refusal();
        }
        // During a hand-off it is incoming data that waits for space. Clear the state to request some and see whether
        // it fits.
        let is_looked = self.handoffs.is_open() && self.execution.is_full() && self.now.is_multiple_of(TIMEOUT);
        if is_looked && (self.now.is_multiple_of(TRY_AGAIN) || self.engine.check_disk_space(false).is_ok()) {
            self.execution.note_room(None);
        }
        let Health { full_since, others_had_room, .. } = self.health;
        if !self.lacks_disk_space() {
            (self.health.full_since, self.health.others_had_room, self.health.leaderless) = (None, None, 0);
            return;
        }
        let since = full_since.unwrap_or(self.now);
        self.health.full_since = Some(since);
        let others_have_room = self.are_most_others(&[Condition::Serving, Condition::CatchingUp]);
        // Without sessions the peers' state is unknown, so assume that it has not changed.
        let is_cut_off = others_had_room.is_some() && self.sessions.is_empty();
        if self.now.saturating_sub(since) >= TIMEOUT && (others_have_room || is_cut_off) {
            self.health.others_had_room = Some(self.now);
        }
        self.health.leaderless = self.count_leaderless(self.health.leaderless);
    }

    /// Records that the process has resumed after a long stall, such as a suspension or a VM migration. The peers may
    /// have moved on and trimmed the entries that it lacks. If it took leadership back, the cluster would be blocked
    /// until it had received a checkpoint.
    pub fn on_thread_stall(&mut self) {
        (self.health.has_served, self.health.doubtful_until) = (false, self.now + NEWS);
        self.protocol.set_candidacy(self.candidacy());
    }

    /// Handles a peer's decided index. A leader that lacks decided entries was partitioned, and the peers have moved
    /// on. It learns that before it sees their ballot, which it would otherwise pre-empt.
    pub(super) fn note_decided_elsewhere(&mut self, decided: Instance) {
        if self.leads() && decided > self.protocol.accepted() {
            self.health.has_served = false;
            self.protocol.set_candidacy(self.candidacy());
        }
    }

    /// Tracks whether recovery is complete.
    fn watch_return(&mut self) {
        self.health.has_served |= self.is_up_to_date() && self.now >= self.health.doubtful_until;
        self.health.leaderless_return = if self.is_recovering() || self.needs_checkpoint() {
            self.count_leaderless(self.health.leaderless_return)
        } else {
            0
        };
    }

    /// Returns whether this replica is recovering: it has yet to fetch or execute what it missed.
    pub(super) fn is_recovering(&self) -> bool {
        !self.health.has_served || self.handoffs.is_open()
    }

    /// Returns whether a full checkpoint is being received or does not fit. As a candidate, this replica would make the
    /// cluster wait for it even if a peer could lead.
    fn needs_checkpoint(&self) -> bool {
        self.transfers.is_receiving() || self.lacks_disk_space_for_checkpoint()
    }

    /// Returns `ticks` plus one if no peer leads, or zero if one does or there are no sessions.
    fn count_leaderless(&self, ticks: u64) -> u64 {
        let is_led = self.leader().is_some_and(|leader| self.is_reached(leader));
        if is_led || self.sessions.is_empty() { 0 } else { ticks + 1 }
    }

    /// Returns this replica's role in elections. A recovering replica does not campaign (R3) while a peer serves; it
    /// only counts toward the quorum. It does campaign if no leader emerges for long, because the peers cannot reach
    /// each other.
    pub(super) fn candidacy(&self) -> Candidacy {
        if self.defers_leadership() {
            return Candidacy::Silent;
        }
        // The replica could not order anything, but it still counts toward the quorum.
        if self.lacks_start() {
            return Candidacy::Abstains;
        }
        let others_may_lead = self.health.leaderless_return % TRY_AGAIN < ELECTION;
        // Sessions that ended during a stall say nothing about which peers serve now.
        let is_doubtful = self.now < self.health.doubtful_until;
        if is_doubtful
            || others_may_lead && (self.needs_checkpoint() || self.is_recovering() && self.does_another_serve())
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

    /// Returns whether a peer should lead because the local disk is full and the peers' disks are not. If they fail to
    /// elect a leader because they cannot reach each other, this replica must lead.
    pub(super) fn defers_leadership(&self) -> bool {
        let Health { others_had_room, leaderless, .. } = self.health;
        others_had_room.is_some_and(|at| self.now.saturating_sub(at) < TIMEOUT) && leaderless % TRY_AGAIN < ELECTION
    }

    /// Records that a corrupt record was found in the local state.
    pub fn on_corruption(&mut self, fault: Fault) {
        if !self.is_damaged() {
            self.health.damage = Some((fault, self.now));
            self.health.stays_until = self.now + ALARM_DELAY;
        }
    }

    /// Returns the first corruption that was found here.
    pub(crate) fn damage(&self) -> Option<&Fault> {
        self.health.damage.as_ref().map(|(fault, _)| fault)
    }

    pub(super) fn is_damaged(&self) -> bool {
        self.health.damage.is_some()
    }

    /// Returns the number of members with a lower id. They go first when replicas stagger an action.
    pub(super) fn members_before(&self) -> u64 {
        self.configuration().members().iter().filter(|member| **member < self.own).count() as u64
    }

    /// Stops a replica whose state is corrupt, as soon as the cluster can do without it.
    pub(super) fn stop_if_corrupt(&mut self) -> Result<(), Fault> {
        let before = self.members_before();
        let is_needed = self.is_damaged() && !self.are_most_others(&[Condition::Serving]);
        let Some((_, since)) = &mut self.health.damage else { return Ok(()) };
        if is_needed {
            *since = self.now;
        }
        if is_needed || self.now.saturating_sub(*since) < before * TURN || self.now < self.health.stays_until {
            return Ok(());
        }
        tracing::error!(
            "the local state is corrupt and the cluster can continue without this replica: restart it with an empty \
             data directory to fetch the state from its peers"
        );
        self.health.damage.take().map_or(Ok(()), |(fault, _)| Err(fault))
    }

    /// Returns whether the peers that are in one of these conditions form a quorum.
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
