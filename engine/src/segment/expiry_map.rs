//! The expiry map of a segment file: the earliest expiry time in each zone of the file. It finds the expired keys by
//! reading only the zones that are due, however many other keys there are.
//!
//! ```text
//! file      | covered by the image at install | zone  | zone | zone  | ...
//! earliest       unmapped, until it is read     12:05   none   12:01
//! ```
//!
//! The time of a key of type hash is that of its first expiring field, if that is earlier than its own.
//!
//! A write only lowers its zone's time. The time may thus be that of a dead record, until a search reads the zone and
//! corrects it. An expired key keeps its zone due until it is deleted, so a *sweep* (the command that deletes it) is
//! repeated if it gets lost.
//!
//! The map is kept only in memory. Its zones double in length as the file grows, which bounds their number.

use super::file::SegmentFile;
use super::record::Record;
use super::{Segment, SegmentGuard};
use crate::command::family::hash::HashOperation;
use crate::command::{Command, HashCommand, KeyspaceCommand};
use crate::error::Fault;
use crate::key::{KeyBuf, RECORD_ALIGN, RECORD_HEAD_LEN};
use std::ops::Range;

/// The bytes of a zone in a short file: one page.
const MIN_ZONE_LEN: u64 = 4 << 10;
/// The most zones of all segments together. They take 16 MiB, and begin to double at 4 GiB of files.
const MAX_ZONES: usize = 1 << 20;
/// The bytes of a file that one step covers, unless a single zone is longer.
const STEP_LEN: u64 = 256 << 10;
/// Index lookups per lock acquisition: about 20 us of work.
const LOOKUPS_PER_LOCK: usize = 64;
/// The fields that the sweeps of one search remove, shared among its hashes.
const FIELDS_PER_SEARCH: usize = 8192;
/// The fewest fields that they may remove from each hash, and the most that one command removes.
const MIN_SWEPT_FIELDS: usize = 8;
const MAX_SWEPT_FIELDS: usize = 1024;

/// What a search for expired keys has found so far.
#[derive(Debug, Default)]
pub struct ExpiredKeys {
    /// The keys, in any order.
    pub keys: Vec<KeyBuf>,
    /// The hashes that have both expired and live fields.
    pub hashes: Vec<KeyBuf>,
    /// The number of records that it has read.
    pub records_read: usize,
}

impl ExpiredKeys {
    /// Returns the number of keys and hashes.
    pub fn count(&self) -> usize {
        self.keys.len() + self.hashes.len()
    }

    pub(crate) fn append(&mut self, other: ExpiredKeys) {
        self.keys.extend(other.keys);
        self.hashes.extend(other.hashes);
        self.records_read += other.records_read;
    }

    /// Returns the commands that remove them, and some of the expired fields. Each has one key, so that executing it
    /// out of order does not depend on other keys. They may be lost, delayed or repeated.
    pub fn into_sweeps(self) -> Vec<Command> {
        let share = (FIELDS_PER_SEARCH / self.hashes.len().max(1)).max(MIN_SWEPT_FIELDS);
        let operation = HashOperation::Sweep { limit: share.min(MAX_SWEPT_FIELDS) as u32 };
        let of_key = |key: KeyBuf| Command::new(key.space, KeyspaceCommand::Sweep { keys: vec![key.name] });
        let of_hash = |key: KeyBuf| {
            let command = Command::new(key.space, HashCommand { key: key.name, operation: operation.clone() });
            std::iter::repeat_n(command, share.div_ceil(MAX_SWEPT_FIELDS))
        };
        self.keys.into_iter().map(of_key).chain(self.hashes.into_iter().flat_map(of_hash)).collect()
    }
}

/// The records with an expiry that start in one zone.
#[derive(Clone, Copy)]
struct Zone {
    earliest_ms: u64,
    /// The offsets of the first and the last of them, in units of [`RECORD_ALIGN`].
    first: u32,
    last: u32,
}

impl Zone {
    const EMPTY: Zone = Zone { earliest_ms: u64::MAX, first: u32::MAX, last: 0 };

    fn of(offset: u64, expires_at_ms: u64) -> Zone {
        let unit = (offset / RECORD_ALIGN) as u32;
        Zone { earliest_ms: expires_at_ms, first: unit, last: unit }
    }

    fn merge(self, other: Zone) -> Zone {
        Zone {
            earliest_ms: self.earliest_ms.min(other.earliest_ms),
            first: self.first.min(other.first),
            last: self.last.max(other.last),
        }
    }

    fn is_empty(self) -> bool {
        self.first > self.last
    }

