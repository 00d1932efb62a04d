//! The giving end: a cut is pinned for a replica that comes back, and read as it asks.
//!
//! What somebody there waits for is answered at once. Parts of segments are read by another thread ([`parts`](super::parts)); where there is none, one
//! in a cycle.

use super::message::{Handoff, Versions, VersionsWriter};
use super::parts::{Answer, Asked, PartReader};
use super::{Channel, MAX_ANSWERS, Node};
use crate::paxos::ReplicaId;
use skink_engine::engine::PinnedCut;
use skink_engine::error::Fault;
use skink_engine::key::KeyHash;
use skink_engine::position::Instance;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// Ticks without a question after which a cut is let go.
const PATIENCE: u64 = 500;
/// Ticks that a part may take to read, record by record from a slow disk, before its donor falls silent and is left for another one.
const READING_TICKS: u64 = 3000;
/// Ticks in which a donor that has something left to execute may get to the end of it.
const WISH_TICKS: u64 = 15;
/// To look at so many keys, here and at the other end, counts as a whole part: it takes about as long, though nothing but hashes is sent.
const KEYS_OF_A_PART: usize = 128;
/// Hashes that one question may have.
const MAX_HASHES: usize = 4096;
/// Answers up to this length don't wait behind parts of segments.
const SMALL_ANSWER: usize = 128 << 10;
/// An answer ends with the key that gets it to this length, and the next one begins. With the longest value it fits a message.
const LARGE_ANSWER: usize = 512 << 10;
/// Parts that may be asked for at a time.
const MAX_PARTS: usize = 64;
/// Parts that are being read at a time: they count against what a tick may give only when they are there.
const MAX_BEGUN: usize = 2;

/// A part of a segment that a peer waits for.
struct Awaited {
    base: Instance,
    segment: u16,
    from: u32,
    /// Tick in which it was first asked for.
    since: u64,
    is_begun: bool,
}

/// A cut that is held for a peer.
struct Given {
    cut: Arc<PinnedCut>,
    /// Only what was written up to here is given: the cut itself is that of another donor, if it is older than this one.
    floor: Instance,
    parts: VecDeque<Awaited>,
    heard: u64,
    /// Tick in which something was last asked for, and not only that the cut be held.
    taken: u64,
}

impl Given {
    fn new(cut: PinnedCut, floor: Instance, now: u64) -> Given {
        Given { cut: Arc::new(cut), floor, parts: VecDeque::new(), heard: now, taken: now }
    }
}

/// Who asks for a cut: what it has executed, the lowest that is any good, and how far its log goes.
pub(super) struct Wish {
    pub(super) executed: Instance,
    pub(super) at_least: Instance,
    pub(super) log_end: Instance,
    pub(super) since: u64,
    /// Whether another one gives, who is to be helped. Nobody waits for an answer then.
    pub(super) is_help: bool,
}

/// What is given to others.
#[derive(Default)]
pub(in crate::node) struct Donor {
    given: BTreeMap<ReplicaId, Given>,
    wishes: BTreeMap<ReplicaId, Wish>,
    /// Something that was to be given is damaged.
    is_damaged: bool,
    reader: Option<PartReader>,
    /// For whom a part was begun last.
    last: Option<ReplicaId>,
}

impl Donor {
    pub(super) fn asked(&mut self, peer: ReplicaId, wish: Wish) {
        self.given.remove(&peer);
        self.wishes.insert(peer, wish);
    }

    /// A peer asks for a part of a segment; what it is told at once.
    pub(super) fn pulled(
        &mut self,
        peer: ReplicaId,
        instance: Instance,
        base: Instance,
        segment: u16,
        from: u32,
        now: u64,
    ) -> Option<Handoff> {
        let given = self.given.get_mut(&peer).filter(|given| given.cut.instance() == instance);
        let Some(given) = given else { return Some(Handoff::Refused) };
        (given.heard, given.taken) = (now, now);
        if let Some(part) = given.parts.iter().find(|part| (part.segment, part.from) == (segment, from)) {
            // No keys: a sign of life.
            let sign = Handoff::Keys { instance, hashes: Vec::new(), versions: Versions::default() };
            return (now.saturating_sub(part.since) < READING_TICKS).then_some(sign);
        }
        if given.parts.len() < MAX_PARTS {
            given.parts.push_back(Awaited { base, segment, from, since: now, is_begun: false });
        }
        None
    }

