//! Liveness timers: detects a stuck prepare phase, a stalled WAL and idle sessions (rules 11 to 13), and speeds up
//! elections when there is no leader.
//!
//! A *probe* is the message in which an idle leader sends its log position. A *rival* is a ballot above this leader's
//! that a peer has promised. `role.leads` means that this replica has promised its own ballot, and `role.accepts` that
//! it is past the prepare phase. The field `leads`, in contrast, names a peer.

use super::admission::Role;
use super::configuration::{Ballot, ReplicaId};
use super::durability::{CycleNumber, Durability};
use crate::constants::timeouts::{FAST_ELECTION_TICKS, FAST_ROUND_TICKS, PROBES_FROM_BELOW, RIVAL_TIMEOUTS};

/// Timeouts, in ticks. A round trip must stay well below the election timeout. Replacing an unresponsive leader takes
/// two to three election timeouts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ticks {
    /// Election timeout: the length of a heartbeat round.
    pub election: u64,
    /// Timeout after which OmniPaxos resends unanswered messages.
    pub resend: u64,
    /// Timeout after which a request for a payload, a checkpoint or a read index is retried.
    pub retry: u64,
    /// Interval at which an idle leader sends its log position.
    pub probe: u64,
    /// A replica whose WAL writes take longer than this stops sending heartbeats, so that another one takes over.
    pub stall: u64,
}

impl Default for Ticks {
    fn default() -> Ticks {
        Ticks { election: 10, resend: 20, retry: 5, probe: 10, stall: 20 }
    }
}

/// The liveness timers of one replica.
#[derive(Debug, Default)]
pub(super) struct Liveness {
    /// Ticks that this replica has spent in the prepare phase as a candidate.
    preparing: u64,
    /// A closed cycle, and the ticks for which it has not become durable. Once it has, the newest takes its place.
    watched: CycleNumber,
    stalled: u64,
    since_probe: u64,
    /// The peer that last claimed leadership, while its session is open.
    leads: Option<ReplicaId>,
    /// Ticks without a leader while a quorum was reachable.
    leaderless: u64,
    /// The highest ballot known to exceed this leader's. `rival_silence` counts the ticks without a sign that it works.
    rival: Option<Ballot>,
    rival_silence: u64,
    /// A promise not yet followed by a sync, and the number of lower-ballot probes received since.
    passed_over: Option<(Ballot, u64)>,
}

/// The actions that are due after a tick.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Due {
    /// Contact all peers again, as after a reconnect.
    pub(super) ask_again: bool,
    /// Send this leader's log position on idle sessions.
    pub(super) probe: bool,
    /// Pre-empt this ballot, whose candidate has failed.
    pub(super) preempt: Option<Ballot>,
}

impl Liveness {
    /// Records whether a peer claims leadership.
    pub(super) fn hear(&mut self, peer: ReplicaId, leads: bool) {
        if leads || self.leads == Some(peer) {
            self.leads = leads.then_some(peer);
        }
    }

    /// Handles a new connection, which may complete a quorum, by restarting short rounds. A flapping peer must still
    /// leave time for normal rounds.
    pub(super) fn meet(&mut self, ticks: &Ticks) {
        if self.leaderless >= FAST_ELECTION_TICKS + 2 * ticks.election {
            self.leaderless = 0;
        }
    }

    /// Records a ballot that a peer has promised. If it stays above this leader's, a later tick pre-empts it.
    pub(super) fn note_rival(&mut self, ballot: Ballot) {
        self.rival = self.rival.max(Some(ballot));
    }

    /// Records that a peer has a working leader with this ballot.
    pub(super) fn note_working_leader(&mut self, ballot: Ballot) {
        if self.rival <= Some(ballot) {
            self.rival_silence = 0;
        }
    }

