//! The resources that this process uses, from `/proc`. A value that cannot be read is 0.

use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::io::Read;
use std::path::Path;
use std::sync::LazyLock;

/// The unit of times in `/proc`, which is part of Linux's ABI. Asking `rustix` for it crashes under Valgrind.
const TICKS_PER_SECOND: f64 = 100.0;

fn read(path: &str) -> String {
    // These files state no length, and each read of a part would be a system call.
    let mut text = String::with_capacity(4 << 10);
    _ = fs::File::open(path).and_then(|file| file.take(u64::MAX).read_to_string(&mut text));
    text
}

/// CPU time of all threads.
pub(super) struct CpuTime {
    pub(super) user_seconds: f64,
    pub(super) system_seconds: f64,
}

pub(super) fn cpu_time() -> CpuTime {
    let stat = read("/proc/self/stat");
    // Field 2 is the program's name in parentheses, which may contain spaces. See proc_pid_stat(5).
    let (_, from_third) = stat.rsplit_once(") ").unwrap_or_default();
    let seconds = |field: usize| {
        let ticks = from_third.split(' ').nth(field - 3).and_then(|ticks| ticks.parse::<f64>().ok());
        ticks.unwrap_or(0.0) / TICKS_PER_SECOND
    };
    CpuTime { user_seconds: seconds(14), system_seconds: seconds(15) }
}

/// Returns resident memory in bytes: first without, then with the reclaimable pages of mapped files.
pub(super) fn resident_memory() -> (u64, u64) {
    let status = read("/proc/self/status");
    (bytes_in(&status, "RssAnon:"), bytes_in(&status, "VmRSS:"))
}

/// The machine's memory in bytes.
pub(super) static SYSTEM_MEMORY: LazyLock<u64> = LazyLock::new(|| bytes_in(&read("/proc/meminfo"), "MemTotal:"));

/// Returns the free and the total bytes of the file system that has `path`, if they can be read.
pub(super) fn disk_space(path: &Path) -> Option<(u64, u64)> {
    let disk = rustix::fs::statvfs(path).ok()?;
    Some([disk.f_bavail, disk.f_blocks].map(|blocks| blocks.saturating_mul(disk.f_frsize)).into())
}

fn bytes_in(text: &str, name: &str) -> u64 {
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    let kib = line.and_then(|line| line.trim().split(' ').next()?.parse::<u64>().ok());
    kib.unwrap_or(0) * 1024
}

/// The kernel's name and release, and the architecture.
pub(super) static OPERATING_SYSTEM: LazyLock<String> = LazyLock::new(|| {
    let release = read("/proc/sys/kernel/osrelease");
    format!("Linux {} {}", release.trim(), std::env::consts::ARCH)
});

/// 40 random hexadecimal digits that identify this process.
pub(super) static RUN_ID: LazyLock<String> =
    LazyLock::new(|| (0..5).map(|part| format!("{:08x}", RandomState::new().hash_one(part) as u32)).collect());

pub(super) fn open_descriptors() -> usize {
    // The listing includes its own descriptor.
    fs::read_dir("/proc/self/fd").map_or(0, |entries| entries.count().saturating_sub(1))
}

/// Returns the open file limit, if there is one.
pub(super) fn max_descriptors() -> Option<u64> {
    rustix::process::getrlimit(rustix::process::Resource::Nofile).current
}
