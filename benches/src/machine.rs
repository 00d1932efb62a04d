//! Describes the machine, and reads its CPU usage and the CPU time and memory of processes from the kernel.

use rustix::param::clock_ticks_per_second;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

/// Reads a field of a file in `/proc`.
fn field(path: &str, name: &str) -> Option<String> {
    let text = fs::read_to_string(path).ok()?;
    text.lines().find_map(|line| Some(line.strip_prefix(name)?.split_once(':')?.1.trim().to_owned()))
}

fn bytes_field(path: &str, name: &str) -> Option<u64> {
    Some(field(path, name)?.trim_end_matches(" kB").parse::<u64>().ok()? << 10)
}

/// The memory of a process, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct Memory {
    /// The heap and stacks, which the kernel cannot drop.
    pub anonymous: u64,
    /// That, and the mapped pages of files.
    pub resident: u64,
}

impl Memory {
    /// Returns the memory of a running process.
    pub fn of(process: u32) -> Option<Self> {
        let field = |name| bytes_field(&format!("/proc/{process}/status"), name);
        Some(Self { anonymous: field("RssAnon")?, resident: field("VmRSS")? })
    }
}

/// Returns the user and system time of a running process and its children, including those that have exited. Of a
/// running child, only the main thread counts.
pub fn process_cpu_time(process: u32) -> Option<Duration> {
    loop {
        let before = ProcessStat::of(process)?;
        let all = fs::read_dir("/proc").ok()?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
        let children = all.filter(|other| ProcessStat::of(*other).is_some_and(|stat| stat.parent == process));
        // Ticks are too coarse for dozens of children that each run briefly.
        let running: Duration = children.filter_map(|child| thread_time(child, child)).sum();
        // A child that was reaped during the scan may be in neither sum.
        if ProcessStat::of(process)?.reaped_faults == before.reaped_faults {
            return Some(before.time + running);
        }
    }
}

/// The user and system time of a process and of each of its threads.
#[derive(Debug, Clone)]
pub struct ThreadTimes {
    /// The time of the process, including threads that have exited. It is only as precise as a tick.
    pub process: Duration,
    /// The name and time of each running thread, by its ID.
    pub threads: BTreeMap<u32, (String, Duration)>,
}

impl ThreadTimes {
    /// Returns the times of a running process.
    pub fn of(process: u32) -> Option<Self> {
        let thread = |entry: fs::DirEntry| {
            let (id, name) = (entry.file_name().to_str()?.parse().ok()?, fs::read_to_string(entry.path().join("comm")));
            Some((id, (name.ok()?.trim_end().to_owned(), thread_time(process, id)?)))
        };
        let threads = fs::read_dir(format!("/proc/{process}/task")).ok()?.flatten().filter_map(thread).collect();
        Some(Self { process: ProcessStat::of(process)?.time, threads })
    }

    /// Subtracts an earlier sample.
    pub fn since(mut self, earlier: &Self) -> Self {
        for (id, (_, time)) in &mut self.threads {
            *time = time.saturating_sub(earlier.threads.get(id).map_or(Duration::ZERO, |(_, time)| *time));
        }
        Self { process: self.process.saturating_sub(earlier.process), ..self }
    }
}

fn thread_time(process: u32, thread: u32) -> Option<Duration> {
    let text = fs::read_to_string(format!("/proc/{process}/task/{thread}/schedstat")).ok()?;
    text.split(' ').next()?.parse().ok().map(Duration::from_nanos)
}

/// Fields of proc_pid_stat(5).
struct ProcessStat {
    parent: u32,
    /// The page faults of reaped children. Unlike their ticks, this grows with every child.
    reaped_faults: u64,
    /// The CPU time of the process and its reaped children.
    time: Duration,
}

impl ProcessStat {
    fn of(process: u32) -> Option<Self> {
        let text = fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
        // Field 3 follows the name, which may contain spaces and parentheses.
        let fields = text.rsplit_once(')')?.1;
        let field = |number: usize| fields.split_whitespace().nth(number - 3)?.parse::<u64>().ok();
        let ticks = (14..=17).map(field).sum::<Option<u64>>()?;
        let time = Duration::from_secs_f64(ticks as f64 / clock_ticks_per_second() as f64);
        Some(Self { parent: field(4)?.try_into().ok()?, reaped_faults: field(11)?, time })
    }
}

