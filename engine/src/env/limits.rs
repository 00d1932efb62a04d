//! Limits of the process that concern segment files, and the accounting that keeps their mappings within those limits.
//!
//! A failed heap allocation aborts the process, so segment mappings must never use up the address space or the mapping
//! count. They get half of `RLIMIT_AS` and a third of `vm.max_map_count`. Running out of that budget is a transient
//! error, handled like a full disk.

use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
use std::io;
use std::sync::LazyLock;

/// The address space of a process on a 64-bit system.
const ADDRESS_SPACE: u64 = 128 << 40;
/// Mappings that are left to the program itself: code, stacks and heap.
const OTHER_MAPPINGS: u64 = 4096;
/// Mappings for one generation of a segment: its file, its image, and the backup that it may be read from.
const MAPPINGS_PER_GENERATION: u64 = 3;

/// Resource limits reported by the operating system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// `RLIMIT_AS`, in bytes.
    pub address_space: u64,
    /// `vm.max_map_count`.
    pub mappings: u64,
    /// `RLIMIT_FSIZE`, in bytes.
    pub file_len: u64,
    /// The memory of the machine or the cgroup, in bytes, or less if a resource limit bounds the heap.
    pub memory: u64,
}

impl Limits {
    /// No limits beyond those of the hardware.
    pub const NONE: Limits =
        Limits { address_space: ADDRESS_SPACE, mappings: u64::MAX, file_len: u64::MAX, memory: u64::MAX };

    /// The limits of this process, read once.
    pub(super) fn of_process() -> Limits {
        static LIMITS: LazyLock<Limits> = LazyLock::new(|| {
            let mappings = std::fs::read_to_string("/proc/sys/vm/max_map_count").ok();
            let [address_space, data] =
                [Resource::As, Resource::Data].map(|resource| getrlimit(resource).current.unwrap_or(u64::MAX));
            // These limits also count the unused capacity of buffers, which can be half of them.
            let heap = data.min(address_space / 2) / 2;
            Limits {
                address_space: address_space.min(ADDRESS_SPACE),
                mappings: mappings.and_then(|text| text.trim().parse().ok()).unwrap_or(u64::MAX),
                file_len: getrlimit(Resource::Fsize).current.unwrap_or(u64::MAX),
                memory: super::memory::limit(|path| std::fs::read_to_string(path).ok()).min(heap),
            }
        });
        *LIMITS
    }

    /// Bytes that all segment mappings together may take.
    fn mapping_budget(self) -> u64 {
        self.address_space / 2
    }

    /// Returns how much to map of a file that has `len` bytes and may grow to `capacity`: 1.5 times its length, and at
    /// least a fixed share of the budget. With no limit that share is a quarter of the capacity, so most files are
    /// never remapped; all shares together are at most a sixteenth of the budget.
    pub(super) fn mapping_len(self, len: u64, capacity: u64) -> u64 {
        let share = capacity / 4 / (ADDRESS_SPACE / self.address_space.max(1));
        (len + len / 2).max(share).next_multiple_of(64 << 10).min(capacity)
    }

    /// Whether writes may be accepted when the segment files have `len` bytes in all. Their mappings then take half of
    /// the budget, which leaves the rest for compaction and for pinned generations.
    pub(crate) fn check_growth(self, len: u64) -> io::Result<()> {
        if len <= self.mapping_budget() / 3 { Ok(()) } else { Err(self.exhausted()) }
    }

    /// Whether a data directory of this shape can be used; the error names the limit and the value that it needs.
    pub(crate) fn check_shape(self, segments: u16, log_file_len: u64, max_value_len: u32) -> io::Result<()> {
        // Two generations of every segment: the current one, and a pinned one.
        let mappings = OTHER_MAPPINGS + 2 * MAPPINGS_PER_GENERATION * u64::from(segments);
        if self.mappings < mappings {
            let limit = self.mappings;
            return Err(io::Error::other(format!(
                "vm.max_map_count is {limit}, and {segments} segments need {mappings}: raise it with sysctl -w \
                 vm.max_map_count={mappings}"
            )));
        }
        // Writes are refused when a segment reaches three quarters of the limit; those in flight must still fit.
        self.check_file_len(log_file_len.max(8 * u64::from(max_value_len)))
    }

