//! CPU pinning for worker threads.

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// Pins the calling thread to one of the process's allowed CPUs. Each worker gets its own CPU while there are enough.
/// The first CPU is used last, because most system work runs there.
pub(super) fn pin(worker: usize) {
    let pinned = sched_getaffinity(None).and_then(|allowed| {
        let allowed: Vec<usize> = (0..CpuSet::MAX_CPU).filter(|cpu| allowed.is_set(*cpu)).collect();
        let mut chosen = CpuSet::new();
        if let Some(cpu) = (worker + 1).checked_rem(allowed.len()).and_then(|place| allowed.get(place)) {
            chosen.set(*cpu);
        }
        sched_setaffinity(None, &chosen)
    });
    if let Err(error) = pinned {
        tracing::warn!(worker, %error, "cannot pin a worker to a CPU");
    }
}
