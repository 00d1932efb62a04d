//! The in-memory Paxos state: the retained log, promise, accepted round, decided index and payload positions.
//!
//! ```text
//! 1 ............ base | kept ........ decided ........ len
//!   (checkpoint)        (payloads may be missing | payloads present: O1)
//! ```
//!
//! Changes accumulate in the open cycle until it is closed with a WAL frame. Lengths count from the start of the
//! configuration. The prefix below `base` is covered by this replica's checkpoint (rule 1).
//!
//! A *stop sign* ends a configuration's log, and is stored beside the entries. The method `cut` truncates the end of
//! the log, and is unrelated to a checkpoint's cut. The numbered rules are in `docs/internals/consensus.md`.
//! `rules.hold(..)` is always true in a server. Only tests switch a rule off, to show that it is necessary.

mod durable;

pub use durable::DurableState;

use super::configuration::{Ballot, Configuration, ReplicaId};
use super::durability::{CycleNumber, CycleState, Durability};
use super::entry::Entry;
use super::frame::{OrderingFrame, StopSign, Suffix};
use super::rules::{Rule, Rules};
use crate::types::header::BatchId;
use rustc_hash::FxHashMap;
use skink_engine::position::LogPosition;
use std::collections::{BTreeMap, VecDeque};

/// A retained entry, the cycle whose frame holds it, and running totals of payload bytes and keys up to it.
#[derive(Debug, Clone)]
struct Kept {
    entry: Entry,
    cycle: CycleNumber,
    payload_bytes: u64,
    keys: u64,
}

/// The changes of the open cycle.
#[derive(Debug, Default)]
struct OpenCycle {
    is_dirty: bool,
    /// The minimum log length during the cycle.
    shortest: Option<usize>,
    payloads: Vec<(BatchId, LogPosition)>,
}

/// WAL locations of truncated entries. A restart still finds them until the truncating frame is durable.
#[derive(Debug)]
struct Replaced {
    /// The cycle that truncated them.
    by: CycleNumber,
    /// The earliest frame and the earliest payload that they need.
    cycle: CycleNumber,
    payload: Option<LogPosition>,
}

#[derive(Debug)]
pub(super) struct LogState {
    configuration: Configuration,
    rules: Rules,
    base: usize,
    /// The base written to frames. Unlike `base`, it ignores the entries that `forget_below` drops only from memory.
    written_base: usize,
    kept: VecDeque<Kept>,
    /// Entries truncated by the last checkpoint, freed incrementally.
    dropped: VecDeque<Kept>,
    decided: usize,
    promise: Ballot,
    accepted_round: Ballot,
    stop_sign: Option<StopSign>,
    incarnations: BTreeMap<ReplicaId, u64>,
    payloads: FxHashMap<BatchId, LogPosition>,
    /// A restart reads the WAL from here on. It would not find earlier payloads, so they cannot back newly accepted
    /// entries.
    read_from: LogPosition,
    open: OpenCycle,
    replaced: Vec<Replaced>,
    durability: Durability,
    /// The last frame without its entries and payload positions, for tests that split frames.
    last_frame: OrderingFrame,
}

impl LogState {
    pub(super) fn new(durable: DurableState, rules: Rules) -> LogState {
        let len = durable.base + durable.entries.len() + usize::from(durable.stop_sign.is_some());
        let facts = CycleState {
            cycle: durable.last_cycle,
            promise: durable.promise,
            accepted_round: durable.accepted_round,
            written: len,
            len,
        };
        let mut state = LogState {
            last_frame: OrderingFrame {
                configuration: durable.configuration.id(),
                base: durable.configuration.instance(durable.base),
                decided: durable.configuration.instance(durable.decided),
                promise: durable.promise,
                accepted_round: durable.accepted_round,
                stop_sign: durable.stop_sign.clone(),
                incarnations: durable.incarnations.clone().into_iter().collect(),
                suffix: None,
                payloads: Vec::new(),
            },
            configuration: durable.configuration,
            rules,
            base: durable.base,
            written_base: durable.base,
            kept: VecDeque::with_capacity(durable.entries.len()),
            dropped: VecDeque::new(),
            decided: durable.decided,
            promise: durable.promise,
            accepted_round: durable.accepted_round,
            stop_sign: durable.stop_sign,
            incarnations: durable.incarnations,
            payloads: durable.payloads,
            read_from: LogPosition::ZERO,
            open: OpenCycle::default(),
            replaced: Vec::new(),
            durability: Durability::new(facts),
        };
        for (entry, cycle) in durable.entries {
            state.push(entry, cycle);
        }
        state
    }

