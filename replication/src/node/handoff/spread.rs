//! A short hand-off is drawn out, unless its receiver is in a hurry (`docs/decisions/0054-a-short-hand-off-takes-its-time.md`).

use super::message::Handoff;
use super::{Channel, END, Node};
use crate::paxos::ReplicaId;
use crate::wire::WireVersion;

/// Ticks that a request may wait before it is taken to wait for all of the state.
const LONG_WAIT: u64 = 10;
/// Ticks between two times that a receiver says that it is in a hurry, and for which a giver goes by that.
const HURRY_AGAIN: u64 = 5;
const HURRY_LASTS: u64 = 4 * HURRY_AGAIN;

/// How much time a giver has.
pub(super) struct Spread {
    /// The tick in which its cut was pinned.
    since: u64,
    /// The first one in which it is in no hurry.
    calm: u64,
}

impl Spread {
    pub(super) fn new(now: u64) -> Spread {
        Spread { since: now, calm: now }
    }

    pub(super) fn hurry(&mut self, now: u64) {
        self.calm = now + HURRY_LASTS;
    }

    /// Whether a hand-off that has come to a digest of a segment would be over in less than `allowed` ticks. Segments are asked for in the order of their numbers.
    pub(super) fn is_early(&self, (segment, digest): (u16, u32), segments: usize, allowed: u64, now: u64) -> bool {
        let (done, all) = (u64::from(segment) * END + u64::from(digest), segments as u64 * END);
        let ticks = now.saturating_sub(self.since);
        now >= self.calm && u128::from(ticks) * u128::from(all) < u128::from(allowed) * u128::from(done)
    }
}

impl Node {
    /// Whether the session with a peer has parts that name only changes, and hurries.
    pub(super) fn knows_changes(&self, peer: ReplicaId) -> bool {
        self.sessions.get(&peer).is_some_and(|session| session.version >= WireVersion::CHANGES)
    }

    /// A tick: givers are told where somebody here waits for long, something touches everything, or an earlier donor has used up the time.
    pub(super) fn hurry_givers(&mut self) {
        if !self.handoffs.is_open() || !self.now.is_multiple_of(HURRY_AGAIN) {
            return;
        }
        let has_barrier = self.execution.plan.barrier(self.execution.delivered()).is_some();
        let is_awaited = has_barrier || self.longest_wait() >= LONG_WAIT;
        let open = self.handoffs.open().filter(|open| is_awaited || open.is_continued);
        for (giver, instance) in open.map(|open| open.givers()).unwrap_or_default() {
            if self.knows_changes(giver) {
                self.hand(giver, Channel::Control, Handoff::Hurry { instance });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{HURRY_LASTS, Spread};

    #[test]
    fn a_part_is_early_until_its_share_of_the_time_is_over_and_not_in_a_hurry() {
        let mut spread = Spread::new(1000);
        let first_late = |spread: &Spread, place| (0..).find(|ticks| !spread.is_early(place, 4, 400, 1000 + ticks));
        let places = [(0, 0), (0, 1 << 31), (2, 0), (3, u32::MAX)];
        assert_eq!(places.map(|place| first_late(&spread, place)), [0, 50, 200, 400].map(Some));
        spread.hurry(1010);
        let are_early = [HURRY_LASTS - 1, HURRY_LASTS].map(|ticks| spread.is_early((3, 0), 4, 400, 1010 + ticks));
        assert_eq!(are_early, [false, true]);
    }
}