    /// Those who have a cut, first the one whose turn it is.
    fn in_turn(&self) -> Vec<ReplicaId> {
        let mut peers: Vec<ReplicaId> = self.given.keys().copied().collect();
        peers.sort_by_key(|peer| Some(*peer) <= self.last);
        peers
    }

    /// The next part that a peer waits for, with so many bytes.
    fn begin_part(&mut self, peer: ReplicaId, bytes: usize) -> Option<Asked> {
        let Given { cut, floor, parts, .. } = self.given.get_mut(&peer)?;
        let Awaited { base, segment, from, is_begun, .. } = parts.iter_mut().find(|part| !part.is_begun)?;
        (*is_begun, self.last) = (true, Some(peer));
        Some(Asked { peer, cut: Arc::clone(cut), base: *base, floor: *floor, segment: *segment, from: *from, bytes })
    }

    pub(super) fn done(&mut self, peer: ReplicaId, instance: Instance) {
        if self.given.get(&peer).is_some_and(|given| given.cut.instance() == instance) {
            tracing::info!(%peer, "the state is handed over to a replica");
            self.given.remove(&peer);
        }
    }

    pub(in crate::node) fn let_go(&mut self, peer: ReplicaId) {
        self.given.remove(&peer);
        self.wishes.remove(&peer);
    }

    /// For how many a cut is pinned.
    #[cfg(test)]
    pub(in crate::node) fn cuts(&self) -> usize {
        self.given.len()
    }

    /// Lets go of those who have vanished.
    pub(super) fn tick(&mut self, now: u64) {
        self.given.retain(|_, given| now.saturating_sub(given.heard) < PATIENCE);
        self.wishes.retain(|_, wish| now.saturating_sub(wish.since) < PATIENCE);
    }
}

impl Node {
    /// Whether the state is all here (R3).
    fn may_give(&self) -> bool {
        let has_all = !self.handoffs.is_open() && !self.transfers.is_receiving() && !self.lacks_start();
        has_all && !self.needs_backup() && !self.protocol.is_silent() && !self.handoffs.donor.is_damaged
    }

    /// A cut keeps old files: where the disk is full, not for a replica that takes nothing, as its own disk may be full for days.
    pub(super) fn let_go_for_room(&mut self) {
        let now = self.now;
        if !now.is_multiple_of(PATIENCE) || self.handoffs.donor.given.is_empty() {
            return;
        }
        if self.lacks_room() || self.engine.is_disk_full() {
            self.handoffs.donor.given.retain(|_, given| now.saturating_sub(given.taken) < PATIENCE);
        }
    }

    /// Whether what is executed here is as new as it gets, and the state that of an instance: at most moments it is. Who has just
    /// started doesn't know what it has missed.
    fn can_give(&self, at_least: Instance) -> bool {
        self.misses_little()
            && self.execution.is_in_order()
            && self.execution.delivered.len() < self.options.early_lag
            && self.executed() >= at_least
    }

