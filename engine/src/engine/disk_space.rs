//! Free disk space: the reserves, and how space is reclaimed when it runs low.
//!
//! ```text
//! reserve = a quarter of a WAL file, at least 4 MiB
//!
//! free:  below one WAL file + reserve ----------> spare files kept for reuse are removed one by one
//!        below reserve + largest segment
//!        + the next WAL file -------------------> writes are refused; compaction starts at a lower dead fraction, only
//!                                                 one checkpoint is retained, and a new one frees replaced files
//!        below a quarter of the reserve --------> deletes are refused too
//! ```

use super::Engine;
use crate::error::Fault;
use crate::files;
use std::io::ErrorKind;
use std::sync::atomic::Ordering;

/// The most bytes reserved for compaction. With a few huge segments, the reserve would otherwise take much of the disk.
const MAX_COMPACTION_RESERVE: u64 = 1 << 30;

impl Engine {
    /// Checks that there is space for a new write, for the writes in flight and for the next WAL file.
    ///
    /// Writes are refused before the disk is completely full, so that accepted writes can still execute and deletes
    /// still succeed; see `docs/guide/disaster-recovery.md`.
    ///
    /// # Errors
    /// Fails if the disk is nearly full.
    pub fn check_disk_space(&self, only_deletes: bool) -> Result<(), Fault> {
        if only_deletes {
            return self.check_free(self.disk_space_reserve() / 4 + self.backup_backed_bytes(), "accepting writes in");
        }
        self.check_disk_space_beyond(0)
    }

    /// Returns whether writes would still be accepted after using another `bytes` bytes.
    pub fn has_room_for(&self, bytes: u64) -> bool {
        self.check_disk_space_beyond(bytes).is_ok()
    }

    fn check_disk_space_beyond(&self, bytes: u64) -> Result<(), Fault> {
        let largest = self.largest_segment();
        // A write that can never fit its segment file would block execution forever, including all later deletes.
        let (most, limits) = (self.place.nearly_full_len(), self.environment.disk.limits());
        if largest > most {
            let what = format!("one segment has {largest} bytes of live keys, and the limit is {most}");
            let kind =
                if limits.file_len < self.place.capacity { ErrorKind::FileTooLarge } else { ErrorKind::OutOfMemory };
            let source = std::io::Error::new(kind, what);
            return Err(Fault::Full { action: "accepting writes in", path: self.directory.segments(), source });
        }
        let len = self.segments.iter().map(|segment| segment.cut().length).sum();
        limits.check_growth(len).map_err(Fault::io("accepting writes in", self.directory.root()))?;
        self.check_free(bytes + self.min_free_for_writes(), "accepting writes in")
    }

    fn largest_segment(&self) -> u64 {
        self.segments.iter().map(|segment| segment.cut().totals.live_bytes).max().unwrap_or(0)
    }

    /// Free bytes below which writes are refused.
    pub(super) fn min_free_for_writes(&self) -> u64 {
        // Deletes need WAL space, and free nothing until there is space to compact a segment.
        let largest = self.largest_segment().min(MAX_COMPACTION_RESERVE);
        let next_file = if self.log_files.has_next() { 0 } else { self.format.log_file_len };
        self.disk_space_reserve() + largest + next_file + self.backup_backed_bytes()
    }

    pub(super) fn check_free(&self, needed: u64, action: &'static str) -> Result<(), Fault> {
        let free = self.free_bytes()?;
        if free >= needed {
            return Ok(());
        }
        Err(Fault::Full {
            action,
            path: self.directory.root().to_path_buf(),
            source: std::io::Error::new(
                std::io::ErrorKind::StorageFull,
                format!("{free} bytes are free, {needed} are kept in reserve"),
            ),
        })
    }

    fn free_bytes(&self) -> Result<u64, Fault> {
        let root = self.directory.root();
        self.environment.disk.free_bytes(root).map_err(Fault::io("asking for free space at", root))
    }

    /// Checks that a WAL file can be preallocated without using the space reserved for accepted writes.
    ///
    /// # Errors
    /// Fails if the disk is nearly full.
    pub fn check_disk_space_for_log_file(&self) -> Result<(), Fault> {
        let needed = self.disk_space_reserve() + self.backup_backed_bytes() + self.format.log_file_len;
        self.check_free(needed, "making log files in")
    }

    /// Returns the reserve in bytes: a quarter of a WAL file, at least 4 MiB. Reserving a growth step for every active
    /// segment would be too much for small disks.
    pub(super) fn disk_space_reserve(&self) -> u64 {
        (self.format.log_file_len / 4).max(4 << 20)
    }

    /// Returns whether writes are refused for lack of space.
    pub fn is_disk_full(&self) -> bool {
        self.check_disk_space(false).is_err()
    }

    /// Returns whether there is space to copy `live_bytes` and still accept deletes.
    pub(super) fn has_room_to_compact(&self, live_bytes: u64) -> bool {
        self.free_bytes().is_ok_and(|free| free >= live_bytes + self.disk_space_reserve() / 2)
    }

    /// Reclaims dispensable files if the disk is full or a donor's checkpoint does not fit. Returns whether it removed
    /// any.
    pub(super) fn reclaim_disk_space(&self, is_full: bool) -> Result<bool, Fault> {
        let wanted = self.room_wanted.swap(0, Ordering::Relaxed);
        let mut lacking = 0;
        if wanted > 0 {
            self.drop_unread_folders()?;
            lacking = wanted.saturating_sub(self.free_bytes()?);
        }
        // The older checkpoint is startup's fallback, so drop it for a transfer only if that frees enough space.
        let is_enough = || lacking > 0 && self.bytes_of_older_checkpoint() >= lacking;
        let has_given =
            self.release_spare(is_full || lacking > 0)? || (is_full || is_enough()) && self.drop_older_checkpoints()?;
        if has_given {
            self.room_wanted.fetch_max(wanted, Ordering::Relaxed);
        }
        Ok(has_given)
    }

    /// Removes a spare file if space is short or the file is surplus. Returns whether it removed one.
    fn release_spare(&self, is_short: bool) -> Result<bool, Fault> {
        if !is_short && self.check_disk_space_for_log_file().is_ok() {
            return self.log_files.remove_surplus();
        }
        let spare = self.place.spares.lock().pop();
        match spare {
            Some(spare) => files::remove_gently(self.environment.disk.as_ref(), &spare).map(|()| true),
            None => self.log_files.remove_spare(),
        }
    }
}
