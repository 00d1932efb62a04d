//! Reads resource usage from the kernel: memory, CPU time, disk space and bytes written.

use crate::report::Measurement;
use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

/// Unit of `st_blocks` and of the block devices' counters, whatever the real block size.
const SECTOR_BYTES: u64 = 512;

/// Resident memory of a process that belongs to no file: heap, stacks, and private copies of file pages.
pub fn anonymous_bytes(pid: u32) -> io::Result<u64> {
    let text = fs::read_to_string(format!("/proc/{pid}/smaps_rollup"))?;
    field(&text, "Anonymous:").map(|kib| kib * 1024).ok_or_else(|| missing("Anonymous"))
}

/// Returns the CPU time of all threads of a process, with a resolution of 10 ms.
pub fn processor_time(pid: u32) -> io::Result<Duration> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    // proc(5): fields 14 and 15, user and system time. The name, field 2, may hold anything, but ends at the last bracket.
    let fields = text.rsplit_once(')').map(|(_, fields)| fields.split_whitespace().skip(11).take(2));
    let ticks: Option<u64> = fields.and_then(|fields| fields.map(|field| field.parse::<u64>().ok()).sum());
    let seconds = ticks.map(|ticks| ticks as f64 / rustix::param::clock_ticks_per_second() as f64);
    seconds.map(Duration::from_secs_f64).ok_or_else(|| missing("processor time"))
}

/// The machine's CPU time since boot, in system ticks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MachineTime {
    all: u64,
    /// Idle time, excluding I/O wait.
    idle: u64,
    /// Time that the hypervisor withheld from this virtual machine.
    stolen: u64,
}

impl MachineTime {
    /// Reads the counters, or returns `None` if they are unavailable.
    pub fn now() -> Option<MachineTime> {
        MachineTime::of(&fs::read_to_string("/proc/stat").ok()?)
    }

    /// The first line has user, nice, system, idle, iowait, irq, softirq and steal (proc_stat(5)).
    fn of(stat: &str) -> Option<MachineTime> {
        let ticks = stat.lines().next()?.split_whitespace().skip(1).take(8).map(|ticks| ticks.parse().ok());
        let ticks: Vec<u64> = ticks.collect::<Option<_>>()?;
        Some(MachineTime { all: ticks.iter().sum(), idle: *ticks.get(3)?, stolen: *ticks.get(7)? })
    }

    /// Returns the share of CPU time stolen since this sample, as a metric. Above a few percent, a scenario's other
    /// figures mostly reflect the host.
    pub fn stolen_since(self, label: &str) -> Option<Measurement> {
        let now = MachineTime::now()?;
        let share = now.stolen.saturating_sub(self.stolen) as f64 / now.all.saturating_sub(self.all).max(1) as f64;
        Some(Measurement::lower(format!("{label}: processor time that the host took"), "%", 100.0 * share))
    }
}

/// Pauses for one window, at most a second, and then waits up to five windows for the machine to be three quarters
/// idle. This keeps one contender's background work from being charged to the next.
pub fn await_quiet(stretch: Duration) {
    let pause = stretch.min(Duration::from_secs(1));
    std::thread::sleep(pause / 2);
    let end = Instant::now() + 5 * stretch;
    loop {
        let before = MachineTime::now();
        std::thread::sleep(pause / 2);
        let Some((before, now)) = before.zip(MachineTime::now()) else { return };
        if 4 * now.idle.saturating_sub(before.idle) >= 3 * now.all.saturating_sub(before.all) || Instant::now() >= end {
            return;
        }
    }
}

/// Returns the bytes that a process has written to disk, counted when it dirties them. Children are excluded.
pub fn written_bytes(pid: u32) -> io::Result<u64> {
    let text = fs::read_to_string(format!("/proc/{pid}/io"))?;
    field(&text, "write_bytes:").ok_or_else(|| missing("write_bytes"))
}