    /// Returns the offsets from the first record to the end of the last one's head.
    fn offsets(self) -> Range<u64> {
        u64::from(self.first) * RECORD_ALIGN..u64::from(self.last) * RECORD_ALIGN + RECORD_HEAD_LEN as u64
    }
}

/// Every live record with an expiry is in `zones`, in `unmapped`, or in a zone that a search has taken.
pub(super) struct ExpiryMap {
    zones: Vec<Zone>,
    max_zones: usize,
    /// The binary logarithm of a zone's bytes.
    shift: u32,
    /// No zone has an earlier time.
    earliest_ms: u64,
    /// The zone at which the search continues.
    next: usize,
    /// The offsets of the records that neither the install nor a later step has read.
    unmapped: Range<u64>,
}

impl ExpiryMap {
    /// Creates the empty map of one of this many segments.
    pub(super) fn new(segments: u16) -> ExpiryMap {
        ExpiryMap {
            zones: Vec::new(),
            max_zones: MAX_ZONES / usize::from(segments).next_power_of_two(),
            shift: MIN_ZONE_LEN.ilog2(),
            earliest_ms: u64::MAX,
            next: 0,
            unmapped: 0..0,
        }
    }

    /// Leaves the records at these offsets to [`Segment::map_expiries`].
    pub(super) fn set_unmapped(&mut self, offsets: Range<u64>) {
        self.unmapped = offsets;
    }

    /// Notes the expiry time of the record at `offset`, or 0 for none.
    #[inline]
    pub(super) fn note(&mut self, offset: u64, expires_at_ms: u64) {
        if expires_at_ms != 0 {
            self.add(Zone::of(offset, expires_at_ms));
        }
    }

    fn add(&mut self, zone: Zone) {
        let offset = zone.offsets().start;
        if (offset >> self.shift) as usize >= self.zones.len() {
            self.extend_to(offset);
        }
        let own = &mut self.zones[(offset >> self.shift) as usize];
        *own = own.merge(zone);
        self.earliest_ms = self.earliest_ms.min(zone.earliest_ms);
    }

    #[cold]
    fn extend_to(&mut self, offset: u64) {
        while (offset >> self.shift) as usize >= self.max_zones {
            self.zones = self.zones.chunks(2).map(|pair| pair.iter().copied().fold(Zone::EMPTY, Zone::merge)).collect();
            (self.shift, self.next) = (self.shift + 1, self.next / 2);
        }
        self.zones.resize(((offset >> self.shift) as usize + 1).next_power_of_two(), Zone::EMPTY);
    }

    /// Removes one step's zones that are due, and returns them and whether the pass over the zones continues.
    fn take_due(&mut self, now_ms: u64) -> (Vec<Zone>, bool) {
        let mut due = Vec::new();
        if self.earliest_ms > now_ms {
            return (due, false);
        }
        while let Some(zone) = self.zones.get_mut(self.next) {
            if (due.len() as u64) << self.shift >= STEP_LEN {
                return (due, true);
            }
            if zone.earliest_ms <= now_ms && !zone.is_empty() {
                due.push(std::mem::replace(zone, Zone::EMPTY));
            }
            self.next += 1;
        }
        self.next = 0;
        self.earliest_ms = self.zones.iter().map(|zone| zone.earliest_ms).min().unwrap_or(u64::MAX);
        (due, false)
    }
}

/// Both steps read records without the lock, because they may wait for the disk. They skip a waiting segment.
impl Segment {
    /// Searches some of the zones that are due. Returns whether the pass over the zones continues.
    ///
    /// # Errors
    /// A record is corrupt. Its zone stays due, and the others have been searched.
    pub(crate) fn find_expired(&self, now_ms: u64, found: &mut ExpiredKeys) -> Result<bool, Fault> {
        let Some(mut guard) = self.lock_installed() else { return Ok(false) };
        let (mut zones, continues) = guard.installed_mut().expiry_map.take_due(now_ms);
        if zones.is_empty() {
            return Ok(false);
        }
        let file = guard.installed().share().expect("a segment with records has a file");
        drop(guard);
        zones.iter().for_each(|zone| file.load(zone.offsets()));
        let mut result = Ok(continues);
        for zone in &mut zones {
            match self.search_zone(&file, *zone, now_ms, found) {
                Ok(remaining) => *zone = remaining,
                Err(fault) => result = Err(fault),
            }
        }
        if let Some(mut guard) = self.lock_with(&file) {
            let map = &mut guard.installed_mut().expiry_map;
            zones.into_iter().filter(|zone| !zone.is_empty()).for_each(|zone| map.add(zone));
        }
        result
    }