/// Describes the processor, the memory and the kernel.
pub fn describe() -> String {
    let cores = thread::available_parallelism().map_or(1, usize::from);
    let model = field("/proc/cpuinfo", "model name").unwrap_or_else(|| std::env::consts::ARCH.to_owned());
    let gib = bytes_field("/proc/meminfo", "MemTotal").unwrap_or_default() as f64 / f64::from(1 << 30);
    let kernel = output("uname", &["-r"]).unwrap_or_default();
    format!("{cores} cores ({model}), {gib:.0} GiB of memory, Linux {}", kernel.split('-').next().unwrap_or_default())
}

/// Runs a program, and returns its output if it succeeds.
pub fn output(program: impl AsRef<OsStr>, arguments: &[&str]) -> Option<String> {
    let output = Command::new(program).args(arguments).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// The machine's CPU time since boot, in ticks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CpuTime {
    total: u64,
    /// Idle time, excluding I/O wait.
    idle: u64,
    /// Time that the hypervisor withheld from this virtual machine.
    stolen: u64,
}

impl CpuTime {
    /// Reads the counters. They are zero if the kernel does not provide them.
    pub fn now() -> Self {
        fs::read_to_string("/proc/stat").ok().and_then(|stat| Self::parse(&stat)).unwrap_or_default()
    }

    /// The first line has user, nice, system, idle, iowait, irq, softirq and steal time; see proc_stat(5).
    fn parse(stat: &str) -> Option<Self> {
        let ticks = stat.lines().next()?.split_whitespace().skip(1).take(8).map(|ticks| ticks.parse().ok());
        let ticks: Vec<u64> = ticks.collect::<Option<_>>()?;
        Some(Self { total: ticks.iter().sum(), idle: *ticks.get(3)?, stolen: *ticks.get(7)? })
    }

    /// Returns the percentage of CPU time that the hypervisor has withheld since this sample.
    pub fn stolen_percent(self) -> u64 {
        self.percent(|time| time.stolen)
    }

    fn percent(self, counter: fn(Self) -> u64) -> u64 {
        let now = Self::now();
        100 * counter(now).saturating_sub(counter(self)) / now.total.saturating_sub(self.total).max(1)
    }
}

/// Waits up to `limit` for the machine to be mostly idle, so that one contender's background work does not slow the
/// next one.
pub fn wait_until_idle(limit: Duration) {
    let start = Instant::now();
    while start.elapsed() < limit {
        let before = CpuTime::now();
        thread::sleep((limit / 10).min(Duration::from_millis(150)));
        if before.percent(|time| time.idle) >= 75 {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{CpuTime, process_cpu_time};
    use std::io::{BufRead, BufReader};
    use std::process::{Command, Stdio};

    #[test]
    fn cpu_time_includes_running_and_exited_children() {
        // Each child uses 200 ms. The first exits, and the second waits for the end of its input.
        let spin = "while read ns rest < /proc/self/schedstat && [ $ns -lt 200000000 ]; do :; done";
        let script = format!("({spin}); ({spin}; echo; read line); true");
        let mut shell =
            Command::new("sh").args(["-c", &script]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        BufReader::new(shell.stdout.take().unwrap()).read_line(&mut String::new()).unwrap();
        let time = process_cpu_time(shell.id());
        shell.wait().unwrap();
        assert!(time.unwrap().as_millis() >= 350, "{time:?}");
    }

    #[test]
    fn guest_time_is_not_counted_twice() {
        let time = CpuTime::parse("cpu  10 1 20 300 4 0 5 60 7 0\ncpu0 1 1 1 1 1 1 1 1 1 1\n");
        assert_eq!(time, Some(CpuTime { total: 400, idle: 300, stolen: 60 }));
        assert_eq!(CpuTime::parse("cpu 1 2 3 4"), None);
    }
}
