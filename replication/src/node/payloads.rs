//! The payload cache: payloads that have arrived but are not yet executed, and the set of awaited payloads.
//!
//! A payload is appended to the WAL once its header is there, so that one write holds both. It stays cached until it is
//! executed, so that it need not be read back. Beyond the size limit the oldest payloads are evicted; they are then
//! read from the WAL or requested again.

use super::Node;
use crate::header::BatchId;
use crate::paxos::{Event, ReplicaId};
use crate::payload_reader::{MAX_READ, PayloadReader, Wanted};
use bytes::Bytes;
use rustc_hash::{FxHashMap, FxHashSet};
use skink_engine::error::Fault;
use skink_engine::position::{Instance, LogPosition};
use skink_engine::wal::BodyReader;
use std::collections::VecDeque;

/// Maximum size of the cache in bytes.
const MAX_BYTES: usize = 64 << 20;
/// Maximum number of awaited payloads.
const MAX_WANTED: usize = 4096;

/// Ticks after a session opens during which batches that predate it may still be ordered.
const NEW_SESSION: u64 = 5;

/// Ticks to wait for a payload before requesting it, and between requests.
const GRACE: u64 = 3;
/// The same delay while a link is saturated with payloads. The payload is probably queued, and a duplicate would delay
/// later ones.
const BUSY_GRACE: u64 = 200;

/// Why a peer needs a payload.
#[derive(Clone, Copy)]
pub(super) enum Need {
    /// A vote or a client is waiting for it.
    Urgent,
    /// A replay will need it. These payloads are read sequentially, in WAL order.
    Old,
}

/// An awaited payload.
struct Want {
    /// The tick at which the wait began, or of the last request.
    since: u64,
    /// The peer that was asked last.
    asked: Option<ReplicaId>,
}

/// The payload cache.
#[derive(Default)]
pub(super) struct Payloads {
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
    /// Background readers for the payloads that peers request, one per [`Need`] so that neither kind waits behind the
    /// other. Without them the node reads synchronously.
    readers: Option<[PayloadReader; 2]>,
}