    // ---- reading ----

    pub(super) fn base(&self) -> usize {
        self.base
    }

    /// Returns the log length excluding a stop sign, as OmniPaxos counts it.
    pub(super) fn entries_len(&self) -> usize {
        self.base + self.kept.len()
    }

    /// Returns the log length including a stop sign.
    pub(super) fn len(&self) -> usize {
        self.entries_len() + usize::from(self.stop_sign.is_some())
    }

    pub(super) fn decided(&self) -> usize {
        self.decided
    }

    pub(super) fn promise(&self) -> Ballot {
        self.promise
    }

    pub(super) fn accepted_round(&self) -> Ballot {
        self.accepted_round
    }

    pub(super) fn stop_sign(&self) -> Option<&StopSign> {
        self.stop_sign.as_ref()
    }

    pub(super) fn incarnation(&self, replica: ReplicaId) -> Option<u64> {
        self.incarnations.get(&replica).copied()
    }

    pub(super) fn incarnations(&self) -> &BTreeMap<ReplicaId, u64> {
        &self.incarnations
    }

    pub(super) fn durability(&self) -> &Durability {
        &self.durability
    }

    /// Returns the entry at a zero-based position, if retained, and the cycle whose frame holds it.
    pub(super) fn entry(&self, at: usize) -> Option<(&Entry, CycleNumber)> {
        let kept = self.kept.get(at.checked_sub(self.base)?)?;
        Some((&kept.entry, kept.cycle))
    }

    /// Iterates over the retained entries from position `from`.
    pub(super) fn entries_from(&self, from: usize) -> impl Iterator<Item = &Entry> {
        self.kept.iter().skip(from.saturating_sub(self.base)).map(|kept| &kept.entry)
    }

    pub(super) fn payload(&self, id: &BatchId) -> Option<LogPosition> {
        self.payloads.get(id).copied()
    }

    /// Returns whether a payload is in the part of the WAL that a restart reads.
    pub(super) fn has_payload(&self, id: &BatchId) -> bool {
        self.payloads.get(id).is_some_and(|position| *position >= self.read_from)
    }

    /// Returns whether the entry's payload, if it has one, is in the WAL.
    pub(super) fn is_complete(&self, entry: &Entry) -> bool {
        entry.payload().is_none_or(|id| self.has_payload(&id))
    }

    /// Returns the total payload bytes of undecided entries.
    pub(super) fn undecided_bytes(&self) -> u64 {
        // The totals are running ones, so subtract that of the last decided entry, or of all before the retained ones.
        let until = |len: usize| {
            len.checked_sub(self.base + 1).and_then(|at| self.kept.get(at)).map_or(0, |kept| kept.payload_bytes)
        };
        let all = self.kept.back().map_or(0, |kept| kept.payload_bytes);
        let dropped = self.kept.front().map_or(0, |kept| kept.payload_bytes - kept.entry.payload_len());
        all - until(self.decided.min(self.entries_len())).max(dropped)
    }

