//! Prefers a fully connected leader: a follower that reaches all members takes over from a leader that does not.
//!
//! ```text
//! leader --x-- member: no quorum              follower        follower
//!      \         /                      -->          \         /
//!       follower                                      leader
//! ```
//!
//! Elections keep any leader that has a quorum. Takeover affects only availability, not safety: a replica may start a
//! new ballot at any time.

use super::Node;
use crate::paxos::{Ballot, Candidacy, Leadership, ReplicaId};
use crate::status::{Condition, Role};

/// Ticks for which a member must report being cut off from the leader. This is longer than a restarted member needs to
/// find the quorum.
const TIMEOUT: u64 = 100;
/// Additional ticks per member with a lower id, so that its ballot arrives first.
const TURN: u64 = 50;
/// Maximum number of takeovers that do not help. The wait doubles after each.
const MAX_TRIES: u32 = 3;
/// Ticks without a cut-off member after which the wait is reset.
const CALM: u64 = 3000;

/// Tracks how long a member has been cut off from the leader.
#[derive(Default)]
pub(super) struct Takeover {
    /// The leader's ballot, and the first tick at which a member was cut off from it.
    apart: Option<(Ballot, u64)>,
    /// The last tick at which a member was cut off.
    last: u64,
    /// Takeovers since the wait was last reset.
    tries: u32,
}

impl Node {
    pub(super) fn tick_takeover(&mut self) {
        let (now, ballot, apart) = (self.now, self.protocol.promise(), self.apart_from_leader());
        let wait = (TIMEOUT + self.members_before() * TURN) << self.takeover.tries;
        if apart.is_some() {
            self.takeover.last = now;
        } else if now >= self.takeover.last + CALM {
            self.takeover.tries = 0;
        }
        let Some(member) = apart.filter(|_| self.takeover.tries < MAX_TRIES && self.could_lead_all()) else {
            self.takeover.apart = None;
            return;
        };
        let since = self.takeover.apart.filter(|(of, _)| *of == ballot).map_or(now, |(_, since)| since);
        self.takeover.apart = Some((ballot, since));
        if now - since >= wait {
            (self.takeover.apart, self.takeover.tries) = (None, self.takeover.tries + 1);
            tracing::warn!(
                %member,
                "a member cannot reach the leader; taking over because this replica reaches all members (check the \
                 network)"
            );
            self.protocol.campaign();
        }
    }

    fn other_members(&self) -> impl Iterator<Item = ReplicaId> {
        self.configuration().members().iter().copied().filter(|member| *member != self.own)
    }

    /// Returns a member that is cut off from the leader. Ignores members that have not switched to this configuration,
    /// as no leader would help them.
    fn apart_from_leader(&self) -> Option<ReplicaId> {
        let leader = self.leader();
        self.other_members().filter(|member| Some(*member) != leader).find(|member| {
            let status = self.statuses.of(*member);
            let is_apart = match status.condition {
                Condition::NoMajority => true,
                Condition::Unreachable => false,
                _ => matches!(status.role, Role::Leader | Role::Candidate),
            };
            is_apart && status.executed >= self.configuration().start()
        })
    }

    /// Returns whether this replica follows an active leader and is better connected. A member that is not heard from
    /// may be cut off from this replica alone, and would then cause another takeover.
    fn could_lead_all(&self) -> bool {
        matches!(self.protocol.leadership(), Leadership::Follows(_))
            && self.protocol.accepts()
            && self.other_members().all(|member| self.statuses.says(member).is_some() && self.statuses.has_vote(member))
            && self.is_up_to_date()
            && self.candidacy() == Candidacy::Stands
            && !self.is_damaged()
    }
}
