//! The simulated caches. The page cache writes each populated range as a whole, and data that was written back stays in
//! the disk's write cache until the next durable write or sync.

use super::{FileData, SimDisk};
use std::ops::Range;

/// Counters only; what survives a power cut depends solely on syncs.
#[derive(Default)]
pub(super) struct Cache {
    written_back: u64,
    unflushed: u64,
    most_unflushed: u64,
    pub(super) populate_calls: u64,
}

impl Cache {
    pub(super) fn take(&mut self, len: u64) {
        self.written_back += len;
        self.unflushed += len;
        self.most_unflushed = self.most_unflushed.max(self.unflushed);
    }

    pub(super) fn flush(&mut self) {
        self.unflushed = 0;
    }
}

impl FileData {
    /// Returns whether a range differs from the durable image.
    fn has_changed(&self, range: &Range<u64>) -> bool {
        let mut live = vec![0; (range.end - range.start) as usize];
        self.memory.read(range.start as usize, &mut live);
        let durable = self.durable.iter().skip(range.start as usize).chain(std::iter::repeat(&0));
        live.iter().zip(durable).any(|(live, durable)| live != durable)
    }
}

impl SimDisk {
    /// Returns the number of ranges that were populated.
    pub fn populate_calls(&self) -> u64 {
        self.world.lock().cache.populate_calls
    }

    /// Returns the bytes that syncing all mapped files would write: the populated ranges with any unsynced change.
    pub fn dirty_mapped_bytes(&self) -> u64 {
        let world = self.world.lock();
        let mapped = world.files.values().filter(|content| content.is_mapped());
        let dirty = mapped.flat_map(|content| content.populated.iter().filter(|range| content.has_changed(range)));
        dirty.map(|range| range.end - range.start).sum()
    }

    /// Returns the total bytes submitted for writeback ahead of syncs.
    pub fn written_back(&self) -> u64 {
        self.world.lock().cache.written_back
    }

    /// Returns the peak number of cached bytes that a durable write would have had to wait for.
    pub fn most_unflushed(&self) -> u64 {
        self.world.lock().cache.most_unflushed
    }
}