    /// Returns, in constant time, an upper bound on the encoded bytes of the retained entries from position `from`.
    pub(super) fn max_encoded_len(&self, from: usize) -> u64 {
        let at = from.saturating_sub(self.base);
        let (Some(first), Some(last)) = (self.kept.get(at), self.kept.back()) else { return 0 };
        let keys = last.keys - first.keys + first.entry.key_count() as u64;
        4 * keys + Entry::MAX_FIXED_LEN * (self.kept.len() - at) as u64
    }

    /// Returns the position of the first entry accepted in the open cycle.
    pub(super) fn open_from(&self) -> usize {
        self.open.shortest.unwrap_or(self.entries_len())
    }

    /// Returns the length up to which entries may be executed in order (rule 7). It is below the decided index if a
    /// quorum of other replicas has written them first.
    pub(super) fn deliverable(&self) -> usize {
        match self.rules.hold(Rule::DeliverDurable) {
            true => self.decided.min(self.durability.durable().len),
            false => self.decided,
        }
    }

    /// Returns the earliest cycle whose frame the WAL must retain: that of the first retained entry from position
    /// `from`, or else the last durable one.
    pub(super) fn needed_cycle(&self, from: usize) -> CycleNumber {
        let first = self.kept.get(from.saturating_sub(self.base)).map(|kept| kept.cycle);
        self.replaced.iter().map(|replaced| replaced.cycle).chain(first).fold(self.durability.durable().cycle, Ord::min)
    }

    /// Returns the earliest payload that the WAL must retain for the entries from position `from`. With `is_pinned`,
    /// every payload that a restart reads also counts.
    pub(super) fn needed_payload(&self, from: usize, is_pinned: bool) -> Option<LogPosition> {
        let pinned = is_pinned.then(|| self.payloads.values().copied().filter(|at| *at >= self.read_from).min());
        let named = self.entries_from(from).filter_map(Entry::payload);
        named
            .filter_map(|id| self.payload(&id))
            .chain(self.replaced.iter().filter_map(|replaced| replaced.payload))
            .chain(pinned.flatten())
            .min()
    }

    // ---- changing ----

    pub(super) fn append(&mut self, entries: Vec<Entry>) {
        if entries.is_empty() {
            return;
        }
        self.cut(self.entries_len());
        let cycle = self.durability.last_closed().next();
        // Free as many entries as are appended, so that deferred freeing never increases memory use.
        self.free_dropped(entries.len());
        self.kept.reserve(entries.len());
        for entry in entries {
            if let Some(id) = entry.payload().filter(|id| !self.has_payload(id)) {
                let at = self.entries_len();
                assert!(
                    at < self.decided,
                    "O1: a header is accepted only with its payload in the log ({entry:?} at {at})"
                );
                // A copy from before the last cut is removed with its file, possibly before the entry is executed.
                self.payloads.remove(&id);
            }
            self.push(entry, cycle);
        }
    }

    fn push(&mut self, entry: Entry, cycle: CycleNumber) {
        let (bytes, keys) = self.kept.back().map_or((0, 0), |kept| (kept.payload_bytes, kept.keys));
        let (payload_bytes, keys) = (bytes + entry.payload_len(), keys + entry.key_count() as u64);
        self.kept.push_back(Kept { entry, cycle, payload_bytes, keys });
    }

    pub(super) fn rules(&self) -> Rules {
        self.rules
    }

    /// Truncates the log to `len` entries.
    pub(super) fn cut(&mut self, len: usize) {
        assert!((self.base..=self.entries_len()).contains(&len), "truncation outside the retained log");
        if len < self.len() && self.rules.hold(Rule::DurableFalls) {
            self.durability.cut(len);
        }
        if len < self.entries_len() {
            let (cycle, payload) = (self.needed_cycle(len), self.needed_payload(len, false));
            self.replaced.push(Replaced { by: self.durability.last_closed().next(), cycle, payload });
        }
        self.kept.truncate(len - self.base);
        self.open.is_dirty = true;
        self.open.shortest = Some(self.open.shortest.unwrap_or(len).min(len));
    }

