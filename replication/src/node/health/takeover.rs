//! Leader changes without an election. Elections keep any leader that has a quorum, so a follower takes over from one
//! that is shutting down, or that has a lower [`Rank`]:
//!
//! ```text
//! leader --x-- follower                       follower --x-- follower
//!      \       /                        -->          \       /
//!      follower                                       leader
//! ```
//!
//! Each such takeover raises the leader's rank, so a lasting fault causes only a few. Takeover affects only
//! availability, not safety: a replica may start a new ballot at any time.

use super::Health;
use crate::cluster::status::{Condition, Role};
use crate::constants::timeouts::{BROKEN_LINK_TICKS, RECOVERING_TICKS, TAKEOVER_RESET_TICKS, TAKEOVER_STAGGER_TICKS};
use crate::core::Core;
use crate::paxos::{Ballot, Candidacy, Leadership, ReplicaId, Rule};
use crate::recovery::Recovery;

/// The wait doubles after each takeover, at most this often, in case this replica keeps losing the lead.
const MAX_DOUBLINGS: u32 = 6;

/// How well a member could lead. The first field decides, because a recovering leader runs no scripts at all.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_up_to_date: bool,
    /// The voters that it exchanges messages with, including itself.
    reach: usize,
}

/// Tracks how long this replica has outranked the leader.
#[derive(Default)]
pub(crate) struct Takeover {
    /// Consecutive ticks in which it has. They count across ballots, since two rivals may be deposing each other.
    waited: u64,
    /// The last of those ticks.
    last: u64,
    doublings: u32,
    /// The last ballot whose leader was seen up to date. If it lags later, that is due to load, which would follow the
    /// lead to any other replica.
    recovered: Option<Ballot>,
}

impl Takeover {
    pub(crate) fn tick(&mut self, core: &mut Core, recovery: &Recovery, health: &Health) {
        if is_successor(core) && recovery.is_up_to_date(core) && could_lead(core, recovery, health) {
            tracing::info!("the leader is shutting down; taking over");
            return core.ordering.paxos.campaign();
        }
        let own = Rank { is_up_to_date: recovery.is_up_to_date(core), reach: reach(core, core.cx.id) };
        let has_quorum = own.reach >= core.configuration().majority();
        let Some(leader) = self.observe_leader(core).filter(|leader| has_quorum && own > *leader) else {
            self.waited = 0;
            if core.cx.now >= self.last + TAKEOVER_RESET_TICKS {
                self.doublings = 0;
            }
            return;
        };
        (self.waited, self.last) = (self.waited + 1, core.cx.now);
        let (rule, timeout, reason) = if own.is_up_to_date == leader.is_up_to_date {
            (Rule::PreferConnected, BROKEN_LINK_TICKS, "reaches fewer members than this replica (check the network)")
        } else {
            (Rule::PreferUpToDate, RECOVERING_TICKS, "is still recovering")
        };
        let wait = (timeout << self.doublings) + better_candidates(core, own) * TAKEOVER_STAGGER_TICKS;
        if self.waited >= wait && could_lead(core, recovery, health) && core.cx.options.order.rules.hold(rule) {
            (self.waited, self.doublings) = (0, MAX_DOUBLINGS.min(self.doublings + 1));
            tracing::warn!("the leader {reason}; taking over");
            core.ordering.paxos.campaign();
        }
    }

    /// Returns the rank of the leader that this replica follows. One that is silent is left to an election.
    fn observe_leader(&mut self, core: &Core) -> Option<Rank> {
        let Leadership::Follows(leader) = core.paxos().leadership() else { return None };
        let (condition, ballot) = (core.statuses().recent_condition(leader)?, Some(core.paxos().promise()));
        if condition == Condition::Serving && core.statuses().of(leader).role == Role::Leader {
            self.recovered = ballot;
        }
        let is_up_to_date = condition != Condition::CatchingUp || self.recovered == ballot;
        Some(Rank { is_up_to_date, reach: reach(core, leader) })
    }
}

fn other_members(core: &Core) -> impl Iterator<Item = ReplicaId> {
    core.configuration().members().iter().copied().filter(|member| *member != core.cx.id)
}

/// Returns [`Rank::reach`] for this replica or a peer that it hears. Missing reports count in the peer's favour.
fn reach(core: &Core, from: ReplicaId) -> usize {
    let statuses = core.statuses();
    let may_vote = |member| {
        statuses.recent_condition(member).is_none()
            || statuses.has_vote(member) && statuses.of(member).decided >= core.configuration().start()
    };
    let members = core.configuration().members().iter();
    members.filter(|to| **to == from || may_vote(**to) && core.cx.are_in_contact(from, **to)).count()
}

/// Returns the number of peers that should take over before this replica. The lower id wins a tie.
fn better_candidates(core: &Core, own: Rank) -> u64 {
    let is_better = |peer: &ReplicaId| {
        let rank = Rank { is_up_to_date: core.statuses().serves_now(*peer), reach: reach(core, *peer) };
        core.statuses().recent_condition(*peer).is_some() && (rank > own || rank == own && *peer < core.cx.id)
    };
    other_members(core).filter(is_better).count() as u64
}

/// Returns whether the leader is shutting down and this replica has the highest id of those that serve. If the
/// members' views differ so that none takes over, an ordinary election follows, because that leader abstains.
fn is_successor(core: &Core) -> bool {
    let statuses = core.statuses();
    core.ordering.leader().is_some_and(|leader| statuses.recent_condition(leader) == Some(Condition::Stopped))
        && !other_members(core).any(|member| member > core.cx.id && statuses.serves_now(member))
        && core.ordering.reaches_majority(&core.cx.peers)
}

/// Returns whether this replica follows an active leader and is fit to replace it.
fn could_lead(core: &Core, recovery: &Recovery, health: &Health) -> bool {
    matches!(core.paxos().leadership(), Leadership::Follows(_))
        && core.paxos().accepts()
        && !health.is_stopping()
        && matches!(recovery.condition(core), Condition::Serving | Condition::CatchingUp)
        && health.candidacy(core, recovery) == Candidacy::Stands
        && health.corruption().is_none()
}