    /// Counts a probe from a leader whose ballot is below `promise`. Returns `true` after every `PROBES_FROM_BELOW`
    /// probes. The caller then tells that leader about the promise, whose candidate has not followed up.
    pub(super) fn is_passed_over(&mut self, promise: Ballot) -> bool {
        let probes = self.passed_over.filter(|(of, _)| *of == promise).map_or(1, |(_, probes)| probes + 1);
        self.passed_over = Some((promise, probes));
        probes.is_multiple_of(PROBES_FROM_BELOW)
    }

    /// Handles a disconnect. A dying process closes its connections at once, so this detects a failed leader early.
    pub(super) fn part(&mut self, peer: ReplicaId) {
        self.hear(peer, false);
    }

    /// Returns how many election ticks this tick counts for. While there is no leader and a quorum is reachable, ticks
    /// briefly count several times, so that the election does not wait for a full timeout.
    pub(super) fn pace(&mut self, role: Role, is_majority: bool, ticks: &Ticks) -> u64 {
        if role.leads || (self.leads.is_some() && role.promise != Ballot::NONE) {
            self.leaderless = 0;
        } else if is_majority {
            self.leaderless += 1;
            if self.leaderless <= FAST_ELECTION_TICKS {
                return ticks.election.div_ceil(FAST_ROUND_TICKS);
            }
        }
        1
    }

    /// Advances the timers by one tick, and returns what is due.
    pub(super) fn tick(&mut self, role: Role, durability: &Durability, ticks: &Ticks) -> Due {
        if durability.durable().cycle >= self.watched {
            (self.watched, self.stalled) = (durability.last_closed(), 0);
        } else {
            self.stalled += 1;
        }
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
        self.rival = self.rival.filter(|rival| role.leads && *rival > role.promise);
        self.rival_silence = if self.rival.is_some() { self.rival_silence + 1 } else { 0 };
        let preempt = self.rival.filter(|_| self.rival_silence >= RIVAL_TIMEOUTS * ticks.election);
        Due { ask_again, probe, preempt }
    }

    /// Does not count the ticks so far towards a stall.
    pub(super) fn excuse_stall(&mut self) {
        self.stalled = 0;
    }

    /// Returns whether WAL writes are so slow that another replica should lead (rule 13).
    pub(super) fn is_stalled(&self, ticks: &Ticks) -> bool {
        self.stalled >= ticks.stall
    }
}

#[cfg(test)]
mod tests {
    use super::{FAST_ELECTION_TICKS, Liveness, Ticks};
    use crate::paxos::admission::Role;
    use crate::paxos::{Ballot, ReplicaId};

    #[test]
    fn leaderless_quorum_briefly_shortens_heartbeat_rounds() {
        let (ticks, one) = (Ticks::default(), ReplicaId::FIRST);
        let role = Role { promise: Ballot::new(1, one), leads: false, accepts: false };
        let mut liveness = Liveness::default();
        let short = |liveness: &mut Liveness, role, is_majority| {
            (0..10 * FAST_ELECTION_TICKS).filter(|_| liveness.pace(role, is_majority, &ticks) > 1).count() as u64
        };
        assert_eq!(short(&mut liveness, role, false), 0, "no quorum, so no election");
        assert_eq!(short(&mut liveness, role, true), FAST_ELECTION_TICKS);
        assert_eq!(short(&mut liveness, role, true), 0, "answers may take longer than a short round");
        liveness.meet(&ticks);
        assert_eq!(short(&mut liveness, role, true), FAST_ELECTION_TICKS, "a new peer may complete the quorum");
        liveness.hear(one, true);
        assert_eq!(short(&mut liveness, role, true), 0);
        liveness.part(one);
        assert_eq!(liveness.pace(role, true, &ticks), 4, "ten election ticks in three real ones");
        liveness.meet(&ticks);
        assert_eq!(
            short(&mut liveness, role, true),
            FAST_ELECTION_TICKS - 1,
            "a flapping session does not extend short rounds"
        );
        assert_eq!(short(&mut liveness, Role { leads: true, ..role }, true), 0);
    }
}