    /// Pins cuts for those who ask, and reads parts for those who have one.
    pub(in crate::node) fn give(&mut self) -> Result<(), Fault> {
        let wishes = std::mem::take(&mut self.handoffs.donor.wishes);
        for (peer, wish) in wishes {
            let executed = self.executed();
            let missing = executed.get().saturating_sub(wish.executed.get());
            let is_again = wish.at_least > Instance::ZERO;
            // Across a change of the members there is more to do than to take versions, unless the other one is behind it already.
            let is_of_one_configuration = self.configuration().start() <= wish.executed.max(wish.at_least);
            if !self.may_give() || !is_of_one_configuration {
                self.refuse(peer, &wish);
                continue;
            }
            if missing < self.options.handoff.lag as u64 && !is_again {
                // Who has just come back itself does not know yet what there is.
                let answer = if self.comes_back() { Handoff::Refused } else { Handoff::Little };
                self.hand(peer, Channel::Control, answer);
                continue;
            }
            // Who was just added needs a jump, and the others may not have said yet that they have gone over.
            let is_added = wish.executed < wish.at_least && wish.at_least == self.configuration().start();
            let is_early = !self.can_give(wish.at_least) || is_added && self.jump_for(peer, wish.log_end).is_none();
            if is_early && self.now.saturating_sub(wish.since) < WISH_TICKS {
                self.handoffs.donor.wishes.insert(peer, wish);
                continue;
            }
            if !self.can_give(wish.at_least) {
                let waiting = self.execution.delivered.len();
                tracing::info!(%peer, missing, waiting, "there is too much to execute here to hand over the state");
                self.refuse(peer, &wish);
                continue;
            }
            let cut = self.engine.pin_lasting(executed, self.time_ms());
            let floor = if wish.is_help { wish.at_least } else { executed };
            self.handoffs.donor.given.insert(peer, Given::new(cut, floor, self.now));
            if wish.is_help {
                self.hand(peer, Channel::Control, Handoff::Helps { floor, instance: executed });
                continue;
            }
            tracing::info!(%peer, instance = %executed, missing, "the state is handed over to a replica that comes back");
            let jump = self.jump_for(peer, wish.log_end).map(Box::new);
            self.hand(peer, Channel::Control, Handoff::Pinned { instance: executed, time_ms: self.time_ms(), jump });
        }
        self.give_parts()
    }

    /// Where what a peer needs is damaged, it gets it from another one. This replica stops when the others can do without it.
    fn damage_matters_here(&mut self, peer: ReplicaId, result: Result<(), Fault>) -> Result<(), Fault> {
        let Err(fault @ Fault::Corrupt { .. }) = result else { return result };
        tracing::error!(%peer, %fault, "the state can't be handed over to a replica: it is damaged");
        self.handoffs.donor.let_go(peer);
        self.handoffs.donor.is_damaged = true;
        self.hand(peer, Channel::Control, Handoff::Refused);
        self.met_damage(fault);
        Ok(())
    }

    fn refuse(&mut self, peer: ReplicaId, wish: &Wish) {
        if !wish.is_help {
            self.hand(peer, Channel::Control, Handoff::Refused);
        }
    }

    /// From now on parts of segments are read by another thread.
    pub(crate) fn set_part_reader(&mut self, reader: PartReader) {
        self.handoffs.donor.reader = Some(reader);
    }

    /// Parts that the other thread was given, and that were not taken from it.
    pub(in crate::node) fn parts_under_way(&self) -> usize {
        self.handoffs.donor.reader.as_ref().map_or(0, PartReader::under_way)
    }

    /// Whether a part of a segment is to be begun.
    pub(in crate::node) fn gives(&self) -> bool {
        let is_asked = |given: &Given| given.parts.iter().any(|part| !part.is_begun);
        self.may_begin_part() && self.handoffs.donor.given.values().any(is_asked)
    }

    fn may_begin_part(&self) -> bool {
        self.courtesy.has_room() && self.parts_under_way() < MAX_BEGUN
    }

    /// Where another thread reads parts, it does so while the log is written.
    pub(in crate::node) fn give_before_write(&mut self) -> Result<(), Fault> {
        if self.handoffs.donor.reader.is_some() { self.give_parts() } else { Ok(()) }
    }

    /// Sends the parts that are read, and begins the next one of each peer.
    fn give_parts(&mut self) -> Result<(), Fault> {
        while let Some((asked, part)) = self.handoffs.donor.reader.as_mut().and_then(PartReader::take) {
            self.give_part(&asked, part)?;
        }
        for peer in self.handoffs.donor.in_turn() {
            let bytes = self.courtesy.part_len(self.options.handoff.part);
            let next = self.may_begin_part().then(|| self.handoffs.donor.begin_part(peer, bytes));
            let Some(asked) = next.flatten() else { continue };
            if !self.handoffs.donor.reader.as_mut().is_some_and(|reader| reader.begin(&asked)) {
                self.give_part(&asked, asked.read())?;
            }
        }
        Ok(())
    }

