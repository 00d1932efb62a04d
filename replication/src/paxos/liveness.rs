//! Staying alive: who leads for too long without accepting, whose log stalls, who has been silent (rules 11 to 13), and how
//! quickly a new leader is looked for.

use super::admission::Role;
use super::configuration::{Ballot, ReplicaId};
use super::durability::{CycleNumber, Durability};

/// Ticks of a round of heartbeats while it is known that nobody leads.
const HURRIED_ROUND: u64 = 3;
/// Ticks for which rounds are so short: where answers take longer, it takes long ones to hear them.
const HURRY: u64 = 24;
/// Election timeouts between two ballots that are taken against rivals that can't be talked to.
const OUTBID_PAUSE: u64 = 5;
/// Probes of a leader with a lower ballot for which a follower waits for the candidate that it has promised to.
const PROBES_FROM_BELOW: u64 = 5;

/// Times, in ticks. A round trip must stay well under the election timeout: from a leader that says nothing
/// more to a new one it is two to three of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ticks {
    /// Election timeout: a round of heartbeats.
    pub election: u64,
    /// After this the object says again what got no answer.
    pub resend: u64,
    /// After this a question for a payload, a checkpoint or a read index is asked again.
    pub retry: u64,
    /// After this a leader that has nothing to say says how far it is.
    pub probe: u64,
    /// A replica whose log writes take longer is silent, so that another one leads.
    pub stall: u64,
}

impl Default for Ticks {
    fn default() -> Ticks {
        Ticks { election: 10, resend: 20, retry: 5, probe: 10, stall: 20 }
    }
}

/// Counts ticks.
#[derive(Debug, Default)]
pub(super) struct Liveness {
    /// Ticks in which this replica led and did not accept.
    preparing: u64,
    /// The durable cycle, and the ticks since it moved while there was something to write.
    durable: CycleNumber,
    stalled: u64,
    since_probe: u64,
    /// Who said last that it leads, as long as there is a session with it.
    leads: Option<ReplicaId>,
    /// Ticks for which nobody did, while a majority could be talked to.
    leaderless: u64,
    /// Ticks until a rival that can't be talked to may be outbid again, and the highest ballot that waits for that.
    outbid_pause: u64,
    rival: Option<Ballot>,
    /// A promise that no sync has followed, and how many probes with lower ballots have.
    passed_over: Option<(Ballot, u64)>,
}

/// What a tick brings.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Due {
    /// Ask the peers again, as at a reconnect.
    pub(super) ask_again: bool,
    /// Say how far this leader is, where nothing else was said.
    pub(super) probe: bool,
    /// Outbid this ballot, which was put off.
    pub(super) outbid: Option<Ballot>,
}

impl Liveness {
    /// A peer says whether it leads.
    pub(super) fn hear(&mut self, peer: ReplicaId, leads: bool) {
        if leads || self.leads == Some(peer) {
            self.leads = leads.then_some(peer);
        }
    }

    /// A peer can be talked to, which may be all that was missing. One that comes again and again must leave time for long rounds.
    pub(super) fn meet(&mut self, ticks: &Ticks) {
        if self.leaderless >= HURRY + 2 * ticks.election {
            self.leaderless = 0;
        }
    }

    /// Whether a rival that can't be talked to may be outbid now. If not, a later tick says when.
    pub(super) fn may_outbid(&mut self, ballot: Ballot, ticks: &Ticks) -> bool {
        if self.outbid_pause > 0 {
            self.rival = self.rival.max(Some(ballot));
            return false;
        }
        self.outbid_pause = OUTBID_PAUSE * ticks.election;
        true
    }

    /// A leader with a ballot below this promise probes; whether it has done so for long.
    pub(super) fn is_passed_over(&mut self, promise: Ballot) -> bool {
        let probes = self.passed_over.filter(|(of, _)| *of == promise).map_or(1, |(_, probes)| probes + 1);
        self.passed_over = Some((promise, probes));
        probes.is_multiple_of(PROBES_FROM_BELOW)
    }

    /// A session is over. Where a process dies, its connections end at once.
    pub(super) fn part(&mut self, peer: ReplicaId) {
        self.hear(peer, false);
    }

    /// How many ticks one counts for in elections: several for a while where nobody leads, and a majority can be talked to, so that
    /// nobody waits for an election timeout to find that out.
    pub(super) fn pace(&mut self, role: Role, is_majority: bool, ticks: &Ticks) -> u64 {
        if role.leads || (self.leads.is_some() && role.promise != Ballot::NONE) {
            self.leaderless = 0;
        } else if is_majority {
            self.leaderless += 1;
            if self.leaderless <= HURRY {
                return ticks.election.div_ceil(HURRIED_ROUND);
            }
        }
        1
    }

    pub(super) fn tick(&mut self, role: Role, durability: &Durability, ticks: &Ticks) -> Due {
        let cycle = durability.durable().cycle;
        let is_writing = durability.last_closed() > cycle;
        self.stalled = if is_writing && self.durable == cycle { self.stalled + 1 } else { 0 };
        self.durable = cycle;
        self.preparing = if role.leads && !role.accepts { self.preparing + 1 } else { 0 };
        let ask_again = self.preparing >= 2 * ticks.election;
        if ask_again {
            self.preparing = 0;
        }
        self.since_probe += 1;
        let probe = role.leads && role.accepts && self.since_probe >= ticks.probe;
        if probe {
            self.since_probe = 0;
        }
        self.outbid_pause = self.outbid_pause.saturating_sub(1);
        let outbid = self.rival.take_if(|_| self.outbid_pause == 0).filter(|_| role.leads);
        Due { ask_again, probe, outbid }
    }

    /// Whether log writes take so long that another replica should lead (rule 13).
    pub(super) fn is_stalled(&self, ticks: &Ticks) -> bool {
        self.stalled >= ticks.stall
    }
}

#[cfg(test)]
mod tests {
    use super::{HURRY, Liveness, Ticks};
    use crate::paxos::admission::Role;
    use crate::paxos::{Ballot, ReplicaId};

    #[test]
    fn rounds_are_short_for_a_while_where_nobody_leads_and_a_majority_is_there() {
        let (ticks, one) = (Ticks::default(), ReplicaId::FIRST);
        let role = Role { promise: Ballot::new(1, one), leads: false, accepts: false };
        let mut liveness = Liveness::default();
        let short = |liveness: &mut Liveness, role, is_majority| {
            (0..10 * HURRY).filter(|_| liveness.pace(role, is_majority, &ticks) > 1).count() as u64
        };
        assert_eq!(short(&mut liveness, role, false), 0, "nobody could be elected");
        assert_eq!(short(&mut liveness, role, true), HURRY);
        assert_eq!(short(&mut liveness, role, true), 0, "answers may take longer than a short round");
        liveness.meet(&ticks);
        assert_eq!(short(&mut liveness, role, true), HURRY, "who was met last may be all that was missing");
        liveness.hear(one, true);
        assert_eq!(short(&mut liveness, role, true), 0);
        liveness.part(one);
        assert_eq!(liveness.pace(role, true, &ticks), 4, "of ten ticks, in a third of them");
        liveness.meet(&ticks);
        assert_eq!(short(&mut liveness, role, true), HURRY - 1, "a session that begins again and again brings no time");
        assert_eq!(short(&mut liveness, Role { leads: true, ..role }, true), 0);
    }
}