/// Returns the bytes that all processes have written to the block device of `folder`, or `None` if the kernel has no
/// counter, as for overlays and tmpfs.
pub fn device_written_bytes(folder: &Path) -> Option<u64> {
    let device = fs::metadata(folder).ok()?.dev();
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    let text = fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat")).ok()?;
    // Fields of Documentation/block/stat.rst; the seventh is "write sectors".
    text.split_whitespace().nth(6)?.parse::<u64>().ok().map(|sectors| sectors * SECTOR_BYTES)
}

/// Returns the disk usage of each entry of `folder`, by name. Holes are not counted, and a hard-linked file counts only
/// for the first name found. Entries that vanish during the scan count as zero.
pub fn disk_bytes(folder: &Path) -> io::Result<BTreeMap<String, u64>> {
    let (mut sizes, mut seen) = (BTreeMap::new(), HashSet::new());
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        sizes.insert(entry.file_name().to_string_lossy().into_owned(), new_bytes(&entry.path(), &mut seen)?);
    }
    Ok(sizes)
}

/// Disk space of a file or of a folder with everything below it; a file with several names counts once.
pub fn tree_bytes(path: &Path) -> io::Result<u64> {
    new_bytes(path, &mut HashSet::new())
}

/// Returns the disk usage of the files not yet in `seen`, which holds inodes of one file system.
fn new_bytes(path: &Path, seen: &mut HashSet<u64>) -> io::Result<u64> {
    let metadata = match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0),
        other => other?,
    };
    if !seen.insert(metadata.ino()) {
        return Ok(0);
    }
    let mut bytes = metadata.blocks() * SECTOR_BYTES;
    if metadata.is_dir() {
        let entries = match fs::read_dir(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(bytes),
            other => other?,
        };
        for entry in entries {
            bytes += new_bytes(&entry?.path(), seen)?;
        }
    }
    Ok(bytes)
}

fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok())
}

fn missing(name: &str) -> io::Error {
    io::Error::other(format!("the kernel doesn't tell {name}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_of_guests_is_in_that_of_users_already() {
        let time = MachineTime::of("cpu  10 1 20 300 4 0 5 60 7 0\ncpu0 1 1 1 1 1 1 1 1 1 1\n");
        assert_eq!(
            (time, MachineTime::of("cpu 1 2 3 4")),
            (Some(MachineTime { all: 400, idle: 300, stolen: 60 }), None)
        );
    }

    #[test]
    fn this_process_has_memory_and_grows_with_it() {
        let pid = std::process::id();
        let before = anonymous_bytes(pid).unwrap();
        let block = vec![1u8; 64 << 20];
        let after = anonymous_bytes(pid).unwrap();
        assert!(after >= before + (48 << 20), "{before} to {after} with {} more", block.len());
    }

    #[test]
    fn processor_time_grows_with_work() {
        let pid = std::process::id();
        let (before, begin) = (processor_time(pid).unwrap(), std::time::Instant::now());
        let mut x = 1u64;
        while processor_time(pid).unwrap() < before + Duration::from_millis(50) {
            (0..100_000).for_each(|_| x = std::hint::black_box(x.wrapping_mul(3)));
            assert!(begin.elapsed() < Duration::from_secs(60), "a busy thread takes processor time");
        }
    }

    #[test]
    fn disk_counts_what_is_allocated() {
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir(folder.path().join("wal")).unwrap();
        fs::write(folder.path().join("wal/1"), vec![1; 100_000]).unwrap();
        let holes = fs::File::create(folder.path().join("data")).unwrap();
        holes.set_len(1 << 30).unwrap();
        holes.sync_all().unwrap();
        fs::File::open(folder.path().join("wal/1")).unwrap().sync_all().unwrap();
        let sizes = disk_bytes(folder.path()).unwrap();
        assert!((100_000..200_000).contains(&sizes["wal"]), "{sizes:?}");
        assert!(sizes["data"] < 1 << 20, "{sizes:?}");
        let all = tree_bytes(folder.path()).unwrap();
        fs::hard_link(folder.path().join("wal/1"), folder.path().join("again")).unwrap();
        assert_eq!(tree_bytes(folder.path()).unwrap(), all, "a link is no second file");
    }
}
