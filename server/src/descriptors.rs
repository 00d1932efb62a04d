//! Open files: a process may have so many, and those of its own data come first.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use skink_engine::error::Fault;

/// Files that a server has open beside its connections and two for each segment, at most: the log's, those of a backup and a
/// compaction, connections to other replicas. A checkpoint opens segments' files once more.
const OWN: u64 = 200;

/// Those of them that it has open in any case.
const ALWAYS: u64 = 32;

/// Descriptors that the process' table has room for from its start.
const TABLE: u64 = 4096;

/// Makes room for the files that a server is going to open. Call it while the process has one thread: later, each time that Linux doubles
/// the table, whoever opens a file waits until all processors have passed a quiescent state, for milliseconds.
pub fn reserve_descriptors() {
    let last = raise_limit().map_or(TABLE, |limit| limit.min(TABLE)).saturating_sub(1);
    // The table keeps its size when the copy is closed. A failure costs only time.
    let _ = rustix::io::fcntl_dupfd_cloexec(std::io::stderr(), last as i32);
}

/// How many files the process may have open from now on; `None` is no limit.
fn raise_limit() -> Option<u64> {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, maximum: limit.maximum };
    // It may have been lowered for a reason that forbids it; then it stays.
    if setrlimit(Resource::Nofile, raised).is_ok() { limit.maximum } else { limit.current }
}

/// Lets the process have as many files open as it may, and answers how many of `wanted` connections it has room for.
///
/// # Errors
/// The segments' files don't fit: the server would stop when enough of them have keys, and all its replicas at the same time.
pub(crate) fn room_for_connections(wanted: usize, segments: usize) -> Result<usize, Fault> {
    let open = raise_limit();
    if let Some(open) = open.filter(|open| *open < segments as u64 + ALWAYS) {
        return Err(Fault::Refused(format!(
            "this process may open {open} files, and each of its {segments} segments keeps one open: raise the limit to {} or more with \
             ulimit -n, or LimitNOFILE in a unit of systemd",
            2 * segments as u64 + OWN + wanted as u64
        )));
    }
    let room = fitting(wanted, open, segments);
    if room < wanted {
        tracing::warn!(
            "{room} clients can be connected at a time and not {wanted}, as this process may open {} files: raise the limit \
             with ulimit -n, or LimitNOFILE in a unit of systemd",
            open.unwrap_or(u64::MAX)
        );
    }
    Ok(room)
}

/// How many connections fit a limit; `None` is no limit. One always does.
fn fitting(wanted: usize, limit: Option<u64>, segments: usize) -> usize {
    let Some(limit) = limit else { return wanted };
    let room = limit.saturating_sub(2 * segments as u64 + OWN).max(1);
    wanted.min(usize::try_from(room).unwrap_or(usize::MAX))
}

#[cfg(test)]
mod tests {
    use super::fitting;

    #[test]
    fn connections_get_what_the_data_leaves() {
        assert_eq!(fitting(10_000, None, 256), 10_000);
        assert_eq!(fitting(10_000, Some(1 << 20), 256), 10_000);
        assert_eq!(fitting(10_000, Some(1024), 256), 312);
        assert_eq!(fitting(10_000, Some(256), 4096), 1);
    }
}