impl Payloads {
    /// Caches a payload. Returns whether it was awaited.
    pub(super) fn insert(&mut self, id: BatchId, bytes: Bytes) -> bool {
        self.bytes += bytes.len();
        self.arrived += 1;
        match self.kept.insert(id, bytes) {
            Some(before) => self.bytes -= before.len(),
            None => self.order.push_back(id),
        }
        while self.bytes > MAX_BYTES && self.kept.len() > 1 {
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
    pub(super) fn take_arrived(&mut self) -> usize {
        std::mem::take(&mut self.arrived)
    }

    pub(super) fn get(&self, id: &BatchId) -> Option<&Bytes> {
        self.kept.get(id)
    }

    /// Drops a payload that has been executed or never will be.
    pub(super) fn forget(&mut self, id: &BatchId) {
        if let Some(bytes) = self.kept.remove(id) {
            self.bytes -= bytes.len();
        }
        self.wanted.remove(id);
        self.damaged.remove(id);
    }

    /// Returns whether the copy in the WAL is known to be corrupt.
    pub(super) fn is_damaged(&self, id: &BatchId) -> bool {
        !self.damaged.is_empty() && self.damaged.contains(id)
    }

    /// Returns whether a payload is awaited.
    pub(super) fn is_wanted(&self, id: &BatchId) -> bool {
        self.wanted.contains_key(id)
    }

    /// Marks a payload as awaited.
    pub(super) fn want(&mut self, id: BatchId, now: u64) {
        if self.wanted.len() >= MAX_WANTED {
            self.wanted.clear();
        }
        self.wanted.entry(id).or_insert(Want { since: now, asked: None });
    }

    /// Marks a payload as awaited, and returns whether to request it now. `is_sent` says whether its proxy has probably
    /// sent it already.
    pub(super) fn is_fetch_due(&mut self, id: BatchId, now: u64, is_sent: bool) -> bool {
        self.want(id, now);
        let grace = if self.is_line_busy(now) { BUSY_GRACE } else { GRACE };
        self.wanted.get(&id).is_none_or(|want| !is_sent && want.asked.is_none() || now >= want.since + grace)
    }

    /// Records that a payload is being requested from `peer`.
    pub(super) fn asks(&mut self, peer: ReplicaId, id: BatchId, now: u64) {
        self.wanted.insert(id, Want { since: now, asked: Some(peer) });
    }

    pub(super) fn last_asked(&self, id: &BatchId) -> Option<ReplicaId> {
        self.wanted.get(id)?.asked
    }

    pub(super) fn is_line_busy(&self, now: u64) -> bool {
        now < self.busy_until
    }

    fn reader(&mut self, need: Need) -> Option<&mut PayloadReader> {
        Some(&mut self.readers.as_mut()?[need as usize])
    }

    /// Returns the number of old payloads being read for peers.
    pub(super) fn reading(&mut self) -> usize {
        self.reader(Need::Old).map_or(0, |reader| reader.in_flight())
    }
}

impl Node {
    pub(super) fn payload_in_memory(&self, id: &BatchId) -> Option<Bytes> {
        self.payloads.get(id).cloned().or_else(|| self.batches.get(id).map(|own| own.payload.clone()))
    }

    /// Returns whether a new batch's payload was probably sent here. It is broadcast once, in the sessions open at that
    /// time.
    pub(super) fn may_be_in_flight(&self, id: &BatchId) -> bool {
        let session = super::replica_of(id.proxy).and_then(|from| self.sessions.get(&from));
        session.is_some_and(|session| self.now >= session.since + NEW_SESSION)
    }

    /// Records that a payload link is saturated: a tick found a message on it still only partly received.
    pub fn line_is_busy(&mut self) {
        self.payloads.busy_until = self.now + GRACE;
    }

    pub(super) fn payload_arrived(&mut self, id: BatchId, bytes: Bytes) -> Result<(), Fault> {
        // A batch can appear twice in the Paxos log, and the second entry needs the payload too.
        if self.execution.is_over(&id) && !self.payloads.is_wanted(&id) {
            return Ok(());
        }
        if self.payloads.insert(id, bytes) {
            self.store_payload(id)?;
        }
        self.needs_poll |= self.is_demanded(&id);
        Ok(())
    }

    /// Makes readers created by `new` read the payloads that peers request from now on.
    pub(crate) fn set_payload_readers(&mut self, new: impl Fn() -> PayloadReader) {
        self.payloads.readers = Some([new(), new()]);
    }

    /// Sends a payload from the WAL to a peer. If it is not written yet, nothing is sent and the peer asks again.
    pub(super) fn send_payload_at(
        &mut self,
        peer: ReplicaId,
        id: BatchId,
        position: LogPosition,
        need: Need,
    ) -> Result<(), Fault> {
        let wanted = Wanted { peer, id, position };
        if let Some(bytes) = self.payload_in_memory(&id) {
            self.send_payload(peer, id, bytes);
        } else if self.log.is_written(position) && !self.payloads.reader(need).is_some_and(|reader| reader.ask(wanted))
        {
            self.read_and_send(wanted)?;
        }
        Ok(())
    }

    /// Sends the payloads that the background readers have finished.
    pub(super) fn send_read_payloads(&mut self) -> Result<(), Fault> {
        for need in [Need::Urgent, Need::Old] {
            for _ in 0..MAX_READ {
                match self.payloads.reader(need).and_then(PayloadReader::take) {
                    Some((Wanted { peer, id, .. }, Some(bytes))) => self.send_old_payload(peer, id, bytes),
                    Some((wanted, None)) => self.read_and_send(wanted)?,
                    None => break,
                }
            }
        }
        Ok(())
    }

    fn send_old_payload(&mut self, peer: ReplicaId, id: BatchId, bytes: Bytes) {
        self.recovery_throttle.charge_log_bytes(bytes.len());
        self.send_payload(peer, id, bytes);
    }

    fn read_and_send(&mut self, Wanted { peer, id, position }: Wanted) -> Result<(), Fault> {
        let files = self.engine.log_files();
        match BodyReader::new(files).read(position) {
            Ok(bytes) => self.send_old_payload(peer, id, bytes.into()),
            // A background checkpoint has just trimmed the payload. The peer asks again and receives that checkpoint.
            Err(_) if position < files.start()? => {}
            // Another copy has replaced this one since the request.
            Err(Fault::Corrupt { .. }) if self.protocol.payload(&id).is_some_and(|present| present != position) => {}
            Err(fault @ Fault::Corrupt { .. }) => self.payload_damaged(id, None, &fault),
            Err(fault) => return Err(fault),
        }
        Ok(())
    }

    /// Handles a corrupt payload in the WAL by treating it as never received; the peers still have it. `needed` is its
    /// instance, if it has yet to be executed.
    pub(super) fn payload_damaged(&mut self, id: BatchId, needed: Option<Instance>, fault: &Fault) {
        tracing::error!(%fault, "corrupt batch in the WAL; relying on the other replicas' copies");
        self.members.forget_payload(&id);
        self.protocol.handle(Event::PayloadLost { id, needed });
        match needed {
            Some(_) => {
                self.payloads.forget(&id);
                self.payloads.damaged.insert(id);
            }
            // A peer that needs the payload receives a checkpoint that covers it instead.
            None => self.make_room(),
        }
    }

    /// Appends a cached payload to the WAL, unless a copy is already there. Returns whether the WAL now has it.
    pub(super) fn store_payload(&mut self, id: BatchId) -> Result<bool, Fault> {
        if self.protocol.has_payload(&id) {
            return Ok(true);
        }
        let Some(bytes) = self.payload_in_memory(&id) else { return Ok(false) };
        let Some(position) = self.log.append_payload(id, &bytes)? else { return Ok(false) };
        self.protocol.handle(Event::PayloadStored { id, position });
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::{BatchId, Bytes, MAX_BYTES, Payloads};

    fn id(sequence: u64) -> BatchId {
        BatchId { proxy: 1, incarnation: 1, sequence }
    }

    #[test]
    fn cache_is_bounded_and_evicts_oldest() {
        let mut payloads = Payloads::default();
        let quarter = Bytes::from(vec![0; MAX_BYTES / 4]);
        for sequence in 1..=6 {
            payloads.insert(id(sequence), quarter.clone());
        }
        let kept: Vec<u64> = (1..=6).filter(|sequence| payloads.get(&id(*sequence)).is_some()).collect();
        assert_eq!((kept, payloads.bytes), (vec![3, 4, 5, 6], MAX_BYTES));
        payloads.insert(id(7), Bytes::from(vec![0; 2 * MAX_BYTES]));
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
