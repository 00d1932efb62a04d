//! The memory that this process may use, including its page cache: the machine's, or less under a cgroup limit.

use std::path::Path;

/// Returns the limit in bytes, or `u64::MAX` if it is unknown. `read` returns the contents of a file.
pub(super) fn limit(read: impl Fn(&Path) -> Option<String>) -> u64 {
    let machine = read(Path::new("/proc/meminfo")).and_then(|text| {
        let kib = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?.trim().strip_suffix(" kB")?;
        kib.parse::<u64>().ok()?.checked_mul(1024)
    });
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
    use std::path::Path;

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
