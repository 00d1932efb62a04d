//! Limits the memory of servers, including their page cache, with a child of this process's cgroup.
//!
//! In cgroup v2, a cgroup that holds processes cannot limit its children. This process then moves to a second child for
//! the time of the limit, which works only if it is alone in a delegated cgroup.

use crate::Result;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io, process, thread};

/// A cgroup with a memory limit and no swap. Dropping it removes the cgroup, whose processes must have exited.
#[derive(Debug)]
pub struct MemoryLimit {
    // Declared first, so that it is removed before the delegation ends.
    directory: CgroupDirectory,
    version: Version,
    _delegation: Option<Delegation>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Version {
    V1,
    V2,
}

impl MemoryLimit {
    /// Creates a cgroup whose processes may use `bytes` together. Fails without permission or a memory controller.
    pub fn new(bytes: u64) -> Result<Self> {
        let (version, parent) = own_cgroup(&fs::read_to_string("/proc/self/cgroup")?).ok_or("no memory cgroup")?;
        let is_delegated = || {
            let controllers = fs::read_to_string(parent.join("cgroup.subtree_control"));
            controllers.is_ok_and(|controllers| controllers.contains("memory"))
        };
        let delegation = (version == Version::V2 && !is_delegated()).then(|| Delegation::new(&parent)).transpose()?;
        let limit = Self { directory: CgroupDirectory::new(&parent, "servers")?, version, _delegation: delegation };
        let (memory, swap) = match version {
            Version::V1 => ("memory.limit_in_bytes", "memory.swappiness"),
            Version::V2 => ("memory.max", "memory.swap.max"),
        };
        write(&limit.directory.0.join(memory), &bytes.to_string())?;
        // A kernel without swap has no such setting.
        if limit.directory.0.join(swap).exists() {
            write(&limit.directory.0.join(swap), "0")?;
        }
        Ok(limit)
    }

    /// Returns the file to which a process writes its id to join the cgroup.
    pub fn members_file(&self) -> PathBuf {
        self.directory.0.join("cgroup.procs")
    }

    /// Returns how many processes the kernel has killed for exceeding the limit.
    pub fn kills(&self) -> u64 {
        let file = if self.version == Version::V1 { "memory.oom_control" } else { "memory.events" };
        let events = fs::read_to_string(self.directory.0.join(file)).unwrap_or_default();
        events.lines().find_map(|line| line.strip_prefix("oom_kill ")?.parse().ok()).unwrap_or(0)
    }
}

/// Finds the directory of this process's memory cgroup in the text of `/proc/self/cgroup`.
fn own_cgroup(memberships: &str) -> Option<(Version, PathBuf)> {
    let path = |controller: &str| {
        let mut cgroups = memberships.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
        cgroups.find(|(controllers, _)| controllers.split(',').any(|it| it == controller)).map(|(_, path)| path)
    };
    let v1 = path("memory").map(|path| (Version::V1, format!("/sys/fs/cgroup/memory{path}").into()));
    v1.or_else(|| path("").map(|path| (Version::V2, format!("/sys/fs/cgroup{path}").into())))
}

/// Writes a control file. It is never created, so a directory that is not a cgroup is an error.
fn write(file: &Path, text: &str) -> Result<()> {
    let opened = fs::File::options().write(true).open(file);
    let written = opened.and_then(|mut file| io::Write::write_all(&mut file, text.as_bytes()));
    Ok(written.map_err(|error| format!("{}: {error}", file.display()))?)
}

/// The directory of a child cgroup, which is removed on drop.
#[derive(Debug)]
struct CgroupDirectory(PathBuf);

impl CgroupDirectory {
    fn new(parent: &Path, purpose: &str) -> Result<Self> {
        let path = parent.join(format!("skink-bench-{}-{purpose}", process::id()));
        fs::create_dir(&path).map_err(|error| format!("{}: {error}", path.display()))?;
        Ok(Self(path))
    }
}

impl Drop for CgroupDirectory {
    fn drop(&mut self) {
        // The kernel may take a moment to release the last process.
        for _ in 0..100 {
            if fs::remove_dir(&self.0).is_ok() {
                return;
            }
            thread::sleep(Duration::from_millis(20));
        }
        eprintln!("cannot remove the cgroup {}", self.0.display());
    }
}

/// A v2 cgroup that passes the memory controller to its children, while this process is in one of them.
#[derive(Debug)]
struct Delegation {
    parent: PathBuf,
    leaf: CgroupDirectory,
}

impl Delegation {
    fn new(parent: &Path) -> Result<Self> {
        let delegation = Self { parent: parent.to_owned(), leaf: CgroupDirectory::new(parent, "clients")? };
        write(&delegation.leaf.0.join("cgroup.procs"), &process::id().to_string())?;
        write(&parent.join("cgroup.subtree_control"), "+memory")?;
        Ok(delegation)
    }
}

impl Drop for Delegation {
    fn drop(&mut self) {
        // If either fails, the leaf cannot be removed, which is reported.
        let _ = write(&self.parent.join("cgroup.subtree_control"), "-memory");
        let _ = write(&self.parent.join("cgroup.procs"), &process::id().to_string());
    }
}

#[cfg(test)]
mod tests {
    use super::{Version, own_cgroup};

    #[test]
    fn memory_controller_of_v1_takes_precedence() {
        let hybrid = "5:cpu,cpuacct:/x\n4:memory:/a/b\n0::/c\n";
        assert_eq!(own_cgroup(hybrid), Some((Version::V1, "/sys/fs/cgroup/memory/a/b".into())));
        assert_eq!(own_cgroup("0::/c:d\n"), Some((Version::V2, "/sys/fs/cgroup/c:d".into())));
        assert_eq!(own_cgroup("1:cpu:/\n"), None);
    }
}