    pub(super) fn set_promise(&mut self, promise: Ballot) {
        assert!(promise >= self.promise, "promises only rise");
        self.open.is_dirty |= promise != self.promise;
        self.promise = promise;
    }

    pub(super) fn set_accepted_round(&mut self, round: Ballot) {
        self.open.is_dirty |= round != self.accepted_round;
        self.accepted_round = round;
    }

    pub(super) fn set_decided(&mut self, decided: usize) {
        assert!(decided >= self.decided, "the decided index only rises");
        // This does not need its own frame: a quorum holds the decided entries, and a restart relearns the index. The
        // next frame records it.
        self.decided = decided;
    }

    /// Returns whether the decided index is ahead of the last frame.
    pub(super) fn is_decided_unwritten(&self) -> bool {
        self.last_frame.decided < self.configuration.instance(self.decided)
    }

    /// Forces the open cycle to write a frame.
    pub(super) fn write_decided(&mut self) {
        self.open.is_dirty = true;
    }

    pub(super) fn set_stop_sign(&mut self, stop_sign: Option<StopSign>) {
        if self.stop_sign.is_some() {
            self.durability.cut(self.entries_len());
        }
        self.open.is_dirty |= stop_sign != self.stop_sign;
        self.stop_sign = stop_sign;
    }

    /// Sets this replica's own incarnation. The data directory's label already stores it, so no frame is needed.
    pub(super) fn note_incarnation(&mut self, own: ReplicaId, incarnation: u64) {
        self.incarnations.insert(own, incarnation);
    }

    pub(super) fn set_incarnation(&mut self, replica: ReplicaId, incarnation: u64) {
        self.open.is_dirty |= self.incarnations.insert(replica, incarnation) != Some(incarnation);
    }

    pub(super) fn add_payload(&mut self, id: BatchId, position: LogPosition) {
        // Ignore a second copy: the first may already be durable, and accepted entries rely on it.
        if !self.has_payload(&id) {
            self.payloads.insert(id, position);
            self.open.is_dirty = true;
            self.open.payloads.push((id, position));
        }
    }

    /// Forgets a payload whose copy in the WAL is corrupt.
    pub(super) fn lose_payload(&mut self, id: &BatchId) {
        self.payloads.remove(id);
    }

    pub(super) fn take_payloads(&mut self) -> FxHashMap<BatchId, LogPosition> {
        std::mem::take(&mut self.payloads)
    }

    /// Records the position from which a restart will read the WAL once the latest cut's checkpoint is durable.
    pub(super) fn set_read_from(&mut self, position: LogPosition) {
        self.read_from = self.read_from.max(position);
    }

    /// Forgets the payloads in the removed WAL files before this position.
    pub(super) fn forget_payloads(&mut self, before: LogPosition) {
        self.payloads.retain(|_, position| *position >= before);
        self.open.payloads.retain(|(_, position)| *position >= before);
    }

    /// Returns how many of the last entries below `len` fit within `most` entries and `most_keys` keys.
    pub(super) fn tail(&self, len: usize, most: usize, most_keys: usize) -> usize {
        let end = len.saturating_sub(self.base).min(self.kept.len());
        let mut keys = 0;
        let is_within = |kept: &&Kept| {
            keys += kept.entry.key_count();
            keys <= most_keys
        };
        self.kept.range(..end).rev().take(most).take_while(is_within).count()
    }

    /// Truncates the prefix of length `len`, which a local checkpoint covers.
    pub(super) fn drop_below(&mut self, len: usize) {
        assert!(len <= self.deliverable().min(self.entries_len()), "only executed entries are dropped");
        if len > self.written_base {
            // Move the retained entries, since they are fewer.
            self.dropped.clear();
            self.dropped.extend(self.kept.drain(len.saturating_sub(self.base)..));
            std::mem::swap(&mut self.kept, &mut self.dropped);
            self.base = self.base.max(len);
            self.written_base = len;
            self.open.is_dirty = true;
        }
    }

