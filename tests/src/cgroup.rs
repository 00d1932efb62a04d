//! Control groups, version 1 or 2, that limit a server's memory or slow down its disk. Creating one needs root.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

const ROOT: &str = "/sys/fs/cgroup";

/// A control group. Dropping it removes it, which succeeds only after its processes have exited.
pub struct Cgroup {
    folder: PathBuf,
}

/// A controller's name, and the file and value that set its limit.
type Limit<'a> = (&'a str, &'a str, &'a str);

impl Cgroup {
    /// Creates a group with `bytes` of memory, including the page cache. Returns `None` if the machine has no usable
    /// memory controller.
    pub fn with_memory(bytes: u64) -> Option<Cgroup> {
        let bytes = bytes.to_string();
        Cgroup::create(("memory", "memory.limit_in_bytes", &bytes), ("memory", "memory.max", &bytes))
    }

    /// Creates a group that reads `bytes_per_second` from the disk that holds `path`. Returns `None` if the machine has
    /// no usable IO controller, or `path` is not on a block device.
    pub fn with_slow_reads(path: &Path, bytes_per_second: u64) -> Option<Cgroup> {
        Cgroup::with_io_limit(path, "blkio.throttle.read_bps_device", "rbps=", bytes_per_second)
    }

    /// Like [`Cgroup::with_slow_reads`], but limits the number of writes.
    pub fn with_slow_writes(path: &Path, writes_per_second: u64) -> Option<Cgroup> {
        Cgroup::with_io_limit(path, "blkio.throttle.write_iops_device", "wiops=", writes_per_second)
    }

    fn with_io_limit(path: &Path, v1_file: &str, v2_key: &str, limit: u64) -> Option<Cgroup> {
        let device = fs::metadata(path).ok()?.dev();
        let device =
            PathBuf::from(format!("/sys/dev/block/{}:{}", rustix::fs::major(device), rustix::fs::minor(device)));
        // Limits apply to whole disks.
        let disk = if device.join("partition").exists() { device.join("..") } else { device };
        let disk = fs::read_to_string(disk.join("dev")).ok()?;
        let [v1, v2] = ["", v2_key].map(|key| format!("{} {key}{limit}", disk.trim()));
        Cgroup::create(("blkio", v1_file, &v1), ("io", "io.max", &v2))
    }

    fn create(v1: Limit<'_>, v2: Limit<'_>) -> Option<Cgroup> {
        let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
        let own = |controller: &str| {
            groups.lines().find_map(|line| line.split_once(':')?.1.strip_prefix(controller)?.strip_prefix(":/"))
        };
        let (parent, (_, file, value)) = match own(v1.0) {
            Some(own) => (Path::new(ROOT).join(v1.0).join(own), v1),
            // In version 2, only the root and groups without processes pass controllers on to their children.
            None => {
                let offers = |group: &PathBuf| {
                    let controllers = fs::read_to_string(group.join("cgroup.subtree_control")).unwrap_or_default();
                    controllers.split_whitespace().any(|controller| controller == v2.0)
                };
                (Path::new(own("")?).ancestors().map(|group| Path::new(ROOT).join(group)).find(offers)?, v2)
            }
        };
        let folder = parent.join(format!("skink-test-{:08x}", rand::random::<u32>()));
        fs::create_dir(&folder).ok()?;
        let group = Cgroup { folder };
        fs::write(group.folder.join(file), value).ok().map(|()| group)
    }

    /// Returns a command that runs `program` in the group.
    pub fn command(&self, program: &Path) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", r#"echo $$ > "$0" && exec "$@""#]).arg(self.processes()).arg(program);
        command
    }

    /// Returns the file to which a process ID is written to move that process into the group.
    pub fn processes(&self) -> PathBuf {
        self.folder.join("cgroup.procs")
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir(&self.folder) {
            eprintln!("cannot remove {}: {error}", self.folder.display());
        }
    }
}
