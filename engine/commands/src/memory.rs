//! The memory budget, which follows from what the process may use: the machine's memory, or less under a cgroup limit.
//!
//! ```text
//! heap:  0 ---- 50 % ---------- 60 % ------------ 70 % ------------ 80 % ------------ 100 %
//!               backlogs stop   large requests    medium ones       long replies of   the rest is for
//!               growing         are refused       are refused       writes are lost   the log
//! ```
//!
//! A replica cannot refuse what is in the log, so [`MemoryBudget`] limits each write before it is ordered. Everything
//! else [claims](claim) its memory. A claim is checked against the measured heap, which also covers the copies of a
//! buffer, the index and fragmentation. Nothing here may change the effects of an ordered command (E2).

use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::LazyLock;
use std::time::Instant;
use thiserror::Error;

/// The smallest supported memory, in bytes. One command at the limits of the cluster version may take over half of it.
pub const MIN_MEMORY: u64 = 1 << 30;
/// From this many bytes on, no limit is [scaled](MemoryBudget::scale) down.
const FULL_MEMORY: u64 = 2 << 30;
/// The bytes for the process itself and for the buffers of the log, whose sizes the protocol fixes.
const FIXED_MEMORY: u64 = 512 << 20;
/// A buffer of up to this many bytes needs no claim, so ordinary requests go on while memory is short.
pub const SMALL_BUFFER: usize = 64 << 10;
/// A buffer of more than this many bytes is refused first.
const LARGE_BUFFER: usize = 1 << 20;
/// A computation claims its memory in steps of this many bytes, and the first step is free.
pub const CLAIM_STEP: usize = 4 << 20;
/// The heap is measured again once the claims add up to one part in this many of the budget.
const UNMEASURED_PART: u64 = 64;
/// After free memory was returned to the kernel, that is not tried again for this multiple of the time that it took.
const TRIM_PAUSE_FACTOR: u32 = 4;

/// The bytes that a process may use, including its page cache, and the limits that follow from them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MemoryBudget(u64);

impl MemoryBudget {
    /// A budget that lowers no limit.
    pub const UNLIMITED: MemoryBudget = MemoryBudget(u64::MAX);

    /// Returns the budget of a process that may use `bytes` bytes.
    pub fn new(bytes: u64) -> MemoryBudget {
        MemoryBudget(bytes)
    }

    /// Returns the budget of this process, which is read once.
    pub fn of_process() -> MemoryBudget {
        static BYTES: LazyLock<u64> = LazyLock::new(|| {
            let [address_space, data] =
                [Resource::As, Resource::Data].map(|resource| getrlimit(resource).current.unwrap_or(u64::MAX));
            // These limits also count the unused capacity of buffers, which can be half of them.
            let heap = data.min(address_space / 2) / 2;
            limit(|path| std::fs::read_to_string(path).ok()).min(heap)
        });
        MemoryBudget(*BYTES)
    }

    /// Returns the bytes that the process may use.
    pub fn bytes(self) -> u64 {
        self.0
    }

    /// Scales a limit in bytes to this budget: all of it from 2 GiB on, a third at 1 GiB, and at least a quarter.
    pub fn scale(self, limit: usize) -> usize {
        let variable = self.0.min(FULL_MEMORY).saturating_sub(FIXED_MEMORY);
        let scaled = limit as u64 * variable / (FULL_MEMORY - FIXED_MEMORY);
        (scaled as usize).max(limit / 4)
    }

    /// Returns the most bytes that a write may be estimated to take. A larger one is evaluated first, to measure it.
    pub fn max_estimated_write(self) -> u64 {
        self.0.max(FIXED_MEMORY) / 16
    }

    /// Returns the most bytes that a write may take at worst, unless the leader evaluates it on a draft.
    pub fn max_undrafted_write(self) -> u64 {
        3 * self.max_estimated_write()
    }

    /// Returns the bytes of one replica's writes in flight at which further large ones wait.
    pub fn max_writes_in_flight(self) -> u64 {
        self.max_estimated_write() / 2
    }

    /// Returns the most bytes that the decoded collections take: 32 MiB for each GiB, between 16 MiB and 1 GiB.
    pub fn max_resident_trees(self) -> usize {
        (self.0 / 32).clamp(16 << 20, 1 << 30) as usize
    }

    /// Returns the most bytes in the reply to a read outside the log. Encoding it takes as much again.
    pub fn max_read_reply(self) -> u64 {
        self.0 / 4
    }