    /// Checks that existing segment files of these lengths fit within the limits.
    pub(crate) fn check_segments(self, lens: impl Iterator<Item = u64> + Clone) -> io::Result<()> {
        let total: u64 = lens.clone().sum();
        if total > self.mapping_budget() / 2 {
            return Err(io::Error::other(format!(
                "the address space limit (RLIMIT_AS) is {} MiB, and {} MiB of segment files need {} MiB: raise \
                 it with ulimit -v, or LimitAS in a systemd unit",
                self.address_space >> 20,
                total >> 20,
                (total >> 20) * 8
            )));
        }
        self.check_file_len(lens.max().unwrap_or(0))
    }

    fn check_file_len(self, needed: u64) -> io::Result<()> {
        if self.file_len >= needed {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "the file size limit (RLIMIT_FSIZE) is {} bytes, and this data directory needs {needed}: raise it \
             with ulimit -f, or LimitFSIZE in a systemd unit",
            self.file_len
        )))
    }

    /// The error for a mapping that does not fit.
    pub(super) fn exhausted(self) -> io::Error {
        let limit = match self.address_space {
            ADDRESS_SPACE => "unlimited".to_string(),
            bytes => format!("{} MiB", bytes >> 20),
        };
        let text = format!(
            "no address space is left for segment files (RLIMIT_AS is {limit}, vm.max_map_count is {}): delete \
             keys, or restart with a higher ulimit -v or vm.max_map_count",
            self.mappings
        );
        io::Error::new(io::ErrorKind::QuotaExceeded, text)
    }
}

/// Bytes and number of the segment mappings of this process.
static RESERVED: Mutex<(u64, u64)> = Mutex::new((0, 0));

/// One mapping's share of the budget, returned when it is dropped.
pub(super) struct Reservation(u64);

impl Reservation {
    pub(super) fn new(limits: Limits, len: u64) -> io::Result<Reservation> {
        let (bytes, count) = &mut *RESERVED.lock();
        let max_count = limits.mappings.saturating_sub(OTHER_MAPPINGS) / MAPPINGS_PER_GENERATION;
        if *bytes + len > limits.mapping_budget() || *count >= max_count {
            return Err(limits.exhausted());
        }
        (*bytes, *count) = (*bytes + len, *count + 1);
        Ok(Reservation(len))
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let (bytes, count) = &mut *RESERVED.lock();
        (*bytes, *count) = (*bytes - self.0, *count - 1);
    }
}

#[cfg(test)]
mod tests {
    use super::{Limits, Reservation};
    use crate::env::is_disk_full;

    const SMALL: Limits = Limits { address_space: 6 << 30, mappings: 5000, file_len: 256 << 20, ..Limits::NONE };

    #[test]
    fn refusals_name_the_limit_and_the_value_needed() {
        SMALL.check_shape(128, 64 << 20, 16 << 20).unwrap();
        assert!(SMALL.check_shape(256, 64 << 20, 1).unwrap_err().to_string().contains("vm.max_map_count=5632"));
        assert!(
            SMALL
                .check_shape(1, 512 << 20, 1)
                .unwrap_err()
                .to_string()
                .contains("needs 536870912: raise it with ulimit -f")
        );
        let check = |count, len| SMALL.check_segments(std::iter::repeat_n(len, count));
        assert!(check(16, 128 << 20).unwrap_err().to_string().contains("need 16384 MiB: raise it with ulimit -v"));
        assert!(check(1, 257 << 20).unwrap_err().to_string().contains("RLIMIT_FSIZE"));
    }

    #[test]
    fn writes_stop_before_a_restart_would_be_refused() {
        assert!(SMALL.check_growth(1 << 30).is_ok());
        assert!(SMALL.check_growth(1025 << 20).is_err_and(|error| is_disk_full(&error)));
        SMALL.check_segments(std::iter::repeat_n(128 << 20, 12)).unwrap();
    }

    #[test]
    fn mappings_beyond_the_budget_are_a_transient_error() {
        for (limits, len) in [(SMALL, 4 << 30), (Limits { mappings: 4096, ..Limits::NONE }, 1)] {
            assert!(Reservation::new(limits, len).is_err_and(|error| is_disk_full(&error)));
        }
    }
}
