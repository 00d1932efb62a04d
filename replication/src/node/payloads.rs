//! Payloads that have arrived and were not executed yet, in memory; and those that somebody waits for.
//!
//! A payload goes into the log when its header is there, so that one write holds both. It stays in memory until it
//! was executed, so that it need not be read again. What is beyond the bound is forgotten: it is in the log, or is
//! asked for again.

use super::Node;
use crate::header::BatchId;
use crate::paxos::{Event, ReplicaId};
use crate::payload_reader::{MAX_READ, PayloadReader, Wanted};
use bytes::Bytes;
use rustc_hash::{FxHashMap, FxHashSet};
use skink_engine::error::Fault;
use skink_engine::log::BodyReader;
use skink_engine::position::{Instance, LogPosition};
use std::collections::VecDeque;

/// Bytes that are kept, at most.
const MAX_BYTES: usize = 64 << 20;
/// Payloads that are waited for, at most.
const MAX_WANTED: usize = 4096;

/// Ticks in which batches may be ordered that are older than a session.
const NEW_SESSION: u64 = 5;

/// Ticks for a payload to come by itself before it is asked for, and before it is asked for again.
const GRACE: u64 = 3;
/// The same while a line is busy with payloads: it is likely among them, and a second copy would hold up the next ones.
const BUSY_GRACE: u64 = 200;

/// What a peer needs a payload for.
#[derive(Clone, Copy)]
pub(super) enum Need {
    /// A vote or a client waits for it.
    Urgent,
    /// A replay is going to: these are read one after the other, as they lie in the log.
    Old,
}

/// A payload that somebody waits for.
struct Want {
    /// The tick at which that began, or at which it was last asked for.
    since: u64,
    /// Who was asked last.
    asked: Option<ReplicaId>,
}

/// Payloads in memory.
#[derive(Default)]
pub(super) struct Payloads {
    kept: FxHashMap<BatchId, Bytes>,
    /// In which order they came; some are gone already.
    order: VecDeque<BatchId>,
    bytes: usize,
    /// How many have come since somebody asked.
    arrived: usize,
    wanted: FxHashMap<BatchId, Want>,
    /// The tick up to which a line counts as busy.
    busy_until: u64,
    /// Those that the log does not hold any more, as it was damaged.
    damaged: FxHashSet<BatchId>,
    /// Read those that others ask for, one for each [`Need`]: neither kind waits behind the other. Without them, the node does.
    readers: Option<[PayloadReader; 2]>,
}

impl Payloads {
    /// Keeps one; whether somebody waits for it.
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
        // What was executed leaves its place in the order behind.
        if self.order.len() > 2 * self.kept.len() + 1024 {
            self.order.retain(|id| self.kept.contains_key(id));
        }
        self.wanted.remove(&id).is_some()
    }

    /// How many have come since this was last asked.
    pub(super) fn take_arrived(&mut self) -> usize {
        std::mem::take(&mut self.arrived)
    }

    pub(super) fn get(&self, id: &BatchId) -> Option<&Bytes> {
        self.kept.get(id)
    }

    /// It was executed, or never will be.
    pub(super) fn forget(&mut self, id: &BatchId) {
        if let Some(bytes) = self.kept.remove(id) {
            self.bytes -= bytes.len();
        }
        self.wanted.remove(id);
        self.damaged.remove(id);
    }

    /// Whether the log's copy is known to be damaged.
    pub(super) fn is_damaged(&self, id: &BatchId) -> bool {
        !self.damaged.is_empty() && self.damaged.contains(id)
    }

    /// Whether somebody waits for it.
    pub(super) fn is_wanted(&self, id: &BatchId) -> bool {
        self.wanted.contains_key(id)
    }

    /// Somebody waits for it.
    pub(super) fn want(&mut self, id: BatchId, now: u64) {
        if self.wanted.len() >= MAX_WANTED {
            self.wanted.clear();
        }
        self.wanted.entry(id).or_insert(Want { since: now, asked: None });
    }

    /// The same; whether it is to be asked for now. `is_sent` if its proxy has sent it here, as far as one can tell.
    pub(super) fn is_question_due(&mut self, id: BatchId, now: u64, is_sent: bool) -> bool {
        self.want(id, now);
        let grace = if self.is_line_busy(now) { BUSY_GRACE } else { GRACE };
        self.wanted.get(&id).is_none_or(|want| !is_sent && want.asked.is_none() || now >= want.since + grace)
    }

    /// It is asked for.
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

    /// How many old ones are being read for others.
    pub(super) fn reading(&mut self) -> usize {
        self.reader(Need::Old).map_or(0, |reader| reader.under_way())
    }
}