    /// Returns the size of the heap, in bytes, that a claim must not exceed.
    fn max_heap(self, purpose: Purpose, len: usize) -> u64 {
        let tenths = match purpose {
            Purpose::Backlog => return (self.0 / 2).saturating_sub(len as u64),
            Purpose::Request if len > LARGE_BUFFER => 6,
            Purpose::Request => 7,
            Purpose::WriteReply => 8,
        };
        self.0 / 10 * tenths
    }
}

/// What memory is claimed for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// All that a client's pipeline holds while it waits. It must leave as much free as it takes, so that the largest
    /// backlog stops growing first and smaller ones still fit.
    Backlog,
    /// A request that has had no effect, or the reply to a read.
    Request,
    /// The reply to an executed write, whose loss leaves the client uncertain.
    WriteReply,
}

/// A claim was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error(
    "out of memory: too little of the server's {} MiB is free, so the request had no effect; try again later, process \
     less data at a time, or give the server more memory",
    .0.bytes() >> 20
)]
pub struct OutOfMemory(MemoryBudget);

/// What is known about the heap of this process.
struct Heap {
    /// Kept open, so that a lack of descriptors cannot disable the budget.
    status: Option<File>,
    /// The bytes at the last measurement, plus those claimed since.
    estimate: u64,
    /// The bytes that have been claimed since.
    claimed: u64,
    next_trim: Instant,
}

static HEAP: LazyLock<Mutex<Heap>> = LazyLock::new(|| {
    let status = File::open("/proc/self/status").ok();
    Mutex::new(Heap { status, estimate: 0, claimed: 0, next_trim: Instant::now() })
});

impl Heap {
    /// Returns the resident bytes that no file backs, if the kernel tells.
    fn resident(&self) -> Option<u64> {
        let mut text = [0; 8192];
        let len = self.status.as_ref()?.read_at(&mut text, 0).ok()?;
        bytes_in_field(&String::from_utf8_lossy(&text[..len]), "RssAnon:")
    }

    /// Measures the heap. If it has more than `tolerated` bytes, first returns its free parts to the kernel.
    fn measure(&mut self, tolerated: u64) {
        (self.estimate, self.claimed) = (self.resident().unwrap_or(0), 0);
        let began = Instant::now();
        if self.estimate > tolerated && began >= self.next_trim {
            trim_heap();
            self.next_trim = Instant::now() + began.elapsed() * TRIM_PAUSE_FACTOR;
            self.estimate = self.resident().unwrap_or(0);
        }
    }
}

/// The bytes that the CPU loads together.
pub const CACHE_LINE: usize = 64;

/// Asks the CPU to load the cache line at `address`, and does not wait for it.
#[inline(always)]
#[allow(unsafe_code, reason = "the standard library has no stable form of it")]
pub fn prefetch(address: *const u8) {
    #[cfg(target_arch = "x86_64")]
    {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        // SAFETY: a hint: it reads and writes nothing, and is ignored for an address that is not mapped.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(address.cast()) };
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = address;
}

/// Returns the free pages of the heap to the kernel. Other allocators than glibc's do that by themselves.
#[allow(unsafe_code, reason = "no crate wraps malloc_trim")]
fn trim_heap() {
    // SAFETY: the call is thread-safe, and touches no memory that is in use.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::malloc_trim(0)
    };
}

/// Asks for a buffer of `len` bytes. A claim needs no release, because the next measurement replaces it.
///
/// # Errors
/// The heap would exceed the part of the budget that this purpose may use.
#[inline]
pub fn claim(purpose: Purpose, len: usize) -> Result<(), OutOfMemory> {
    claim_growth(purpose, 0, len)
}

/// Like [`claim`], for a buffer that grows from `old_len` to `new_len` bytes.
///
/// # Errors
/// As [`claim`].
#[inline]
pub fn claim_growth(purpose: Purpose, old_len: usize, new_len: usize) -> Result<(), OutOfMemory> {
    if new_len <= SMALL_BUFFER || new_len <= old_len { Ok(()) } else { claim_from_heap(purpose, old_len, new_len) }
}

