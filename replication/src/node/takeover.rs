//! A follower that reaches all members takes the lead from a leader that does not (`docs/decisions/0055-who-reaches-all-leads.md`).
//!
//! ```text
//! leader --x-- apart: no majority             follower        follower
//!      \         /                      -->          \         /
//!       follower                                      leader
//! ```
//!
//! Elections leave it at any leader that has a majority. This is about who is of use alone: a ballot can be taken at any time.

use super::Node;
use crate::paxos::{Ballot, Candidacy, Leadership, ReplicaId};
use crate::status::{Condition, Role};

/// Ticks for which a member must be heard to be apart from the leader: longer than it takes one that was down to find the majority again.
const PATIENCE: u64 = 100;
/// Ticks more for each member with a lower number, in which that one's ballot gets here.
const TURN: u64 = 50;
/// How often a replica takes over where that does not help, each time after twice the wait.
const MAX_TRIES: u32 = 3;
/// Ticks without anybody apart after which the wait is short again.
const CALM: u64 = 3000;

/// How long somebody has been apart from the leader.
#[derive(Default)]
pub(super) struct Takeover {
    /// The leader's ballot, and the first tick.
    apart: Option<(Ballot, u64)>,
    /// The last tick at which somebody was.
    last: u64,
    /// How often this replica has taken over without a calm in between.
    tries: u32,
}

impl Node {
    pub(super) fn tick_takeover(&mut self) {
        let (now, ballot, apart) = (self.now, self.protocol.promise(), self.apart_from_leader());
        let wait = (PATIENCE + self.members_before() * TURN) << self.takeover.tries;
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
            tracing::warn!(%member, "a replica does not reach the leader, and this one reaches all: it takes over; look at the network");
            self.protocol.campaign();
        }
    }

    fn other_members(&self) -> impl Iterator<Item = ReplicaId> {
        self.configuration().members().iter().copied().filter(|member| *member != self.own)
    }

    /// A member that has no use of the leader. One that has yet to go over to these members would have none of any.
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

    /// Whether this replica follows a leader that is at work, and could do better. One that is not heard here may be cut off from this one
    /// alone, and the lead would be taken back for its sake.
    fn could_lead_all(&self) -> bool {
        matches!(self.protocol.leadership(), Leadership::Follows(_))
            && self.protocol.accepts()
            && self.other_members().all(|member| self.statuses.says(member).is_some() && self.statuses.has_vote(member))
            && self.is_up_to_date()
            && self.candidacy() == Candidacy::Stands
            && !self.is_damaged()
    }
}
