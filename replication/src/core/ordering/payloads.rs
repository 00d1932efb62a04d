//! The payload cache: payloads that have arrived but are not yet executed, and the set of awaited payloads.
//!
//! A payload is appended to the WAL once its header is there, so that one write holds both. It stays cached until it is
//! executed, so that it need not be read back. Beyond the size limit the oldest payloads are evicted; they are then
//! read from the WAL or requested again.

use crate::constants::sizes::PAYLOAD_CACHE_BYTES;
use crate::paxos::ReplicaId;
use crate::types::header::BatchId;
use bytes::Bytes;
use rustc_hash::{FxHashMap, FxHashSet};
use skink_engine::error::Fault;
use skink_engine::position::{Instance, LogPosition};
use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;

/// Maximum number of awaited payloads.
const MAX_WANTED: usize = 4096;
/// Ticks to wait for a payload before requesting it, and between requests.
const PAYLOAD_WAIT_TICKS: u64 = 3;
/// The same delay while a link is saturated with payloads. The payload is probably queued, and a duplicate would delay
/// later ones.
const BUSY_PAYLOAD_WAIT_TICKS: u64 = 200;

/// An awaited payload.
struct Want {
    /// The tick at which the wait began, or at which the response to the last request was due.
    since: u64,
    /// The peer that was asked last.
    asked: Option<ReplicaId>,
}

/// The payload cache.
#[derive(Default)]
pub(crate) struct Payloads {
    kept: FxHashMap<BatchId, Bytes>,
    /// Ids in arrival order, including some that have already been removed.
    order: VecDeque<BatchId>,
    bytes: usize,
    /// Arrivals since the last call of `take_arrived`.
    arrived: usize,
    wanted: FxHashMap<BatchId, Want>,
    /// The tick until which a link counts as saturated.
    busy_until: u64,
    /// Payloads whose copy in the WAL is corrupt.
    damaged: FxHashSet<BatchId>,
    /// The corruption that the repair log does not have yet, by file, with the instance of a checkpoint that covers it.
    unreported: BTreeMap<PathBuf, (Fault, Instance)>,
    /// WAL positions of payloads from earlier configurations, which peers may still request.
    earlier: FxHashMap<BatchId, LogPosition>,
}

impl Payloads {
    /// Caches a payload. Returns whether it was awaited.
    pub(crate) fn insert(&mut self, id: BatchId, bytes: Bytes) -> bool {
        self.bytes += bytes.len();
        self.arrived += 1;
        match self.kept.insert(id, bytes) {
            Some(before) => self.bytes -= before.len(),
            None => self.order.push_back(id),
        }
        while self.bytes > PAYLOAD_CACHE_BYTES && self.kept.len() > 1 {
            let Some(oldest) = self.order.pop_front() else { break };
            self.forget(&oldest);
        }
        // Executed payloads leave stale ids in the queue.
        if self.order.len() > 2 * self.kept.len() + 1024 {
            self.order.retain(|id| self.kept.contains_key(id));
        }
        self.wanted.remove(&id).is_some()
    }

    /// Returns the number of arrivals since the last call.
    pub(crate) fn take_arrived(&mut self) -> usize {
        std::mem::take(&mut self.arrived)
    }

    pub(crate) fn get(&self, id: &BatchId) -> Option<&Bytes> {
        self.kept.get(id)
    }

    /// Drops a payload that has been executed or never will be.
    pub(crate) fn forget(&mut self, id: &BatchId) {
        if let Some(bytes) = self.kept.remove(id) {
            self.bytes -= bytes.len();
        }
        self.wanted.remove(id);
        self.damaged.remove(id);
    }

    /// Returns whether the copy in the WAL is known to be corrupt.
    pub(crate) fn is_corrupt(&self, id: &BatchId) -> bool {
        !self.damaged.is_empty() && self.damaged.contains(id)
    }

    /// Returns whether a payload is awaited.
    pub(crate) fn is_wanted(&self, id: &BatchId) -> bool {
        self.wanted.contains_key(id)
    }

    /// Marks a payload as awaited.
    pub(crate) fn want(&mut self, id: BatchId, now: u64) {
        if self.wanted.len() >= MAX_WANTED {
            self.wanted.clear();
        }
        self.wanted.entry(id).or_insert(Want { since: now, asked: None });
    }

