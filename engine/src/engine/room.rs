//! Room on the disk: what is kept free, and what is given back where it runs short.
//!
//! ```text
//! reserve = a quarter of a log file, at least 4 MiB
//!
//! free:  less than a log file and the reserve ------> files that wait to be used again go, one by one
//!        less than the reserve, the largest segment
//!        once more, and the log's next file --------> writes are refused; compaction is content with less that is dead, one
//!                                                     checkpoint is enough, and a new one lets go of what was replaced
//!        less than a quarter of the reserve --------> deletes are refused, too
//! ```

use super::Engine;
use crate::error::Fault;
use crate::files;
use std::io::ErrorKind;
use std::sync::atomic::Ordering;

/// Most that is kept free for the sake of compaction, in bytes: of a few giant segments it would be a large part of the disk.
const MAX_COMPACTION_ROOM: u64 = 1 << 30;

impl Engine {
    /// Whether a write can be accepted now: room for it, what is in flight, and the next log file.
    ///
    /// Writes are refused while there still is some room, so that what was accepted can be executed and deletes
    /// go through; see `docs/operations.md`.
    ///
    /// # Errors
    /// The disk is nearly full.
    pub fn check_room(&self, only_deletes: bool) -> Result<(), Fault> {
        if only_deletes {
            return self.check_free(self.room_reserve() / 4 + self.lent_bytes(), "accepting writes in");
        }
        self.check_room_beyond(0)
    }

    /// Whether writes would still be accepted when so many bytes more are taken.
    pub fn has_room_for(&self, bytes: u64) -> bool {
        self.check_room_beyond(bytes).is_ok()
    }

    fn check_room_beyond(&self, bytes: u64) -> Result<(), Fault> {
        let largest = self.largest_segment();
        // A write that its segment's file could never hold would stay in the order for good, and every delete behind it.
        let (most, limits) = (self.place.nearly_full_len(), self.environment.disk.limits());
        if largest > most {
            let what = format!("one segment has {largest} bytes of live keys, and may have {most}");
            let kind =
                if limits.file_len < self.place.capacity { ErrorKind::FileTooLarge } else { ErrorKind::OutOfMemory };
            let source = std::io::Error::new(kind, what);
            return Err(Fault::Full { action: "accepting writes in", path: self.directory.segments(), source });
        }
        let len = self.segments.iter().map(|segment| segment.cut().length).sum();
        limits.check_growth(len).map_err(Fault::io("accepting writes in", self.directory.root()))?;
        self.check_free(bytes + self.room_for_writes(), "accepting writes in")
    }

    fn largest_segment(&self) -> u64 {
        self.segments.iter().map(|segment| segment.cut().totals.live_bytes).max().unwrap_or(0)
    }

    /// Free bytes below which writes are refused.
    pub(super) fn room_for_writes(&self) -> u64 {
        // Deletes free nothing before a segment fits the disk once more, and need the log to go on.
        let largest = self.largest_segment().min(MAX_COMPACTION_ROOM);
        let next_file = if self.log_files.has_next() { 0 } else { self.format.log_file_len };
        self.room_reserve() + largest + next_file + self.lent_bytes()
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

    /// Whether a log file can be made ahead of its time, where that takes room: what is kept free for writes that were accepted
    /// stays free.
    ///
    /// # Errors
    /// The disk is nearly full.
    pub fn check_room_for_log_file(&self) -> Result<(), Fault> {
        let needed = self.room_reserve() + self.lent_bytes() + self.format.log_file_len;
        self.check_free(needed, "making log files in")
    }

    /// Bytes that are kept free: a step of growth for every segment that is in use would be too much for small
    /// disks, so a quarter of a log file and at least 4 MiB.
    pub(super) fn room_reserve(&self) -> u64 {
        (self.format.log_file_len / 4).max(4 << 20)
    }

    /// Whether writes are refused for want of room.
    pub fn is_disk_full(&self) -> bool {
        self.check_room(false).is_err()
    }

    /// Whether the live records of a segment fit the disk once more, and deletes go on then.
    pub(super) fn has_room_to_compact(&self, live_bytes: u64) -> bool {
        self.free_bytes().is_ok_and(|free| free >= live_bytes + self.room_reserve() / 2)
    }

    /// Removes something that can be done without, where the disk is full or has no room for another replica's checkpoint; answers whether there was any.
    pub(super) fn give_back_room(&self, is_full: bool) -> Result<bool, Fault> {
        let wanted = self.room_wanted.swap(0, Ordering::Relaxed);
        let mut lacking = 0;
        if wanted > 0 {
            self.drop_unread_folders()?;
            lacking = wanted.saturating_sub(self.free_bytes()?);
        }
        // An older checkpoint is what a start falls back to: it does not go in vain.
        let is_enough = || lacking > 0 && self.bytes_of_older_checkpoint() >= lacking;
        let has_given = self.give_back_spare(is_full || lacking > 0)?
            || (is_full || is_enough()) && self.drop_older_checkpoints()?;
        if has_given {
            self.room_wanted.fetch_max(wanted, Ordering::Relaxed);
        }
        Ok(has_given)
    }

    /// Removes a file that waits to be used again, where room is short or nobody is going to; answers whether there was one.
    fn give_back_spare(&self, is_short: bool) -> Result<bool, Fault> {
        if !is_short && self.check_room_for_log_file().is_ok() {
            return self.log_files.remove_surplus();
        }
        let spare = self.place.spares.lock().pop();
        match spare {
            Some(spare) => files::remove_gently(self.environment.disk.as_ref(), &spare).map(|()| true),
            None => self.log_files.remove_spare(),
        }
    }
}