    /// Returns a time before which a search finds nothing, unless a write comes first.
    pub(crate) fn next_expiry_ms(&self) -> u64 {
        let Some(guard) = self.lock_installed() else { return 0 };
        let map = &guard.installed().expiry_map;
        if map.unmapped.is_empty() { map.earliest_ms } else { 0 }
    }

    /// Returns the zone without the records that are both due and dead.
    fn search_zone(&self, file: &SegmentFile, zone: Zone, now_ms: u64, found: &mut ExpiredKeys) -> Result<Zone, Fault> {
        let (mut remaining, mut due) = (Zone::EMPTY, Vec::new());
        read_expiring(file, &mut zone.offsets(), found, |record| match record.due_at_ms() {
            at_ms if at_ms > now_ms => remaining = remaining.merge(Zone::of(record.offset(), at_ms)),
            _ => due.push(record),
        })?;
        for records in due.chunks(LOOKUPS_PER_LOCK) {
            let Some(guard) = self.lock_with(file) else { break };
            for record in records {
                if guard.installed().is_newest(guard.installed().hash(record.key), record.pointer)? {
                    remaining = remaining.merge(Zone::of(record.offset(), record.due_at_ms()));
                    let is_live = record.stored_unverified().is_some_and(|stored| stored.is_visible_at(now_ms));
                    if is_live { &mut found.hashes } else { &mut found.keys }.push(record.key.to_buf());
                }
            }
        }
        Ok(remaining)
    }

    /// Adds some of the records that the install has not read to the map. Returns whether there were any.
    ///
    /// # Errors
    /// A record is corrupt. The next step begins with it again.
    pub(crate) fn map_expiries(&self, found: &mut ExpiredKeys) -> Result<bool, Fault> {
        let Some(guard) = self.lock_installed() else { return Ok(false) };
        let Range { start, end } = guard.installed().expiry_map.unmapped;
        if start >= end {
            return Ok(false);
        }
        let file = guard.installed().share().expect("a segment with records has a file");
        drop(guard);
        let (mut offsets, mut expiries) = (start..end.min(start + STEP_LEN), Vec::new());
        file.load(offsets.clone());
        let result = read_expiring(&file, &mut offsets, found, |it| expiries.push((it.offset(), it.due_at_ms())));
        if let Some(mut guard) = self.lock_with(&file) {
            let map = &mut guard.installed_mut().expiry_map;
            expiries.into_iter().for_each(|(offset, at_ms)| map.note(offset, at_ms));
            map.unmapped.start = offsets.start;
        }
        result.map(|()| true)
    }

    /// Locks the segment, unless its file has been replaced. The new file has a map of its own.
    fn lock_with(&self, file: &SegmentFile) -> Option<SegmentGuard<'_>> {
        self.lock_installed().filter(|guard| guard.installed().file.is_read_by(file))
    }
}

/// Visits the records with an expiry that start at these offsets, and advances the range past each record.
fn read_expiring<'f>(
    file: &'f SegmentFile,
    offsets: &mut Range<u64>,
    found: &mut ExpiredKeys,
    mut visit: impl FnMut(Record<'f>),
) -> Result<(), Fault> {
    while !offsets.is_empty() {
        let record = file.record(offsets.start)?;
        offsets.start = record.end();
        found.records_read += 1;
        if record.due_at_ms() != 0 {
            visit(record);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{ExpiryMap, RECORD_ALIGN};
    use proptest::collection::vec;
    use proptest::prelude::{prop_assert, prop_assert_eq, proptest};

    proptest! {
        #[test]
        fn bounded_zones_cover_every_record_that_is_due(
            records in vec((1..u64::from(u32::MAX), 0..24_u32, 1..100_u64), 0..60),
            now_ms in 0..100_u64,
        ) {
            let records = records.iter().map(|(unit, shift, at_ms)| ((unit >> shift) * RECORD_ALIGN, *at_ms));
            let (mut map, mut due) = (ExpiryMap::new(4096), Vec::new());
            records.clone().for_each(|(offset, at_ms)| map.note(offset, at_ms));
            prop_assert!(map.zones.capacity() <= 256);
            let mut continues = true;
            while continues {
                let zones;
                (zones, continues) = map.take_due(now_ms);
                due.extend(zones);
            }
            for (offset, at_ms) in records {
                let is_taken = due.iter().any(|zone| zone.offsets().contains(&offset));
                let is_kept = map.zones.iter().any(|it| it.offsets().contains(&offset) && it.earliest_ms <= at_ms);
                prop_assert!(is_taken || is_kept && at_ms > now_ms && map.earliest_ms <= at_ms);
            }
            prop_assert_eq!(map.take_due(now_ms).0.len(), 0);
        }
    }
}
