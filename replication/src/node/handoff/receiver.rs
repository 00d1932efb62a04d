//! The receiving side of a hand-off: requests keys and chunks, validates them and applies them.

use super::active::ChunkRequest;
use super::message::{Chunk, Handoff, Removals, Versions};
use super::{Channel, END, FORESEEN, Node};
use crate::paxos::ReplicaId;
use bytes::Bytes;
use rustc_hash::{FxHashMap, FxHashSet};
use skink_engine::command::{Access, MAX_KEY_LEN};
use skink_engine::engine::Version;
use skink_engine::error::Fault;
use skink_engine::key::{KeyHash, SegmentId};
use skink_engine::position::Instance;
use smallvec::SmallVec;
use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;

/// Ticks for which, until the first client is answered, only keys that clients wait for are requested.
const FIRST_TICKS: u64 = 5;
/// Maximum time debt from slow chunks, in per-tick allowances.
const MAX_TICKS_SPENT: u32 = 50;
/// Approximate maximum of local keys examined per chunk. The donor knows nothing of keys deleted meanwhile, and
/// millions may lie between two of its own. The rest of the chunk is requested again.
const MAX_LOOKED_AT: usize = 4096;
/// Maximum number of deleted keys in a chunk: several times what a donor ever sends.
const MAX_REMOVED: usize = 16 << 10;

/// The work that remains for a chunk after its versions are applied.
struct Settled {
    /// Local keys that are not in the cut.
    gone: Vec<Bytes>,
    /// The digest below which `gone` is complete.
    end: u64,
    /// The number of keys in the cut's chunk below `end`.
    keys: u64,
}

impl Node {
    /// Requests the keys that clients wait for, and some background chunks.
    pub(in crate::node) fn pull(&mut self) {
        let now = self.now;
        let (has_answered, taking) = (self.execution.has_answered, self.options.handoff.taking);
        let accepts_chunks = self.accepts_chunks();
        let Some(open) = self.handoffs.open() else { return };
        let Some(donor) = open.donor else { return };
        let instance = open.snapshot_index;
        let mut asks = Vec::new();
        for hashes in open.next_to_ask(now) {
            asks.push((donor, Handoff::PullKeys { instance, hashes }));
        }
        // Background chunks would delay the first client requests, both here and on the donor.
        let may_begin = has_answered || now.saturating_sub(open.opened) >= FIRST_TICKS;
        let has_time = open.spent < open.time_for_chunks(now, taking);
        let window = if may_begin && accepts_chunks && has_time { open.window(now) } else { 0 };
        let mut all_donors: Vec<_> = open.all_donors().into_iter().map(|source_donor| (0, source_donor)).collect();
        for (asked, (source_donor, _)) in &mut all_donors {
            *asked = open.on_the_way.values().filter(|way| way.source_donor == *source_donor).count();
        }
        for (number, next) in open.segments.iter().enumerate() {
            let segment = number as u16;
            if open.on_the_way.len() >= window * all_donors.len() {
                break;
            }
            if *next >= END || open.on_the_way.contains_key(&segment) {
                continue;
            }
            // Pick the least loaded replica, preferring the primary donor.
            let may_donate = |source_donor: ReplicaId| source_donor == donor || !open.only_donor.contains(&segment);
            let free =
                all_donors.iter_mut().filter(|(asked, (source_donor, _))| *asked < window && may_donate(*source_donor));
            let Some((asked, (source_donor, instance))) = free.min_by_key(|(asked, _)| *asked) else { continue };
            *asked += 1;
            open.on_the_way.insert(segment, ChunkRequest { source_donor: *source_donor, since: now, heard: now });
            let (instance, from, base) = (*instance, *next as u32, open.bases[number]);
            asks.push((*source_donor, Handoff::PullRange { instance, base, segment, from }));
        }
        for (source_donor, ask) in asks {
            self.hand(source_donor, Channel::Control, ask);
        }
    }

