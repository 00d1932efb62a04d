//! The simulated disk's own cache: what is written back stays there until anything is made durable.

use super::SimDisk;

/// Bytes, counted and no more: a power cut goes by what was synced.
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
    /// Bytes that it was asked to write back so far, ahead of syncs.
    pub fn written_back(&self) -> u64 {
        self.world.lock().cache.written_back
    }

    /// The most of these that a durable write would have had to wait for.
    pub fn most_unflushed(&self) -> u64 {
        self.world.lock().cache.most_unflushed
    }
}