impl Node {
    pub(super) fn payload_in_memory(&self, id: &BatchId) -> Option<Bytes> {
        self.payloads.get(id).cloned().or_else(|| self.batches.get(id).map(|own| own.payload.clone()))
    }

    /// Whether a new batch's payload was sent here, as far as one can tell: it is sent once, in the sessions that there are then.
    pub(super) fn may_be_on_its_way(&self, id: &BatchId) -> bool {
        let session = super::replica_of(id.proxy).and_then(|from| self.sessions.get(&from));
        session.is_some_and(|session| self.now >= session.since + NEW_SESSION)
    }

    /// A tick finds more of a message on a connection for payloads, and not all of it: that line has all that it can carry.
    pub fn line_is_busy(&mut self) {
        self.payloads.busy_until = self.now + GRACE;
    }

    pub(super) fn payload_arrived(&mut self, id: BatchId, bytes: Bytes) -> Result<(), Fault> {
        // A batch may have a second place in the log, which needs its payload, too.
        if self.execution.is_over(&id) && !self.payloads.is_wanted(&id) {
            return Ok(());
        }
        if self.payloads.insert(id, bytes) {
            self.store_payload(id)?;
        }
        self.is_stirred |= self.is_demanded(&id);
        Ok(())
    }

    /// From now on, payloads that others ask for are read by such readers.
    pub(crate) fn set_payload_readers(&mut self, new: impl Fn() -> PayloadReader) {
        self.payloads.readers = Some([new(), new()]);
    }

    /// Sends a peer a payload that the log has. One that is not written yet is asked for again.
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

    /// Sends what was read for others meanwhile.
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
        self.courtesy.give_of_log(bytes.len());
        self.send_payload(peer, id, bytes);
    }

    fn read_and_send(&mut self, Wanted { peer, id, position }: Wanted) -> Result<(), Fault> {
        let files = self.engine.log_files();
        match BodyReader::new(files).read(position) {
            Ok(bytes) => self.send_old_payload(peer, id, bytes.into()),
            // A checkpoint has just let go of it, in the background. The peer asks again, and gets that one.
            Err(_) if position < files.start()? => {}
            // Another copy has taken its place since it was asked for.
            Err(Fault::Corrupt { .. }) if self.protocol.payload(&id).is_some_and(|present| present != position) => {}
            Err(fault @ Fault::Corrupt { .. }) => self.payload_damaged(id, None, &fault),
            Err(fault) => return Err(fault),
        }
        Ok(())
    }

    /// The log's copy of a payload is damaged. Others have it: here it is as if it had never come. `needed` is its instance, if it is
    /// yet to be executed.
    pub(super) fn payload_damaged(&mut self, id: BatchId, needed: Option<Instance>, fault: &Fault) {
        tracing::error!(%fault, "a batch in the log is damaged: the others have it");
        self.members.forget_payload(&id);
        self.protocol.handle(Event::PayloadLost { id, needed });
        match needed {
            Some(_) => {
                self.payloads.forget(&id);
                self.payloads.damaged.insert(id);
            }
            // Who needs it gets a checkpoint that has what it did.
            None => self.make_room(),
        }
    }

    /// Puts a payload into the log that is in memory; whether it is there now. The first copy counts.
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
    fn memory_is_bounded_and_the_oldest_goes_first() {
        let mut payloads = Payloads::default();
        let quarter = Bytes::from(vec![0; MAX_BYTES / 4]);
        for sequence in 1..=6 {
            payloads.insert(id(sequence), quarter.clone());
        }
        let kept: Vec<u64> = (1..=6).filter(|sequence| payloads.get(&id(*sequence)).is_some()).collect();
        assert_eq!((kept, payloads.bytes), (vec![3, 4, 5, 6], MAX_BYTES));
        payloads.insert(id(7), Bytes::from(vec![0; 2 * MAX_BYTES]));
        assert!(payloads.get(&id(7)).is_some(), "one that is larger than all room is kept alone");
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
    fn who_waits_is_told_once() {
        let mut payloads = Payloads::default();
        payloads.want(id(1), 5);
        assert!(payloads.insert(id(1), Bytes::new()));
        assert!(!payloads.insert(id(1), Bytes::new()));
    }
}