    /// Applies versions and returns their count per key hash, or `None` if they are invalid or the disk is full.
    fn adopt(
        &mut self,
        from: ReplicaId,
        versions: &Versions,
        is_right: impl Fn(KeyHash) -> bool,
    ) -> Result<Option<FxHashMap<KeyHash, u64>>, Fault> {
        let max_value_len = self.engine.format().shape.max_value_len as usize;
        let mut came: FxHashMap<KeyHash, u64> = FxHashMap::default();
        let snapshot_index = self.handoffs.open().map_or(Instance::ZERO, |open| open.snapshot_index);
        let mut ahead = versions.iter().flatten();
        for (number, version) in versions.iter().enumerate() {
            if number % FORESEEN == 0 {
                let next = ahead.by_ref().take(FORESEEN);
                let keys: SmallVec<[_; FORESEEN]> =
                    next.map(|version| (self.engine.hash(version.key), Access::Write)).collect();
                self.engine.prefetch_keys(&keys);
            }
            let is_sound = |version: &Version<'_>| {
                let lengths = version.key.len() <= MAX_KEY_LEN && version.value.len() <= max_value_len;
                lengths && version.revision.instance() <= snapshot_index && is_right(self.engine.hash(version.key))
            };
            let Some(version) = version.filter(is_sound) else {
                self.distrust(from);
                return Ok(None);
            };
            match self.engine.adopt(&version) {
                Err(fault) if fault.is_transient() => {
                    self.execution.note_room(Some(&fault.to_string()));
                    return Ok(None);
                }
                result => result?,
            }
            *came.entry(self.engine.hash(version.key)).or_default() += 1;
        }
        self.execution.note_room(None);
        let count: u64 = came.values().sum();
        if let Some(report) = &mut self.handoffs.report {
            report.versions += count;
            report.bytes += versions.len() as u64;
        }
        Ok(Some(came))
    }

    /// Drops a donor or secondary donor that sent an invalid response.
    fn distrust(&mut self, donor: ReplicaId) {
        tracing::error!(%donor, "hand-off donor sent unexpected data; trying another replica");
        match self.handoffs.open() {
            Some(open) if open.donor == Some(donor) => open.donor = None,
            Some(open) => open.lose_secondary(donor),
            None => {}
        }
    }

    /// Applies the response to a key request.
    pub(super) fn take_keys(
        &mut self,
        from: ReplicaId,
        instance: Instance,
        hashes: &[u64],
        versions: &Versions,
    ) -> Result<(), Fault> {
        let now = self.now;
        let Some(open) = self.handoffs.of(from, instance) else { return Ok(()) };
        open.heard = now;
        if hashes.is_empty() {
            return Ok(());
        }
        let hashes: FxHashSet<KeyHash> = hashes.iter().map(|hash| KeyHash::from_raw(*hash)).collect();
        // A key that was requested twice is already present when the second response arrives.
        if hashes.iter().any(|hash| !open.wanted.contains(hash) && !open.has(*hash)) {
            self.distrust(from);
            return Ok(());
        }
        if self.adopt(from, versions, |hash| hashes.contains(&hash))?.is_none() {
            return Ok(());
        }
        // Delete the local keys with these hashes that the donor does not have.
        let mut given: HashSet<&[u8]> = HashSet::new();
        given.extend(versions.iter().flatten().map(|version| version.key));
        for hash in &hashes {
            let mut gone = self.engine.keys_with(*hash, instance)?;
            gone.retain(|key| !given.contains(key.as_ref()));
            if !self.disown(&gone, instance)? {
                return Ok(());
            }
        }
        let Some(open) = self.handoffs.of(from, instance) else { return Ok(()) };
        open.came(&hashes, versions.len(), now);
        if let Some(report) = &mut self.handoffs.report {
            report.pulled_keys += hashes.len() as u64;
        }
        self.needs_poll = true;
        Ok(())
    }

    /// Applies a chunk from the donor or a secondary donor, and charges the time taken. With `removals`, the chunk
    /// lists only changes.
    pub(super) fn range_arrived(
        &mut self,
        from: ReplicaId,
        instance: Instance,
        part: &Chunk,
        removals: Option<&Removals>,
    ) -> Result<(), Fault> {
        let clock = Arc::clone(&self.engine.environment().clock);
        let (started, taking) = (clock.elapsed(), self.options.handoff.taking);
        self.take_range(from, instance, part, removals)?;
        if let Some(open) = self.handoffs.open() {
            // Cap the debt: a long pause in requests would make the donor appear to have failed.
            let spent = open.spent + clock.elapsed().saturating_sub(started);
            open.spent = spent.min(taking * MAX_TICKS_SPENT);
        }
        Ok(())
    }

    fn take_range(
        &mut self,
        from: ReplicaId,
        instance: Instance,
        part: &Chunk,
        removals: Option<&Removals>,
    ) -> Result<(), Fault> {
        let now = self.now;
        let Some(open) = self.handoffs.open() else { return Ok(()) };
        let (snapshot_index, is_donor) = (open.snapshot_index, open.donor == Some(from));
        if !open.all_donors().contains(&(from, instance)) {
            return Ok(());
        }
        if is_donor {
            open.heard = now;
        }
        let (segment, digests) = (SegmentId(part.segment), u64::from(part.from)..part.to);
        let is_next = open.segments.get(segment.index()) == Some(&digests.start);
        if is_next && digests.is_empty() && !is_donor {
            open.only_donor.insert(segment.0);
            open.on_the_way.remove(&segment.0);
            self.needs_poll = true;
            return Ok(());
        }
        if !is_next || digests.is_empty() || digests.end > END {
            return Ok(());
        }
        let count = self.engine.segment_count() as u16;
        let is_in = |hash: KeyHash| hash.segment(count) == segment && digests.contains(&u64::from(hash.digest()));
        let left_out: FxHashSet<KeyHash> = part.left_out.iter().map(|hash| KeyHash::from_raw(*hash)).collect();
        let removed = removals.map_or(&[][..], |removals| &removals.removed);
        let mut named = removed.iter().map(|key| self.engine.hash(key)).chain(left_out.iter().copied());
        if removed.len() > MAX_REMOVED || !named.all(is_in) {
            self.distrust(from);
            return Ok(());
        }
        let Some(came) = self.adopt(from, &part.versions, is_in)? else {
            // The chunk must be requested again.
            if let Some(open) = self.handoffs.open() {
                open.on_the_way.remove(&segment.0);
            }
            return Ok(());
        };
        let settled = match removals {
            Some(removals) => {
                Some(Settled { gone: self.still_here(removed, snapshot_index)?, end: digests.end, keys: removals.keys })
            }
            None => self.compare(segment, digests, came, &part.kept, &left_out)?,
        };
        let Some(Settled { gone, end, keys }) = settled else { return Ok(()) };
        if !self.disown(&gone, snapshot_index)? {
            return Ok(());
        }
        let Some(open) = self.handoffs.open() else { return Ok(()) };
        if let Some(next) = open.segments.get_mut(segment.index()) {
            *next = end;
        }
        open.on_the_way.remove(&segment.0);
        let is_covered = |hash: &&KeyHash| u64::from(hash.digest()) < end;
        let left_out: Vec<KeyHash> =
            left_out.iter().filter(is_covered).filter(|hash| !open.pulled.contains(hash)).copied().collect();
        open.left_out.extend(&left_out);
        for hash in left_out {
            let _ = self.is_covered_by_handoff(hash);
        }
        if let Some(report) = &mut self.handoffs.report {
            report.keys = report.keys.saturating_add(keys);
            report.segments.0 += u64::from(end >= END);
            report.helped_bytes += if is_donor { 0 } else { part.versions.len() as u64 };
        }
        self.needs_poll = true;
        Ok(())
    }

    /// Returns those of `removed` that exist locally and were not written after the cut.
    fn still_here(&self, removed: &[Bytes], snapshot_index: Instance) -> Result<Vec<Bytes>, Fault> {
        let mut here = Vec::new();
        for key in removed {
            here.extend(
                self.engine.keys_with(self.engine.hash(key), snapshot_index)?.into_iter().filter(|other| other == key),
            );
        }
        Ok(here)
    }

    /// Finds deleted keys by comparing with a chunk that lists all keys. `known` counts the received versions per hash.
    /// Returns `None` if the chunk must be requested again.
    fn compare(
        &mut self,
        segment: SegmentId,
        digests: Range<u64>,
        mut known: FxHashMap<KeyHash, u64>,
        kept: &[u64],
        left_out: &FxHashSet<KeyHash>,
    ) -> Result<Option<Settled>, Fault> {
        for hash in kept {
            *known.entry(KeyHash::from_raw(*hash)).or_default() += 1;
        }
        let Some(open) = self.handoffs.open() else { return Ok(None) };
        let (mut gone, mut older) = (Vec::new(), Vec::new());
        let (mut doubtful, mut newer): (FxHashSet<KeyHash>, FxHashSet<KeyHash>) = Default::default();
        let end = self.engine.keys_between(
            segment,
            digests,
            MAX_LOOKED_AT,
            open.snapshot_index,
            &mut |hash, key| match key {
                // All keys with this hash are fetched from the donor.
                _ if left_out.contains(&hash) => {}
                None => drop(newer.insert(hash)),
                Some(key) => {
                    older.push(hash);
                    match known.get_mut(&hash) {
                        Some(left) if *left > 0 => *left -= 1,
                        Some(_) => drop(doubtful.insert(hash)),
                        None => gone.push(Bytes::copy_from_slice(key)),
                    }
                }
            },
        )?;
        // With colliding hashes, it is unknown whether a locally overwritten key is among those that the donor counted.
        doubtful.extend(older.into_iter().filter(|hash| newer.contains(hash) && !open.pulled.contains(hash)));
        // If a hash has more keys here than on the donor, only the full keys can tell which. Request them, then the
        // chunk again.
        if !doubtful.is_empty() {
            for hash in doubtful {
                let _ = self.is_covered_by_handoff(hash);
            }
            return Ok(None);
        }
        let keys = known.keys().chain(left_out).filter(|hash| u64::from(hash.digest()) < end).count() as u64;
        Ok(Some(Settled { gone, end, keys }))
    }

    /// Deletes keys that are not in the cut. Returns `false` if the disk is full.
    fn disown(&mut self, keys: &[Bytes], instance: Instance) -> Result<bool, Fault> {
        match self.engine.disown(keys, instance.revision(u16::MAX)) {
            Err(fault) if fault.is_transient() => {
                self.execution.note_room(Some(&fault.to_string()));
                Ok(false)
            }
            result => {
                result?;
                Ok(true)
            }
        }
    }
}