    fn give_part(&mut self, asked: &Asked, answer: Result<Answer, Fault>) -> Result<(), Fault> {
        let (peer, instance) = (asked.peer, asked.cut.instance());
        let answer = match answer {
            Ok(answer) => Some(answer),
            // Another state took the place of the one that it is of.
            Err(Fault::Refused(_)) => None,
            Err(fault) => return self.damage_matters_here(peer, Err(fault)),
        };
        if let Some(Answer { part, removals, looks }) =
            answer.as_ref().filter(|it| it.part.to > u64::from(it.part.from))
        {
            let look = (self.options.handoff.part / KEYS_OF_A_PART).max(size_of::<u64>());
            let removed: usize = removals.iter().flat_map(|removals| &removals.removed).map(|key| key.len()).sum();
            let bytes = part.versions.len() + removed + looks * look;
            self.courtesy.give(bytes);
        }
        // The peer may have gone, or got another cut, while it was read.
        let given = self.handoffs.donor.given.get_mut(&peer);
        let Some(given) = given.filter(|given| Arc::ptr_eq(&given.cut, &asked.cut)) else { return Ok(()) };
        given.parts.retain(|part| (part.segment, part.from) != (asked.segment, asked.from));
        let Some(Answer { part, removals, .. }) = answer else {
            self.handoffs.donor.given.remove(&peer);
            return Ok(());
        };
        let channel = if part.to > u64::from(part.from) { Channel::Payload } else { Channel::Control };
        let handoff = match removals {
            Some(removals) => Handoff::Changes { instance, part, removals },
            None => Handoff::Range { instance, part },
        };
        self.hand(peer, channel, handoff);
        Ok(())
    }

    /// Versions of keys that somebody waits for.
    pub(super) fn give_keys(&mut self, peer: ReplicaId, instance: Instance, hashes: Vec<u64>) -> Result<(), Fault> {
        let result = self.give_versions(peer, instance, hashes);
        self.damage_matters_here(peer, result)
    }

    fn give_versions(&mut self, peer: ReplicaId, instance: Instance, hashes: Vec<u64>) -> Result<(), Fault> {
        let now = self.now;
        let given = self.handoffs.donor.given.get_mut(&peer);
        let Some(given) = given.filter(|given| given.cut.instance() == instance) else {
            self.hand(peer, Channel::Control, Handoff::Refused);
            return Ok(());
        };
        if hashes.len() > MAX_HASHES {
            return Ok(());
        }
        given.heard = now;
        if !hashes.is_empty() {
            given.taken = now;
        }
        let (mut answers, mut bytes) = (vec![(Vec::new(), VersionsWriter::default())], 0);
        for hash in hashes {
            let Some((answered, versions)) = answers.last_mut().filter(|_| bytes < MAX_ANSWERS) else { break };
            let before = versions.len();
            match given.cut.versions_with(KeyHash::from_raw(hash), &mut |_, version| versions.add(&version)) {
                Err(Fault::Refused(_)) => {
                    self.handoffs.donor.given.remove(&peer);
                    return Ok(());
                }
                result => result?,
            }
            answered.push(hash);
            bytes += versions.len() - before;
            if versions.len() >= LARGE_ANSWER {
                answers.push(Default::default());
            }
        }
        for (hashes, versions) in answers.into_iter().filter(|(hashes, _)| !hashes.is_empty()) {
            let versions = versions.finish();
            let channel = if versions.len() <= SMALL_ANSWER { Channel::Control } else { Channel::Payload };
            if channel == Channel::Payload {
                self.courtesy.give(versions.len());
            }
            self.hand(peer, channel, Handoff::Keys { instance, hashes, versions });
        }
        Ok(())
    }
}
