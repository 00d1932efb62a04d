//! Deduplicates connection warnings. Failed operations are retried continually, and unauthenticated peers can connect
//! as often as they like.

use crate::paxos::ReplicaId;
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// A persistent problem is reported again after this time.
const AGAIN: Duration = Duration::from_secs(600);
/// Maximum distinct warnings per peer or address in that time.
const MAX_WARNINGS: usize = 32;
/// Maximum warnings for all unauthenticated addresses together.
const MAX_UNAUTHENTICATED_WARNINGS: usize = 8 * MAX_WARNINGS;

/// The subject of a warning.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum About {
    Own,
    Peer(ReplicaId),
    PendingHandshake(IpAddr),
}

/// The warnings reported recently.
#[derive(Debug, Default)]
pub(super) struct Warnings {
    told: Vec<(About, String, Instant)>,
}

impl Warnings {
    /// Returns whether to report a warning, and records it if so.
    pub(super) fn is_news(&mut self, about: About, text: &str, now: Instant) -> bool {
        self.told.retain(|(_, _, at)| now.saturating_duration_since(*at) < AGAIN);
        let same = || self.told.iter().filter(|(other, ..)| *other == about);
        let is_unauthenticated = |about: &About| matches!(about, About::PendingHandshake(_));
        let unauthenticated_peers = self.told.iter().filter(|(other, ..)| is_unauthenticated(other));
        let is_flood = is_unauthenticated(&about) && unauthenticated_peers.count() >= MAX_UNAUTHENTICATED_WARNINGS;
        if is_flood || same().any(|(_, told, _)| told == text) || same().count() >= MAX_WARNINGS {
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
    use super::{AGAIN, About, MAX_UNAUTHENTICATED_WARNINGS, MAX_WARNINGS, Warnings};
    use crate::paxos::ReplicaId;
    use std::time::Instant;

    #[test]
    fn warning_is_reported_once() {
        let now = Instant::now();
        let [one, two] = [1, 2].map(|number| About::Peer(ReplicaId::new(number).unwrap()));
        let mut warnings = Warnings::default();
        assert!(warnings.is_news(one, "a", now) && warnings.is_news(one, "b", now));
        assert!(!warnings.is_news(one, "a", now), "even after a different warning");
        assert!(warnings.is_news(two, "a", now) && warnings.is_news(About::Own, "a", now));
        assert!(warnings.is_news(one, "a", now + AGAIN));
        warnings.forget(ReplicaId::FIRST);
        assert!(warnings.is_news(one, "a", now + AGAIN));
    }

    #[test]
    fn distinct_warnings_are_capped() {
        let now = Instant::now();
        let mut warnings = Warnings::default();
        let mut told = |last: u8| {
            let about = About::PendingHandshake([127, 0, 0, last].into());
            (0..100).filter(|number| warnings.is_news(about, &number.to_string(), now)).count()
        };
        assert_eq!([told(1), told(2)], [MAX_WARNINGS; 2], "one address silences no other");
        assert_eq!((3..50).map(told).sum::<usize>(), MAX_UNAUTHENTICATED_WARNINGS - 2 * MAX_WARNINGS);
        for about in [About::Own, About::Peer(ReplicaId::FIRST)] {
            assert!(warnings.is_news(about, "text", now), "{about:?} is still reported");
        }
    }
}