    /// Marks a payload as awaited, and returns whether to request it now. `is_sent` says whether its proxy has probably
    /// sent it already.
    pub(crate) fn is_fetch_due(&mut self, id: BatchId, now: u64, is_sent: bool) -> bool {
        self.want(id, now);
        let grace = if self.is_link_busy(now) { BUSY_PAYLOAD_WAIT_TICKS } else { PAYLOAD_WAIT_TICKS };
        self.wanted.get(&id).is_none_or(|want| !is_sent && want.asked.is_none() || now >= want.since + grace)
    }

    /// Records that a payload is being requested from `peer`, and should arrive by the tick `due`.
    pub(crate) fn asks(&mut self, peer: ReplicaId, id: BatchId, due: u64) {
        self.wanted.insert(id, Want { since: due, asked: Some(peer) });
    }

    pub(crate) fn last_asked(&self, id: &BatchId) -> Option<ReplicaId> {
        self.wanted.get(id)?.asked
    }

    pub(crate) fn is_link_busy(&self, now: u64) -> bool {
        now < self.busy_until
    }

    /// Records that a payload link is saturated: a tick found a message on it still only partly received.
    pub(crate) fn note_busy_link(&mut self, now: u64) {
        self.busy_until = now + PAYLOAD_WAIT_TICKS;
    }

    /// Records that the copy in the WAL is corrupt. If the payload `is_needed` here, it must be fetched again.
    pub(super) fn note_corrupt(&mut self, id: BatchId, is_needed: bool) {
        self.earlier.remove(&id);
        if is_needed {
            self.forget(&id);
            self.damaged.insert(id);
        }
    }

    /// Keeps the corruption of a payload for the repair log. A checkpoint at `instance` covers its batch.
    pub(super) fn report_corrupt(&mut self, fault: Fault, instance: Instance) {
        if let Fault::Corrupt { path, .. } = &fault {
            let (_, covered_at) = self.unreported.entry(path.clone()).or_insert((fault, instance));
            *covered_at = instance.max(*covered_at);
        }
    }

    /// Takes the reported corruption: one fault for each file, and the instance of a checkpoint that covers it.
    pub(crate) fn take_corruption(&mut self) -> impl Iterator<Item = (Fault, Instance)> + use<> {
        std::mem::take(&mut self.unreported).into_values()
    }

    /// Returns the WAL position of a payload from an earlier configuration.
    pub(crate) fn earlier(&self, id: &BatchId) -> Option<LogPosition> {
        self.earlier.get(id).copied()
    }

    pub(super) fn keep_earlier(&mut self, positions: FxHashMap<BatchId, LogPosition>) {
        self.earlier.extend(positions);
    }

    pub(super) fn forget_earlier_before(&mut self, start: LogPosition) {
        self.earlier.retain(|_, position| *position >= start);
    }
}

#[cfg(test)]
mod tests {
    use super::{BatchId, Bytes, PAYLOAD_CACHE_BYTES, Payloads};

    fn id(sequence: u64) -> BatchId {
        BatchId { proxy: 1, incarnation: 1, sequence }
    }

    #[test]
    fn cache_is_bounded_and_evicts_oldest() {
        let mut payloads = Payloads::default();
        let quarter = Bytes::from(vec![0; PAYLOAD_CACHE_BYTES / 4]);
        for sequence in 1..=6 {
            payloads.insert(id(sequence), quarter.clone());
        }
        let kept: Vec<u64> = (1..=6).filter(|sequence| payloads.get(&id(*sequence)).is_some()).collect();
        assert_eq!((kept, payloads.bytes), (vec![3, 4, 5, 6], PAYLOAD_CACHE_BYTES));
        payloads.insert(id(7), Bytes::from(vec![0; 2 * PAYLOAD_CACHE_BYTES]));
        assert!(payloads.get(&id(7)).is_some(), "a payload larger than the cache is kept on its own");
        assert_eq!(payloads.kept.len(), 1);
        payloads.forget(&id(7));
        assert_eq!((payloads.bytes, payloads.kept.len()), (0, 0));
    }

    #[test]
    fn executed_payloads_leave_nothing_behind() {
        let mut payloads = Payloads::default();
        for sequence in 1..100_000 {
            payloads.insert(id(sequence), Bytes::from_static(b"x"));
            payloads.forget(&id(sequence));
        }
        assert!(payloads.order.len() < 2048 && payloads.bytes == 0);
    }

    #[test]
    fn awaited_payload_is_reported_once() {
        let mut payloads = Payloads::default();
        payloads.want(id(1), 5);
        assert!(payloads.insert(id(1), Bytes::new()));
        assert!(!payloads.insert(id(1), Bytes::new()));
    }
}