fn claim_from_heap(purpose: Purpose, old_len: usize, new_len: usize) -> Result<(), OutOfMemory> {
    let budget = MemoryBudget::of_process();
    let growth = (new_len - old_len) as u64;
    let tolerated = budget.max_heap(purpose, new_len).checked_sub(growth).ok_or(OutOfMemory(budget))?;
    let mut heap = HEAP.lock();
    if heap.estimate > tolerated || heap.claimed + growth > budget.bytes() / UNMEASURED_PART {
        heap.measure(tolerated);
    }
    if heap.estimate > tolerated {
        return Err(OutOfMemory(budget));
    }
    heap.estimate += growth;
    heap.claimed += growth;
    Ok(())
}

/// Measures the heap, and trims it if it exceeds a third of the budget: the allocator keeps what one thread has freed
/// from the others. Call this several times a second.
pub fn maintain() {
    HEAP.lock().measure(MemoryBudget::of_process().bytes() / 3);
}

/// Parses a line such as `MemTotal: 1024 kB` in a file of `/proc`.
fn bytes_in_field(text: &str, label: &str) -> Option<u64> {
    let kib = text.lines().find_map(|line| line.strip_prefix(label))?.trim().strip_suffix(" kB")?;
    kib.parse::<u64>().ok()?.checked_mul(1024)
}

/// Returns the limit in bytes, or `u64::MAX` if it is unknown. `read` returns the contents of a file.
fn limit(read: impl Fn(&Path) -> Option<String>) -> u64 {
    let machine = read(Path::new("/proc/meminfo")).and_then(|text| bytes_in_field(&text, "MemTotal:"));
    let mut limit = machine.unwrap_or(u64::MAX);
    for line in read(Path::new("/proc/self/cgroup")).unwrap_or_default().lines() {
        let (root, names, group): (_, &[&str], _) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => ("/sys/fs/cgroup", &["memory.max", "memory.high"], group),
            [_, "memory", group] => ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"], group),
            _ => continue,
        };
        // The limits of all ancestors apply. A container may have its own group mounted as the root.
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            let value = |name: &&str| read(&Path::new(root).join(group).join(name))?.trim().parse::<u64>().ok();
            limit = names.iter().filter_map(value).fold(limit, u64::min);
        }
    }
    limit
}

#[cfg(test)]
mod tests {
    use super::{MemoryBudget, Purpose, SMALL_BUFFER, claim};
    use std::path::Path;

    #[test]
    fn limits_scale_between_a_quarter_and_all() {
        let scaled = [0, 512, 1024, 1280, 2048, 1 << 30].map(|mib| MemoryBudget::new(mib << 20).scale(600 << 20) >> 20);
        assert_eq!(scaled, [150, 150, 200, 300, 600, 600]);
    }

    #[test]
    fn claims_are_checked_against_the_budget_and_need_no_release() {
        let total = MemoryBudget::of_process().bytes() as usize;
        assert!(claim(Purpose::Request, total / 10 * 6 - SMALL_BUFFER).is_err(), "the heap is not empty");
        assert!((0..100).all(|_| claim(Purpose::Request, total / 20).is_ok()));
    }

    #[test]
    fn largest_backlog_stops_first_and_leaves_room_for_large_requests() {
        let budget = MemoryBudget::new(1000 << 20);
        let limits = [1, 100, 250, 600].map(|mib| budget.max_heap(Purpose::Backlog, mib << 20) >> 20);
        assert_eq!(limits, [499, 400, 250, 0]);
        assert_eq!(budget.max_heap(Purpose::Request, 16 << 20) >> 20, 600);
    }

    fn limit(files: &[(&str, &str)]) -> u64 {
        super::limit(|path| files.iter().find(|(name, _)| Path::new(name) == path).map(|(_, text)| text.to_string()))
    }

    #[test]
    fn lowest_limit_applies() {
        let machine = ("/proc/meminfo", "MemTotal:        1000 kB\nMemFree:  1 kB\n");
        assert_eq!((limit(&[]), limit(&[machine])), (u64::MAX, 1_024_000));
        let v2 = [machine, ("/proc/self/cgroup", "0::/a/b\n"), ("/sys/fs/cgroup/a/b/memory.max", "max\n")];
        assert_eq!(limit(&v2), 1_024_000);
        assert_eq!(limit(&[&v2[..], &[("/sys/fs/cgroup/a/memory.high", "4096\n")]].concat()), 4096);
        let container = ("/proc/self/cgroup", "7:blkio:/\n4:memory:/docker/1\n0::/\n");
        assert_eq!(limit(&[machine, container, ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "8192\n")]), 8192);
    }
}
