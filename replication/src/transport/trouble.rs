//! Deduplicates connection warnings. Failed operations are retried continually, and unauthenticated peers can connect
//! as often as they like.

use crate::paxos::ReplicaId;
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// A persistent problem is reported again after this time.
const AGAIN: Duration = Duration::from_secs(600);
/// Maximum distinct warnings per peer or address in that time.
const MAX_TOLD: usize = 32;
/// Maximum warnings for all unauthenticated addresses together.
const MAX_OF_STRANGERS: usize = 8 * MAX_TOLD;

/// The subject of a warning.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum About {
    Own,
    Peer(ReplicaId),
    Stranger(IpAddr),
}

/// The warnings reported recently.
#[derive(Debug, Default)]
pub(super) struct Troubles {
    told: Vec<(About, String, Instant)>,
}

impl Troubles {
    /// Returns whether to report a warning, and records it if so.
    pub(super) fn is_news(&mut self, about: About, text: &str, now: Instant) -> bool {
        self.told.retain(|(_, _, at)| now.saturating_duration_since(*at) < AGAIN);
        let same = || self.told.iter().filter(|(other, ..)| *other == about);
        let is_stranger = |about: &About| matches!(about, About::Stranger(_));
        let strangers = self.told.iter().filter(|(other, ..)| is_stranger(other));
        let is_flood = is_stranger(&about) && strangers.count() >= MAX_OF_STRANGERS;
        if is_flood || same().any(|(_, told, _)| told == text) || same().count() >= MAX_TOLD {
            return false;
        }
        self.told.push((about, text.to_owned(), now));
        true
    }

    /// Forgets the warnings about a peer, so that new ones are reported.
    pub(super) fn forget(&mut self, peer: ReplicaId) {
        self.told.retain(|(about, ..)| *about != About::Peer(peer));
    }
}

#[cfg(test)]
mod tests {
    use super::{AGAIN, About, MAX_OF_STRANGERS, MAX_TOLD, Troubles};
    use crate::paxos::ReplicaId;
    use std::time::Instant;

    #[test]
    fn warning_is_reported_once() {
        let now = Instant::now();
        let [one, two] = [1, 2].map(|number| About::Peer(ReplicaId::new(number).unwrap()));
        let mut troubles = Troubles::default();
        assert!(troubles.is_news(one, "a", now) && troubles.is_news(one, "b", now));
        assert!(!troubles.is_news(one, "a", now), "even after a different warning");
        assert!(troubles.is_news(two, "a", now) && troubles.is_news(About::Own, "a", now));
        assert!(troubles.is_news(one, "a", now + AGAIN));
        troubles.forget(ReplicaId::FIRST);
        assert!(troubles.is_news(one, "a", now + AGAIN));
    }

    #[test]
    fn distinct_warnings_are_capped() {
        let now = Instant::now();
        let mut troubles = Troubles::default();
        let mut told = |last: u8| {
            let about = About::Stranger([127, 0, 0, last].into());
            (0..100).filter(|number| troubles.is_news(about, &number.to_string(), now)).count()
        };
        assert_eq!([told(1), told(2)], [MAX_TOLD; 2], "one address silences no other");
        assert_eq!((3..50).map(told).sum::<usize>(), MAX_OF_STRANGERS - 2 * MAX_TOLD);
        for about in [About::Own, About::Peer(ReplicaId::FIRST)] {
            assert!(troubles.is_news(about, "text", now), "{about:?} is still reported");
        }
    }
}
