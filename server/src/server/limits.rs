//! Limits of the process on open files and memory, checked at the start. The engine checks those on mappings and file
//! sizes.

use crate::config::sizes::MEMORY_PER_IO_THREAD;
use crate::config::{MAX_SHARDS, ServerConfig};
use crate::net::admission;
use crate::observability::http;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use skink_engine::env::memory::{MIN_MEMORY, MemoryBudget};
use skink_engine::error::Fault;

/// Descriptors beside those listed in [`reserved_descriptors`]: standard streams, locks and listeners (16), the log and
/// its readers (24), two groups of files that are synced together (32), compaction, images and transfers (20), backups
/// (24), the history (4). Pinned cuts hold none.
const BASE_DESCRIPTORS: u64 = 120;
/// An event loop's.
const DESCRIPTORS_PER_IO_THREAD: u64 = 4;
/// The peer port's: unauthenticated connections (64), discoveries (32), three connections with each of 14 peers, event
/// loops.
const CLUSTER_DESCRIPTORS: u64 = 152;
/// One connection with each other shard.
const SHARD_DESCRIPTORS: u64 = MAX_SHARDS as u64;
/// The fewest client connections that a server starts with.
const MIN_CONNECTIONS: u64 = 8;

/// Backups that run at the same time; others wait. Each has up to six files open.
pub(crate) const MAX_BACKUPS: usize = 4;

/// Heap and stacks of any command, in bytes.
const BASE_MEMORY: u64 = 512 << 20;
/// What a server needs on top of that, without its IO threads.
const SERVER_MEMORY: u64 = 1 << 30;

/// Size to which the file descriptor table is grown at startup.
const TABLE: u64 = 4096;

/// Pre-sizes the file descriptor table. Call it while the process is single-threaded: later, each time Linux doubles
/// the table, the thread that opens a file blocks for milliseconds until all CPUs pass a quiescent state.
pub fn reserve_descriptors() {
    let last = raise_limit().map_or(TABLE, |limit| limit.min(TABLE)).saturating_sub(1);
    // The table keeps its size when the copy is closed. A failure costs only time.
    let _ = rustix::io::fcntl_dupfd_cloexec(std::io::stderr(), last as i32);
}

/// Raises the soft open file limit to the hard limit and returns the result; `None` means unlimited.
fn raise_limit() -> Option<u64> {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, maximum: limit.maximum };
    // If raising the limit is not permitted, keep the current one.
    if setrlimit(Resource::Nofile, raised).is_ok() { limit.maximum } else { limit.current }
}

/// The descriptors that are not available for client connections.
fn reserved_descriptors(config: &ServerConfig, segments: usize) -> u64 {
    let cluster = if config.replica.cluster.is_some() { CLUSTER_DESCRIPTORS } else { 0 };
    let io_threads = DESCRIPTORS_PER_IO_THREAD * config.effective_io_threads() as u64;
    let closing = ports(config) * admission::MAX_CLOSING as u64;
    let shards = if config.sharding.as_ref().is_some_and(|it| it.map().is_some()) { SHARD_DESCRIPTORS } else { 0 };
    BASE_DESCRIPTORS + cluster + shards + io_threads + closing + (segments + http::MAX_CONNECTIONS) as u64
}

/// The number of ports that clients connect to. Each has the whole connection limit.
fn ports(config: &ServerConfig) -> u64 {
    1 + u64::from(config.sentinel.is_some())
}

/// Raises the open file limit as far as allowed, and returns how many client connections fit on each port.
///
/// # Errors
/// The limit is too low for the server's own files.
pub(crate) fn connection_capacity(config: &ServerConfig, segments: usize) -> Result<usize, Fault> {
    let (limit, reserved) = (raise_limit().unwrap_or(u64::MAX), reserved_descriptors(config, segments));
    let ports = ports(config);
    if limit < reserved + ports * MIN_CONNECTIONS {
        return Err(Fault::Refused(format!(
            "the open file limit (RLIMIT_NOFILE) is {limit}. With {segments} segments the server needs at least \
             {}, and {} to serve {} clients: raise it with ulimit -n, or LimitNOFILE in a systemd unit",
            reserved + ports * MIN_CONNECTIONS,
            reserved + ports * config.max_connections as u64,
            config.max_connections
        )));
    }
    Ok(usize::try_from((limit - reserved) / ports).unwrap_or(usize::MAX))
}

/// Checks the memory limits for a server.
pub(crate) fn check_server_memory(config: &ServerConfig) -> Result<(), Fault> {
    let memory = MemoryBudget::of_process().bytes();
    if memory < MIN_MEMORY {
        tracing::warn!(
            "the server may use {} MiB of memory, and the smallest supported size is {} MiB: large requests are \
             refused, and the kernel may still kill the process; raise the memory limit",
            memory >> 20,
            MIN_MEMORY >> 20
        );
    }
    check_memory(BASE_MEMORY + SERVER_MEMORY + MEMORY_PER_IO_THREAD * config.effective_io_threads() as u64)
}

/// Checks the memory limits for a command that works on files without a server.
///
/// # Errors
/// A limit is too low; the error names it and the value needed.
pub fn check_offline_memory() -> Result<(), Fault> {
    check_memory(BASE_MEMORY)
}

/// A failed allocation aborts the process, so these limits can only be refused.
fn check_memory(heap: u64) -> Result<(), Fault> {
    let limits = [
        // The engine uses the other half for segment files.
        (Resource::As, 2 * heap, "address space limit (RLIMIT_AS)", "ulimit -v", "LimitAS"),
        (Resource::Data, heap, "data size limit (RLIMIT_DATA)", "ulimit -d", "LimitDATA"),
    ];
    for (resource, needed, name, command, setting) in limits {
        if let Some(limit) = getrlimit(resource).current.filter(|limit| *limit < needed) {
            return Err(Fault::Refused(format!(
                "the {name} is {} MiB, and at least {} MiB are needed: raise it with {command} {}, or {setting} \
                 in a systemd unit",
                limit >> 20,
                needed >> 20,
                needed >> 10
            )));
        }
    }
    Ok(())
}
