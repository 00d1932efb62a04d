//! The simulated disk's write cache: data written back stays there until the next durable write or sync.

use super::SimDisk;

/// Byte counters only; what survives a power cut depends solely on syncs.
#[derive(Default)]
pub(super) struct Cache {
    written_back: u64,
    unflushed: u64,
    most_unflushed: u64,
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

impl SimDisk {
    /// Returns the total bytes submitted for writeback ahead of syncs.
    pub fn written_back(&self) -> u64 {
        self.world.lock().cache.written_back
    }

    /// Returns the peak number of cached bytes that a durable write would have had to wait for.
    pub fn most_unflushed(&self) -> u64 {
        self.world.lock().cache.most_unflushed
    }
}
