//! A proxy's quota of in-flight batches.
//!
//! In a cluster, a replica's proxies divide one quota regardless of the CPU count. Together their payloads must fit a
//! peer's payload buffer, and their batches must stay below the number that a replica treats as a backlog.

/// Maximum in-flight batches per proxy. All waiting batches join the next group commit, so a low limit would hold back
/// commands that could be part of it.
const MAX_SLOTS: usize = 64;
/// The same in a cluster, where each batch costs more. Commands that arrive behind these form one larger batch.
const SLOTS_AMONG_OTHERS: usize = 4;
/// In-flight bytes per proxy, including replies, below which a full batch needs no slot. Waiting would not enlarge it.
const BYTES_WITHOUT_SLOT: usize = 4 << 20;
/// Maximum in-flight batches and payload bytes over all proxies of a clustered replica. Each proxy gets at least one
/// batch.
const REPLICA_BATCHES: usize = 48;
const REPLICA_BYTES: usize = 12 << 20;

/// One proxy's quota.
#[derive(Debug, Clone, Copy)]
pub(super) struct Share {
    slots: usize,
    batches: usize,
    payload_bytes: usize,
}

/// A proxy's in-flight totals.
#[derive(Debug, Clone, Copy)]
pub(super) struct UnderWay {
    pub(super) batches: usize,
    /// Bytes charged to the connections.
    pub(super) bytes: usize,
    pub(super) payload_bytes: usize,
}

impl Share {
    /// The quota on a standalone server.
    pub(super) const ALONE: Share = Share { slots: MAX_SLOTS, batches: usize::MAX, payload_bytes: usize::MAX };

    /// Returns the quota of one of `proxies` proxies on a clustered replica.
    pub(super) fn among_others(proxies: usize) -> Share {
        let proxies = proxies.max(1);
        let batches = (REPLICA_BATCHES / proxies).max(1);
        Share { slots: batches.min(SLOTS_AMONG_OTHERS), batches, payload_bytes: REPLICA_BYTES / proxies }
    }

    /// Returns whether another batch may be sent. The replica's `parked` batches wait for old commands and do not
    /// occupy slots.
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

    /// Returns how many batches of `len` bytes a replica can have in flight.
    fn under_way(proxies: usize, len: usize, parked: usize) -> usize {
        let share = Share::among_others(proxies);
        let of = |batches| UnderWay { batches, bytes: batches * len, payload_bytes: batches * len };
        proxies * (0..).take_while(|count| share.has_room(of(*count), parked, len >= 256 << 10)).count()
    }

    #[test]
    fn in_flight_limit_is_shared_by_proxies() {
        assert_eq!([1, 4, 16, 48, 100].map(|proxies| under_way(proxies, 100, 0)), [4, 16, 48, 48, 100]);
        assert_eq!([1, 4, 16, 48].map(|proxies| under_way(proxies, 256 << 10, 0)), [16, 48, 48, 48]);
        assert_eq!([1, 4, 16].map(|proxies| under_way(proxies, 2 << 20, 0)), [4, 8, 16]);
    }

    #[test]
    fn parked_batches_use_no_quota() {
        assert_eq!([100, 16 << 20].map(|len| under_way(1, len, 3)), [7, 7]);
    }
}
