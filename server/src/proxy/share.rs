//! What a proxy may have under way.
//!
//! Among others, the proxies of a replica share it: what all of them send must fit what a peer keeps of payloads, and be
//! fewer batches than a replica takes for a backlog, on a machine with many cores as on one with two.

/// Batches of a proxy under way at the same time. All that wait for the log go out with its next write, so a low bound would leave
/// commands behind that could go with it.
const MAX_SLOTS: usize = 64;
/// The same where batches go to other replicas, which costs more for each: what gathers behind these goes together.
const SLOTS_AMONG_OTHERS: usize = 4;
/// Bytes of a proxy under way, replies included, up to which a full batch needs no slot: it gains nothing by waiting.
const BYTES_WITHOUT_SLOT: usize = 4 << 20;
/// Batches, and bytes of payloads, under way of all proxies of a replica among others. Each has one batch in any case.
const REPLICA_BATCHES: usize = 48;
const REPLICA_BYTES: usize = 12 << 20;

/// One proxy's share.
#[derive(Debug, Clone, Copy)]
pub(super) struct Share {
    slots: usize,
    batches: usize,
    payload_bytes: usize,
}

/// What a proxy has under way.
#[derive(Debug, Clone, Copy)]
pub(super) struct UnderWay {
    pub(super) batches: usize,
    /// What their connections count for them.
    pub(super) bytes: usize,
    pub(super) payload_bytes: usize,
}

impl Share {
    /// Of a single server.
    pub(super) const ALONE: Share = Share { slots: MAX_SLOTS, batches: usize::MAX, payload_bytes: usize::MAX };

    /// Of one of so many proxies of a replica among others.
    pub(super) fn among_others(proxies: usize) -> Share {
        let proxies = proxies.max(1);
        let batches = (REPLICA_BATCHES / proxies).max(1);
        Share { slots: batches.min(SLOTS_AMONG_OTHERS), batches, payload_bytes: REPLICA_BYTES / proxies }
    }

    /// Whether another batch, full or not, may go out. Those of the replica that are `parked`
    /// wait for old commands, and hold up no others.
    pub(super) fn has_room(self, under_way: UnderWay, parked: usize, is_full: bool) -> bool {
        let UnderWay { batches, bytes, payload_bytes } = under_way;
        let has_slot = batches < self.slots.saturating_add(parked).min(MAX_SLOTS);
        let needs_none = is_full && bytes < BYTES_WITHOUT_SLOT && batches < self.batches;
        (has_slot || needs_none) && payload_bytes < self.payload_bytes || has_slot && parked > 0
    }
}

#[cfg(test)]
mod tests {
    use super::{Share, UnderWay};

    /// Batches of this length that a replica has under way.
    fn under_way(proxies: usize, len: usize, parked: usize) -> usize {
        let share = Share::among_others(proxies);
        let of = |batches| UnderWay { batches, bytes: batches * len, payload_bytes: batches * len };
        proxies * (0..).take_while(|count| share.has_room(of(*count), parked, len >= 256 << 10)).count()
    }

    #[test]
    fn many_proxies_have_no_more_under_way_than_a_few() {
        assert_eq!([1, 4, 16, 48, 100].map(|proxies| under_way(proxies, 100, 0)), [4, 16, 48, 48, 100]);
        assert_eq!([1, 4, 16, 48].map(|proxies| under_way(proxies, 256 << 10, 0)), [16, 48, 48, 48]);
        assert_eq!([1, 4, 16].map(|proxies| under_way(proxies, 2 << 20, 0)), [4, 8, 16]);
    }

    #[test]
    fn batches_that_are_parked_take_no_room() {
        assert_eq!([100, 16 << 20].map(|len| under_way(1, len, 3)), [7, 7]);
    }
}
