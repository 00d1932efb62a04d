//! Leader changes without an election. One follower takes over at once from a leader that is shutting down, and a
//! follower that reaches all members takes over from a leader that does not:
//!
//! ```text
//! leader --x-- member: no quorum              follower        follower
//!      \         /                      -->          \         /
//!       follower                                      leader
//! ```
//!
//! Elections keep any leader that has a quorum. Takeover affects only availability, not safety: a replica may start a
//! new ballot at any time.

use super::Health;
use crate::cluster::status::{Condition, Role};
use crate::core::Core;
use crate::paxos::{Ballot, Candidacy, Leadership, ReplicaId};
use crate::recovery::Recovery;

/// Ticks for which a member must report being cut off from the leader. This is longer than a restarted member needs to
/// find the quorum.
const TIMEOUT: u64 = 100;
/// Additional ticks per member with a lower id, so that its ballot arrives first.
const STAGGER_TICKS: u64 = 50;
/// Maximum number of takeovers that do not help. The wait doubles after each.
const MAX_TRIES: u32 = 3;
/// Ticks without a cut-off member after which the wait is reset.
const RESET_TICKS: u64 = 3000;

/// Tracks how long a member has been cut off from the leader.
#[derive(Default)]
pub(crate) struct Takeover {
    /// The leader's ballot, and the first tick at which a member was cut off from it.
    cut_off: Option<(Ballot, u64)>,
    /// The last tick at which a member was cut off.
    last: u64,
    /// Takeovers since the wait was last reset.
    tries: u32,
}

impl Takeover {
    pub(crate) fn tick(&mut self, core: &mut Core, recovery: &Recovery, health: &Health) {
        if is_successor(core) && could_lead(core, recovery, health) {
            tracing::info!("the leader is shutting down; taking over");
            return core.ordering.paxos.campaign();
        }
        let (now, ballot, cut_off) = (core.cx.now, core.paxos().promise(), cut_off_member(core));
        let wait = (TIMEOUT + core.ordering.members_before() * STAGGER_TICKS) << self.tries;
        if cut_off.is_some() {
            self.last = now;
        } else if now >= self.last + RESET_TICKS {
            self.tries = 0;
        }
        let Some(member) = cut_off.filter(|_| self.tries < MAX_TRIES && could_lead_all(core, recovery, health)) else {
            self.cut_off = None;
            return;
        };
        let since = self.cut_off.filter(|(of, _)| *of == ballot).map_or(now, |(_, since)| since);
        self.cut_off = Some((ballot, since));
        if now - since >= wait {
            (self.cut_off, self.tries) = (None, self.tries + 1);
            tracing::warn!(
                %member,
                "a member cannot reach the leader; taking over because this replica reaches all members (check the \
                 network)"
            );
            core.ordering.paxos.campaign();
        }
    }
}

fn other_members(core: &Core) -> impl Iterator<Item = ReplicaId> {
    core.configuration().members().iter().copied().filter(|member| *member != core.cx.id)
}

/// Returns whether the leader is shutting down and this replica has the highest id of those that serve. If the
/// members' views differ so that none takes over, an ordinary election follows, because that leader abstains.
fn is_successor(core: &Core) -> bool {
    let statuses = core.statuses();
    core.ordering.leader().is_some_and(|leader| statuses.recent_condition(leader) == Some(Condition::Stopped))
        && !other_members(core).any(|member| member > core.cx.id && statuses.serves_now(member))
        && core.ordering.reaches_majority(&core.cx.peers)
}

/// Returns a member that is cut off from the leader. Ignores members that have not switched to this configuration,
/// as no leader would help them.
fn cut_off_member(core: &Core) -> Option<ReplicaId> {
    other_members(core).filter(|member| Some(*member) != core.ordering.leader()).find(|member| {
        let status = core.statuses().of(*member);
        let is_cut_off = match status.condition {
            Condition::NoMajority => true,
            Condition::Unreachable => false,
            _ => matches!(status.role, Role::Leader | Role::Candidate),
        };
        is_cut_off && status.executed >= core.configuration().start()
    })
}

/// Returns whether this replica could lead and reaches all members. A member that is not heard from may be cut off from
/// this replica alone, and would then cause another takeover.
fn could_lead_all(core: &Core, recovery: &Recovery, health: &Health) -> bool {
    could_lead(core, recovery, health)
        && other_members(core)
            .all(|member| core.statuses().recent_condition(member).is_some() && core.statuses().has_vote(member))
}

/// Returns whether this replica follows an active leader and is fit to replace it.
fn could_lead(core: &Core, recovery: &Recovery, health: &Health) -> bool {
    matches!(core.paxos().leadership(), Leadership::Follows(_))
        && core.paxos().accepts()
        && !health.is_stopping()
        && recovery.is_up_to_date(core)
        && health.candidacy(core, recovery) == Candidacy::Stands
        && health.corruption().is_none()
}
