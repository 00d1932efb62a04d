//! The synchronization primitives and clock of the work queue. Tests substitute versions that explore thread
//! interleavings.

pub(super) use std::sync::{Condvar, Mutex, MutexGuard};

/// Returns monotonic nanoseconds since an arbitrary fixed point.
pub(super) fn now_ns() -> u64 {
    use std::sync::OnceLock;
    use std::time::Instant;
    static BEGIN: OnceLock<Instant> = OnceLock::new();
    BEGIN.get_or_init(Instant::now).elapsed().as_nanos() as u64
}