    /// Frees up to `count` truncated entries and returns whether there were any.
    pub(super) fn free_dropped(&mut self, count: usize) -> bool {
        self.dropped.drain(..count.min(self.dropped.len())).len() > 0
    }

    /// Drops executed entries below `len`, which no peer will request, from memory only. The WAL keeps them until a
    /// checkpoint covers them.
    pub(super) fn forget_below(&mut self, len: usize) {
        assert!(len <= self.deliverable().min(self.entries_len()), "only executed entries are forgotten");
        for kept in self.kept.drain(..len.saturating_sub(self.base)) {
            if let Some(id) = kept.entry.payload() {
                self.payloads.remove(&id);
            }
        }
        self.base = self.base.max(len);
    }

    /// Replaces the prefix of length `len` with a donor's checkpoint (rule 3).
    pub(super) fn install(&mut self, len: usize, promise: Ballot) {
        if self.entries_len() < len || !self.rules.hold(Rule::KeepTail) {
            self.kept.clear();
            self.base = len;
            self.stop_sign = None;
            self.open.shortest = Some(len);
        } else if len > self.base {
            self.kept.drain(..len - self.base);
            self.base = len;
        }
        self.written_base = self.base;
        self.open.is_dirty = true;
        self.decided = self.decided.max(len);
        if self.rules.hold(Rule::RaisePromise) {
            self.promise = self.promise.max(promise);
        }
        if !self.rules.hold(Rule::KeepRound) {
            self.accepted_round = self.accepted_round.max(promise);
        }
        self.durability.covered(len);
    }

    // ---- cycles ----

    /// Returns the cycle that must be durable before a peer may rely on the current state.
    pub(super) fn present_cycle(&self) -> CycleNumber {
        let closed = self.durability.last_closed();
        if self.open.is_dirty { closed.next() } else { closed }
    }

    /// Closes the open cycle if anything changed. Its frames (normally one) must be appended to the WAL together.
    pub(super) fn close_cycle(&mut self) -> Option<(CycleNumber, Vec<OrderingFrame>)> {
        if !self.open.is_dirty {
            return None;
        }
        let cycle = self.present_cycle();
        let OpenCycle { shortest, payloads, .. } = std::mem::take(&mut self.open);
        let suffix = shortest.map(|shortest| {
            let from = shortest.max(self.base);
            let entries = self.entries_from(from).cloned().collect();
            Suffix { after: self.configuration.instance(from), entries }
        });
        let small = OrderingFrame {
            configuration: self.configuration.id(),
            base: self.configuration.instance(self.written_base),
            decided: self.configuration.instance(self.decided),
            promise: self.promise,
            accepted_round: self.accepted_round,
            stop_sign: self.stop_sign.clone(),
            incarnations: self.incarnations.iter().map(|(replica, incarnation)| (*replica, *incarnation)).collect(),
            suffix: None,
            payloads: Vec::new(),
        };
        let len = self.len();
        assert!(self.decided <= len, "the log contains all decided entries");
        let facts = CycleState { cycle, promise: self.promise, accepted_round: self.accepted_round, written: len, len };
        self.durability.close(facts);
        let frame = OrderingFrame { suffix, payloads, ..small.clone() };
        let before = std::mem::replace(&mut self.last_frame, small);
        if self.rules.hold(Rule::OneFrame) {
            return Some((cycle, vec![frame]));
        }
        // Only in tests: a crash between two frames keeps the entries but loses their round.
        let entries_first = OrderingFrame { suffix: frame.suffix.clone(), ..before };
        Some((cycle, vec![entries_first, OrderingFrame { suffix: None, ..frame }]))
    }

    pub(super) fn advance_durable(&mut self, cycle: CycleNumber) {
        self.durability.advance(cycle);
        self.replaced.retain(|replaced| replaced.by > cycle);
    }
}

#[cfg(test)]
mod tests;
